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

use std::ops::Bound;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;

use super::index::split_key::Key;
use super::versions::block::{self, Block};
use super::versions::entry::Entry;
use super::{Persister, Revision};
use crate::storage::{Batch, Error, Result, keys};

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
pub(super) enum GcTask {
    /// Removes versions from the index; keys up to `after` are done.
    Index {
        compacted: i64,
        after: Bound<Key>,
        removed: Vec<Revision>,
    },
    /// Rewrites the blocks that contain the `removed` versions.
    Blocks {
        compacted: i64,
        removed: Vec<Revision>,
        next: usize,
    },
}

impl Persister {
    /// Collects garbage for about `keys` keys. Returns `true` if there is more to do. A damaged block pauses
    /// the collection until it is repaired.
    pub fn gc_step(&self, keys: usize) -> Result<bool> {
        let mut gc = self.gc.lock().unwrap_or_else(PoisonError::into_inner);
        let step = match gc.take() {
            Some(step) => step,
            None => match self.start_gc() {
                Some(step) => step,
                None => return Ok(false),
            },
        };
        *gc = match step {
            GcTask::Index {
                compacted,
                after,
                removed,
            } => Some(self.gc_index(compacted, after, removed, keys)),
            GcTask::Blocks {
                compacted,
                removed,
                next,
            } => {
                let (task, is_blocked) = self.gc_blocks(compacted, removed, next)?;
                *gc = task;
                return Ok(gc.is_some() && !is_blocked);
            }
        };
        Ok(gc.is_some())
    }

    /// Reclaims some of the engine's disk space that deleted data occupies. Returns `true` if there may be
    /// more to reclaim.
    pub fn collect_garbage(&self) -> Result<bool> {
        match self.store.engine().collect_garbage() {
            Err(Error::DamagedBlock(_)) => Ok(false),
            collected => collected,
        }
    }

    /// Returns the required pace. This is the highest pace requested since the last call, or full pace if
    /// another compaction is waiting for the current collection or the engine holds too much garbage.
    pub fn take_gc_pace(&self) -> GcPace {
        let requested = std::mem::take(&mut *self.store.gc_pace());
        let collecting = match &*self.gc.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(GcTask::Index { compacted, .. } | GcTask::Blocks { compacted, .. }) => Some(*compacted),
            None => None,
        };
        let is_next_waiting =
            collecting.is_some_and(|compacted| compacted < self.store.read().published.compacted);
        if is_next_waiting || self.store.engine().garbage_bytes() > MAX_GARBAGE_BYTES {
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
        let pinned = self.store.pins().keys().next().copied();
        let compacted = pinned.map_or(inner.published.compacted, |pinned| {
            pinned.min(inner.published.compacted)
        });
        let saved = match inner.unsaved_bytes {
            0 => i64::MAX,
            _ => inner.saved.main,
        };
        let compacted = compacted.min(saved);
        let due = compacted > inner.gc_revision;
        due.then(|| GcTask::Index {
            compacted,
            after: Bound::Unbounded,
            removed: Vec::new(),
        })
    }

    fn gc_index(&self, compacted: i64, after: Bound<Key>, mut removed: Vec<Revision>, keys: usize) -> GcTask {
        let mut inner = self.store.lock();
        let oldest_read = self.store.pins().keys().next().copied();
        assert!(
            compacted <= oldest_read.unwrap_or(inner.published.compacted),
            "collecting up to revision {compacted} would remove versions that can be read"
        );
        let mut empty = Vec::new();
        let mut last = None;
        let mut visited = 0;
        for (key, versions) in inner
            .index
            .range_mut((after.as_ref().map(|key| &key[..]), Bound::Unbounded))
            .take(keys)
        {
            versions.compact(compacted, &mut removed);
            if versions.is_empty() {
                empty.push(key.to_key());
            }
            visited += 1;
            if visited == keys {
                last = Some(key.to_key());
            }
        }
        for key in empty {
            inner.index.remove(&key);
        }
        match last {
            Some(last) => GcTask::Index {
                compacted,
                after: Bound::Excluded(last),
                removed,
            },
            None => {
                drop(inner);
                self.reclaimed.fetch_add(removed.len() as u64, Ordering::Relaxed);
                removed.sort_unstable();
                GcTask::Blocks {
                    compacted,
                    removed,
                    next: 0,
                }
            }
        }
    }

    /// Returns the remaining work, and whether it begins with a damaged block.
    fn gc_blocks(
        &self,
        compacted: i64,
        removed: Vec<Revision>,
        mut next: usize,
    ) -> Result<(Option<GcTask>, bool)> {
        let mut is_blocked = false;
        let mut batch = Batch::default();
        let start = next;
        let mut freed = 0;
        for _ in 0..BLOCKS_PER_STEP {
            let Some(revision) = removed.get(next) else { break };
            let first = keys::blocks().start;
            let at = self
                .store
                .engine()
                .floor(&first, &keys::block(revision.main, revision.sub));
            if let Err(Error::DamagedBlock(_)) = at {
                is_blocked = true;
                break;
            }
            let Some((key, bytes)) = at? else {
                next += 1;
                continue;
            };
            let (retained, last, bytes) = split_block(&Block::parse(bytes)?, &removed)?;
            freed += bytes;
            if retained.is_empty() {
                batch.delete(key)
            } else {
                batch.put(key, block::encode(&retained))
            }
            // Skip all versions up to the end of this block, and always advance by at least one.
            next = removed
                .partition_point(|revision| *revision <= last)
                .max(next + 1);
        }
        if !batch.is_empty() {
            self.commit(batch)?;
        }
        let mut inner = self.store.lock();
        inner.bytes = inner.bytes.saturating_sub(freed);
        // All of these versions have been persisted, so they can be evicted from memory.
        for revision in &removed[start..next] {
            inner.recent.remove(*revision);
            inner.damage.remove_placeholder(*revision);
        }
        if next < removed.len() {
            let rest = GcTask::Blocks {
                compacted,
                removed,
                next,
            };
            return Ok((Some(rest), is_blocked));
        }
        inner.gc_revision = compacted;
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
    use std::sync::Arc;

    use bytes::Bytes;

    use super::*;
    use crate::mvcc::{Options, Store, Write};
    use crate::storage::MemoryEngine;

    #[test]
    fn collected_versions_are_evicted_incrementally() {
        let (store, _) = Store::open(Arc::new(MemoryEngine::default()), Options::default()).unwrap();
        let persister = store.persister();
        let apply = |change: &dyn Fn(&mut Write<'_>)| {
            let mut write = store.write();
            change(&mut write);
            write.finish();
            store.publish(Bytes::from_static(b"mark"));
        };
        let key = Bytes::from_static(b"k");
        let value = Bytes::from(vec![0; 300]);
        for _ in 0..2000 {
            apply(&|write| write.put(key.clone(), value.clone(), 0));
        }
        let revision = store.view().revision;
        apply(&|write| write.compact(revision));
        persister.save().unwrap();
        let in_memory = || {
            let inner = store.read();
            inner.recent.range(Revision::default(), inner.saved).count()
        };
        assert_eq!(in_memory(), 2000);
        let mut steps = 0;
        while persister.gc_step(10).unwrap() {
            steps += 1;
        }
        assert_eq!(in_memory(), 1, "only the newest version stays in memory");
        assert!(steps > 1, "eviction takes several steps");
    }
}
