//! The state of an import, and the requests that all its phases use.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_client::{Client, ClientError};
use pontoon_proto::pb::etcdserverpb::RangeRequest;

use super::inherited::InheritedKeys;
use super::leases::LeaseMirror;
use super::ownership::{ImportLabel, Ownership};
use crate::terminal::error::CommandError;
use crate::terminal::requests::get_prefix;

/// How often progress is printed.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(5);

pub struct Migration {
    pub source: Client,
    /// Labels its writes with `label`.
    pub target: Client,
    pub label: ImportLabel,
    /// Whether the target's history has the labels.
    pub records_labels: bool,
    /// Whether the target may have other keys and other writers, as with `--force`.
    pub is_shared: bool,
    /// The import may delete the keys that it has written after this revision of the target.
    pub owns_after: i64,
    /// No other client has written to the target between the start and this revision.
    pub checked_revision: AtomicI64,
    pub leases: LeaseMirror,
    pub inherited: Mutex<InheritedKeys>,
    pub max_ops: usize,
    /// The number of keys set or deleted.
    pub written: AtomicU64,
    /// Whether to exit once the target has caught up: set by `--until-caught-up` or by Ctrl-C.
    pub is_finishing: AtomicBool,
}

impl Migration {
    /// The writers of the target's revisions after `revision`, as far as the target records them.
    pub async fn ownership_after(&self, revision: i64) -> Result<Ownership, ClientError> {
        if self.records_labels {
            Ownership::read(&self.target, self.label, revision).await
        } else {
            Ok(Ownership::default())
        }
    }

    /// Fails if another client has begun to write to the target, whose writes the import could undo.
    pub async fn check_exclusive(&self) -> Result<(), CommandError> {
        if self.is_shared {
            return Ok(());
        }
        let ownership = self
            .ownership_after(self.checked_revision.load(Ordering::Relaxed))
            .await?;
        ownership.check_exclusive()?;
        self.checked_revision
            .fetch_max(ownership.revision, Ordering::Relaxed);
        Ok(())
    }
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
