//! Repairs the blocks of an open store. It runs on the persist thread, which is the engine's only writer.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};

use bytes::Bytes;

use super::salvage::{Remnant, remnants, with_placeholders};
use super::unreadable::{UnreadableBlocks, UnreadableVersion};
use crate::mvcc::index::split_key::Key;
use crate::mvcc::read::view::KEYS_PER_LOCK;
use crate::mvcc::space::gc::GcTask;
use crate::mvcc::stored_versions::block_at;
use crate::mvcc::versions::block::{self, Block};
use crate::mvcc::versions::entry::{Entry, Placeholder};
use crate::mvcc::{GcPace, Persister, Revision};
use crate::storage::{Batch, DamagedBlock, Error, Result, keys};

/// Limits for one step. Each step scans the whole index, so it handles many blocks.
const BLOCKS_PER_STEP: usize = 4096;
const BYTES_PER_STEP: usize = 32 << 20;

/// A damaged block, and its contents according to the index.
struct Rewrite {
    block: DamagedBlock,
    revisions: Range<Revision>,
    expected: Vec<Placeholder>,
}

impl Persister {
    /// Rewrites some of the blocks that reads have found damaged, and writes the copies that have arrived.
    pub fn repair_step(&self) -> Result<()> {
        // An export needs the blocks to stay unchanged. Waiting for it would also stop all saves.
        let Some(_no_export) = self.store.rewrite_gate.try_write() else {
            return Ok(());
        };
        self.rewrite_damaged_blocks()?;
        match self.write_copies() {
            // The next step handles that block.
            Err(Error::DamagedBlock(_) | Error::UnreadableBlock(_)) => Ok(()),
            written => written,
        }
    }

    fn rewrite_damaged_blocks(&self) -> Result<()> {
        let mut batch = Batch::default();
        let mut rewrites = self.read_damaged_blocks(&mut batch)?;
        if let Some(first) = rewrites.first() {
            self.store.lock().damage.report(&first.block.what);
            // The repair may have to wait for a running collection.
            *self.store.gc_pace.lock() = GcPace::Full;
            self.retain_in_gc_order(&mut rewrites);
        }
        self.list_expected(&mut rewrites);
        for Rewrite { block, expected, .. } in rewrites {
            let entries = self.salvage(&block, expected);
            if entries.is_empty() {
                batch.delete(block.key);
            } else {
                batch.put(block.key, block::encode(&entries));
            }
        }
        if batch.is_empty() {
            Ok(())
        } else {
            self.commit(batch)
        }
    }

    /// Reads the damaged blocks again. Those that are intact or gone by now go into `batch` as they are.
    /// Returns the others, except for unreadable ones without a complete copy.
    fn read_damaged_blocks(&self, batch: &mut Batch) -> Result<Vec<Rewrite>> {
        let engine = self.store.engine();
        let mut rewrites = Vec::new();
        let mut bytes = 0;
        let mut error = None;
        let mut unreadable = Vec::new();
        let is_due = self.store.read().damage.unreadable.is_replacement_due;
        let mut pending = BTreeSet::from_iter(engine.damaged_blocks(BLOCKS_PER_STEP));
        while bytes < BYTES_PER_STEP
            && let Some(key) = pending.pop_first()
        {
            match engine.get(&key) {
                // Writing the block again clears the damage that the engine has recorded.
                Ok(Some(block)) => {
                    bytes += block.len();
                    batch.put(key, block);
                }
                Ok(None) => batch.delete(key),
                Err(Error::DamagedBlock(block)) => {
                    self.store.lock().damage.report_corruption(&block.what);
                    bytes += block.length;
                    rewrites.push(self.rewrite_of(*block, &mut pending)?);
                }
                Err(Error::UnreadableBlock(block)) => {
                    error = Some(block.what.clone());
                    if is_due {
                        bytes += block.length;
                        unreadable.push(self.rewrite_of(*block, &mut pending)?);
                    }
                }
                Err(error) => return Err(error),
            }
        }
        // Without a due replacement, this only records that the disk has begun or ceased to fail.
        if is_due || error.is_some() != self.store.unreadable().is_some() {
            self.retain_complete(&mut unreadable, error);
            rewrites.append(&mut unreadable);
            // `retain_in_gc_order` and `list_expected` rely on this order.
            rewrites.sort_by_key(|rewrite| rewrite.revisions.start);
        }
        Ok(rewrites)
    }

    /// Records the versions of the unreadable blocks, and retains the blocks whose versions all have a copy.
    fn retain_complete(&self, unreadable: &mut Vec<Rewrite>, error: Option<String>) {
        self.list_expected(unreadable);
        let inner = &mut *self.store.lock();
        let mut versions = BTreeMap::new();
        unreadable.retain_mut(|rewrite| {
            let mut is_complete = true;
            for placeholder in rewrite.expected.drain(..) {
                let revision = placeholder.meta.revision;
                let fetched = inner
                    .damage
                    .unreadable
                    .versions
                    .remove(&revision)
                    .and_then(|it| it.copy);
                let copy = fetched.or_else(|| inner.recent.copy(revision));
                is_complete &= copy.is_some();
                let block = rewrite.block.key.clone();
                versions.insert(
                    revision,
                    UnreadableVersion {
                        block,
                        placeholder,
                        copy,
                    },
                );
            }
            is_complete
        });
        inner.damage.unreadable = UnreadableBlocks {
            error,
            is_replacement_due: false,
            versions,
        };
    }

    /// Finds the revisions that belong in a block. Damage often spans many blocks, so the next one is added to
    /// `pending` if it fails too.
    fn rewrite_of(&self, block: DamagedBlock, pending: &mut BTreeSet<Bytes>) -> Result<Rewrite> {
        let key = &block.key;
        let engine = self.store.engine();
        let next = match engine.scan(keys::after(key)..keys::blocks().end).next() {
            Some(Ok((next, _))) => next,
            Some(Err(error)) => {
                pending.extend(error.block_key().cloned());
                error.block_key().cloned().ok_or(error)?
            }
            None => self.store.read().saved.next().block_key(),
        };
        let parse =
            |key| Revision::of_block_key(key).ok_or_else(|| Error::corrupt("a block has an invalid key"));
        Ok(Rewrite {
            revisions: parse(key)?..parse(&next)?,
            block,
            expected: Vec::new(),
        })
    }

    /// A rewrite drops the versions that garbage collection has removed from the index. That must happen in
    /// revision order: if a tombstone went before its put, a crash would bring the key back. So a block waits
    /// until the collection has reached it.
    fn retain_in_gc_order(&self, rewrites: &mut Vec<Rewrite>) {
        match &*self.gc.lock() {
            None | Some(GcTask::Survey(_)) => {}
            // The list of removed versions is not complete yet.
            Some(GcTask::Index(_)) => rewrites.clear(),
            Some(GcTask::Blocks(pass)) => {
                let mut pending = &pass.removed[pass.next..];
                rewrites.retain(|Rewrite { revisions, .. }| {
                    let start = pending.partition_point(|revision| *revision < revisions.start);
                    let end = pending.partition_point(|revision| *revision < revisions.end);
                    if start == 0 {
                        pending = &pending[end..];
                    }
                    // Either no uncollected version precedes the block, or the block contains none.
                    start == 0 || start == end
                });
            }
        }
    }

    /// Scans the index in slices, so that the writer is never blocked for long.
    fn list_expected(&self, rewrites: &mut [Rewrite]) {
        let mut after: Bound<Key> = Bound::Unbounded;
        while !rewrites.is_empty() {
            let inner = self.store.read();
            let bounds = (after.as_ref().map(|key| &key[..]), Bound::Unbounded);
            let mut last = None;
            for (key, versions) in inner.index.range(bounds).take(KEYS_PER_LOCK) {
                versions.with_versions(|versions| {
                    for meta in versions {
                        let at = rewrites.partition_point(|rewrite| rewrite.revisions.end <= meta.revision);
                        if let Some(rewrite) = rewrites.get_mut(at)
                            && rewrite.revisions.contains(&meta.revision)
                        {
                            rewrite.expected.push(Placeholder {
                                key: key.to_bytes(),
                                meta: *meta,
                                outline: None,
                                remains: Bytes::new(),
                            });
                        }
                    }
                });
                last = Some(key);
            }
            let Some(last) = last else { return };
            after = Bound::Excluded(last.to_key());
        }
    }

    /// Takes each expected version from memory or from the damaged block, or else records its placeholder.
    fn salvage(&self, block: &DamagedBlock, mut expected: Vec<Placeholder>) -> Vec<Entry> {
        expected.sort_unstable_by_key(|placeholder| placeholder.meta.revision);
        let verified = |entry| Remnant {
            entry,
            is_verified: true,
        };
        let mut remnants = match with_placeholders(&block.remains) {
            Some(entries) => entries.into_iter().map(verified).collect(),
            None => remnants(&block.remains),
        };
        // A damaged revision may equal that of an intact version, which must win.
        remnants.sort_by_key(|remnant| remnant.is_verified);
        let mut remnants: BTreeMap<Revision, Remnant> = remnants
            .into_iter()
            .map(|remnant| (remnant.entry.revision(), remnant))
            .collect();
        let salvage = |mut placeholder: Placeholder| {
            let revision = placeholder.meta.revision;
            let inner = self.store.read();
            let fetched = inner
                .damage
                .unreadable
                .versions
                .get(&revision)
                .and_then(|it| it.copy.as_ref());
            if let Some(version) = fetched.cloned().or_else(|| inner.recent.copy(revision)) {
                return Entry::Intact(version);
            }
            drop(inner);
            // A remnant that is not the expected version still provides its value as the remains.
            if let Some(Remnant { entry, is_verified }) = remnants.remove(&revision) {
                placeholder.remains = match entry {
                    // The index has no fingerprint for a tombstone.
                    Entry::Intact(version)
                        if placeholder.is_for(&version) && (is_verified || !version.tombstone) =>
                    {
                        return Entry::Intact(version);
                    }
                    Entry::Intact(version) => version.kv.value,
                    Entry::Damaged(found) => {
                        placeholder.outline = found.outline.filter(|_| is_verified);
                        found.remains
                    }
                };
            }
            self.store.lock().damage.add_placeholder(&placeholder);
            Entry::Damaged(placeholder)
        };
        expected.into_iter().map(salvage).collect()
    }

    fn write_copies(&self) -> Result<()> {
        let next = || self.store.read().damage.copies.keys().next().copied();
        while let Some(first) = next() {
            let mut written = vec![first];
            if let Some((key, bytes)) = block_at(&*self.store.engine(), first)? {
                let mut entries: Vec<Entry> = Block::parse(bytes)?.entries().collect::<Result<_>>()?;
                for entry in &mut entries {
                    if let Some(copy) = self.store.read().damage.copies.get(&entry.revision()) {
                        written.push(copy.revision);
                        *entry = Entry::Intact(copy.clone());
                    }
                }
                let mut batch = Batch::default();
                batch.put(key, block::encode(&entries));
                self.commit(batch)?;
            }
            let inner = &mut *self.store.lock();
            for revision in written {
                if let Some(copy) = inner.damage.copies.get(&revision) {
                    // After a restart, the index has the length of the placeholder's remains.
                    inner.index.update(&copy.kv.key, |versions| {
                        versions?.replace(copy.into());
                        None
                    });
                }
                inner.damage.remove_placeholder(revision);
            }
        }
        Ok(())
    }
}
