//! The current leader, elections, and leadership transfers.
//!
//! openraft derives the leader from this member's vote, even if that leader is long gone or from before a
//! restart. So "is there a leader?" has two answers here:
//!
//! | | |
//! |---|---|
//! | [`Replica::leader`] | the leader according to the vote: where to send a request |
//! | [`Replica::has_quorum_contact`] | recent contact with the leader, or with a majority on the leader |
//!
//! | file | |
//! |---|---|
//! | [`support`] | when this member stops supporting its leader; handles vote requests |
//! | [`election`] | the pre-vote, and the choice of the candidate |
//! | [`placement`] | moves leadership away from an unhealthy leader, or to a preferred member |
//! | [`observer`] | journals changes, and ends streams after a long time without a leader |
//! | [`retry`] | backoff for requests that need the leader |

pub(super) mod election;
pub(super) mod observer;
pub(super) mod placement;
mod retry;
mod support;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::alias::InstantOf;
use pontoon_proto::pb::pontoon::peer;
use tokio::sync::watch;
use tokio::time::Instant;

use self::placement::UnhealthyLeader;
pub use self::retry::LeaderBackoff;
use super::{Replica, next_change};
use crate::journal::event::TransferReason;
use crate::journal::{Event, Id};
use crate::raft::entry::{LeaderId, from_wire_vote, leader_id};
use crate::raft::{Node, Types};

/// How long a leader that is shutting down waits for its successor.
const TRANSFER_LIMIT: Duration = Duration::from_secs(2);

/// This member's observations of its leader.
pub(super) struct Leadership {
    started_at: Instant,
    /// The same moment in openraft's type, which has no conversion.
    raft_started_at: InstantOf<Types>,
    /// The leader that last sent a request, and when.
    last_contact: Mutex<Option<(LeaderId, Instant)>>,
    unhealthy_leader: watch::Sender<Option<UnhealthyLeader>>,
    /// The last candidate that requested a vote as the target of a transfer.
    successor: watch::Sender<Option<LeaderId>>,
    /// See [`Replica::wait_leader_lost`].
    leader_lost: watch::Sender<bool>,
}

impl Leadership {
    pub fn new() -> Leadership {
        Leadership {
            started_at: Instant::now(),
            raft_started_at: InstantOf::<Types>::now(),
            last_contact: Mutex::default(),
            unhealthy_leader: watch::Sender::new(None),
            successor: watch::Sender::new(None),
            leader_lost: watch::Sender::new(false),
        }
    }

    fn last_contact(&self) -> MutexGuard<'_, Option<(LeaderId, Instant)>> {
        self.last_contact.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Replica {
    /// The leader and its node.
    pub fn leader(&self) -> Option<(u64, Node)> {
        self.leader_and_term()
            .map(|(leader, node)| (leader.node_id, node))
    }

    /// The leader, its term and its node.
    pub fn leader_and_term(&self) -> Option<(LeaderId, Node)> {
        let leader = self.leader_id()?;
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let node = metrics.membership_config.membership().get_node(&leader.node_id)?;
        Some((leader, node.clone()))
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
        let Some(leader) = vote.map(|vote| from_wire_vote(vote).leader_id) else {
            return;
        };
        let mut last_contact = self.inner.leadership.last_contact();
        if last_contact.is_none_or(|(last, _)| last <= leader) && !self.is_superseded(leader) {
            *last_contact = Some((leader, Instant::now()));
        }
    }

    /// When `leader` last sent a request.
    fn last_contact_from(&self, leader: LeaderId) -> Option<Instant> {
        let (last, at) = (*self.inner.leadership.last_contact())?;
        (last == leader).then_some(at)
    }

    /// The leader that last sent a request.
    pub(super) fn last_contacted_by(&self) -> Option<u64> {
        self.inner
            .leadership
            .last_contact()
            .map(|(leader, _)| leader.node_id)
    }

    /// How long ago a leader last sent a request.
    fn since_leader_contact(&self) -> Option<Duration> {
        self.inner.leadership.last_contact().map(|(_, at)| at.elapsed())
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
        let leadership = &self.inner.leadership;
        let acked = metrics.last_quorum_acked?.into_inner();
        Some(leadership.started_at + acked.saturating_duration_since(leadership.raft_started_at))
    }

    fn unhealthy_leader(&self) -> Option<UnhealthyLeader> {
        *self.inner.leadership.unhealthy_leader.borrow()
    }

    /// The last moment at which this leader could certainly serve the clients of all healthy members.
    pub fn last_served_at(&self) -> Option<Instant> {
        let leader = self.leader_id()?;
        let is_unhealthy_leader = self
            .unhealthy_leader()
            .is_some_and(|unhealthy| unhealthy.leader == leader);
        self.last_quorum_ack().filter(|_| !is_unhealthy_leader)
    }

    /// Whether this member had contact with its leader within an election timeout, or with a majority if it
    /// is the leader.
    pub fn has_quorum_contact(&self) -> bool {
        self.since_last_contact()
            .is_some_and(|silence| silence < self.inner.timing.election)
    }

    /// Waits until this member has had no leader for long enough to end streams. This happens later than
    /// [`Replica::has_quorum_contact`] turns false, as an ordinary election must not end all watches of a
    /// cluster.
    pub fn wait_leader_lost(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut lost = self.inner.leadership.leader_lost.subscribe();
        async move {
            // An error means that the member is stopping, which ends streams by itself.
            if lost.wait_for(|lost| *lost).await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// The time since the last contact with the leader, or with a majority if this member is the leader.
    pub fn since_last_contact(&self) -> Option<Duration> {
        if self.is_leader() {
            self.last_quorum_ack().map(|at| at.elapsed())
        } else {
            self.since_leader_contact()
        }
    }

    /// If this member is the leader, transfers leadership to the best-placed other voter.
    pub async fn step_down(&self, why: TransferReason) {
        if !self.is_leader() {
            return;
        }
        let me = self.inner.identity.member_id();
        let membership = self.membership_status();
        let cluster = self.cluster_health();
        let others = membership
            .matched
            .iter()
            .filter(|(id, _)| **id != me && membership.voters.contains(id));
        let is_reachable = |id| cluster.link(me, id).is_some_and(|link| link.outbound);
        let best = others.max_by_key(|(id, matched)| {
            (
                self.health().crashed_at(**id).is_none() && is_reachable(**id),
                cluster.rank(**id),
                **matched,
            )
        });
        let Some((successor, _)) = best else {
            return;
        };
        if !self.transfer_leader(*successor, why, TRANSFER_LIMIT).await {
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
            .record(Event::HandingOver { to: Id(to), why });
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
