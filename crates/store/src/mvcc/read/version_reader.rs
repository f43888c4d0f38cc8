//! Loads the key-value pairs of versions, trying these sources in order:
//!
//! ```text
//! recent versions, in memory  ──►  cache  ──►  a direct read of the value file  ──►  the whole block
//! ```
//!
//! Versions are loaded in slices, which need few lock acquisitions. A visitor only borrows each [`Pair`]. It
//! can therefore encode a response without an intermediate copy, and cannot retain a buffer that others
//! share.

use std::hint::black_box;
use std::ops::Deref;

use bytes::{Bytes, BytesMut};
use parking_lot::MutexGuard;
use pontoon_proto::pb::mvccpb::KeyValue;
use smallvec::SmallVec;

use crate::mvcc::stored_versions::BlockReader;
use crate::mvcc::versions::cache::compact_copy;
use crate::mvcc::versions::pair::{self, Pair, PairHandle};
use crate::mvcc::versions::version::Version;
use crate::mvcc::{Inner, Revision, SLICE_BYTES, Store};
use crate::storage::Result;

/// Versions looked up per lock acquisition, so that a large range does not block the writer.
pub(in crate::mvcc) const VERSIONS_PER_LOCK: usize = 200;

/// A larger read of several versions would only evict entries that other reads need.
const MAX_CACHED_BYTES: usize = 32 << 10;

/// Versions that are looked up and prefetched before the first of them is visited.
const PREFETCHED: usize = 16;
/// The size of a cache line, and the number of lines of a value to prefetch. The hardware prefetcher fetches
/// the rest.
const CACHE_LINE: usize = 64;
const PREFETCHED_LINES: usize = 16;

/// The encoded pairs that were read from the engine, at the positions of their handles.
type Loaded = SmallVec<Option<Bytes>, 1>;
/// The results of looking up versions in memory.
type LookedUp<'a> = SmallVec<Option<&'a Version>, PREFETCHED>;

/// Whether key-value pairs read from the engine are added to the cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::mvcc) enum Caching {
    Fill,
    Bypass,
}

impl Caching {
    pub(in crate::mvcc) fn of(handles: &[PairHandle]) -> Caching {
        if handles.len() == 1 || pair::total_len(handles) <= MAX_CACHED_BYTES {
            Caching::Fill
        } else {
            Caching::Bypass
        }
    }
}

impl Store {
    /// Calls `visit` with the key-value pair of each handle, in order. `lock` provides access to the
    /// in-memory versions, through either a read lock or the lock that the writer already holds.
    pub(in crate::mvcc) fn load_each<G: Deref<Target = Inner>>(
        &self,
        lock: impl Fn() -> G,
        mut handles: &[PairHandle],
        caching: Caching,
        visit: &mut dyn FnMut(Pair<'_>),
    ) -> Result<()> {
        while !handles.is_empty() {
            let mut slice = first_slice(handles);
            let inner = lock();
            let mut visited = self.visit_in_memory(&inner, slice, &[], visit);
            if visited < slice.len() {
                slice = &slice[visited..];
                let missing = self.missing(&inner, slice);
                drop(inner);
                // A version is evicted from memory only after it is persisted, so the engine has it.
                let loaded = self.read_stored(slice, &missing, caching)?;
                // This stops early if another version was evicted meanwhile.
                visited += self.visit_in_memory(&lock(), slice, &loaded, visit);
            }
            assert!(visited > 0, "the first version of a slice was not loaded");
            handles = &handles[visited..];
        }
        Ok(())
    }

    /// Like `load_each`, but stops at the first version that is only in the engine. Returns whether all
    /// versions were visited.
    pub(in crate::mvcc) fn load_from_memory(
        &self,
        inner: &Inner,
        handles: &[PairHandle],
        visit: &mut dyn FnMut(Pair<'_>),
    ) -> bool {
        self.visit_in_memory(inner, handles, &[], visit) == handles.len()
    }

    /// Visits versions up to the first that is not in memory. Returns the number visited.
    fn visit_in_memory(
        &self,
        inner: &Inner,
        handles: &[PairHandle],
        loaded: &[Option<Bytes>],
        visit: &mut dyn FnMut(Pair<'_>),
    ) -> usize {
        // The cache is locked only on demand, so that reads of recent versions do not contend for it.
        let mut cache = None;
        let mut visited = 0;
        for group in handles.chunks(PREFETCHED) {
            let found: LookedUp<'_> = group.iter().map(|it| inner.recent.get(it.revision)).collect();
            prefetch(&found);
            for (handle, found) in group.iter().zip(found) {
                if let Some(version) = found {
                    visit(Pair::Decoded(&version.kv));
                } else if let Some(Some(encoded)) = loaded.get(visited) {
                    visit(Pair::Encoded(encoded));
                } else if let Some(pair) = cache
                    .get_or_insert_with(|| self.cache.lock())
                    .get(handle.revision)
                {
                    visit(Pair::Decoded(pair));
                } else {
                    return visited;
                }
                visited += 1;
            }
        }
        // A long list would otherwise take the lock again before a waiting read has woken up.
        if let Some(cache) = cache.filter(|_| visited > PREFETCHED) {
            MutexGuard::unlock_fair(cache);
        }
        visited
    }

    /// Returns the positions of the versions to read from the engine, always including the first.
    fn missing(&self, inner: &Inner, handles: &[PairHandle]) -> Vec<usize> {
        let cache = self.cache.lock();
        let is_missing = |revision| inner.recent.get(revision).is_none() && !cache.contains(revision);
        // The first version is read even if another thread has cached it since. It could be evicted again,
        // and the caller would make no progress.
        let later = (1..handles.len()).filter(|at| is_missing(handles[*at].revision));
        std::iter::once(0).chain(later).collect()
    }

    fn read_stored(&self, handles: &[PairHandle], missing: &[usize], caching: Caching) -> Result<Loaded> {
        self.record_misses(missing.len());
        let stored = self.stored();
        let mut loaded = Loaded::from_iter(std::iter::repeat_n(None, handles.len()));
        stored.read_direct(handles, missing, 0, &mut |at, verified| {
            loaded[at] = Some(verified.buffer.slice_ref(verified.encoded));
        });

        let mut failed = Vec::from_iter(missing.iter().copied().filter(|at| loaded[*at].is_none()));
        // Versions in the same block become adjacent.
        failed.sort_unstable_by_key(|at| handles[*at].revision);
        let mut blocks = BlockReader::new(&*stored.engine);
        for at in failed {
            let mut encoded = BytesMut::with_capacity(handles[at].len as usize);
            pair::encode(&blocks.find(handles[at].revision)?.kv, &mut encoded);
            loaded[at] = Some(encoded.freeze());
        }

        if caching == Caching::Fill {
            for (handle, encoded) in handles.iter().zip(&loaded) {
                if let Some(encoded) = encoded {
                    let pair = Pair::Encoded(encoded).to_key_value();
                    self.cache.lock().insert_pair(handle.revision, pair);
                }
            }
        }
        Ok(loaded)
    }

    /// Loads a whole version with its stamp, without caching it.
    pub(in crate::mvcc) fn load_version(&self, revision: Revision) -> Result<Version> {
        let in_memory = self.read().recent.copy(revision);
        let mut version = match in_memory {
            Some(version) if !version.tombstone => return Ok(version),
            Some(tombstone) => tombstone,
            None => {
                self.record_misses(1);
                BlockReader::new(&*self.engine()).find(revision)?
            }
        };
        // The caller may keep it, which must not retain its block.
        version.kv = compact_copy(&version.kv);
        Ok(version)
    }
}

/// The leading handles that are loaded together: at least one, and otherwise at most [`SLICE_BYTES`].
fn first_slice(handles: &[PairHandle]) -> &[PairHandle] {
    let mut bytes = 0;
    let mut count = 0;
    for handle in handles.iter().take(VERSIONS_PER_LOCK) {
        bytes += handle.len as usize;
        if bytes > SLICE_BYTES {
            break;
        }
        count += 1;
    }
    &handles[..count.max(1)]
}

/// Prefetches key-value pairs into the CPU cache. A range read spends most of its time waiting for memory,
/// and independent loads can overlap.
fn prefetch(found: &LookedUp<'_>) {
    if found.len() < 2 {
        return;
    }
    let versions = || found.iter().copied().flatten();
    black_box(versions().fold(0, |sum, version| sum ^ version.kv.value.len()));
    // A put's key and value share one buffer, key first. The value's last byte may be on a separate cache
    // line.
    let lines = versions().flat_map(|version| {
        let KeyValue { key, value, .. } = &version.kv;
        let within = value.iter().step_by(CACHE_LINE).take(PREFETCHED_LINES);
        within.chain(key.first()).chain(value.last())
    });
    black_box(lines.fold(0, |sum, byte| sum ^ byte));
}
