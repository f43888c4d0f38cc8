//! Requests to a peer that need nothing from this member's Raft: fences, statuses and activity.

use std::time::Duration;

use pontoon_proto::pb::pontoon::peer;

use super::{ChannelKind, Peers, with_timeout};
use crate::raft::entry::{LeaderId, from_wire_log_id};
use crate::raft::{LogId, Node};

impl Peers {
    /// Requests a fence for a stream to `leader`. Returns the last entry that may have a command of that
    /// stream.
    pub async fn request_fence(
        &self,
        leader: LeaderId,
        node: &Node,
        stream: peer::ForwardStreamId,
    ) -> Result<LogId, tonic::Status> {
        let request = peer::FenceRequest {
            target: Some(self.target(leader.node_id)),
            term: leader.term,
            stream: Some(stream),
        };
        let mut client = self.client(leader.node_id, node, ChannelKind::Forward)?;
        let reply = with_timeout(self.timing.stream_idle(), client.fence(request)).await?;
        let last = reply.last.map(from_wire_log_id);
        last.ok_or_else(|| tonic::Status::internal("fence reply without a log id"))
    }

    /// Requests another member's status, and its journal records after number `after` of run `run`.
    pub async fn request_member_status(
        &self,
        id: u64,
        node: &Node,
        run: u64,
        after: u64,
        limit: Duration,
    ) -> Result<peer::LookReply, tonic::Status> {
        let request = peer::LookRequest {
            target: Some(self.target(id)),
            run,
            after,
        };
        let mut client = self.client(id, node, ChannelKind::Status)?;
        with_timeout(limit, client.look(request)).await
    }

    /// Requests a member's heaviest clients, and its samples for charts.
    pub async fn request_activity(
        &self,
        id: u64,
        node: &Node,
        max_age_ms: u64,
        limit: Duration,
    ) -> Result<peer::ActivityReply, tonic::Status> {
        let target = Some(self.target(id));
        let mut client = self.client(id, node, ChannelKind::Status)?;
        with_timeout(
            limit,
            client.activity(peer::ActivityRequest { target, max_age_ms }),
        )
        .await
    }
}
