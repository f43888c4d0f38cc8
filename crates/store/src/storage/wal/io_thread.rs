//! The log's I/O thread. It collects queued jobs, writes them as one batch, syncs once and runs their
//! callbacks (group commit). It also rotates segments.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;

use super::carried_state::CarriedState;
use super::closed_file::{CLOSED_FILE, CLOSING_FILE, encode_closed};
use super::index::RecordLocation;
use super::record::{HEADER_LEN, LogPosition, Record, SegmentHeader};
use super::segment_files::{BackgroundJob, Zeros, create_zero_filled, remove_segments, segment_name};
use super::vote_file::{EntriesEnd, VoteFile};
use super::{DurableCallback, Shared, WalOptions};
use crate::storage::fs::{File, Fs};
use crate::threads::{Receiver, Thread, timeout};

/// After the log has been idle for this long, a standalone sync record is written to cover the last batch.
const IDLE_DELAY: Duration = Duration::from_millis(50);
/// The preallocated file that becomes the next segment.
pub(super) const SPARE_FILE: &str = "spare";

/// A job for the I/O thread. Each entry is paired with the sequence number of its append.
#[derive(Default)]
pub(super) struct Job {
    pub records: Vec<(Record, u64)>,
    pub done: Option<DurableCallback>,
    pub request: Option<Request>,
}

impl Job {
    /// A job for one record that is not an entry.
    pub fn of(record: Record, done: Option<DurableCallback>) -> Job {
        Job {
            records: vec![(record, 0)],
            done,
            request: None,
        }
    }
}

/// Work that follows a job's records, and ends its batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request {
    Close,
    /// See [`Wal::retire_segment`](super::Wal::retire_segment).
    Retire(u64),
}

/// The active segment, which records are appended to.
pub(super) struct Tail {
    pub file: Arc<dyn File>,
    pub size: u64,
    /// Position of the next record.
    pub at: LogPosition,
    /// Everything before this position is on disk.
    pub durable: LogPosition,
    pub chain: u32,
}

impl Tail {
    /// A segment whose records end at `offset`, where the checksum chain is `chain`.
    pub fn new(file: Arc<dyn File>, header: &SegmentHeader, offset: u64, chain: u32) -> Tail {
        let at = LogPosition {
            segment: header.number,
            offset,
        };
        Tail {
            file,
            size: header.size,
            at,
            durable: at,
            chain,
        }
    }

    /// Turns the zero-filled [`SPARE_FILE`] into an empty segment.
    pub fn from_spare(
        fs: &dyn Fs,
        dir: &Path,
        file: Box<dyn File>,
        header: &SegmentHeader,
    ) -> io::Result<Tail> {
        // Recovery treats a segment without a header as corrupt, so the header is durable before the name.
        file.write_at(0, &header.encode())?;
        file.sync_data()?;
        fs.rename(&dir.join(SPARE_FILE), &dir.join(segment_name(header.number)))?;
        // Otherwise a crash could lose the name, and with it the records that are acknowledged from now on.
        fs.sync_dir(dir)?;
        Ok(Tail::new(file.into(), header, HEADER_LEN, header.chain))
    }
}

pub(super) struct IoThread {
    pub fs: Arc<dyn Fs>,
    pub dir: PathBuf,
    pub options: WalOptions,
    /// Identifies the log.
    pub log: u64,
    pub tail: Tail,
    pub vote_file: VoteFile,
    /// Whether the last batch still needs a sync record to cover it.
    pub needs_durable_mark: bool,
    /// A moving average of the size of a batch.
    pub batch_bytes: usize,
    /// Preallocates the next segment.
    pub spare: BackgroundJob,
    /// Removes old segments.
    pub removal: BackgroundJob,
    /// The sequence number of the last append taken from the queue.
    pub appended: u64,
    /// The state to carry over into each new segment, so that older segments can be removed.
    pub carried: CarriedState,
    /// Whether a job has requested closing the log.
    pub closing: bool,
}

/// The bytes of a batch, and the locations of its entries.
struct Batch {
    bytes: BytesMut,
    locations: Vec<(u64, u64, RecordLocation)>,
    purges: bool,
}

impl IoThread {
    pub(super) fn spawn(
        mut self,
        shared: Arc<Shared>,
        mut queue: Receiver<Job>,
    ) -> io::Result<Thread<io::Result<()>>> {
        Thread::start("wal", async move {
            let result = self.run(&shared, &mut queue).await;
            if let Err(error) = &result {
                self.fail(&mut queue, error).await;
            }
            // Wait for the background jobs, so that nothing uses the directory after this thread exits.
            let _ = (
                self.spare.finish(),
                self.removal.finish(),
                self.vote_file.finish_sync(),
            );
            result
        })
    }

    async fn run(&mut self, shared: &Shared, queue: &mut Receiver<Job>) -> io::Result<()> {
        loop {
            self.vote_file.record_end_if_due()?;
            let first = match timeout(IDLE_DELAY, queue.recv()).await {
                Ok(job) => job,
                Err(_) => self.idle(shared, queue).await?,
            };
            let Some(first) = first else { return Ok(()) };
            let jobs = self.collect(first, queue);
            // `collect` ends a batch at its first request.
            let request = jobs.last().and_then(|job| job.request);
            // Set before the write: if that fails, `fail` must not wait for a second close request.
            self.closing = request == Some(Request::Close);
            self.commit(shared, jobs)?;
            match request {
                None => self.preallocate_if_due()?,
                Some(Request::Retire(number)) => self.retire(shared, number)?,
                Some(Request::Close) => return self.close(shared),
            }
        }
    }

    /// Records where the log ends, and then sleeps until the next job arrives.
    async fn idle(&mut self, shared: &Shared, queue: &mut Receiver<Job>) -> io::Result<Option<Job>> {
        if self.needs_durable_mark {
            self.write_durable_mark(shared)?;
        }
        while let Some(timer) = self.vote_file.record_end_if_due()? {
            if let Some(job) = timer.limit(queue.recv()).await {
                return Ok(job);
            }
        }
        Ok(queue.recv().await)
    }

    /// Returns `first` and the jobs queued after it, up to the batch size limit.
    fn collect(&self, first: Job, queue: &mut Receiver<Job>) -> Vec<Job> {
        let size = |job: &Job| job.records.iter().map(|(record, _)| record.len()).sum::<usize>();
        let mut bytes = size(&first);
        let mut request = first.request;
        let mut jobs = vec![first];
        while bytes < self.options.max_batch_bytes && request.is_none() {
            let Ok(job) = queue.try_recv() else { break };
            bytes += size(&job);
            request = job.request;
            jobs.push(job);
        }
        jobs
    }

    /// Writes and syncs the records of `jobs`, then passes the result to their callbacks.
    fn commit(&mut self, shared: &Shared, jobs: Vec<Job>) -> io::Result<()> {
        let mut records = Vec::new();
        let mut callbacks = Vec::new();
        for job in jobs {
            records.extend(job.records);
            callbacks.extend(job.done);
        }
        if records.is_empty() && callbacks.is_empty() {
            return Ok(());
        }
        let appends = records.iter().map(|(_, append)| *append);
        self.appended = appends.fold(self.appended, u64::max);
        records.extend(self.committed(shared));
        let result = self.write_with_vote_copy(shared, &records);
        for done in callbacks {
            done(result.as_ref().map_err(copy_error).copied());
        }
        result
    }

    /// Takes the pending committed log id, if all entries before it are in this batch or on disk.
    fn committed(&self, shared: &Shared) -> Option<(Record, u64)> {
        let log_id = shared.lock().take_committed(self.appended)?;
        Some((Record::Committed(log_id), 0))
    }

    fn write_with_vote_copy(&mut self, shared: &Shared, records: &[(Record, u64)]) -> io::Result<()> {
        let vote = records.iter().rev().find_map(|(record, _)| match record {
            Record::Vote(vote) => Some(vote.clone()),
            _ => None,
        });
        let Some(vote) = vote else {
            return self.write(shared, records);
        };
        self.vote_file.start_sync(vote)?;
        // Wait for the copy even if the write fails. A vote is acknowledged only when both are on disk.
        let written = self.write(shared, records);
        written.and(self.vote_file.finish_sync())
    }

    fn write(&mut self, shared: &Shared, records: &[(Record, u64)]) -> io::Result<()> {
        let mut rest = records;
        while !rest.is_empty() {
            let fitting = self.fitting(rest);
            if fitting == 0 {
                self.rotate_segment(shared, rest[0].0.len() as u64)?;
                continue;
            }
            let (now, later) = rest.split_at(fitting);
            self.write_batch(shared, now)?;
            rest = later;
        }
        Ok(())
    }

    /// Returns how many of the records fit in the segment, leaving room for a leading and a trailing sync
    /// record.
    fn fitting(&self, records: &[(Record, u64)]) -> usize {
        let sync = 2 * Record::Sync(self.tail.durable).len() as u64;
        let mut room = self.tail.size.saturating_sub(self.tail.at.offset + sync);
        for (count, (record, _)) in records.iter().enumerate() {
            let length = record.len() as u64;
            if length > room {
                return count;
            }
            room -= length;
        }
        records.len()
    }

    fn write_batch(&mut self, shared: &Shared, records: &[(Record, u64)]) -> io::Result<()> {
        // Recovery relies on this to distinguish a torn write from corruption.
        assert_eq!(
            self.tail.durable, self.tail.at,
            "the previous batch is not synced"
        );
        let sync = Record::Sync(self.tail.durable);
        let length: usize = records.iter().map(|(record, _)| record.len()).sum();
        let mut batch = Batch {
            bytes: BytesMut::with_capacity(sync.len() + length),
            locations: Vec::with_capacity(records.len()),
            purges: false,
        };
        let mut chain = self.tail.chain;
        let mut at = self.tail.at;
        self.put(&mut batch, &sync, 0, &mut chain, &mut at);
        for (record, append) in records {
            self.put(&mut batch, record, *append, &mut chain, &mut at);
        }
        assert_eq!(
            at.offset,
            self.tail.at.offset + batch.bytes.len() as u64,
            "the locations of a batch do not match its bytes"
        );
        self.tail.file.write_at(self.tail.at.offset, &batch.bytes)?;
        self.tail.file.sync_data()?;

        // The batch is durable. Only now may its entries leave the cache, and its purge remove segments.
        self.tail.chain = chain;
        self.tail.at = at;
        self.tail.durable = at;
        self.needs_durable_mark = true;
        self.batch_bytes = (7 * self.batch_bytes + length) / 8;
        for (record, _) in records {
            self.carried.update(record);
        }
        self.publish_locations(shared, &batch);
        if let Some((index, _, location)) = batch.locations.last() {
            self.vote_file.set_end(EntriesEnd::of(*index, location));
        }
        if batch.purges {
            self.drop_purged(shared)
        } else {
            Ok(())
        }
    }

    fn put(&self, batch: &mut Batch, record: &Record, append: u64, chain: &mut u32, at: &mut LogPosition) {
        let before = *chain;
        *chain = record.encode(&mut batch.bytes, before, self.log, *at);
        if let Record::Entry(index, _) = record {
            let location = RecordLocation {
                segment: at.segment,
                offset: at.offset,
                length: record.len() as u32,
                chain: before,
            };
            batch.locations.push((*index, append, location));
        }
        batch.purges |= matches!(record, Record::Purge(..));
        at.offset += record.len() as u64;
    }

    /// Publishes the locations of entries in the index, so that they can be evicted from the cache.
    fn publish_locations(&self, shared: &Shared, batch: &Batch) {
        let mut index = shared.lock();
        assert!(
            self.tail.durable > index.durable_end,
            "the log's durable end must advance"
        );
        index.durable_end = self.tail.durable;
        index.bytes_written += batch.bytes.len() as u64;
        for (at, append, location) in &batch.locations {
            index.set_location(*at, *append, *location);
        }
        let extent = index.extents.entry(self.tail.durable.segment).or_default();
        extent.end = self.tail.durable.offset;
        let indexes = batch.locations.iter().map(|(at, ..)| *at);
        extent.last_index = indexes.fold(extent.last_index, u64::max);
        index.shrink_cache(self.options.cache_bytes);
    }

    /// Rotates to a new segment, and writes the carried state to it. All earlier records are already durable.
    fn rotate_segment(&mut self, shared: &Shared, record: u64) -> io::Result<()> {
        let number = self.tail.at.segment + 1;
        let carried = self.carried.records();
        let carried_bytes: usize = carried.iter().map(|(record, _)| record.len()).sum();
        // The margin leaves room for sync records. If the record did not fit, `write` would rotate forever.
        let needed = HEADER_LEN + record + carried_bytes as u64 + 1024;
        let file = self.take_spare(needed)?;
        let header = SegmentHeader {
            log: self.log,
            number,
            chain: self.tail.chain,
            size: file.length()?,
        };
        let tail = Tail::from_spare(&*self.fs, &self.dir, file, &header)?;
        shared.lock().files.insert(number, tail.file.clone());
        self.vote_file.set_segment(&*self.fs, &self.dir, number)?;
        self.tail = tail;
        self.write_batch(shared, &carried)
    }

    fn retire(&mut self, shared: &Shared, number: u64) -> io::Result<()> {
        if self.tail.at.segment <= number {
            self.rotate_segment(shared, 0)?;
        } else {
            self.vote_file
                .set_segment(&*self.fs, &self.dir, self.tail.at.segment)?;
        }
        self.drop_purged(shared)
    }

    /// Returns a zero-filled file for the next segment, using the preallocated file if it is large enough.
    fn take_spare(&mut self, needed: u64) -> io::Result<Box<dyn File>> {
        let path = self.dir.join(SPARE_FILE);
        match self.spare.finish() {
            Ok(true) if needed <= self.options.segment_bytes => return self.fs.open(&path),
            Ok(_) => {}
            // The disk may have been full earlier. Try again, because the segment is needed now.
            Err(error) => tracing::warn!(%error, "could not preallocate a segment: creating it now"),
        }
        let zeros = Zeros::for_batches_of(self.batch_bytes);
        create_zero_filled(&*self.fs, &path, needed.max(self.options.segment_bytes), zeros)
    }

    fn preallocate_if_due(&mut self) -> io::Result<()> {
        if self.spare.is_started() || self.tail.at.offset <= self.tail.size / 2 {
            return Ok(());
        }
        let fs = self.fs.clone();
        let path = self.dir.join(SPARE_FILE);
        let size = self.options.segment_bytes;
        let zeros = Zeros::for_batches_of(self.batch_bytes);
        let make = move || create_zero_filled(&*fs, &path, size, zeros).map(drop);
        self.spare.start("wal-spare", make)
    }

    /// Removes the oldest segments whose entries are all purged. Their vote and committed log id have been
    /// carried over to the last segment. If another removal is still running, the segments stay until the
    /// next purge.
    fn drop_purged(&mut self, shared: &Shared) -> io::Result<()> {
        if self.removal.is_busy() {
            return Ok(());
        }
        self.removal.finish()?;
        // Use the durable purge point. The index may be ahead of it, and a crash would undo that purge.
        let first = self.carried.purged.as_ref().map_or(0, |(upto, _)| upto + 1);
        let current = self.tail.at.segment;
        let mut removed = Vec::new();
        let mut index = shared.lock();
        while let Some(oldest) = index.extents.first_entry() {
            // Stop at the first segment that is needed, because recovery rejects a gap between segments.
            if *oldest.key() == current || oldest.get().last_index >= first {
                break;
            }
            let (number, _) = oldest.remove_entry();
            index.files.remove(&number);
            removed.push(self.dir.join(segment_name(number)));
        }
        let removal = Arc::new(());
        index.removal = Arc::downgrade(&removal);
        drop(index);
        if removed.is_empty() {
            return Ok(());
        }
        tracing::debug!(
            first,
            count = removed.len(),
            "removing purged segments of the log"
        );
        let fs = self.fs.clone();
        let dir = self.dir.clone();
        self.removal.start("wal-removal", move || {
            // `Wal::has_purged_segments` returns true until this is dropped.
            let _until_done = removal;
            remove_segments(&*fs, &dir, &removed)
        })
    }

    /// Writes a sync record that covers the last batch, if the segment has room for it.
    pub(super) fn write_durable_mark(&mut self, shared: &Shared) -> io::Result<()> {
        let committed = Vec::from_iter(self.committed(shared));
        let room = self.tail.size - self.tail.at.offset;
        let needed: usize = committed.iter().map(|(record, _)| record.len()).sum();
        if room >= (needed + Record::Sync(self.tail.durable).len()) as u64 {
            self.write_batch(shared, &committed)?;
        }
        self.needs_durable_mark = false;
        Ok(())
    }

    /// Writes the carried state to the last segment again.
    pub(super) fn rewrite_carried(&mut self, shared: &Shared) -> io::Result<()> {
        let carried = self.carried.records();
        self.write(shared, &carried)
    }

    fn close(&mut self, shared: &Shared) -> io::Result<()> {
        self.write_durable_mark(shared)?;
        self.vote_file.record_end()?;
        // The spare segment is no longer needed, so ignore any error.
        let _ = self.spare.finish();
        self.removal.finish()?;

        // Recovery treats a torn marker as corruption, so the marker is durable before it gets its name.
        let closed = encode_closed(self.log, self.tail.at, self.tail.chain);
        let temporary = self.dir.join(CLOSING_FILE);
        let file = self.fs.create(&temporary)?;
        file.write_at(0, &closed)?;
        file.sync_data()?;
        self.fs.sync_dir(&self.dir)?;
        self.fs.rename(&temporary, &self.dir.join(CLOSED_FILE))?;
        self.fs.sync_dir(&self.dir)
    }

    /// Handles a failure by passing the error to all queued jobs, and to all new jobs until the log is
    /// closed.
    async fn fail(&self, queue: &mut Receiver<Job>, error: &io::Error) {
        if let Some(stop) = &self.options.stop {
            stop(error);
        }
        let mut closing = self.closing;
        while let Some(job) = next_job(queue, closing).await {
            if let Some(done) = job.done {
                done(Err(copy_error(error)));
            }
            closing |= job.request == Some(Request::Close);
        }
    }
}

/// Returns the next job. When the log is closing, drains the queue without waiting.
async fn next_job(queue: &mut Receiver<Job>, closing: bool) -> Option<Job> {
    if closing {
        queue.try_recv().ok()
    } else {
        queue.recv().await
    }
}

fn copy_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}
