//! Keeps the log and the snapshot small: takes a snapshot when one is [due](crate::raft::snapshot::policy),
//! and then [purges](crate::raft::log::purge) the log.
//!
//! Both can pin disk space: the log retains old entries, and the snapshot retains value files that the state
//! has removed. [`Replica::reclaim_disk_space`] releases them early when the disk is low.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;

use super::{DiskSpace, Replica};
use crate::raft::Types;
use crate::raft::leadership::Link;
use crate::raft::log::purge::{self, Constraints};
use crate::raft::snapshot::policy::{Observation, SnapshotPolicy};
use crate::state::GcPace;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until Raft stops.
pub(super) async fn run(
    replica: Replica,
    snapshot_count: u64,
    limits: purge::Limits,
) -> Result<(), Fatal<Types>> {
    let mut policy = SnapshotPolicy::new(snapshot_count, replica.disk_budget());
    loop {
        let request = tokio::time::timeout(POLL_INTERVAL, replica.inner.reclaim.notified());
        let is_disk_low = request.await.is_ok() || replica.disk_space() != DiskSpace::Enough;
        let metrics = replica.raft().metrics().borrow_watched().clone();
        metrics.running_state?;
        let current = replica.snapshots().current();
        let seen = Observation {
            written: replica.log_bytes_written(),
            applied: metrics.last_applied.map_or(0, |log_id| log_id.index),
            snapshot: current.as_ref().and_then(|current| current.meta.last_log_id),
            size: current.map_or(0, |current| current.snapshot.size()),
            stale: replica.snapshots().stale_bytes(),
            is_urgent: is_disk_low && replica.would_snapshot_free_space(),
        };
        if policy.is_due(&seen) {
            replica.raft().trigger().snapshot().await?;
        }
        let Some(covered) = seen.snapshot else { continue };
        let needs = Constraints {
            covered: covered.index,
            state_bytes: seen.size,
            needed_after: replica.log_needed_after(is_disk_low),
            is_disk_low,
        };
        if let Some(purge) = purge::decide(&replica.inner.wal, needs, limits, replica.disk_budget()) {
            replica.raft().trigger().purge_log(purge.upto).await?;
            replica.peers().send_snapshots_before(&purge);
        }
    }
}

impl Replica {
    /// Triggers a snapshot and a log purge if that would free space. Returns whether there is space to free.
    pub fn reclaim_disk_space(&self) -> bool {
        self.inner.reclaim.notify_one();
        let wal = &self.inner.wal;
        // A purge leaves the retained entries, the entries since the snapshot, and a remainder too small to
        // purge.
        let is_purge_pending = wal.entry_bytes() > 3 * self.disk_budget().segment_bytes
            && wal.state().first < self.snapshot_index();
        is_purge_pending || self.would_snapshot_free_space()
    }

    /// Runs garbage collection at full speed. Returns whether there is garbage and enough space to collect
    /// it.
    pub fn reclaim_garbage(&self) -> bool {
        let can_reclaim = self.reader().has_garbage() && self.inner.defragmenter.can_collect_garbage();
        if can_reclaim {
            self.reader().request_gc(GcPace::Full);
        }
        can_reclaim
    }

    /// Whether a snapshot would free space, but cannot be taken until another entry is applied.
    pub fn is_snapshot_waiting_for_entry(&self) -> bool {
        self.snapshot_index() >= *self.inner.applied.borrow() && self.would_snapshot_free_space()
    }

    /// The last entry in the current snapshot; 0 without one.
    fn snapshot_index(&self) -> u64 {
        self.snapshots().last_log_id().map_or(0, |log_id| log_id.index)
    }

    /// Whether a snapshot would free more than a segment, and the disk has room for it.
    fn would_snapshot_free_space(&self) -> bool {
        let segment = self.disk_budget().segment_bytes;
        let applied = *self.inner.applied.borrow();
        let (kept_from, _) = self.inner.wal.newest(u64::MAX, segment);
        let frees_log = self.snapshot_index() + 1 < kept_from.min(applied);
        let (total, exclusive) = self.reader().snapshot_bytes();
        (frees_log || self.snapshots().stale_bytes() > segment)
            && self.snapshots().has_space(total, exclusive)
    }

    /// The lowest index after which a member that is catching up needs this member's log.
    pub(super) fn log_needed_after(&self, is_disk_low: bool) -> Option<u64> {
        let wal = &self.inner.wal;
        let membership = self.membership_status();
        // Any other member gets a snapshot.
        let is_retained_for = |(id, index): &(u64, u64)| {
            index + 1 >= wal.state().first
                && (!membership.is_read_replica(*id)
                    || purge::retains_for_read_replica(wal, *index, is_disk_low, self.disk_budget()))
        };
        let matched = membership.matched.iter().map(|(id, index)| (*id, *index));
        let responding = matched.filter(|(id, _)| self.health().link(*id, Link::is_down) != Some(true));
        let positions = responding.chain(self.peers().snapshots_in_transit());
        positions.filter(is_retained_for).map(|(_, index)| index).min()
    }
}
