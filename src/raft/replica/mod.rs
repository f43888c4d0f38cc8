//! A running member of the Raft cluster: log, state machine, network and openraft, opened together.
//!
//! This is the server's interface to Raft. A [`Replica`] proposes commands as the leader, sends requests to
//! the leader as a follower, and tracks the commit and applied indexes. The server decides when to retry and
//! which member to contact.
//!
//! | file | |
//! |---|---|
//! | `leader`, `leader_backoff` | the leader according to the vote |
//! | `supervisor`, `probes`, `votes` | the I/O of the [leadership state machine](super::leadership) |
//! | `membership` | membership changes through Raft |
//! | `peer_rpc` | requests to other members besides Raft's own |
//!
//! Every other task has its own type, which can be read without `Replica`. `parts` connects them.
//!
//! | type | |
//! |---|---|
//! | [`Headroom`] | tracks the free disk space on this member and its peers |
//! | [`Agreement`] | compares the contents of members |
//! | [`RollbackGuard`] | stops this member if it or the voters were restored from an older copy |
//! | [`DuplicateGuard`] | keeps a copy of a running member out of the cluster |
//! | [`Housekeeping`] | takes snapshots and purges the log |
//! | [`Scrubber`], [`OnlineRepair`] | find damage on disk, and [`repair`] it |
//! | [`SnapshotInstaller`] | receives and installs a snapshot from the leader |
//! | [`Transfers`] | transfers leadership |

mod duplicates;
mod leader;
mod leader_backoff;
mod membership;
mod parts;
mod peer_rpc;
mod probes;
mod rollback;
mod snapshot_install;
mod supervisor;
mod transfer;
pub(in crate::raft) mod votes;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use pontoon_store::state::{DefragResult, Reader, SnapshotSource};
use pontoon_store::storage::wal::Wal;
use pontoon_store::threads;
use tokio::sync::{Mutex, oneshot, watch};

pub use self::duplicates::DuplicateGuard;
pub use self::leader_backoff::LeaderBackoff;
use self::parts::{Handles, Parts};
pub(in crate::raft) use self::probes::InboundProbes;
pub use self::rollback::RollbackGuard;
pub use self::snapshot_install::SnapshotInstaller;
pub use self::transfer::Transfers;
pub use super::ProposeError;
use super::apply::change_feed::ChangeFeed;
use super::apply::defragmenter::{DefragmentError, Defragmenter};
use super::apply::digests::Digests;
use super::apply::state_machine::{StateMachine, StateMachineContext, backup};
use super::capacity::{Capacity, Pools};
use super::disk_space::Headroom;
use super::fatal_error::{FatalErrorSignal, watch_core};
use super::health::Health;
use super::housekeeping::Housekeeping;
use super::identity::Identity;
use super::leadership::Event;
use super::log::log_store::LogStore;
use super::network::{Network, Peers};
use super::open::{OpenError, Options, Recovered, ResourceReport, recover};
use super::proposals::batcher::{Allowance, ProposalBatcher, await_outcome};
use super::proposals::forwarded::ForwardedProposals;
use super::proposals::space::SpaceLedger;
use super::read_index::{ReadIndexBatcher, ReadIndexError};
use super::repair::{self, Agreement, OnlineRepair, Scrubber};
use super::rollback::RollbackCheck;
use super::snapshot::SnapshotStore;
use super::view::RaftView;
use super::{CommandResult, LogId, Node, Raft, Timing, Types, Vote};
use crate::journal::status::member::Resources;
use crate::metrics::Metrics;

/// Raft positions of this member, for status and readiness.
#[derive(Debug, Clone, Default)]
pub struct ReplicaStatus {
    /// The current leader, if known.
    pub leader: Option<u64>,
    /// The current term.
    pub term: u64,
    /// Index of the last entry in the log.
    pub last_index: u64,
    /// Index of the last committed entry.
    pub committed: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Whether this member is a learner.
    pub is_learner: bool,
}

/// A running replica. Clones share it.
#[derive(Clone)]
pub struct Replica {
    inner: Arc<Inner>,
}

struct Inner {
    raft: Raft,
    wal: Wal,
    log: LogStore,
    peers: Arc<Peers>,
    identity: Arc<Identity>,
    view: RaftView,
    parts: Parts,
    snapshots: Arc<SnapshotStore>,
    reader: Reader,
    applied: watch::Receiver<u64>,
    members: watch::Receiver<()>,
    change_feed: ChangeFeed,
    forwarded_proposals: Arc<ForwardedProposals>,
    batcher: ProposalBatcher,
    space: SpaceLedger,
    capacity: Arc<Capacity>,
    read_indexes: ReadIndexBatcher,
    defragmenter: Defragmenter,
    failure: FatalErrorSignal,
    metrics: Arc<Metrics>,
    timing: Timing,
    leader_priority: i32,
    state_closed: Mutex<Option<oneshot::Receiver<()>>>,
    resources: ResourceReport,
}

impl Replica {
    /// Recovers log and state from disk and starts Raft. With an empty log the member waits to be contacted.
    pub async fn open(options: Options) -> Result<Replica, OpenError> {
        let failure = FatalErrorSignal::default();
        let recovery = {
            let options = options.clone();
            let failure = failure.clone();
            // Recovery time grows with the size of the state.
            threads::spawn_blocking(move || recover(&options, &failure))
        };
        let Recovered {
            wal,
            log,
            snapshots,
            defragmenter,
            state,
            applied_meta,
        } = recovery
            .await
            .map_err(|error| OpenError::State(error.to_string()))??;
        let rollback = RollbackCheck::new(log.clone(), options.identity.run())?;
        let reader = state.reader();
        let (applied_tx, applied) = watch::channel(0);
        let (members_tx, members) = watch::channel(());
        let (closed_tx, closed) = oneshot::channel();
        let change_feed = ChangeFeed::default();
        let forwarded_proposals = Arc::new(ForwardedProposals::default());
        let digests = Digests::default();
        let context = StateMachineContext {
            log: log.clone(),
            snapshots: snapshots.clone(),
            defragmenter: defragmenter.clone(),
            options: options.store.clone(),
            stage_bytes: options.stage_bytes,
            lease_sink: options.lease_sink.clone(),
            applied: applied_tx,
            digests: digests.clone(),
            members: members_tx,
            change_feed: change_feed.clone(),
            forwarded_proposals: forwarded_proposals.clone(),
            failure: failure.clone(),
            metrics: options.metrics.clone(),
            feature_level_sink: options.feature_level_sink.clone(),
            token_sink: options.token_sink.clone(),
            closed: closed_tx,
        };
        let mut state_machine = StateMachine::new(state, applied_meta, context);
        let snapshot_loader = state_machine.loader();
        let peers = Arc::new(options.peers());
        let config = options
            .timing
            .config()
            .map_err(|error| OpenError::Timing(error.to_string()))?;
        let replay = pontoon_store::progress::Progress::start("replaying the log", 0);
        let (id, network, raft_log) = (
            options.identity.member_id(),
            Network::new(peers.clone(), &log),
            log.clone(),
        );
        let raft = options.consensus.spawn(async move {
            state_machine.replay().await.map_err(|error| error.to_string())?;
            let raft = Raft::new(id, Arc::new(config), network, raft_log, state_machine).await;
            raft.map_err(|error| error.to_string())
        });
        let raft = tokio::select! {
            raft = raft => raft,
            never = repair::online::fetch_during_replay(&reader, &peers) => never,
        };
        drop(replay);
        let raft = raft.map_err(|error| OpenError::Raft(error.to_string()))?;
        let raft = raft.map_err(|error| OpenError::Raft(reader.store().damage().unwrap_or(error)))?;
        let capacity = Arc::new(Capacity::new(
            reader.clone(),
            options.memory_pool,
            options.voter_pools,
        ));
        let limits = capacity.clone();
        let batcher = ProposalBatcher::start(raft.clone(), &options.consensus, move || limits.max_effect());
        let read_indexes = {
            // Renewals and other members' reads need the rounds, so this member's clients must not delay
            // them.
            let _on_consensus = options.consensus.enter();
            ReadIndexBatcher::start(raft.clone(), peers.clone(), options.timing.patience())
        };
        tokio::spawn(watch_core(raft.clone(), failure.clone()));
        let view = RaftView::new(options.identity.member_id(), raft.clone(), log.clone());
        let parts = Parts::new(Handles {
            raft: &raft,
            view: &view,
            wal: &wal,
            log: &log,
            snapshots: &snapshots,
            reader: &reader,
            applied: &applied,
            defragmenter: &defragmenter,
            batcher: &batcher,
            capacity: &capacity,
            peers: &peers,
            metrics: &options.metrics,
            failure: &failure,
            timing: options.timing,
            budget: options.engines.budget,
            digests,
            check: rollback,
            loader: snapshot_loader,
        });
        let inner = Inner {
            raft,
            view,
            parts,
            wal,
            log,
            peers,
            identity: options.identity,
            snapshots,
            reader,
            applied,
            members,
            change_feed,
            forwarded_proposals,
            batcher,
            capacity,
            read_indexes,
            defragmenter,
            failure,
            metrics: options.metrics,
            resources: options.resources,
            timing: options.timing,
            space: SpaceLedger::default(),
            leader_priority: options.leader_priority,
            state_closed: Mutex::new(Some(closed)),
        };
        let replica = Replica {
            inner: Arc::new(inner),
        };
        let housekeeping = replica.housekeeping().clone();
        tokio::spawn(housekeeping.run(options.snapshot_count, options.purge_limits));
        tokio::spawn(replica.repair().clone().run());
        replica.health().handle(Event::Started);
        options.consensus.spawn(supervisor::run(replica.clone()));
        Ok(replica)
    }

    /// Whether there is a leader, and the health of this member and of the others.
    pub fn health(&self) -> &Health {
        self.inner.peers.health()
    }

    /// `--leader-priority`.
    pub fn leader_priority(&self) -> i32 {
        self.inner.leader_priority
    }

    /// openraft's handle.
    pub fn raft(&self) -> &Raft {
        &self.inner.raft
    }

    /// This member's id, and its cluster's.
    pub fn identity(&self) -> &Arc<Identity> {
        &self.inner.identity
    }

    /// The current state of Raft.
    pub fn view(&self) -> &RaftView {
        &self.inner.view
    }

    /// The free disk space for new entries.
    pub fn headroom(&self) -> &Arc<Headroom> {
        &self.inner.parts.headroom
    }

    /// Compares this member's state with that of the others.
    pub fn agreement(&self) -> &Arc<Agreement> {
        &self.inner.parts.agreement
    }

    /// Detects whether this member's data is older than what it has acknowledged.
    pub fn rollback(&self) -> &Arc<RollbackGuard> {
        &self.inner.parts.rollback
    }

    /// Keeps a copy of a running member out of the cluster.
    pub fn duplicates(&self) -> &Arc<DuplicateGuard> {
        &self.inner.parts.duplicates
    }

    /// Reclaims disk space.
    pub fn housekeeping(&self) -> &Arc<Housekeeping> {
        &self.inner.parts.housekeeping
    }

    /// Reports and repairs damage.
    pub fn repair(&self) -> &Arc<OnlineRepair> {
        &self.inner.parts.repair
    }

    /// Searches for damage.
    pub fn scrubber(&self) -> &Arc<Scrubber> {
        &self.inner.parts.scrubber
    }

    /// Installs the leader's snapshots.
    pub fn installer(&self) -> &Arc<SnapshotInstaller> {
        &self.inner.parts.installer
    }

    /// Transfers leadership.
    pub fn transfers(&self) -> &Arc<Transfers> {
        &self.inner.parts.transfers
    }

    /// Connections to the other members.
    pub fn peers(&self) -> &Arc<Peers> {
        &self.inner.peers
    }

    /// Snapshots on disk.
    pub fn snapshots(&self) -> &Arc<SnapshotStore> {
        &self.inner.snapshots
    }

    /// The Raft log.
    pub fn log(&self) -> &LogStore {
        &self.inner.log
    }

    /// Bytes of the log's entries that are in memory.
    pub fn cached_log_bytes(&self) -> usize {
        self.inner.wal.cached_bytes()
    }

    /// The size of the log at startup plus the bytes written since.
    #[cfg(test)]
    pub fn log_bytes_written(&self) -> u64 {
        self.inner.wal.bytes_written()
    }

    /// Reads the applied state.
    pub fn reader(&self) -> &Reader {
        &self.inner.reader
    }

    /// Counters and the journal.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.inner.metrics
    }

    /// The current machine resources and settings.
    pub fn resources(&self) -> Resources {
        (self.inner.resources)()
    }

    /// Errors that must stop this member.
    pub fn failure(&self) -> &FatalErrorSignal {
        &self.inner.failure
    }

    /// Returns unused space of the engine to the file system. The member keeps serving.
    pub async fn defragment(&self) -> Result<DefragResult, DefragmentError> {
        let began = std::time::Instant::now();
        let done = self.inner.defragmenter.defragment().await?;
        self.housekeeping().wait_for_release().await;
        self.metrics().defragmentations.observe(began.elapsed());
        Ok(done)
    }

    /// Whether a defragmentation is running or requested.
    pub fn is_defragmenting(&self) -> bool {
        self.inner.defragmenter.is_requested()
    }

    /// Heartbeat interval and election timeout.
    pub fn timing(&self) -> Timing {
        self.inner.timing
    }

    /// Proposes an encoded command and waits until it is applied locally. Fails on a follower.
    pub async fn propose(&self, command: Bytes) -> Result<CommandResult, ProposeError> {
        self.admit_proposals().await?;
        // Forwarded commands also specify the leader, and openraft only batches commands that specify the
        // same one.
        let leader = self.view().leader_id();
        let batcher = &self.inner.batcher;
        await_outcome(batcher.enqueue(None, leader, command, Allowance::Small).await).await
    }

    /// Like `propose`, for a [large command](super::capacity). Fails while another one is not applied yet.
    pub async fn propose_large(&self, command: Bytes) -> Result<CommandResult, ProposeError> {
        self.admit_proposals().await?;
        let leader = self.view().leader_id();
        let applied = *self.inner.applied.borrow();
        let batcher = &self.inner.batcher;
        await_outcome(batcher.enqueue_large(None, leader, command, applied).await?).await
    }

    /// Waits until the log has room. A leader that has lost its quorum refuses proposals, so that they can be
    /// retried safely.
    async fn admit_proposals(&self) -> Result<(), ProposeError> {
        self.log().backlog().wait_for_room().await;
        if self
            .view()
            .last_quorum_ack()
            .is_some_and(|at| at.elapsed() >= self.timing().election)
        {
            return Err(ProposeError::NotProposed(
                "the leader has lost its quorum".to_string(),
            ));
        }
        Ok(())
    }

    /// Whether the entry at `index` is applied on this member.
    pub fn has_applied(&self, index: u64) -> bool {
        *self.inner.applied.borrow() >= index
    }

    /// The index that must be applied before a linearizable read that begins now. Fails on a follower.
    pub async fn read_index(&self) -> Result<LogId, ReadIndexError> {
        self.inner.read_indexes.read_index().await
    }

    /// The read index for another member. `vote` is the vote that it held when it sent the request.
    pub async fn read_index_for(&self, follower: u64, vote: Option<Vote>) -> Result<LogId, ReadIndexError> {
        self.inner.read_indexes.read_index_for(follower, vote).await
    }

    /// This member's vote, which may not be durable yet.
    pub fn vote(&self) -> io::Result<Option<Vote>> {
        self.inner.log.vote()
    }

    /// The applied index.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.inner.applied.clone()
    }

    /// Notified when member records may have changed: names, addresses or the membership.
    pub fn members_changed(&self) -> watch::Receiver<()> {
        self.inner.members.clone()
    }

    /// The whole applied state, and the last entry in it. Apply continues meanwhile.
    pub async fn backup(&self) -> Result<(SnapshotSource, Option<LogId>), String> {
        backup(self.raft()).await
    }

    /// Changes as they are applied, for the watch hub.
    pub fn change_feed(&self) -> &ChangeFeed {
        &self.inner.change_feed
    }

    /// Commands that were forwarded to a leader and are not resolved yet.
    pub fn forwarded_proposals(&self) -> &Arc<ForwardedProposals> {
        &self.inner.forwarded_proposals
    }

    /// The memory pools of the other voters, which must be stored for the next run.
    pub fn voter_pools(&self) -> watch::Receiver<Pools> {
        self.inner.capacity.voter_pools()
    }

    /// The space for new writes.
    pub fn space(&self) -> &SpaceLedger {
        &self.inner.space
    }

    /// Raft positions of this member.
    pub fn status(&self) -> ReplicaStatus {
        // openraft publishes its own value later.
        let applied = *self.inner.applied.borrow();
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let me = self.inner.identity.member_id();
        let is_voter = membership.voter_ids().any(|id| id == me);
        ReplicaStatus {
            leader: self.view().leader_id().map(|leader| leader.node_id),
            term: metrics.current_term,
            last_index: metrics.last_log_index.unwrap_or(0),
            committed: metrics
                .local_committed
                .map_or(0, |log_id| log_id.index)
                .max(applied),
            applied,
            is_learner: !is_voter,
        }
    }

    /// Bootstraps a cluster of these members. Fails unless the log is empty.
    pub async fn initialize_cluster(&self, members: BTreeMap<u64, Node>) -> Result<(), String> {
        self.inner
            .raft
            .initialize(members)
            .await
            .map_err(|error| error.to_string())
    }

    /// Whether the log or the vote shows that this member belongs to a cluster.
    pub async fn is_initialized(&self) -> bool {
        self.inner.raft.is_initialized().await.unwrap_or(false)
    }

    /// Stops Raft, persists the applied state and closes the log. An error means that not everything is
    /// durable.
    pub async fn close(&self) -> io::Result<()> {
        self.inner.raft.shutdown().await.map_err(io::Error::other)?;
        if let Some(closed) = self.inner.state_closed.lock().await.take() {
            // The state machine drops the sender when everything is persisted.
            let _ = closed.await;
        }
        let wal = self.inner.wal.clone();
        threads::spawn_blocking(move || wal.close())
            .await
            .map_err(io::Error::other)?
    }
}

/// Waits for the next change of a watched value. It does not return for an old change that a new receiver has
/// not seen, or because Raft has stopped: callers wait in loops, which would otherwise spin.
pub(super) async fn next_change<T: Send + Sync>(mut watched: WatchReceiverOf<Types, T>) {
    drop(watched.borrow_and_update());
    if watched.changed().await.is_err() {
        std::future::pending().await
    }
}
