//! Keeps a benchmark from compacting a store that has other keys.
//!
//! A compaction discards the history of every key, and with it the means to undo a mistake. So a benchmark that
//! compacts starts only if all keys are its own, including the deleted ones that the history still has. It stops
//! when another key is written. Its compactions lag by one interval, so it stops before they reach that write.

use bytes::Bytes;
use futures::future::select_all;
use pontoon_client::{Client, Watcher};
use pontoon_proto::pb::etcdserverpb::{RangeRequest, WatchCreateRequest};
use pontoon_proto::pb::pontoon::client::ListHistoryRequest;
use tonic::Code;

use super::keys::KeySpace;
use crate::terminal::args::OPEN_END;
use crate::terminal::error::CommandError;
use crate::terminal::format::quote;

/// Watches of all keys that are not the benchmark's.
pub struct OtherKeys<'a>(Vec<Watcher<'a>>);

impl<'a> OtherKeys<'a> {
    /// Fails if the store has such a key.
    pub async fn watch(client: &'a Client, space: &KeySpace) -> Result<OtherKeys<'a>, CommandError> {
        let mut watchers = Vec::new();
        for (key, range_end) in ranges_around(space) {
            let request = WatchCreateRequest {
                key: key.clone(),
                range_end: range_end.clone(),
                ..WatchCreateRequest::default()
            };
            watchers.push(client.watch(request).await?);
            if let Some(found) = find_key(client, key, range_end).await? {
                return Err(refusal(&found));
            }
        }
        Ok(OtherKeys(watchers))
    }

    /// Waits until such a key is written, or a watch fails.
    pub async fn written(&mut self) -> CommandError {
        let next = self.0.iter_mut().map(|watcher| Box::pin(next_key(watcher)));
        match select_all(next).await.0 {
            Ok(key) => refusal(&key),
            Err(error) => error,
        }
    }
}

/// The ranges before, between and after the numbered objects and the numbered Events.
fn ranges_around(space: &KeySpace) -> [(Bytes, Bytes); 3] {
    let end = space.reserved_size();
    [
        (Bytes::from_static(b"\0"), space.key(0)),
        (space.key(end), space.key_in("events/", 0)),
        (space.key_in("events/", end), OPEN_END),
    ]
}

/// Returns a key that the range has, or has had since the last compaction. etcd reports only the former.
async fn find_key(client: &Client, key: Bytes, range_end: Bytes) -> Result<Option<Bytes>, CommandError> {
    let current = RangeRequest {
        key: key.clone(),
        range_end: range_end.clone(),
        limit: 1,
        keys_only: true,
        ..RangeRequest::default()
    };
    if let Some(kv) = client.range(current).await?.kvs.pop() {
        return Ok(Some(kv.key));
    }
    let past = ListHistoryRequest {
        key,
        range_end,
        limit: 1,
        keys_only: true,
        ..ListHistoryRequest::default()
    };
    match client.history(past).await {
        Ok(mut page) => Ok(page.changes.pop().and_then(|change| Some(change.kv?.key))),
        Err(error) if error.code() == Some(Code::Unimplemented) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

async fn next_key(watcher: &mut Watcher<'_>) -> Result<Bytes, CommandError> {
    loop {
        if let Some(kv) = watcher
            .next()
            .await?
            .events
            .into_iter()
            .find_map(|event| event.kv)
        {
            return Ok(kv.key);
        }
    }
}

fn refusal(key: &[u8]) -> CommandError {
    CommandError::other(format!(
        "this workload compacts the whole store, which would discard the history of other keys, such as {}: use \
         a new cluster, or add --compact-every 0s",
        quote(key)
    ))
}
