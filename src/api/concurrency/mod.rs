//! The Lock and Election services, built on KV, Lease and Watch.
//!
//! Both keep a queue of keys under the prefix `name/`. Each participant has one key: `name/` followed by its
//! lease id in hexadecimal. The key with the lowest create revision is first, and its owner holds the lock or
//! is the leader. Every other participant waits for the deletion of the key just before its own, so that a
//! change wakes only one waiter.
//!
//! ```text
//! job/7  created at 12    first
//! job/9  created at 15    waits for job/7
//! job/8  created at 20    waits for job/9; if job/9 is deleted first, rereads the queue and waits for job/7
//! ```
//!
//! A key is deleted by unlock or resign, when its lease expires, or when its caller stops waiting. If a
//! member does not respond, the caller may retry on another member with the same lease and keep waiting on
//! the same key. The retry puts the key again. The first member deletes the key only if it is unchanged since
//! its own put, so a request never cleans up after a different request. The two puts may commit in either order,
//! so a request whose put is not the latest repeats it before it grants the lock. A member that shuts down
//! deletes the keys of its waiters, unless they retry at once.
//!
//! Errors have the code UNKNOWN and etcd's text, as in etcd.
//!
//! [`queue`] implements the queue operations, and [`lock_queue`](pontoon_proto::lock_queue) builds the keys
//! and requests.

mod queue;

use futures::StreamExt;
use futures::stream::BoxStream;
use pontoon_proto::lock_queue::{created_at, oldest_key, prefix};
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::DeleteRangeRequest;
use pontoon_proto::pb::etcdserverpb::kv_server::Kv as _;
use pontoon_proto::pb::v3electionpb::election_server::Election as ElectionService;
use pontoon_proto::pb::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use pontoon_proto::pb::v3lockpb::lock_server::Lock as LockService;
use pontoon_proto::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use pontoon_proto::prefix_end;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

use super::{Api, credentials};
use crate::tasks::erased;

/// The number of leader changes buffered for a slow observer. While the buffer is full, further changes wait
/// in the watch.
const OBSERVE_BUFFER: usize = 16;

#[tonic::async_trait]
impl LockService for Api {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let caller = self.queue_client(&request).await?;
        let request = request.into_inner();
        let session = caller.session(request.lease).await?;
        let mut enqueued = caller.join_queue(&request.name, session, None).await?;
        let header = if enqueued.is_first {
            enqueued.header
        } else {
            let header = caller.wait_until_first(&mut enqueued.position).await?;
            Some(header.ok_or_else(message::lock_session_expired)?)
        };
        Ok(Response::new(LockResponse {
            header,
            key: enqueued.position.keep(),
        }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let caller = self.queue_client(&request).await?;
        let request = DeleteRangeRequest {
            key: request.into_inner().key,
            ..DeleteRangeRequest::default()
        };
        let deleted = self.delete_range(caller.request(request)).await;
        Ok(Response::new(UnlockResponse {
            header: deleted.map_err(refused)?.into_inner().header,
        }))
    }
}

#[tonic::async_trait]
impl ElectionService for Api {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let caller = self.queue_client(&request).await?;
        let request = request.into_inner();
        let session = caller.session(request.lease).await?;
        let mut enqueued = caller
            .join_queue(&request.name, session, Some(request.value))
            .await?;
        let rev = enqueued.position.created;
        if !enqueued.is_first {
            let header = caller.wait_until_first(&mut enqueued.position).await?;
            header.ok_or_else(message::election_not_leader)?;
        }
        let key = enqueued.position.keep();
        Ok(Response::new(CampaignResponse {
            header: enqueued.header,
            leader: Some(LeaderKey {
                name: request.name,
                key,
                rev,
                lease: session.lease,
            }),
        }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let caller = self.queue_client(&request).await?;
        let request = request.into_inner();
        let leader = request.leader.ok_or_else(message::election_leader_missing)?;
        let session = caller.session(leader.lease).await?;
        let header = caller
            .proclaim(&leader.key, leader.rev, session.lease, &request.value)
            .await?;
        Ok(Response::new(ProclaimResponse { header }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let caller = self.queue_client(&request).await?;
        let first = caller
            .range(oldest_key(&prefix(&request.into_inner().name)))
            .await?;
        let kv = first.kvs.into_iter().next();
        Ok(Response::new(LeaderResponse {
            header: first.header,
            kv: Some(kv.ok_or_else(message::election_no_leader)?),
        }))
    }

    type ObserveStream = BoxStream<'static, Result<LeaderResponse, Status>>;

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let caller = self.queue_client(&request).await?;
        let prefix = prefix(&request.get_ref().name);
        // The reads begin only after the response has.
        let ticket = credentials(&request).ticket;
        self.server.audit_read(&ticket, &prefix, &prefix_end(&prefix));
        let (leaders, observed) = mpsc::channel(OBSERVE_BUFFER);
        erased::spawn(async move {
            let end = tokio::select! {
                end = caller.observe(&prefix, &leaders) => end,
                () = leaders.closed() => return,
            };
            if let Err(status) = end {
                // The send fails only if the observer has disconnected.
                let _ = leaders.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(observed).boxed()))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let caller = self.queue_client(&request).await?;
        let leader = request
            .into_inner()
            .leader
            .ok_or_else(message::election_leader_missing)?;
        let txn = caller
            .delete_if(created_at(&leader.key, leader.rev), &leader.key)
            .await?;
        Ok(Response::new(ResignResponse { header: txn.header }))
    }
}

/// Converts the code of an error to UNKNOWN. etcd implements these services as a client of itself, which
/// loses the original codes.
fn refused(status: Status) -> Status {
    match status.code() {
        Code::InvalidArgument
        | Code::NotFound
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::PermissionDenied
        | Code::Unauthenticated => Status::unknown(status.message()),
        _ => status,
    }
}
