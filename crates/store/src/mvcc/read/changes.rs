//! Reconstructs watch events for a range of revisions from the stored versions.
//!
//! Versions are stored in revision order: the newest in memory, and the rest in blocks in the engine. Reading
//! events is therefore a scan by revision and does not iterate over the keys.
//!
//! ```text
//! engine             | memory            evicted: 3.0, the newest version that is only in the engine
//! 2.0   3.0          | 4.0  4.1  5.0     changes(from 3) reads 3.0 from the engine, the rest from memory
//! ```
//!
//! A scan is wasteful for a watcher of a few keys, whose revisions are also in the index. Which source is
//! cheaper is unknown in advance. So a read starts as a scan, and switches to the index once the unwanted
//! events have cost as much as a visit to all of its keys would.
//!
//! Every event at or after the compacted revision is found, regardless of how far persistence and garbage
//! collection have progressed on this member.

use std::collections::BTreeMap;
use std::ops::ControlFlow::{self, Break, Continue};

use bytes::Bytes;
use pontoon_proto::pb::mvccpb::event::EventType;
use pontoon_proto::pb::mvccpb::{Event, KeyValue};

use super::version_reader::VERSIONS_PER_LOCK;
use super::view::KEYS_PER_LOCK;
use crate::mvcc::versions::block::Block;
use crate::mvcc::versions::entry::{Entry, Placeholder};
use crate::mvcc::{KeyRange, PairHandle, Revision, VersionMeta, View};
use crate::storage::{Error, Result, keys};

/// The cost of an event in addition to its key and its value. Costs are in bytes that a scan reads in that
/// time.
const EVENT_COST: usize = 100;
/// The costs of visiting a key of the index, and of finding the start of a range.
const KEY_COST: usize = 128;
const RANGE_COST: usize = 512;
/// A scan first considers the index after this cost, and then whenever the cost has doubled.
const FIRST_SWITCH_COST: usize = 4 << 10;
/// One visit to the keys lists events up to this cost.
const LISTED_COST: usize = 1 << 20;

/// Receives the next item of a scan, and decides whether it continues.
type Visitor<'a, T, C = ()> = &'a mut dyn FnMut(T) -> Result<ControlFlow<(), C>>;

/// The events of consecutive, complete revisions.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Changes {
    /// The events in revision order, without `prev_kv`.
    pub events: Vec<Event>,
    /// The last main revision covered. `events` is complete up to this revision.
    pub last: i64,
}

/// An event without `prev_kv`. It may share the memory of its block.
pub struct StoredEvent {
    pub position: Revision,
    pub event: Event,
    /// The version is damaged, so the event has no value.
    pub is_damaged: bool,
}

/// Whether the visitor of a scan had any use for an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interest {
    Wanted,
    Unwanted,
}

impl StoredEvent {
    fn new(position: Revision, is_tombstone: bool, kv: KeyValue) -> StoredEvent {
        let kind = if is_tombstone {
            EventType::Delete
        } else {
            EventType::Put
        };
        StoredEvent {
            position,
            event: Event {
                r#type: kind as i32,
                kv: Some(kv),
                prev_kv: None,
            },
            is_damaged: false,
        }
    }

    fn without_value(key: &Bytes, meta: &VersionMeta, is_damaged: bool) -> StoredEvent {
        StoredEvent {
            is_damaged,
            ..StoredEvent::new(meta.revision, meta.is_tombstone(), meta.without_value(key))
        }
    }

    fn of(entry: Entry) -> StoredEvent {
        match entry {
            Entry::Intact(version) => StoredEvent::new(version.revision, version.tombstone, version.kv),
            Entry::Damaged(Placeholder { key, meta, .. }) => StoredEvent::without_value(&key, &meta, true),
        }
    }

    /// The cost of reading the event, in bytes.
    pub fn cost(&self) -> usize {
        let pair = self.event.kv.as_ref();
        EVENT_COST + pair.map_or(0, |pair| pair.key.len() + pair.value.len())
    }
}

/// A newly created key has no previous value, even if it was deleted in the same revision.
pub fn has_previous(pair: &KeyValue) -> bool {
    pair.create_revision != pair.mod_revision
}

impl View {
    /// Returns all events starting at main revision `from`, which must not be compacted. It allocates only the
    /// events, and does so once if there are at most `expected`.
    pub fn changes(&self, from: i64, expected: usize) -> Result<Changes> {
        let mut events = Vec::with_capacity(expected);
        self.scan_entries(Revision::end_of(from.max(1) - 1), &mut |entry| {
            let version = entry.into_version()?;
            events.push(StoredEvent::new(version.revision, version.tombstone, version.kv).event);
            Ok(Continue(()))
        })?;
        Ok(Changes {
            events,
            last: self.revision,
        })
    }

    /// Returns the key-value pair that the event with this pair replaced. Returns `None` if the key did not
    /// exist, or if the preceding revision is compacted.
    pub fn prev_kv(&self, pair: &KeyValue) -> Result<Option<KeyValue>> {
        let before = pair.mod_revision - 1;
        if !has_previous(pair) || before < self.compacted {
            return Ok(None);
        }
        let handle = self.handle_at(&pair.key, before);
        handle.map(|handle| self.load_once(handle)).transpose()
    }

    fn load_once(&self, handle: PairHandle) -> Result<KeyValue> {
        let mut found = KeyValue::default();
        self.load_uncached(&[handle], &mut |pair| found = pair.to_key_value())?;
        Ok(found)
    }

    /// Visits the events of `ranges` after a position, in order. It may also visit events of other keys.
    pub fn scan_events(
        &self,
        after: Revision,
        ranges: impl Iterator<Item = KeyRange> + Clone,
        visit: Visitor<'_, StoredEvent, Interest>,
    ) -> Result<()> {
        let mut wasted = 0;
        let mut switch_cost = FIRST_SWITCH_COST;
        let mut switch_after = None;
        self.scan_entries(after, &mut |entry| {
            let event = StoredEvent::of(entry);
            let position = event.position;
            let cost = event.cost();
            match visit(event)? {
                Break(()) => return Ok(Break(())),
                Continue(Interest::Wanted) => {}
                Continue(Interest::Unwanted) => wasted += cost,
            }
            if wasted >= switch_cost {
                // Counting the keys has a cost too, so it happens at doubling intervals.
                switch_cost = 2 * wasted;
                if self.is_index_cheaper(ranges.clone(), wasted) {
                    switch_after = Some(position);
                    return Ok(Break(()));
                }
            }
            Ok(Continue(()))
        })?;
        match switch_after {
            Some(after) => self.scan_index(after, &Vec::from_iter(ranges), visit),
            None => Ok(()),
        }
    }

    /// Whether a visit to all keys of the ranges costs at most `cost`.
    fn is_index_cheaper(&self, mut ranges: impl Iterator<Item = KeyRange>, cost: usize) -> bool {
        let spend = |left: usize, range| {
            let keys = self.store.count_keys(&range, left / KEY_COST + 1);
            left.checked_sub(RANGE_COST + keys * KEY_COST)
        };
        ranges.try_fold(cost, spend).is_some()
    }

    fn scan_index(
        &self,
        mut after: Revision,
        ranges: &[KeyRange],
        visit: Visitor<'_, StoredEvent, Interest>,
    ) -> Result<()> {
        while after < Revision::end_of(self.revision) {
            let listed = self.list_versions(after, ranges);
            for (key, meta) in listed.versions.into_values() {
                if visit(self.event_of(&key, &meta)?)?.is_break() {
                    return Ok(());
                }
            }
            assert!(listed.until > after, "a scan of the index made no progress");
            after = listed.until;
        }
        Ok(())
    }

    /// Lists the oldest versions of the ranges after a position.
    fn list_versions(&self, after: Revision, ranges: &[KeyRange]) -> Listed {
        let mut listed = Listed {
            versions: BTreeMap::new(),
            cost: 0,
            until: Revision::end_of(self.revision),
        };
        let mut unvisited = ranges.to_vec();
        while let Some(range) = unvisited.pop() {
            let inner = self.store.read();
            let Some(bounds) = range.bounds() else { continue };
            let mut work = 0;
            for (key, versions) in inner.index.range(bounds) {
                versions.with_versions(|versions| {
                    for meta in &versions[versions.partition_point(|meta| meta.revision <= after)..] {
                        if meta.revision > listed.until {
                            break;
                        }
                        listed.add(key.to_bytes(), *meta);
                        work += 1;
                    }
                });
                work += 1;
                if work >= KEYS_PER_LOCK {
                    unvisited.push(range.rest_after(key));
                    break;
                }
            }
        }
        listed
    }

    fn event_of(&self, key: &Bytes, meta: &VersionMeta) -> Result<StoredEvent> {
        if meta.is_tombstone() {
            return Ok(StoredEvent::without_value(key, meta, false));
        }
        match self.load_once(meta.handle(key.len())) {
            Err(Error::DamagedVersion(_)) => Ok(StoredEvent::without_value(key, meta, true)),
            pair => Ok(StoredEvent::new(meta.revision, false, pair?)),
        }
    }

    /// Visits all versions after a position, in order, without holding a whole revision in memory.
    pub fn scan_entries(&self, mut after: Revision, visit: Visitor<'_, Entry>) -> Result<()> {
        let end = Revision::end_of(self.revision);
        // Versions may be evicted from memory whenever the lock is released.
        while after < end {
            let inner = self.store.read();
            if after < inner.evicted {
                let until = inner.evicted.min(end);
                drop(inner);
                if self.scan_blocks(after, until, visit)?.is_break() {
                    break;
                }
                after = until;
                continue;
            }
            let versions = Vec::from_iter(inner.recent.copies(after, end).take(VERSIONS_PER_LOCK));
            drop(inner);
            // A shorter slice has reached the end.
            after = versions
                .get(VERSIONS_PER_LOCK - 1)
                .map_or(end, |last| last.revision);
            for version in versions {
                if visit(Entry::Intact(version))?.is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Visits the versions in the engine after `after` and up to `until`, and reads each block once.
    fn scan_blocks(
        &self,
        after: Revision,
        until: Revision,
        visit: Visitor<'_, Entry>,
    ) -> Result<ControlFlow<()>> {
        let engine = self.store.engine();
        let mut later = keys::blocks_until(until.main, until.sub);
        // A block is keyed by its first version, so the first block may begin before `after`.
        let first = engine.floor(&later.start, &after.next().block_key())?;
        if let Some((key, _)) = &first {
            later.start = keys::after(key);
        }
        for found in first.map(Ok).into_iter().chain(engine.scan(later)) {
            self.store.record_misses(1);
            for entry in Block::parse(found?.1)?.entries_from(after.next())? {
                let entry = entry?;
                if entry.revision() > until {
                    return Ok(Continue(()));
                }
                if visit(entry)?.is_break() {
                    return Ok(Break(()));
                }
            }
        }
        Ok(Continue(()))
    }
}

/// All versions of some ranges within a span of revisions.
struct Listed {
    /// A map also removes the duplicates from overlapping ranges.
    versions: BTreeMap<Revision, (Bytes, VersionMeta)>,
    cost: usize,
    /// The end of the span. It falls as needed to keep the cost within [`LISTED_COST`].
    until: Revision,
}

impl Listed {
    fn add(&mut self, key: Bytes, meta: VersionMeta) {
        let cost = |(key, meta): &(Bytes, VersionMeta)| EVENT_COST + key.len() + meta.value_len as usize;
        let version = (key, meta);
        self.cost += cost(&version);
        if let Some(duplicate) = self.versions.insert(meta.revision, version) {
            self.cost -= cost(&duplicate);
        }
        // The next visit lists the dropped versions again. One always stays, so that the scan advances.
        while self.cost > LISTED_COST
            && self.versions.len() > 1
            && let Some((_, newest)) = self.versions.pop_last()
        {
            self.cost -= cost(&newest);
            self.until = self
                .versions
                .last_key_value()
                .map_or(self.until, |(last, _)| *last);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::mvcc::{Options, Persister, Store, Versions};
    use crate::storage::{Engine, MemoryEngine};

    /// Small caches, so that most versions are only in the engine.
    fn options() -> Options {
        Options {
            recent_bytes: 3000,
            cache_bytes: 2000,
            encoded_range_bytes: 2000,
            ..Options::small()
        }
    }

    /// A store, and a model of all its events and states.
    struct TestStore {
        engine: Arc<dyn Engine>,
        store: Arc<Store>,
        persister: Persister,
        events: Vec<Event>,
        states: BTreeMap<i64, BTreeMap<Bytes, KeyValue>>,
    }

    fn event(kind: EventType, kv: KeyValue) -> Event {
        Event {
            r#type: kind as i32,
            kv: Some(kv),
            prev_kv: None,
        }
    }

    fn deleted(key: Bytes, main: i64) -> KeyValue {
        KeyValue {
            key,
            mod_revision: main,
            ..KeyValue::default()
        }
    }

    fn open(engine: Arc<dyn Engine>) -> (Arc<Store>, Persister) {
        let (store, _) = Store::open(engine, options()).unwrap();
        let persister = store.persister();
        (store, persister)
    }

    impl TestStore {
        fn new() -> TestStore {
            let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
            let (store, persister) = open(engine.clone());
            TestStore {
                engine,
                store,
                persister,
                events: Vec::new(),
                states: BTreeMap::from([(1, BTreeMap::new())]),
            }
        }

        /// Runs one command that puts and deletes a few keys, or occasionally many.
        fn command(&mut self, rng: &mut StdRng) {
            let mut write = self.store.write();
            let main = write.revision() + 1;
            let mut state = self.states.values().next_back().cloned().unwrap_or_default();
            let changes = if rng.random_bool(0.05) {
                40
            } else {
                rng.random_range(0..4)
            };
            for _ in 0..changes {
                let key = Bytes::from(vec![rng.random_range(b'a'..b'h')]);
                if rng.random_bool(0.4) && write.meta(&key).is_some() {
                    write.delete(&key);
                    state.remove(&key);
                    self.events.push(event(EventType::Delete, deleted(key, main)));
                } else {
                    let before = state.get(&key);
                    let kv = KeyValue {
                        create_revision: before.map_or(main, |kv| kv.create_revision),
                        mod_revision: main,
                        version: before.map_or(1, |kv| kv.version + 1),
                        value: vec![rng.random(); rng.random_range(0..300)].into(),
                        key: key.clone(),
                        lease: 0,
                    };
                    write.put(key.clone(), kv.value.clone(), 0);
                    state.insert(key, kv.clone());
                    self.events.push(event(EventType::Put, kv));
                }
            }
            self.states.insert(write.finish(), state);
            self.store.publish(Bytes::from_static(b"mark"));
        }

        fn compact(&mut self, rng: &mut StdRng) {
            let view = self.store.view();
            if view.compacted() < view.revision() {
                let revision = rng.random_range(view.compacted() + 1..=view.revision());
                self.store.apply(|write| write.compact(revision));
            }
        }

        fn restart(&mut self) {
            self.persister.save().unwrap();
            (self.store, self.persister) = open(self.engine.clone());
        }

        fn restore_snapshot(&mut self) {
            let records: Vec<_> = self
                .store
                .snapshot()
                .records()
                .map(|record| Ok(record.unwrap()))
                .collect();
            self.engine = Arc::new(MemoryEngine::default());
            let (store, _) = Store::restore(self.engine.clone(), options(), records.into_iter()).unwrap();
            self.persister = store.persister();
            self.store = store;
        }

        /// Checks the events of a random revision range against the model.
        fn check(&self, rng: &mut StdRng) {
            let view = self.store.view();
            let from = rng.random_range(view.compacted().max(0)..=view.revision() + 1);
            let changes = view.changes(from, 0).unwrap();
            let main = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            let expected = self.events.iter().filter(|event| main(event) >= from);
            assert_eq!(changes.events, Vec::from_iter(expected.cloned()), "from {from}");
            let after = Revision::end_of(from.max(1) - 1);
            let ranges = [("b", ""), ("b", "d"), ("g", "\0")]
                .map(|(key, end)| KeyRange::new(&key.into(), &end.into()));
            let is_wanted = |event: &Event| {
                ranges
                    .iter()
                    .any(|range| range.contains(&event.kv.as_ref().unwrap().key))
            };
            let mut wanted = Vec::new();
            let mut visit = |StoredEvent { event, .. }| {
                if !is_wanted(&event) {
                    return Ok(Continue(Interest::Unwanted));
                }
                wanted.push(event);
                Ok(Continue(Interest::Wanted))
            };
            view.scan_events(after, ranges.iter().cloned(), &mut visit)
                .unwrap();
            assert!(
                wanted
                    .iter()
                    .eq(changes.events.iter().filter(|event| is_wanted(event))),
                "from {from}"
            );
            for event in &changes.events {
                let kv = event.kv.as_ref().unwrap();
                let prev_kv = view.prev_kv(kv).unwrap();
                let state = self.states.get(&(kv.mod_revision - 1));
                if kv.mod_revision > view.compacted() && has_previous(kv) {
                    assert_eq!(prev_kv.as_ref(), state.and_then(|state| state.get(&kv.key)))
                } else {
                    assert_eq!(prev_kv, None)
                }
            }
        }
    }

    #[test]
    fn events_from_memory_and_engine_match_the_model() {
        for seed in 0..20 {
            println!("seed {seed}");
            let mut rng = StdRng::seed_from_u64(seed);
            let mut test = TestStore::new();
            for _ in 0..400 {
                match rng.random_range(0..20) {
                    0..12 => test.command(&mut rng),
                    12 => test.compact(&mut rng),
                    13 | 14 => drop(test.persister.save().unwrap()),
                    15..18 => drop(test.persister.gc_step(rng.random_range(1..10)).unwrap()),
                    18 => test.restart(),
                    _ => test.restore_snapshot(),
                }
                test.check(&mut rng);
            }
            assert!(test.events.len() > 200);
        }
    }
}
