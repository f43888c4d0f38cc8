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
//! Every event at or after the compacted revision is found, regardless of how far persistence and garbage
//! collection have progressed on this member.

use bytes::Bytes;
use pontoon_proto::pb::mvccpb::event::EventType;
use pontoon_proto::pb::mvccpb::{Event, KeyValue};

use super::versions::block::Block;
use super::versions::entry::{Entry, Placeholder};
use super::versions::version::Version;
use super::view::KEYS_PER_LOCK;
use super::{KeyRange, Revision, Versions, View};
use crate::storage::{Error, Result, keys};

/// The events of consecutive, complete revisions.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Changes {
    /// The events in revision order, without `prev_kv`.
    pub events: Vec<Event>,
    /// The last main revision covered. `events` is complete up to this revision.
    pub last: i64,
}

fn event(is_tombstone: bool, kv: KeyValue) -> Event {
    let kind = if is_tombstone {
        EventType::Delete
    } else {
        EventType::Put
    };
    Event {
        r#type: kind as i32,
        kv: Some(kv),
        prev_kv: None,
    }
}

impl View {
    /// Returns all events starting at main revision `from`, which must not be compacted. It allocates only the
    /// events, and does so once if there are at most `expected`.
    pub fn changes(&self, from: i64, expected: usize) -> Result<Changes> {
        let mut events = Vec::with_capacity(expected);
        for change in self.events_after(Revision::end_of(from.max(1) - 1)) {
            let (revision, event, is_damaged) = change?;
            if is_damaged {
                return Err(Error::DamagedVersion(revision.main));
            }
            events.push(event);
        }
        Ok(Changes {
            events,
            last: self.revision,
        })
    }

    /// Iterates over the events after a change, without holding a whole revision in memory. Each comes with its
    /// position, and with whether its version is damaged, in which case it has no value.
    pub fn events_after(&self, after: Revision) -> impl Iterator<Item = Result<(Revision, Event, bool)>> {
        self.entries_after(after).map(|entry| {
            let entry = entry?;
            let at = entry.revision();
            Ok(match entry {
                Entry::Intact(version) => (at, event(version.tombstone, version.kv), false),
                Entry::Damaged(Placeholder { key, meta, .. }) => {
                    (at, event(meta.is_tombstone(), meta.without_value(&key)), true)
                }
            })
        })
    }

    /// Like [`events_after`](Self::events_after), for the versions. A damaged version is an error.
    pub fn intact_versions_after(&self, after: Revision) -> impl Iterator<Item = Result<Version>> {
        self.entries_after(after).map(|entry| entry?.into_version())
    }

    fn entries_after(&self, mut after: Revision) -> impl Iterator<Item = Result<Entry>> {
        let mut entries = Vec::new().into_iter();
        std::iter::from_fn(move || {
            if entries.len() == 0 {
                match self.versions_after(after, KEYS_PER_LOCK) {
                    Ok(more) => entries = more?.into_iter(),
                    Err(error) => return Some(Err(error)),
                }
            }
            let entry = entries.next()?;
            after = entry.revision();
            Some(Ok(entry))
        })
    }

    /// Returns the key-value pair as it was before main revision `main`. Returns `None` if the key did not
    /// exist or the preceding revision is compacted.
    pub fn prev_kv(&self, key: &Bytes, main: i64) -> Result<Option<KeyValue>> {
        if main - 1 < self.compacted {
            return Ok(None);
        }
        let mut found = None;
        self.find(&KeyRange::new(key, &Bytes::new()), main - 1, &mut |_, meta| {
            found = Some(meta.revision)
        });
        found.map(|revision| self.load(revision)).transpose()
    }

    /// Returns the next batch of versions after `after`, in order, or `None` if there are no more.
    /// Copies at most `max_in_memory` versions under the lock, or else reads one block.
    pub(super) fn versions_after(
        &self,
        mut after: Revision,
        max_in_memory: usize,
    ) -> Result<Option<Vec<Entry>>> {
        let end = Revision::end_of(self.revision);
        loop {
            let evicted = {
                let inner = self.store.read();
                if after >= inner.evicted {
                    let next = inner.recent.copies(after, end).take(max_in_memory);
                    let next: Vec<Entry> = next.map(Entry::Intact).collect();
                    return Ok((!next.is_empty()).then_some(next));
                }
                inner.evicted
            };
            let next = self.saved_versions(after, evicted.min(end))?;
            if !next.is_empty() {
                return Ok(Some(next));
            }
            // All of these versions were garbage-collected. More may have been evicted from memory in the
            // meantime, so check again.
            after = evicted;
        }
    }

    /// Returns the versions after `after` and up to `until` from the first engine block that contains any.
    fn saved_versions(&self, after: Revision, until: Revision) -> Result<Vec<Entry>> {
        let engine = self.store.engine();
        let all = keys::blocks();
        let before = engine.floor(&all.start, &keys::block(after.main, after.sub))?;
        let start = before.map_or(all.start, |(key, _)| key);
        for pair in engine.scan(start..all.end) {
            let (key, bytes) = pair?;
            let first = Revision::of_block_key(&key);
            if first.is_none_or(|first| first > until) {
                break;
            }
            let wanted = |version: &Result<Entry>| match version {
                Ok(version) => after < version.revision() && version.revision() <= until,
                Err(_) => true,
            };
            let block = Block::parse(bytes)?;
            let versions: Vec<Entry> = block.entries().filter(wanted).collect::<Result<_>>()?;
            if !versions.is_empty() {
                self.store.record_misses(1);
                return Ok(versions);
            }
        }
        Ok(Vec::new())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;
    use crate::mvcc::{Options, Persister, Store};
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
                let mut write = self.store.write();
                write.compact(rng.random_range(view.compacted() + 1..=view.revision()));
                write.finish();
                self.store.publish(Bytes::from_static(b"mark"));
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
            let versions = view.intact_versions_after(Revision::end_of(from.max(1) - 1));
            let to_event = |version: Version| super::event(version.tombstone, version.kv);
            assert_eq!(
                changes.events,
                Vec::from_iter(versions.map(Result::unwrap).map(to_event))
            );
            for event in &changes.events {
                let kv = event.kv.as_ref().unwrap();
                let prev_kv = view.prev_kv(&kv.key, kv.mod_revision).unwrap();
                let state = self.states.get(&(kv.mod_revision - 1));
                if kv.mod_revision > view.compacted() {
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
