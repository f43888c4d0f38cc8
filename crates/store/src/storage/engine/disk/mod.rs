//! The on-disk engine: a [`Tree`], with large values in a [`ValueLog`].
//!
//! Small values are stored in the tree. For a large value the tree stores a [`ValuePointer`]. This keeps the
//! tree's leaves small, so they are cheap to rewrite and fit in memory, and the full scan at startup does not
//! fill the cache. A block of versions always counts as large, so that its versions can be read directly.
//!
//! ```text
//! tree value = 0, the value | 1, its pointer
//! ```
//!
//! **Reads during garbage collection** may hold a pointer into a file that is being removed. If the read
//! still finds the file, it completes normally. Otherwise the tree already has a new pointer, and the read is
//! retried with that pointer.

mod gc;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::{BufMut, Bytes};
use parking_lot::{Mutex, MutexGuard};

use self::gc::GcCursor;
use super::digest_tree::{DigestTree, StoredDigest};
use super::readahead::ReadAhead;
use super::tree::{OpenTree, Tree};
use super::value_log::ValueLog;
use super::value_pointer::ValuePointer;
use crate::injected_bugs::{InjectedBug, is_injected};
use crate::storage::fs::{File, Fs};
use crate::storage::{
    Batch, BlockObserver, Engine, Error, ExportVisitor, ExportedValue, GcScope, LinkTargets, Pair,
    PlacedPair, Result, Sizes, Usage, keys,
};

/// Subdirectory of the value log.
const VALUES: &str = "values";

const INLINE: u8 = 0;
const POINTER: u8 = 1;

pub struct DiskEngine {
    // Declared before `dir`, so that the tree is dropped before its directory is removed.
    tree: DigestTree,
    /// The size of the keys and values in the tree.
    tree_bytes: AtomicU64,
    values: ValueLog,
    sizes: Sizes,
    /// Progress of garbage collection. Every write to the engine holds this lock.
    gc: Mutex<Option<GcCursor>>,
    observer: Mutex<Option<BlockObserver>>,
    damage: OnceLock<String>,
    /// At most one key for each block in the tree.
    damaged_blocks: Mutex<BTreeMap<Bytes, BlockFault>>,
    dir: Directory,
}

#[derive(PartialEq)]
enum BlockFault {
    Corrupt,
    Unreadable,
}

/// The directory, which is removed on drop if the engine was discarded.
struct Directory {
    fs: Arc<dyn Fs>,
    path: PathBuf,
    is_discarded: AtomicBool,
}

impl Drop for Directory {
    fn drop(&mut self) {
        if self.is_discarded.load(Ordering::Relaxed) {
            // If this fails, the directory is removed at the next startup.
            let _ = self.fs.remove_dir_all(&self.path);
        }
    }
}

impl DiskEngine {
    /// Opens the engine in `dir`, creating it if it does not exist. `value_file_bytes` is the size of a full
    /// value file.
    pub fn open(
        fs: Arc<dyn Fs>,
        dir: &Path,
        open_tree: &OpenTree,
        value_file_bytes: u64,
        sizes: Sizes,
        digest: StoredDigest,
    ) -> Result<Self> {
        fs.create_dir_all(dir)?;
        let tree = open_tree(dir)?;
        let values = ValueLog::open(fs.clone(), &dir.join(VALUES), value_file_bytes, sizes)?;
        let mut tree_bytes = 0;
        let tree = DigestTree::open(tree, digest, |key, stored| {
            tree_bytes += (key.len() + stored.len()) as u64;
            match Stored::parse(&stored)? {
                Stored::Pointer(pointer) => values.add_live(&key, &pointer),
                Stored::Inline(_) => Ok(()),
            }
        })?;
        Ok(DiskEngine {
            tree,
            tree_bytes: AtomicU64::new(tree_bytes),
            values,
            sizes,
            gc: Mutex::default(),
            observer: Mutex::default(),
            damage: OnceLock::new(),
            damaged_blocks: Mutex::default(),
            dir: Directory {
                fs,
                path: dir.to_path_buf(),
                is_discarded: AtomicBool::new(false),
            },
        })
    }

    fn lock_changes(&self) -> MutexGuard<'_, Option<GcCursor>> {
        self.gc.lock()
    }

    /// Returns the result of a read unchanged, and records any corruption that it reports.
    fn record_damage<T>(&self, result: Result<T>) -> Result<T> {
        match &result {
            Err(Error::Corrupt(what)) => {
                self.damage.get_or_init(|| what.clone());
            }
            Err(Error::DamagedBlock(block)) => {
                self.damaged_blocks
                    .lock()
                    .insert(block.key.clone(), BlockFault::Corrupt);
            }
            Err(Error::UnreadableBlock(block)) => {
                self.damaged_blocks
                    .lock()
                    .entry(block.key.clone())
                    .or_insert(BlockFault::Unreadable);
            }
            _ => {}
        }
        result
    }

    /// Resolves the tree entry `stored` to the value of `key` and its position. Returns `None` if the key was
    /// deleted concurrently.
    fn read_value(
        &self,
        key: &[u8],
        mut stored: Bytes,
        readahead: &mut ReadAhead,
    ) -> Result<Option<(Bytes, Option<ValuePointer>)>> {
        loop {
            let pointer = match Stored::parse(&stored)? {
                Stored::Inline(value) => return Ok(Some((value, None))),
                Stored::Pointer(pointer) => pointer,
            };
            if let Some(value) = self.values.read(key, &pointer, readahead)? {
                return Ok(Some((value, Some(pointer))));
            }
            // The file is gone. Garbage collection moves a pointer before it removes the file, so an
            // unchanged pointer means that the file was lost.
            match self.tree.get(key)? {
                None => return Ok(None),
                Some(now) if now == stored => {
                    return Err(self.values.damaged(pointer.file(), "it is missing"));
                }
                Some(now) => stored = now,
            }
        }
    }

    /// Appends the `large` values to the value log, and applies their pointers to the tree together with
    /// `changes`. Then marks the values in `replaced` as dead.
    fn write(&self, large: &[Pair], mut changes: Batch, replaced: &[(Bytes, ValuePointer)]) -> Result<()> {
        let pointers = self.values.append(large)?;
        assert_eq!(pointers.len(), large.len(), "every large value needs a pointer");
        for ((key, value), pointer) in large.iter().zip(pointers) {
            if let Some(observer) = self.observer.lock().as_ref().filter(|_| is_block(key)) {
                observer(value, pointer);
            }
            changes.put(key.clone(), Stored::Pointer(pointer).encode());
        }
        self.apply_to_tree(changes)?;
        for (key, pointer) in replaced {
            self.values.remove_live(key, pointer);
            self.release_tree_bytes(key.len() + 1 + ValuePointer::ENCODED_LEN);
        }
        Ok(())
    }

    /// The caller releases the bytes of the entries that `batch` replaces.
    fn apply_to_tree(&self, batch: Batch) -> Result<()> {
        let puts = batch.changes.iter();
        let bytes: usize = puts
            .filter_map(|(key, value)| Some(key.len() + value.as_ref()?.len()))
            .sum();
        self.tree_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.tree.apply(batch)
    }

    fn release_tree_bytes(&self, bytes: usize) {
        self.tree_bytes.fetch_sub(bytes as u64, Ordering::Relaxed);
    }
}

fn is_block(key: &[u8]) -> bool {
    keys::parse_block(key).is_some()
}

/// A value as stored in the tree.
enum Stored {
    Inline(Bytes),
    Pointer(ValuePointer),
}

impl Stored {
    fn parse(bytes: &Bytes) -> Result<Stored> {
        let stored = match bytes.split_first() {
            Some((&INLINE, _)) => Some(Stored::Inline(bytes.slice(1..))),
            Some((&POINTER, pointer)) => ValuePointer::decode(pointer).map(Stored::Pointer),
            _ => None,
        };
        stored.ok_or_else(|| Error::corrupt("the tree has neither a value nor a pointer"))
    }

    fn encode(&self) -> Bytes {
        match self {
            Stored::Inline(value) => [&[INLINE], &value[..]].concat().into(),
            Stored::Pointer(pointer) => {
                let mut stored = Vec::with_capacity(1 + ValuePointer::ENCODED_LEN);
                stored.put_u8(POINTER);
                pointer.encode(&mut stored);
                stored.into()
            }
        }
    }
}

impl Engine for DiskEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let value = self.tree.get(key).and_then(|stored| match stored {
            Some(stored) => self.read_value(key, stored, &mut ReadAhead::default()),
            None => Ok(None),
        });
        Ok(self.record_damage(value)?.map(|(value, _)| value))
    }

    fn floor(&self, from: &[u8], key: &[u8]) -> Result<Option<Pair>> {
        // `Tree::floor` requires a range that is not empty.
        if from > key {
            return Ok(None);
        }
        // Retry if the key that was found is deleted concurrently.
        while let Some((key, stored)) = self.record_damage(self.tree.floor(from, key))? {
            let value = self.read_value(&key, stored, &mut ReadAhead::default());
            if let Some((value, _)) = self.record_damage(value)? {
                return Ok(Some((key, value)));
            }
        }
        Ok(None)
    }

    fn scan_with_pointers(&self, range: Range<Bytes>) -> Box<dyn Iterator<Item = Result<PlacedPair>> + '_> {
        let mut readahead = ReadAhead::default();
        Box::new(self.tree.scan(range).filter_map(move |pair| {
            let loaded = pair.and_then(|(key, stored)| {
                let value = self.read_value(&key, stored, &mut readahead)?;
                Ok(value.map(|(value, pointer)| ((key, value), pointer)))
            });
            self.record_damage(loaded).transpose()
        }))
    }

    fn observe_blocks(&self, observer: BlockObserver) {
        *self.observer.lock() = Some(observer);
    }

    fn value_file(&self, number: u32) -> Option<Arc<dyn File>> {
        self.values.file(number).map(|(file, _)| file)
    }

    fn export_linked(
        &self,
        range: Range<Bytes>,
        targets: &LinkTargets<'_>,
        visit: ExportVisitor<'_>,
    ) -> Result<()> {
        let mut lengths = BTreeMap::new();
        for pair in self.tree.scan(range) {
            let (key, stored) = self.record_damage(pair)?;
            let value = match Stored::parse(&stored)? {
                Stored::Inline(value) => ExportedValue::Inline(value),
                Stored::Pointer(pointer) => {
                    let length = match lengths.entry(pointer.file()) {
                        Entry::Occupied(known) => *known.get(),
                        Entry::Vacant(new) => *new.insert(self.values.length_on_disk(pointer.file())?),
                    };
                    // The snapshot would replace the log, which may have the last copy of a truncated value.
                    if pointer.end() > length {
                        self.record_damage(self.read_value(&key, stored, &mut ReadAhead::default()))?;
                    }
                    ExportedValue::Linked(pointer)
                }
            };
            visit(key, value)?;
        }
        let link = |number| self.values.link(number, targets);
        let files = lengths.into_keys().map(link).collect::<Result<Vec<_>>>()?;
        // The snapshot replaces the log, so these values must survive a power loss.
        for file in files {
            self.values.sync_file(&*file)?;
        }
        Ok(())
    }

    fn adopt_files(&self, files: &[PathBuf]) -> Result<Option<Vec<u32>>> {
        let _no_other_change = self.lock_changes();
        Ok(self.values.adopt(files)?)
    }

    fn adopt_values(&self, pairs: Vec<(Bytes, ValuePointer)>) -> Result<()> {
        let _no_other_change = self.lock_changes();
        let mut changes = Batch::default();
        for (key, pointer) in pairs {
            self.values.add_live(&key, &pointer)?;
            changes.put(key, Stored::Pointer(pointer).encode());
        }
        self.apply_to_tree(changes)
    }

    fn commit(&self, batch: Batch) -> Result<()> {
        let _no_other_change = self.lock_changes();
        let mut changes = Batch::default();
        let mut large = Vec::new();
        let mut replaced = Vec::new();
        // If the batch changes a key several times, write only the last change.
        let last: BTreeMap<Bytes, Option<Bytes>> = batch.changes.into_iter().collect();
        // Replacing or deleting a block clears its recorded damage, once the write has succeeded.
        let mut repaired = self.damaged_blocks(usize::MAX);
        repaired.retain(|key| last.contains_key(key));
        for (key, value) in last {
            if let Some(stored) = self.record_damage(self.tree.get(&key))? {
                match Stored::parse(&stored)? {
                    Stored::Pointer(pointer) => replaced.push((key.clone(), pointer)),
                    Stored::Inline(_) => self.release_tree_bytes(key.len() + stored.len()),
                }
            }
            match value {
                Some(value) if value.len() >= self.sizes.large_value_bytes || is_block(&key) => {
                    large.push((key, value))
                }
                Some(value) => changes.put(key, Stored::Inline(value).encode()),
                None => changes.delete(key),
            }
        }
        for (key, pointer) in &replaced {
            // The replacement may be unreadable too if it is in the same file.
            if self.damaged_blocks.lock().get(key) == Some(&BlockFault::Unreadable) {
                self.values.stop_appending_to(pointer.file)?;
            }
        }
        self.record_damage(self.write(&large, changes, &replaced))?;
        for key in repaired {
            self.damaged_blocks.lock().remove(&key);
        }
        Ok(())
    }

    fn garbage_bytes(&self, scope: GcScope) -> u64 {
        self.values.garbage(scope)
    }

    fn collect_garbage(&self, scope: GcScope) -> Result<bool> {
        self.record_damage(self.gc_step(&mut self.lock_changes(), scope))
    }

    fn flush(&self) -> Result<()> {
        self.values.sync()?;
        self.tree.sync()
    }

    fn size_on_disk(&self) -> Result<u64> {
        Ok(self.tree.size_on_disk()? + self.values.size())
    }

    fn usage(&self) -> Usage {
        Usage {
            tree: self.tree_bytes.load(Ordering::Relaxed),
            ..self.values.usage()
        }
    }

    fn linkable_bytes(&self) -> u64 {
        self.values.size()
    }

    fn damage(&self) -> Option<String> {
        self.damage.get().cloned()
    }

    fn damaged_blocks(&self, limit: usize) -> Vec<Bytes> {
        self.damaged_blocks.lock().keys().take(limit).cloned().collect()
    }

    fn has_corrupt_blocks(&self) -> bool {
        self.damaged_blocks
            .lock()
            .values()
            .any(|fault| *fault == BlockFault::Corrupt || is_injected(InjectedBug::UnreadableIsCorrupt))
    }

    fn discard(&self) {
        self.dir.is_discarded.store(true, Ordering::Relaxed);
    }
}
