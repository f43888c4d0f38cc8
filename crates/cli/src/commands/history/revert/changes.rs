//! The reads of history that a revert needs. None of them transfers values.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use pontoon_client::{Client, ClientError};
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_proto::pb::pontoon::client::{ListHistoryRequest, Stamp};

use crate::commands::KeyRange;
use crate::commands::history::search::continue_after;
use crate::commands::history::{is_unimplemented, key_span};

/// Visits the retained changes of a range, newest first. Returns the compacted revision, or 0.
pub async fn for_each(
    client: &Client,
    range: &KeyRange,
    revisions: Range<i64>,
    mut visit: impl FnMut(KeyValue, Stamp),
) -> Result<i64, ClientError> {
    let mut request = list_request(range, revisions);
    loop {
        let page = client.history(request.clone()).await?;
        for change in page.changes {
            continue_after(&mut request, &change);
            visit(change.kv.unwrap_or_default(), change.stamp.unwrap_or_default());
        }
        if !page.more {
            return Ok(page.compact_revision);
        }
    }
}

/// Returns those of `keys` that changed within `revisions`.
///
/// A key that was created and deleted again looks unchanged to a read and to a guard. Only the history shows
/// the change. On etcd, which has none, the result is empty.
pub async fn changed_among(
    client: &Client,
    mut keys: BTreeSet<Bytes>,
    revisions: Range<i64>,
) -> Result<BTreeSet<Bytes>, ClientError> {
    let mut changed = BTreeSet::new();
    let Some((first, last)) = keys.first().zip(keys.last()) else {
        return Ok(changed);
    };
    let range = key_span(first, last);
    let collect = |pair: KeyValue, _| changed.extend(keys.take(&pair.key));
    match for_each(client, &range, revisions, collect).await {
        Err(error) if !is_unimplemented(&error) => Err(error),
        _ => Ok(changed),
    }
}

/// Returns the author of a revision that changed `range`, if the server can report one.
pub async fn author_of(client: &Client, range: &KeyRange, revision: i64) -> Option<String> {
    let request = ListHistoryRequest {
        limit: 1,
        ..list_request(range, revision..revision + 1)
    };
    client.history(request).await.ok()?.changes.pop()?.stamp?.author()
}

fn list_request(range: &KeyRange, revisions: Range<i64>) -> ListHistoryRequest {
    ListHistoryRequest {
        key: range.key.clone(),
        range_end: range.range_end.clone(),
        min_revision: revisions.start,
        before_revision: revisions.end,
        keys_only: true,
        ..ListHistoryRequest::default()
    }
}
