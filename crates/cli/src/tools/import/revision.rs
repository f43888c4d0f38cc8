//! Reads a cluster's current revision.

use bytes::Bytes;
use pontoon_client::{Client, ClientError};
use pontoon_proto::pb::etcdserverpb::RangeRequest;

/// The cluster's revision, from a linearizable read of one key.
pub async fn current_revision(client: &Client) -> Result<i64, ClientError> {
    let request = RangeRequest {
        key: Bytes::from_static(b"\0"),
        count_only: true,
        ..RangeRequest::default()
    };
    let response = client.range(request).await?;
    Ok(response.header.map_or(0, |header| header.revision))
}
