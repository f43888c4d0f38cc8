//! The leader according to this member's vote.
//!
//! The vote determines where to send a request, even if that leader is long gone or from before a restart.
//! [`Health`](crate::raft::health::Health) has the answer to whether there is a leader.

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use pontoon_proto::pb::pontoon::peer;
use tokio::time::Instant;

use super::Replica;
use crate::raft::Node;
use crate::raft::entry::{LeaderId, from_wire_vote, leader_id};
use crate::raft::leadership::Event;

impl Replica {
    /// The leader and its node.
    pub fn leader(&self) -> Option<(u64, Node)> {
        self.leader_and_term()
            .map(|(leader, node)| (leader.node_id, node))
    }

    /// The leader, its term and its node.
    pub fn leader_and_term(&self) -> Option<(LeaderId, Node)> {
        let leader = self.leader_id()?;
        Some((leader, self.node(leader.node_id)?))
    }

    /// The entry of a member in the membership.
    pub(super) fn node(&self, id: u64) -> Option<Node> {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_node(&id).cloned()
    }

    /// The leader and its term.
    pub(super) fn leader_id(&self) -> Option<LeaderId> {
        let leader = {
            let metrics = self.inner.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            leader_id(metrics.vote.leader_id.term, metrics.current_leader?)
        };
        // The metrics are stale while a later vote waits for the disk, which may hang.
        (!self.is_superseded(leader)).then_some(leader)
    }

    fn is_superseded(&self, leader: LeaderId) -> bool {
        self.log()
            .vote_write()
            .is_some_and(|write| write.vote.leader_id > leader)
    }

    /// Waits until this member has voted for a later leader or candidate than `leader`.
    pub async fn wait_superseded(&self, leader: LeaderId) {
        let mut votes = self.log().vote_writes();
        // The log holds the sender, so this cannot fail.
        let _ = votes
            .wait_for(|write| write.is_some_and(|write| write.vote.leader_id > leader))
            .await;
    }

    /// Awaits a request to `leader`. Returns `None` as soon as that leader is superseded.
    pub async fn while_leader<T>(&self, leader: LeaderId, request: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            response = request => Some(response),
            () = self.wait_superseded(leader) => None,
        }
    }

    /// Whether this member considers itself the leader.
    pub fn is_leader(&self) -> bool {
        self.leader_id()
            .is_some_and(|leader| leader.node_id == self.inner.identity.member_id())
    }

    /// The current term.
    pub fn term(&self) -> u64 {
        self.inner
            .raft
            .server_metrics()
            .borrow_watched()
            .vote
            .leader_id
            .term
    }

    /// Waits until this member loses its leader or gets one. Never returns once it has stopped.
    pub async fn wait_leader_change(&self) {
        let current = self.health().leader();
        self.health().wait_for(|state| state.leader != current).await;
    }

    /// Records a request from the leader with this vote. Requests from a deposed leader are ignored.
    pub(in crate::raft) fn record_leader_contact(&self, vote: Option<peer::Vote>) {
        let leader = vote.map(|vote| from_wire_vote(vote).leader_id);
        if let Some(leader) = leader.filter(|leader| !self.is_superseded(*leader)) {
            self.health().handle(Event::LeaderRequest(leader));
        }
    }

    /// When this leader sent the last request that a majority has acknowledged.
    pub(super) fn last_quorum_ack(&self) -> Option<Instant> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let me = self.inner.identity.member_id();
        if metrics.current_leader != Some(me) {
            return None;
        }
        let voters = metrics.membership_config.membership().get_joint_config();
        if voters.iter().flatten().all(|id| *id == me) {
            return Some(Instant::now());
        }
        // openraft's instants have no conversion.
        let (started_at, raft_started_at) = self.inner.started_at;
        let acked = metrics.last_quorum_acked?.into_inner();
        Some(started_at + acked.saturating_duration_since(raft_started_at))
    }
}
