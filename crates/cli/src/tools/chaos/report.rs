//! The report of a run: a line for each round, statistics, and the verdict on consistency.

use serde_json::{Value, json};

use super::check::LostWrites;
use super::fault::Fault;
use super::interrupts::Aborted;
use super::round::Round;
use super::summary::{Summary, draw, histogram};
use super::write_history::StaleRead;
use crate::terminal::format::{Printable, table};

/// Lost writes that are listed individually.
const MAX_EXAMPLES: usize = 10;

const MIN_HISTOGRAM_ROUNDS: usize = 5;

/// A measurement: its heading, its name in JSON, and how to get it from a round.
type Measure = (&'static str, &'static str, fn(&Round) -> Option<f64>);
const MEASURES: [Measure; 5] = [
    ("detect", "detect_ms", |round| round.failover.detect_ms),
    ("elect", "elect_ms", |round| round.failover.elect_ms),
    ("first write", "first_write_ms", |round| {
        Some(round.first_write_ms)
    }),
    ("catch-up", "catch_up_ms", |round| Some(round.catch_up_ms)),
    ("pause", "pause_ms", |round| Some(round.pause_ms)),
];

pub struct Report {
    pub fault: Fault,
    pub members: Vec<String>,
    pub rounds: Vec<Round>,
    pub aborted: Option<Aborted>,
    pub consistency: ConsistencyResult,
}

#[derive(Debug, Default)]
pub struct ConsistencyResult {
    pub acknowledged: u64,
    /// Writes with an unknown outcome.
    pub unknown: u64,
    /// None if the check could not be done.
    pub lost: Option<LostWrites>,
    pub reads: u64,
    /// The number of stale reads, and some examples.
    pub stale: (u64, Vec<StaleRead>),
}

pub fn header() -> String {
    let measures = MEASURES.map(|(name, ..)| format!("{name:>12}")).concat();
    format!("round  {:<36}{measures}   (ms)", "fault")
}

pub fn round_line(number: usize, fault: Fault, round: &Round) -> String {
    let role = if round.was_leader { ", the leader" } else { "" };
    let what = format!("{} {}{role}", round.member, fault.kind.past_tense());
    let values = MEASURES.map(|(_, _, of)| format!("{:>12}", format_ms(of(round))));
    format!("{:>5}  {what:<36}{}", number + 1, values.concat())
}

fn format_ms(ms: Option<f64>) -> String {
    match ms {
        None => "-".to_string(),
        Some(ms) if ms < 100.0 => format!("{ms:.1}"),
        Some(ms) => format!("{ms:.0}"),
    }
}

impl ConsistencyResult {
    fn holds(&self) -> bool {
        self.lost.as_ref().is_some_and(|lost| lost.0.is_empty()) && self.stale.0 == 0
    }

    fn lost_count(&self) -> Option<usize> {
        self.lost.as_ref().map(|lost| lost.0.len())
    }

    /// Lost writes and stale reads, up to a limit.
    fn violations(&self) -> Vec<String> {
        let lost = self.lost.iter().flat_map(|lost| &lost.0).take(MAX_EXAMPLES);
        let lost = lost.map(|((writer, number), locations)| {
            let locations: Vec<&str> = locations.iter().map(String::as_str).collect();
            format!(
                "lost: write {number} of writer {writer}, on {}",
                locations.join(", ")
            )
        });
        let stale = self.stale.1.iter().map(|stale| {
            let StaleRead { counter, known, read } = stale;
            format!("stale: counter {counter} was read as {read} when {known} was known")
        });
        lost.chain(stale).collect()
    }
}

impl Report {
    pub fn passed(&self) -> bool {
        self.aborted.is_none() && self.consistency.holds()
    }

    /// Whether it was interrupted and no inconsistency was found until then.
    pub fn is_interrupted(&self) -> bool {
        self.aborted == Some(Aborted::Interrupted) && self.consistency.holds()
    }

    fn values(&self, of: fn(&Round) -> Option<f64>) -> Vec<f64> {
        self.rounds.iter().filter_map(of).collect()
    }

    /// The text that follows the lines of the rounds.
    pub fn text(&self) -> String {
        let mut text = String::new();
        let rows: Vec<Vec<String>> = MEASURES
            .iter()
            .filter_map(|measure| self.summary_row(measure))
            .collect();
        if !rows.is_empty() {
            text += &format!("\n{}", table(&["ms", "min", "median", "p90", "max"], rows));
        }
        if self.rounds.len() >= MIN_HISTOGRAM_ROUNDS {
            let first = self.values(|round| Some(round.first_write_ms));
            text += &format!("\nfirst write\n{}", draw(&histogram(&first)));
        }
        let consistency = &self.consistency;
        let lost = consistency
            .lost_count()
            .map_or("? lost".to_string(), |lost| format!("{lost} lost"));
        text += &format!(
            "\nwrites  {} acknowledged, {lost}, {} with unknown outcome\nreads   {} linearizable, {} stale\n",
            consistency.acknowledged, consistency.unknown, consistency.reads, consistency.stale.0
        );
        for violation in consistency.violations() {
            text += &format!("{violation}\n");
        }
        text + &self.verdict() + "\n"
    }

    fn summary_row(&self, (name, _, of): &Measure) -> Option<Vec<String>> {
        let summary = Summary::of(self.values(*of))?;
        let values = [summary.min, summary.median, summary.p90, summary.max];
        let cells = values.iter().map(|value| format_ms(Some(*value)));
        Some(std::iter::once(name.to_string()).chain(cells).collect())
    }

    fn verdict(&self) -> String {
        let consistency = match (self.consistency.lost.is_some(), self.consistency.holds()) {
            (_, true) => "Everything acknowledged is on every member, and no read was stale.",
            (true, false) => "FAILED: acknowledged writes are lost or reads were stale.",
            (false, false) => "FAILED: the acknowledged writes could not be checked.",
        };
        let completed = self.rounds.len();
        match &self.aborted {
            None => consistency.to_string(),
            Some(Aborted::Interrupted) => {
                format!("Interrupted, rounds completed: {completed}. {consistency}")
            }
            Some(Aborted::Failed(why)) => {
                format!("FAILED, rounds completed: {completed}: {why}. {consistency}")
            }
        }
    }
}

impl Printable for Report {
    fn json(&self) -> Value {
        let round = |(number, round): (usize, &Round)| {
            let mut json = json!({"round": number + 1, "member": round.member, "led": round.was_leader});
            for (_, name, of) in MEASURES {
                json[name] = json!(of(round));
            }
            json
        };
        let mut summary = json!({});
        for (_, name, of) in MEASURES {
            summary[name] = Summary::of(self.values(of)).map_or(Value::Null, |values| {
                json!({
                    "count": values.count,
                    "min": values.min,
                    "median": values.median,
                    "p90": values.p90,
                    "max": values.max,
                })
            });
        }
        let bars = histogram(&self.values(|round| Some(round.first_write_ms)));
        let bars = bars
            .iter()
            .map(|bar| json!({"from_ms": bar.from, "to_ms": bar.to, "rounds": bar.count}));
        let consistency = &self.consistency;
        json!({
            "fault": self.fault.name,
            "members": self.members,
            "rounds": self.rounds.iter().enumerate().map(round).collect::<Vec<_>>(),
            "summary": summary,
            "first_write_histogram": bars.collect::<Vec<_>>(),
            "writes": {
                "acknowledged": consistency.acknowledged,
                "lost": consistency.lost_count(),
                "unknown": consistency.unknown,
            },
            "reads": {"linearizable": consistency.reads, "stale": consistency.stale.0},
            "broken": consistency.violations(),
            "good": self.passed(),
            "verdict": self.verdict(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::failover_times::FailoverTimes;
    use super::*;

    fn report() -> Report {
        let round = |member: &str, was_leader, elect_ms, first_write_ms| Round {
            member: member.to_string(),
            was_leader,
            failover: FailoverTimes {
                detect_ms: elect_ms,
                elect_ms,
            },
            first_write_ms,
            catch_up_ms: 300.25,
            pause_ms: first_write_ms,
        };
        Report {
            fault: clap::ValueEnum::from_str("kill-random", false).unwrap(),
            members: vec!["n1".to_string(), "n2".to_string()],
            rounds: vec![
                round("n1", true, Some(1000.4), 1042.6),
                round("n2", false, None, 4.25),
            ],
            aborted: None,
            consistency: ConsistencyResult {
                acknowledged: 100,
                unknown: 3,
                lost: Some(LostWrites::default()),
                reads: 50,
                stale: (0, Vec::new()),
            },
        }
    }

    fn lost() -> Option<LostWrites> {
        Some(LostWrites(
            [((3, 17), ["n1 (serializable)".to_string()].into())].into(),
        ))
    }

    #[test]
    fn round_is_one_line() {
        let report = report();
        let lines = [0, 1].map(|at| round_line(at, report.fault, &report.rounds[at]));
        assert_eq!(
            lines[0],
            "    1  n1 killed, the leader                       1000        1000        1043         \
             300        1043"
        );
        assert!(lines[1].contains("n2 killed ") && lines[1].contains(" - "));
        assert!(header().find("elect").is_some());
    }

    #[test]
    fn lost_write_fails_the_run_and_is_listed() {
        let mut report = report();
        assert!(report.passed());
        assert!(
            report.text().ends_with("no read was stale.\n"),
            "{}",
            report.text()
        );
        report.consistency.lost = lost();
        assert!(!report.passed());
        let text = report.text();
        assert!(text.contains("1 lost") && text.contains("FAILED"), "{text}");
        assert!(
            text.contains("lost: write 17 of writer 3, on n1 (serializable)"),
            "{text}"
        );
    }

    #[test]
    fn stale_read_or_a_missing_check_fails_the_run() {
        let mut stale = report();
        let example = StaleRead {
            counter: 2,
            known: 9,
            read: 8,
        };
        stale.consistency.stale = (1, vec![example]);
        assert!(!stale.passed());
        assert!(stale.text().contains("counter 2 was read as 8 when 9 was known"));
        let mut unchecked = report();
        unchecked.consistency.lost = None;
        assert!(!unchecked.passed());
        assert!(unchecked.text().contains("? lost"));
    }

    #[test]
    fn interrupted_run_neither_passes_nor_fails() {
        let mut report = report();
        report.aborted = Some(Aborted::Interrupted);
        assert!(!report.passed() && report.is_interrupted());
        report.consistency.lost = lost();
        assert!(!report.is_interrupted());
        report.aborted = Some(Aborted::Failed("n1 is gone".to_string()));
        assert!(
            report
                .verdict()
                .starts_with("FAILED, rounds completed: 2: n1 is gone.")
        );
    }

    #[test]
    fn json_has_all_measurements() {
        let json = report().json();
        assert_eq!(json["rounds"][0]["elect_ms"], 1000.4);
        assert_eq!(json["rounds"][1]["elect_ms"], Value::Null);
        assert_eq!(json["summary"]["elect_ms"]["count"], 1);
        assert_eq!(json["summary"]["first_write_ms"]["max"], 1042.6);
        assert_eq!(
            json["writes"],
            json!({"acknowledged": 100, "lost": 0, "unknown": 3})
        );
        assert_eq!(
            (&json["good"], &json["reads"]["stale"]),
            (&json!(true), &json!(0))
        );
        let rounds = json["first_write_histogram"].as_array().unwrap();
        let rounds: u64 = rounds.iter().filter_map(|bar| bar["rounds"].as_u64()).sum();
        assert_eq!(rounds, 2);
    }
}
