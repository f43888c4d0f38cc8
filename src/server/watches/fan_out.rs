//! Groups events by watcher and packs them into batches. It serves both live events and events that are read
//! back from the store.
//!
//! [`FanOut`] alternates between two steps. `select` finds the watchers of a bounded number of events, and is
//! fast enough to run under the hub's lock. `encode` may read previous key-value pairs from disk, and needs
//! no watcher data.
//!
//! **Its memory is bounded,** although the number of events times the number of watchers is not. It ends at
//! the next revision once it has enough, and before a revision that does not fit. If that is its first
//! revision, it [defers](Deferred) the watchers that need the most, and completes the revision for the
//! others.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pontoon_proto::pb::mvccpb::event::EventType;
use pontoon_proto::pb::mvccpb::{Event, KeyValue};
use pontoon_store::mvcc::{SLICE_BYTES, has_previous};
use pontoon_store::storage;
use smallvec::SmallVec;

use super::encoding::{EncodedEvent, Events};
use super::interval_tree::WatcherIntervalTree;

/// Events of several revisions are packed into one message up to about this size, which is below the default
/// message size limit of clients.
const BATCH_BYTES: usize = 512 << 10;

/// One call of [`FanOut::select`] ends after this many events or matches.
const MAX_SELECTED: usize = 1024;

/// A fan-out does not start another revision beyond this size.
const ENOUGH_BYTES: usize = 4 << 20;
/// A fan-out defers watchers beyond this size.
const MAX_BYTES: usize = 12 << 20;
/// The memory for delivering one event to one watcher, excluding the shared event.
const DELIVERY_BYTES: usize = 128;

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
    pub fn wants(&self, event: &Event, revision: i64) -> bool {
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
    pub bytes: usize,
}

/// A watcher's batches. There is usually only one.
pub type EventBatches = SmallVec<EventBatch, 1>;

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

/// A watcher that gets no events from a fan-out, as they did not fit.
#[derive(Debug, Clone, Copy)]
pub struct Deferred {
    /// The revision that did not fit. The watcher has no earlier events in the fan-out.
    pub revision: i64,
    /// Whether the revision is large for this watcher alone, so that its stream should read it in pieces.
    pub is_large: bool,
}

/// Packs events for all matching watchers.
#[derive(Default)]
pub struct FanOut {
    /// Selected, but not encoded yet.
    matches: Vec<Match>,
    deliveries: Vec<Delivery>,
    /// The revision of the last encoded event.
    revision: i64,
    event_bytes: usize,
    /// The permit of each watcher includes one delivery.
    prepaid_deliveries: usize,
    /// The watchers that need a damaged version. Their batches are incomplete, and must not be sent.
    pub blocked: BTreeSet<u64>,
    /// The caller takes these after each `encode`, and must not select them again.
    pub deferred: BTreeMap<u64, Deferred>,
}

impl FanOut {
    pub fn new(watchers: usize) -> FanOut {
        FanOut {
            prepaid_deliveries: watchers,
            ..FanOut::default()
        }
    }

    /// Finds the watchers of the first events, and returns the number of those events.
    pub fn select<'f>(
        &mut self,
        events: &[Event],
        index: &WatcherIntervalTree,
        filter: &dyn Fn(u64) -> Option<&'f WatchFilter>,
    ) -> usize {
        for (position, event) in events.iter().enumerate() {
            if position.max(self.matches.len()) >= MAX_SELECTED {
                return position;
            }
            let Some(kv) = &event.kv else { continue };
            index.watchers_of(&kv.key, &mut |watcher| {
                if let Some(filter) = filter(watcher).filter(|it| it.wants(event, kv.mod_revision)) {
                    self.matches.push(Match {
                        watcher,
                        event: position,
                        prev_kv: filter.prev_kv && has_previous(kv),
                    });
                }
            });
        }
        events.len()
    }

    /// Whether the selected events have any watcher.
    pub fn has_matches(&self) -> bool {
        !self.matches.is_empty()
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

    /// Encodes the selected events. `previous` reads the key-value pair that an event replaced. If the
    /// fan-out is full, returns the revision before which it ends.
    pub fn encode(
        &mut self,
        events: &[Event],
        mut previous: impl FnMut(&KeyValue) -> storage::Result<Option<KeyValue>>,
    ) -> storage::Result<Option<i64>> {
        let selected = std::mem::take(&mut self.matches);
        self.deliveries.reserve(selected.len());
        for matches in selected.chunk_by(|one, next| one.event == next.event) {
            let event = &events[matches[0].event];
            let Some(kv) = &event.kv else { continue };
            // End only between revisions, because a watcher receives a revision completely or not at all.
            if kv.mod_revision != self.revision && self.size() > ENOUGH_BYTES {
                return Ok(Some(kv.mod_revision));
            }
            self.revision = kv.mod_revision;
            let encoded = EncodedEvent::new(event);
            for found in matches
                .iter()
                .filter(|found| !self.deferred.contains_key(&found.watcher))
            {
                let event = if found.prev_kv {
                    match encoded.with_previous(|| previous(kv)) {
                        // The damage affects only the watchers that requested the previous value.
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
            self.event_bytes += encoded.size();
            while self.size() > MAX_BYTES {
                // If earlier revisions are complete, deliver those and leave this one to the next fan-out.
                // Otherwise ending here would make no progress, so some watchers must be deferred.
                if self.deliveries[0].revision < self.revision {
                    self.deliveries
                        .retain(|delivery| delivery.revision < self.revision);
                    return Ok(Some(self.revision));
                }
                self.defer_heaviest();
            }
        }
        // Reuse the allocation for the next selection.
        self.matches = selected;
        self.matches.clear();
        Ok(None)
    }

    fn size(&self) -> usize {
        self.event_bytes + self.deliveries.len().saturating_sub(self.prepaid_deliveries) * DELIVERY_BYTES
    }

    /// Defers the watchers for which the revision is large, or else the heavier half.
    fn defer_heaviest(&mut self) {
        let mut totals = BTreeMap::new();
        for delivery in &self.deliveries {
            *totals.entry(delivery.watcher).or_insert(0) += DELIVERY_BYTES + delivery.event.len();
        }
        let mut totals = Vec::from_iter(totals);
        totals.sort_by_key(|(_, bytes)| *bytes);
        let light = totals.partition_point(|(_, bytes)| *bytes <= SLICE_BYTES);
        let is_large = light < totals.len();
        let revision = self.revision;
        let kept = if is_large { light } else { light / 2 };
        assert!(
            kept < totals.len(),
            "a full fan-out must defer at least one watcher"
        );
        for (watcher, _) in totals.drain(kept..) {
            self.deferred.insert(watcher, Deferred { revision, is_large });
        }
        self.deliveries
            .retain(|delivery| !self.deferred.contains_key(&delivery.watcher));
        // Watchers share encoded events, so count each buffer once.
        let events = self.deliveries.iter().map(|delivery| &delivery.event);
        let distinct: BTreeMap<_, _> = events.map(|event| (event.as_ptr(), event.len())).collect();
        self.event_bytes = distinct.values().sum();
    }

    /// The batches of all encoded events.
    pub fn finish(self) -> BatchesByWatcher {
        group_by_watcher(self.deliveries)
    }
}

/// Groups by watcher, each group in the order of events. The input is mostly sorted already.
fn group_by_watcher(mut deliveries: Vec<Delivery>) -> BatchesByWatcher {
    // The sort must be stable, to keep each watcher's events in order.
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
    // A revision is never split between batches, whatever its size.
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
