//! A file system wrapper that records metrics. WAL fsync latency is the first thing to check on a slow
//! member.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_store::storage::fs::{File, Fs};
use tokio::time::Instant;

use crate::journal::event::SyncTarget;
use crate::journal::{Event, Journal};
use crate::metrics::{Histogram, Metrics};
use crate::tasks::log_limit::LogLimit;

/// An fsync that takes this long is recorded in the journal. It is a tenth of the default election timeout.
const SLOW_SYNC: Duration = Duration::from_millis(100);
/// The minimum interval between journal records of slow fsyncs.
const REPORT_SECONDS: u64 = 5;

/// Records slow fsyncs in the journal, with rate limiting.
#[derive(Default)]
struct SlowSyncReporter {
    limit: Mutex<LogLimit<REPORT_SECONDS>>,
}

impl SlowSyncReporter {
    fn report(&self, journal: &Journal, is_wal: bool, took: Duration) {
        let Some(skipped) = self.limit.lock().admit(Instant::now()) else {
            return;
        };
        journal.record(Event::SlowSync {
            of: if is_wal {
                SyncTarget::Log
            } else {
                SyncTarget::Snapshot
            },
            took_ms: took.as_millis() as u64,
            more: skipped,
        });
    }
}

/// A file system, with metrics of writes and fsyncs.
pub struct InstrumentedFs {
    fs: Arc<dyn Fs>,
    /// Files in this directory belong to the log. All others belong to snapshots.
    wal_dir: PathBuf,
    metrics: Arc<Metrics>,
    journal: Arc<Journal>,
    slow: Arc<SlowSyncReporter>,
}

impl InstrumentedFs {
    pub fn new(fs: Arc<dyn Fs>, wal_dir: PathBuf, metrics: Arc<Metrics>, journal: Arc<Journal>) -> Self {
        InstrumentedFs {
            fs,
            wal_dir,
            metrics,
            journal,
            slow: Arc::default(),
        }
    }

    fn timed(&self, path: &Path, file: Box<dyn File>) -> Box<dyn File> {
        Box::new(TimedFile {
            file,
            is_wal: path.starts_with(&self.wal_dir),
            metrics: self.metrics.clone(),
            journal: self.journal.clone(),
            slow: self.slow.clone(),
        })
    }
}

impl Fs for InstrumentedFs {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.fs.create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.fs.list(dir)
    }

    fn list_dirs(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.fs.list_dirs(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(self.timed(path, self.fs.create(path)?))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(self.timed(path, self.fs.open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.fs.rename(from, to)
    }

    fn link(&self, path: &Path, other: &Path) -> io::Result<()> {
        self.fs.link(path, other)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.fs.remove(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.fs.remove_dir_all(dir)
    }

    fn exclusive_bytes(&self, path: &Path) -> io::Result<u64> {
        self.fs.exclusive_bytes(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.fs.sync_dir(dir)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.fs.free_bytes(path)
    }
}

struct TimedFile {
    file: Box<dyn File>,
    is_wal: bool,
    metrics: Arc<Metrics>,
    journal: Arc<Journal>,
    slow: Arc<SlowSyncReporter>,
}

impl TimedFile {
    fn syncs(&self) -> &Histogram {
        if self.is_wal {
            &self.metrics.wal_syncs
        } else {
            &self.metrics.snapshot_syncs
        }
    }
}

impl File for TimedFile {
    fn length(&self) -> io::Result<u64> {
        self.file.length()
    }

    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        self.file.read_at(offset, length)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let began = Instant::now();
        let written = self.file.write_at(offset, data);
        if self.is_wal {
            self.metrics.wal_writes.observe(began.elapsed());
            self.metrics.wal_bytes.add(data.len() as u64);
        }
        written
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        self.file.allocate(length)
    }

    fn sync_data(&self) -> io::Result<()> {
        let began = Instant::now();
        let synced = self.file.sync_data();
        let took = began.elapsed();
        self.syncs().observe(took);
        if took >= SLOW_SYNC {
            self.slow.report(&self.journal, self.is_wal, took);
        }
        synced
    }
}

#[cfg(test)]
mod tests {
    use pontoon_store::storage::fs::RealFs;

    use super::*;

    #[test]
    fn wal_and_snapshot_fsyncs_are_counted_separately() {
        let dir = tempfile::tempdir().unwrap();
        let metrics = Arc::new(Metrics::new(false));
        let fs = InstrumentedFs::new(
            Arc::new(RealFs),
            dir.path().join("wal"),
            metrics.clone(),
            Arc::default(),
        );
        fs.create_dir_all(&dir.path().join("wal")).unwrap();
        for (path, syncs) in [("wal/1", 2), ("snapshot", 1)] {
            let file = fs.create(&dir.path().join(path)).unwrap();
            file.write_at(0, b"abc").unwrap();
            for _ in 0..syncs {
                file.sync_data().unwrap();
            }
        }
        let count = |histogram: &Histogram| histogram.cumulative().last().map(|(_, count)| *count);
        assert_eq!(count(&metrics.wal_syncs), Some(2));
        assert_eq!(count(&metrics.snapshot_syncs), Some(1));
        assert_eq!(metrics.wal_bytes.get(), 3);
    }

    #[test]
    fn slow_fsync_records_are_rate_limited() {
        let slow = SlowSyncReporter::default();
        let journal = Journal::default();
        for _ in 0..3 {
            slow.report(&journal, true, SLOW_SYNC);
        }
        let records = journal.records_after(0, 9);
        assert_eq!(records.len(), 1);
        assert_eq!(
            records[0].description,
            "the disk was slow: it took 100 ms to sync the log"
        );
    }
}
