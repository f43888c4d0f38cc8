//! A running member of the Raft cluster: log, state machine, network and openraft, opened together.
//!
//! This is the server's interface to Raft. A [`Replica`] proposes commands as the leader, sends requests to
//! the leader as a follower, and tracks the commit and applied indexes. The server decides when to retry and
//! which member to contact.
//!
//! | file | |
//! |---|---|
//! | `open` | starts a replica from the data on disk |
//! | `leader`, `leader_backoff` | the leader according to the vote |
//! | `supervisor`, `probes`, `votes` | the I/O of the [leadership state machine](super::leadership) |
//! | `membership` | membership changes through Raft |
//! | `peer_rpc` | requests to other members besides Raft's own |
//!
//! Every other task has its own type, which can be read without `Replica`. `parts` connects them.
//!
//! | type | |
//! |---|---|
//! | [`Proposals`], [`ReadIndexBatcher`] | append commands, and confirm reads, on the leader |
//! | [`Disk`], [`PeerDisks`] | track the free disk space on this member and its peers |
//! | [`Agreement`] | compares the contents of members |
//! | [`RollbackGuard`] | stops this member if it or the voters were restored from an older copy |
//! | [`DuplicateGuard`] | keeps a copy of a running member out of the cluster |
//! | [`Housekeeping`] | takes snapshots, purges the log and defragments |
//! | [`Scrubber`], [`OnlineRepair`] | find damage on disk, and [repair](crate::raft::recovery::repair) it |
//! | [`SnapshotInstaller`] | receives and installs a snapshot from the leader |
//! | [`Transfers`] | transfers leadership |

mod duplicates;
mod leader;
mod leader_backoff;
mod membership;
mod open;
mod parts;
mod peer_rpc;
mod probes;
mod proposals;
mod rollback;
mod snapshot_install;
mod supervisor;
mod transfer;
pub(in crate::raft) mod votes;

use std::io;
use std::sync::Arc;

use openraft::async_runtime::WatchReceiver;
use pontoon_store::state::{Reader, SnapshotSource};
use pontoon_store::storage::wal::Wal;
use pontoon_store::threads;
use tokio::sync::{Mutex, oneshot, watch};

pub use self::duplicates::DuplicateGuard;
pub use self::leader_backoff::LeaderBackoff;
use self::parts::{Handles, Parts};
pub(in crate::raft) use self::probes::InboundProbes;
pub use self::proposals::Proposals;
pub use self::rollback::RollbackGuard;
pub use self::snapshot_install::SnapshotInstaller;
pub use self::transfer::Transfers;
pub use super::ProposeError;
use super::apply::change_feed::ChangeFeed;
use super::apply::state_machine::backup;
use super::fatal_error::FatalErrorSignal;
use super::health::Health;
use super::identity::Identity;
use super::log::log_store::LogStore;
use super::network::Peers;
use super::proposals::forwarded::ForwardedProposals;
use super::read_index::ReadIndexBatcher;
use super::snapshot::SnapshotStore;
use super::view::RaftView;
use super::{LogId, Raft, Timing};
use crate::journal::Journal;
use crate::metrics::Metrics;
use crate::raft::recovery::repair::{Agreement, OnlineRepair, Scrubber};
use crate::raft::resources::capacity::Capacity;
use crate::raft::resources::disk_space::{Disk, PeerDisks};
use crate::raft::resources::housekeeping::Housekeeping;

/// Raft positions of this member, for status and readiness.
#[derive(Debug, Clone, Default)]
pub struct ReplicaStatus {
    pub leader: Option<u64>,
    pub term: u64,
    /// Index of the last entry in the log.
    pub last_index: u64,
    /// Index of the last committed entry.
    pub committed: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    pub is_learner: bool,
}

/// A running replica. Clones share it.
#[derive(Clone)]
pub struct Replica {
    inner: Arc<Inner>,
}

struct Inner {
    handles: Handles,
    parts: Parts,
    members: watch::Receiver<()>,
    change_feed: ChangeFeed,
    forwarded_proposals: Arc<ForwardedProposals>,
    leader_priority: i32,
    state_closed: Mutex<Option<oneshot::Receiver<()>>>,
}

impl Replica {
    /// Whether there is a leader, and the health of this member and of the others.
    pub fn health(&self) -> &Health {
        self.inner.handles.peers.health()
    }

    /// `--leader-priority`.
    pub fn leader_priority(&self) -> i32 {
        self.inner.leader_priority
    }

    pub fn raft(&self) -> &Raft {
        &self.inner.handles.raft
    }

    /// This member's id, and its cluster's.
    pub fn identity(&self) -> &Arc<Identity> {
        &self.inner.handles.identity
    }

    /// The current state of Raft.
    pub fn view(&self) -> &RaftView {
        &self.inner.handles.view
    }

    /// Appends commands while this member is the leader.
    pub fn proposals(&self) -> &Proposals {
        &self.inner.parts.proposals
    }

    /// Confirms linearizable reads while this member is the leader.
    pub fn read_indexes(&self) -> &ReadIndexBatcher {
        &self.inner.parts.read_indexes
    }

    /// The memory of the voters.
    pub fn capacity(&self) -> &Capacity {
        &self.inner.handles.capacity
    }

    /// The disk space of this member.
    pub fn disk(&self) -> &Arc<Disk> {
        &self.inner.handles.disk
    }

    pub fn peer_disks(&self) -> &PeerDisks {
        &self.inner.parts.peer_disks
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

    pub fn transfers(&self) -> &Arc<Transfers> {
        &self.inner.parts.transfers
    }

    /// Connections to the other members.
    pub fn peers(&self) -> &Arc<Peers> {
        &self.inner.handles.peers
    }

    /// Snapshots on disk.
    pub fn snapshots(&self) -> &Arc<SnapshotStore> {
        &self.inner.handles.snapshots
    }

    pub fn log(&self) -> &LogStore {
        &self.inner.handles.log
    }

    /// The files of the Raft log.
    pub fn wal(&self) -> &Wal {
        &self.inner.handles.wal
    }

    /// Reads the applied state.
    pub fn reader(&self) -> &Reader {
        &self.inner.handles.reader
    }

    pub fn journal(&self) -> &Journal {
        &self.inner.handles.journal
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.inner.handles.metrics
    }

    /// Errors that must stop this member.
    pub fn failure(&self) -> &FatalErrorSignal {
        &self.inner.handles.failure
    }

    /// Heartbeat interval and election timeout.
    pub fn timing(&self) -> Timing {
        self.inner.handles.timing
    }

    /// Whether the entry at `index` is applied on this member.
    pub fn has_applied(&self, index: u64) -> bool {
        *self.inner.handles.applied.borrow() >= index
    }

    /// The applied index.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.inner.handles.applied.clone()
    }

    /// Notified when member records may have changed: names, addresses or the membership.
    pub fn members_changed(&self) -> watch::Receiver<()> {
        self.inner.members.clone()
    }

    /// The whole applied state, and the last entry in it. Apply continues meanwhile. `None` after a stop.
    pub async fn backup(&self) -> Option<(SnapshotSource, Option<LogId>)> {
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

    /// Raft positions of this member.
    pub fn status(&self) -> ReplicaStatus {
        // openraft publishes its own value later.
        let applied = *self.inner.handles.applied.borrow();
        let metrics = self.inner.handles.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let me = self.inner.handles.identity.member_id();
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

    /// Stops Raft, persists the applied state and closes the log. An error means that not everything is
    /// durable.
    pub async fn close(&self) -> io::Result<()> {
        self.raft().shutdown().await.map_err(io::Error::other)?;
        // Only the first call has the receiver.
        if let Some(closed) = self.inner.state_closed.lock().await.take() {
            // The state machine drops the sender when everything is persisted.
            let _ = closed.await;
        }
        let wal = self.inner.handles.wal.clone();
        threads::spawn_blocking(move || wal.close())
            .await
            .map_err(io::Error::other)?
    }
}
