//! The leader according to this member's vote.
//!
//! The vote determines where to send a request, even if that leader is long gone or from before a restart.
//! [`Health`](crate::raft::health::Health) has the answer to whether there is a leader.

use openraft::async_runtime::WatchReceiver;
use pontoon_proto::pb::pontoon::peer;
use pontoon_store::injected_bugs::{InjectedBug, is_injected};

use super::Replica;
use crate::raft::Node;
use crate::raft::entry::{LeaderId, from_wire_vote};
use crate::raft::leadership::Event;

impl Replica {
    /// The leader and its node.
    pub fn leader(&self) -> Option<(u64, Node)> {
        self.leader_and_term()
            .map(|(leader, node)| (leader.node_id, node))
    }

    /// The leader, its term and its node.
    pub fn leader_and_term(&self) -> Option<(LeaderId, Node)> {
        let leader = self.view().leader_id()?;
        Some((leader, self.view().node(leader.node_id)?))
    }

    /// Whether this member considers itself the leader.
    pub fn is_leader(&self) -> bool {
        self.own_term().is_some()
    }

    /// This member and its term, if it considers itself the leader.
    pub fn own_term(&self) -> Option<LeaderId> {
        let leader = self.view().leader_id();
        leader.filter(|leader| leader.node_id == self.identity().member_id())
    }

    pub fn term(&self) -> u64 {
        self.raft().server_metrics().borrow_watched().vote.leader_id.term
    }

    /// The term and the leader's ID, or 0 without a leader. This runs for every response.
    pub fn term_and_leader_id(&self) -> (u64, u64) {
        // openraft keeps reporting a leader that has been lost.
        let has_leader = self.health().has_leader();
        let metrics = self.raft().server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader.filter(|_| has_leader);
        (metrics.vote.leader_id.term, leader.unwrap_or(0))
    }

    /// Waits until this member loses its leader or gets one. Never returns once it has stopped.
    pub async fn wait_leader_change(&self) {
        if is_injected(InjectedBug::RetrySpinsAfterStop) && !self.view().is_running() {
            return;
        }
        let current = self.health().leader();
        self.health().wait_for(|state| state.leader != current).await;
    }

    /// Records a request from the leader with this vote. Requests from a deposed leader are ignored.
    pub(in crate::raft) fn record_leader_contact(&self, vote: Option<peer::Vote>) {
        let leader = vote.map(|vote| from_wire_vote(vote).leader_id);
        if let Some(leader) = leader.filter(|leader| !self.view().is_superseded(*leader)) {
            self.health().handle(Event::LeaderRequest(leader));
        }
    }
}
