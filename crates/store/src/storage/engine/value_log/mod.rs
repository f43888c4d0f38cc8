//! The value log: append-only files that store large values outside the engine's tree.
//!
//! An on-disk tree rewrites a leaf whenever the leaf changes, and caches the leaves that it has read. This is
//! cheap only for small values. Large values are stored here, and the tree stores pointers to them:
//!
//! ```text
//! file    = record …                                      numbered; the newest is appended to
//! record  = key length u32 | value length u32 | key | value                       (little-endian)
//! ```
//!
//! Only the values are ever read, and each is verified against the checksum in its pointer. Corruption
//! anywhere else in a file is harmless.
//!
//! **Garbage collection.** A value without a pointer in the tree is dead. A file is collected when more than
//! half of it is dead ([less](GcEffort) while space is short), or when it is very small.
//!
//! **Snapshots** hard-link the files ([`ValueLog::link`]) and can read them indefinitely, because written
//! data never changes.
//!
//! **Crashes.** A value is written before its pointer, so all pointers are valid after a process crash. A
//! file may end with a partial record that has no pointer, so a new file is created at every startup.

mod injected_bugs;
#[cfg(test)]
mod tests;
pub mod writer;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::readahead::ReadAhead;
use super::value_pointer::{ValuePointer, length};
use crate::storage::fs::{File, Fs, is_damage};
use crate::storage::{DamagedBlock, Error, GcEffort, GcScope, LinkTargets, Pair, Result, Sizes, Usage, keys};

/// A write that crosses a multiple of this offset syncs the file. Correctness does not depend on it. A
/// snapshot syncs whole files, and a large backlog of unsynced data would then delay the syncs of the Raft
/// log on all members at once.
const SYNC_INTERVAL_BYTES: u64 = 1 << 20;
/// Length of the record header, which precedes the key.
const HEADER_LEN: usize = 8;
/// A file that is smaller than a full file by this factor is merged into the newest file. Every restart
/// leaves a partly filled file.
const SMALL_FILE_RATIO: u64 = 16;

struct ValueFile {
    file: Arc<dyn File>,
    length: u64,
    /// Total size of the records that the tree points to.
    live: u64,
    /// A lower bound on the keys that have a pointer into this file.
    first_key: Bytes,
}

impl ValueFile {
    fn new(file: Box<dyn File>) -> io::Result<ValueFile> {
        Ok(ValueFile {
            length: file.length()?,
            file: file.into(),
            live: 0,
            first_key: keys::END,
        })
    }

    fn dead(&self) -> u64 {
        self.length.saturating_sub(self.live)
    }
}

type Files = BTreeMap<u32, ValueFile>;

/// The set of value files. Only one thread at a time may append or remove; any number may read.
pub(crate) struct ValueLog {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    /// Size of a full file.
    file_bytes: u64,
    sizes: Sizes,
    files: RwLock<Files>,
    /// Locked during a sync. Linux reports a lost write to only one sync, so after a failure all later syncs
    /// must fail too.
    has_sync_failed: Mutex<bool>,
}

impl ValueLog {
    /// Opens the files in `dir`. The caller must then register all live values with [`ValueLog::add_live`].
    pub(crate) fn open(fs: Arc<dyn Fs>, dir: &Path, file_bytes: u64, sizes: Sizes) -> io::Result<ValueLog> {
        fs.create_dir_all(dir)?;
        let values = ValueLog {
            fs,
            dir: dir.to_path_buf(),
            file_bytes,
            sizes,
            files: RwLock::default(),
            has_sync_failed: Mutex::default(),
        };
        for number in values
            .fs
            .list(dir)?
            .iter()
            .filter_map(|name| parse_file_name(name))
        {
            values.open_file(number)?;
        }
        values.start_file()?;
        Ok(values)
    }

    fn files(&self) -> RwLockReadGuard<'_, Files> {
        self.files.read()
    }

    fn lock(&self) -> RwLockWriteGuard<'_, Files> {
        self.files.write()
    }

    fn path(&self, number: u32) -> PathBuf {
        self.dir.join(format!("{number:08x}.values"))
    }

    fn open_file(&self, number: u32) -> io::Result<()> {
        let file = ValueFile::new(self.fs.open(&self.path(number))?)?;
        self.lock().insert(number, file);
        Ok(())
    }

    fn start_file(&self) -> io::Result<()> {
        let number = self.newest().0 + 1;
        let file = ValueFile::new(self.fs.create(&self.path(number))?)?;
        self.lock().insert(number, file);
        Ok(())
    }

    /// Starts a new file if the given one is the newest.
    pub(crate) fn stop_appending_to(&self, number: u32) -> io::Result<()> {
        if self.newest().0 == number {
            self.start_file()?;
        }
        Ok(())
    }

    /// Returns the number and length of the newest file.
    fn newest(&self) -> (u32, u64) {
        let files = self.files();
        files
            .last_key_value()
            .map_or((0, 0), |(number, file)| (*number, file.length))
    }

    /// Returns a file and its length, or `None` if it was removed.
    pub(crate) fn file(&self, number: u32) -> Option<(Arc<dyn File>, u64)> {
        let files = self.files();
        files.get(&number).map(|file| (file.file.clone(), file.length))
    }

    /// The actual length of a file, which is less than what was written if the file is truncated.
    pub(crate) fn length_on_disk(&self, number: u32) -> io::Result<u64> {
        self.file(number).map_or(Ok(0), |(file, _)| file.length())
    }

    /// Builds the error for a corrupt file.
    pub(crate) fn damaged(&self, number: u32, what: impl Display) -> Error {
        Error::Corrupt(format!("{}: {what}", self.path(number).display()))
    }

    /// Appends values in batched writes, marks them as live, and returns their pointers in the same order.
    pub(crate) fn append(&self, pairs: &[Pair]) -> Result<Vec<ValuePointer>> {
        let mut pointers = Vec::with_capacity(pairs.len());
        let lengths = pairs
            .iter()
            .map(|(key, value)| HEADER_LEN + key.len() + value.len());
        let mut records =
            BytesMut::with_capacity(lengths.sum::<usize>().min(2 * self.sizes.value_write_bytes));
        let (mut file, mut at) = self.newest();
        for (key, value) in pairs {
            let pointer = put_record(&mut records, file, at, key, value)?;
            pointers.push(pointer);
            let is_full = pointer.end() >= self.file_bytes;
            if is_full || records.len() >= self.sizes.value_write_bytes || pointers.len() == pairs.len() {
                self.write(file, at, &records)?;
                records.clear();
                // Rotate immediately, because the newest file is normally not collected.
                if is_full {
                    self.start_file()?;
                }
                (file, at) = self.newest();
            }
        }
        assert!(
            records.is_empty(),
            "a pointer refers to a record that was not written"
        );
        for ((key, _), pointer) in pairs.iter().zip(&pointers) {
            self.add_live(key, pointer)?;
        }
        Ok(pointers)
    }

    /// Appends records to the newest file, and syncs the file every `SYNC_INTERVAL_BYTES`.
    fn write(&self, number: u32, at: u64, records: &[u8]) -> io::Result<()> {
        let (file, length) = self.file(number).expect("the newest file is never removed");
        assert_eq!(at, length, "value files are append-only");
        file.write_at(at, records)?;
        let end = at + records.len() as u64;
        self.lock().entry(number).and_modify(|file| file.length = end);
        if at / SYNC_INTERVAL_BYTES != end / SYNC_INTERVAL_BYTES {
            self.sync_file(&*file)?;
        }
        Ok(())
    }

    /// Makes the contents of one value file durable.
    pub(crate) fn sync_file(&self, file: &dyn File) -> io::Result<()> {
        let mut has_failed = self.has_sync_failed.lock();
        if *has_failed {
            return Err(io::Error::other("an earlier sync of a value file failed"));
        }
        file.sync_data().inspect_err(|_| *has_failed = true)
    }

    /// Makes all files and their names durable.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let files: Vec<_> = self.files().values().map(|file| file.file.clone()).collect();
        files.iter().try_for_each(|file| self.sync_file(&**file))?;
        self.fs.sync_dir(&self.dir)
    }

    /// Reads the value of `key`. Returns `None` if its file was removed, in which case the live values
    /// have moved to another file.
    pub(crate) fn read(
        &self,
        key: &[u8],
        pointer: &ValuePointer,
        readahead: &mut ReadAhead,
    ) -> Result<Option<Bytes>> {
        let value = readahead.get(pointer).or_else(|| {
            let (file, length) = self.file(pointer.file)?;
            Some(readahead.read(pointer, &*file, length, self.sizes.readahead_bytes))
        });
        // A failure is irrelevant if garbage collection has removed the file meanwhile.
        value.transpose().or_else(|error| match self.file(pointer.file) {
            Some((file, _)) => Err(self.read_error(key, pointer, &*file, error)),
            None => Ok(None),
        })
    }

    /// Classifies a failed read. Only a block of versions can be repaired while the member runs. It counts as
    /// damaged only if its remains can be read, and otherwise as unreadable.
    fn read_error(&self, key: &[u8], pointer: &ValuePointer, file: &dyn File, mut error: io::Error) -> Error {
        let describe = |error: &io::Error| format!("{}: {error}", self.path(pointer.file).display());
        let key = Bytes::copy_from_slice(key);
        match (keys::parse_block(&key), is_damage(&error)) {
            (None, true) => return Error::Corrupt(describe(&error)),
            (None, false) => return Error::Engine(describe(&error)),
            (Some(_), true) => match pointer.damaged_block(file, key.clone(), describe(&error)) {
                Ok(block) => return Error::DamagedBlock(Box::new(block)),
                Err(second) => error = second,
            },
            (Some(_), false) => {}
        }
        Error::UnreadableBlock(Box::new(DamagedBlock {
            key,
            what: describe(&error),
            length: pointer.length as usize,
            crc: pointer.crc,
            remains: Bytes::new(),
        }))
    }

    /// Hard-links a file, or makes a durable copy if linking fails. Returns the file, which the caller must
    /// sync.
    pub(crate) fn link(&self, number: u32, targets: &LinkTargets<'_>) -> Result<Arc<dyn File>> {
        let (file, length) = self
            .file(number)
            .ok_or_else(|| self.damaged(number, "it is missing"))?;
        let other = (targets.of)(number);
        match targets.fs.link(&self.path(number), &other) {
            // An existing target is the caller's error. Any other failure may only mean that the file system
            // cannot link the file.
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                let to = targets.fs.create(&other)?;
                copy(&*file, length, &*to, self.sizes.value_write_bytes)?;
            }
            linked => linked?,
        }
        Ok(file)
    }

    /// Hard-links the files of another value log into this one, and returns their new numbers. Returns `None`
    /// if the files cannot be linked.
    pub(crate) fn adopt(&self, files: &[PathBuf]) -> io::Result<Option<Vec<u32>>> {
        let mut adopted = Vec::new();
        for (path, number) in files.iter().zip(self.newest().0 + 1..) {
            if self.fs.link(path, &self.path(number)).is_err() {
                for number in adopted {
                    self.fs.remove(&self.path(number))?;
                }
                return Ok(None);
            }
            adopted.push(number);
        }
        adopted.iter().try_for_each(|number| self.open_file(*number))?;
        // The adopted files have other hard links, so they must not be appended to.
        self.start_file()?;
        Ok(Some(adopted))
    }

    /// Marks a value as live: the tree stores `pointer` under `key`.
    pub(crate) fn add_live(&self, key: &[u8], pointer: &ValuePointer) -> Result<()> {
        let mut files = self.lock();
        let file = files
            .get_mut(&pointer.file)
            .filter(|file| pointer.end() <= file.length)
            .ok_or_else(|| self.damaged(pointer.file, "it is missing or truncated"))?;
        file.live += record_bytes(key, pointer);
        if key < &file.first_key[..] {
            file.first_key = Bytes::copy_from_slice(key);
        }
        Ok(())
    }

    /// Marks a value as dead: the tree no longer stores `pointer`.
    pub(crate) fn remove_live(&self, key: &[u8], pointer: &ValuePointer) {
        if let Some(file) = self.lock().get_mut(&pointer.file) {
            let live = file.live.checked_sub(record_bytes(key, pointer));
            file.live = live.expect("a value is released only once");
        }
    }

    /// Whether the tree has a pointer into a file.
    pub(crate) fn has_live(&self, number: u32) -> bool {
        self.live_bytes(number) > 0
    }

    /// The size of the records in a file that the tree points to.
    pub(crate) fn live_bytes(&self, number: u32) -> u64 {
        self.files().get(&number).map_or(0, |file| file.live)
    }

    pub(crate) fn size(&self) -> u64 {
        self.files().values().map(|file| file.length).sum()
    }

    pub(crate) fn usage(&self) -> Usage {
        let mut usage = Usage::default();
        for file in self.files().values() {
            usage.live_values += file.live;
            usage.dead_values += file.dead();
        }
        usage
    }

    /// Returns the files that are worth collecting.
    fn gc_candidates<'a>(
        &self,
        files: &'a Files,
        scope: GcScope,
    ) -> impl Iterator<Item = (&'a u32, &'a ValueFile)> {
        let full = self.file_bytes;
        let newest = files.keys().next_back();
        let dead_parts = match scope.effort {
            GcEffort::Normal => 2,
            GcEffort::Eager => 10,
            GcEffort::Thorough => 64,
            GcEffort::Exhaustive => u64::MAX,
        };
        files.iter().filter(move |(number, file)| {
            let weighted_dead = file.dead().saturating_mul(dead_parts);
            // The newest file is still growing, so its garbage is compared with the size of a full file.
            let is_worthwhile = if Some(*number) == newest {
                scope.effort >= GcEffort::Thorough && weighted_dead > full
            } else {
                weighted_dead > file.length || file.length < full / SMALL_FILE_RATIO
            };
            is_worthwhile && file.live <= scope.room
        })
    }

    /// Returns the file that frees the most for each moved byte, and the first key that may have a pointer into
    /// it.
    pub(crate) fn gc_candidate(&self, scope: GcScope) -> Option<(u32, Bytes)> {
        let can_wait = scope.is_rewriting && self.garbage(scope) <= self.file_bytes;
        let files = self.files();
        // Live bytes per dead byte, in fixed point. Rounding up ranks files without live values first.
        let cost = |file: &ValueFile| (file.live << 16).div_ceil(file.dead() + 1);
        let (number, file) = self
            .gc_candidates(&files, scope)
            .min_by_key(|(_, file)| cost(file))?;
        // A file without live values costs nothing to remove, so it never waits.
        (file.live == 0 || !can_wait).then(|| (*number, file.first_key.clone()))
    }

    /// Bytes of dead records in the files that are worth collecting.
    pub(crate) fn garbage(&self, scope: GcScope) -> u64 {
        let files = self.files();
        let candidates = self.gc_candidates(&files, scope);
        candidates.map(|(_, file)| file.dead()).sum()
    }

    /// Removes a file that has no live values. Reads in progress are not affected.
    pub(crate) fn remove(&self, number: u32) -> Result<()> {
        if self.has_live(number) {
            return Err(self.damaged(number, "the tree has lost pointers to it"));
        }
        // Appends would continue in an older file, which may be adopted and so have other hard links.
        assert_ne!(number, self.newest().0, "the newest file is never removed");
        self.lock().remove(&number);
        // The removal is not synced: a power loss could undo it, but then the whole state is rebuilt anyway.
        Ok(self.fs.remove(&self.path(number))?)
    }
}

/// Appends a record to `records`, which are to be written to value file `file` at offset `at`.
fn put_record(
    records: &mut BytesMut,
    file: u32,
    at: u64,
    key: &[u8],
    value: &[u8],
) -> io::Result<ValuePointer> {
    records.put_u32_le(length(key)?);
    records.put_u32_le(length(value)?);
    records.put_slice(key);
    let offset = at + records.len() as u64;
    records.put_slice(value);
    ValuePointer::new(file, offset as u32, value)
}

fn parse_file_name(name: &str) -> Option<u32> {
    let digits = name.strip_suffix(".values").filter(|digits| digits.len() == 8)?;
    u32::from_str_radix(digits, 16).ok()
}

fn record_bytes(key: &[u8], pointer: &ValuePointer) -> u64 {
    (HEADER_LEN + key.len()) as u64 + u64::from(pointer.length)
}

/// Copies the first `length` bytes of a file, durably.
fn copy(from: &dyn File, length: u64, to: &dyn File, write_bytes: usize) -> io::Result<()> {
    let mut at = 0;
    while at < length {
        let chunk = (length - at).min(write_bytes as u64);
        to.write_at(at, &from.read_at(at, chunk as usize)?)?;
        at += chunk;
    }
    to.sync_data()
}
