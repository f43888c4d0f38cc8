//! The write-ahead log: votes, entries, truncations, purges and committed log ids, in one sequence of segment
//! files.
//!
//! [`Wal::append`] returns once the entries are readable. One thread writes all queued records, syncs once,
//! and then runs the callbacks in order, so many appends share one sync (group commit).
//!
//! # Torn writes and corruption
//!
//! A crash may tear the tail of the log, that is, a batch whose sync had not returned. That batch was never
//! acknowledged, so recovery truncates it. Damage earlier in the log is corruption of acknowledged data.
//! Truncating there would silently lose data, so the log does not open, and must be [salvaged](Salvage). These
//! rules distinguish the two cases:
//!
//! * Every batch begins with a sync record, which holds the durable end of the log before that batch.
//! * A batch is written only after the previous sync has returned. So a later sync record whose durable end
//!   is past the damage proves corruption. Recovery searches for such records.
//! * A segment is created only when everything before it is on disk. So damage in any segment except the last
//!   is corruption.
//! * A crash leaves zeros in the record that it tears. So a damaged entry without them is corruption, even in
//!   the last batch.
//! * When the log becomes idle, a standalone sync record soon covers the last batch.
//! * A second after a write, its end is recorded in the `vote` file, in the background. A shorter log is
//!   corrupt.
//! * A clean shutdown writes the end of the log to the `closed` file. Recovery then detects every flipped
//!   bit.
//!
//! One case is undecidable: damage that zeroes only what was written in the last second before a crash, or that
//! coincides with zeros in a batch which no sync record covers yet.
//!
//! # I/O errors
//!
//! A failed write or sync is never retried, because after a failed sync the kernel may drop the dirty pages
//! and report success for the next sync. The batch and all later operations fail with the error, and the
//! member stops.
//!
//! # Memory bounds
//!
//! Entries are cached in memory until they are on disk. After that the newest entries stay cached, up to
//! `cache_bytes`. The log does not bound the data that is not on disk yet. The server does, through the log's
//! backlog.
//!
//! # Files
//!
//! | file | content |
//! |---|---|
//! | `index` | the in-memory index: entry locations and the cache |
//! | `read` | reads of entries from the cache and from disk |
//! | `io_thread` | batching, writes, syncs, callbacks and segment rotation |
//! | `carried_state` | the state carried over into each new segment |
//! | `record` | formats of records and segment headers |
//! | `segment_files` | names, preallocation and removal of segments |
//! | `closed_file` | the clean-shutdown marker |
//! | `vote_file` | the second copy of the vote, and the recorded end of the log |
//! | `recovery` | log recovery at startup |
//! | `torn_write` | distinguishes a torn write from damage in the last batch |
//! | `scrub` | finds damage while the log is open |
//! | `salvage` | reads and replaces a corrupt log |

mod carried_state;
mod closed_file;
mod index;
mod io_thread;
mod read;
mod record;
mod recovery;
mod salvage;
mod scrub;
mod segment_files;
#[cfg(test)]
mod tests;
mod torn_write;
mod vote_file;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;

use self::index::Index;
pub use self::index::{EntryPrefix, LogState};
use self::io_thread::{IoThread, Job, Request};
pub use self::read::PendingRead;
pub use self::record::LogPosition;
use self::record::Record;
pub use self::salvage::{Part, Replacement, Salvage};
use super::fs::Fs;
use crate::storage::Sizes;
use crate::threads::{Sender, Thread, channel};

/// Called once with the result, on the I/O thread.
pub type DurableCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Called with the first failure, on the I/O thread.
pub type OnFailure = Arc<dyn Fn(&io::Error) + Send + Sync>;

#[derive(Clone)]
pub struct WalOptions {
    /// Size of a segment file. A record that does not fit in this size gets a larger segment.
    pub segment_bytes: u64,
    /// Bytes of entries to cache, in addition to those that are not on disk yet.
    pub cache_bytes: usize,
    /// Approximate bytes written per sync.
    pub max_batch_bytes: usize,
    /// Maximum bytes that one read returns to replication or apply: below the peer message limit, but large
    /// enough that catch-up is not bound by round trips.
    pub read_bytes: usize,
    /// The id to give a newly created log. Segments that belong to another log are rejected.
    pub log_id: u64,
    /// Whether the log must already exist. If set, a missing log is an error, because its votes have been
    /// lost.
    pub must_exist: bool,
    /// Whether the first vote is later than the second, which is empty if there is none.
    pub is_later_vote: fn(&[u8], &[u8]) -> bool,
    pub stop: Option<OnFailure>,
    pub sizes: Sizes,
}

impl Default for WalOptions {
    fn default() -> Self {
        WalOptions {
            segment_bytes: 16 << 20,
            cache_bytes: 32 << 20,
            max_batch_bytes: 4 << 20,
            read_bytes: 1 << 20,
            log_id: 1,
            must_exist: false,
            is_later_vote: |_, _| false,
            stop: None,
            sizes: Sizes::REAL,
        }
    }
}

/// An error from opening or verifying the log.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// Acknowledged data is corrupt. The member must neither serve nor vote until it has repaired the log.
    #[error("{0}")]
    Corrupt(String),
    /// The log was written by a newer version.
    #[error(
        "the log has format {found}, but this version of pontoon supports format {known}: use the newer \
         version"
    )]
    Format { found: u32, known: u32 },
    #[error("cannot read or write the log: {0}")]
    Io(#[from] io::Error),
}

impl WalError {
    fn corrupt(file: &Path, offset: u64, what: &str) -> WalError {
        WalError::Corrupt(corruption(file, offset, what))
    }
}

fn corruption(file: &Path, offset: u64, what: &str) -> String {
    format!("the log is corrupt: {what} ({}, offset {offset})", file.display())
}

/// State shared between the handles and the I/O thread.
type Shared = Mutex<Index>;

/// A handle to the log; clones share it.
#[derive(Clone)]
pub struct Wal {
    shared: Arc<Shared>,
    jobs: Arc<Mutex<Sender<Job>>>,
    thread: Arc<Mutex<Option<Thread<io::Result<()>>>>>,
    fs: Arc<dyn Fs>,
    dir: Arc<PathBuf>,
    /// Identifies the log.
    log: u64,
    read_bytes: usize,
    /// The first damage that a read of entries has found.
    damage: Arc<OnceLock<String>>,
}

impl Wal {
    /// Opens the log in `dir`, creating it if it does not exist. A torn tail is truncated; corruption is an
    /// error.
    pub fn open(fs: Arc<dyn Fs>, dir: &Path, options: WalOptions) -> Result<Wal, WalError> {
        let read_bytes = options.read_bytes;
        let (thread, index) = recovery::open(fs.clone(), dir, options)?;
        let log = thread.log;
        let shared = Arc::new(Mutex::new(index));
        let (jobs, queue) = channel();
        let thread = IoThread::spawn(thread, shared.clone(), queue)?;
        Ok(Wal {
            shared,
            jobs: Arc::new(Mutex::new(jobs)),
            thread: Arc::new(Mutex::new(Some(thread))),
            fs,
            dir: Arc::new(dir.to_path_buf()),
            log,
            read_bytes,
            damage: Arc::default(),
        })
    }

    /// See [`WalOptions::read_bytes`].
    pub fn read_bytes(&self) -> usize {
        self.read_bytes
    }

    /// Returns the current state, including changes that are not on disk yet.
    pub fn state(&self) -> LogState {
        self.shared.lock().state()
    }

    /// Appends entries, which must directly follow the last entry. They are readable when this returns.
    /// `done` is called when they are on disk.
    pub fn append(&self, entries: Vec<(u64, Bytes)>, done: DurableCallback) {
        self.submit(|index| {
            let entries = entries
                .into_iter()
                .map(|(at, bytes)| (Record::Entry(at, bytes.clone()), index.push(at, bytes)));
            Job {
                records: entries.collect(),
                done: Some(done),
                request: None,
            }
        });
    }

    /// Returns the last vote passed to [`Wal::save_vote`], even if it is not on disk yet.
    pub fn vote(&self) -> Option<Bytes> {
        self.shared.lock().vote.clone()
    }

    /// Saves the vote; `done` is called when it is on disk.
    pub fn save_vote(&self, vote: Bytes, done: DurableCallback) {
        self.submit(|index| {
            index.vote = Some(vote.clone());
            Job::of(Record::Vote(vote), Some(done))
        });
    }

    /// Removes the entries after `last`, or all entries if it is `None`. The truncation reaches the disk
    /// before any later append.
    pub fn truncate_after(&self, last: Option<u64>) {
        self.submit(|index| {
            index.truncate(last);
            Job::of(Record::Truncate(last), None)
        });
    }

    /// Removes the entries up to `upto`, which a durable snapshot covers.
    pub fn purge(&self, upto: u64, log_id: Bytes) {
        self.submit(|index| {
            index.purge(upto, log_id.clone());
            Job::of(Record::Purge(upto, log_id), None)
        });
    }

    /// Saves the committed log id with the next batch. Does not block or wake the I/O thread.
    pub fn save_committed(&self, log_id: Bytes) {
        let mut index = self.shared.lock();
        index.committed = Some(log_id.clone());
        index.unsaved_committed = Some((log_id, index.appends));
    }

    /// Calls `done` when all earlier operations are on disk.
    pub fn sync(&self, done: DurableCallback) {
        self.submit(|_| Job {
            records: Vec::new(),
            done: Some(done),
            request: None,
        });
    }

    /// Looks up the entries `from..to`, without reading the disk. The result is limited to `max_bytes`,
    /// except that the first entry may be of any size.
    pub fn start_read(&self, from: u64, to: u64, max_bytes: usize) -> PendingRead {
        let mut index = self.shared.lock();
        PendingRead::new(
            &mut index,
            self.dir.clone(),
            self.damage.clone(),
            from..to,
            max_bytes,
        )
    }

    /// Like `start_read`, but blocks until the entries are read.
    pub fn read(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<(u64, Bytes)>> {
        self.start_read(from, to, max_bytes).finish()
    }

    /// The prefix of the entry at `index`, from memory.
    pub fn prefix_at(&self, index: u64) -> Option<EntryPrefix> {
        self.shared.lock().prefix_at(index)
    }

    /// The index and prefix of the last entry, from memory.
    pub fn last_prefix(&self) -> Option<(u64, EntryPrefix)> {
        let log = self.shared.lock();
        let last = log.next().checked_sub(1)?;
        Some((last, log.prefix_at(last)?))
    }

    /// Finds the longest suffix of the log within `max_entries` and `max_bytes`. Returns its first index and
    /// its size in bytes.
    pub fn newest(&self, max_entries: u64, max_bytes: u64) -> (u64, u64) {
        self.shared.lock().newest(max_entries, max_bytes)
    }

    /// Like [`Wal::newest`], rounded down to whole segments.
    pub fn newest_segments(&self, max_bytes: u64) -> (u64, u64) {
        self.shared.lock().newest_segments(max_bytes)
    }

    /// The used bytes of the segments that have entries after `index`.
    pub fn segment_bytes_after(&self, index: u64) -> u64 {
        let log = self.shared.lock();
        let later = log.extents.values().filter(|extent| extent.last_index > index);
        later.map(|extent| extent.end).sum()
    }

    /// Whether purged segments still take disk space. They are removed in the background.
    pub fn has_purged_segments(&self) -> bool {
        let index = self.shared.lock();
        // The newest segment is never removed.
        let oldest = index.extents.values().next().filter(|_| index.extents.len() > 1);
        oldest.is_some_and(|extent| extent.last_index < index.first) || index.removal.strong_count() > 0
    }

    /// Bytes of all entries that are on disk.
    pub fn entry_bytes(&self) -> u64 {
        self.shared.lock().entry_bytes()
    }

    /// Bytes of the entries that are in memory.
    pub fn cached_bytes(&self) -> usize {
        self.shared.lock().cached_bytes
    }

    /// The durable end of the log. It is updated before the callbacks of a batch run, and never decreases.
    pub fn durable_end(&self) -> LogPosition {
        self.shared.lock().durable_end
    }

    pub fn bytes_written(&self) -> u64 {
        self.shared.lock().bytes_written
    }

    /// Writes and syncs the queued jobs, marks the log as closed, and stops the I/O thread.
    pub fn close(&self) -> io::Result<()> {
        self.submit(|_| Job {
            records: Vec::new(),
            done: None,
            request: Some(Request::Close),
        });
        let thread = self.thread.lock().take();
        match thread.map(Thread::join) {
            None => Ok(()),
            Some(Some(result)) => result,
            Some(None) => Err(io::Error::other("the log's thread panicked")),
        }
    }

    /// Changes the index, and queues the job that makes the change durable. If the I/O thread has exited, the
    /// log has failed or was closed, and the job fails.
    fn submit(&self, change: impl FnOnce(&mut Index) -> Job) {
        // The queue's lock keeps jobs in the order of their changes. The index is unlocked before the I/O
        // thread is woken, which would otherwise block on it at once.
        let jobs = self.jobs.lock();
        let job = change(&mut self.shared.lock());
        if let Err(rejected) = jobs.send(job)
            && let Some(done) = rejected.0.done
        {
            done(Err(io::Error::other("the write-ahead log is closed")));
        }
    }
}
