//! The reads of history that a revert needs.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use pontoon_client::{Client, ClientError};
use pontoon_proto::pb::pontoon::client::{Change, ListHistoryRequest, Stamp};

use crate::commands::KeyRange;
use crate::commands::history::search::continue_after;
use crate::commands::history::{is_unimplemented, key_span};

/// Visits the retained changes of a range, newest first, each with the stamp of the caller. Returns the
/// compacted revision, or 0.
pub async fn for_each(
    client: &Client,
    mut request: ListHistoryRequest,
    mut visit: impl FnMut(Change, Option<&Stamp>),
) -> Result<i64, ClientError> {
    loop {
        let page = client.history(request.clone()).await?;
        for change in page.changes {
            continue_after(&mut request, &change);
            visit(change, page.caller.as_ref());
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
    let collect = |change: Change, _: Option<&Stamp>| {
        changed.extend(change.kv.and_then(|pair| keys.take(&pair.key)));
    };
    match for_each(client, list_request(&range, revisions), collect).await {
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

/// A request for changes without their values.
pub fn list_request(range: &KeyRange, revisions: Range<i64>) -> ListHistoryRequest {
    ListHistoryRequest {
        key: range.key.clone(),
        range_end: range.range_end.clone(),
        min_revision: revisions.start,
        before_revision: revisions.end,
        keys_only: true,
        ..ListHistoryRequest::default()
    }
}
