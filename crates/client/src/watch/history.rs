//! Detects that a watch would resume in another history, as after a restore from a backup.
//!
//! A restored cluster uses the revisions after the backup again, for other changes. The server cannot detect
//! that a start revision belongs to the old history, so it accepts the watch and skips those changes. Two
//! signs reveal the restore: a new cluster ID, and a current revision below one that was already committed.
//! etcd can keep its ID in a restore, so the first sign is not enough.
//!
//! The watch then ends as if the cluster had been restored with `--mark-compacted`. Its owner needs no
//! further case, because the remedy is the same: read the keys again.

use bytes::Bytes;

use super::WatchError;
use crate::pb::etcdserverpb::{RangeRequest, ResponseHeader, WatchResponse};
use crate::{Client, ClientError};

const RESTORED: &str = "the cluster was restored or replaced";

/// The history that earlier responses came from. The default matches every cluster.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct History {
    /// 0 if it is unknown. Proxies may omit it.
    cluster_id: u64,
    /// The highest revision that is known to be committed. A watch may start at a later one.
    revision: i64,
}

impl History {
    /// The history of the response with this header.
    pub fn of(header: ResponseHeader) -> History {
        History {
            cluster_id: header.cluster_id,
            revision: header.revision,
        }
    }

    pub fn extend(&mut self, header: ResponseHeader) {
        self.revision = self.revision.max(header.revision);
        if self.cluster_id == 0 {
            self.cluster_id = header.cluster_id;
        }
    }

    /// Checks the first response of a stream that watches `key`.
    pub(super) async fn verify(
        self,
        client: &Client,
        key: &Bytes,
        confirmation: &WatchResponse,
    ) -> Result<(), WatchError> {
        let mut header = confirmation.header.unwrap_or_default();
        // The member may only be lagging, which a linearizable read rules out.
        if self.excludes(header) {
            header = current_header(client, key).await?;
        }
        if !self.excludes(header) {
            return Ok(());
        }
        tracing::warn!(
            revision = header.revision,
            previous_revision = self.revision,
            "ended a watch because the cluster was restored or replaced"
        );
        Err(WatchError::Compacted(Box::new(WatchResponse {
            header: Some(header),
            watch_id: confirmation.watch_id,
            canceled: true,
            compact_revision: header.revision,
            cancel_reason: RESTORED.to_string(),
            ..WatchResponse::default()
        })))
    }

    /// Whether the header of a linearizable response belongs to another history.
    pub fn excludes(self, header: ResponseHeader) -> bool {
        let has_both_ids = self.cluster_id != 0 && header.cluster_id != 0;
        header.revision < self.revision || (has_both_ids && header.cluster_id != self.cluster_id)
    }
}

impl WatchError {
    /// Whether the watch ended because the cluster was restored or replaced.
    pub(crate) fn is_restore(&self) -> bool {
        matches!(self, WatchError::Compacted(response) if response.cancel_reason == RESTORED)
    }
}

/// Makes a linearizable read of the first key of a watch, which needs no further permission.
pub(crate) async fn current_header(client: &Client, key: &Bytes) -> Result<ResponseHeader, ClientError> {
    let request = RangeRequest {
        // Only a watch accepts the empty key.
        key: key.clone().max(Bytes::from_static(b"\0")),
        count_only: true,
        ..RangeRequest::default()
    };
    Ok(client.range(request).await?.header.unwrap_or_default())
}
