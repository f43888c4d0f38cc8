//! Loads the key-value pairs of versions, trying these sources in order:
//!
//! ```text
//! recent versions, in memory  ──►  cache  ──►  a block of the engine
//! ```
//!
//! Versions are loaded in batches. This needs few lock acquisitions, and reads each block only once for keys
//! that were written together. Key-value pairs are passed by reference, so that a response can be encoded
//! without copying them first.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::ops::Deref;

use pontoon_proto::pb::mvccpb::KeyValue;
use smallvec::SmallVec;

use super::versions::block::Block;
use super::versions::version::Version;
use super::{Inner, Revision, Store};
use crate::storage::{Engine, Error, Result, keys};

/// Versions looked up per lock acquisition, so that a large range does not block the writer.
pub(super) const VERSIONS_PER_LOCK: usize = 200;

/// A read of more versions than this is treated as a scan. It bypasses the cache, where it would only evict
/// entries that other reads need.
const MAX_CACHED_READ: usize = 10_000;

/// The maximum size of the key-value pairs that are read from the engine before they are visited.
const MAX_READ_AHEAD_BYTES: usize = 2 << 20;

/// Versions that are looked up and prefetched before the first of them is visited.
const PREFETCHED: usize = 16;
/// The size of a cache line, and the number of lines of a value to prefetch. The hardware prefetcher fetches
/// the rest.
const CACHE_LINE: usize = 64;
const PREFETCHED_LINES: usize = 16;

/// Key-value pairs read from the engine.
type Loaded = BTreeMap<Revision, KeyValue>;
/// The results of looking up versions in memory.
type LookedUp<'a> = SmallVec<[Option<&'a Version>; PREFETCHED]>;

/// Whether key-value pairs read from the engine are added to the cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Caching {
    Fill,
    Bypass,
}

impl Caching {
    pub(super) fn of(revisions: &[Revision]) -> Caching {
        if revisions.len() > MAX_CACHED_READ {
            Caching::Bypass
        } else {
            Caching::Fill
        }
    }
}

impl Store {
    /// Calls `visit` with the key-value pair of each of `revisions`, in order. `lock` provides access to the
    /// in-memory versions, through either a read lock or the lock that the writer already holds.
    pub(super) fn load_each<G: Deref<Target = Inner>>(
        &self,
        lock: impl Fn() -> G,
        mut revisions: &[Revision],
        caching: Caching,
        visit: &mut dyn FnMut(&KeyValue),
    ) -> Result<()> {
        let mut loaded = Loaded::new();
        while !revisions.is_empty() {
            let (next, rest) = revisions.split_at(revisions.len().min(VERSIONS_PER_LOCK));
            let visited = self.visit_in_memory(&lock(), next, &mut loaded, visit);
            if visited == next.len() {
                revisions = rest;
                continue;
            }
            revisions = &revisions[visited..];
            // A version is evicted from memory only after it is persisted, so the engine has it.
            let missing = self.missing(&lock(), &next[visited..]);
            loaded = self.read_blocks(missing)?;
            self.record_misses(loaded.len());
            if caching == Caching::Fill {
                let mut cache = self.cache();
                loaded
                    .iter()
                    .for_each(|(revision, pair)| cache.insert_pair(*revision, pair));
            }
        }
        Ok(())
    }

    /// Like `load_each`, but stops at the first version that is only in the engine. Returns whether all
    /// versions were visited.
    pub(super) fn load_from_memory(
        &self,
        inner: &Inner,
        revisions: &[Revision],
        visit: &mut dyn FnMut(&KeyValue),
    ) -> bool {
        self.visit_in_memory(inner, revisions, &mut Loaded::new(), visit) == revisions.len()
    }

    /// Visits versions up to the first that is not in memory. Returns the number visited.
    fn visit_in_memory(
        &self,
        inner: &Inner,
        revisions: &[Revision],
        loaded: &mut Loaded,
        visit: &mut dyn FnMut(&KeyValue),
    ) -> usize {
        let mut cache = None;
        let mut visited = 0;
        for group in revisions.chunks(PREFETCHED) {
            let found: LookedUp<'_> = group.iter().map(|revision| inner.recent.get(*revision)).collect();
            prefetch(&found);
            for (revision, found) in group.iter().zip(found) {
                if let Some(version) = found {
                    visit(&version.kv);
                } else if let Some(pair) = loaded.remove(revision) {
                    visit(&pair);
                } else if let Some(pair) = cache.get_or_insert_with(|| self.cache()).get(*revision) {
                    visit(pair);
                } else {
                    return visited;
                }
                visited += 1;
            }
        }
        visited
    }

    /// Returns the revisions to read from the engine, always including the first.
    fn missing(&self, inner: &Inner, revisions: &[Revision]) -> Vec<Revision> {
        let cache = self.cache();
        let mut missing: Vec<Revision> = revisions.iter().take(1).copied().collect();
        let later = revisions.iter().skip(1);
        missing.extend(
            later.filter(|revision| inner.recent.get(**revision).is_none() && !cache.contains(**revision)),
        );
        missing
    }

    /// Reads the first revision, and as many of the others as [`MAX_READ_AHEAD_BYTES`] allows.
    fn read_blocks(&self, mut revisions: Vec<Revision>) -> Result<Loaded> {
        let first = revisions.first().copied();
        // Sort so that versions in the same block are adjacent.
        revisions.sort_unstable();
        let engine = self.engine();
        let mut blocks = BlockReader::new(&*engine);
        let mut loaded = Vec::with_capacity(revisions.len());
        let mut bytes = 0;
        for revision in revisions {
            if bytes < MAX_READ_AHEAD_BYTES || Some(revision) == first {
                let pair = blocks.find(revision)?.kv;
                bytes += pair.key.len() + pair.value.len();
                loaded.push((revision, pair));
            }
        }
        Ok(loaded.into_iter().collect())
    }

    /// Loads a whole version without caching it, for history and for scans that read everything once.
    pub(super) fn load_version(&self, revision: Revision) -> Result<Version> {
        if let Some(version) = self.read().recent.copy(revision) {
            return Ok(version);
        }
        self.record_misses(1);
        BlockReader::new(&*self.engine()).find(revision)
    }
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

/// Reads versions from the engine's blocks, and caches the most recent block.
pub(super) struct BlockReader<'a> {
    engine: &'a dyn Engine,
    last: Option<Block>,
}

impl<'a> BlockReader<'a> {
    pub fn new(engine: &'a dyn Engine) -> BlockReader<'a> {
        BlockReader { engine, last: None }
    }

    /// Returns the version at `revision`, which must exist.
    pub fn find(&mut self, revision: Revision) -> Result<Version> {
        if let Some(block) = &self.last
            && let Some(version) = block.find(revision)?
        {
            return Ok(version);
        }
        let missing = || {
            let Revision { main, sub } = revision;
            Error::Corrupt(format!("no version at revision {main}.{sub}"))
        };
        let first = keys::blocks().start;
        let last = keys::block(revision.main, revision.sub);
        let (_, bytes) = self.engine.floor(&first, &last)?.ok_or_else(missing)?;
        let block = Block::parse(bytes)?;
        let version = block.find(revision)?.ok_or_else(missing)?;
        self.last = Some(block);
        Ok(version)
    }
}
