//! Divides `--cache-bytes` among a member's caches.
//!
//! A cache allocates memory only as it fills, so a share that a workload does not use costs nothing.

use pontoon_store::state;

/// sled cannot run without a cache.
const MIN_ENGINE_BYTES: u64 = 256 << 10;

/// The size limit of each cache, in bytes.
#[derive(Debug, Clone)]
pub struct CacheBudget {
    /// The newest log entries.
    pub log: usize,
    /// sled's pages.
    pub engine: u64,
    /// Versions and encoded ranges.
    pub store: state::Options,
}

impl CacheBudget {
    /// Divides `total` bytes.
    pub fn new(total: u64) -> CacheBudget {
        let share = |of_32: u64| usize::try_from(total / 32 * of_32).unwrap_or(usize::MAX);
        CacheBudget {
            log: share(1),
            engine: MIN_ENGINE_BYTES.max(share(1) as u64),
            store: state::Options {
                recent_bytes: share(14),
                cache_bytes: share(8),
                encoded_range_bytes: share(8),
                ..state::Options::default()
            },
        }
    }
}
