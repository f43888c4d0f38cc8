//! The last change of leader and its cause, in one line: "node1 crashed; node2 was elected after 24 ms".

use std::collections::BTreeMap;

use super::journal::{JournalEvent, time_of_day};

/// The clocks of members may differ this much before their events are no longer related to each other.
const CLOCK_SLACK_MS: u64 = 2000;
/// A problem may be recorded this long after the failover that it caused.
const PROBLEM_DELAY_MS: u64 = 1000;

/// Summarizes events, which are sorted by time; none if no leader was elected yet. `names` maps ids to names.
pub fn headline(events: &[JournalEvent], names: &BTreeMap<String, String>) -> Option<String> {
    let history = History { events, names };
    let elected = history.elected()?;
    let new = history.name(text(elected, "leader"));
    let lost = history.of_kind("leader-lost").map(term).max();
    let Some(loss) = lost.and_then(|term| history.loss(term)) else {
        return Some(format!(
            "{new} has been the leader since {}",
            time_of_day(elected.at)
        ));
    };
    let old = format!("{} {}", history.name(loss.leader), history.cause(&loss));
    if loss.term >= term(elected) {
        return Some(format!(
            "{old}; there has been no leader since {}",
            time_of_day(loss.at)
        ));
    }
    let gap = match elected.at.saturating_sub(loss.at) {
        ms @ 0..1000 => format!("{ms} ms"),
        ms => format!("{:.1} s", ms as f64 / 1000.0),
    };
    Some(format!("{old}; {new} was elected after {gap}"))
}

struct History<'a> {
    events: &'a [JournalEvent],
    names: &'a BTreeMap<String, String>,
}

/// The end of a leader's term.
struct Loss<'a> {
    leader: &'a str,
    term: u64,
    /// When the failover started.
    at: u64,
    /// When the first member recorded the loss.
    noticed_at: u64,
    /// The `why` of each member's record.
    reasons: Vec<&'a str>,
    /// The leader's own record, if it transferred leadership.
    transfer: Option<&'a JournalEvent>,
}

fn term(event: &JournalEvent) -> u64 {
    event.record["term"].as_u64().unwrap_or(0)
}

fn text<'a>(event: &'a JournalEvent, field: &str) -> &'a str {
    event.record[field].as_str().unwrap_or_default()
}

impl<'a> History<'a> {
    fn of_kind(&self, kind: &'a str) -> impl Iterator<Item = &'a JournalEvent> {
        self.events
            .iter()
            .filter(move |event| event.record["kind"] == kind)
    }

    /// The first record of the newest leader.
    fn elected(&self) -> Option<&'a JournalEvent> {
        let newest = self.of_kind("leader-elected").map(term).max()?;
        self.of_kind("leader-elected").find(|event| term(event) == newest)
    }

    /// The loss of the leader of this term. If that leader came back, the loss before it.
    fn loss(&self, lost: u64) -> Option<Loss<'a>> {
        let in_term = |kind| self.of_kind(kind).filter(move |event| term(event) == lost);
        // A member that lost the leader and found it again did not witness the end of the term.
        let is_final = |event: &&JournalEvent| {
            !in_term("leader-back").any(|back| back.member == event.member && back.at >= event.at)
        };
        let records: Vec<&JournalEvent> = in_term("leader-lost").filter(is_final).collect();
        let Some(first) = records.first() else {
            let earlier = self.of_kind("leader-lost").map(term).filter(|term| *term < lost);
            return self.loss(earlier.max()?);
        };
        let leader = text(first, "leader");
        let reasons: Vec<&str> = records.iter().map(|event| text(event, "why")).collect();
        let elected_at = in_term("leader-elected").next().map_or(0, |event| event.at);
        let transfers = self.of_kind("handing-over").filter(|event| {
            event.member == leader && event.at >= elected_at && event.at.abs_diff(first.at) < CLOCK_SLACK_MS
        });
        let transfer = transfers.last();
        // A partitioned leader notices the loss later than the others.
        let followers = records.iter().filter(|event| event.member != leader);
        let last_message = followers.map(|event| {
            event
                .at
                .saturating_sub(event.record["silent_ms"].as_u64().unwrap_or(0))
        });
        let at = match transfer {
            Some(transfer) => transfer.at.min(first.at),
            // The last message may be a whole heartbeat interval older than the failover.
            None if reasons.iter().any(|why| ["crashed", "unfit"].contains(why)) => first.at,
            None => last_message.max().unwrap_or(first.at),
        };
        Some(Loss {
            leader,
            term: lost,
            at,
            noticed_at: first.at,
            reasons,
            transfer,
        })
    }

    /// What happened to the lost leader, as a predicate.
    fn cause(&self, loss: &Loss) -> String {
        let is_near = |event: &&JournalEvent| event.at + CLOCK_SLACK_MS > loss.at;
        let own = |kind| {
            let mut events = self.of_kind(kind).filter(is_near);
            events.any(|event| event.member == loss.leader && event.at < loss.noticed_at + CLOCK_SLACK_MS)
        };
        let problem = self.problem(loss);
        let because =
            |what: &str, otherwise: &str| format!("{what} because {}", problem.unwrap_or(otherwise));
        let transferred = "transferred leadership";
        match loss.transfer.map(|event| text(event, "why")) {
            Some("shutdown") => "was shut down".to_string(),
            Some("requested") => format!("{transferred} on request"),
            Some("priority") => format!("{transferred} to a member with a higher priority"),
            Some("stalled") => because(transferred, "it was stalled"),
            Some("connectivity") => because(transferred, "another member was better connected"),
            Some("slow") => because(transferred, "it was slower than another member"),
            Some("packet-loss") => because(transferred, "it was losing packets"),
            _ if own("stopping") => "was shut down".to_string(),
            _ if own("failed") => "failed".to_string(),
            Some(_) => transferred.to_string(),
            None if loss.reasons.contains(&"crashed") => "crashed".to_string(),
            None if loss.reasons.contains(&"unfit") => because("was replaced", "it was unhealthy"),
            None if self.has_died(loss) => "crashed".to_string(),
            // The journal of a leader that cannot be reached is missing, and its transfer with it.
            None if problem.is_some() => because("lost leadership", ""),
            None => "stopped responding".to_string(),
        }
    }

    /// The last problem of the leader that was reported, and not cleared, by the time of its loss.
    fn problem(&self, loss: &Loss) -> Option<&'a str> {
        let is_cleared = |problem: &JournalEvent| {
            self.of_kind("problem-cleared").any(|event| {
                (problem.at..loss.at).contains(&event.at)
                    && text(event, "subject") == loss.leader
                    && text(event, "problem") == text(problem, "problem")
            })
        };
        let problems = self.of_kind("problem").filter(|event| {
            text(event, "subject") == loss.leader
                && event.at < loss.noticed_at + PROBLEM_DELAY_MS
                && !is_cleared(event)
        });
        problems.last().map(|event| text(event, "says"))
    }

    /// Whether later events show that the leader's process was gone. A paused process keeps its connections.
    fn has_died(&self, loss: &Loss) -> bool {
        let later = |kind| {
            self.of_kind(kind)
                .filter(|event| event.at + CLOCK_SLACK_MS > loss.at)
        };
        let was_killed = |event: &JournalEvent| {
            event.member == loss.leader
                && event.at > loss.at
                && ["killed", "power-cut"].contains(&text(event, "left"))
        };
        let is_refused = |event: &JournalEvent| {
            let words = ["refused", "reset", "closed"];
            text(event, "peer") == loss.leader && words.iter().any(|word| text(event, "why").contains(word))
        };
        later("started").any(was_killed) || later("link-down").any(is_refused)
    }

    fn name(&self, id: &str) -> String {
        let own = self
            .events
            .iter()
            .find(|event| event.member == id && event.name != id);
        let name = self.names.get(id).filter(|name| !name.is_empty());
        name.or_else(|| own.map(|event| &event.name))
            .map_or(id, String::as_str)
            .to_string()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn event(at: u64, member: &str, record: Value) -> JournalEvent {
        JournalEvent {
            at,
            name: format!("node{member}"),
            member: member.to_string(),
            record,
        }
    }

    fn lost(at: u64, member: &str, silent_ms: u64) -> JournalEvent {
        event(
            at,
            member,
            json!({"kind": "leader-lost", "leader": "1", "term": 4, "silent_ms": silent_ms}),
        )
    }

    fn elected(at: u64, leader: &str, term: u64) -> JournalEvent {
        event(
            at,
            "3",
            json!({"kind": "leader-elected", "leader": leader, "term": term}),
        )
    }

    fn summary(events: Vec<JournalEvent>) -> String {
        headline(&events, &BTreeMap::from([("2".to_string(), "b".to_string())])).unwrap_or_default()
    }

    #[test]
    fn failover_is_summarized_in_one_line() {
        let down = || {
            event(
                9000,
                "2",
                json!({"kind": "link-down", "peer": "1", "why": "Connection refused"}),
            )
        };
        let first = || event(100, "1", json!({"kind": "started", "left": "first"}));
        assert_eq!(summary(vec![]), "");
        assert_eq!(
            summary(vec![elected(200, "1", 4)]),
            "1 has been the leader since 00:00:00.200"
        );
        let all = vec![
            first(),
            elected(200, "1", 4),
            down(),
            lost(10_000, "2", 1000),
            elected(10_100, "2", 5),
        ];
        assert_eq!(summary(all), "node1 crashed; b was elected after 1.1 s");
        let silent = vec![
            first(),
            elected(200, "1", 4),
            lost(10_000, "2", 1000),
            elected(10_100, "2", 5),
        ];
        assert_eq!(
            summary(silent),
            "node1 stopped responding; b was elected after 1.1 s"
        );
        let stopping = event(8990, "1", json!({"kind": "stopping"}));
        let stopped = vec![
            elected(200, "1", 4),
            stopping,
            lost(9000, "2", 5),
            elected(9010, "2", 5),
        ];
        assert_eq!(summary(stopped), "node1 was shut down; b was elected after 15 ms");
        assert_eq!(
            summary(vec![elected(200, "1", 4), down(), lost(10_000, "2", 1000)]),
            "1 crashed; there has been no leader since 00:00:09.000"
        );
    }

    fn lost_because(why: &str) -> JournalEvent {
        let mut event = lost(10_000, "2", 90);
        event.record["why"] = why.into();
        event
    }

    fn problem(at: u64, kind: &str) -> JournalEvent {
        let record = json!({"kind": kind, "subject": "1", "problem": "slow-log", "says": "its log is slow"});
        event(at, "2", record)
    }

    #[test]
    fn crash_counts_from_the_closed_connection() {
        let events = vec![
            elected(200, "1", 4),
            lost_because("crashed"),
            elected(10_024, "2", 5),
        ];
        assert_eq!(summary(events), "1 crashed; b was elected after 24 ms");
    }

    #[test]
    fn transfer_or_replacement_names_the_leaders_problem() {
        let transfer = |why: &str| event(9995, "1", json!({"kind": "handing-over", "why": why}));
        let cases = [
            (
                vec![
                    problem(9000, "problem"),
                    transfer("slow"),
                    lost_because("superseded"),
                ],
                "node1 transferred leadership because its log is slow; b was elected after 15 ms",
            ),
            (
                vec![
                    problem(500, "problem"),
                    problem(900, "problem-cleared"),
                    transfer("connectivity"),
                    lost_because("superseded"),
                ],
                "node1 transferred leadership because another member was better connected; \
                 b was elected after 15 ms",
            ),
            (
                vec![transfer("priority"), lost_because("superseded")],
                "node1 transferred leadership to a member with a higher priority; b was elected after 15 ms",
            ),
            (
                vec![problem(9000, "problem"), lost_because("unfit")],
                "1 was replaced because its log is slow; b was elected after 10 ms",
            ),
        ];
        for (mut events, expected) in cases {
            events.insert(0, elected(200, "1", 4));
            events.push(elected(10_010, "2", 5));
            assert_eq!(summary(events), expected);
        }
    }

    #[test]
    fn leader_that_came_back_was_not_lost() {
        let back = event(
            11_000,
            "2",
            json!({"kind": "leader-back", "leader": "1", "term": 4}),
        );
        let events = vec![elected(200, "1", 4), lost(10_000, "2", 1000), back];
        assert_eq!(summary(events), "1 has been the leader since 00:00:00.200");
    }
}
