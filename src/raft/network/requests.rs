//! Requests to a peer that need nothing from this member's Raft, such as fences, statuses and activity.

use std::time::Duration;

use pontoon_proto::pb::pontoon::peer;
use tonic::Status;

use super::{ChannelKind, Peers, with_timeout};
use crate::raft::entry::{LeaderId, from_wire_log_id};
use crate::raft::{LogId, Node};

impl Peers {
    /// Requests the identity of whichever member is at `url`.
    pub async fn identify(&self, url: &str, limit: Duration) -> Result<peer::IdentifyReply, Status> {
        let request = peer::IdentifyRequest {
            cluster_id: self.identity().cluster_id(),
            ..Default::default()
        };
        let mut client = self.client_at(url, ChannelKind::Control)?;
        with_timeout(limit, client.identify(request)).await
    }

    /// Like [`Peers::identify`], with the given request and without the cluster key. Any process may respond.
    pub async fn identify_publicly(
        &self,
        url: &str,
        request: peer::IdentifyRequest,
        limit: Duration,
    ) -> Result<peer::IdentifyReply, Status> {
        let mut client = self.client_at(url, ChannelKind::Public)?;
        with_timeout(limit, client.identify(request)).await
    }

    /// Requests a fence for a stream to `leader`. Returns the last entry that may have a command of that
    /// stream.
    pub async fn request_fence(
        &self,
        leader: LeaderId,
        node: &Node,
        stream: peer::ForwardStreamId,
    ) -> Result<LogId, Status> {
        let request = peer::FenceRequest {
            target: Some(self.target(leader.node_id)),
            term: leader.term,
            stream: Some(stream),
        };
        let mut client = self.client(leader.node_id, node, ChannelKind::Forward)?;
        let reply = with_timeout(self.timing.stream_idle(), client.fence(request)).await?;
        let last = reply.last.map(from_wire_log_id);
        last.ok_or_else(|| Status::internal("fence reply without a log id"))
    }

    /// Requests another member's status, and its journal records after number `after` of run `run`.
    pub async fn request_member_status(
        &self,
        id: u64,
        node: &Node,
        run: u64,
        after: u64,
        limit: Duration,
    ) -> Result<peer::LookReply, Status> {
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
    ) -> Result<peer::ActivityReply, Status> {
        let target = Some(self.target(id));
        let request = peer::ActivityRequest { target, max_age_ms };
        let mut client = self.client(id, node, ChannelKind::Status)?;
        with_timeout(limit, client.activity(request)).await
    }
}
