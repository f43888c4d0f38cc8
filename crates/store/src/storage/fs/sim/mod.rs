//! A simulated file system. It injects faults, and records every operation, so that it can compute the states that a
//! crash at any point can leave.

mod crashes;
mod disk;
mod space;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt;
use rand::rngs::StdRng;

pub use self::crashes::crash_states;
use self::crashes::{durable_and_pending, some_sectors};
pub use self::disk::{Disk, Op};
use self::space::Space;
use super::{File, Fs};
use crate::injected_bugs::{InjectedBug, is_injected};
use crate::threads::simulated;

/// Polling interval of a sync on a stalled disk.
const STALL_CHECK: Duration = Duration::from_millis(1);

#[derive(Default)]
struct Inner {
    disk: Disk,
    /// The last file number used.
    next: usize,
    log: Option<Vec<Op>>,
    /// The contents when recording began.
    from: Disk,
    /// Number of syncs until one fails.
    syncs_until_failure: Option<u32>,
    /// Bytes that can be written until the quota is reached.
    room: Option<u64>,
    space: Space,
    /// The first file that could not grow because the disk was full.
    overflow: Option<PathBuf>,
    /// Number of operations until the power fails or the process is killed.
    ops_until_end: Option<u64>,
    /// Whether reads fail, as they do during an outage of a network volume.
    is_unreadable: bool,
    /// Whether syncs block.
    stalled: bool,
    /// After a power loss every operation fails.
    dead: bool,
}

impl Inner {
    /// Whether a file is in a directory named `dir`.
    fn is_in(&self, file: usize, dir: &str) -> bool {
        let mut paths = self.disk.names.iter().filter(|(_, number)| **number == file);
        paths.any(|(path, _)| path.parent().is_some_and(|parent| parent.ends_with(dir)))
    }

    /// Whether an injected bug turns a sync of this file into a no-op.
    fn loses_sync(&self, file: usize) -> bool {
        (is_injected(InjectedBug::LogNotSynced) && self.is_in(file, "wal"))
            || (is_injected(InjectedBug::SnapshotNotSynced) && self.is_in(file, "snapshots"))
    }

    /// Fails if the disk has no room for `file`, which was opened as `path`, to grow to `length`.
    fn check_room(&mut self, file: usize, path: &Path, length: u64) -> io::Result<()> {
        if self.space.has_room(file, length) {
            return Ok(());
        }
        self.overflow.get_or_insert_with(|| path.to_path_buf());
        Err(io::ErrorKind::StorageFull.into())
    }

    fn check_free(&self, path: &Path) -> io::Result<()> {
        if self.disk.names.contains_key(path) {
            Err(io::Error::new(
                io::ErrorKind::AlreadyExists,
                path.display().to_string(),
            ))
        } else {
            Ok(())
        }
    }
}

/// A handle to the disk; clones share it.
#[derive(Clone, Default)]
pub struct SimFs {
    inner: Arc<Mutex<Inner>>,
}

impl SimFs {
    pub fn with(disk: Disk) -> Self {
        let next = disk.files.keys().next_back().map_or(0, |last| last + 1);
        SimFs {
            inner: Arc::new(Mutex::new(Inner {
                space: Space::default().after_crash(&disk),
                disk,
                next,
                ..Inner::default()
            })),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Starts recording operations.
    pub fn record(&self) {
        let mut inner = self.lock();
        inner.from = inner.disk.clone();
        inner.log = Some(Vec::new());
    }

    pub fn recorded(&self) -> Vec<Op> {
        self.lock().log.clone().unwrap_or_default()
    }

    /// Adds a marker to the recorded operations.
    pub fn mark(&self, mark: u64) {
        if let Some(log) = &mut self.lock().log {
            log.push(Op::Mark { mark });
        }
    }

    fn is_stalled(&self) -> bool {
        let inner = self.lock();
        inner.stalled && !inner.dead
    }

    pub fn disk(&self) -> Disk {
        self.lock().disk.clone()
    }

    /// Lets `good` more syncs succeed, then fails one.
    pub fn fail_sync_after(&self, good: u32) {
        self.lock().syncs_until_failure = Some(good);
    }

    pub fn is_unreadable(&self) -> bool {
        self.lock().is_unreadable
    }

    /// Makes all reads fail with EIO, or succeed again.
    pub fn set_unreadable(&self, is_unreadable: bool) {
        self.lock().is_unreadable = is_unreadable;
    }

    /// Sets the number of bytes that can still be written, as a quota that `free_bytes` does not show.
    pub fn limit_space(&self, bytes: u64) {
        self.lock().room = Some(bytes);
    }

    /// Limits the total size of all files. `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock().space.capacity = bytes;
    }

    /// Clears the scheduled sync failure and the scheduled crash.
    pub fn heal(&self) {
        let mut inner = self.lock();
        (inner.syncs_until_failure, inner.ops_until_end) = (None, None);
    }

    /// Total size of all files, including those that are removed but still open.
    pub fn used(&self) -> u64 {
        self.lock().space.used()
    }

    /// The first file that could not grow because the disk was full, even if that was before a crash.
    pub fn overflow(&self) -> Option<PathBuf> {
        self.lock().overflow.clone()
    }

    /// Makes an empty file take at least `length` bytes of space. It stands for files that are not simulated, so this
    /// is not an operation that a crash can interrupt or undo.
    pub fn grow_placeholder(&self, path: &Path, length: u64) -> io::Result<()> {
        let mut inner = self.lock();
        let file = inner.disk.file_at(path)?;
        inner.check_room(file, path, length)?;
        inner.space.grow_placeholder(file, length);
        Ok(())
    }

    /// Lets `ops` more operations succeed, then simulates a crash of the process that uses the disk.
    pub fn end_after(&self, ops: u64) {
        self.lock().ops_until_end = Some(ops);
    }

    /// Whether the simulated crash has happened.
    pub fn has_ended(&self) -> bool {
        self.lock().dead
    }

    /// Simulates killing the process: all of its writes remain, whether or not they are durable. All further
    /// operations on this disk fail; use the returned disk instead.
    pub fn after_kill(&self) -> SimFs {
        let mut inner = self.lock();
        inner.dead = true;
        let next = Inner {
            disk: inner.disk.clone(),
            next: inner.next,
            log: inner.log.take(),
            from: std::mem::take(&mut inner.from),
            space: inner.space.after_crash(&inner.disk),
            overflow: inner.overflow.clone(),
            is_unreadable: inner.is_unreadable,
            ..Inner::default()
        };
        SimFs {
            inner: Arc::new(Mutex::new(next)),
        }
    }

    /// Simulates a power loss that keeps a random subset of the unsynced operations. Writes may be torn at
    /// sector boundaries.
    pub fn after_power_cut(&self, rng: &mut StdRng) -> SimFs {
        let mut inner = self.lock();
        inner.dead = true;
        let ops = inner.log.take().expect("recording must be enabled");
        let (mut disk, pending) = durable_and_pending(&ops, &inner.from);
        for op in &pending {
            match (rng.random_range(0..3), op) {
                (0, _) => {}
                (1, Op::Write { file, offset, data }) => {
                    some_sectors(&mut disk, *file, *offset as usize, data, rng.random());
                }
                _ => disk.apply(op),
            }
        }
        let space = inner.space.after_crash(&disk);
        let left = SimFs::with(disk);
        left.lock().space = space;
        left.lock().overflow.clone_from(&inner.overflow);
        left.record();
        left
    }

    /// Flips one bit in a non-zero byte of a random file in `dir`. Returns the file's name.
    pub fn flip_bit(&self, dir: &Path, rng: &mut StdRng) -> Option<String> {
        let mut inner = self.lock();
        let inside = inner
            .disk
            .names
            .iter()
            .filter(|(path, _)| path.parent() == Some(dir));
        let files: Vec<(PathBuf, usize)> = inside.map(|(path, file)| (path.clone(), *file)).collect();
        let (path, file) = files.get(rng.random_range(0..files.len().max(1)))?;
        let bytes = Arc::make_mut(inner.disk.files.get_mut(file)?);
        let written: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        let at = written.get(rng.random_range(0..written.len().max(1)))?;
        bytes[*at] ^= 1 << rng.random_range(0..8);
        path.file_name()?.to_str().map(String::from)
    }

    /// Flips one bit of a file. The change survives a later power loss.
    pub fn flip_bit_at(&self, path: &Path, offset: usize, bit: u8) {
        let mut inner = self.lock();
        let file = inner.disk.names[path];
        let write = Op::Write {
            file,
            offset: offset as u64,
            data: vec![inner.disk.files[&file][offset] ^ (1 << bit)].into(),
        };
        inner.disk.apply(&write);
        if let Some(log) = &mut inner.log {
            log.extend([write, Op::Sync { file }]);
        }
    }

    /// The files in a directory and its subdirectories.
    pub fn files_below(&self, dir: &Path) -> Vec<PathBuf> {
        let inner = self.lock();
        let below = inner.disk.names.keys().filter(|path| path.starts_with(dir));
        below.cloned().collect()
    }

    /// Blocks or unblocks syncs.
    pub fn stall(&self, stalled: bool) {
        self.lock().stalled = stalled;
    }

    /// Simulates a power loss that keeps the synced operations and the unsynced ones that `keeps` selects.
    /// All further operations on this disk fail. The returned disk has the surviving contents and also
    /// records operations. This disk must have been recording from the start.
    pub fn lose_power(&self, keeps: impl FnMut(&Op) -> bool) -> SimFs {
        let mut inner = self.lock();
        inner.dead = true;
        let ops = inner.log.take().expect("recording must be enabled");
        let (mut disk, mut pending) = durable_and_pending(&ops, &inner.from);
        pending.retain(keeps);
        pending.iter().for_each(|op| disk.apply(op));
        let left = SimFs::with(disk);
        left.record();
        left
    }

    fn apply(&self, op: Op) -> io::Result<()> {
        let mut inner = self.lock();
        if inner.dead {
            return Err(io::Error::other("simulated power loss"));
        }
        match &mut inner.ops_until_end {
            Some(0) => {
                inner.dead = true;
                return Err(io::Error::other("simulated process crash"));
            }
            Some(left) => *left -= 1,
            None => {}
        }
        let Inner { space, disk, .. } = &mut *inner;
        space.apply(&op, disk);
        disk.apply(&op);
        if let Some(log) = &mut inner.log {
            log.push(op);
        }
        Ok(())
    }
}

impl Fs for SimFs {
    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let inner = self.lock();
        let inside = inner.disk.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(inside
            .filter_map(|path| Some(path.file_name()?.to_str()?.to_string()))
            .collect())
    }

    /// A directory exists as long as there is a file below it.
    fn list_dirs(&self, dir: &Path) -> io::Result<Vec<String>> {
        let subdirectory = |path: PathBuf| {
            let relative = path.parent()?.strip_prefix(dir).ok()?;
            Some(relative.iter().next()?.to_str()?.to_string())
        };
        let names: BTreeSet<String> = self
            .files_below(dir)
            .into_iter()
            .filter_map(subdirectory)
            .collect();
        Ok(names.into_iter().collect())
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        let file = {
            let mut inner = self.lock();
            inner.check_free(path)?;
            inner.next += 1;
            inner.next
        };
        self.apply(Op::Create {
            file,
            path: path.to_path_buf(),
        })?;
        self.lock().space.hold(file);
        Ok(SimFile::boxed(self, file, path))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        let mut inner = self.lock();
        let file = inner.disk.file_at(path)?;
        inner.space.hold(file);
        Ok(SimFile::boxed(self, file, path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.lock().disk.file_at(from)?;
        self.apply(Op::Rename {
            from: from.to_path_buf(),
            to: to.to_path_buf(),
        })
    }

    fn link(&self, path: &Path, other: &Path) -> io::Result<()> {
        let file = {
            let inner = self.lock();
            inner.check_free(other)?;
            inner.disk.file_at(path)?
        };
        self.apply(Op::Create {
            file,
            path: other.to_path_buf(),
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.lock().disk.file_at(path)?;
        self.apply(Op::Remove {
            path: path.to_path_buf(),
        })
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        let files = self.files_below(dir);
        files.iter().try_for_each(|path| self.remove(path))
    }

    fn exclusive_bytes(&self, path: &Path) -> io::Result<u64> {
        let inner = self.lock();
        let file = inner.disk.file_at(path)?;
        let links = inner.disk.names.values().filter(|other| **other == file).count();
        Ok(if links == 1 { inner.disk.length(file) } else { 0 })
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if is_injected(InjectedBug::DirNotSynced) {
            return Ok(());
        }
        self.apply(Op::SyncDir {
            dir: dir.to_path_buf(),
        })
    }

    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        self.lock().space.free()
    }
}

struct SimFile {
    fs: SimFs,
    file: usize,
    /// The name with which it was opened.
    path: PathBuf,
    has_sync_failed: AtomicBool,
}

impl SimFile {
    /// The caller holds the file's space, which the handle releases.
    fn boxed(fs: &SimFs, file: usize, path: &Path) -> Box<dyn File> {
        Box::new(SimFile {
            fs: fs.clone(),
            file,
            path: path.to_path_buf(),
            has_sync_failed: AtomicBool::new(false),
        })
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        self.fs.lock().space.release(self.file);
    }
}

impl File for SimFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.fs.lock().disk.length(self.file))
    }

    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        let is_below = |dir: &str| self.path.iter().any(|part| part == dir);
        if is_below("state") {
            simulated::check_state_read();
        } else if is_below("wal") || is_below("snapshots") {
            simulated::check_raft_read();
        }
        let inner = self.fs.lock();
        if inner.is_unreadable {
            return Err(rustix::io::Errno::IO.into());
        }
        let bytes = inner
            .disk
            .files
            .get(&self.file)
            .and_then(|bytes| bytes.get(offset as usize..offset as usize + length));
        bytes
            .map(Bytes::copy_from_slice)
            .ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let end = offset + data.len() as u64;
        self.fs.lock().check_room(self.file, &self.path, end)?;
        if let Some(room) = &mut self.fs.lock().room {
            match room.checked_sub(data.len() as u64) {
                Some(left) => *room = left,
                None => return Err(io::ErrorKind::QuotaExceeded.into()),
            }
        }
        self.fs.apply(Op::Write {
            file: self.file,
            offset,
            data: Bytes::copy_from_slice(data),
        })
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        self.write_at(0, &vec![0; length as usize])
    }

    fn sync_data(&self) -> io::Result<()> {
        while self.fs.is_stalled() {
            std::thread::sleep(STALL_CHECK);
        }
        let fails = match &mut self.fs.lock().syncs_until_failure {
            Some(0) => true,
            Some(left) => {
                *left -= 1;
                false
            }
            None => false,
        };
        // On Linux, a second sync succeeds although the data is lost.
        let is_retry = self.has_sync_failed.fetch_or(fails, Ordering::Relaxed);
        assert!(
            !(is_retry && simulated::is_enabled()),
            "a file was synced again after a failed sync"
        );
        if fails {
            self.fs.apply(Op::FailedSync { file: self.file })?;
            if is_injected(InjectedBug::SyncErrorIgnored) {
                return Ok(());
            }
            return Err(io::Error::other("the disk failed to sync"));
        }
        if self.fs.lock().loses_sync(self.file) {
            return Ok(());
        }
        self.fs.apply(Op::Sync { file: self.file })
    }
}
