//! Decides whether a garbage collection is worth its cost.
//!
//! A collection rewrites every block that has a dead version. A block holds dozens of small versions, so
//! reclaiming 5% of a store would rewrite most of it. The collection therefore waits until a quarter of the
//! bytes is dead, which bounds the writes, or a quarter of the versions, which bounds the index.
//!
//! A survey counts the dead versions in the index. The index has no sizes, so it reads a sample of them. It
//! depends on no earlier state, and so gives the same result after a restart.
//!
//! Skipping single blocks instead would be wrong. If a tombstone were collected while an older put remained,
//! the key would come back at the next startup.

use std::ops::Bound;

use super::index::Index;
use super::index::key_versions::garbage;
use super::index::split_key::Key;
use super::revision::Revision;

/// A collection is worthwhile when one part in this many is dead.
const DEAD_SHARE: u64 = 4;
/// The sample is halved when it reaches this size.
const MAX_SAMPLE: usize = 256;

/// A scan of the index for the versions that a compaction has made unreadable.
pub(super) struct Survey {
    pub compacted: i64,
    /// Keys up to this one are done.
    after: Bound<Key>,
    versions: u64,
    dead: u64,
    /// One of every `stride` dead versions.
    sample: Vec<Revision>,
    stride: u64,
}

impl Survey {
    pub fn new(compacted: i64) -> Survey {
        Survey {
            compacted,
            after: Bound::Unbounded,
            versions: 0,
            dead: 0,
            sample: Vec::new(),
            stride: 1,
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
                    self.add_dead(dead.revision);
                }
            });
            last = Some(key);
        }
        let Some(last) = last else { return false };
        self.after = Bound::Excluded(last.to_key());
        true
    }

    fn add_dead(&mut self, revision: Revision) {
        self.dead += 1;
        // A hash selects the versions. Their position would not do, as puts and tombstones often alternate.
        let is_sampled = |revision: &Revision, stride: u64| {
            let hash = crc32c::crc32c_append(revision.sub, &revision.main.to_be_bytes());
            u64::from(hash).is_multiple_of(stride)
        };
        if is_sampled(&revision, self.stride) {
            self.sample.push(revision);
        }
        if self.sample.len() >= MAX_SAMPLE && self.stride < self.dead {
            self.stride *= 2;
            self.sample.retain(|revision| is_sampled(revision, self.stride));
        }
    }

    /// Whether to collect a store of `store_bytes`. `size_of` returns the size of a version's key and value.
    pub fn is_worthwhile(&self, store_bytes: u64, size_of: impl FnMut(Revision) -> u64) -> bool {
        if self.dead * DEAD_SHARE >= self.versions {
            return true;
        }
        let sampled_bytes: u64 = self.sample.iter().copied().map(size_of).sum();
        let mean_bytes = sampled_bytes.checked_div(self.sample.len() as u64).unwrap_or(0);
        mean_bytes * self.dead * DEAD_SHARE >= store_bytes
    }
}
