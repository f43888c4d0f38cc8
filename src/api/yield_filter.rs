//! Refuses all requests while this member [yields](crate::raft::recovery::other_clusters) to another cluster.
//!
//! Open streams are ended too. Otherwise a watcher would wait forever for changes that the other cluster makes, and a
//! client would keep renewing a lock that nobody else can see.

use std::sync::Arc;

use http::Response;
use pontoon_proto::error::Error;
use pontoon_proto::pb::STREAMING_PATHS;
use tonic::Status;
use tonic::body::Body;

use super::{ResponseFuture, terminate_on};
use crate::raft::identity::Identity;

/// See the [module documentation](self).
#[derive(Clone)]
pub struct YieldFilter {
    identity: Arc<Identity>,
}

impl YieldFilter {
    pub fn new(identity: Arc<Identity>) -> Self {
        YieldFilter { identity }
    }

    /// The error response, if this member yields.
    pub fn refusal(&self) -> Option<Response<Body>> {
        let others = self.identity.other_clusters();
        if !others.may_yield() {
            return None;
        }
        Some(refusal(&others.refusal()?).into_http())
    }

    /// Whether the response for `path` needs [`end_on_yield`](Self::end_on_yield).
    pub fn may_end(&self, path: &str) -> bool {
        self.identity.other_clusters().may_yield() && STREAMING_PATHS.contains(&path)
    }

    /// Ends a stream once this member yields.
    pub fn end_on_yield(&self, response: ResponseFuture) -> ResponseFuture {
        let yielded = self.identity.other_clusters().wait_for_yield();
        let end = async move { refusal(&yielded.await) };
        Box::pin(async move { Ok(response.await?.map(|body| terminate_on(body, end))) })
    }
}

/// Clients retry this error on their other endpoints.
fn refusal(reason: &str) -> Status {
    Status::unavailable(format!("{}: {reason}", Error::NotInCluster))
}
