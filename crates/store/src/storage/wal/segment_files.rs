//! Segment file names, and the slow file operations that run concurrently with the I/O thread: preallocating
//! the next segment with zeros, and removing old segments.
//!
//! All members have logs of the same length, so they do this work at the same time. If they share a disk,
//! every log sync waits for all queued writes, so the work is done in small steps.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::storage::fs::{File, Fs};
use crate::threads::Thread;

/// Size of each write of zeros. Linux stores the data of one write as one page cache folio. Every later
/// append iterates over all blocks of its folio, and counts as a disk write of the whole folio.
const ZERO_BYTES: usize = 4 << 10;
/// The file is synced each time this many bytes have been written.
const SYNC_INTERVAL_BYTES: u64 = 512 << 10;
/// Writing this many zeros costs about as much as a sync of the metadata.
const LARGE_BATCH_BYTES: usize = 64 << 10;

/// A background thread that runs one job at a time.
#[derive(Default)]
pub(super) struct BackgroundJob(Option<Thread<io::Result<()>>>);

impl BackgroundJob {
    /// Starts a job; the previous one must be finished.
    pub(super) fn start(
        &mut self,
        name: &str,
        work: impl FnOnce() -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        // Replacing a job would lose its result, which may be a failed sync.
        assert!(
            self.0.is_none(),
            "{name} started before the previous job was joined"
        );
        self.0 = Some(Thread::start(name, async move { work() })?);
        Ok(())
    }

    /// Whether a job was started and has not been joined yet.
    pub(super) fn is_started(&self) -> bool {
        self.0.is_some()
    }

    /// Whether a job is running.
    pub(super) fn is_busy(&self) -> bool {
        self.0.as_ref().is_some_and(|thread| !thread.has_ended())
    }

    /// Waits for the job to finish. Returns `false` if no job was started.
    pub(super) fn finish(&mut self) -> io::Result<bool> {
        let Some(thread) = self.0.take() else {
            return Ok(false);
        };
        let done = thread.join();
        done.ok_or_else(|| io::Error::other("a background thread of the log panicked"))??;
        Ok(true)
    }
}

/// How a new segment gets its zeros. The rules for torn writes hold either way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Zeros {
    /// They are written, so that later syncs have no metadata to write.
    Written,
    /// The space is only reserved. Each sync then has to update the file's metadata, which costs less than
    /// writing a large batch twice.
    Allocated,
}

impl Zeros {
    pub(super) fn for_batches_of(bytes: usize) -> Zeros {
        if bytes >= LARGE_BATCH_BYTES {
            Zeros::Allocated
        } else {
            Zeros::Written
        }
    }
}

/// Creates a zero-filled, fully synced file. On failure the file is removed, because the disk may be full.
pub(super) fn create_zero_filled(
    fs: &dyn Fs,
    path: &Path,
    size: u64,
    zeros: Zeros,
) -> io::Result<Box<dyn File>> {
    if fs.remove(path).is_ok() {
        tracing::debug!(path = %path.display(), "replacing an unfinished segment");
    }
    let filled = fill(fs, path, size, zeros);
    if filled.is_err() {
        let _ = fs.remove(path);
    }
    filled
}

fn fill(fs: &dyn Fs, path: &Path, size: u64, zeros: Zeros) -> io::Result<Box<dyn File>> {
    let file = fs.create(path)?;
    // Not every file system supports allocation. Writing the zeros reports any real failure.
    if zeros == Zeros::Written || file.allocate(size).is_err() {
        write_zeros(&*file, size)?;
    }
    file.sync_data()?;
    // Sync the directory before the rename, or a crash could give the new name to an older file that had this
    // name.
    fs.sync_dir(path.parent().unwrap_or(path))?;
    Ok(file)
}

fn write_zeros(file: &dyn File, size: u64) -> io::Result<()> {
    let zeros = vec![0; ZERO_BYTES.min(size as usize)];
    let mut at = 0;
    while at < size {
        let length = (size - at).min(zeros.len() as u64);
        file.write_at(at, &zeros[..length as usize])?;
        at += length;
        if at.is_multiple_of(SYNC_INTERVAL_BYTES) {
            file.sync_data()?;
        }
    }
    Ok(())
}

/// Removes segments, oldest first. A segment may be retired because its file has disappeared.
pub(super) fn remove_segments(fs: &dyn Fs, dir: &Path, segments: &[PathBuf]) -> io::Result<()> {
    for segment in segments {
        match fs.remove(segment) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
        // Sync after each removal, so that a crash cannot leave a gap.
        fs.sync_dir(dir)?;
    }
    Ok(())
}

pub(super) fn segment_name(number: u64) -> String {
    format!("{number:016x}.wal")
}

pub(super) fn parse_segment_name(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".wal").filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

pub(super) fn read_file(fs: &dyn Fs, path: &Path) -> io::Result<Bytes> {
    read_whole(&*fs.open(path)?)
}

pub(super) fn read_whole(file: &dyn File) -> io::Result<Bytes> {
    let length = usize::try_from(file.length()?).map_err(io::Error::other)?;
    file.read_at(0, length)
}
