//! The leader according to this member's vote, and leadership transfers.
//!
//! The vote determines where to send a request, even if that leader is long gone or from before a restart.
//! [`Health`](crate::raft::health::Health) has the answer to whether there is a leader.

use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use pontoon_proto::pb::pontoon::peer;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::{Replica, next_change};
use crate::journal::event::TransferReason;
use crate::journal::{self, Id};
use crate::raft::Node;
use crate::raft::entry::{LeaderId, from_wire_vote, leader_id};
use crate::raft::leadership::Event;

/// How long a leader that is shutting down waits for its successor.
const TRANSFER_LIMIT: Duration = Duration::from_secs(2);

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

    /// Waits for the next change of leader, term, role or membership. Never returns once Raft has stopped.
    pub async fn wait_raft_change(&self) {
        next_change(self.inner.raft.server_metrics()).await;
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

    /// Returns a queue of the transfers that are about to begin. Each waits briefly for the response.
    pub fn subscribe_to_transfers(&self) -> mpsc::Receiver<oneshot::Sender<()>> {
        // A transfer that finds the queue full does not wait.
        let (subscriber, transfers) = mpsc::channel(1);
        let subscribed = self.inner.transfer_subscriber.set(subscriber);
        assert!(subscribed.is_ok(), "only the lessor subscribes to transfers");
        transfers
    }

    /// If this member is the leader, transfers leadership to the best-placed other voter.
    pub async fn step_down(&self, why: TransferReason) {
        if !self.is_leader() {
            return;
        }
        let matched = self.membership_status().matched;
        let successor = self
            .health()
            .read(|it| it.best_successor(Instant::now(), &matched));
        if let Some(successor) = successor
            && !self.transfer_leader(successor, why, TRANSFER_LIMIT).await
        {
            tracing::warn!("no member took over leadership in time");
        }
    }

    /// Transfers leadership to a voter. Returns whether it, or a third member, became the leader within
    /// `limit`.
    pub async fn transfer_leader(&self, to: u64, why: TransferReason, limit: Duration) -> bool {
        let raft = &self.inner.raft;
        let me = self.inner.identity.member_id();
        self.metrics()
            .journal
            .record(journal::Event::HandingOver { to: Id(to), why });
        let (prepared_tx, prepared) = oneshot::channel();
        let subscriber = self.inner.transfer_subscriber.get();
        if let Some(subscriber) = subscriber.filter(|_| why != TransferReason::Stalled)
            && subscriber.try_send(prepared_tx).is_ok()
        {
            let _ = timeout(self.timing().patience() / 2, prepared).await;
        }
        if raft.trigger().transfer_leader(to).await.is_err() {
            return false;
        }
        let followed = raft
            .wait(Some(limit))
            .metrics(
                |metrics| match metrics.current_leader {
                    Some(leader) => leader != me,
                    // A removed member is not notified of its successor.
                    None => metrics.membership_config.membership().get_node(&me).is_none(),
                },
                "another member is the leader",
            )
            .await;
        followed.is_ok()
    }
}
