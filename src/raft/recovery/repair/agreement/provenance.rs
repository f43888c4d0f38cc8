//! Tracks which members this one has copied its data from.
//!
//! A majority is evidence only if its members can be wrong independently. A follower that keeps up receives each
//! entry at about the same time as the others. One that catches up receives a snapshot or old entries, which
//! repeat any mistake that the sender has made in the meantime:
//!
//! ```text
//!   n1  leader   entry 7 ── memory fault ──► 7' ─┐
//!   n2           entry 7                         │      n1 and n3 agree, but n2 is right
//!   n3           down                            └► 7'
//! ```
//!
//! So a member reports its sources until a comparison has confirmed its data (`server/maintenance/corruption`).
//! It also reports its last digest from before the copies, which is still independent evidence.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use pontoon_store::threads;
use tokio::time::Instant;

use super::sources::SourceFiles;
use crate::raft::apply::digests::Digests;
use crate::raft::log::log_store::LogStore;
use crate::raft::recovery::open::Options;
use crate::raft::{LogId, Types};

/// A follower is catching up if it has not had all committed entries for this long.
const MAX_LAG: Duration = Duration::from_secs(1);

/// Clones share the state.
#[derive(Clone)]
pub struct Provenance {
    copies: Arc<Mutex<Copies>>,
    /// Locked while the files are written.
    files: Arc<Mutex<SourceFiles>>,
    log: LogStore,
    digests: Digests,
}

impl Provenance {
    pub(in crate::raft) fn open(options: &Options, log: LogStore, digests: Digests) -> Provenance {
        let files = SourceFiles::of(options);
        let sources = files.read().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read which members this one has copied its data from");
            BTreeSet::new()
        });
        let copies = Copies {
            sources,
            last_copied: last_index(&log),
            ..Copies::default()
        };
        Provenance {
            copies: Arc::new(Mutex::new(copies)),
            files: Arc::new(Mutex::new(files)),
            log,
            digests,
        }
    }

    /// The members from which this one has copied data that has not been confirmed.
    pub fn sources(&self) -> BTreeSet<u64> {
        self.copies.lock().sources.clone()
    }

    /// The last index before the copies, and the digest there.
    pub(super) fn own_digest(&self) -> Option<(u64, u64)> {
        let own = self.copies.lock().own?;
        Some((own.index, own.digest.or_else(|| self.digests.at(own.index))?))
    }

    /// Observes a leader's entries or heartbeat, before Raft handles it.
    pub(in crate::raft) fn record_append(&self, request: &AppendEntriesRequest<Types>) {
        let leader = request.vote.leader_id;
        let committed = request.leader_commit;
        let last_in_log = last_index(&self.log);
        // A leader that searches for the end of this log also sends entries that are here already.
        let is_new = |id: LogId| {
            id.index > last_in_log || matches!(self.log.log_id_at(id.index), Ok(Some(own)) if own != id)
        };
        let mut old = request.entries.iter().filter(|entry| {
            matches!(entry.payload, EntryPayload::Normal(_))
                && (Some(entry.log_id) <= committed || entry.log_id.leader_id < leader)
                && is_new(entry.log_id)
        });
        let first_old = old.next().map(|entry| entry.log_id.index);
        let last_old = old.next_back().map(|entry| entry.log_id.index).or(first_old);
        let append = Append {
            leader: leader.node_id,
            previous: request.prev_log_id.map_or(0, |previous| previous.index),
            last: request.entries.last().map(|entry| entry.log_id.index),
            old: first_old.zip(last_old),
            // A new leader does not have the real commit index until it has committed an entry itself.
            committed: committed.filter(|id| id.leader_id == leader).map(|id| id.index),
        };
        self.update(|copies| copies.record_append(&append, last_in_log, Instant::now()));
    }

    /// Observes a snapshot up to `last` that is about to replace the state at `applied`.
    pub(in crate::raft) fn record_snapshot(&self, source: u64, applied: u64, last: u64) {
        self.update(|copies| {
            copies.add(source, applied, last);
            // The install drops all earlier digests.
            if let Some(own) = copies.own.as_mut().filter(|own| own.digest.is_none()) {
                own.index = own.index.min(applied);
                own.digest = self.digests.at(own.index);
            }
        });
    }

    /// Records that a comparison has confirmed the state after the entry at `index`.
    pub fn confirm(&self, index: u64) {
        self.update(|copies| copies.confirm(index));
    }

    /// Stores changed sources in the background, so that replication never waits for that.
    fn update(&self, change: impl FnOnce(&mut Copies)) {
        let mut copies = self.copies.lock();
        let count = copies.sources.len();
        change(&mut copies);
        if copies.sources.len() != count {
            let this = self.clone();
            threads::spawn_blocking(move || {
                let files = this.files.lock();
                if let Err(error) = files.write(&this.sources()) {
                    tracing::warn!(%error, "cannot store which members this one has copied its data from");
                }
            });
        }
    }
}

fn last_index(log: &LogStore) -> u64 {
    log.last_log_id().ok().flatten().map_or(0, |last| last.index)
}

/// The indexes in a leader's request.
struct Append {
    leader: u64,
    previous: u64,
    last: Option<u64>,
    /// The first and the last new command that is committed already, or is from an earlier term.
    old: Option<(u64, u64)>,
    committed: Option<u64>,
}

/// The last state before the copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct OwnState {
    index: u64,
    /// Set once the recent digests no longer have it.
    digest: Option<u64>,
}

/// The rules, without I/O.
#[derive(Default)]
struct Copies {
    sources: BTreeSet<u64>,
    /// Unknown after a restart.
    own: Option<OwnState>,
    last_copied: u64,
    /// The last entry that has arrived. It may not be in the log yet.
    received: u64,
    /// When this member last had all committed entries.
    current_at: Option<Instant>,
}

impl Copies {
    fn record_append(&mut self, append: &Append, last_in_log: u64, now: Instant) {
        self.received = self.received.max(last_in_log);
        if append.previous > self.received {
            // Raft rejects this request.
            return;
        }
        if let Some((first, last)) = append.old
            && self.current_at.is_none_or(|at| now - at > MAX_LAG)
        {
            self.add(append.leader, first.saturating_sub(1), last);
        }
        self.received = append.last.unwrap_or(self.received);
        if append
            .committed
            .is_some_and(|committed| committed <= self.received)
        {
            self.current_at = Some(now);
        }
    }

    /// Records a copy of the entries after `own_index`, up to `last`.
    fn add(&mut self, source: u64, own_index: u64, last: u64) {
        // Only the state before the first unconfirmed copy is independent.
        if self.sources.is_empty() {
            self.own = Some(OwnState {
                index: own_index,
                digest: None,
            });
            self.last_copied = last;
        }
        self.sources.insert(source);
        self.last_copied = self.last_copied.max(last);
    }

    fn confirm(&mut self, index: u64) {
        // A comparison at an earlier index confirms nothing about the later copies.
        if index >= self.last_copied {
            self.sources.clear();
            self.own = None;
        } else if self.own.is_none_or(|own| own.index < index) {
            self.own = Some(OwnState { index, digest: None });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: u64 = 7;

    /// A follower whose log ends at entry 10.
    struct Follower {
        copies: Copies,
        now: Instant,
    }

    impl Follower {
        fn new() -> Follower {
            Follower {
                copies: Copies::default(),
                now: Instant::now(),
            }
        }

        /// Receives the entries after `previous` up to `last`, and returns whether the member has copies.
        fn receive(&mut self, after_ms: u64, previous: u64, last: u64, committed: u64) -> bool {
            self.now += Duration::from_millis(after_ms);
            let last_old = last.min(committed);
            let append = Append {
                leader: LEADER,
                previous,
                last: (last > previous).then_some(last),
                old: (last_old > previous).then_some((previous + 1, last_old)),
                committed: Some(committed),
            };
            self.copies.record_append(&append, 10, self.now);
            self.copies.sources.contains(&LEADER)
        }
    }

    #[test]
    fn follower_that_keeps_up_has_no_copies() {
        let mut follower = Follower::new();
        assert!(!follower.receive(0, 10, 12, 10));
        // The other follower was faster.
        assert!(!follower.receive(900, 12, 14, 14));
        assert!(!follower.receive(900, 14, 14, 14));
        assert!(!follower.receive(900, 14, 15, 15));
    }

    #[test]
    fn committed_entries_are_copies_after_a_start_a_partition_or_a_lasting_lag() {
        assert!(Follower::new().receive(0, 10, 12, 12));

        let mut partitioned = Follower::new();
        assert!(!partitioned.receive(0, 10, 10, 10));
        assert!(!partitioned.receive(5000, 20, 21, 20), "the request is rejected");
        assert!(partitioned.receive(1, 10, 21, 20));

        let mut slow = Follower::new();
        assert!(!slow.receive(0, 10, 10, 10));
        assert!(!slow.receive(600, 10, 11, 20));
        assert!(slow.receive(600, 11, 12, 30));
    }

    #[test]
    fn only_a_confirmation_after_the_last_copy_clears_the_sources() {
        let mut follower = Follower::new();
        assert!(follower.receive(0, 10, 15, 20) && follower.receive(1, 15, 20, 20));
        let copies = &mut follower.copies;
        assert_eq!(copies.own.map(|own| own.index), Some(10));
        copies.confirm(19);
        assert_eq!(
            (copies.sources.len(), copies.own.map(|own| own.index)),
            (1, Some(19))
        );
        copies.confirm(20);
        assert_eq!((copies.sources.len(), copies.own), (0, None));
    }
}
