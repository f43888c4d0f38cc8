//! File operations for the log, snapshots and value files, behind a trait so that tests can simulate the
//! disk.
//!
//! A disk gives few guarantees. Data is durable once [`File::sync_data`] has returned, and a file name is
//! durable once [`Fs::sync_dir`] has returned for its directory. A crash may keep or lose any part of
//! everything else. [`SimFs`] models this for tests.

mod read_failure;
mod read_only;
mod sim;

use std::fs::{FileType, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use bytes::Bytes;
use rustix::buffer::spare_capacity;

pub use self::read_failure::{ReadFailure, in_file, is_damage, unless_damaged};
pub use self::read_only::ReadOnlyFs;
pub use self::sim::{Disk, Op as DiskOp, SimFs, crash_states};

pub trait Fs: Send + Sync {
    /// Creates a directory and its parents, durably.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// The names of the files in a directory, sorted.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// The names of the subdirectories of a directory, sorted.
    fn list_dirs(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Creates a file, which must not exist.
    fn create(&self, path: &Path) -> io::Result<Box<dyn File>>;

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>>;

    /// Renames a file, replacing an existing one.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Adds a hard link.
    fn link(&self, path: &Path, other: &Path) -> io::Result<()>;

    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory and everything in it.
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Returns the bytes that removing this path would free: zero if the file has another hard link.
    fn exclusive_bytes(&self, path: &Path) -> io::Result<u64>;

    /// Makes creations, renames and removals in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Bytes available to this process on the disk of `path`.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;
}

pub trait File: Send + Sync {
    fn length(&self) -> io::Result<u64>;

    /// Reads exactly `length` bytes at `offset`.
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes>;

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Extends an empty file to `length` bytes that read as zeros, and reserves their space without writing
    /// them. Not all file systems support this.
    fn allocate(&self, _length: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns once all written data is on disk. After an error the state of the file is unknown, even if a
    /// retry succeeds.
    fn sync_data(&self) -> io::Result<()>;
}

/// Whether a write failed for lack of space, on the disk or within a quota of the file system.
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// A large file is synced whenever it has grown by this much. Durability does not depend on that. Gigabytes
/// of dirty pages would be written at once, and delay the syncs of the log by seconds.
const PACE_BYTES: u64 = 8 << 20;

/// Writes the next part of a large file, without accumulating dirty pages.
pub fn write_paced(file: &dyn File, offset: u64, data: &[u8]) -> io::Result<()> {
    file.write_at(offset, data)?;
    if offset / PACE_BYTES != (offset + data.len() as u64) / PACE_BYTES {
        file.sync_data()?;
    }
    Ok(())
}

/// Like [`write_paced`], as a stream.
pub struct PacedWriter<'a> {
    file: &'a std::fs::File,
    unsynced: u64,
}

impl<'a> PacedWriter<'a> {
    pub fn new(file: &'a std::fs::File) -> Self {
        PacedWriter { file, unsynced: 0 }
    }
}

impl io::Write for PacedWriter<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.unsynced >= PACE_BYTES {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        let written = self.file.write(data)?;
        self.unsynced += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl io::Seek for PacedWriter<'_> {
    fn seek(&mut self, to: io::SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

/// Bytes available to this process on the file system of `path`. Fails if it has no size, like `ramfs`.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(path)?;
    if stat.f_blocks == 0 {
        return Err(io::ErrorKind::Unsupported.into());
    }
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// The size of the file system of `path`, if it reports one.
pub fn volume_bytes(path: &Path) -> Option<u64> {
    let stat = rustix::fs::statvfs(path).ok()?;
    Some(stat.f_blocks.saturating_mul(stat.f_frsize)).filter(|bytes| *bytes > 0)
}

/// Returns the sorted names of the directory entries whose type matches `is_wanted`.
fn list_entries(dir: &Path, is_wanted: fn(&FileType) -> bool) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if is_wanted(&entry.file_type()?) {
            names.extend(entry.file_name().into_string());
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// The real file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealFs;

impl Fs for RealFs {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        std::fs::create_dir_all(dir)?;
        match dir.parent().filter(|parent| !parent.is_empty()) {
            Some(parent) => self.sync_dir(parent),
            None => Ok(()),
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        list_entries(dir, FileType::is_file)
    }

    fn list_dirs(&self, dir: &Path) -> io::Result<Vec<String>> {
        list_entries(dir, FileType::is_dir)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(RealFile(
            OpenOptions::new()
                .read(true)
                .write(true)
                .create_new(true)
                .open(path)?,
        )))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(RealFile(
            OpenOptions::new().read(true).write(true).open(path)?,
        )))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn link(&self, path: &Path, other: &Path) -> io::Result<()> {
        std::fs::hard_link(path, other)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        std::fs::remove_dir_all(dir)
    }

    fn exclusive_bytes(&self, path: &Path) -> io::Result<u64> {
        let file = std::fs::metadata(path)?;
        Ok(if file.nlink() == 1 { file.len() } else { 0 })
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        std::fs::File::open(dir)?.sync_all()
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        free_bytes(path)
    }
}

struct RealFile(std::fs::File);

impl File for RealFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        // The buffer is not zeroed, because the read overwrites it.
        let mut buffer = Vec::with_capacity(length);
        while buffer.len() < length {
            let at = offset + buffer.len() as u64;
            match rustix::io::pread(&self.0, spare_capacity(&mut buffer), at) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        // The allocator may have returned more capacity than requested.
        buffer.truncate(length);
        Ok(buffer.into())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write_all_at(data, offset)
    }

    #[cfg(target_os = "linux")]
    fn allocate(&self, length: u64) -> io::Result<()> {
        Ok(rustix::fs::fallocate(
            &self.0,
            rustix::fs::FallocateFlags::empty(),
            0,
            length,
        )?)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}
