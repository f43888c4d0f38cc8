//! Vote requests. The [leadership state machine](crate::raft::leadership) decides whether this member still
//! supports its leader, and openraft checks the term and the log.

use openraft::raft::{VoteRequest, VoteResponse};
use tokio::time::Instant;
use tonic::Status;

use super::Replica;
use crate::raft::entry::LeaderId;
use crate::raft::fatal_error::stopping;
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
    /// Handles a vote request of any kind.
    pub(in crate::raft) async fn handle_vote(
        &self,
        request: &VoteRequest<Types>,
        kind: VoteKind,
    ) -> Result<VoteResponse<Types>, Status> {
        // The machine's last observation may be a whole poll interval old.
        self.health().handle(Event::Observed(Box::new(self.observe())));
        let (now, candidate) = (Instant::now(), request.vote.leader_id);
        let refusal = self.vote_refusal()?;
        match kind {
            VoteKind::PreVote => return Ok(self.handle_pre_vote(request, refusal, now)),
            // A member that supports its leader ignores candidates, so that one which has lost only its own
            // connection cannot depose the leader (Raft paper, section 6).
            VoteKind::Election => {
                if self.health().read(|it| it.refuses_vote(now, candidate.term)) {
                    return Ok(refusal);
                }
            }
            // The leader has requested this election, so support for it is no reason to refuse (Raft
            // dissertation, section 4.2.3). The machine still tracks whether the target can win.
            VoteKind::Transfer => {
                let stage = if request.last_log_id < refusal.last_log_id {
                    TransferStage::Outdated
                } else {
                    TransferStage::VoteRequested
                };
                self.health().handle(Event::Transfer(candidate, stage));
            }
        }
        // openraft enforces the safety rules: one vote per term, and only for a log that is at least as recent
        // (Raft paper, sections 5.2 and 5.4.1).
        let response = vote_despite_lease(self.raft(), request.clone()).await?;
        if response.vote_granted {
            self.log().assert_durable(&request.vote);
        }
        Ok(response)
    }

    /// Predicts the result of a real request (Raft dissertation, section 9.6). That changes no vote, so it
    /// waits for neither openraft nor the disk.
    fn handle_pre_vote(
        &self,
        request: &VoteRequest<Types>,
        mut response: VoteResponse<Types>,
        now: Instant,
    ) -> VoteResponse<Types> {
        let has_given_up = self.health().read(|machine| machine.support(now)).until <= now;
        let is_up_to_date = request.last_log_id >= response.last_log_id && request.vote >= response.vote;
        response.vote_granted = has_given_up && is_up_to_date;
        if response.vote_granted {
            // The candidate will raise its term now, so this member must not refuse the real request.
            let granted = Event::PreVoteGranted(request.vote.leader_id, request.last_log_id);
            self.health().handle(granted);
        }
        response
    }

    /// Sends a pre-vote request for the next term. Returns `None` if it fails.
    pub(super) async fn request_pre_vote(&self, voter: u64) -> Option<VoteResponse<Types>> {
        let own = self.vote_refusal().ok()?;
        let vote = Vote::new(own.vote.leader_id.term + 1, self.identity().member_id());
        let request = VoteRequest::new(vote, own.last_log_id);
        let node = self.view().node(voter)?;
        let limit = self.timing().patience();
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
        let vote = self.log().vote()?.unwrap_or(Vote::new(0, 0));
        Ok(VoteResponse::new(vote, self.log().last_log_id()?, false))
    }
}

/// Passes a request to openraft. Its leader lease is skipped, as for a transfer from the current leader.
pub(in crate::raft) async fn vote_despite_lease(
    raft: &Raft,
    mut request: VoteRequest<Types>,
) -> Result<VoteResponse<Types>, Status> {
    // The vote must equal the one in openraft's memory. A restarted leader has a different one in its log.
    let own = raft.with_raft_state(|state| *state.vote_ref()).await;
    let mut own = own.map_err(stopping)?;
    loop {
        request.leadership_transfer_from = Some(own);
        let response = raft.vote(request.clone()).await.map_err(stopping)?;
        if response.vote_granted || response.vote == own {
            return Ok(response);
        }
        // The vote has changed since it was read, so the lease may have caused the refusal.
        own = response.vote;
    }
}
