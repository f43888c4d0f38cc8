//! Requests to other members besides Raft's own: proposals, read indexes, lease times, membership changes.

use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use pontoon_proto::pb::pontoon::peer;
use pontoon_transport::peer_channel::is_connect_error;
use tokio::time::Instant;
use tonic::Streaming;

use super::{ProposeError, Replica};
use crate::raft::entry::{LeaderId, from_wire_log_id, to_wire_vote};
use crate::raft::network::{ChannelKind, append_coalescing, with_timeout};
use crate::raft::proposals::forward_codec::ForwardResult;
use crate::raft::proposals::forwarded::ProposalOutcome;
use crate::raft::{LogId, Node};

impl Replica {
    /// Forwards batches of commands to the leader. Each batch names the term in which it may be proposed. The
    /// responses come in the order of the batches; an error applies to all batches without a response.
    pub async fn forward(
        &self,
        leader: LeaderId,
        node: &Node,
        batches: impl Stream<Item = peer::ForwardRequest> + Send + 'static,
    ) -> Result<ForwardResponses, ProposeError> {
        let client = self.peers().client(leader.node_id, node, ChannelKind::Forward);
        let mut client = client.map_err(|status| ProposeError::NotProposed(status.to_string()))?;
        let replies = client.forward(batches).await.map_err(request_error)?.into_inner();
        let replica = self.clone();
        Ok(ForwardResponses { replica, replies })
    }

    /// Forwards one command on a stream of its own, and returns the leader's response.
    pub async fn forward_one(&self, command: Bytes) -> ProposalOutcome {
        let no_leader = || ProposeError::NotProposed("no leader is known".to_string());
        let (leader, node) = self.leader_and_term().ok_or_else(no_leader)?;
        let batch = peer::ForwardRequest {
            target: Some(self.peers().target(leader.node_id)),
            term: leader.term,
            commands: vec![command],
            marks_large: true,
            ..peer::ForwardRequest::default()
        };
        let mut responses = self.forward(leader, &node, tokio_stream::once(batch)).await?;
        let empty = || ProposeError::Unknown("the leader's response is empty".to_string());
        responses.next().await?.pop().ok_or_else(empty)?
    }

    /// Forwards a membership change to the leader.
    pub async fn forward_membership_change(
        &self,
        leader: u64,
        node: &Node,
        change: peer::change_members_request::Change,
        limit: Duration,
    ) -> Result<peer::ChangeMembersReply, ProposeError> {
        let request = peer::ChangeMembersRequest {
            target: Some(self.peers().target(leader)),
            change: Some(change),
        };
        let sent = async {
            let mut client = self.peers().client(leader, node, ChannelKind::Forward)?;
            with_timeout(limit, client.change_members(request)).await
        };
        sent.await.map_err(request_error)
    }

    /// Requests the read index for a linearizable read from the leader.
    pub async fn request_read_index(
        &self,
        leader: u64,
        node: &Node,
        limit: Duration,
    ) -> Result<u64, tonic::Status> {
        use peer::read_index_reply::Result as Wire;
        let applied = *self.inner.handles.applied.borrow();
        // `applied` is read before the request is sent. A later value could exceed a correct read index, and
        // would look like a rollback of the voters.
        let request = peer::ReadIndexRequest {
            target: Some(self.peers().target(leader)),
            asker: self.identity().member_id(),
            vote: self.log().vote()?.as_ref().map(to_wire_vote),
        };
        let mut client = self.peers().client(leader, node, ChannelKind::Control)?;
        match with_timeout(limit, client.read_index(request)).await?.result {
            Some(Wire::Index(log_id)) => {
                let log_id = from_wire_log_id(log_id);
                self.rollback().check_read_index(leader, log_id.index, applied)?;
                self.advance_commit_index(Some(log_id));
                Ok(log_id.index)
            }
            Some(Wire::Refused(why)) => Err(tonic::Status::failed_precondition(why)),
            None => Err(tonic::Status::internal("read index reply without a result")),
        }
    }

    /// Advances the commit index to an entry that a leader's response reported as committed.
    fn advance_commit_index(&self, committed: Option<LogId>) {
        let applied = *self.inner.handles.applied.borrow();
        if let Some(committed) = committed.filter(|committed| committed.index > applied) {
            append_coalescing::advance_commit_index(self.raft(), committed);
        }
    }

    /// Requests lease times from the leader. This member's vote saves the leader a round trip, but supports a
    /// renewal for only an election timeout. After a slower reply, the request is repeated without the vote.
    pub async fn request_lease_clock(
        &self,
        leader: u64,
        node: &Node,
        request: peer::LeaseClockRequest,
        limit: Duration,
    ) -> Result<peer::LeaseClockReply, tonic::Status> {
        let began = Instant::now();
        // Only a voter's vote counts toward the leader's quorum.
        let vote = self.log().vote()?.filter(|_| self.view().is_voter());
        let mut request = peer::LeaseClockRequest {
            target: Some(self.peers().target(leader)),
            vote: vote.as_ref().map(to_wire_vote),
            ..request
        };
        let mut client = self.peers().client(leader, node, ChannelKind::Forward)?;
        let reply = with_timeout(limit, client.lease_clock(request.clone())).await?;
        if request.vote.is_none() || began.elapsed() < self.timing().election {
            return Ok(reply);
        }
        request.vote = None;
        with_timeout(limit, client.lease_clock(request)).await
    }
}

/// The leader's responses to forwarded batches.
pub struct ForwardResponses {
    replica: Replica,
    replies: Streaming<peer::ForwardReply>,
}

impl ForwardResponses {
    /// The result of each command of the next batch.
    pub async fn next(&mut self) -> Result<Vec<ProposalOutcome>, ProposeError> {
        let reply = self.replies.message().await.map_err(request_error)?;
        let ended = || ProposeError::Unknown("the leader closed the stream".to_string());
        let reply = reply.ok_or_else(ended)?;
        self.replica
            .advance_commit_index(reply.committed.map(from_wire_log_id));
        Ok(reply.results.into_iter().map(ForwardResult::from_wire).collect())
    }
}

/// A request without a response may have been executed, unless no connection was made, or the peer refused it
/// as meant for another member.
fn request_error(status: tonic::Status) -> ProposeError {
    if status.code() == tonic::Code::FailedPrecondition || is_connect_error(&status) {
        ProposeError::NotProposed(status.to_string())
    } else {
        ProposeError::Unknown(status.to_string())
    }
}
