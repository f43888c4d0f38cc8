//! Enforces the request metadata `hasleader: true`.
//!
//! Such requests are rejected while this member has no leader. An open stream is closed once the leader has
//! been lost for a while ([`Leader::Lost`]), so that the client can continue on another member. A unary
//! response is never ended that way: the error means that a write was not applied, and a response proves that
//! it was.

use std::convert::Infallible;
use std::task::{Context, Poll};

use http::{HeaderName, Request, Response};
use pontoon_proto::error::Error;
use pontoon_proto::pb::STREAMING_PATHS;
use tonic::body::Body;
use tower::{Layer, Service};

use super::terminable_body::terminate_on;
use super::{ResponseFuture, optional_header, status};
use crate::raft::leadership::Leader;
use crate::raft::replica::Replica;

static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// The tower layer that enforces `hasleader`.
#[derive(Clone)]
pub struct RequireLeader {
    replica: Replica,
}

impl RequireLeader {
    /// Creates a layer that checks whether `replica` has a leader.
    pub fn new(replica: Replica) -> Self {
        RequireLeader { replica }
    }
}

impl<S> Layer<S> for RequireLeader {
    type Service = RequireLeaderService<S>;

    fn layer(&self, inner: S) -> RequireLeaderService<S> {
        RequireLeaderService {
            inner,
            replica: self.replica.clone(),
        }
    }
}

/// The service that [`RequireLeader`] produces.
#[derive(Clone)]
pub struct RequireLeaderService<S> {
    inner: S,
    replica: Replica,
}

impl<S, A> Service<Request<A>> for RequireLeaderService<S>
where
    S: Service<Request<A>, Response = Response<Body>, Error = Infallible, Future = ResponseFuture>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<A>) -> ResponseFuture {
        let requires_leader =
            optional_header(request.headers(), &HAS_LEADER).is_some_and(|value| value == "true");
        if !requires_leader {
            return self.inner.call(request);
        }
        if !self.replica.health().has_leader() {
            let refusal = status(Error::NoLeader).into_http();
            return Box::pin(std::future::ready(Ok(refusal)));
        }
        if !STREAMING_PATHS.contains(&request.uri().path()) {
            return self.inner.call(request);
        }
        let lost = self
            .replica
            .health()
            .wait_for(|state| state.leader == Leader::Lost);
        let lost = async move {
            lost.await;
            status(Error::NoLeader)
        };
        let response = self.inner.call(request);
        Box::pin(async move { Ok(response.await?.map(|body| terminate_on(body, lost))) })
    }
}
