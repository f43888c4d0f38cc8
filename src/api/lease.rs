//! The Lease service. Leases are granted and revoked through Raft. The leader handles renewals without a log
//! entry.

use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::lease_server::Lease as Service;
use pontoon_proto::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use pontoon_transport::connection_task::spawn_inline;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::message_size_error::rewrite_limit_status;
use super::{Api, credentials, header, status};
use crate::server::Server;
use crate::server::credentials::Credentials;
use crate::server::lessor::renewal_backlog::{MAX_CONCURRENT_RENEWALS, RenewalBacklog};

/// Queued renewals per stream, at 8 bytes each. Further requests wait in the connection.
const MAX_QUEUED_RENEWALS: usize = 1 << 20;

/// Reads requests as they arrive, even while the client does not read its responses. They cannot wait in the
/// connection, which h2 closes if it has many small unread frames.
fn read_ahead(
    mut requests: Streaming<LeaseKeepAliveRequest>,
    backlog: Arc<RenewalBacklog>,
) -> impl Stream<Item = Result<LeaseKeepAliveRequest, Status>> {
    let (ids, queued) = mpsc::channel(MAX_QUEUED_RENEWALS);
    let (error_tx, error) = oneshot::channel();
    spawn_inline(async move {
        let read = async {
            let mut count = 0;
            while let Some(request) = requests.message().await? {
                // Megabytes of them may be buffered, and other connections share this thread.
                count = (count + 1) % MAX_CONCURRENT_RENEWALS;
                if count == 0 {
                    tokio::task::yield_now().await;
                }
                backlog.add().await;
                if ids.send(request.id).await.is_err() {
                    break;
                }
            }
            Ok::<(), Status>(())
        };
        tokio::select! {
            biased;
            () = ids.closed() => {}
            ended = read => drop(error_tx.send(ended.err())),
        }
    });
    let error = futures::stream::once(error).filter_map(|error| async { error.ok()?.map(Err) });
    ReceiverStream::new(queued)
        .map(|id| Ok(LeaseKeepAliveRequest { id }))
        .chain(error)
}

/// Renews one lease. The header has the revision from before the renewal, as in etcd.
async fn renew(
    server: &Server,
    creds: &Credentials,
    request: LeaseKeepAliveRequest,
) -> Result<LeaseKeepAliveResponse, Status> {
    let header = Some(header(server, server.reader().revision()));
    let ttl = server.keep_lease_alive(creds, request.id).await.map_err(status)?;
    Ok(LeaseKeepAliveResponse {
        header,
        id: request.id,
        ttl,
    })
}

/// One response for each request, in order, until the requests end or one fails.
fn keep_alive_responses(
    server: Server,
    creds: Credentials,
    requests: Streaming<LeaseKeepAliveRequest>,
) -> impl Stream<Item = Result<LeaseKeepAliveResponse, Status>> {
    let backlog = Arc::new(RenewalBacklog::new(creds.ticket.account()));
    let caller = Arc::new((server.clone(), creds));
    let responses = read_ahead(requests, backlog.clone()).map(move |request| {
        let caller = caller.clone();
        async move { renew(&caller.0, &caller.1, request.map_err(rewrite_limit_status)?).await }
    });
    let responses = responses.buffered(MAX_CONCURRENT_RENEWALS);
    let responses = Box::pin(responses.inspect_ok(move |_| backlog.remove()));
    let stopping = Box::pin(async move { server.wait_stopping().await });
    futures::stream::unfold(Some((stopping, responses)), |open| async {
        let (mut stopping, mut responses) = open?;
        let response = tokio::select! {
            response = responses.next() => response?,
            () = &mut stopping => Err(status(Error::Stopped)),
        };
        let open = response.is_ok().then_some((stopping, responses));
        Some((response, open))
    })
}

#[tonic::async_trait]
impl Service for Api {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let creds = credentials(&request);
        let request = request.into_inner();
        let granted = self.server.grant_lease(&creds, request.id, request.ttl).await;
        let mut response = granted.map_err(status)?;
        response.header = self.complete(response.header);
        Ok(Response::new(response))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let creds = credentials(&request);
        let revoked = self.server.revoke_lease(&creds, request.into_inner().id).await;
        let mut response = revoked.map_err(status)?;
        response.header = self.complete(response.header);
        Ok(Response::new(response))
    }

    type LeaseKeepAliveStream = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let creds = credentials(&request);
        let responses = keep_alive_responses(self.server.clone(), creds, request.into_inner());
        Ok(Response::new(responses.boxed()))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let creds = credentials(&request);
        let request = request.into_inner();
        let times = self
            .server
            .lease_time_to_live(&creds, request.id)
            .await
            .map_err(status)?;
        let mut response = LeaseTimeToLiveResponse {
            id: request.id,
            ttl: times.remaining,
            granted_ttl: times.granted,
            ..LeaseTimeToLiveResponse::default()
        };
        if times.granted == 0 {
            // No such lease.
            response.ttl = -1;
        } else if request.keys {
            let keys = self.server.lease_keys(&creds, request.id).await;
            response.keys = keys.map_err(status)?;
            for key in &response.keys {
                self.server.audit_read(&creds.ticket, key, &[]);
            }
        }
        response.header = self.header();
        Ok(Response::new(response))
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let creds = credentials(&request);
        let ids = self.server.list_leases(&creds).await.map_err(status)?;
        Ok(Response::new(LeaseLeasesResponse {
            header: self.header(),
            leases: ids.into_iter().map(|id| LeaseStatus { id }).collect(),
        }))
    }
}
