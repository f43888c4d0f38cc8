//! Keeps the log and the snapshot small: takes a snapshot when one is [due](crate::raft::snapshot::policy),
//! and then [purges](crate::raft::log::purge) the log.
//!
//! Both can pin disk space: the log retains old entries, and the snapshot retains value files that the state
//! has removed. [`Housekeeping::reclaim_disk_space`] releases them early when the disk is low.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use pontoon_store::state::{GcPace, Reader};
use pontoon_store::storage::DiskBudget;
use pontoon_store::storage::wal::Wal;
use tokio::sync::{Notify, watch};

use crate::raft::apply::defragmenter::Defragmenter;
use crate::raft::disk_space::{DiskSpace, Headroom};
use crate::raft::leadership::Link;
use crate::raft::log::purge::{self, Constraints};
use crate::raft::network::Peers;
use crate::raft::snapshot::SnapshotStore;
use crate::raft::snapshot::policy::{Observation, SnapshotPolicy};
use crate::raft::view::RaftView;
use crate::raft::{Raft, Types};
use crate::tasks::tick;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Takes snapshots, purges the log and reclaims disk space.
pub struct Housekeeping {
    pub(super) raft: Raft,
    pub(super) view: RaftView,
    pub(super) wal: Wal,
    pub(super) snapshots: Arc<SnapshotStore>,
    pub(super) reader: Reader,
    pub(super) applied: watch::Receiver<u64>,
    pub(super) defragmenter: Defragmenter,
    pub(super) peers: Arc<Peers>,
    pub(super) headroom: Arc<Headroom>,
    pub(super) budget: DiskBudget,
    /// See [`Housekeeping::reclaim_disk_space`].
    pub(super) reclaim: Notify,
}

impl Housekeeping {
    /// Runs until Raft stops.
    pub(super) async fn run(
        self: Arc<Self>,
        snapshot_count: u64,
        limits: purge::Limits,
    ) -> Result<(), Fatal<Types>> {
        let mut policy = SnapshotPolicy::new(snapshot_count, self.budget);
        loop {
            let request = tokio::time::timeout_at(tick::next(POLL_INTERVAL), self.reclaim.notified());
            let is_disk_low = request.await.is_ok() || self.headroom.disk_space() != DiskSpace::Enough;
            let metrics = self.raft.metrics().borrow_watched().clone();
            metrics.running_state?;
            let current = self.snapshots.current();
            let seen = Observation {
                written: self.wal.bytes_written(),
                applied: metrics.last_applied.map_or(0, |log_id| log_id.index),
                snapshot: current.as_ref().and_then(|current| current.meta.last_log_id),
                size: current.map_or(0, |current| current.snapshot.size()),
                stale: self.snapshots.stale_bytes(),
                is_urgent: is_disk_low && self.would_snapshot_free_space(),
            };
            if policy.is_due(&seen) {
                self.raft.trigger().snapshot().await?;
            }
            let Some(covered) = seen.snapshot else { continue };
            let needs = Constraints {
                covered: covered.index,
                state_bytes: seen.size,
                needed_after: self.log_needed_after(is_disk_low),
                is_disk_low,
            };
            if let Some(purge) = purge::decide(&self.wal, needs, limits, self.budget) {
                self.raft.trigger().purge_log(purge.upto).await?;
                self.peers.send_snapshots_before(&purge);
            }
        }
    }

    /// Triggers a snapshot and a log purge if that would free space. Returns whether there is space to free.
    pub fn reclaim_disk_space(&self) -> bool {
        self.reclaim.notify_one();
        let wal = &self.wal;
        // A purge leaves the retained entries, the entries since the snapshot, and a remainder too small to
        // purge.
        let is_purge_pending =
            wal.entry_bytes() > 3 * self.budget.segment_bytes && wal.state().first < self.snapshot_index();
        is_purge_pending || self.would_snapshot_free_space()
    }

    /// Runs garbage collection at full speed. Returns whether there is garbage and enough space to collect
    /// it.
    pub fn reclaim_garbage(&self) -> bool {
        let can_reclaim = self.reader.has_garbage() && self.defragmenter.can_collect_garbage();
        if can_reclaim {
            self.reader.request_gc(GcPace::Full);
        }
        can_reclaim
    }

    /// Whether a snapshot would free space, but cannot be taken until another entry is applied.
    pub fn is_snapshot_waiting_for_entry(&self) -> bool {
        self.snapshot_index() >= *self.applied.borrow() && self.would_snapshot_free_space()
    }

    /// The last entry in the current snapshot; 0 without one.
    fn snapshot_index(&self) -> u64 {
        self.snapshots.last_log_id().map_or(0, |log_id| log_id.index)
    }

    /// Whether a snapshot would free more than a segment, and the disk has room for it.
    fn would_snapshot_free_space(&self) -> bool {
        let segment = self.budget.segment_bytes;
        let applied = *self.applied.borrow();
        let (kept_from, _) = self.wal.newest(u64::MAX, segment);
        let frees_log = self.snapshot_index() + 1 < kept_from.min(applied);
        let (total, exclusive) = self.reader.snapshot_bytes();
        (frees_log || self.snapshots.stale_bytes() > segment) && self.snapshots.has_space(total, exclusive)
    }

    /// The lowest index after which a member that is catching up needs this member's log.
    pub(super) fn log_needed_after(&self, is_disk_low: bool) -> Option<u64> {
        let wal = &self.wal;
        let membership = self.view.membership_status();
        // Any other member gets a snapshot.
        let is_retained_for = |(id, index): &(u64, u64)| {
            index + 1 >= wal.state().first
                && (!membership.is_read_replica(*id)
                    || purge::retains_for_read_replica(wal, *index, is_disk_low, self.budget))
        };
        let matched = membership.matched.iter().map(|(id, index)| (*id, *index));
        let responding = matched.filter(|(id, _)| self.peers.health().link(*id, Link::is_down) != Some(true));
        let positions = responding.chain(self.peers.snapshots_in_transit());
        positions.filter(is_retained_for).map(|(_, index)| index).min()
    }
}
