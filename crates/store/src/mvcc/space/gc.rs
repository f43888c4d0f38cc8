//! Garbage collection: frees the space of versions that compaction has made unreadable.
//!
//! It runs in two phases, both in small steps. The first removes the versions from the index, the second
//! rewrites the engine's blocks without them:
//!
//! ```text
//! compacted: 5         index    a: 2.0  4.0  7.0    b: 3.0           removed: 2.0, as a reader at 5 sees 4.0
//!                      blocks   [2.0  3.0  4.0]  [7.0]        ──►    [3.0  4.0]  [7.0]
//! ```
//!
//! A crash between the phases is harmless: startup finds the remaining versions in the blocks, and they are
//! collected again.
//!
//! In a large store, a [survey](super::gc_survey) comes first, and may defer the collection.

use std::ops::{Bound, ControlFlow};
use std::sync::atomic::Ordering;

use parking_lot::{RwLockReadGuard, RwLockWriteGuard};

use super::footprint::CompactedTombstones;
use super::gc_survey::Survey;
use crate::mvcc::index::split_key::Key;
use crate::mvcc::read::view::KEYS_PER_LOCK;
use crate::mvcc::stored_versions::block_at;
use crate::mvcc::versions::block::{self, Block};
use crate::mvcc::versions::entry::Entry;
use crate::mvcc::{Inner, Persister, Revision, Store};
use crate::storage::{Batch, Error, GcEffort, GcScope, Result, Sizes};

/// How much garbage collection may slow down other work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum GcPace {
    /// Minimize the impact on other work.
    #[default]
    Gentle,
    /// A client is waiting for the collection to finish.
    Quick,
    /// Run at full speed: if collection falls further behind, space will run out.
    Full,
}

/// Above this much garbage in the engine's files, collection runs at full pace.
const MAX_GARBAGE_BYTES: u64 = 256 << 20;

/// Blocks rewritten per step.
const BLOCKS_PER_STEP: usize = 64;

/// A garbage collection in progress.
pub(in crate::mvcc) enum GcTask {
    /// Decides whether to collect. Nothing has been removed yet.
    Survey(Survey),
    Index(IndexPass),
    Blocks(BlockPass),
}

/// The first phase, which removes versions from the index.
pub(in crate::mvcc) struct IndexPass {
    compacted: i64,
    /// Keys up to this one are done.
    after: Bound<Key>,
    removed: Vec<Revision>,
    retained: CompactedTombstones,
}

/// The second phase, which rewrites the blocks that contain the removed versions.
pub(in crate::mvcc) struct BlockPass {
    compacted: i64,
    /// In revision order. The versions before the position `next` are done.
    pub removed: Vec<Revision>,
    pub next: usize,
}

impl GcTask {
    fn collect(compacted: i64) -> GcTask {
        GcTask::Index(IndexPass {
            compacted,
            after: Bound::Unbounded,
            removed: Vec::new(),
            retained: CompactedTombstones::default(),
        })
    }
}

impl Inner {
    /// Only a collection removes the placeholder of a lost version, so a damaged store does not wait.
    fn may_defer_gc(&self, sizes: &Sizes) -> bool {
        self.bytes >= sizes.gc_deferring_bytes
            && self.gc_required <= self.gc_revision
            && !self.damage.has_placeholders()
    }
}

impl Store {
    /// The revision up to which garbage has been collected.
    pub fn gc_revision(&self) -> i64 {
        self.read().gc_revision
    }

    /// Requests that everything that is compacted be collected, at least at this pace. A caller that waits for
    /// the collection must keep repeating the request.
    pub fn request_gc(&self, pace: GcPace) {
        {
            let mut inner = self.lock();
            inner.gc_required = inner.compacted;
        }
        let mut requested = self.gc_pace.lock();
        *requested = pace.max(*requested);
        self.wake_persister();
    }

    /// Raises the effort of every collection to [`GcEffort::Eager`], or ends that.
    pub fn set_eager_gc(&self, is_eager: bool) {
        self.is_gc_eager.store(is_eager, Ordering::Relaxed);
    }

    fn gc_scope(&self) -> GcScope {
        let effort = if self.is_gc_eager.load(Ordering::Relaxed) {
            GcEffort::Eager
        } else {
            GcEffort::Normal
        };
        GcScope {
            effort,
            ..GcScope::default()
        }
    }

    /// Whether garbage collection can free space.
    pub fn has_garbage(&self) -> bool {
        let inner = self.read();
        inner.gc_revision < inner.published.compacted || self.engine().garbage_bytes(self.gc_scope()) > 0
    }

    /// Whether a compaction has been neither collected nor deferred, for example because a view pins it.
    pub fn is_gc_pending(&self) -> bool {
        let inner = self.read();
        inner.gc_revision.max(inner.gc_deferred) < inner.published.compacted
    }

    /// Keeps existing blocks and value files unchanged, while new blocks are still persisted. A collection that
    /// overtook an export would leave it with a put but without the tombstone that follows.
    pub(in crate::mvcc) fn pause_rewrites(&self) -> RwLockReadGuard<'_, ()> {
        self.rewrite_gate.read()
    }
}

impl Persister {
    /// Collects garbage for about `keys` keys. Returns `true` if there is more to do. A damaged block pauses
    /// the collection until it is repaired, and an export until it ends.
    pub fn gc_step(&self, keys: usize) -> Result<bool> {
        self.gc_step_within(keys, u64::MAX)
    }

    /// Like [`Persister::gc_step`], but also pauses at a block whose rewrite would exceed `room` bytes.
    pub fn gc_step_within(&self, keys: usize, room: u64) -> Result<bool> {
        let Some(_no_export) = self.store.rewrite_gate.try_write() else {
            return Ok(false);
        };
        let mut gc = self.gc.lock();
        assert!(keys > 0, "a step of garbage collection must visit a key");
        let slice = keys.min(KEYS_PER_LOCK);
        for _ in 0..keys.div_ceil(slice) {
            *gc = match gc.take().or_else(|| self.start_gc()) {
                None => break,
                Some(GcTask::Survey(survey)) => self.gc_survey(survey, slice),
                Some(GcTask::Index(pass)) => Some(self.gc_index(pass, slice)),
                Some(GcTask::Blocks(pass)) => {
                    let (task, is_blocked) = self.gc_blocks(pass, room)?;
                    *gc = task;
                    return Ok(gc.is_some() && !is_blocked);
                }
            };
            // `keys` does not measure the disk I/O of a rewrite, so that gets a step of its own.
            if let Some(GcTask::Blocks(_)) = *gc {
                break;
            }
        }
        Ok(gc.is_some())
    }

    /// Whether a collection has blocks left to rewrite.
    pub fn is_rewriting_blocks(&self) -> bool {
        matches!(*self.gc.lock(), Some(GcTask::Blocks(_)))
    }

    /// Reclaims some of the engine's disk space that deleted data occupies, and writes at most `room` bytes.
    /// Returns `true` if there may be more to reclaim.
    pub fn collect_garbage(&self, effort: GcEffort, room: u64) -> Result<bool> {
        let Some(_no_export) = self.store.rewrite_gate.try_write() else {
            return Ok(false);
        };
        match self.store.engine().collect_garbage(GcScope {
            effort: effort.max(self.store.gc_scope().effort),
            is_rewriting: effort < GcEffort::Exhaustive && self.is_rewriting_blocks(),
            room,
        }) {
            Err(Error::DamagedBlock(_) | Error::UnreadableBlock(_)) => Ok(false),
            collected => collected,
        }
    }

    /// Returns the required pace. This is the highest pace requested since the last call, or full pace if
    /// another compaction is waiting for the current collection or the engine holds too much garbage.
    pub fn take_gc_pace(&self) -> GcPace {
        let requested = std::mem::take(&mut *self.store.gc_pace.lock());
        let collecting = match &*self.gc.lock() {
            Some(GcTask::Index(pass)) => Some(pass.compacted),
            Some(GcTask::Blocks(pass)) => Some(pass.compacted),
            Some(GcTask::Survey(_)) | None => None,
        };
        let is_next_waiting =
            collecting.is_some_and(|compacted| compacted < self.store.read().published.compacted);
        if is_next_waiting || self.store.engine().garbage_bytes(GcScope::default()) > MAX_GARBAGE_BYTES {
            GcPace::Full
        } else {
            requested
        }
    }

    /// Returns the number of versions collected since the last call.
    pub fn take_reclaimed(&self) -> u64 {
        self.reclaimed.swap(0, Ordering::Relaxed)
    }

    /// Starts a collection up to the compacted revision, but not beyond the oldest pinned revision or the
    /// newest persisted revision. A version that was persisted after its removal from the index would never
    /// be found again.
    fn start_gc(&self) -> Option<GcTask> {
        let inner = self.store.read();
        let pinned = self.store.oldest_pin().unwrap_or(i64::MAX);
        let saved = match inner.unsaved_bytes {
            0 => i64::MAX,
            _ => inner.saved.main,
        };
        let compacted = inner.published.compacted.min(pinned).min(saved);
        if compacted <= inner.gc_revision {
            None
        } else if inner.may_defer_gc(self.store.sizes()) {
            // Without this check, a deferred collection would be surveyed again at every step.
            (compacted > inner.gc_deferred).then(|| GcTask::Survey(Survey::new(compacted)))
        } else {
            Some(GcTask::collect(compacted))
        }
    }

    fn gc_survey(&self, mut survey: Survey, keys: usize) -> Option<GcTask> {
        // A request or damage that arrives during the survey makes its result irrelevant.
        if !self.store.read().may_defer_gc(self.store.sizes()) {
            return self.start_gc();
        }
        if survey.step(&self.store.read().index, keys) {
            return Some(GcTask::Survey(survey));
        }
        if survey.is_worthwhile(self.store.logical_bytes()) {
            return Some(GcTask::collect(survey.compacted));
        }
        self.store.lock().gc_deferred = survey.compacted;
        None
    }

    fn gc_index(&self, mut pass: IndexPass, keys: usize) -> GcTask {
        let compacted = pass.compacted;
        let mut inner = self.store.lock();
        let oldest_read = self.store.oldest_pin();
        assert!(
            compacted <= oldest_read.unwrap_or(inner.published.compacted),
            "collecting up to revision {compacted} would remove versions that can be read"
        );
        let mut empty = Vec::new();
        let mut last = None;
        let mut visited = 0;
        let bounds = (pass.after.as_ref().map(|key| &key[..]), Bound::Unbounded);
        inner.index.update_range(bounds, |key, versions| {
            versions.compact(compacted, &mut pass.removed);
            match versions.with_versions(|versions| versions.last().copied()) {
                None => empty.push(key.to_key()),
                // This tombstone stays for watches, so it must not count as reclaimable.
                Some(newest) if newest.is_tombstone() && newest.revision.main == compacted => {
                    pass.retained.add(key)
                }
                Some(_) => {}
            }
            visited += 1;
            if visited < keys {
                return ControlFlow::Continue(());
            }
            last = Some(key.to_key());
            ControlFlow::Break(())
        });
        for key in empty {
            inner.index.remove(&key);
        }
        self.store.publish_footprint(&inner);
        RwLockWriteGuard::unlock_fair(inner);
        if let Some(last) = last {
            pass.after = Bound::Excluded(last);
            return GcTask::Index(pass);
        }

        self.set_compacted_tombstones(compacted, pass.retained);
        let mut removed = pass.removed;
        self.reclaimed.fetch_add(removed.len() as u64, Ordering::Relaxed);
        // A put must leave the engine no later than its tombstone, or a crash would bring the key back.
        removed.sort_unstable();
        GcTask::Blocks(BlockPass {
            compacted,
            removed,
            next: 0,
        })
    }

    fn set_compacted_tombstones(&self, main: i64, mut tombstones: CompactedTombstones) {
        // All versions of a revision have the same stamp. The engine records a failed read.
        if tombstones.count > 0
            && let Ok(first) = self.store.load_version(Revision { main, sub: 0 })
        {
            tombstones.stored_bytes += tombstones.count * first.stamp_len() as u64;
        }
        self.store.lock().compacted_tombstones = tombstones;
    }

    /// Returns the remaining work, and whether it begins with a block that is damaged or does not fit.
    fn gc_blocks(&self, pass: BlockPass, room: u64) -> Result<(Option<GcTask>, bool)> {
        let removed = &pass.removed;
        let mut next = pass.next;
        let mut is_blocked = false;
        let mut batch = Batch::default();
        let mut freed = 0;
        let mut written = 0;
        for _ in 0..BLOCKS_PER_STEP {
            let Some(revision) = removed.get(next) else { break };
            let at = block_at(&*self.store.engine(), *revision);
            // Skipping the block would break the revision order, so wait for its repair.
            if let Err(Error::DamagedBlock(_) | Error::UnreadableBlock(_)) = at {
                is_blocked = true;
                break;
            }
            let Some((key, bytes)) = at? else {
                next += 1;
                continue;
            };
            let (retained, last, bytes) = split_block(&Block::parse(bytes)?, removed)?;
            if retained.is_empty() {
                batch.delete(key);
            } else {
                let block = block::encode(&retained);
                written += block.len();
                if written as u64 > room {
                    is_blocked = true;
                    break;
                }
                batch.put(key, block);
            }
            freed += bytes;
            // Skip all versions up to the end of this block, and always advance by at least one.
            next = removed
                .partition_point(|revision| *revision <= last)
                .max(next + 1);
            if written >= self.store.sizes().gc_step_bytes {
                break;
            }
        }
        // A view that was opened since the index pass must not need the removed versions either.
        assert!(
            self.store.oldest_pin().is_none_or(|pin| pass.compacted <= pin),
            "garbage collection has passed an open view"
        );
        if !batch.is_empty() {
            self.commit(batch)?;
        }

        let collected = &removed[pass.next..next];
        self.store.stored().forget(collected);
        // The copy of a defragmentation has its own table of locations.
        if let Some(copy) = &*self.defrag.lock() {
            copy.to.forget(collected);
        }
        let mut inner = self.store.lock();
        inner.bytes = inner.bytes.saturating_sub(freed);
        // All of these versions have been persisted, so they can be evicted from memory.
        for revision in collected {
            inner.recent.remove(*revision);
            inner.damage.remove_placeholder(*revision);
        }
        if next < removed.len() {
            let rest = GcTask::Blocks(BlockPass { next, ..pass });
            return Ok((Some(rest), is_blocked));
        }
        inner.gc_revision = pass.compacted;
        Ok((None, false))
    }
}

/// Splits a block. Returns the versions to retain, the block's last revision, and the size of the removed
/// versions.
fn split_block(block: &Block, removed: &[Revision]) -> Result<(Vec<Entry>, Revision, u64)> {
    let mut retained = Vec::new();
    let mut last = Revision::default();
    let mut freed = 0;
    for entry in block.entries() {
        let entry = entry?;
        last = entry.revision();
        match removed.binary_search(&last) {
            Ok(_) => freed += entry.logical_bytes() as u64,
            Err(_) => retained.push(entry),
        }
    }
    Ok((retained, last, freed))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::mvcc::{KeyRange, Options, Write};

    #[test]
    fn collected_versions_are_evicted_incrementally() {
        let store = Store::in_memory(Options::small());
        let persister = store.persister();
        let key = Bytes::from_static(b"k");
        let value = Bytes::from(vec![0; 300]);
        for _ in 0..2000 {
            store.apply(|write| write.put(key.clone(), value.clone(), 0));
        }
        let revision = store.view().revision;
        store.apply(|write| write.compact(revision));
        persister.save().unwrap();
        let in_memory = || {
            let inner = store.read();
            inner.recent.copies(Revision::default(), inner.saved).count()
        };
        assert_eq!(in_memory(), 2000);
        let mut steps = 0;
        while persister.gc_step(10).unwrap() {
            steps += 1;
        }
        assert_eq!(in_memory(), 1, "only the newest version stays in memory");
        assert!(steps > 1, "eviction takes several steps");
    }

    /// A store that is large enough to defer collections.
    struct Large(Persister);

    impl Large {
        const KEYS: u32 = 5000;

        fn new() -> Large {
            let large = Large(Store::in_memory(Options::small()).persister());
            large.put(0..Large::KEYS, 1000);
            large
        }

        fn apply(&self, change: impl FnOnce(&mut Write<'_>)) {
            self.0.store.apply(change);
            self.0.save().unwrap();
        }

        fn put(&self, keys: std::ops::Range<u32>, bytes: usize) {
            let value = Bytes::from(vec![0; bytes]);
            self.apply(|write| keys.for_each(|key| write.put(format!("{key:05}").into(), value.clone(), 0)));
        }

        fn delete(&self, from: &'static str, to: &'static str) {
            self.apply(|write| assert!(write.delete_range(&KeyRange::new(&from.into(), &to.into())) > 0));
        }

        fn compact(&self) {
            let revision = self.0.store.published_revision();
            self.apply(|write| write.compact(revision));
        }

        /// Returns the number of versions that were reclaimed.
        fn collect(&self) -> u64 {
            while self.0.gc_step(100).unwrap() {}
            self.0.take_reclaimed()
        }
    }

    #[test]
    fn collection_waits_for_a_quarter_of_the_store_or_for_a_request() {
        let store = Large::new();
        store.put(0..1000, 1000);
        store.compact();
        assert_eq!(store.collect(), 0);
        assert!(!store.0.gc_step(1).unwrap(), "the survey is not repeated");
        store.put(0..1000, 1000);
        assert_eq!(store.collect(), 0, "history is not garbage");
        store.compact();
        assert_eq!(store.collect(), 2000);

        store.put(0..10, 1000);
        store.compact();
        assert_eq!(store.collect(), 0);
        store.0.store.request_gc(GcPace::Gentle);
        assert_eq!(store.collect(), 10);
    }

    #[test]
    fn few_large_or_many_small_dead_versions_are_collected() {
        for (count, bytes) in [(300, 10_000), (1000, 1)] {
            let store = Large::new();
            store.put(10_000..10_000 + count, bytes);
            store.delete("1", "2");
            store.put(20_000..20_001, 1);
            store.compact();
            assert_eq!(store.collect(), 2 * u64::from(count));
        }
    }

    #[test]
    fn rewrite_of_blocks_waits_for_room() {
        let store = Large::new();
        store.delete("00000", "02001");
        store.put(20_000..20_001, 1);
        store.compact();
        let before = store.0.store.logical_bytes();
        while store.0.gc_step_within(100, 0).unwrap() {}
        assert!(store.0.is_rewriting_blocks());
        let freed = before - store.0.store.logical_bytes();
        assert!(freed > 1_990_000, "dead blocks need no room: {freed}");
        while store.0.gc_step_within(100, 10_000).unwrap() {}
        assert!(!store.0.is_rewriting_blocks());
    }

    #[test]
    fn collection_does_not_overtake_an_export() {
        let store = Large::new();
        store.delete("0", "1");
        store.put(20_000..20_001, 1);
        store.compact();
        let source = store.0.store.snapshot();
        let mut records = source.records();
        records.nth(5).unwrap().unwrap();
        assert_eq!(store.collect(), 0);
        drop(records);
        assert_eq!(store.collect(), 2 * u64::from(Large::KEYS));
    }
}
