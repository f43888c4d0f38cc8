//! The sizes of the store's caches.
//!
//! A cache takes memory only if reads benefit. Reads fill the caches of pairs and ranges, but writes fill the
//! recent versions, even on a member that serves no reads. So that cache starts small, and each read of the
//! engine raises its limit. The cache of pairs may use the part of that share that is empty.
//!
//! [`Store::age_caches`] returns the memory of caches that are no longer read.

use std::sync::atomic::Ordering::Relaxed;

use parking_lot::RwLockWriteGuard;

use super::Store;
use super::versions::cache::{sweep, trim};
use crate::mvcc::persistence::persist::VERSIONS_PER_LOCK;
use crate::storage::Sizes;

/// The limit of the recent versions before any miss. Watchers that keep up read no older versions.
const MIN_RECENT_BYTES: usize = 4 << 20;
/// What each miss adds to that limit. A few thousand misses, or a fraction of a second of load, earn all of it.
const EARNED_BYTES_PER_MISS: usize = 16 << 10;

/// Sizes of the caches, and of the store's slices.
#[derive(Debug, Clone)]
pub struct Options {
    /// The most bytes of versions to keep in memory after they are persisted, because the newest versions are
    /// read most often.
    pub recent_bytes: usize,
    /// Bytes of older versions to cache after they are read from the engine.
    pub cache_bytes: usize,
    /// Bytes of encoded ranges to cache.
    pub encoded_range_bytes: usize,
    pub sizes: Sizes,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            recent_bytes: 64 << 20,
            cache_bytes: 32 << 20,
            encoded_range_bytes: 32 << 20,
            sizes: Sizes::REAL,
        }
    }
}

impl Options {
    /// The default caches, with the small sizes that tests use.
    pub fn small() -> Options {
        Options {
            sizes: Sizes::SMALL,
            ..Options::default()
        }
    }
}

/// The current size of each cache in bytes. [`Options`] sets the limits.
#[derive(Debug, Clone, Copy)]
pub struct CacheUsage {
    /// The newest versions, including those that are not persisted yet.
    pub recent: usize,
    /// Older versions that were read from the engine.
    pub pairs: usize,
    /// Encoded segments of long ranges.
    pub ranges: usize,
    /// Encoded pieces of large revisions, which equal watchers share.
    pub events: usize,
}

impl Store {
    /// Returns the current size of each cache.
    pub fn cache_usage(&self) -> CacheUsage {
        // Take one lock at a time.
        let recent = self.read().recent.bytes();
        let pairs = self.cache.lock().bytes();
        let ranges = self.encoded_ranges.lock().bytes();
        let events = self.event_pieces.bytes();
        CacheUsage {
            recent,
            pairs,
            ranges,
            events,
        }
    }

    /// Limits each cache to this percentage of its configured size.
    pub fn set_cache_percent(&self, percent: usize) {
        if self.cache_percent.swap(percent, Relaxed) != percent {
            self.evict_recent();
            let pairs = self.pairs_limit();
            let ranges = self.cache_limit(self.options.encoded_range_bytes);
            // The items are freed after the locks are released.
            let _pairs = self.cache.lock().set_limit(pairs);
            let _ranges = self.encoded_ranges.lock().set_limit(ranges);
            // Pieces are useful only briefly, so they keep their limit, and the unread ones are evicted
            // instead.
            self.event_pieces.age();
        }
    }

    /// Evicts the pairs and ranges that were not read since the last call, and halves what the recent versions
    /// have earned.
    pub fn age_caches(&self) {
        self.misses.store(self.effective_misses() / 2, Relaxed);
        self.shrink_caches(usize::MAX);
        self.event_pieces.age();
    }

    /// Records that a read needed the engine.
    pub(super) fn record_misses(&self, count: usize) {
        self.misses.fetch_add(count, Relaxed);
    }

    /// Enforces the limits, and evicts the unread items in this many slots.
    pub(super) fn shrink_caches(&self, slots: usize) {
        self.evict_recent();
        trim(&self.cache, self.pairs_limit());
        sweep(&self.cache, slots);
        sweep(&self.encoded_ranges, slots);
    }

    /// Evicts the persisted versions that exceed their limit, a few at a time.
    fn evict_recent(&self) {
        let earned = MIN_RECENT_BYTES + self.effective_misses() * EARNED_BYTES_PER_MISS;
        let limit = earned.min(self.cache_limit(self.options.recent_bytes));
        loop {
            let mut inner = self.lock();
            let saved = inner.saved;
            for _ in 0..VERSIONS_PER_LOCK {
                if inner.recent.bytes() <= limit {
                    return;
                }
                // Unsaved versions have no other copy, so they stay even beyond the limit.
                match inner.recent.pop(saved) {
                    Some(oldest) => inner.evicted = oldest,
                    None => return,
                }
            }
            RwLockWriteGuard::unlock_fair(inner);
        }
    }

    /// The misses, up to the number that earns the configured size.
    fn effective_misses(&self) -> usize {
        let enough = self.options.recent_bytes / EARNED_BYTES_PER_MISS;
        self.misses.load(Relaxed).min(enough)
    }

    fn pairs_limit(&self) -> usize {
        let recent = self.read().recent.bytes();
        let empty = self.cache_limit(self.options.recent_bytes).saturating_sub(recent);
        self.cache_limit(self.options.cache_bytes).saturating_add(empty)
    }

    pub(super) fn cache_limit(&self, configured: usize) -> usize {
        configured.saturating_mul(self.cache_percent.load(Relaxed)) / 100
    }

    /// Whether the member has had to shrink the caches to almost nothing.
    pub(super) fn is_memory_short(&self) -> bool {
        self.cache_percent.load(Relaxed) < 25
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;

    use super::*;
    use crate::mvcc::{PairHandle, Versions};

    const MIB: usize = 1 << 20;
    const KEYS: i64 = 1500;

    fn store() -> Arc<Store> {
        Store::in_memory(Options {
            recent_bytes: 16 * MIB,
            cache_bytes: 2 * MIB,
            ..Options::small()
        })
    }

    /// Writes and saves about 12 MiB, and returns the handles.
    fn write_keys(store: &Arc<Store>) -> Vec<PairHandle> {
        for key in 0..KEYS {
            store.apply(|write| write.put(key.to_string().into(), Bytes::from_static(&[0; 8 << 10]), 0));
        }
        store.persister().save().unwrap();
        store.view().handles("0".into(), "a".into(), i64::MAX)
    }

    fn read(store: &Arc<Store>, handles: &[PairHandle]) {
        handles
            .iter()
            .for_each(|handle| drop(store.view().load(*handle).unwrap()));
    }

    #[test]
    fn recent_versions_grow_only_after_misses() {
        let store = store();
        write_keys(&store);
        let written = write_keys(&store);
        assert!(store.cache_usage().recent <= MIN_RECENT_BYTES);

        read(&store, &written);
        let written = write_keys(&store);
        let misses = store.misses.load(Relaxed);
        read(&store, &written);
        assert_eq!(store.misses.load(Relaxed), misses);
    }

    #[test]
    fn pairs_borrow_the_empty_share_of_the_recent_versions_and_return_it() {
        let store = store();
        let written = write_keys(&store);
        read(&store, &written);
        assert!(store.cache_usage().pairs > 7 * MIB);

        write_keys(&store);
        let usage = store.cache_usage();
        assert!(usage.recent > 15 * MIB && usage.recent + usage.pairs <= 18 * MIB);
    }

    #[test]
    fn aging_empties_only_caches_that_are_not_read() {
        let store = store();
        let first = write_keys(&store);
        read(&store, &first);
        write_keys(&store);
        for _ in 0..12 {
            read(&store, &first[..1]);
            read(&store, &first[..1]);
            store.age_caches();
        }
        let usage = store.cache_usage();
        assert!(usage.recent < MIN_RECENT_BYTES + MIB);
        assert_eq!(usage.pairs / (8 << 10), 1);
    }
}
