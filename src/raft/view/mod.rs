//! Reads the state that openraft publishes: the leader, the membership and the log positions.

mod progress;

use std::collections::BTreeSet;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::alias::{InstantOf, WatchReceiverOf};
use tokio::time::Instant;

use self::progress::Progress;
pub(super) use self::progress::role;
use crate::journal::{Id, Role};
use crate::raft::entry::{LeaderId, leader_id};
use crate::raft::log::log_store::LogStore;
use crate::raft::membership::{Membership, MembershipStatus};
use crate::raft::{LogId, Node, Raft, Types};

/// Read-only access to the current state of Raft on this member.
#[derive(Clone)]
pub struct RaftView {
    me: u64,
    raft: Raft,
    log: LogStore,
    /// The same moment as this crate's instant and as openraft's.
    started_at: (Instant, InstantOf<Types>),
}

impl RaftView {
    pub(super) fn new(me: u64, raft: Raft, log: LogStore) -> RaftView {
        RaftView {
            me,
            raft,
            log,
            started_at: (Instant::now(), InstantOf::<Types>::now()),
        }
    }

    /// Whether Raft has neither failed nor been shut down.
    pub(super) fn is_running(&self) -> bool {
        self.raft.metrics().borrow_watched().running_state.is_ok()
    }

    /// The leader and its term.
    pub(super) fn leader_id(&self) -> Option<LeaderId> {
        let leader = {
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            leader_id(metrics.vote.leader_id.term, metrics.current_leader?)
        };
        // The metrics are stale while a later vote waits for the disk, which may hang.
        (!self.is_superseded(leader)).then_some(leader)
    }

    pub(super) fn is_superseded(&self, leader: LeaderId) -> bool {
        self.log
            .vote_write()
            .is_some_and(|write| write.vote.leader_id > leader)
    }

    /// Waits until this member has voted for a later leader or candidate than `leader`.
    pub async fn wait_superseded(&self, leader: LeaderId) {
        let mut votes = self.log.vote_writes();
        // The log holds the sender, so this cannot fail.
        let _ = votes
            .wait_for(|write| write.is_some_and(|write| write.vote.leader_id > leader))
            .await;
    }

    /// Waits until anything in this view may have changed.
    pub async fn changed(&self) {
        next_change(self.raft.metrics()).await;
    }

    /// Awaits a request to `leader`. Returns `None` as soon as that leader is superseded.
    pub async fn while_leader<T>(&self, leader: LeaderId, request: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            response = request => Some(response),
            () = self.wait_superseded(leader) => None,
        }
    }

    /// When this leader sent the last request that a majority has acknowledged.
    pub(super) fn last_quorum_ack(&self) -> Option<Instant> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.current_leader != Some(self.me) {
            return None;
        }
        let voters = metrics.membership_config.membership().get_joint_config();
        // A sole voter is its own quorum, and needs no acknowledgment.
        if voters.iter().flatten().all(|id| *id == self.me) {
            return Some(Instant::now());
        }
        // openraft's instants have no conversion.
        let (started_at, raft_started_at) = self.started_at;
        let acked = metrics.last_quorum_acked?.into_inner();
        Some(started_at + acked.saturating_duration_since(raft_started_at))
    }

    /// Reads the newest membership in the log without copying it. `read` runs under the lock of the metrics.
    pub(super) fn with_membership<T>(&self, read: impl FnOnce(&Membership) -> T) -> T {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        read(metrics.membership_config.membership())
    }

    /// The entry of a member in the membership.
    pub(super) fn node(&self, id: u64) -> Option<Node> {
        self.with_membership(|membership| membership.get_node(&id).cloned())
    }

    /// Whether this member is in a voter set of its latest membership.
    pub fn is_voter(&self) -> bool {
        self.with_membership(|it| it.get_joint_config().iter().any(|set| set.contains(&self.me)))
    }

    pub(super) fn voter_sets(&self) -> Vec<BTreeSet<u64>> {
        self.with_membership(|membership| membership.get_joint_config().clone())
    }

    /// The members and their replication progress. `matched` and `since_last_contact` are empty unless this
    /// member is the leader.
    pub fn membership_status(&self) -> MembershipStatus {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let replication = metrics.replication.unwrap_or_default();
        let heartbeat = metrics.heartbeat.unwrap_or_default();
        MembershipStatus {
            nodes: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
            voters: membership.voter_ids().collect(),
            voter_sets: membership.get_joint_config().clone(),
            is_joint: membership.get_joint_config().len() > 1,
            is_committed: metrics.membership_config.log_id() == metrics.committed_membership_config.log_id(),
            last_index: metrics.last_log_index.unwrap_or(0),
            matched: replication
                .into_iter()
                .filter_map(|(id, at)| Some((id, at?.index)))
                .collect(),
            since_last_contact: heartbeat
                .into_iter()
                .filter_map(|(id, at)| Some((id, at?.elapsed())))
                .collect(),
        }
    }

    /// This member's role and log positions.
    pub fn progress(&self) -> Progress {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let index = |log_id: Option<LogId>| log_id.map_or(0, |log_id| log_id.index);
        let matched = metrics.replication.into_iter().flatten();
        Progress {
            role: match role(metrics.state) {
                // The member was deposed, but has not persisted the new vote yet.
                Role::Leader if self.leader_id().is_none_or(|leader| leader.node_id != self.me) => {
                    Role::Follower
                }
                role => role,
            },
            term: metrics.current_term,
            voted_for: Id(metrics.vote.leader_id.node_id),
            first: metrics.purged.map_or(0, |log_id| log_id.index + 1),
            last: metrics.last_log_index.unwrap_or(0),
            snapshot: index(metrics.snapshot),
            matched: matched.map(|(id, at)| (Id(id), index(at))).collect(),
        }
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
