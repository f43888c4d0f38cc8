//! Decides whether a garbage collection is worth its cost.
//!
//! A collection rewrites every block that has a dead version. A block holds dozens of small versions, so
//! reclaiming 5% of a store would rewrite most of it. The collection therefore waits until a quarter of the
//! bytes is dead, which bounds the writes, or a quarter of the versions, which bounds the index.
//!
//! A survey counts the dead versions in the index. It depends on no earlier state, and so gives the same
//! result after a restart.
//!
//! Skipping single blocks instead would be wrong. If a tombstone were collected while an older put remained,
//! the key would come back at the next startup.

use std::ops::Bound;

use crate::mvcc::index::Index;
use crate::mvcc::index::key_versions::garbage;
use crate::mvcc::index::split_key::Key;

/// A collection is worthwhile when one part in this many is dead.
const DEAD_SHARE: u64 = 4;

/// A scan of the index for the versions that a compaction has made unreadable.
pub(in crate::mvcc) struct Survey {
    pub compacted: i64,
    /// Keys up to this one are done.
    after: Bound<Key>,
    versions: u64,
    dead: u64,
    /// The size of the keys and values of the dead versions.
    dead_bytes: u64,
}

impl Survey {
    pub fn new(compacted: i64) -> Survey {
        Survey {
            compacted,
            after: Bound::Unbounded,
            versions: 0,
            dead: 0,
            dead_bytes: 0,
        }
    }

    /// Visits the next `keys` keys. Returns `false` at the end of the index.
    pub fn step(&mut self, index: &Index, keys: usize) -> bool {
        let after = self.after.clone();
        let bounds = (after.as_ref().map(|key| &key[..]), Bound::Unbounded);
        let mut last = None;
        for (key, versions) in index.range(bounds).take(keys) {
            versions.with_versions(|versions| {
                self.versions += versions.len() as u64;
                for dead in garbage(versions, self.compacted) {
                    self.dead += 1;
                    self.dead_bytes += key.len() as u64 + u64::from(dead.value_len);
                }
            });
            last = Some(key);
        }
        let Some(last) = last else { return false };
        self.after = Bound::Excluded(last.to_key());
        true
    }

    /// Whether to collect a store whose keys and values have this size.
    pub fn is_worthwhile(&self, store_bytes: u64) -> bool {
        self.dead * DEAD_SHARE >= self.versions || self.dead_bytes * DEAD_SHARE >= store_bytes
    }
}
