//! Vote requests, and their results for the journal.
//!
//! A vote response does not include the reason for a rejection. The reason is derived from the voter's vote
//! and log, in the order of openraft's checks: a later term or another vote; a longer log; recent contact
//! with a leader.

use std::time::Duration;

use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use pontoon_proto::pb::pontoon::peer;
use pontoon_transport::root_cause::root_cause;
use tokio::time::Instant;
use tonic::Status;

use super::{ChannelKind, Peers, wire_vote, with_timeout};
use crate::journal::event::{VoteOutcome, VoteRefusal};
use crate::journal::{Event, Id};
use crate::raft::entry::{from_wire_log_id, to_wire_log_id, to_wire_vote};
use crate::raft::log::log_store::LogStore;
use crate::raft::{Node, Types};

impl Peers {
    /// Sends a vote or pre-vote request to member `id`, and journals the result.
    pub async fn request_vote(
        &self,
        id: u64,
        node: &Node,
        request: &VoteRequest<Types>,
        own_log: &LogStore,
        pre: bool,
        limit: Duration,
    ) -> Result<VoteResponse<Types>, Status> {
        let (journal, term) = (&self.journal, request.vote.leader_id.term);
        self.vote_events.record(journal, Event::Campaign { term, pre });
        let began = Instant::now();
        let message = peer::VoteRequest {
            target: Some(self.target(id)),
            vote: Some(to_wire_vote(&request.vote)),
            last: request.last_log_id.as_ref().map(to_wire_log_id),
            pre_vote: pre,
            leadership_transfer: request.leadership_transfer_from.is_some(),
        };
        let exchange = async {
            let mut client = self.client(id, node, ChannelKind::Control)?;
            let reply = with_timeout(limit, client.vote(message)).await?;
            self.record_position(id, reply.position);
            let last = reply.last.map(from_wire_log_id);
            // The leader will count these entries as replicated without a request, so they must be on the
            // voter's disk.
            if let Some(last) = last.filter(|_| reply.last_is_durable) {
                self.voter_logs.record(id, request.vote.leader_id, last, own_log);
            }
            Ok(VoteResponse::new(wire_vote(reply.vote)?, last, reply.granted))
        };
        let response = exchange.await;
        let (answer, refusal, why) = match &response {
            Ok(response) if response.vote_granted => (VoteOutcome::Granted, None, None),
            Ok(response) => (VoteOutcome::Refused, Some(refusal(request, response)), None),
            Err(status) => (VoteOutcome::None, None, Some(root_cause(status))),
        };
        let (voter, took_ms) = (Id(id), began.elapsed().as_millis() as u64);
        let event = Event::Vote {
            voter,
            term,
            pre,
            answer,
            refusal,
            why,
            took_ms,
        };
        self.vote_events.record(journal, event);
        response
    }

    /// Sends a leadership transfer to member `id`. The target responds when it starts its election.
    pub async fn request_campaign(
        &self,
        id: u64,
        node: &Node,
        request: &TransferLeaderRequest<Types>,
        limit: Duration,
    ) -> Result<(), Status> {
        let message = peer::TransferLeaderRequest {
            target: Some(self.target(id)),
            from: Some(to_wire_vote(request.from_leader())),
            to: *request.to_node_id(),
            last: request.last_log_id().map(to_wire_log_id),
        };
        let mut client = self.client(id, node, ChannelKind::Control)?;
        let reply = with_timeout(limit, client.transfer_leader(message)).await?;
        if reply.refused.is_empty() {
            Ok(())
        } else {
            Err(Status::failed_precondition(reply.refused))
        }
    }

    /// Journals this member's response to a candidate.
    pub fn record_vote_response(
        &self,
        request: &VoteRequest<Types>,
        pre: bool,
        response: &VoteResponse<Types>,
    ) {
        let event = Event::Asked {
            candidate: Id(request.vote.leader_id.node_id),
            term: request.vote.leader_id.term,
            pre,
            granted: response.vote_granted,
            refusal: (!response.vote_granted).then(|| refusal(request, response)),
        };
        self.vote_events.record(&self.journal, event);
    }
}

/// Derives the reason for a rejected vote.
fn refusal(request: &VoteRequest<Types>, response: &VoteResponse<Types>) -> VoteRefusal {
    let requested = &request.vote.leader_id;
    let held = &response.vote.leader_id;
    if held.term > requested.term {
        return VoteRefusal::LaterTerm {
            voter_term: held.term,
        };
    }
    if held.term == requested.term && held.node_id != requested.node_id {
        return VoteRefusal::Voted {
            voted_for: Id(held.node_id),
        };
    }
    if response.last_log_id > request.last_log_id {
        let index = |last: &Option<crate::raft::LogId>| last.as_ref().map_or(0, |last| last.index);
        return VoteRefusal::LongerLog {
            voter_last: index(&response.last_log_id),
            candidate_last: index(&request.last_log_id),
        };
    }
    VoteRefusal::HasLeader
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Vote;
    use crate::raft::entry::new_log_id;

    fn request(term: u64, by: u64, last: u64) -> VoteRequest<Types> {
        VoteRequest::new(Vote::new(term, by), Some(new_log_id(1, 1, last)))
    }

    fn refused(term: u64, held: u64, last: u64) -> VoteResponse<Types> {
        VoteResponse::new(Vote::new(term, held), Some(new_log_id(1, 1, last)), false)
    }

    #[test]
    fn refusal_reason_is_derived_from_the_response() {
        let requested = request(7, 2, 9);
        let why = |response| refusal(&requested, &response);
        assert_eq!(why(refused(8, 3, 9)), VoteRefusal::LaterTerm { voter_term: 8 });
        assert_eq!(why(refused(7, 3, 9)), VoteRefusal::Voted { voted_for: Id(3) });
        assert_eq!(
            why(refused(6, 1, 12)),
            VoteRefusal::LongerLog {
                voter_last: 12,
                candidate_last: 9
            }
        );
        assert_eq!(why(refused(6, 1, 9)), VoteRefusal::HasLeader);
    }
}
