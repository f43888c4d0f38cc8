//! For how long this member supports its leader, or the candidate that it voted for.
//!
//! While it does, it starts no election and refuses pre-votes, so a member that merely lost its own
//! connection cannot depose a healthy leader (Raft thesis §9.6). Support for a leader ends at the first of
//! these:
//!
//! * the leader is silent for an election timeout;
//! * its connections close, and it does not accept a new one: it crashed;
//! * it is unhealthy, and has not transferred leadership ([`placement`](super::placement));
//! * it reports that it is not the leader.
//!
//! Ending support early is always safe, because reads do not rely on a leader lease
//! ([`read_index`](crate::raft::read_index)).

use std::time::Duration;

use openraft::raft::{VoteRequest, VoteResponse};
use tokio::time::Instant;
use tonic::Status;

use crate::journal::event::LeaderLossReason;
use crate::raft::entry::LeaderId;
use crate::raft::log::log_store::VoteWrite;
use crate::raft::replica::Replica;
use crate::raft::{Types, Vote};

/// Support that ends at a known time, unless something renews it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Support {
    pub until: Instant,
    /// Why it ends then.
    pub reason: LeaderLossReason,
    /// The supported member.
    pub of: Option<LeaderId>,
    /// Whether that member has won its election.
    pub is_elected: bool,
}

impl Support {
    pub fn has_ended(&self) -> bool {
        self.until <= Instant::now()
    }
}

impl Replica {
    pub(super) fn support(&self) -> Support {
        let timing = self.timing();
        let now = Instant::now();
        let Some(write) = self.log().vote_write() else {
            return self.support_after_start();
        };
        let of = write.vote.leader_id;
        let (until, reason) = match write.synced {
            // openraft does nothing else until the vote is on disk.
            None => (now + timing.heartbeat, LeaderLossReason::Silent),
            Some((at, _)) if write.vote.committed => self.support_for_leader(of, at + timing.election),
            Some((at, took)) => (
                at + self.candidate_timeout(&write, took),
                LeaderLossReason::Silent,
            ),
        };
        Support {
            until,
            reason,
            of: Some(of),
            is_elected: write.vote.committed,
        }
    }

    /// The vote has not changed since the start. If there is a leader, its next heartbeat arrives soon.
    fn support_after_start(&self) -> Support {
        let me = self.identity().member_id();
        let started_at = self.inner.leadership.started_at;
        let leader = self.leader_id();
        let (until, reason) = match leader {
            Some(leader) if leader.node_id == me => self.support_for_leader(leader, started_at),
            Some(leader) => self.support_for_leader(leader, started_at + 2 * self.timing().heartbeat),
            None => (started_at, LeaderLossReason::Silent),
        };
        Support {
            until,
            reason,
            of: leader,
            is_elected: leader.is_some(),
        }
    }

    /// When support for `leader` ends, and why. Silence alone does not end it before `at_least`.
    pub(super) fn support_for_leader(
        &self,
        leader: LeaderId,
        at_least: Instant,
    ) -> (Instant, LeaderLossReason) {
        let timing = self.timing();
        let health = self.health();
        let is_me = leader.node_id == self.identity().member_id();
        let contact = if is_me {
            self.last_quorum_ack()
        } else {
            self.last_contact_from(leader)
        };
        let silent_at = [
            contact.map(|at| at + timing.election),
            health.resumed_at().map(|at| at + 2 * timing.heartbeat),
        ];
        let silent_at = silent_at.into_iter().flatten().fold(at_least, Instant::max);
        let unhealthy = self
            .unhealthy_leader()
            .filter(|unhealthy| unhealthy.leader == leader && !is_me);
        // A report may be a little older than a heartbeat that arrived before it.
        let is_later = |at: &Instant| contact.is_some_and(|contact| *at > contact + 2 * timing.heartbeat);
        let early_ends = [
            (health.crashed_at(leader.node_id), LeaderLossReason::Crashed),
            (
                unhealthy.map(|unhealthy| unhealthy.deposed_at),
                LeaderLossReason::Unfit,
            ),
            (
                health.denied_leading_at(leader.node_id).filter(is_later),
                LeaderLossReason::Superseded,
            ),
        ];
        let early_ends = early_ends
            .into_iter()
            .filter_map(|(at, reason)| Some((at?, reason)));
        let first = early_ends.min_by_key(|(at, _)| *at);
        first
            .filter(|(at, _)| *at < silent_at)
            .unwrap_or((silent_at, LeaderLossReason::Silent))
    }

    /// How long a candidate gets to win after the vote for it is on disk. It needs further syncs, which
    /// probably take as long as this one did, and round trips to connect. The time doubles with each failed
    /// election.
    fn candidate_timeout(&self, write: &VoteWrite, sync_time: Duration) -> Duration {
        let timing = self.timing();
        let candidate = write.vote.leader_id;
        let base = if *self.inner.leadership.successor.borrow() == Some(candidate) {
            // The leader has chosen it, even if the others would be quicker.
            timing.election
        } else {
            let doubled = timing.heartbeat * 2u32.pow(write.elections.saturating_sub(1).min(8));
            doubled.min(timing.election)
        };
        base + 3 * sync_time + 4 * self.health().round_trip(candidate.node_id)
    }

    /// Handles a pre-vote request. It changes nothing, so it does not wait for openraft or the disk.
    pub(in crate::raft) fn handle_pre_vote(
        &self,
        request: &VoteRequest<Types>,
    ) -> Result<VoteResponse<Types>, Status> {
        let mut response = self.vote_refusal()?;
        response.vote_granted = self.support().has_ended()
            && request.last_log_id >= response.last_log_id
            && request.vote >= response.vote;
        Ok(response)
    }

    /// Handles a vote request.
    pub(in crate::raft) async fn handle_vote(
        &self,
        request: &VoteRequest<Types>,
    ) -> Result<VoteResponse<Types>, Status> {
        let support = self.support();
        if support.is_elected && !support.has_ended() && !request.leadership_transfer {
            return self.vote_refusal();
        }
        if request.leadership_transfer {
            self.inner
                .leadership
                .successor
                .send_replace(Some(request.vote.leader_id));
        }
        let response = self.vote_despite_lease(request.clone()).await?;
        if response.vote_granted {
            self.log().assert_durable(&request.vote);
        }
        Ok(response)
    }

    /// Passes a request to openraft, which checks the term and the log. Its own leader lease is skipped, as
    /// for a transfer, since [`Support`] replaces it.
    pub(super) async fn vote_despite_lease(
        &self,
        mut request: VoteRequest<Types>,
    ) -> Result<VoteResponse<Types>, Status> {
        request.leadership_transfer = true;
        let response = self.raft().vote(request).await;
        response.map_err(|error| Status::unavailable(format!("this member is stopping: {error}")))
    }

    /// A refusal with this member's vote and last log id.
    pub(super) fn vote_refusal(&self) -> Result<VoteResponse<Types>, Status> {
        let vote = self.vote()?.unwrap_or(Vote::new(0, 0));
        Ok(VoteResponse::new(vote, self.log().last_log_id()?, false))
    }
}
