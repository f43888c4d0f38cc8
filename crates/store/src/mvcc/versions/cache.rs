//! A bounded cache keyed by revision. It holds key-value pairs that were read from the engine, or encoded
//! parts of responses.
//!
//! Versions are immutable, so entries are never invalidated. The cache is set-associative: a revision can
//! only be in the set that its hash selects. Eviction uses the *clock* algorithm (Corbató, "A paging
//! experiment with the Multics system", 1969): a hand sweeps the table and removes entries that have not been
//! read since its last pass.
//!
//! ```text
//! set     0           1           2           3
//!         7.0* 12.0   -    -      5.1  -      9.0* 3.0        * read since the last pass: skipped once
//!                                 ▲ hand
//! ```
//!
//! The hand moves when the cache is full, and also by one slot per write ([`sweep`]). A write supersedes a
//! version, which is then rarely read again. Without that sweep, such versions would eventually fill the
//! cache, however small the working set is.

use parking_lot::{Mutex, MutexGuard};
use pontoon_proto::pb::mvccpb::KeyValue;

use super::pair::KeyValueRef;
use crate::mvcc::revision::Revision;

/// Slots in a set.
const WAYS: usize = 8;
/// Assumed size of a cached key-value pair, which determines the number of slots.
const PAIR_BYTES: usize = 384;
/// Memory overhead of a key-value pair: the struct and two reference counts.
const PAIR_OVERHEAD: usize = size_of::<KeyValue>() + 64;
/// Items larger than this fraction of the cache are not cached.
const MAX_FRACTION: usize = 16;
/// Slots swept per lock acquisition.
const SLOTS_PER_LOCK: usize = 200;

#[derive(Debug)]
struct Slot<T> {
    revision: Revision,
    size: u32,
    /// Whether the item was read since the hand's last pass.
    was_read: bool,
    item: Option<Box<T>>,
}

impl<T> Default for Slot<T> {
    fn default() -> Self {
        Slot {
            revision: Revision::default(),
            size: 0,
            was_read: false,
            item: None,
        }
    }
}

#[derive(Debug)]
pub struct ClockCache<T> {
    /// Empty until the first insert.
    slots: Vec<Slot<T>>,
    /// The typical size of an item in bytes, which determines the number of slots.
    typical: usize,
    /// Upper bound for `bytes`.
    capacity: usize,
    /// The part of the capacity that may be used.
    limit: usize,
    bytes: usize,
    hand: usize,
}

fn memory_size(pair: &KeyValue) -> usize {
    PAIR_OVERHEAD + pair.key.len() + pair.value.len()
}

impl ClockCache<KeyValue> {
    /// Creates a cache for up to `capacity` bytes of key-value pairs.
    pub fn for_pairs(capacity: usize) -> Self {
        ClockCache::new(capacity, PAIR_BYTES)
    }

    /// Inserts a key-value pair, which must have a buffer of its own.
    pub fn insert_pair(&mut self, revision: Revision, pair: KeyValue) {
        self.insert(revision, memory_size(&pair), || pair);
    }
}

impl<T> ClockCache<T> {
    /// Creates a cache of up to `capacity` bytes, for items that usually take at least `typical` bytes.
    pub fn new(capacity: usize, typical: usize) -> Self {
        ClockCache {
            slots: Vec::new(),
            typical,
            capacity,
            limit: capacity,
            bytes: 0,
            hand: 0,
        }
    }

    /// Changes the limit. If the items exceed it, they are all removed and returned, which is quicker than
    /// evicting some of them under the caller's lock.
    pub fn set_limit(&mut self, limit: usize) -> Option<Self> {
        let empty = ClockCache::new(self.capacity, self.typical);
        let removed = (self.bytes > limit).then(|| std::mem::replace(self, empty));
        self.limit = limit;
        removed
    }

    /// Total size of all items.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The first slot of a revision's set.
    fn set(&self, revision: Revision) -> usize {
        let sets = self.slots.len() / WAYS;
        // The upper bits of the hash are the most evenly distributed.
        ((revision.fibonacci_hash() >> 32) as usize % sets.max(1)) * WAYS
    }

    pub fn get(&mut self, revision: Revision) -> Option<&T> {
        let set = self.set(revision);
        let mut slots = self.slots.iter_mut().skip(set).take(WAYS);
        let slot = slots.find(|slot| slot.revision == revision)?;
        slot.was_read = true;
        slot.item.as_deref()
    }

    pub fn contains(&self, revision: Revision) -> bool {
        let mut slots = self.slots.iter().skip(self.set(revision)).take(WAYS);
        slots.any(|slot| slot.revision == revision && slot.item.is_some())
    }

    /// Inserts the item that `make` returns, unless its `size` is too large.
    pub fn insert(&mut self, revision: Revision, size: usize, make: impl FnOnce() -> T) {
        // One large item would evict many others. This also ensures that the eviction below ends.
        if size > self.limit / MAX_FRACTION {
            return;
        }
        let Ok(small) = u32::try_from(size) else { return };
        if self.slots.is_empty() {
            let sets = (self.capacity / self.typical / WAYS).max(1);
            self.slots.resize_with(sets * WAYS, Slot::default);
        }
        // After a lower limit, `trim` evicts the excess without holding the lock for long.
        let target = self.limit.max(self.bytes);
        let set = self.set(revision);
        let at = self.choose_slot(set, revision);
        self.evict(at);
        self.bytes += size;
        self.slots[at] = Slot {
            revision,
            size: small,
            was_read: false,
            item: Some(Box::new(make())),
        };
        while self.bytes > target {
            self.advance_hand(Some(at));
        }
    }

    /// Chooses a slot in the set. In order of preference: the slot of the same revision, a free slot, a slot
    /// that was not read recently, or the first slot.
    fn choose_slot(&mut self, set: usize, revision: Revision) -> usize {
        let slots = &mut self.slots[set..set + WAYS];
        let same = slots.iter().position(|slot| slot.revision == revision);
        let free = || slots.iter().position(|slot| slot.item.is_none());
        let unread = || slots.iter().position(|slot| !slot.was_read);
        if let Some(at) = same.or_else(free).or_else(unread) {
            return set + at;
        }
        // All items of the set were read. Clear their marks, or every insert would replace the first slot.
        slots.iter_mut().for_each(|slot| slot.was_read = false);
        set
    }

    fn evict(&mut self, at: usize) {
        self.bytes -= std::mem::take(&mut self.slots[at]).size as usize;
    }

    /// Advances the hand by one slot, and evicts that slot's item unless it was read or is the slot to `keep`.
    fn advance_hand(&mut self, keep: Option<usize>) {
        let at = self.hand;
        self.hand = (at + 1) % self.slots.len();
        if self.slots[at].was_read {
            self.slots[at].was_read = false;
        } else if Some(at) != keep {
            self.evict(at);
        }
    }
}

/// Advances the hand by `slots`. It makes at most one full turn, so that a large write does not evict items
/// that were read since the last sweep.
pub fn sweep<T>(cache: &Mutex<ClockCache<T>>, slots: usize) {
    let lock = || cache.lock();
    let mut remaining = slots.min(lock().slots.len());
    while remaining > 0 {
        let mut cache = lock();
        let count = remaining.min(SLOTS_PER_LOCK);
        // The cache may have been reset meanwhile.
        (0..count.min(cache.slots.len())).for_each(|_| cache.advance_hand(None));
        MutexGuard::unlock_fair(cache);
        remaining -= count;
    }
}

/// Changes the limit, and evicts a few items at a time until the rest fits.
pub fn trim<T>(cache: &Mutex<ClockCache<T>>, limit: usize) {
    let lock = || cache.lock();
    lock().limit = limit;
    let is_over = |cache: MutexGuard<'_, ClockCache<T>>| cache.bytes > cache.limit;
    while is_over(lock()) {
        sweep(cache, SLOTS_PER_LOCK);
    }
}

/// Copies a key-value pair into its own buffer.
pub fn compact_copy(pair: &KeyValue) -> KeyValue {
    KeyValueRef::of(pair, &[]).to_key_value()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn revision(main: i64) -> Revision {
        Revision {
            main,
            sub: (main % 3) as u32,
        }
    }

    fn pair(main: i64) -> KeyValue {
        KeyValue {
            key: Bytes::from(format!("key {main}")),
            value: Bytes::from(vec![b'v'; (main * 37 % 700) as usize]),
            mod_revision: main,
            ..KeyValue::default()
        }
    }

    fn cached_bytes(cache: &ClockCache<KeyValue>) -> usize {
        cache
            .slots
            .iter()
            .filter_map(|slot| slot.item.as_deref())
            .map(memory_size)
            .sum()
    }

    /// A hit always returns what was inserted, and the size stays within its bound.
    #[test]
    fn hits_return_what_was_inserted() {
        let seed = 3;
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut cache = ClockCache::for_pairs(40 << 10);
        let mut hits = 0;
        let mut lookups = 0;
        for _ in 0..20_000 {
            let main = rng.random_range(2..200);
            match cache.get(revision(main)) {
                Some(found) => {
                    assert_eq!(*found, pair(main));
                    hits += 1;
                }
                None => cache.insert_pair(revision(main), pair(main)),
            }
            lookups += 1;
            assert_eq!(cache.bytes, cached_bytes(&cache));
            assert!(cache.bytes <= 40 << 10);
        }
        assert!(hits > lookups / 10 && hits < lookups, "{hits} of {lookups}");
    }

    #[test]
    fn entries_that_are_read_are_not_evicted() {
        let mut cache = ClockCache::for_pairs(64 << 10);
        cache.insert_pair(revision(2), pair(2));
        for main in 3..5000 {
            cache.insert_pair(revision(main), pair(main));
            assert_eq!(cache.get(revision(2)), Some(&pair(2)), "after {main}");
        }
        assert_eq!(cache.get(revision(3)), None);
    }

    #[test]
    fn sweep_evicts_only_unread_entries() {
        let cache = Mutex::new(ClockCache::for_pairs(1 << 20));
        sweep(&cache, 10);
        for main in 2..100 {
            cache.lock().insert_pair(revision(main), pair(main));
        }
        cache.lock().get(revision(7)).unwrap();
        sweep(&cache, usize::MAX);
        assert!(cache.lock().contains(revision(7)));
        assert_eq!(cache.lock().bytes(), memory_size(&pair(7)));
        sweep(&cache, usize::MAX);
        assert_eq!(cache.lock().bytes(), 0);
    }

    #[test]
    fn large_pairs_are_not_cached() {
        let mut cache = ClockCache::for_pairs(8 << 10);
        let large = KeyValue {
            value: Bytes::from(vec![0; 1 << 10]),
            ..pair(2)
        };
        cache.insert_pair(revision(2), large);
        assert!(!cache.contains(revision(2)) && cache.bytes == 0);
        let mut none = ClockCache::for_pairs(0);
        none.insert_pair(revision(2), pair(2));
        assert_eq!(none.get(revision(2)), None);
    }
}
