//! Who leads.
//!
//! openraft names the leader by this member's vote, also when that leader is long gone, or from before a
//! restart. So "is there a leader?" has three answers here:
//!
//! | | |
//! |---|---|
//! | [`Replica::leader`] | the leader by the vote: whom to send a request to |
//! | [`Replica::knows_leader`] | this member leads, or follows a leader that contacted it within an election timeout |
//! | [`Replica::has_quorum_contact`] | the same, but a leader must have heard from a majority too |
//!
//! [`observer`] watches the last of them: for the journal, and for streams that end when there is no leader for long.
//! [`startup_election`] makes the first election of a cluster that starts a quick one.

pub(super) mod observer;
pub(super) mod startup_election;

use std::sync::PoisonError;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use super::{Replica, next_change};
use crate::journal::{Event, Id};
use crate::raft::log::entry::{LeaderId, leader_id};
use crate::raft::{Node, Vote};

/// How long a stopping leader waits for its successor.
const TRANSFER_LIMIT: Duration = Duration::from_secs(2);

impl Replica {
    /// The leader and its node.
    pub fn leader(&self) -> Option<(u64, Node)> {
        self.leader_and_term()
            .map(|(leader, node)| (leader.node_id, node))
    }

    /// The leader, its term and its node.
    pub fn leader_and_term(&self) -> Option<(LeaderId, Node)> {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        metrics
            .membership_config
            .membership()
            .get_node(&leader)
            .map(|node| (leader_id(metrics.vote.leader_id.term, leader), node.clone()))
    }

    /// The leader and its term.
    pub(super) fn leader_id(&self) -> Option<LeaderId> {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        Some(leader_id(metrics.vote.leader_id.term, leader))
    }

    /// Waits until this member has voted for a later leader or candidate than `leader`.
    pub async fn wait_superseded(&self, leader: LeaderId) {
        let later = |vote: &Vote| vote.leader_id > leader;
        let mut metrics = self.inner.raft.server_metrics();
        // An error means that Raft has stopped.
        while !later(&metrics.borrow_and_update().vote) && metrics.changed().await.is_ok() {}
    }

    /// Whether this member leads, as far as it knows.
    pub fn is_leader(&self) -> bool {
        let metrics = self.inner.raft.server_metrics();
        metrics.borrow_watched().current_leader == Some(self.inner.identity.member_id())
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

    /// Waits for the next change of leader, term, role or membership. None comes once Raft has stopped.
    pub async fn wait_raft_change(&self) {
        next_change(self.inner.raft.server_metrics()).await;
    }

    /// A leader sent a request.
    pub fn record_leader_contact(&self) {
        *self
            .inner
            .last_leader_contact
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// How long ago a leader last sent a request.
    fn since_leader_contact(&self) -> Option<Duration> {
        let last_leader_contact = self
            .inner
            .last_leader_contact
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        last_leader_contact.map(|at| at.elapsed())
    }

    /// Whether this member leads, be it cut off, or a leader contacted it within an election timeout and it has
    /// voted for no candidate since. Cheap, as other members ask at every read.
    pub fn knows_leader(&self) -> bool {
        let is_recent = |ago| ago < self.inner.timing.election;
        self.leader_id().is_some_and(|leader| {
            leader.node_id == self.inner.identity.member_id()
                || self.since_leader_contact().is_some_and(is_recent)
        })
    }

    /// Whether this member heard from its leader within an election timeout, or leads and heard from a
    /// majority.
    pub fn has_quorum_contact(&self) -> bool {
        self.since_last_contact()
            .is_some_and(|silence| silence < self.inner.timing.election)
    }

    /// Returns when this member has had no leader for so long that streams are ended. Later than
    /// [`Replica::has_quorum_contact`] says so: an ordinary election must not end all watches of a cluster.
    pub fn wait_leader_lost(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut lost = self.inner.leader_lost.subscribe();
        async move {
            // An error means that the member is stopping, which ends streams by itself.
            if lost.wait_for(|lost| *lost).await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// How long ago this member heard from its leader, or from a majority if it leads. None: never.
    pub fn since_last_contact(&self) -> Option<Duration> {
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let me = self.inner.identity.member_id();
        match metrics.current_leader == Some(me) {
            true if metrics.membership_config.membership().voter_ids().eq([me]) => Some(Duration::ZERO),
            true => metrics.last_quorum_acked.map(|at| at.elapsed()),
            false => self.since_leader_contact(),
        }
    }

    /// If this member leads, transfers leadership to the voter whose log is most caught up.
    pub async fn transfer_to_most_caught_up(&self) {
        if !self.is_leader() {
            return;
        }
        let me = self.inner.identity.member_id();
        let membership = self.membership_status();
        let others = membership
            .matched
            .iter()
            .filter(|(id, _)| **id != me && membership.voters.contains(id));
        let Some((successor, _)) = others.max_by_key(|(_, matched)| **matched) else {
            return;
        };
        if !self.transfer_leader(*successor, TRANSFER_LIMIT).await {
            tracing::warn!("no member took over leadership in time");
        }
    }

    /// Asks a member to become the leader. Returns whether it, or a third member, does so within `limit`.
    pub async fn transfer_leader(&self, to: u64, limit: Duration) -> bool {
        let raft = &self.inner.raft;
        let me = self.inner.identity.member_id();
        self.metrics().journal.record(Event::HandingOver { to: Id(to) });
        if raft.trigger().transfer_leader(to).await.is_err() {
            return false;
        }
        let followed = raft
            .wait(Some(limit))
            .metrics(
                |metrics| match metrics.current_leader {
                    Some(leader) => leader != me,
                    // A removed member does not learn who leads after it.
                    None => metrics.membership_config.membership().get_node(&me).is_none(),
                },
                "another member leads",
            )
            .await;
        followed.is_ok()
    }
}
