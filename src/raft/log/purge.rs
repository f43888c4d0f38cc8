//! The log purge policy.
//!
//! On request, openraft purges entries that a snapshot covers. Two kinds of entries are retained:
//!
//! * **The newest entries,** so that a briefly disconnected member can catch up without a snapshot:
//!   [`Limits::kept`] entries, but no more than [`DiskBudget::snapshot_interval`] bytes. A large state takes
//!   longer to restart and to send, so an eighth of its size is retained if that is more, up to 2 GiB.
//! * **Entries that a member is about to need:** those after the last entry of a responsive member, and after
//!   a snapshot that is in transit. Otherwise, under steady writes, each snapshot would be outdated on
//!   arrival and the member would never catch up. A follower retains them only for a voter, while its own
//!   disk is low but still accepts data.
//!
//! A member may receive more slowly than clients write, so the second rule is capped at
//! [`DiskBudget::max_log_bytes`], and such members are [sent a snapshot
//! instead](crate::raft::network::Peers::send_snapshots_before). For a read replica, the cap is the size
//! limit of the first rule ([`retains_for_read_replica`]), so the log needs no more space than without it.
//!
//! ```text
//!   covered by the snapshot                     snapshot
//!   │ purged ······· │ kept                     │              last
//!   1                9000                       15000          19000
//! ```

use pontoon_store::injected_bugs::{InjectedBug, is_injected};
use pontoon_store::storage::DiskBudget;
use pontoon_store::storage::wal::Wal;

/// The most log that is retained because the state is large.
const MAX_SCALED_BYTES: u64 = 2 << 30;
/// The log is locked while entries are removed from its index, so a large purge takes several rounds.
const MAX_PURGED: u64 = 1_000_000;

/// Entry counts that control when the log is purged.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The number of entries to retain.
    pub kept: u64,
    /// The minimum number of entries to purge at once, unless fewer fill a segment.
    pub min_purged: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            kept: 10_000,
            min_purged: 1024,
        }
    }
}

/// The constraints on purging.
#[derive(Debug, Clone, Copy)]
pub struct Constraints {
    /// Index of the last entry that a snapshot covers.
    pub covered: u64,
    /// The size of that snapshot in bytes.
    pub state_bytes: u64,
    /// A member that is catching up needs the entries after this one.
    pub needed_after: Option<u64>,
    /// Fewer entries are retained when disk space is low.
    pub is_disk_low: bool,
}

impl Constraints {
    /// The bytes of log that are retained because of the state's size.
    fn scaled_bytes(&self) -> u64 {
        if self.is_disk_low {
            0
        } else {
            MAX_SCALED_BYTES.min(self.state_bytes / 8)
        }
    }

    /// The most log that is retained for members that are catching up.
    fn max_log_bytes(&self, budget: DiskBudget) -> u64 {
        let state_bytes = if self.is_disk_low { 0 } else { self.state_bytes };
        budget.max_log_bytes(state_bytes)
    }
}

/// A decision to purge.
#[derive(Debug, PartialEq, Eq)]
pub struct Purge {
    /// The last entry to purge.
    pub upto: u64,
    /// The log is too large to wait for members that lack that entry.
    pub is_forced: bool,
}

/// A summary of the log's contents.
#[derive(Debug, Clone, Copy)]
struct Contents {
    /// Index of the first entry.
    first: u64,
    /// Index of the oldest entry to retain.
    kept_from: u64,
    /// Index of the oldest entry within [`Constraints::max_log_bytes`].
    capped_from: u64,
    /// The size of all entries, and of the entries to retain, in bytes.
    bytes: u64,
    kept_bytes: u64,
}

fn max_kept_bytes(is_disk_low: bool, budget: DiskBudget) -> u64 {
    if is_disk_low {
        budget.segment_bytes
    } else {
        budget.snapshot_interval()
    }
}

/// Whether the entries after `index` are retained if a read replica needs them.
pub fn retains_for_read_replica(wal: &Wal, index: u64, is_disk_low: bool, budget: DiskBudget) -> bool {
    let missing = wal.state().last.unwrap_or(0).saturating_sub(index);
    let (_, missing_bytes) = wal.newest(missing, u64::MAX);
    missing_bytes <= max_kept_bytes(is_disk_low, budget)
}

/// Decides how far to purge the log, if purging is worthwhile.
pub fn decide(wal: &Wal, needs: Constraints, limits: Limits, budget: DiskBudget) -> Option<Purge> {
    let by_count = wal.newest(limits.kept, max_kept_bytes(needs.is_disk_low, budget));
    // The rule with the lower first index retains more.
    let (kept_from, kept_bytes) = by_count.min(wal.newest_segments(needs.scaled_bytes()));
    let contents = Contents {
        first: wal.state().first,
        kept_from,
        capped_from: wal.newest_segments(needs.max_log_bytes(budget)).0,
        bytes: wal.entry_bytes(),
        kept_bytes,
    };
    contents.decide(needs, limits, budget)
}

impl Contents {
    fn decide(&self, needs: Constraints, limits: Limits, budget: DiskBudget) -> Option<Purge> {
        let is_forced = self.bytes > needs.max_log_bytes(budget);
        // The cap drops as soon as the disk is low. A member that lags only slightly keeps its entries even
        // then, because its own disk is probably too full for a snapshot.
        let is_retained = |after: &u64| {
            (!is_forced || after + 1 >= self.capped_from) && !is_injected(InjectedBug::LogPurgedInTransit)
        };
        let needed_after = needs.needed_after.filter(is_retained).unwrap_or(u64::MAX);
        let upto = self
            .kept_from
            .checked_sub(1)?
            .min(needs.covered)
            .min(self.first + MAX_PURGED)
            .min(needed_after);
        let entries = (upto + 1).saturating_sub(self.first);
        // A few large entries can fill a segment, so the count alone would retain too much.
        let is_worthwhile = entries >= limits.min_purged
            || self.bytes.saturating_sub(self.kept_bytes) >= budget.segment_bytes;
        (entries > 0 && is_worthwhile).then_some(Purge { upto, is_forced })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A log that starts at entry 100. Sizes are in MiB.
    fn log(kept_from: u64, bytes: u64, kept_bytes: u64) -> Contents {
        Contents {
            first: 100,
            kept_from,
            capped_from: kept_from / 2,
            bytes: bytes * MIB,
            kept_bytes: kept_bytes * MIB,
        }
    }

    fn covered(covered: u64) -> Constraints {
        Constraints {
            covered,
            state_bytes: 100 * MIB,
            needed_after: None,
            is_disk_low: false,
        }
    }

    fn purge(log: Contents, needs: Constraints) -> Option<(u64, bool)> {
        let purge = log.decide(needs, Limits::default(), DiskBudget::default())?;
        Some((purge.upto, purge.is_forced))
    }

    #[test]
    fn retention_is_limited_by_count_and_size() {
        assert_eq!(purge(log(10_000, 9, 4), covered(20_000)), Some((9999, false)));
        assert_eq!(
            purge(log(10_000, 9, 4), covered(5000)),
            Some((5000, false)),
            "only entries covered by a snapshot are purged"
        );
        assert_eq!(
            purge(log(1000, 9, 8), covered(20_000)),
            None,
            "too few entries to purge"
        );
        assert_eq!(
            purge(log(140, 100, 64), covered(150)),
            Some((139, false)),
            "few entries, but large ones"
        );
        assert_eq!(purge(log(0, 0, 0), covered(0)), None);
        assert_eq!(purge(log(5000, 90, 60), covered(99)), None);
        assert_eq!(purge(log(100, 64, 64), covered(5000)), None);
    }

    #[test]
    fn retention_for_a_lagging_member_scales_with_state_size() {
        let needs = Constraints {
            needed_after: Some(3000),
            ..covered(20_000)
        };
        assert_eq!(purge(log(10_000, 392, 4), needs), Some((3000, false)));
        assert_eq!(purge(log(10_000, 393, 4), needs), Some((9999, true)));
        let low_disk = Constraints {
            is_disk_low: true,
            ..needs
        };
        assert_eq!(purge(log(10_000, 193, 4), low_disk), Some((9999, true)));
    }

    #[test]
    fn forced_purge_retains_the_entries_of_a_member_within_the_cap() {
        for is_disk_low in [false, true] {
            let purge_with_member_at = |index| {
                let needs = Constraints {
                    needed_after: Some(index),
                    is_disk_low,
                    ..covered(20_000)
                };
                purge(log(10_000, 400, 4), needs)
            };
            assert_eq!(purge_with_member_at(9990), Some((9990, true)));
            assert_eq!(purge_with_member_at(4999), Some((4999, true)));
            assert_eq!(purge_with_member_at(4998), Some((9999, true)));
        }
    }

    #[test]
    fn an_eighth_of_a_large_state_is_retained_unless_the_disk_is_low() {
        let retained = |state: u64, is_disk_low| {
            let needs = Constraints {
                state_bytes: state * MIB,
                is_disk_low,
                ..covered(0)
            };
            needs.scaled_bytes() / MIB
        };
        assert_eq!(retained(4000, false), 500);
        assert_eq!(retained(64_000, false), 2048);
        assert_eq!(retained(4000, true), 0);
    }
}
