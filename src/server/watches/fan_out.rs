//! Groups events by watcher and packs them into batches. It serves both live events and events that are read
//! back from the store.
//!
//! [`FanOut`] alternates between two steps. `select` finds the watchers of a bounded number of events, and is
//! fast enough to run under the hub's lock. `encode` may read previous key-value pairs from disk, and needs
//! no watcher data.

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_proto::pb::mvccpb::event::EventType;
use pontoon_proto::pb::mvccpb::{Event, KeyValue};
use smallvec::SmallVec;

use super::interval_tree::WatcherIntervalTree;
use super::message::{EncodedEvent, Events};
use crate::storage;

/// Events of several revisions are packed into one message up to about this size, which is below the default
/// message size limit of clients.
const BATCH_BYTES: usize = 512 << 10;

/// One call of [`FanOut::select`] ends after this many events or matches.
const MAX_SELECTED: usize = 1024;

/// Selects which events on its keys a watcher receives.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WatchFilter {
    /// The first revision to deliver. Earlier events were already delivered or not requested.
    pub next: i64,
    /// Omit put events.
    pub no_put: bool,
    /// Omit delete events.
    pub no_delete: bool,
    /// Include the previous key-value pair.
    pub prev_kv: bool,
}

impl WatchFilter {
    fn wants(&self, event: &Event, revision: i64) -> bool {
        let filtered = match event.r#type() {
            EventType::Put => self.no_put,
            EventType::Delete => self.no_delete,
        };
        revision >= self.next && !filtered
    }
}

/// The encoded events of one message: all of a watcher's events for one or more revisions.
#[derive(Debug, Default, PartialEq)]
pub struct EventBatch {
    /// The revision of the first event.
    pub first: i64,
    /// The revision of the last event.
    pub last: i64,
    /// Each event is a complete protobuf field.
    pub events: Events,
    bytes: usize,
}

/// A watcher's batches. There is usually only one.
pub type EventBatches = SmallVec<[EventBatch; 1]>;

/// The batches of all watchers that have any, ordered by watcher number.
#[derive(Debug, Default)]
pub struct BatchesByWatcher(Vec<(u64, EventBatches)>);

impl BatchesByWatcher {
    /// Removes and returns the batches of a watcher.
    pub fn take(&mut self, number: u64) -> EventBatches {
        match self.0.binary_search_by_key(&number, |(number, _)| *number) {
            Ok(at) => std::mem::take(&mut self.0[at].1),
            Err(_) => EventBatches::new(),
        }
    }
}

impl IntoIterator for BatchesByWatcher {
    type Item = (u64, EventBatches);
    type IntoIter = std::vec::IntoIter<Self::Item>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

/// An event, encoded for one watcher.
struct Delivery {
    watcher: u64,
    revision: i64,
    event: Bytes,
}

/// A watcher that matches an event.
struct Match {
    watcher: u64,
    /// The event's position.
    event: usize,
    prev_kv: bool,
}

/// Packs events for all matching watchers.
pub struct FanOut<'a> {
    events: &'a [Event],
    /// The events before this position are selected.
    selected: usize,
    /// Selected, but not encoded yet.
    matches: Vec<Match>,
    deliveries: Vec<Delivery>,
    /// The watchers that need a damaged version. Their batches are incomplete, and must not be sent.
    pub blocked: BTreeSet<u64>,
}

impl<'a> FanOut<'a> {
    pub fn new(events: &'a [Event]) -> FanOut<'a> {
        FanOut {
            events,
            selected: 0,
            matches: Vec::new(),
            deliveries: Vec::new(),
            blocked: BTreeSet::new(),
        }
    }

    /// Whether `select` has seen all events.
    pub fn is_done(&self) -> bool {
        self.selected == self.events.len()
    }

    /// Finds the watchers of the next events.
    pub fn select<'f>(
        &mut self,
        index: &WatcherIntervalTree,
        filter: &dyn Fn(u64) -> Option<&'f WatchFilter>,
    ) {
        let end = self.events.len().min(self.selected + MAX_SELECTED);
        while self.selected < end && self.matches.len() < MAX_SELECTED {
            let position = self.selected;
            let event = &self.events[self.selected];
            self.selected += 1;
            let Some(kv) = &event.kv else { continue };
            // A newly created key has no previous value, even if it was deleted in the same revision.
            let is_creation = kv.create_revision == kv.mod_revision;
            index.watchers_of(&kv.key, &mut |watcher| {
                if let Some(filter) = filter(watcher).filter(|it| it.wants(event, kv.mod_revision)) {
                    self.matches.push(Match {
                        watcher,
                        event: position,
                        prev_kv: filter.prev_kv && !is_creation,
                    });
                }
            });
        }
    }

    /// Blocks the watchers of an event whose version is damaged.
    pub fn block_watchers_of<'f>(
        &mut self,
        event: &Event,
        index: &WatcherIntervalTree,
        filter: &dyn Fn(u64) -> Option<&'f WatchFilter>,
    ) {
        let Some(kv) = &event.kv else { return };
        index.watchers_of(&kv.key, &mut |watcher| {
            if filter(watcher).is_some_and(|filter| filter.wants(event, kv.mod_revision)) {
                self.blocked.insert(watcher);
            }
        });
    }

    /// Encodes the selected events. `previous` reads the key-value pair that an event replaced.
    pub fn encode(
        &mut self,
        mut previous: impl FnMut(&KeyValue) -> storage::Result<Option<KeyValue>>,
    ) -> storage::Result<()> {
        self.deliveries.reserve(self.matches.len());
        for matches in self.matches.chunk_by(|one, next| one.event == next.event) {
            let event = &self.events[matches[0].event];
            let Some(kv) = &event.kv else { continue };
            let encoded = EncodedEvent::new(event);
            for found in matches {
                let event = if found.prev_kv {
                    match encoded.with_previous(|| previous(kv)) {
                        Err(error) if error.is_repairable() => {
                            self.blocked.insert(found.watcher);
                            continue;
                        }
                        event => event?,
                    }
                } else {
                    encoded.plain()
                };
                self.deliveries.push(Delivery {
                    watcher: found.watcher,
                    revision: kv.mod_revision,
                    event,
                });
            }
        }
        self.matches.clear();
        Ok(())
    }

    /// The batches of all encoded events.
    pub fn finish(self) -> BatchesByWatcher {
        group_by_watcher(self.deliveries)
    }
}

/// Groups by watcher, each group in the order of events. The input is mostly sorted already.
fn group_by_watcher(mut deliveries: Vec<Delivery>) -> BatchesByWatcher {
    deliveries.sort_by_key(|delivery| delivery.watcher);
    let mut batches: Vec<(u64, EventBatches)> = Vec::with_capacity(deliveries.len());
    for Delivery {
        watcher,
        revision,
        event,
    } in deliveries
    {
        if batches.last().is_none_or(|(last, _)| *last != watcher) {
            batches.push((watcher, EventBatches::new()));
        }
        if let Some((_, batches)) = batches.last_mut() {
            append_event(batches, revision, event);
        }
    }
    BatchesByWatcher(batches)
}

fn append_event(batches: &mut EventBatches, revision: i64, event: Bytes) {
    let fits = |batch: &EventBatch| batch.last == revision || batch.bytes < BATCH_BYTES;
    if !batches.last().is_some_and(fits) {
        batches.push(EventBatch {
            first: revision,
            ..EventBatch::default()
        });
    }
    if let Some(batch) = batches.last_mut() {
        batch.last = revision;
        batch.bytes += event.len();
        batch.events.push(event);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_grouped_by_watcher_in_order() {
        let delivery = |(watcher, revision)| Delivery {
            watcher,
            revision,
            event: Bytes::from(revision.to_string()),
        };
        let order = [(7, 2), (9, 2), (3, 2), (9, 3), (3, 3), (3, 4), (7, 5)];
        let mut batches = group_by_watcher(order.map(delivery).into());
        let mut revisions = |watcher| -> Vec<Bytes> {
            let batches = batches.take(watcher);
            batches.into_iter().flat_map(|batch| batch.events).collect()
        };
        assert_eq!(revisions(3), ["2", "3", "4"]);
        assert_eq!(revisions(7), ["2", "5"]);
        assert_eq!(revisions(8), [""; 0]);
        let left: Vec<_> = batches
            .into_iter()
            .map(|(watcher, batches)| (watcher, batches.len()))
            .collect();
        assert_eq!(left, [(3, 0), (7, 0), (9, 1)], "one entry each");
    }

    #[test]
    fn a_revision_is_never_split_and_messages_stay_small() {
        let mut batches = SmallVec::new();
        let half = Bytes::from(vec![0; BATCH_BYTES / 2]);
        for revision in [2, 3, 4, 4, 4, 5] {
            append_event(&mut batches, revision, half.clone());
        }
        let spans: Vec<_> = batches
            .iter()
            .map(|p| (p.first, p.last, p.events.len()))
            .collect();
        assert_eq!(spans, [(2, 3, 2), (4, 4, 3), (5, 5, 1)]);
    }
}
