//! Detects a member that was started from an older copy of its data directory, such as a VM snapshot.
//!
//! Such a member has forgotten votes and entries that it acknowledged. If it resumed, it could vote twice in
//! a term, or help elect a leader that lacks committed entries. Its own disk looks perfectly healthy, so only
//! the others can notice.
//!
//! The durable end of a member's write-ahead log only ever grows. Members report it in their responses to
//! votes, appends and probes. Each member stores the latest position of every peer and sends it back with
//! each request:
//!
//! ```text
//!   m2 ──► m1   appended; log is durable up to 7:4096
//!   m2          is restored from a copy that ends at 5:512, and starts
//!   m1 ──► m2   append; m2 last seen at 7:4096               m2 rejects it and stops permanently
//! ```
//!
//! Positions are kept in memory only, so a rollback goes undetected if all other members have restarted
//! since. This is what allows a whole cluster to be restored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use pontoon_proto::pb::pontoon::peer::DiskPosition;

use crate::storage::wal::{LogPosition, Wal};

/// Compares this member's log with the positions that its peers have seen.
pub struct RollbackCheck {
    wal: Wal,
    run: u64,
    detected: OnceLock<String>,
}

impl RollbackCheck {
    pub fn new(wal: Wal) -> RollbackCheck {
        RollbackCheck {
            wal,
            run: rand::random(),
            detected: OnceLock::new(),
        }
    }

    /// The position to report. It covers everything that this member has acknowledged so far.
    pub fn position(&self) -> DiskPosition {
        let LogPosition { segment, offset } = self.wal.durable_end();
        DiskPosition {
            run: self.run,
            segment,
            offset,
        }
    }

    /// Checks a position that another member has seen. The error describes the rollback, and is returned from
    /// then on.
    pub fn check(&self, seen: Option<DiskPosition>) -> Result<(), &str> {
        if let Some(seen) = seen {
            // Writes from this run must not mask data missing from an earlier run. A position from this run
            // is ahead only if the process was rolled back together with its memory.
            let own = if seen.run == self.run {
                self.wal.durable_end()
            } else {
                self.wal.recovered_end()
            };
            if log_position(seen) > own {
                self.detected.get_or_init(|| {
                    format!(
                        "the log ends at {}:{}, but another member has seen it durable up to {}:{}",
                        own.segment, own.offset, seen.segment, seen.offset
                    )
                });
            }
        }
        self.detected().map_or(Ok(()), Err)
    }

    /// The rollback, if one was detected.
    pub fn detected(&self) -> Option<&str> {
        self.detected.get().map(String::as_str)
    }
}

/// The latest position that each other member has reported.
#[derive(Default)]
pub struct PeerPositions(Mutex<BTreeMap<u64, DiskPosition>>);

impl PeerPositions {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, DiskPosition>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a peer's position.
    pub fn record(&self, id: u64, reported: Option<DiskPosition>) {
        let Some(reported) = reported else { return };
        let mut positions = self.lock();
        let latest = positions.entry(id).or_insert(reported);
        if log_position(reported) > log_position(*latest) {
            *latest = reported;
        }
    }

    pub fn get(&self, id: u64) -> Option<DiskPosition> {
        self.lock().get(&id).copied()
    }

    /// Drops the positions of members that are not in `ids`.
    pub fn retain(&self, ids: &BTreeSet<u64>) {
        self.lock().retain(|id, _| ids.contains(id));
    }
}

fn log_position(DiskPosition { segment, offset, .. }: DiskPosition) -> LogPosition {
    LogPosition { segment, offset }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::{Arc, mpsc};

    use bytes::Bytes;

    use super::*;
    use crate::storage::fs::SimFs;
    use crate::storage::wal::WalOptions;

    fn open(fs: SimFs) -> RollbackCheck {
        let options = WalOptions {
            segment_bytes: 4096,
            ..WalOptions::default()
        };
        RollbackCheck::new(Wal::open(Arc::new(fs), Path::new("/wal"), options).unwrap())
    }

    fn vote(check: &RollbackCheck) {
        let (tx, rx) = mpsc::channel();
        let saved = Box::new(move |saved| drop(tx.send(saved)));
        check.wal.save_vote(Bytes::from_static(b"a vote"), saved);
        rx.recv().unwrap().unwrap();
    }

    #[test]
    fn lost_vote_is_a_rollback_but_a_crash_is_not() {
        let fs = SimFs::default();
        let first_run = open(fs.clone());
        let copy = SimFs::with(fs.disk());
        vote(&first_run);
        let seen = Some(first_run.position());
        assert_eq!(first_run.check(seen), Ok(()));
        assert_eq!(open(fs.after_kill()).check(seen), Ok(()));

        let restored = open(copy);
        (0..200).for_each(|_| vote(&restored));
        assert!(
            restored.check(seen).is_err(),
            "later writes do not mask the rollback"
        );
        assert!(
            restored.check(None).is_err(),
            "the member refuses all further requests"
        );
    }
}
