//! Keeps the log and the snapshot small: takes a snapshot when one is [due](crate::raft::snapshot::policy),
//! and then [purges](crate::raft::log::purge) the log.
//!
//! Both can pin disk space: the log retains old entries, and the snapshot retains value files that the state
//! has removed. [`Housekeeping::reclaim_disk_space`] releases them early when the disk is low. After a
//! defragmentation, the snapshot retains the whole old engine, so it is replaced at once.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use pontoon_store::state::{DefragResult, GcPace, Reader};
use pontoon_store::storage::DiskBudget;
use pontoon_store::storage::wal::Wal;
use tokio::sync::{Notify, watch};

use crate::metrics::Metrics;
use crate::raft::apply::defragmenter::{DefragmentError, Defragmenter};
use crate::raft::apply::state_machine::rewrite_snapshot;
use crate::raft::leadership::Link;
use crate::raft::log::purge::{self, Constraints, Purge};
use crate::raft::log::stalled::StalledMembers;
use crate::raft::network::Peers;
use crate::raft::resources::disk_space::policy::CurrentSnapshot;
use crate::raft::resources::disk_space::{Disk, DiskSpace, PeerDisks};
use crate::raft::snapshot::SnapshotStore;
use crate::raft::snapshot::policy::{Observation, SnapshotPolicy};
use crate::raft::view::RaftView;
use crate::raft::{Raft, Types};
use crate::tasks::tick;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the snapshot is checked while a defragmentation waits for it.
const REPLACEMENT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After this long, the replacement of the snapshot is left to the policy.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Takes snapshots, purges the log and reclaims disk space.
pub struct Housekeeping {
    pub(in crate::raft) raft: Raft,
    pub(in crate::raft) view: RaftView,
    pub(in crate::raft) wal: Wal,
    pub(in crate::raft) snapshots: Arc<SnapshotStore>,
    pub(in crate::raft) reader: Reader,
    pub(in crate::raft) applied: watch::Receiver<u64>,
    pub(in crate::raft) defragmenter: Defragmenter,
    pub(in crate::raft) peers: Arc<Peers>,
    pub(in crate::raft) metrics: Arc<Metrics>,
    pub(in crate::raft) disk: Arc<Disk>,
    pub(in crate::raft) peer_disks: Arc<PeerDisks>,
    pub(in crate::raft) budget: DiskBudget,
    /// See [`Housekeeping::reclaim_disk_space`].
    pub(in crate::raft) reclaim: Notify,
    /// Counts the defragmentations whose old engine the snapshot has released.
    pub(in crate::raft) released: watch::Sender<u64>,
}

impl Housekeeping {
    /// Runs until Raft stops.
    pub(in crate::raft) async fn run(
        self: Arc<Self>,
        snapshot_count: u64,
        limits: purge::Limits,
    ) -> Result<(), Fatal<Types>> {
        tokio::select! {
            biased;
            stopped = self.poll(snapshot_count, limits) => stopped,
            () = self.release_old_engines() => Ok(()),
        }
    }

    async fn poll(&self, snapshot_count: u64, limits: purge::Limits) -> Result<(), Fatal<Types>> {
        let mut policy = SnapshotPolicy::new(snapshot_count, self.budget);
        let mut stalled = StalledMembers::default();
        loop {
            let request = tokio::time::timeout_at(tick::next(POLL_INTERVAL), self.reclaim.notified());
            // `reclaim_disk_space` ends the wait early, and its request counts as a low disk.
            let is_disk_low = request.await.is_ok() || self.disk.is_low();
            let metrics = self.raft.metrics().borrow_watched().clone();
            metrics.running_state?;
            let applied = metrics.last_applied.map_or(0, |log_id| log_id.index);

            let stalled_at = self.find_stalled_member(&mut stalled, applied);
            let seen = self.observe(applied, stalled_at.is_some());
            if policy.is_due(&seen) {
                self.take_snapshot().await?;
            }
            self.purge_log(&seen, stalled_at, is_disk_low, limits).await?;
        }
    }

    /// The last entry of a [stalled](crate::raft::log::stalled) member that needs a snapshot.
    fn find_stalled_member(&self, stalled: &mut StalledMembers, applied: u64) -> Option<u64> {
        let state_bytes = self.reader.size_in_use();
        let lagging = self.lagging_with_low_disks(applied);
        stalled.poll(applied, state_bytes, &lagging)
    }

    /// The inputs of the snapshot policy.
    fn observe(&self, applied: u64, has_stalled_member: bool) -> Observation {
        let current = self.snapshots.current();
        // A stalled member needs a snapshot of the smaller state, and the current one may be older.
        let is_needed_by_member = has_stalled_member && applied > self.snapshot_index();
        Observation {
            written: self.wal.bytes_written(),
            applied,
            snapshot: current.as_ref().and_then(|current| current.meta.last_log_id),
            size: current.map_or(0, |current| current.snapshot.size()),
            stale: self.snapshots.stale_bytes(),
            is_urgent: self.is_snapshot_urgent() || is_needed_by_member,
        }
    }

    /// Rewrites the current snapshot, or else triggers a new one without waiting for it.
    async fn take_snapshot(&self) -> Result<(), Fatal<Types>> {
        // A new snapshot needs a new entry, which an idle cluster does not write and a full disk refuses.
        if !self.rewrite_snapshot().await {
            self.raft.trigger().snapshot().await?;
        }
        Ok(())
    }

    /// Purges entries that the snapshot in `seen` covers, if that is worthwhile or a member is stalled.
    async fn purge_log(
        &self,
        seen: &Observation,
        stalled_at: Option<u64>,
        is_disk_low: bool,
        limits: purge::Limits,
    ) -> Result<(), Fatal<Types>> {
        let Some(covered) = seen.snapshot else {
            return Ok(());
        };
        let needs = Constraints {
            covered: covered.index,
            state_bytes: seen.size,
            needed_after: self.log_needed_after(is_disk_low).await,
            is_disk_low,
        };
        let purge = match stalled_at {
            // Once the member's next entry is purged, openraft sends it the snapshot.
            Some(index) if index < covered.index => Some(Purge {
                upto: index + 1,
                is_forced: true,
            }),
            _ => purge::decide(&self.wal, needs, limits, self.budget),
        };
        let Some(purge) = purge else { return Ok(()) };
        assert!(
            purge.upto <= covered.index,
            "the snapshot must cover the purged entries"
        );
        self.raft.trigger().purge_log(purge.upto).await?;
        self.peers.send_snapshots_before(&purge);
        Ok(())
    }

    /// Runs here rather than in the request, because clients often time out before a defragmentation ends.
    async fn release_old_engines(&self) {
        let mut completed = self.defragmenter.completed();
        while completed.changed().await.is_ok() {
            let count = *completed.borrow_and_update();
            let _ = tokio::time::timeout(REPLACEMENT_TIMEOUT, self.replace_snapshot()).await;
            self.released.send_replace(count);
        }
    }

    /// Replaces the current snapshot, and any that is being written, unless the disk has no room for that.
    async fn replace_snapshot(&self) {
        let is_old = self.snapshots.has_earlier_links();
        while self.snapshots.current().as_ref().is_some_and(&is_old) && self.can_take_snapshot() {
            if self.rewrite_snapshot().await || self.raft.trigger().snapshot().await.is_err() {
                return;
            }
            tokio::time::sleep(REPLACEMENT_POLL_INTERVAL).await;
        }
    }

    /// Writes the current snapshot again if no entry has been applied since. Returns whether it has tried.
    async fn rewrite_snapshot(&self) -> bool {
        let is_newest = *self.applied.borrow() <= self.snapshot_index();
        let Some(current) = self
            .snapshots
            .current()
            .filter(|_| is_newest && self.can_take_snapshot())
        else {
            return false;
        };
        let written = rewrite_snapshot(
            &self.raft,
            self.snapshots.clone(),
            self.disk.clone(),
            current.meta,
        )
        .await;
        if let Some(Err(error)) = &written {
            tracing::warn!(%error, "failed to release the value files that only the snapshot needs");
        }
        written.is_some()
    }

    /// During a repair, the current snapshot may have the only copy of a version.
    fn can_take_snapshot(&self) -> bool {
        !self.reader.store().is_repairing() && self.disk.has_room_for_snapshot()
    }

    /// Returns unused space of the engine to the file system. The member keeps serving.
    pub async fn defragment(&self) -> Result<DefragResult, DefragmentError> {
        let began = std::time::Instant::now();
        let done = self.defragmenter.defragment().await?;
        self.wait_for_release().await;
        self.metrics.defragmentations.observe(began.elapsed());
        Ok(done)
    }

    /// Whether a defragmentation is running or requested.
    pub fn is_defragmenting(&self) -> bool {
        self.defragmenter.is_requested()
    }

    /// Waits until the snapshot has released the engines that defragmentation has replaced so far.
    async fn wait_for_release(&self) {
        let completed = *self.defragmenter.completed().borrow();
        let mut released = self.released.subscribe();
        let stopped = self.raft.wait(None);
        tokio::select! {
            biased;
            _ = released.wait_for(|count| *count >= completed) => {}
            _ = stopped.metrics(|metrics| metrics.running_state.is_err(), "stopped") => {}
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
        is_purge_pending || wal.has_purged_segments() || self.is_snapshot_urgent()
    }

    /// Runs garbage collection at full speed. Returns whether there is garbage.
    pub fn reclaim_garbage(&self) -> bool {
        let has_garbage = self.reader.has_garbage();
        if has_garbage {
            self.reader.request_gc(GcPace::Full);
        }
        has_garbage
    }

    /// The last entry in the current snapshot; 0 without one.
    fn snapshot_index(&self) -> u64 {
        self.snapshots.last_log_id().map_or(0, |log_id| log_id.index)
    }

    /// Whether the disk needs the space that a snapshot would free, and one can be taken.
    fn is_snapshot_urgent(&self) -> bool {
        let applied = *self.applied.borrow();
        let current = || CurrentSnapshot {
            is_outdated: applied > self.snapshot_index(),
            stale_bytes: self.snapshots.stale_bytes(),
            file_bytes: self.snapshots.current().map_or(0, |it| it.snapshot.file_bytes()),
        };
        let policy = self.disk.policy();
        policy.is_snapshot_urgent(&self.disk.usage(), self.disk.is_low(), current) && self.can_take_snapshot()
    }

    /// The lowest index after which a member that is catching up needs this member's log.
    pub(in crate::raft) async fn log_needed_after(&self, is_disk_low: bool) -> Option<u64> {
        // A voter with a low disk retains almost nothing else. If it became the leader, a lagging voter
        // would need a snapshot, for which that voter's disk is probably too full.
        let uses_reports = is_disk_low && self.can_spare_space().await;
        let me = self.peers.identity().member_id();
        let wal = &self.wal;
        let membership = self.view.membership_status();
        // Any other member gets a snapshot.
        let is_retained_for = |(id, index): &(u64, u64)| {
            index + 1 >= wal.state().first
                && (!membership.is_read_replica(*id)
                    || purge::retains_for_read_replica(wal, *index, is_disk_low, self.budget))
        };
        let health = self.peers.health();
        let position = |id: &u64| match membership.matched.get(id) {
            Some(matched) => Some((*id, *matched)),
            // Only the leader has match indexes. A voter's log has at least the entries that it reports as
            // committed.
            None if uses_reports && membership.voters.contains(&me) && membership.voters.contains(id) => {
                Some((*id, health.link(*id, Link::peer_committed)??))
            }
            None => None,
        };
        let known = membership.nodes.keys().filter_map(position);
        // A member that is down may never return, so nothing is retained for it.
        let responding = known.filter(|(id, _)| health.link(*id, Link::is_down) != Some(true));
        let positions = responding.chain(self.peers.snapshots_in_transit());
        positions.filter(is_retained_for).map(|(_, index)| index).min()
    }

    /// On a leader that has space, the members with a low disk that need entries from its log, with their last entries.
    fn lagging_with_low_disks(&self, applied: u64) -> Vec<(u64, u64)> {
        if self.disk.is_low() {
            return Vec::new();
        }
        let first = self.wal.state().first;
        let is_low = |id| {
            self.peers
                .health()
                .peer_report(id)
                .is_some_and(|report| report.disk_is_low)
        };
        let membership = self.view.membership_status();
        let positions = membership.matched.iter().map(|(id, index)| (*id, *index));
        positions
            .filter(|(id, index)| (first..=applied).contains(&(index + 1)) && is_low(*id))
            .collect()
    }

    /// Whether a follower can retain entries for another member without falling behind itself.
    async fn can_spare_space(&self) -> bool {
        match self.disk.level() {
            DiskSpace::Enough | DiskSpace::Low => true,
            // If a burst has filled the other disks too, this member is about to accept data again.
            DiskSpace::Critical => !self.peer_disks.others_have_disk_space().await,
            DiskSpace::Full => false,
        }
    }
}
