//! The engine on sled, with large values in a [`ValueLog`]. This is the only file that uses sled, so that it can be
//! replaced.
//!
//! Batches are atomic per tree, hence there is one tree. sled's own `flush` does not fsync (it calls
//! `sync_file_range`), so [`Engine::flush`] syncs sled's files itself: after a clean shutdown the next start continues
//! from this state. In between nothing relies on it, as the log is replayed after a crash.
//!
//! Small values are stored in the tree. Of large ones the tree has the [`ValuePointer`]: sled's leaves are small then,
//! so they are cheap to rewrite and fit into memory, and a start that reads everything does not fill the cache.
//!
//! ```text
//! tree value = 0, the value | 1, its pointer
//! ```
//!
//! **Reads during garbage collection** may have a pointer into a file that is being removed. A file that was found is
//! read to the end. If it is not found, the tree has a new pointer by then, and the read is repeated with it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::{BufMut, Bytes};

use super::readahead::ReadAhead;
use super::value_log::ValueLog;
use super::value_pointer::ValuePointer;
use crate::storage::{Batch, Engine, Error, ExportedValue, LinkTargets, Pair, Result};

/// The tree. Its name stands for the format of the values: a tree of another format has another name.
const TREE: &str = "small values, places of large";
/// The name of sled's main file.
const SLED_FILE: &str = "db";
/// Subdirectory of the value log.
const VALUES: &str = "values";
/// Values of at least this size are stored in the value log.
const LARGE_VALUE: usize = if cfg!(test) { 20 } else { 512 };
/// Entries of the tree that one step of garbage collection visits, and bytes that it moves.
const ENTRIES_PER_STEP: usize = if cfg!(test) { 16 } else { 4096 };
const BYTES_PER_STEP: usize = if cfg!(test) { 256 } else { 4 << 20 };

const INLINE: u8 = 0;
const POINTER: u8 = 1;

/// How often, and after what pause, opening a locked database is retried: for a second in all.
const LOCK_TRIES: u32 = 100;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

pub(crate) struct SledEngine {
    // Dropped before its directory is removed.
    tree: sled::Tree,
    db: sled::Db,
    /// sled's main file, open since before anything was written: a descriptor that is opened after a failed write may not
    /// report the failure.
    file: File,
    values: ValueLog,
    /// Progress of garbage collection. Its lock is held by each change of the engine.
    gc: Mutex<Option<GcCursor>>,
    dir: Directory,
}

/// A file that is being collected, and the next key of the tree to visit.
struct GcCursor {
    file: u32,
    next: Vec<u8>,
}

/// The directory, which is removed on drop if the engine was discarded.
struct Directory {
    path: PathBuf,
    is_discarded: AtomicBool,
}

impl Drop for Directory {
    fn drop(&mut self) {
        if self.is_discarded.load(Ordering::Relaxed) {
            // On failure the next start removes it.
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}

impl SledEngine {
    pub(crate) fn open(dir: &Path, cache: u64) -> Result<Self> {
        let config = sled::Config::new()
            .path(dir)
            .cache_capacity(cache)
            .flush_every_ms(Some(1000));
        let db = open_with_retry(&config).map_err(failed)?;
        let file = File::open(dir.join(SLED_FILE)).map_err(failed)?;
        let tree = db.open_tree(TREE).map_err(failed)?;
        let values = ValueLog::open(&dir.join(VALUES)).map_err(failed)?;
        for pair in &tree {
            if let Stored::Pointer(pointer) = Stored::parse(&pair.map_err(failed)?.1)? {
                values.add_live(&pointer).map_err(failed)?;
            }
        }
        Ok(SledEngine {
            tree,
            db,
            file,
            values,
            gc: Mutex::default(),
            dir: Directory {
                path: dir.to_path_buf(),
                is_discarded: AtomicBool::new(false),
            },
        })
    }

    /// The value of a key that has `stored` in the tree; none if the key was deleted meanwhile.
    fn read_value(&self, key: &[u8], stored: sled::IVec) -> Result<Option<Bytes>> {
        self.read_value_with(|pointer| self.values.read(pointer), key, stored)
    }

    /// The same, with a given way to read a pointer's value.
    fn read_value_with(
        &self,
        mut read: impl FnMut(&ValuePointer) -> std::io::Result<Option<Bytes>>,
        key: &[u8],
        mut stored: sled::IVec,
    ) -> Result<Option<Bytes>> {
        loop {
            let pointer = match Stored::parse(&stored)? {
                Stored::Inline(value) => return Ok(Some(Bytes::copy_from_slice(value))),
                Stored::Pointer(pointer) => pointer,
            };
            if let Some(value) = read(&pointer).map_err(failed)? {
                return Ok(Some(value));
            }
            match self.tree.get(key).map_err(failed)? {
                None => return Ok(None),
                Some(now) if now == stored => {
                    return Err(Error::Corrupt("a file of the value log is missing".to_string()));
                }
                Some(now) => stored = now,
            }
        }
    }

    fn pointer(&self, key: &[u8]) -> Result<Option<ValuePointer>> {
        match self.tree.get(key).map_err(failed)? {
            Some(stored) => Ok(Stored::parse(&stored)?.pointer()),
            None => Ok(None),
        }
    }

    /// Appends large values to the value log, and their pointers to a change of the tree.
    fn append(&self, pairs: &[Pair], changes: &mut sled::Batch) -> Result<()> {
        let slices = pairs.iter().map(|(key, value)| (&key[..], &value[..]));
        let pointers = self.values.append(slices).map_err(failed)?;
        for ((key, _), pointer) in pairs.iter().zip(pointers) {
            changes.insert(&key[..], stored_pointer(&pointer));
        }
        Ok(())
    }

    /// Moves some live values out of the file that is collected, and removes the file after the last of them. They are
    /// found by the tree's pointers: the key in a record may be outdated or damaged.
    fn gc_step(&self, gc: &mut Option<GcCursor>) -> Result<bool> {
        let begin = || {
            let file = self.values.gc_candidate()?;
            let next = Vec::new();
            Some(GcCursor { file, next })
        };
        let Some(GcCursor { file, mut next }) = gc.take().or_else(begin) else {
            return Ok(false);
        };
        let (mut moved, mut left, mut bytes) = (Vec::new(), Vec::new(), 0);
        let mut is_done = true;
        for (visited, pair) in self.tree.range(next.clone()..).enumerate() {
            let (key, stored) = pair.map_err(failed)?;
            if visited == ENTRIES_PER_STEP || bytes >= BYTES_PER_STEP {
                (next, is_done) = (key.to_vec(), false);
                break;
            }
            let pointer = Stored::parse(&stored)?.pointer();
            let Some(pointer) = pointer.filter(|pointer| pointer.file() == file) else {
                continue;
            };
            if let Some(value) = self.values.read(&pointer).map_err(failed)? {
                bytes += value.len();
                moved.push((to_bytes(key), value));
                left.push(pointer);
            }
        }
        let mut changes = sled::Batch::default();
        self.append(&moved, &mut changes)?;
        self.tree.apply_batch(changes).map_err(failed)?;
        left.iter().for_each(|pointer| self.values.remove_live(pointer));
        if is_done || !self.values.has_live(file) {
            // Before the file is removed: a crash must not bring pointers to it back.
            self.tree.flush().map_err(failed)?;
            self.values.remove(file).map_err(failed)?;
        } else {
            *gc = Some(GcCursor { file, next });
        }
        Ok(true)
    }
}

/// A value of the tree.
enum Stored<'a> {
    Inline(&'a [u8]),
    Pointer(ValuePointer),
}

impl Stored<'_> {
    fn parse(bytes: &[u8]) -> Result<Stored<'_>> {
        let stored = match bytes.split_first() {
            Some((&INLINE, value)) => Some(Stored::Inline(value)),
            Some((&POINTER, pointer)) => ValuePointer::decode(pointer).map(Stored::Pointer),
            _ => None,
        };
        stored.ok_or_else(|| Error::Corrupt("the tree has neither a value nor a pointer".to_string()))
    }

    fn pointer(&self) -> Option<ValuePointer> {
        match self {
            Stored::Inline(_) => None,
            Stored::Pointer(pointer) => Some(*pointer),
        }
    }
}

/// A pointer as the tree has it.
fn stored_pointer(pointer: &ValuePointer) -> Vec<u8> {
    let mut stored = Vec::with_capacity(1 + ValuePointer::ENCODED_LEN);
    stored.put_u8(POINTER);
    pointer.encode(&mut stored);
    stored
}

/// sled releases its files a moment after its last handle is dropped, on a thread of its own: a database that was just
/// closed may still be locked.
fn open_with_retry(config: &sled::Config) -> sled::Result<sled::Db> {
    for _ in 0..LOCK_TRIES {
        match config.open() {
            Err(sled::Error::Io(error)) if error.to_string().contains("could not acquire lock") => {
                std::thread::sleep(LOCK_PAUSE);
            }
            opened => return opened,
        }
    }
    config.open()
}

impl Engine for SledEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        match self.tree.get(key).map_err(failed)? {
            Some(stored) => self.read_value(key, stored),
            None => Ok(None),
        }
    }

    fn floor(&self, from: &[u8], key: &[u8]) -> Result<Option<Pair>> {
        if from > key {
            return Ok(None);
        }
        loop {
            let last = self.tree.range(from..=key).next_back();
            let Some((key, stored)) = last.transpose().map_err(failed)? else {
                return Ok(None);
            };
            // If it was deleted meanwhile, another key is the last.
            if let Some(value) = self.read_value(&key, stored)? {
                return Ok(Some((to_bytes(key), value)));
            }
        }
    }

    fn scan(&self, range: Range<Bytes>) -> Box<dyn Iterator<Item = Result<Pair>> + '_> {
        let pairs = self.tree.range(&range.start[..]..&range.end[..]);
        let mut readahead = ReadAhead::default();
        Box::new(pairs.filter_map(move |pair| {
            let loaded = pair.map_err(failed).and_then(|(key, stored)| {
                let read = |pointer: &ValuePointer| self.values.read_sequential(pointer, &mut readahead);
                let value = self.read_value_with(read, &key, stored)?;
                Ok(value.map(|value| (to_bytes(key), value)))
            });
            loaded.transpose()
        }))
    }

    fn export_linked(
        &self,
        range: Range<Bytes>,
        targets: &LinkTargets<'_>,
    ) -> Result<Vec<(Bytes, ExportedValue)>> {
        let (mut exported, mut files) = (Vec::new(), BTreeSet::new());
        {
            // No file is removed while this is held.
            let _still = self.gc.lock().unwrap_or_else(PoisonError::into_inner);
            for pair in self.tree.range(&range.start[..]..&range.end[..]) {
                let (key, stored) = pair.map_err(failed)?;
                let value = match Stored::parse(&stored)? {
                    Stored::Inline(value) => ExportedValue::Inline(Bytes::copy_from_slice(value)),
                    Stored::Pointer(pointer) => {
                        files.insert(pointer.file());
                        ExportedValue::Linked(pointer)
                    }
                };
                exported.push((to_bytes(key), value));
            }
            let mut files = files.iter();
            files
                .try_for_each(|file| self.values.link(*file, targets))
                .map_err(failed)?;
        }
        let sync = |file: &u32| targets.fs.open(&(targets.of)(*file))?.sync_data();
        files.iter().try_for_each(sync).map_err(failed)?;
        Ok(exported)
    }

    fn adopt_files(&self, files: &[PathBuf]) -> Result<Option<Vec<u32>>> {
        let _no_other_change = self.gc.lock().unwrap_or_else(PoisonError::into_inner);
        self.values.adopt(files).map_err(failed)
    }

    fn adopt_values(&self, pairs: Vec<(Bytes, ValuePointer)>) -> Result<()> {
        let _no_other_change = self.gc.lock().unwrap_or_else(PoisonError::into_inner);
        let mut changes = sled::Batch::default();
        for (key, pointer) in &pairs {
            self.values.add_live(pointer).map_err(failed)?;
            changes.insert(&key[..], stored_pointer(pointer));
        }
        self.tree.apply_batch(changes).map_err(failed)?;
        self.values.finish_adoption();
        Ok(())
    }

    fn commit(&self, batch: Batch) -> Result<()> {
        let mut gc = self.gc.lock().unwrap_or_else(PoisonError::into_inner);
        let (mut changes, mut replaced) = (sled::Batch::default(), Vec::new());
        let mut large = Vec::new();
        // Of several changes of a key only the last is written.
        let last: BTreeMap<Bytes, Option<Bytes>> = batch.changes.into_iter().collect();
        for (key, value) in last {
            replaced.extend(self.pointer(&key)?);
            match value {
                Some(value) if value.len() >= LARGE_VALUE => large.push((key, value)),
                Some(value) => changes.insert(&key[..], [&[INLINE], &value[..]].concat()),
                None => changes.remove(&key[..]),
            }
        }
        self.append(&large, &mut changes)?;
        self.tree.apply_batch(changes).map_err(failed)?;
        replaced
            .iter()
            .for_each(|pointer| self.values.remove_live(pointer));
        self.gc_step(&mut gc).map(drop)
    }

    fn garbage_bytes(&self) -> u64 {
        self.values.garbage()
    }

    fn collect_garbage(&self) -> Result<bool> {
        let mut gc = self.gc.lock().unwrap_or_else(PoisonError::into_inner);
        self.gc_step(&mut gc)
    }

    fn flush(&self) -> Result<()> {
        self.tree.flush().map_err(failed)?;
        self.file.sync_all().map_err(failed)?;
        sync_tree(&self.dir.path).map_err(failed)
    }

    fn size_on_disk(&self) -> Result<u64> {
        Ok(self.db.size_on_disk().map_err(failed)? + self.values.size())
    }

    fn linkable_bytes(&self) -> u64 {
        self.values.size()
    }

    fn discard(&self) {
        self.dir.is_discarded.store(true, Ordering::Relaxed);
    }
}

/// Syncs every file below a directory, and the directories.
fn sync_tree(dir: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        match path.is_dir() {
            true => sync_tree(&path)?,
            false => File::open(&path)?.sync_all()?,
        }
    }
    File::open(dir)?.sync_all()
}

fn to_bytes(value: sled::IVec) -> Bytes {
    Bytes::copy_from_slice(&value)
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::Engine(error.to_string())
}
