//! The table of members on the screen of `pontoon top`.
//!
//! On a narrow screen it drops columns, the least important ones first.

use std::time::Duration;

use pontoon_proto::status::cluster::MemberSnapshot;
use pontoon_proto::status::event::{Id, Role};
use pontoon_proto::status::member::MemberStatus;
use pontoon_proto::status::time_of_day;
use ratatui::layout::Constraint;
use ratatui::style::{Color, Style};
use ratatui::text::Line;
use ratatui::widgets::{self, Table};

use super::text::{BOLD, DIM, PLAIN, RED, line};

/// Colors of terms, from the terminal's palette of 256. Successive terms look different.
const TERMS: [u8; 6] = [75, 173, 113, 140, 179, 80];
/// Blanks between columns.
const GAP: usize = 2;
pub const UNKNOWN: &str = "–";
const UNREACHABLE: &str = "✕ no answer";

/// A member's term and log indexes.
#[derive(Debug, Clone, Copy)]
pub struct LogProgress {
    pub term: u64,
    last: u64,
    pub committed: u64,
    applied: u64,
}

#[derive(Debug, Default, Clone)]
pub struct Row {
    pub id: Id,
    pub name: String,
    pub alive: bool,
    role: String,
    /// The last known values; None if there never were any.
    pub log: Option<LogProgress>,
    requests: (u64, u64),
    /// Requests per second.
    pub rate: f64,
    age_ms: Option<u64>,
    /// When the leader lost contact with the member, in Unix milliseconds.
    down_since: Option<u64>,
    rtt_us: Option<u64>,
    pub is_leader: bool,
    /// The kinds of problem that any member reports about this one.
    pub problems: Vec<String>,
    resources: Resources,
}

/// A member's resource usage, formatted for display; empty if unknown.
#[derive(Debug, Default, Clone)]
struct Resources {
    data: String,
    free_disk: String,
    certificate: String,
}

impl Resources {
    fn of(status: &MemberStatus) -> Resources {
        let bytes = |size: u64| bytesize::ByteSize(size).to_string();
        let expires = status.resources.certificate_expires;
        let expires = expires.and_then(|seconds| u64::try_from(seconds).ok());
        Resources {
            data: match status.resources.quota {
                0 => bytes(status.bytes),
                quota => format!("{} of {}", bytes(status.bytes), bytes(quota)),
            },
            free_disk: status.resources.free_disk.map(bytes).unwrap_or_default(),
            certificate: expires.map(date).unwrap_or_default(),
        }
    }
}

fn date(seconds: u64) -> String {
    // A certificate without an expiry ends on 9999-12-31, which a `Timestamp` cannot represent.
    let epoch = jiff::civil::date(1970, 1, 1);
    epoch.saturating_add(Duration::from_secs(seconds)).to_string()
}

struct Column {
    heading: &'static str,
    is_number: bool,
    /// Columns with the highest number are dropped first, those with 0 never.
    priority: u8,
    /// The text for a member. The second argument is the last index of the longest log.
    cell: fn(&Row, u64) -> String,
}

const COLUMNS: [Column; 12] = [
    column("member", false, 0, |row, _| row.name.clone()),
    column("role", false, 0, |row, _| row.role_and_problems()),
    column("term", true, 0, |row, _| row.progress(|log| log.term)),
    column("log", true, 2, |row, _| row.progress(|log| log.last)),
    column("committed", true, 5, |row, _| row.progress(|log| log.committed)),
    column("applied", true, 6, |row, _| row.progress(|log| log.applied)),
    column("behind", true, 3, |row, head| {
        row.progress(|log| head.saturating_sub(log.last))
    }),
    column("req/s", true, 4, |row, _| row.requests_per_second()),
    column("data", false, 7, |row, _| or_unknown(&row.resources.data)),
    column("disk free", false, 8, |row, _| {
        or_unknown(&row.resources.free_disk)
    }),
    column("certificate", false, 9, |row, _| {
        or_unknown(&row.resources.certificate)
    }),
    column("answered", false, 1, |row, _| row.last_response()),
];

const fn column(
    heading: &'static str,
    is_number: bool,
    priority: u8,
    cell: fn(&Row, u64) -> String,
) -> Column {
    Column {
        heading,
        is_number,
        priority,
        cell,
    }
}

fn or_unknown(text: &str) -> String {
    if text.is_empty() { UNKNOWN } else { text }.to_string()
}

/// `selected` is the index of the highlighted member.
pub fn table(rows: &[Row], selected: Option<usize>, width: usize) -> Table<'static> {
    let logs = rows.iter().filter_map(|row| row.log);
    let head = logs.map(|log| log.last).max().unwrap_or(0);
    let cell = |row: &Row, column: &Column| {
        let style = row.style(column.heading == "role");
        column.align(line(style, (column.cell)(row, head)))
    };
    let widths = COLUMNS.map(|column| {
        let cells = rows.iter().map(|row| cell(row, &column).width());
        cells.fold(column.heading.len(), usize::max)
    });
    let visible = visible_columns(&widths, width);
    let columns = || visible.iter().map(|at| &COLUMNS[*at]);
    let body = rows.iter().enumerate().map(|(at, row)| {
        let style = if selected == Some(at) {
            PLAIN.reversed()
        } else {
            PLAIN
        };
        widgets::Row::new(columns().map(|column| cell(row, column))).style(style)
    });
    let headings = columns().map(|column| column.align(line(DIM, column.heading)));
    let widths = visible.iter().map(|at| Constraint::Length(widths[*at] as u16));
    Table::new(body, widths)
        .header(widgets::Row::new(headings))
        .column_spacing(GAP as u16)
}

/// The columns that fit. While the table is too wide, those with the highest priority number are dropped.
fn visible_columns(widths: &[usize], width: usize) -> Vec<usize> {
    let mut shown: Vec<usize> = (0..COLUMNS.len()).collect();
    let wide = |shown: &[usize]| shown.iter().map(|at| widths[*at] + GAP).sum::<usize>() > width + GAP;
    while wide(&shown) {
        match shown.iter().map(|at| COLUMNS[*at].priority).max() {
            Some(0) | None => break,
            Some(most) => shown.retain(|at| COLUMNS[*at].priority < most),
        }
    }
    shown
}

impl Column {
    fn align(&self, cell: Line<'static>) -> Line<'static> {
        if self.is_number {
            cell.right_aligned()
        } else {
            cell
        }
    }
}

impl Row {
    pub fn of(member: &MemberSnapshot, leader: Option<&MemberSnapshot>) -> Row {
        let status = member.status.as_deref();
        let alive = member.running().is_some();
        let is_leader = leader.is_some_and(|leader| leader.id == member.id);
        let link = leader.and_then(|leader| leader.running()?.links.get(&member.id));
        let role = member.running().map_or(UNREACHABLE, |status| match status.role {
            Role::Leader => "★ leader",
            Role::Candidate => "? candidate",
            _ if member.read_replica => "◇ replica",
            Role::Learner => "◇ learner",
            _ if status.leader.is_none() => "● no leader",
            Role::Follower => "● follower",
            Role::Stopped => "● stopped",
            Role::Unknown => "● unknown",
        });
        Row {
            id: member.id,
            problems: Vec::new(),
            name: member.name.clone(),
            role: role.to_string(),
            alive,
            log: status.map(|status| LogProgress {
                term: status.term,
                last: status.last,
                committed: status.committed,
                applied: status.applied,
            }),
            requests: status.map_or((0, 0), |status| (status.now, status.requests)),
            rate: 0.0,
            age_ms: member.age_ms,
            down_since: link
                .filter(|link| link.up == Some(false))
                .and_then(|link| link.since),
            resources: status.map(Resources::of).unwrap_or_default(),
            rtt_us: link.filter(|_| alive && !is_leader).and_then(|link| link.rtt_us),
            is_leader,
        }
    }

    /// No member is reachable. `passed` is the time since the last update.
    pub fn mark_unreachable(&mut self, passed: Duration) {
        self.alive = false;
        self.is_leader = false;
        self.role = UNREACHABLE.to_string();
        self.age_ms = self.age_ms.map(|age| age + passed.as_millis() as u64);
    }

    /// Fills in missing values from the previous update, `passed` milliseconds ago, and updates the request
    /// rate.
    pub fn carry_over(&mut self, before: &Row, passed: u64) {
        // After a switch, the new member may have no data about this one yet.
        if self.log.is_none() {
            self.log = before.log;
            self.resources = before.resources.clone();
            self.age_ms = before.age_ms.map(|age| age + passed);
        }
        // The rate is smoothed.
        let (now, requests) = self.requests;
        let (then, earlier) = before.requests;
        self.rate = match now.checked_sub(then) {
            // No new data.
            Some(0) if self.alive => before.rate,
            Some(passed @ 1..) if requests >= earlier => {
                before.rate * 0.8 + 0.2 * (requests - earlier) as f64 * 1000.0 / passed as f64
            }
            _ => 0.0,
        };
    }

    fn role_and_problems(&self) -> String {
        if self.problems.is_empty() {
            self.role.clone()
        } else {
            format!("{} ({})", self.role, self.problems.join(", "))
        }
    }

    fn progress(&self, which: impl Fn(&LogProgress) -> u64) -> String {
        let figure = self.log.as_ref().map(which);
        figure.map_or(UNKNOWN.to_string(), |figure| figure.to_string())
    }

    fn requests_per_second(&self) -> String {
        if self.alive {
            format!("{:.0}", self.rate)
        } else {
            UNKNOWN.to_string()
        }
    }

    /// The round-trip time from the leader, or the age of the last response.
    fn last_response(&self) -> String {
        match (self.alive, self.rtt_us, self.age_ms) {
            (true, Some(us), _) => format!("in {:.2} ms", us as f64 / 1000.0),
            (true, None, _) => String::new(),
            (false, _, Some(ms)) => format!("{:.1} s ago", ms as f64 / 1000.0),
            (false, _, None) => match self.down_since {
                Some(at) => format!("not since {}", &time_of_day(at)[..8]),
                None => "never".to_string(),
            },
        }
    }

    /// Cells have the color of the member's term.
    fn style(&self, is_role: bool) -> Style {
        if is_role && (!self.alive || !self.problems.is_empty()) {
            return RED;
        }
        if !self.alive {
            return DIM;
        }
        let term = self.log.map_or(0, |log| log.term) as usize;
        let weight = if self.is_leader { BOLD } else { PLAIN };
        weight.fg(Color::Indexed(TERMS[term % TERMS.len()]))
    }
}
