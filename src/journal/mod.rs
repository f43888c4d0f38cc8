//! The journal: a member's notable events, such as elections, leader changes, membership changes, broken
//! links, snapshots and slow disks.
//!
//! Each event is recorded once. The log output, the web page, `pontoon events` and the tests all read that
//! record, so they always agree.
//!
//! ```text
//! 41  leader-lost     node1, leader of term 6, has been silent for 1.0 s
//! 42  campaign        started pre-vote for term 7
//! 43  vote            no vote from node1 in term 7: Connection refused
//! 44  vote            node3 granted its pre-vote for term 7
//! ```
//!
//! * **Bounded.** The newest [`CAPACITY`] records are kept. Callers report a persistent condition once, not
//!   on every attempt.
//! * **Not on a hot path.** Events occur a few times an hour, and a few dozen times a second during an
//!   election. Raft log positions and rates are not events; they are polled instead.
//! * **Ordered in time.** A timestamp is the wall-clock time at process start plus the elapsed monotonic
//!   time, so timestamps never go backwards. Each start of a member begins a new `run`, whose records are
//!   numbered from 1.
//! * **Public.** Records contain no keys and no values.
//!
//! [`event`] defines the events, and [`descriptions`] their texts. The types are shared with the tools that
//! read them, so they come from [`status`] in the protocol crate.

mod descriptions;
pub mod transitions;
pub mod votes;

use std::collections::{BTreeMap, VecDeque};
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, MutexGuard};

pub use pontoon_proto::status::{self, event};
use tokio::time::Instant;

pub use self::event::{Event, Id, PreviousExit, Record, Role};

/// How many records are kept.
pub const CAPACITY: usize = 4096;

/// The journal of one run of a member.
#[derive(Debug)]
pub struct Journal {
    run: u64,
    started: Instant,
    started_at: u64,
    records: Mutex<Records>,
    first_repair: OnceLock<String>,
}

#[derive(Debug, Default)]
struct Records {
    records: VecDeque<Record>,
    last: u64,
    /// The number of `leader-lost` records so far.
    leader_losses: u64,
    /// The names of members, by id.
    names: BTreeMap<u64, String>,
}

impl Default for Journal {
    fn default() -> Self {
        let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        Journal {
            // Small enough for a JavaScript number to represent exactly.
            run: rand::random::<u32>().into(),
            started: Instant::now(),
            started_at: since_1970.map_or(0, |since| since.as_millis() as u64),
            records: Mutex::default(),
            first_repair: OnceLock::new(),
        }
    }
}

impl Journal {
    fn lock(&self) -> MutexGuard<'_, Records> {
        self.records.lock()
    }

    /// The id of this run.
    pub fn run_id(&self) -> u64 {
        self.run
    }

    /// The current time, on the same clock as the records.
    pub fn now(&self) -> u64 {
        self.started_at + self.started.elapsed().as_millis() as u64
    }

    /// Sets the member names used in later records. The names of removed members are kept.
    pub fn set_member_names(&self, names: impl IntoIterator<Item = (u64, String)>) {
        let named = names.into_iter().filter(|(_, name)| !name.is_empty());
        self.lock().names.extend(named);
    }

    /// Describes a problem in one sentence, with the names of members.
    pub fn describe_problem(&self, problem: &event::Problem) -> String {
        descriptions::describe_problem(problem, &self.lock().names)
    }

    /// Records an event in the journal and logs it.
    pub fn record(&self, event: Event) {
        let mut journal = self.lock();
        let record = Record {
            run: self.run,
            seq: journal.last + 1,
            at: self.now(),
            description: descriptions::describe(&event, &journal.names),
            explain: descriptions::explain(&event).into(),
            event,
        };
        log(&record);
        journal.last = record.seq;
        journal.leader_losses += u64::from(matches!(record.event, Event::LeaderLost { .. }));
        if journal.records.len() == CAPACITY {
            journal.records.pop_front();
        }
        journal.records.push_back(record);
    }

    /// Records that the damage `what` was repaired.
    pub fn record_repair(&self, what: String, source: impl ToString, took: Duration) {
        let source = source.to_string();
        self.first_repair
            .get_or_init(|| format!("repaired from {source}: {what}"));
        self.record(Event::Repaired {
            what,
            source,
            took_ms: took.as_millis() as u64,
        });
    }

    /// Describes the first repair of this run, even if its record has been dropped.
    pub fn first_repair(&self) -> Option<&String> {
        self.first_repair.get()
    }

    /// The newest records after `seq`, at most `max`, oldest first.
    pub fn records_after(&self, seq: u64, max: usize) -> Vec<Record> {
        let journal = self.lock();
        let new = usize::try_from(journal.last.saturating_sub(seq)).unwrap_or(usize::MAX);
        let count = new.min(max).min(journal.records.len());
        journal
            .records
            .range(journal.records.len() - count..)
            .cloned()
            .collect()
    }
}

fn log(record: &Record) {
    let kind = record.event.kind();
    if record.event.is_warning() {
        tracing::warn!(target: "pontoon::journal", kind, "{}", record.description)
    } else if matches!(record.event, Event::Serving {}) {
        // The member has just logged etcd's line for this event, which scripts wait for.
        tracing::debug!(target: "pontoon::journal", kind, "{}", record.description)
    } else if is_election_step(&record.event) {
        tracing::info!(target: "pontoon::journal::election", kind, "{}", record.description)
    } else {
        tracing::info!(target: "pontoon::journal", kind, "{}", record.description)
    }
}

/// These have their own target, so that a filter can reduce a failover to its cause and its result.
fn is_election_step(event: &Event) -> bool {
    use Event::{Asked, Campaign, FirstCommit, Role, Term, Vote};
    matches!(
        event,
        Asked { .. } | Campaign { .. } | FirstCommit { .. } | Role { .. } | Term { .. } | Vote { .. }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn term(to: u64) -> Event {
        Event::Term { from: to - 1, to }
    }

    #[test]
    fn the_newest_records_are_kept_and_counted() {
        let journal = Journal::default();
        for number in 1..=CAPACITY as u64 + 10 {
            journal.record(term(number));
        }
        let all = journal.records_after(0, usize::MAX);
        assert_eq!((all.len(), all[0].seq), (CAPACITY, 11));
        assert!(all.array_windows().all(|[a, b]| a.at <= b.at));
        let newest = CAPACITY as u64 + 10;
        let seqs = |after, most| -> Vec<u64> {
            let records = journal.records_after(after, most);
            records.iter().map(|record| record.seq).collect()
        };
        assert_eq!(seqs(newest - 2, 10), [newest - 1, newest]);
        assert_eq!(seqs(0, 1), [newest]);
        assert_eq!(seqs(newest, 10), [0; 0]);
        assert_eq!(seqs(newest + 5, 10), [0; 0], "a sequence number from another run");
    }

    #[test]
    fn records_use_member_names_once_set() {
        let journal = Journal::default();
        let up = || Event::LinkUp { peer: Id(0xa1) };
        journal.record(up());
        journal.set_member_names([(0xa1, "node2".to_string()), (0xb2, String::new())]);
        journal.record(up());
        let descriptions: Vec<String> = journal
            .records_after(0, 9)
            .into_iter()
            .map(|record| record.description)
            .collect();
        assert_eq!(descriptions, ["a1 is reachable", "node2 is reachable"]);
    }

    #[test]
    fn record_serializes_as_flat_json_with_hex_ids() {
        let journal = Journal::default();
        journal.record(Event::LeaderLost {
            leader: Id(u64::MAX),
            term: 7,
            why: event::LeaderLossReason::Silent,
            silent_ms: 1004,
        });
        let json = serde_json::to_value(&journal.records_after(0, 1)[0]).unwrap();
        assert_eq!(json["kind"], "leader-lost");
        assert_eq!(json["leader"], "ffffffffffffffff");
        assert_eq!(json["silent_ms"], 1004);
        assert_eq!(json["seq"], 1);
        assert!(json["at"].as_u64().is_some_and(|at| at > 1_600_000_000_000));
    }
}
