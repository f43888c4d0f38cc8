//! The `Repair` service, through which members exchange copies of single versions and log entries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pontoon_proto::pb::pontoon::peer;
use pontoon_proto::pb::pontoon::peer::repair_server::{self, RepairServer};
use pontoon_store::state::repair::{Span, decode_copies, encode_copies};
use pontoon_store::state::{Revision, Version};
use pontoon_store::threads;
use tonic::{Request, Response, Status};

use crate::raft::LogId;
use crate::raft::entry::{from_wire_log_id, to_wire_log_id};
use crate::raft::identity::Identity;
use crate::raft::network::peer_metrics::ReceivedAt;
use crate::raft::network::{Peers, unless_stalled};

/// How long a request waits for the next part of its response.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Further spans of a request are ignored.
pub(super) const MAX_SPANS: usize = 1024;

/// A running member, or one that is being repaired. The methods may block on the disk.
pub trait CopySource: Send + Sync {
    fn versions(&self, spans: &[Span]) -> Result<Vec<Version>, Status>;

    /// See [`entries_before`](crate::raft::log::damaged::entries_before).
    fn entries(&self, from: u64, before: LogId) -> Result<Vec<Bytes>, Status>;
}

pub(super) fn unreadable(error: impl ToString) -> Status {
    Status::data_loss(error.to_string())
}

pub struct RepairService {
    identity: Arc<Identity>,
    source: Arc<dyn CopySource>,
}

impl RepairService {
    pub fn server(identity: Arc<Identity>, source: impl CopySource + 'static) -> RepairServer<RepairService> {
        let source = Arc::new(source);
        RepairServer::new(RepairService { identity, source })
    }

    async fn read<T: Send + 'static>(
        &self,
        cluster_id: u64,
        read: impl FnOnce(&dyn CopySource) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        if cluster_id == 0 || cluster_id != self.identity.cluster_id() {
            return Err(Status::failed_precondition("it belongs to another cluster"));
        }
        let source = self.source.clone();
        let read = threads::spawn_blocking(move || read(&*source)).await;
        read.map_err(|_| Status::unavailable("it is shutting down"))?
    }
}

#[tonic::async_trait]
impl repair_server::Repair for RepairService {
    async fn fetch_versions(
        &self,
        request: Request<peer::FetchVersionsRequest>,
    ) -> Result<Response<peer::FetchVersionsReply>, Status> {
        let request = request.into_inner();
        let spans: Vec<Span> = request.spans.iter().take(MAX_SPANS).map(from_wire_span).collect();
        let block = self.read(request.cluster_id, move |source| {
            Ok(encode_copies(&source.versions(&spans)?))
        });
        Ok(Response::new(peer::FetchVersionsReply { block: block.await? }))
    }

    async fn fetch_entries(
        &self,
        request: Request<peer::FetchEntriesRequest>,
    ) -> Result<Response<peer::FetchEntriesReply>, Status> {
        let request = request.into_inner();
        let before = from_wire_log_id(request.before.unwrap_or_default());
        let entries = self.read(request.cluster_id, move |source| {
            source.entries(request.from, before)
        });
        Ok(Response::new(peer::FetchEntriesReply {
            member_id: self.identity.member_id(),
            entries: entries.await?,
        }))
    }
}

pub(super) async fn fetch_versions(peers: &Peers, url: &str, spans: &[Span]) -> Result<Vec<Version>, Status> {
    let request = peer::FetchVersionsRequest {
        cluster_id: peers.identity().cluster_id(),
        spans: spans.iter().map(to_wire_span).collect(),
    };
    let received_at = ReceivedAt::default();
    let mut client = peers.repair_client_at(url, received_at.clone())?;
    let reply = unless_stalled(
        STALL_TIMEOUT,
        || *received_at.lock(),
        client.fetch_versions(request),
    )
    .await?;
    decode_copies(reply.into_inner().block).map_err(unreadable)
}

pub(super) async fn fetch_entries(
    peers: &Peers,
    url: &str,
    from: u64,
    before: LogId,
) -> Result<peer::FetchEntriesReply, Status> {
    let request = peer::FetchEntriesRequest {
        cluster_id: peers.identity().cluster_id(),
        from,
        before: Some(to_wire_log_id(&before)),
    };
    let received_at = ReceivedAt::default();
    let mut client = peers.repair_client_at(url, received_at.clone())?;
    let reply = unless_stalled(
        STALL_TIMEOUT,
        || *received_at.lock(),
        client.fetch_entries(request),
    )
    .await?;
    Ok(reply.into_inner())
}

fn to_wire_span(span: &Span) -> peer::RevisionSpan {
    peer::RevisionSpan {
        first_main: span.start().main,
        first_sub: span.start().sub,
        last_main: span.end().main,
        last_sub: span.end().sub,
    }
}

fn from_wire_span(span: &peer::RevisionSpan) -> Span {
    let revision = |main, sub| Revision { main, sub };
    revision(span.first_main, span.first_sub)..=revision(span.last_main, span.last_sub)
}
