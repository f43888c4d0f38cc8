//! Receives a snapshot from the leader, and installs it.
//!
//! For a large state that takes minutes, so it has its own task. In the connection's task, its disk work
//! would block the responses to pings, and the leader would close the connection and start over.
//!
//! Once the snapshot has arrived, the task continues even if the connection ends. The leader's next attempt
//! waits for it, instead of filling the disk and the memory with another copy of the state.
//!
//! If the memory might not hold both states, the member stores the snapshot and restarts from it. To Raft, that is a
//! crash in the middle of an install. If the disk cannot hold both, the member restarts without its
//! [obsolete state](ObsoleteState), and then fetches the snapshot.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use pontoon_proto::pb::pontoon::peer::{SnapshotChunk, SnapshotHead};
use pontoon_store::injected_bugs::{InjectedBug, is_injected};
use pontoon_store::state::Reader;
use pontoon_store::threads;
use pontoon_transport::root_cause::root_cause;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;
use tonic::{Code, Status, Streaming};

use super::rollback::RollbackGuard;
use crate::journal::{Event, Id, Journal};
use crate::metrics::Metrics;
use crate::raft::apply::snapshot_loader::SnapshotLoader;
use crate::raft::entry::from_wire_log_id;
use crate::raft::fatal_error::{FatalErrorSignal, stopping};
use crate::raft::log::log_store::LogStore;
use crate::raft::network::wire_vote;
use crate::raft::recovery::repair::{ObsoleteState, Provenance};
use crate::raft::resources::capacity::Capacity;
use crate::raft::resources::disk_space::policy::RefusedSnapshot;
use crate::raft::resources::disk_space::{Disk, PeerDisks};
use crate::raft::snapshot::SnapshotStore;
use crate::raft::{LogId, Raft, Snapshot, Vote};

/// Installs the leader's snapshots, one at a time.
pub struct SnapshotInstaller {
    pub(super) raft: Raft,
    pub(super) log: LogStore,
    pub(super) snapshots: Arc<SnapshotStore>,
    pub(super) disk: Arc<Disk>,
    pub(super) peer_disks: Arc<PeerDisks>,
    pub(super) loader: SnapshotLoader,
    pub(super) reader: Reader,
    pub(super) applied: watch::Receiver<u64>,
    pub(super) capacity: Arc<Capacity>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) journal: Arc<Journal>,
    pub(super) failure: FatalErrorSignal,
    pub(super) rollback: Arc<RollbackGuard>,
    pub(super) provenance: Provenance,
    /// Held while a received snapshot is loaded and installed.
    pub(super) installing: Mutex<()>,
    /// See [`SnapshotInstaller::needs_reload`].
    pub(super) needs_reload: AtomicBool,
    pub(super) obsolete_state: OnceLock<ObsoleteState>,
}

impl SnapshotInstaller {
    /// Returns this member's vote once the snapshot is installed, or is not needed.
    pub(in crate::raft) async fn install_snapshot(
        self: &Arc<Self>,
        head: SnapshotHead,
        first: SnapshotChunk,
        rest: Streaming<SnapshotChunk>,
    ) -> Result<Vote, Status> {
        let leader = wire_vote(head.vote)?;
        let last = head.last.map(from_wire_log_id);
        self.rollback.check_leader(&leader, last.into_iter())?;
        // Wait for an install in progress, but release the lock: if it covered the transfer, a partitioned
        // leader could keep it from the next leader.
        drop(self.installing.lock().await);
        // A leader resends its snapshot if it misses the response, so this member may have it already.
        if self.snapshots.last_log_id() >= last
            && self.log.vote()? == Some(leader)
            && !is_injected(InjectedBug::SnapshotReceivedTwice)
        {
            return Ok(leader);
        }
        let install = self.clone().receive_and_install(leader, head, first, rest);
        tokio::spawn(install).await.map_err(stopping)?
    }

    async fn receive_and_install(
        self: Arc<Self>,
        leader: Vote,
        head: SnapshotHead,
        first: SnapshotChunk,
        mut rest: Streaming<SnapshotChunk>,
    ) -> Result<Vote, Status> {
        let began = Instant::now();
        let received = self.snapshots.receive(&self.disk, &head, first, &mut rest).await;
        self.record_snapshot_received(
            leader.leader_id.node_id,
            &head,
            received.as_ref().err(),
            began.elapsed(),
        );
        if let (Err(refusal), Some(last)) = (&received, head.last)
            && refusal.code() == Code::ResourceExhausted
        {
            self.make_room(leader, from_wire_log_id(last), head.size).await?;
        }
        let received = received?;
        let _installing = self.installing.lock().await;
        let last = received.meta.last_log_id.map_or(0, |last| last.index);
        let applied = *self.applied.borrow();
        self.provenance
            .record_snapshot(leader.leader_id.node_id, applied, last);
        // The provenance is recorded first, because either kind of install drops the earlier digests.
        if self.capacity.must_release_state(head.size) {
            return self.install_by_restart(leader, received).await;
        }
        let loader = &self.loader;
        let loaded = loader.load_ahead(received, self.snapshots.clone(), self.reader.clone());
        let installed = self.raft.install_full_snapshot(leader, loaded.await?).await;
        Ok(installed.map_err(stopping)?.vote)
    }

    async fn install_by_restart(&self, leader: Vote, received: Snapshot) -> Result<Vote, Status> {
        // The log must not get ahead of the vote. A heartbeat from the sender updates the vote.
        if self.log.vote()? != Some(leader) {
            return Err(Status::unavailable(
                "it does not follow the sender of the snapshot",
            ));
        }
        let Snapshot { meta, snapshot } = received;
        // This bypasses openraft, which would ignore a snapshot that has no new entries.
        let last = meta.last_log_id;
        if last.is_none_or(|last| last.index <= *self.applied.borrow()) {
            return Ok(leader);
        }
        let snapshots = self.snapshots.clone();
        let stored = threads::spawn_blocking(move || snapshots.mark_installed(&snapshot, &meta));
        stored.await.map_err(stopping)??;
        Err(self.restart("--memory-limit is too low to load a snapshot alongside the current state"))
    }

    /// Records that a snapshot did not fit. Restarts this member, and fails, if it must discard its state.
    async fn make_room(&self, leader: Vote, last: LogId, size: u64) -> Result<(), Status> {
        let refused = RefusedSnapshot {
            size,
            refused_for: self.disk.record_refused_snapshot(last.index),
            others_have_space: self.peer_disks.others_have_disk_space().await,
            own_bytes: self.disk.own_bytes(),
            is_ahead_of_log: last.index > *self.applied.borrow()
                && self.log.log_id_at(last.index)? != Some(last),
        };
        // The log is about to be purged up to the snapshot, and must not get ahead of the vote.
        let follows_sender = self.log.vote()? == Some(leader);
        if !follows_sender || !self.disk.policy().must_discard_state(&self.disk.usage(), refused) {
            return Ok(());
        }
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let nodes = metrics.membership_config.membership().nodes();
        let peer_urls = nodes.flat_map(|(_, node)| node.peer_urls.iter().cloned());
        self.obsolete_state
            .get_or_init(|| ObsoleteState::new(last, peer_urls.collect()));
        Err(self.restart("the disk has no room for the leader's snapshot alongside the obsolete state"))
    }

    fn restart(&self, reason: &str) -> Status {
        // Set before the report, which starts the shutdown that reads it.
        self.needs_reload.store(true, Ordering::Release);
        self.failure.report(reason.to_string());
        Status::unavailable("it is restarting to load the snapshot")
    }

    /// Journals and counts a snapshot that `from` sent.
    fn record_snapshot_received(
        &self,
        from: u64,
        head: &SnapshotHead,
        error: Option<&Status>,
        took: Duration,
    ) {
        self.journal.record(Event::SnapshotReceived {
            from: Id(from),
            upto: head.last.map_or(0, |last| from_wire_log_id(last).index),
            bytes: head.size,
            took_ms: took.as_millis() as u64,
            why: error.map(root_cause),
        });
        let ok = error.is_none();
        if ok {
            self.metrics.snapshots_received.observe(took);
        }
        if let Some(exchange) = self.metrics.peer_traffic.peer(from) {
            exchange.snapshots_received.record(ok, took);
        }
    }

    pub(in crate::raft) fn loader(&self) -> &SnapshotLoader {
        &self.loader
    }

    /// Whether this member has stopped in order to restart from the leader's snapshot.
    pub fn needs_reload(&self) -> bool {
        self.needs_reload.load(Ordering::Acquire)
    }

    /// The state that this restart must discard first, if any.
    pub fn obsolete_state(&self) -> Option<&ObsoleteState> {
        self.obsolete_state.get()
    }
}
