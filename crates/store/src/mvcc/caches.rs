//! The sizes of the store's caches.

use std::sync::atomic::Ordering::Relaxed;

use super::Store;
use super::persist::VERSIONS_PER_LOCK;
use crate::storage::Sizes;

/// Sizes of the caches, and of the store's slices.
#[derive(Debug, Clone)]
pub struct Options {
    /// Bytes of versions to keep in memory after they are persisted, because the newest versions are read
    /// most often.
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
}

impl Store {
    /// Returns the current size of each cache.
    pub fn cache_usage(&self) -> CacheUsage {
        // Take one lock at a time.
        let recent = self.read().recent.bytes();
        let pairs = self.cache().bytes();
        let ranges = self.encoded_ranges().bytes();
        CacheUsage {
            recent,
            pairs,
            ranges,
        }
    }

    /// Limits each cache to this percentage of its configured size.
    pub fn set_cache_percent(&self, percent: usize) {
        if self.cache_percent.swap(percent, Relaxed) != percent {
            // The items are freed after the locks are released.
            let _pairs = self.cache().set_limit(self.cache_limit(self.options.cache_bytes));
            let _ranges = self
                .encoded_ranges()
                .set_limit(self.cache_limit(self.options.encoded_range_bytes));
            self.evict_recent();
        }
    }

    /// Evicts the persisted versions that exceed their limit, a few at a time.
    pub(super) fn evict_recent(&self) {
        let limit = self.cache_limit(self.options.recent_bytes);
        loop {
            let mut inner = self.lock();
            let saved = inner.saved;
            for _ in 0..VERSIONS_PER_LOCK {
                if inner.recent.bytes() <= limit {
                    return;
                }
                match inner.recent.pop(saved) {
                    Some(oldest) => inner.evicted = oldest,
                    None => return,
                }
            }
        }
    }

    fn cache_limit(&self, configured: usize) -> usize {
        configured.saturating_mul(self.cache_percent.load(Relaxed)) / 100
    }
}
