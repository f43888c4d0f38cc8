//! Vote requests. The [leadership state machine](crate::raft::leadership) decides whether this member still
//! supports its leader, and openraft checks the term and the log.

use std::fmt::Display;

use openraft::raft::{VoteRequest, VoteResponse};
use tokio::time::Instant;
use tonic::Status;

use super::Replica;
use crate::raft::entry::LeaderId;
use crate::raft::leadership::{Event, TransferStage};
use crate::raft::{Raft, Types, Vote};

/// The purpose of a vote request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::raft) enum VoteKind {
    PreVote,
    Election,
    /// An election that the leader has requested.
    Transfer,
}

impl Replica {
    /// Handles a vote request. A pre-vote does not change the vote, so it waits for neither openraft nor the
    /// disk.
    pub(in crate::raft) async fn handle_vote(
        &self,
        request: &VoteRequest<Types>,
        kind: VoteKind,
    ) -> Result<VoteResponse<Types>, Status> {
        self.health().handle(Event::Observed(Box::new(self.observe())));
        let (now, term) = (Instant::now(), request.vote.leader_id.term);
        let mut response = self.vote_refusal()?;
        if kind == VoteKind::PreVote {
            let support = self.health().read(|machine| machine.support(now));
            response.vote_granted = support.until <= now
                && request.last_log_id >= response.last_log_id
                && request.vote >= response.vote;
            if response.vote_granted {
                let granted = Event::PreVoteGranted(request.vote.leader_id, request.last_log_id);
                self.health().handle(granted);
            }
            return Ok(response);
        }
        if kind == VoteKind::Transfer {
            let stage = if request.last_log_id < response.last_log_id {
                TransferStage::Outdated
            } else {
                TransferStage::VoteRequested
            };
            self.health()
                .handle(Event::Transfer(request.vote.leader_id, stage));
        } else if self.health().read(|machine| machine.refuses_vote(now, term)) {
            return Ok(response);
        }
        let response = vote_despite_lease(self.raft(), request.clone()).await?;
        if response.vote_granted {
            self.log().assert_durable(&request.vote);
        }
        Ok(response)
    }

    /// Sends a pre-vote request for the next term. Returns `None` if it fails.
    pub(super) async fn request_pre_vote(&self, voter: u64) -> Option<VoteResponse<Types>> {
        let own = self.vote_refusal().ok()?;
        let vote = Vote::new(own.vote.leader_id.term + 1, self.identity().member_id());
        let request = VoteRequest::new(vote, own.last_log_id);
        let (node, limit) = (self.view().node(voter)?, self.timing().patience());
        let response = self
            .peers()
            .request_vote(voter, &node, &request, self.log(), true, limit);
        response.await.ok()
    }

    /// Saves a vote for `candidate` but grants it nothing: the response is dropped, and openraft compares the
    /// logs before the votes if the candidate's own request arrives.
    pub(super) async fn adopt_vote(self, candidate: LeaderId) {
        let Ok(own) = self.vote_refusal() else { return };
        let request = VoteRequest::new(Vote::new(candidate.term, candidate.node_id), own.last_log_id);
        // If it fails, the next pre-vote brings the vote again.
        let _ = vote_despite_lease(self.raft(), request).await;
    }

    /// A refusal with this member's vote and last log id.
    fn vote_refusal(&self) -> Result<VoteResponse<Types>, Status> {
        let vote = self.vote()?.unwrap_or(Vote::new(0, 0));
        Ok(VoteResponse::new(vote, self.log().last_log_id()?, false))
    }
}

/// Passes a request to openraft. Its leader lease is skipped, as for a transfer from the current leader.
pub(in crate::raft) async fn vote_despite_lease(
    raft: &Raft,
    mut request: VoteRequest<Types>,
) -> Result<VoteResponse<Types>, Status> {
    let stopping = |error: &dyn Display| Status::unavailable(format!("this member is stopping: {error}"));
    // The vote must equal the one in openraft's memory. A restarted leader has a different one in its log.
    let own = raft.with_raft_state(|state| *state.vote_ref()).await;
    let mut own = own.map_err(|error| stopping(&error))?;
    loop {
        request.leadership_transfer_from = Some(own);
        let response = raft
            .vote(request.clone())
            .await
            .map_err(|error| stopping(&error))?;
        if response.vote_granted || response.vote == own {
            return Ok(response);
        }
        own = response.vote;
    }
}
