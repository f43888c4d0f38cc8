//! The screen of `pontoon top`: a headline, the table of members, their problems, the heaviest clients, the
//! latest events, and the keys.

use std::time::Duration;

use pontoon_proto::status::cluster::ClusterSnapshot;
use pontoon_proto::status::event::{Event, Role};
use pontoon_proto::status::health::{Finding, Verdict, assess};
use pontoon_proto::status::member::reported_problems;
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::Layout;
use ratatui::text::Line;
use ratatui::widgets::Widget;
use serde_json::json;

use super::super::events::journal::JournalEvent;
use super::clients::{self, Clients};
use super::member_table::{self, Row, UNKNOWN};
use super::text::{BOLD, DIM, GREEN, PLAIN, RED, YELLOW, draw_lines, line, span, wrap};

/// Explanations are aligned with the text of the event.
const INDENT: usize = 24;
const KEY_LINES: usize = 4;

#[derive(Default)]
pub struct View {
    rows: Vec<Row>,
    source: String,
    /// How many more voters may fail: `Some(None)` without a quorum, `None` if no member is reachable.
    spare: Option<Option<usize>>,
    /// The findings that need attention.
    problems: Vec<Finding>,
    /// The last change of leader and its cause.
    pub last_election: String,
    /// The time of the last update, by the clock of the member that sent it.
    now: u64,
    selected: usize,
    pub clients: Option<Clients>,
    pub explain: bool,
    /// A message above the keys.
    pub notice: String,
}

impl View {
    pub fn selected(&self) -> Option<String> {
        self.rows.get(self.selected).map(|row| row.name.clone())
    }

    pub fn select(&mut self, step: isize) {
        let last = self.rows.len().saturating_sub(1);
        self.selected = self.selected.saturating_add_signed(step).min(last);
    }

    /// Handles a `members` message.
    pub fn update_members(&mut self, state: &ClusterSnapshot) {
        let members = &state.members;
        let alive = || {
            members
                .iter()
                .filter_map(|member| Some((member, member.running()?)))
        };
        let leaders = alive()
            .filter(|(member, status)| status.role == Role::Leader && status.leader == Some(member.id));
        let leader = leaders
            .max_by_key(|(_, status)| status.term)
            .map(|(member, _)| member);
        let now = state.now;
        let passed = now.saturating_sub(self.now);
        let mut rows: Vec<Row> = members.iter().map(|member| Row::of(member, leader)).collect();
        rows.sort_by(|a, b| a.name.cmp(&b.name));
        for row in &mut rows {
            if let Some(before) = self.rows.iter().find(|before| before.name == row.name) {
                row.carry_over(before, passed);
            }
        }
        for described in reported_problems(alive().map(|(_, status)| status)) {
            if let Some(row) = rows.iter_mut().find(|row| row.id == described.problem.member) {
                let kind = json!(described.problem.problem);
                row.problems.extend(kind.as_str().map(String::from));
            }
        }
        let health = assess(members);
        self.problems = health.problems().cloned().collect();
        self.source = state.here().map(|here| here.name.clone()).unwrap_or_default();
        self.spare = Some(health.spare);
        self.rows = rows;
        self.now = now;
        self.select(0);
    }

    /// No member is reachable. `passed` is the time since the last update.
    pub fn mark_unreachable(&mut self, passed: Duration) {
        for row in &mut self.rows {
            row.mark_unreachable(passed);
        }
        self.source = "–".to_string();
        self.spare = None;
        self.problems.clear();
    }

    pub fn draw(&self, events: &[JournalEvent], has_control: bool, screen: &mut Buffer) {
        let width = usize::from(screen.area.width);
        let keys = wrap(self.keys(has_control), "  ", width);
        let mut footer = vec![line(YELLOW, &self.notice)];
        footer.extend(keys.iter().take(KEY_LINES).map(|keys| line(DIM, keys)));
        let [above, foot] = Layout::vertical([Fill(1), Length(footer.len() as u16)]).areas(screen.area);
        let [head, rest] = Layout::vertical([Length(2), Fill(1)]).areas(above);
        let [members, body] = Layout::vertical([Length(1 + self.rows.len() as u16), Fill(1)]).areas(rest);

        draw_lines(&[self.head(width)], head, screen);
        let selected = has_control.then_some(self.selected);
        member_table::table(&self.rows, selected, width).render(members, screen);
        draw_lines(&self.body(events, body.height.into(), width), body, screen);
        draw_lines(&footer, foot, screen);
    }

    /// The problems, and then as many clients and events as fit.
    fn body(&self, events: &[JournalEvent], height: usize, width: usize) -> Vec<Line<'static>> {
        let problems = self.problems.iter().map(|problem| match problem.verdict {
            Verdict::Fail => (RED, problem.found.as_str()),
            _ => (YELLOW, problem.found.as_str()),
        });
        let advice = (!self.problems.is_empty()).then_some((DIM, "For the next steps, run pontoon doctor."));
        let mut lines = Vec::new();
        for (style, text) in problems
            .chain(advice)
            .chain([(BOLD, self.last_election.as_str())])
        {
            let parts = wrap(text.split_whitespace(), " ", width);
            lines.extend(parts.iter().map(|part| line(style, part)));
        }
        lines.push(Line::default());
        if let Some(clients) = &self.clients {
            let room = height.saturating_sub(lines.len()) * 2 / 3;
            lines.extend(clients::draw(clients, room, width));
            lines.push(Line::default());
        }
        lines.extend(self.events(events, height.saturating_sub(lines.len()), width));
        lines
    }

    /// The keys that apply to the selected member in its present state.
    fn keys(&self, has_control: bool) -> Vec<&'static str> {
        let acts: &[&str] = match self.rows.get(self.selected) {
            Some(row) if has_control && row.alive => &["↑↓ select", "k kill", "p pause", "s stop", "l lead"],
            Some(_) if has_control => &["↑↓ select", "s start", "p resume", "w wipe", "k kill"],
            _ => &[],
        };
        let faults: &[&str] = if acts.is_empty() {
            &[]
        } else {
            &["c partition", "i/o block in/out", "d/h slow/hang disk"]
        };
        [acts, faults, &["e explain", "q quit"]].concat()
    }

    /// The headline. Parts that do not fit are omitted, the least important first.
    fn head(&self, width: usize) -> Line<'static> {
        let leader = self.rows.iter().find(|row| row.is_leader);
        let alive = self.rows.iter().filter(|row| row.alive);
        let term = alive.filter_map(|row| row.log).map(|log| log.term).max();
        let logs = self.rows.iter().filter_map(|row| row.log);
        let committed = logs.map(|log| log.committed).max().unwrap_or(0);
        let rate: f64 = self.rows.iter().map(|row| row.rate).sum();
        let parts = [
            span(PLAIN, "Pontoon  leader "),
            match leader {
                Some(row) => span(BOLD, &row.name),
                None => span(RED.bold(), "none"),
            },
            span(
                PLAIN,
                format!(
                    "  term {}",
                    term.map_or(UNKNOWN.to_string(), |term| term.to_string())
                ),
            ),
            match &self.spare {
                Some(None) => span(RED, "  no quorum"),
                Some(Some(spare)) => span(PLAIN, format!("  fault tolerance {spare}")),
                None => span(PLAIN, ""),
            },
            span(DIM, format!("  via {}", self.source)),
            span(PLAIN, format!("  {rate:.0} req/s")),
            span(PLAIN, format!("  committed {committed}")),
        ];
        let mut end = 0;
        let fits = parts.iter().take_while(|part| {
            end += part.width();
            end <= width
        });
        let fits = fits.count().max(2);
        parts.into_iter().take(fits).collect()
    }

    /// The latest events that fit, newest first.
    fn events(&self, events: &[JournalEvent], room: usize, width: usize) -> Vec<Line<'static>> {
        let indent = INDENT.min(width / 4);
        let mut lines = Vec::new();
        for event in events.iter().rev() {
            let color = match &event.record.event {
                Event::LeaderElected { .. } | Event::ProblemCleared(_) | Event::Available {} => GREEN,
                event if event.is_warning() => RED,
                _ => PLAIN,
            };
            lines.push(line(color, event.line()));
            if self.explain {
                let explain = &event.record.explain;
                let sentence = wrap(explain.split(' '), " ", width.saturating_sub(indent));
                lines.extend(
                    sentence
                        .iter()
                        .map(|part| line(DIM, format!("{:indent$}{part}", ""))),
                );
            }
            if lines.len() >= room {
                break;
            }
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use ratatui::layout::Rect;
    use serde_json::Value;

    use super::*;

    fn update(view: &mut View, now: u64, members: &[Value]) {
        let state: ClusterSnapshot = serde_json::from_value(json!({"now": now, "members": members})).unwrap();
        view.update_members(&state);
    }

    fn view_of(members: &[Value]) -> View {
        let mut view = View::default();
        update(&mut view, 0, members);
        view
    }

    fn event(description: &str, explain: &str) -> JournalEvent {
        let at = 1_700_000_000_123_u64;
        JournalEvent::parse(
            json!({"member": "b", "name": "b", "at": at, "says": description, "explain": explain}),
        )
        .unwrap()
    }

    fn member(name: &str, role: &str, age: u64) -> Value {
        json!({"id": name, "name": name, "here": name == "b", "voter": true, "age_ms": age, "figures": {
            "role": role, "term": 7, "leader": "a", "last": 12, "committed": 11, "applied": 10,
            "now": 1000, "requests": 5, "bytes": 1,
            "links": {"b": {"rtt_us": 1500}},
        }})
    }

    /// The screen without its colors.
    fn plain(
        view: &View,
        events: &[JournalEvent],
        has_control: bool,
        width: u16,
        height: u16,
    ) -> Vec<String> {
        let mut screen = Buffer::empty(Rect::new(0, 0, width, height));
        view.draw(events, has_control, &mut screen);
        let text = |row: Rect| String::from_iter(row.positions().map(|at| screen[at].symbol()));
        screen
            .area
            .rows()
            .map(|row| text(row).trim_end().to_string())
            .collect()
    }

    #[test]
    fn screen_shows_the_leader_and_unreachable_members() {
        let members = [
            member("b", "follower", 0),
            member("a", "leader", 20),
            member("c", "follower", 9000),
        ];
        let mut view = view_of(&members);
        view.select(1);
        let events = [event("a became leader in term 7", "Why.")];
        view.explain = true;
        let screen = plain(&view, &events, true, 110, 17);
        assert_eq!(
            screen[0],
            "Pontoon  leader a  term 7  fault tolerance 0  via b  0 req/s  committed 11"
        );
        assert!(screen[3].starts_with("a       ★ leader"), "{}", screen[3]);
        assert!(
            screen[4].starts_with("b       ● follower") && screen[4].ends_with("in 1.50 ms"),
            "{}",
            screen[4]
        );
        assert!(
            screen[5].contains("✕ no answer") && screen[5].ends_with("9.0 s ago"),
            "{}",
            screen[5]
        );
        assert_eq!(
            screen[6],
            "c is not responding; 2 of 3 voters are reachable, and one more failure loses quorum"
        );
        assert_eq!(screen[9], "22:13:20.123  b         a became leader in term 7");
        assert_eq!(screen[10], format!("{:24}Why.", ""));
        assert!(screen[15].starts_with("↑↓ select  k kill"));
        assert_eq!(view.selected().as_deref(), Some("b"));
    }

    #[test]
    fn less_important_columns_are_dropped_first() {
        let mut view = view_of(&[member("a", "leader", 20), member("b", "follower", 0)]);
        view.explain = true;
        let events = [event(&"word ".repeat(40), &"word ".repeat(40))];
        for (width, headings) in [
            (
                100,
                "member role term log committed applied behind req/s data disk free answered",
            ),
            (80, "member role term log committed applied behind req/s answered"),
            (60, "member role term log behind req/s answered"),
            (44, "member role term log answered"),
            (30, "member role term"),
        ] {
            let screen = plain(&view, &events, true, width, 20);
            let shown: Vec<&str> = screen[2].split_whitespace().collect();
            assert_eq!(shown.join(" "), headings, "{width}");
            assert!(
                width < 44 || screen.concat().contains("q quit"),
                "{width}: {screen:#?}"
            );
        }
    }

    #[test]
    fn smallest_screens_have_the_start_of_the_headline() {
        let view = view_of(&[member("a", "leader", 20), member("b", "follower", 0)]);
        for (width, height) in (0..12).flat_map(|width| (0..12).map(move |height| (width, height))) {
            let screen = plain(&view, &[event("event", "")], true, width, height);
            assert!(
                width < 2 || height < 6 || screen[0].starts_with('P'),
                "{screen:#?}"
            );
        }
    }

    #[test]
    fn unknown_values_are_shown_as_unknown() {
        let mut view = View::default();
        let silent = [json!({"id": "c", "name": "c", "here": false, "age_ms": null, "figures": null})];
        update(&mut view, 1000, &silent);
        let screen = plain(&view, &[], true, 80, 10);
        let cells: Vec<&str> = screen[3].split_whitespace().collect();
        assert_eq!(cells.join(" "), "c ✕ no answer – – – – – – never");
        assert!(
            screen[8].contains("s start") && !screen[8].contains("p pause"),
            "{}",
            screen[9]
        );
        // Data from one member is kept when another one has none.
        update(&mut view, 2000, &[member("c", "follower", 0)]);
        update(&mut view, 4500, &silent);
        let screen = plain(&view, &[], true, 80, 10);
        let cells: Vec<&str> = screen[3].split_whitespace().collect();
        assert_eq!(cells.join(" "), "c ✕ no answer 7 12 11 10 0 – 2.5 s ago");
    }

    #[test]
    fn no_leader_is_shown_if_all_members_are_unreachable() {
        let mut view = view_of(&[member("a", "leader", 20)]);
        view.mark_unreachable(Duration::from_millis(1480));
        let screen = plain(&view, &[], false, 80, 10);
        assert_eq!(
            screen[0],
            "Pontoon  leader none  term –  via –  0 req/s  committed 11"
        );
        assert!(screen[3].ends_with("1.5 s ago"), "{}", screen[3]);
        assert_eq!(screen[9], "e explain  q quit");
    }

    #[test]
    fn problems_are_shown_once_and_stale_reports_are_ignored() {
        let mut members = [
            member("a", "leader", 0),
            member("b", "follower", 0),
            member("c", "follower", 9000),
        ];
        let slow = json!([{"member": "b", "problem": "slow-log", "says": "the log of b is slow"}]);
        members[0]["figures"]["problems"] = slow.clone();
        members[1]["figures"]["problems"] = slow;
        members[1]["figures"]["unavailable"] = "it is behind".into();
        members[2]["figures"]["problems"] =
            json!([{"member": "a", "problem": "partitioned", "says": "stale"}]);
        let mut view = view_of(&members);
        view.last_election = "b crashed".to_string();
        let screen = plain(&view, &[], false, 120, 14);
        assert!(screen[4].contains("follower (slow-log)"), "{screen:#?}");
        assert_eq!(
            screen[6..10],
            [
                "b cannot serve: it is behind; the log of b is slow; 2 of 3 voters are reachable, and one more \
                 failure loses quorum",
                "c is not responding",
                "For the next steps, run pontoon doctor.",
                "b crashed"
            ]
        );
    }

    #[test]
    fn stale_leader_is_not_shown() {
        let mut view = view_of(&[member("a", "leader", 9000)]);
        view.select(-3);
        assert!(plain(&view, &[], false, 80, 10)[0].starts_with("Pontoon  leader none"));
    }

    #[test]
    fn requests_are_counted_between_samples() {
        let mut sample = member("a", "leader", 0);
        let mut view = view_of(std::slice::from_ref(&sample));
        sample["figures"]["now"] = 1500.into();
        sample["figures"]["requests"] = 105.into();
        update(&mut view, 0, &[sample]);
        assert_eq!(view.rows[0].rate, 40.0);
    }
}
