//! Large values outside the engine's tree, in append-only files.
//!
//! A tree on disk rewrites a leaf whenever something in it changes, and caches the leaves it has read. This is cheap
//! for small values. Large ones are stored here, and the tree has pointers to them:
//!
//! ```text
//! file    = record …                                      numbered; the newest is appended to
//! record  = key length u32 | value length u32 | key | value                       (little-endian)
//! ```
//!
//! **Garbage collection.** A value without a pointer in the tree is dead. When a file's live values fill less than half
//! of a full file, they are appended again, and the file is removed ([`ValueLog::gc_candidate`]).
//!
//! **Snapshots** hard-link files ([`ValueLog::link`]), and read them for as long as they need: what was written never
//! changes.
//!
//! **Crashes.** A value is written before its pointer, so all pointers are valid after a crash. A file may end in the
//! middle of a record that has no pointer, so each start begins a new file.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::{BufMut, Bytes, BytesMut};

use super::readahead::ReadAhead;
use super::value_pointer::{ValuePointer, corrupt, file_name, length};
use crate::storage::LinkTargets;
use crate::storage::fs::{File, Fs, RealFs};

/// Size of a full file; small in tests, so that there are many.
const FILE_BYTES: u64 = if cfg!(test) { 2 << 10 } else { 64 << 20 };
/// A write that crosses a multiple of this syncs the file. Nothing relies on it, but a snapshot syncs whole files, and
/// much unsynced data would delay the syncs of the Raft log, on all members at once.
const SYNC_INTERVAL_BYTES: u64 = 1 << 20;
/// Approximate bytes of records per write.
const WRITE_BYTES: usize = if cfg!(test) { 1 << 10 } else { 1 << 20 };
/// Length of a record before its key.
const HEADER_LEN: usize = 8;

struct ValueFile {
    file: Arc<dyn File>,
    length: u64,
    /// Bytes of the values that the tree has pointers to.
    live: u64,
    /// It was adopted, and its values are not in the tree yet.
    is_pending: bool,
}

impl ValueFile {
    fn new(length: u64, file: Arc<dyn File>) -> Self {
        ValueFile {
            file,
            length,
            live: 0,
            is_pending: false,
        }
    }
}

/// The files. One thread at a time appends and removes, any number read.
pub(crate) struct ValueLog {
    dir: PathBuf,
    files: RwLock<BTreeMap<u32, ValueFile>>,
}

fn parse_file_name(name: &str) -> Option<u32> {
    let digits = name.strip_suffix(".values").filter(|digits| digits.len() == 8)?;
    u32::from_str_radix(digits, 16).ok()
}

/// The files whose live values fill less than half of a full file, except the one that is appended to.
fn gc_candidates(files: &BTreeMap<u32, ValueFile>) -> impl Iterator<Item = (&u32, &ValueFile)> {
    let newest = files.last_key_value().map_or(0, |(number, _)| *number);
    files
        .range(..newest)
        .filter(|(_, file)| file.live < FILE_BYTES / 2 && !file.is_pending)
}

/// Copies the first `length` bytes of a file.
fn copy(from: &dyn File, length: u64, to: &dyn File) -> io::Result<()> {
    let mut at = 0;
    while at < length {
        let chunk = (length - at).min(WRITE_BYTES as u64);
        to.write_at(at, &from.read_at(at, chunk as usize)?)?;
        at += chunk;
    }
    Ok(())
}

impl ValueLog {
    /// Opens the files in `dir`. The caller then reports all live values by [`ValueLog::add_live`].
    pub(crate) fn open(dir: &Path) -> io::Result<ValueLog> {
        std::fs::create_dir_all(dir)?;
        let mut files = BTreeMap::new();
        for number in RealFs.list(dir)?.iter().filter_map(|name| parse_file_name(name)) {
            let file: Arc<dyn File> = RealFs.open(&dir.join(file_name(number)))?.into();
            files.insert(number, ValueFile::new(file.length()?, file));
        }
        let values = ValueLog {
            dir: dir.to_path_buf(),
            files: RwLock::new(files),
        };
        values.start_file()?;
        Ok(values)
    }

    fn files(&self) -> RwLockReadGuard<'_, BTreeMap<u32, ValueFile>> {
        self.files.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock(&self) -> RwLockWriteGuard<'_, BTreeMap<u32, ValueFile>> {
        self.files.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn start_file(&self) -> io::Result<()> {
        let number = self.newest().0 + 1;
        let file = RealFs.create(&self.dir.join(file_name(number)))?.into();
        self.lock().insert(number, ValueFile::new(0, file));
        Ok(())
    }

    /// Number and length of the newest file.
    fn newest(&self) -> (u32, u64) {
        let files = self.files();
        files
            .last_key_value()
            .map_or((0, 0), |(number, file)| (*number, file.length))
    }

    /// Appends values with few writes, and returns their pointers in the same order.
    pub(crate) fn append<'a>(
        &self,
        pairs: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
    ) -> io::Result<Vec<ValuePointer>> {
        let mut pointers = Vec::new();
        let mut records = BytesMut::new();
        let (mut file, mut at) = self.newest();
        for (key, value) in pairs {
            let end = at + records.len() as u64;
            if end >= FILE_BYTES || records.len() >= WRITE_BYTES {
                self.write(file, at, &records)?;
                records.clear();
                if end >= FILE_BYTES {
                    self.start_file()?;
                }
                (file, at) = self.newest();
            }
            let value_offset = at + records.len() as u64 + (HEADER_LEN + key.len()) as u64;
            records.put_u32_le(length(key)?);
            records.put_u32_le(length(value)?);
            records.put_slice(key);
            records.put_slice(value);
            pointers.push(ValuePointer::new(file, value_offset as u32, value)?);
        }
        self.write(file, at, &records)?;
        let mut files = self.lock();
        for pointer in &pointers {
            if let Some(file) = files.get_mut(&pointer.file) {
                file.live += u64::from(pointer.length);
            }
        }
        Ok(pointers)
    }

    /// Appends records to a file, and syncs it when it has grown enough.
    fn write(&self, number: u32, at: u64, records: &[u8]) -> io::Result<()> {
        if records.is_empty() {
            return Ok(());
        }
        let end = at + records.len() as u64;
        let file = self.file(number);
        if let Some(file) = &file {
            file.write_at(at, records)?;
        }
        if let Some(file) = self.lock().get_mut(&number) {
            file.length = end;
        }
        match file.filter(|_| at / SYNC_INTERVAL_BYTES != end / SYNC_INTERVAL_BYTES) {
            Some(file) => file.sync_data(),
            None => Ok(()),
        }
    }

    fn file(&self, number: u32) -> Option<Arc<dyn File>> {
        self.files().get(&number).map(|file| file.file.clone())
    }

    /// The value of a pointer; none if its file was removed, as its live values are in another file then.
    pub(crate) fn read(&self, pointer: &ValuePointer) -> io::Result<Option<Bytes>> {
        let Some(file) = self.file(pointer.file) else {
            return Ok(None);
        };
        pointer.read(&*file).map(Some)
    }

    /// The same for sequential reads.
    pub(crate) fn read_sequential(
        &self,
        pointer: &ValuePointer,
        readahead: &mut ReadAhead,
    ) -> io::Result<Option<Bytes>> {
        if let Some(value) = readahead.get(pointer) {
            return value.map(Some);
        }
        let found = self
            .files()
            .get(&pointer.file)
            .map(|file| (file.file.clone(), file.length));
        let Some((file, length)) = found else {
            return Ok(None);
        };
        readahead.read(pointer, &*file, length).map(Some)
    }

    /// Hard-links a file, or copies it to a disk that can't link. The caller syncs it.
    pub(crate) fn link(&self, number: u32, targets: &LinkTargets<'_>) -> io::Result<()> {
        let found = self
            .files()
            .get(&number)
            .map(|file| (file.file.clone(), file.length));
        let (file, length) = found
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "a file of the value log is missing"))?;
        let other = (targets.of)(number);
        match targets.fs.link(&self.dir.join(file_name(number)), &other) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                copy(&*file, length, &*targets.fs.create(&other)?)
            }
            linked => linked,
        }
    }

    /// Hard-links files of another value log, and returns their numbers here. None if this disk can't link.
    pub(crate) fn adopt(&self, files: &[PathBuf]) -> io::Result<Option<Vec<u32>>> {
        let mut adopted = Vec::new();
        for (path, number) in files.iter().zip(self.newest().0 + 1..) {
            let link = self.dir.join(file_name(number));
            if RealFs.link(path, &link).is_err() {
                adopted
                    .iter()
                    .try_for_each(|number| RealFs.remove(&self.dir.join(file_name(*number))))?;
                return Ok(None);
            }
            adopted.push(number);
        }
        for number in &adopted {
            let file: Arc<dyn File> = RealFs.open(&self.dir.join(file_name(*number)))?.into();
            let is_pending = true;
            let adopted = ValueFile {
                is_pending,
                ..ValueFile::new(file.length()?, file)
            };
            self.lock().insert(*number, adopted);
        }
        // The others may have further links, so nothing is appended to them.
        self.start_file()?;
        Ok(Some(adopted))
    }

    /// The tree has pointers to all live values of the adopted files.
    pub(crate) fn finish_adoption(&self) {
        self.lock().values_mut().for_each(|file| file.is_pending = false);
    }

    /// Counts a value as live: the tree has this pointer.
    pub(crate) fn add_live(&self, pointer: &ValuePointer) -> io::Result<()> {
        let mut files = self.lock();
        let file = files
            .get_mut(&pointer.file)
            .filter(|file| pointer.end() <= file.length);
        let file = file.ok_or_else(|| corrupt(pointer, "the file is missing or truncated"))?;
        file.live += u64::from(pointer.length);
        Ok(())
    }

    /// Counts a value as dead: the tree does not have this pointer any more.
    pub(crate) fn remove_live(&self, pointer: &ValuePointer) {
        if let Some(file) = self.lock().get_mut(&pointer.file) {
            file.live = file.live.saturating_sub(u64::from(pointer.length));
        }
    }

    pub(crate) fn size(&self) -> u64 {
        self.files().values().map(|file| file.length).sum()
    }

    /// The oldest file whose live values are worth moving, so that it can be removed.
    pub(crate) fn gc_candidate(&self) -> Option<u32> {
        let files = self.files();
        gc_candidates(&files).map(|(number, _)| *number).next()
    }

    /// Bytes of dead values in the files that are worth collecting.
    pub(crate) fn garbage(&self) -> u64 {
        let files = self.files();
        let dead = |(_, file): (&u32, &ValueFile)| file.length.saturating_sub(file.live);
        gc_candidates(&files).map(dead).sum()
    }

    /// Whether the tree has a pointer into a file.
    pub(crate) fn has_live(&self, number: u32) -> bool {
        self.files().get(&number).is_some_and(|file| file.live > 0)
    }

    /// Removes a file without live values. Reads in progress continue.
    pub(crate) fn remove(&self, number: u32) -> io::Result<()> {
        let live = self.files().get(&number).map_or(0, |file| file.live);
        if live > 0 {
            let text = format!("{}: {live} live bytes were not moved", file_name(number));
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        self.lock().remove(&number);
        RealFs.remove(&self.dir.join(file_name(number)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path) -> ValueLog {
        ValueLog::open(dir).expect("opened")
    }

    fn append(values: &ValueLog, key: &[u8], value: &[u8]) -> ValuePointer {
        values.append([(key, value)]).expect("written")[0]
    }

    #[test]
    fn batches_are_stored_like_single_values() {
        let (one, other) = (tempfile::tempdir(), tempfile::tempdir());
        let dirs = [one.expect("a directory"), other.expect("a directory")];
        let pairs: Vec<(Vec<u8>, Vec<u8>)> = (0..40u8)
            .map(|number| (vec![number], vec![number; 23 * usize::from(number)]))
            .collect();
        let [batched, singly] = dirs.each_ref().map(|dir| open(dir.path()));
        let slices = pairs.iter().map(|(key, value)| (&key[..], &value[..]));
        let pointers = batched.append(slices).expect("written");
        for ((key, value), pointer) in pairs.iter().zip(pointers) {
            assert_eq!(append(&singly, key, value), pointer);
            assert_eq!(batched.read(&pointer).expect("read").expect("there"), value[..]);
        }
        assert_eq!(batched.size(), singly.size());
        assert!(batched.newest().0 > 3, "they fill some files");
    }

    #[test]
    fn sequential_reads_return_every_value() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let values = open(dir.path());
        let written: Vec<(ValuePointer, Vec<u8>)> = (0..120u8)
            .map(|number| {
                let value = vec![number; 11 * usize::from(number % 37)];
                (append(&values, &[number], &value), value)
            })
            .collect();
        for step in [1, 2, 7, 119] {
            let mut readahead = ReadAhead::default();
            for at in 0..written.len() {
                let (pointer, value) = &written[at * step % written.len()];
                let found = values.read_sequential(pointer, &mut readahead).expect("read");
                assert_eq!(found.expect("there"), value[..], "{at} of each {step}");
            }
        }
        let missing = ValuePointer {
            file: 99,
            ..written[1].0
        };
        assert_eq!(
            values
                .read_sequential(&missing, &mut ReadAhead::default())
                .expect("no error"),
            None
        );
    }

    #[test]
    fn sequential_reads_read_ahead() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let values = open(dir.path());
        let pointers: Vec<ValuePointer> = (0..9).map(|_| append(&values, b"k", &[7; 100])).collect();
        let is_buffered = |readahead: &ReadAhead| {
            pointers
                .iter()
                .map(|pointer| readahead.get(pointer).is_some())
                .collect::<Vec<_>>()
        };
        let mut readahead = ReadAhead::default();
        let mut read = |at: usize| {
            let found = values
                .read_sequential(&pointers[at], &mut readahead)
                .expect("read");
            assert_eq!(found.expect("there"), [7; 100][..]);
            is_buffered(&readahead).iter().filter(|there| **there).count()
        };
        assert_eq!([read(0), read(1), read(2), read(3)], [1, 1, 3, 3]);
        assert_eq!([read(5), read(0)], [4, 1], "and no more than the file has");
    }

    #[test]
    fn pointers_remain_valid_after_a_restart() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let values = open(dir.path());
        let written: Vec<(ValuePointer, Vec<u8>)> = (0..9u8)
            .map(|number| {
                let value = vec![number; 300 * usize::from(number)];
                (append(&values, &[number], &value), value)
            })
            .collect();
        let reopened = open(dir.path());
        for (pointer, value) in &written {
            let mut encoded = Vec::new();
            pointer.encode(&mut encoded);
            assert_eq!(ValuePointer::decode(&encoded), Some(*pointer));
            reopened.add_live(pointer).expect("it is there");
            for values in [&values, &reopened] {
                assert_eq!(values.read(pointer).expect("read").expect("there"), value[..]);
            }
        }
        assert!(
            reopened.newest().0 > written[8].0.file,
            "a start begins a new file"
        );
        assert!(reopened.size() > 300 * 36);
    }

    #[test]
    fn file_is_collected_when_less_than_half_is_live() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let values = open(dir.path());
        let append = |number: u8| append(&values, &[number], &[number; 700]);
        let first: Vec<ValuePointer> = (0..3).map(append).collect();
        assert_eq!(values.gc_candidate(), None, "the newest is appended to");
        let next = append(3);
        assert_eq!((first[2].file, next.file), (1, 2));
        values.remove_live(&first[0]);
        assert_eq!(values.gc_candidate(), None);
        values.remove_live(&first[2]);
        assert_eq!(values.gc_candidate(), Some(1));
        assert!(values.remove(1).is_err(), "the second is alive");
        values.remove_live(&first[1]);
        values.remove(1).expect("removed");
        assert_eq!(values.read(&first[1]).expect("no error"), None);
        assert!(values.read(&next).expect("read").is_some());
    }

    #[test]
    fn corrupt_and_truncated_values_are_rejected() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let values = open(dir.path());
        let pointer = append(&values, b"k", &[7; 100]);
        let file = std::fs::OpenOptions::new()
            .write(true)
            .open(dir.path().join(file_name(pointer.file)))
            .expect("opened");
        use std::os::unix::fs::FileExt;
        file.write_all_at(b"x", u64::from(pointer.offset) + 50)
            .expect("written");
        assert!(values.read(&pointer).is_err());
        assert!(
            values
                .read_sequential(&pointer, &mut ReadAhead::default())
                .is_err()
        );
        file.set_len(pointer.end() - 1).expect("cut");
        let reopened = open(dir.path());
        assert!(reopened.add_live(&pointer).is_err());
    }
}
