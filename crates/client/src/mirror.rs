//! Follows the contents of a prefix: reads it, watches it from that revision, and starts over if the watch
//! falls behind a compaction or the cluster is restored. Caches and the observers of elections are built on
//! this.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use rpds::RedBlackTreeMapSync;
use tokio::sync::Notify;

use crate::clock::BootInstant;
use crate::kv::Keys;
use crate::pb::etcdserverpb::ResponseHeader;
use crate::retry::Backoff;
use crate::watch::{History, Responses};
use crate::{ApiError, Client, Error, Event, EventType, KeyPager, KeyValue};

/// The keys with a prefix at one revision. It never changes, and is cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    pub(crate) header: ResponseHeader,
    /// A persistent map: a change copies one path, however many snapshots the application holds.
    kvs: RedBlackTreeMapSync<Bytes, KeyValue>,
}

impl Snapshot {
    /// Looks up a key, which includes the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&KeyValue> {
        self.kvs.get(key.as_ref())
    }

    /// All key-value pairs, in key order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &KeyValue> {
        self.kvs.values()
    }

    /// The revision at which the store had these contents. It can decrease if the cluster is restored.
    pub fn revision(&self) -> i64 {
        self.header.revision
    }

    pub(crate) fn apply(&mut self, update: Update) {
        match update {
            Update::Reset(snapshot, _) => *self = snapshot,
            Update::Revision(header, events) => {
                self.header = header;
                for Event { kind, kv, .. } in events {
                    match kind {
                        EventType::Put => self.insert(kv),
                        EventType::Delete => drop(self.kvs.remove_mut(&kv.key)),
                    }
                }
            }
            Update::Progress(_) => {}
        }
    }

    /// Copies the key and the value, which would otherwise keep their whole response in memory.
    fn insert(&mut self, mut kv: KeyValue) {
        kv.key = Bytes::copy_from_slice(&kv.key);
        kv.value = Bytes::copy_from_slice(&kv.value);
        self.kvs.insert_mut(kv.key.clone(), kv);
    }
}

pub(crate) enum Update {
    /// New contents, and the time when their read began.
    Reset(Snapshot, BootInstant),
    /// All events of one revision.
    Revision(ResponseHeader, Vec<Event>),
    /// Nothing else has changed up to this revision.
    Progress(i64),
}

pub(crate) struct Mirror {
    client: Client,
    keys: Keys,
    /// `None` if the prefix must be read first.
    watch: Option<Responses>,
    /// The remaining revisions of the last response.
    updates: VecDeque<Update>,
    /// Notifying this requests an [`Update::Progress`].
    pub progress_wanted: Arc<Notify>,
}

impl Mirror {
    pub fn new(client: Client, prefix: impl AsRef<[u8]>) -> Mirror {
        Mirror {
            client,
            keys: Keys::prefix(prefix),
            watch: None,
            updates: VecDeque::new(),
            progress_wanted: Arc::default(),
        }
    }

    /// Waits for the next update, through any outage. The first one is a reset.
    pub async fn next_update(&mut self) -> Result<Update, Error> {
        let mut backoff = Backoff::default();
        loop {
            if let Some(update) = self.updates.pop_front() {
                return Ok(update);
            }
            match self.fetch().await {
                // A restore between two pages makes their revision a future one.
                Err(
                    error @ (Error::Unavailable(_)
                    | Error::Rejected(ApiError::Compacted | ApiError::FutureRevision)),
                ) => {
                    tracing::debug!(%error, "failed to follow a prefix; reading it again");
                    self.watch = None;
                    backoff.wait().await;
                }
                result => result?,
            }
        }
    }

    async fn fetch(&mut self) -> Result<(), Error> {
        let Some(watch) = &mut self.watch else {
            let began = BootInstant::now();
            let snapshot = self.read().await?;
            let request = self.keys.clone().watch(snapshot.revision() + 1);
            let history = History::of(snapshot.header);
            self.watch = Some(Responses::open_with_progress(&self.client, request, history).await?);
            self.updates.push_back(Update::Reset(snapshot, began));
            return Ok(());
        };
        let response = loop {
            tokio::select! {
                biased;
                () = self.progress_wanted.notified() => watch.request_progress(),
                response = watch.receive() => break response?,
            }
        };
        if response.events.is_empty() {
            self.updates
                .push_back(Update::Progress(watch.next_revision() - 1));
        }
        let mut header = response.header.unwrap_or_default();
        let events: Vec<Event> = response.events.into_iter().map(Event::from).collect();
        for events in events.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision) {
            header.revision = events[0].kv.mod_revision;
            self.updates.push_back(Update::Revision(header, events.to_vec()));
        }
        Ok(())
    }

    async fn read(&self) -> Result<Snapshot, Error> {
        let mut pager = KeyPager::open(&self.client, self.keys.clone().get()).await?;
        let mut snapshot = Snapshot {
            header: pager.header,
            ..Snapshot::default()
        };
        while let Some(page) = pager.next_page().await? {
            page.into_iter().for_each(|kv| snapshot.insert(kv));
        }
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_shares_the_other_pairs_with_a_snapshot_that_is_still_held() {
        let pair = |key: u8| KeyValue {
            key: vec![key].into(),
            ..KeyValue::default()
        };
        let mut cache = Snapshot::default();
        (0..100).for_each(|key| cache.insert(pair(key)));
        let held = cache.clone();
        cache.insert(pair(100));
        assert!(held.get([100]).is_none());
        assert!(
            held.iter()
                .zip(cache.iter())
                .all(|(old, new)| std::ptr::eq(old, new))
        );
    }
}
