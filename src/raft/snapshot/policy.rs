//! Decides when to take a snapshot.
//!
//! A snapshot is cheap (`raft/snapshot/mod.rs`), but it allows the log to be purged, and a member that was
//! offline for a while should receive the missing entries rather than the whole state. A snapshot is
//! therefore taken when
//!
//! * the log has grown by a quarter of the state's size since the last snapshot, and by at least
//!   [`DiskBudget::snapshot_interval`]; or
//! * the last snapshot retains that many bytes on disk that the state no longer uses; or
//! * the log has grown by [`MAX_LOG_GROWTH`]; or
//! * `--snapshot-count` is set, and that many entries were applied since the last snapshot; or
//! * the disk [needs the space](crate::raft::resources::disk_space::policy) that a snapshot would free.
//!
//! If a snapshot is skipped because the disk is too full, the next attempt waits until the threshold is
//! reached again, instead of following half a second later.
//!
//! `raft/resources/housekeeping.rs` polls the policy, and purges the log after a snapshot.

use pontoon_store::storage::DiskBudget;

use crate::raft::LogId;

/// Garbage collection is considered finished when the snapshot's stale bytes have not changed for this many
/// polls. A value file is dropped when its last value is collected, and on a busy member the next file may
/// follow seconds later (`raft/apply/background_throttle.rs`).
const STABLE_POLLS: u32 = 30;

/// A rebuild replays the log since the snapshot, and each entry takes memory.
const MAX_LOG_GROWTH: u64 = 1 << 30;

/// The values observed by one poll.
#[derive(Debug, Clone, Copy, Default)]
pub struct Observation {
    /// Bytes written to the log since the start.
    pub written: u64,
    pub applied: u64,
    /// The last entry in the current snapshot.
    pub snapshot: Option<LogId>,
    /// Bytes of the current snapshot with all records inline.
    pub size: u64,
    /// Bytes of value files that only the current snapshot links.
    pub stale: u64,
    /// The disk needs the space that a snapshot would free.
    pub is_urgent: bool,
}

/// Decides at each poll whether a snapshot is due.
#[derive(Debug, Default)]
pub struct SnapshotPolicy {
    /// `--snapshot-count`; 0 disables it.
    count: u64,
    budget: DiskBudget,
    /// The poll at which a snapshot was last triggered.
    triggered: Observation,
    /// The stale bytes at the last poll, and the number of preceding polls with the same value.
    stale: (u64, u32),
}

impl SnapshotPolicy {
    /// `count` is the value of `--snapshot-count`.
    pub fn new(count: u64, budget: DiskBudget) -> SnapshotPolicy {
        SnapshotPolicy {
            count,
            budget,
            ..SnapshotPolicy::default()
        }
    }

    pub fn is_due(&mut self, seen: &Observation) -> bool {
        let limit = self.budget.snapshot_interval().max(seen.size / 4);
        let covered = seen.snapshot.map_or(0, |log_id| log_id.index);
        // A rewritten snapshot has the same last entry, but has released its stale bytes.
        self.triggered.stale = self.triggered.stale.min(seen.stale);
        // If the triggered snapshot does not exist yet, it was skipped or is still being written.
        let (counted_from, stale_before) = if self.triggered.snapshot == seen.snapshot {
            (covered.max(self.triggered.applied), self.triggered.stale)
        } else {
            (covered, 0)
        };
        self.stale = match self.stale {
            (stale, polls) if stale == seen.stale => (stale, polls.saturating_add(1)),
            _ => (seen.stale, 0),
        };
        let by_log = seen.written - self.triggered.written > limit.min(MAX_LOG_GROWTH);
        // While garbage is still being collected, a new snapshot would soon retain garbage too.
        let by_garbage = self.stale.1 >= STABLE_POLLS && seen.stale.saturating_sub(stale_before) > limit;
        let by_count = self.count > 0 && seen.applied.saturating_sub(counted_from) >= self.count;
        // Only a new entry lets the log be purged further, whereas a rewrite at the same entry also frees
        // garbage.
        let is_due = by_garbage || seen.is_urgent || ((by_log || by_count) && seen.applied > covered);
        if is_due {
            self.triggered = *seen;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::entry::new_log_id;

    const MIB: u64 = 1 << 20;

    /// Sizes in MiB. Entry 100 is applied; the last snapshot is of entry 50.
    fn seen(size: u64, written: u64, stale: u64) -> Observation {
        Observation {
            written: written * MIB,
            applied: 100,
            snapshot: Some(new_log_id(1, 1, 50)),
            size: size * MIB,
            stale: stale * MIB,
            is_urgent: false,
        }
    }

    /// Counts the snapshots that are due in `polls` polls that each observe `stale` MiB.
    fn count_due(policy: &mut SnapshotPolicy, stale: u64, polls: u32) -> usize {
        let polls = (0..polls).filter(|_| policy.is_due(&seen(100, 0, stale)));
        polls.count()
    }

    #[test]
    fn snapshot_is_due_when_log_grows_by_quarter_of_state() {
        let mut policy = SnapshotPolicy::default();
        assert!(!policy.is_due(&seen(10, 64, 0)));
        assert!(policy.is_due(&seen(10, 65, 0)));
        // Growth is counted from the triggered snapshot.
        assert!(!policy.is_due(&seen(10, 100, 0)));
        assert!(!policy.is_due(&seen(1000, 300, 0)));
        assert!(policy.is_due(&seen(1000, 316, 0)));
    }

    #[test]
    fn snapshot_is_due_when_stale_bytes_are_high_and_stable() {
        let mut policy = SnapshotPolicy::default();
        for stale in [500, 550, 600, 650] {
            assert_eq!(count_due(&mut policy, stale, STABLE_POLLS), 0);
        }
        assert_eq!(count_due(&mut policy, 650, 3 * STABLE_POLLS), 1);
    }

    #[test]
    fn snapshot_is_due_after_count_entries_but_needs_new_ones() {
        let mut policy = SnapshotPolicy {
            count: 50,
            ..SnapshotPolicy::default()
        };
        assert!(policy.is_due(&seen(0, 0, 0)));
        let nothing_new = Observation {
            applied: 50,
            ..seen(0, 1000, 0)
        };
        assert!(!policy.is_due(&nothing_new));
    }

    #[test]
    fn stale_bytes_need_no_new_entry() {
        let mut policy = SnapshotPolicy::default();
        let due = [500, 0, 65, 0, 64].map(|stale| {
            let idle = Observation {
                applied: 50,
                ..seen(100, 0, stale)
            };
            (0..3 * STABLE_POLLS).filter(|_| policy.is_due(&idle)).count()
        });
        assert_eq!(due, [1, 0, 1, 0, 0]);
    }

    #[test]
    fn skipped_snapshot_is_retried_at_next_threshold() {
        let mut by_count = SnapshotPolicy {
            count: 50,
            ..SnapshotPolicy::default()
        };
        let at = |applied| Observation {
            applied,
            ..seen(0, 0, 0)
        };
        let due = [100, 100, 149, 150, 150].map(|applied| by_count.is_due(&at(applied)));
        assert_eq!(due, [true, false, false, true, false]);

        let mut by_garbage = SnapshotPolicy::default();
        let due = [0, 65, 65, 129, 130].map(|stale| count_due(&mut by_garbage, stale, STABLE_POLLS + 1));
        assert_eq!(due, [0, 1, 0, 0, 1]);
    }

    #[test]
    fn entries_are_counted_from_the_last_snapshot() {
        let mut policy = SnapshotPolicy {
            count: 50,
            ..SnapshotPolicy::default()
        };
        assert!(policy.is_due(&seen(0, 0, 0)));
        let at = |snapshot, applied| Observation {
            applied,
            snapshot: Some(new_log_id(1, 1, snapshot)),
            ..seen(0, 0, 0)
        };
        // Entries 101 to 110 were applied between the trigger and the snapshot.
        assert!(!policy.is_due(&at(110, 159)));
        assert!(policy.is_due(&at(110, 160)));
        // The next one is due while the last is still being written.
        assert!(policy.is_due(&at(110, 210)));
        assert!(policy.is_due(&at(160, 211)));
    }

    #[test]
    fn log_of_a_large_state_grows_by_at_most_a_gibibyte() {
        let mut policy = SnapshotPolicy::default();
        assert!(!policy.is_due(&seen(16_000, 1024, 0)));
        assert!(policy.is_due(&seen(16_000, 1025, 0)));
    }
}
