//! Leadership transfers (Raft thesis §3.10).
//!
//! The target can only win its election with the leader's whole log, so the leader must pause its writes. It
//! keeps that pause short:
//!
//! 1. It serves writes as usual until the target has caught up.
//! 2. It refuses proposals, which their senders retry, and sends its last log id to the target.
//! 3. The target campaigns as soon as it has that entry, unless the pause is about to end.
//! 4. If the leader has not been replaced within an election timeout, it accepts proposals again.
//!
//! openraft's own transfer is not used, because it cannot be aborted. To the leader's openraft, step 3 is an
//! ordinary election, so a target that campaigns after step 4 costs another election but no safety.

use std::future::pending;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use pontoon_transport::root_cause::root_cause;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::votes::vote_despite_lease;
use crate::journal::event::TransferReason;
use crate::journal::{self, Id, Journal};
use crate::raft::entry::{LeaderId, leader_id};
use crate::raft::leadership::{Event, Link, TransferStage};
use crate::raft::network::Peers;
use crate::raft::proposals::batcher::ProposalBatcher;
use crate::raft::view::RaftView;
use crate::raft::{Raft, Timing, Types, Vote};

/// How long a leader that is shutting down waits for its successor.
const STEP_DOWN_LIMIT: Duration = Duration::from_secs(2);
/// How often the target's health report is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, thiserror::Error)]
enum TransferError {
    #[error("the target is unreachable or has not caught up")]
    Behind,
    #[error("the target did not start an election: {0}")]
    NoCampaign(String),
    #[error("the target was not elected in time")]
    NotElected,
}

/// Transfers leadership to or from this member.
pub struct Transfers {
    pub(super) raft: Raft,
    pub(super) view: RaftView,
    pub(super) batcher: ProposalBatcher,
    pub(super) applied: watch::Receiver<u64>,
    pub(super) peers: Arc<Peers>,
    pub(super) journal: Arc<Journal>,
    pub(super) timing: Timing,
    /// See [`Transfers::subscribe`].
    pub(super) subscriber: OnceLock<mpsc::Sender<oneshot::Sender<()>>>,
}

impl Transfers {
    /// Returns a queue of the transfers that are about to begin. Each waits briefly for the response.
    pub fn subscribe(&self) -> mpsc::Receiver<oneshot::Sender<()>> {
        // A transfer that finds the queue full does not wait.
        let (subscriber, transfers) = mpsc::channel(1);
        let subscribed = self.subscriber.set(subscriber);
        assert!(subscribed.is_ok(), "only the lessor subscribes to transfers");
        transfers
    }

    /// If this member is the leader, transfers leadership to the best-placed other voter.
    pub async fn step_down(&self, why: TransferReason) {
        let matched = self.view.membership_status().matched;
        let successor = self
            .peers
            .health()
            .read(|it| it.best_successor(Instant::now(), &matched));
        if let Some(successor) = successor {
            self.transfer_leader(successor, why, STEP_DOWN_LIMIT).await;
        }
    }

    /// Moves leadership to a better-placed voter. If that voter does not catch up soon, the next attempt may
    /// choose another one.
    pub(super) async fn place_leader(self: Arc<Self>, to: u64, why: TransferReason) {
        let Some(leader) = self.view.leader_id() else {
            return;
        };
        if why == TransferReason::PacketLoss {
            // Retransmissions can delay the last entries for seconds, and resumed writes would be as slow.
            self.transfer_leader(to, why, self.timing.transfer_start()).await;
            self.resign(leader, to).await;
        } else if timeout(self.timing.patience(), self.wait_caught_up(to))
            .await
            .is_ok()
        {
            self.transfer_leader(to, why, 5 * self.timing.patience()).await;
        }
    }

    /// If this member is still `leader`, it becomes a follower, and leaves the election to the other voters.
    async fn resign(&self, leader: LeaderId, to: u64) {
        let Some((_pause, last)) = self.batcher.pause(leader).await else {
            return;
        };
        let vote = Vote::new(leader.term + 1, to);
        let stage = TransferStage::Started(Instant::now() + 2 * self.timing.election);
        self.peers.health().handle(Event::Transfer(vote.leader_id, stage));
        // As in `adopt_vote`, this grants nothing. An error means that Raft has stopped.
        let _ = vote_despite_lease(&self.raft, VoteRequest::new(vote, Some(last))).await;
    }

    /// If this member is the leader, transfers leadership to a voter. Returns when there is a new leader,
    /// when the transfer has failed, or after `limit`.
    pub async fn transfer_leader(&self, to: u64, why: TransferReason, limit: Duration) {
        let me = self.peers.identity().member_id();
        let Some(leader) = self.view.leader_id().filter(|leader| leader.node_id == me) else {
            return;
        };
        let deadline = Instant::now() + limit;
        let transfer = async {
            if timeout_at(deadline, self.wait_caught_up(to)).await.is_err() {
                return TransferError::Behind;
            }
            let failure = timeout_at(deadline, self.start_election(leader, to, why)).await;
            failure.unwrap_or(TransferError::NotElected)
        };
        let is_replaced = |metrics: &RaftMetrics<Types>| match metrics.current_leader {
            Some(_) => metrics.vote.leader_id != leader,
            // A removed member is not notified of its successor.
            None => metrics.membership_config.membership().get_node(&me).is_none(),
        };
        let wait = self.raft.wait(None);
        tokio::select! {
            biased;
            _ = wait.metrics(is_replaced, "a new leader") => {}
            error = transfer => {
                let to = self.view.node(to).unwrap_or_default().name;
                tracing::warn!(%to, %error, "leadership transfer failed");
            }
        }
    }

    /// Starts the election of a target that has caught up. Returns only if that fails.
    async fn start_election(&self, leader: LeaderId, to: u64, why: TransferReason) -> TransferError {
        self.journal
            .record(journal::Event::HandingOver { to: Id(to), why });
        // This precedes the pause, which would refuse the subscriber's proposals.
        self.prepare_transfer(why).await;
        let paused = self.view.while_leader(leader, self.pause_for(leader, to));
        match timeout(self.timing.transfer_pause(), paused).await {
            Ok(Some(error)) => error,
            // An election has begun.
            Ok(None) => pending().await,
            Err(_) => TransferError::NotElected,
        }
    }

    /// Waits until `to` is less than half a pause behind. The log keeps growing, so this measures how long
    /// the target takes to reach the commit index, and repeats that until it is quick.
    async fn wait_caught_up(&self, to: u64) {
        loop {
            let began = Instant::now();
            let committed = self.committed();
            let has_matched = |metrics: &RaftMetrics<Types>| {
                let matched = metrics.replication.as_ref().and_then(|all| *all.get(&to)?);
                matched.is_some_and(|matched| matched.index >= committed)
            };
            let wait = self.raft.wait(None);
            if wait.metrics(has_matched, "the target caught up").await.is_ok()
                && began.elapsed() < self.timing.transfer_pause() / 2 + self.round_trip_to(to)
                && self
                    .peers
                    .health()
                    .read(|it| it.can_take_over(Instant::now(), to))
            {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets the subscriber write what the next leader needs, unless this leader cannot commit it.
    async fn prepare_transfer(&self, why: TransferReason) {
        let (prepared_tx, prepared) = oneshot::channel();
        let subscriber = self.subscriber.get();
        if let Some(subscriber) = subscriber.filter(|_| why != TransferReason::Stalled)
            && subscriber.try_send(prepared_tx).is_ok()
        {
            let _ = timeout(self.timing.patience() / 2, prepared).await;
        }
    }

    /// Pauses proposals until this future is dropped, and requests an election from `to`.
    async fn pause_for(&self, leader: LeaderId, to: u64) -> TransferError {
        debug_assert_eq!(
            leader.node_id,
            self.peers.identity().member_id(),
            "only the leader may request an election"
        );
        let Some((_pause, last)) = self.batcher.pause(leader).await else {
            // Another transfer or an election is in progress.
            return pending().await;
        };
        let stage = TransferStage::Started(Instant::now() + self.timing.transfer_start());
        self.peers
            .health()
            .handle(Event::Transfer(leader_id(leader.term + 1, to), stage));
        let vote = Vote::new_committed(leader.term, leader.node_id);
        let request = TransferLeaderRequest::new(vote, to, Some(last));
        let node = self.view.node(to).unwrap_or_default();
        let sent = self
            .peers
            .request_campaign(to, &node, &request, self.timing.election);
        if let Err(status) = sent.await {
            return TransferError::NoCampaign(root_cause(&status));
        }
        // The target's vote request waits for its disk. Its response to a heartbeat does not, and deposes
        // this member before the pause ends. An error means that Raft has stopped.
        let _ = self.raft.trigger().heartbeat().await;
        pending().await
    }

    /// Handles a leader's transfer request. Returns the reason if this member starts no election.
    pub(in crate::raft) async fn accept_transfer(
        &self,
        request: TransferLeaderRequest<Types>,
    ) -> Result<(), String> {
        // A later election would depose a leader that has resumed its writes, and then fail.
        let round_trip = self.round_trip_to(request.from_leader().leader_id.node_id);
        let limit = self.timing.transfer_start().saturating_sub(round_trip);
        match timeout(limit, self.raft.handle_transfer_leader(request)).await {
            Ok(Ok(result)) => result.map_err(|refused| refused.to_string()),
            Ok(Err(fatal)) => Err(fatal.to_string()),
            Err(_) => Err("the leader's last entry did not reach its disk in time".to_string()),
        }
    }

    /// The commit index. openraft may publish it after the entry is applied.
    fn committed(&self) -> u64 {
        let applied = *self.applied.borrow();
        let committed = self.raft.metrics().borrow_watched().local_committed;
        committed.map_or(0, |log_id| log_id.index).max(applied)
    }

    fn round_trip_to(&self, peer: u64) -> Duration {
        self.peers
            .health()
            .link(peer, Link::round_trip)
            .unwrap_or_default()
    }
}
