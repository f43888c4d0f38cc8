//! The endpoints of a client, and the cluster that they must belong to.

use std::sync::Arc;

use futures::{StreamExt, stream};
use pontoon_proto::pb::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::pb::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::pb::etcdserverpb::{WatchCreateRequest, WatchRequest};
use pontoon_proto::probe;
use pontoon_transport::root_cause::root_cause;
use tonic::Status;
use tonic::transport::Channel;

use crate::ClientError;

/// A change of the target retires every connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Target {
    /// Never empty.
    pub endpoints: Arc<[String]>,
    pub cluster_id: Option<u64>,
}

impl Target {
    /// Fails if a cluster is required, and the endpoint belongs to another one.
    pub(super) async fn verify(&self, endpoint: &str, channel: &Channel) -> Result<(), ClientError> {
        let Some(required) = self.cluster_id else {
            return Ok(());
        };
        match cluster_id(channel).await {
            Ok(found) if found == required => Ok(()),
            Ok(found) => Err(ClientError::mismatch(
                endpoint,
                &format!("it belongs to cluster {found:x}, not to {required:x}"),
            )),
            Err(status) => Err(ClientError::unreachable(endpoint, root_cause(&status))),
        }
    }
}

/// Creates a watch, which needs no token: the response has a header even if the watch is refused.
async fn cluster_id(channel: &Channel) -> Result<u64, Status> {
    let create = WatchCreateRequest {
        key: probe::KEY,
        range_end: probe::KEY,
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut responses = WatchClient::new(channel.clone())
        .watch(requests)
        .await?
        .into_inner();
    let header = responses.message().await?.and_then(|response| response.header);
    Ok(header
        .ok_or_else(|| Status::unavailable("the stream has ended"))?
        .cluster_id)
}
