//! The state of an import, and the requests that all its phases use.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use bytes::Bytes;
use pontoon_client::{Client, ClientError};
use pontoon_proto::pb::etcdserverpb::RangeRequest;

use super::leases::LeaseMirror;
use crate::terminal::requests::get_prefix;

/// How often progress is printed.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(5);

pub struct Migration {
    pub source: Client,
    pub target: Client,
    pub leases: LeaseMirror,
    pub max_ops: usize,
    /// The number of keys set or deleted.
    pub written: AtomicU64,
    /// Whether to exit once the target has caught up: set by `--until-caught-up` or by Ctrl-C.
    pub is_finishing: AtomicBool,
}

/// The range of all keys.
pub fn all_keys() -> RangeRequest {
    get_prefix(Bytes::new())
}

/// The number of keys at `revision`, or at the current revision for 0.
pub async fn count(client: &Client, revision: i64) -> Result<i64, ClientError> {
    let request = RangeRequest {
        count_only: true,
        revision,
        ..all_keys()
    };
    Ok(client.range(request).await?.count)
}
