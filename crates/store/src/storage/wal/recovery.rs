//! Log recovery at startup: rebuilds the index, truncates a torn tail, and fails on corruption.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::carried_state::CarriedState;
use super::closed_file::{CLOSED_FILE, CLOSING_FILE, encode_closed};
use super::index::{Index, RecordLocation};
use super::io_thread::{IoThread, SPARE_FILE, Tail};
use super::record::{
    FORMAT, HEADER_LEN, LogPosition, RECORD_HEADER_LEN, Record, SegmentHeader, SegmentHeaderError,
    durable_mark_after,
};
use super::segment_files::{
    BackgroundJob, Zeros, create_zero_filled, parse_segment_name, read_file, read_whole, segment_name,
};
use super::torn_write::may_truncate;
use super::vote_file::{EntriesEnd, VoteCopy, VoteFile};
use super::{Shared, WalError, WalOptions};
use crate::injected_bugs::{InjectedBug, is_injected};
use crate::progress::Progress;
use crate::storage::fs::{File, Fs};

const FIRST_SEGMENT: u64 = 1;

/// Opens the log in `dir`, creating it if it does not exist.
pub(super) fn open(fs: Arc<dyn Fs>, dir: &Path, options: WalOptions) -> Result<(IoThread, Index), WalError> {
    fs.create_dir_all(dir)?;
    // A killed process may have renamed a segment without syncing the directory.
    fs.sync_dir(dir)?;
    let names = fs.list(dir)?;
    // Remove temporary files left by a previous process.
    for name in names
        .iter()
        .filter(|name| [SPARE_FILE, CLOSING_FILE].contains(&name.as_str()))
    {
        fs.remove(&dir.join(name))?;
    }
    let numbers: Vec<u64> = names.iter().filter_map(|name| parse_segment_name(name)).collect();
    let closed = if names.iter().any(|name| name == CLOSED_FILE) {
        Some(read_file(&*fs, &dir.join(CLOSED_FILE))?)
    } else {
        None
    };
    let mut replay = Replay {
        fs: fs.clone(),
        dir: dir.to_path_buf(),
        closed,
        index: Index::new(&options.sizes),
        carried: CarriedState::default(),
        missing_before: None,
        copy: None,
        entries_end: EntriesEnd::default(),
        cache_bytes: options.cache_bytes,
    };
    let (log, tail) = if numbers.is_empty() {
        replay.create(&options)?
    } else {
        replay.read_segments(&numbers)?
    };
    replay.check_complete()?;
    let recorded_end = replay.copy.as_ref().map(|copy| copy.end).unwrap_or_default();
    if let Some(copy) = replay.copy.take() {
        replay.restore_vote(copy, &options);
    }
    if replay.closed.is_some() {
        // Remove the clean-shutdown marker before appending anything, because the log is now open.
        fs.remove(&dir.join(CLOSED_FILE))?;
        fs.sync_dir(dir)?;
    }
    let Replay {
        index,
        carried,
        dir,
        entries_end,
        ..
    } = replay;
    let copy = VoteCopy {
        log,
        segment: tail.at.segment,
        vote: carried.vote.clone(),
        // The entries after it may not be on disk yet.
        end: recorded_end,
    };
    let vote_file = VoteFile::write(&*fs, &dir, copy)?;
    let thread = IoThread {
        fs,
        dir,
        options,
        log,
        tail,
        vote_file,
        needs_durable_mark: false,
        batch_bytes: 0,
        spare: BackgroundJob::default(),
        removal: BackgroundJob::default(),
        appended: 0,
        carried,
        closing: false,
    };
    let (mut thread, index) = persist_recovered_tail(thread, index)?;
    thread.vote_file.set_end(entries_end);
    Ok((thread, index))
}

/// Syncs the recovered tail, which may exist only in the page cache, and records the durable end in the log
/// before anything relies on it. `Replay::read_segment` has already rewritten the data that no sync record
/// covers.
///
/// Also writes the carried vote, purge and committed log id to the last segment again. A crash may have
/// interrupted segment rotation before that step, and older segments may be removed soon.
fn persist_recovered_tail(mut thread: IoThread, mut index: Index) -> Result<(IoThread, Index), WalError> {
    thread.tail.file.sync_data()?;
    thread.tail.durable = thread.tail.at;
    index.bytes_written = index.entry_bytes();
    index.durable_end = thread.tail.at;
    let shared = Shared::new(index);
    thread.write_durable_mark(&shared)?;
    thread.rewrite_carried(&shared)?;
    Ok((thread, shared.into_inner()))
}

struct Replay {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    closed: Option<Bytes>,
    index: Index,
    carried: CarriedState,
    /// Entries before this index are in no segment, so a purge record must cover them.
    missing_before: Option<u64>,
    /// The `vote` file, which is read with the last segment.
    copy: Option<VoteCopy>,
    entries_end: EntriesEnd,
    cache_bytes: usize,
}

struct Segment {
    number: u64,
    log: u64,
    bytes: Bytes,
    is_last: bool,
}

impl Replay {
    fn create(&mut self, options: &WalOptions) -> Result<(u64, Tail), WalError> {
        // An empty log in place of a lost one would let the member vote twice in a term.
        if self.closed.is_some() || options.must_exist {
            return Err(self.corrupt("", 0, "its segments are gone"));
        }
        let spare = self.dir.join(SPARE_FILE);
        let file = create_zero_filled(&*self.fs, &spare, options.segment_bytes, Zeros::Written)?;
        let header = SegmentHeader {
            log: options.log_id,
            number: FIRST_SEGMENT,
            chain: 0,
            size: options.segment_bytes,
        };
        let tail = Tail::from_spare(&*self.fs, &self.dir, file, &header)?;
        self.index.files.insert(FIRST_SEGMENT, tail.file.clone());
        self.read_copy(header.log, tail.at)?;
        Ok((header.log, tail))
    }

    fn read_segments(&mut self, numbers: &[u64]) -> Result<(u64, Tail), WalError> {
        let mut previous: Option<(u64, Tail)> = None;
        let length_of = |number: &u64| self.fs.open(&self.dir.join(segment_name(*number)))?.length();
        let lengths = numbers.iter().map(length_of).collect::<Result<Vec<u64>, _>>()?;
        let progress = Progress::start("reading the log", lengths.iter().sum());
        for (at, number) in numbers.iter().enumerate() {
            let is_last = at + 1 == numbers.len();
            previous = Some(self.read_segment(*number, is_last, previous)?);
            progress.advance(lengths[at] as usize);
        }
        let (log, tail) = previous.ok_or_else(|| self.corrupt("", 0, "no segment"))?;
        self.check_closed(log, &tail)?;
        Ok((log, tail))
    }

    fn read_segment(
        &mut self,
        number: u64,
        is_last: bool,
        previous: Option<(u64, Tail)>,
    ) -> Result<(u64, Tail), WalError> {
        let name = segment_name(number);
        let file: Arc<dyn File> = self.fs.open(&self.dir.join(&name))?.into();
        let bytes = read_whole(&*file)?;
        let header = SegmentHeader::decode(&bytes).map_err(|error| match error {
            SegmentHeaderError::Format(found) => WalError::Format { found, known: FORMAT },
            SegmentHeaderError::Damaged(what) => self.corrupt(&name, 0, what),
        })?;
        self.check_header(&name, &header, number, bytes.len() as u64, previous.as_ref())?;
        self.index.files.insert(number, file.clone());
        let segment = Segment {
            number,
            log: header.log,
            bytes,
            is_last,
        };
        let (end, chain, covered) = self.read_records(&segment, header.chain)?;
        self.index.extents.entry(number).or_default().end = end;
        if is_last {
            // Before anything is cleared, because a corrupt log must stay as it is.
            let end = LogPosition {
                segment: number,
                offset: end,
            };
            self.read_copy(header.log, end)?;
        }
        self.clear_torn_end(&segment, &*file, end, chain)?;
        if is_last && self.closed.is_none() {
            // The previous process may have exited after a failed sync. Linux then marks the lost pages as
            // clean and serves them from memory, so another sync would succeed without writing them. Write
            // them again.
            file.write_at(covered, &segment.bytes[covered as usize..end as usize])?;
        }
        Ok((header.log, Tail::new(file, &header, end, chain)))
    }

    fn check_header(
        &self,
        name: &str,
        header: &SegmentHeader,
        number: u64,
        length: u64,
        previous: Option<&(u64, Tail)>,
    ) -> Result<(), WalError> {
        if header.number != number {
            return Err(self.corrupt(name, 0, "its segment number does not match its name"));
        }
        if header.size != length {
            return Err(self.corrupt(name, 0, "the file's length has changed"));
        }
        let Some((log, tail)) = previous else {
            return Ok(());
        };
        if header.log != *log {
            return Err(self.corrupt(name, 0, "it belongs to another log"));
        }
        if number != tail.at.segment + 1 {
            return Err(self.corrupt(name, 0, "the segment before it is missing"));
        }
        if header.chain != tail.chain {
            return Err(self.corrupt(name, 0, "it does not continue where the segment before it ends"));
        }
        Ok(())
    }

    /// Replays the records of a segment. Returns the end offset, the checksum chain at that offset, and the
    /// offset of the last sync record. Only the data before that sync record is known to be on disk.
    fn read_records(&mut self, segment: &Segment, mut chain: u32) -> Result<(u64, u32, u64), WalError> {
        let mut offset = HEADER_LEN as usize;
        let mut covered = HEADER_LEN;
        loop {
            let rest = segment.bytes.slice(offset..);
            // Segments are filled with zeros, and no record has the kind 0.
            let is_end = rest.iter().take(RECORD_HEADER_LEN).all(|byte| *byte == 0);
            if is_end {
                return Ok((offset as u64, chain, covered));
            }
            let (record, length, next) = match Record::decode(&rest, chain) {
                Ok(read) => read,
                Err(what) => {
                    self.check_torn(segment, offset as u64, chain, what)?;
                    return Ok((offset as u64, chain, covered));
                }
            };
            let location = RecordLocation {
                segment: segment.number,
                offset: offset as u64,
                length: length as u32,
                chain,
            };
            if matches!(record, Record::Sync(_)) {
                covered = offset as u64;
            }
            self.replay(location, record)?;
            offset += length;
            chain = next;
        }
    }

    /// Accepts an invalid record as the end of the log only if that loses nothing that was acknowledged.
    fn check_torn(&self, segment: &Segment, offset: u64, chain: u32, what: &str) -> Result<(), WalError> {
        let position = LogPosition {
            segment: segment.number,
            offset,
        };
        let covered = durable_mark_after(&segment.bytes, segment.number, segment.log, offset)
            .is_some_and(|durable| durable > position);
        if is_injected(InjectedBug::DamageIsEnd) {
            return Ok(());
        }
        // Each of these proves that the record had been synced, so that no crash can have torn it.
        let is_durable = !segment.is_last || self.closed.is_some() || covered;
        if is_durable || !may_truncate(&segment.bytes, offset as usize, chain) {
            return Err(self.corrupt(&segment_name(segment.number), offset, what));
        }
        Ok(())
    }

    /// Checks that only zeros or torn data follow the end of the log, and zeroes any torn data.
    fn clear_torn_end(
        &self,
        segment: &Segment,
        file: &dyn File,
        end: u64,
        chain: u32,
    ) -> Result<(), WalError> {
        let rest = &segment.bytes[end as usize..];
        let Some(last) = rest.iter().rposition(|byte| *byte != 0) else {
            return Ok(());
        };
        self.check_torn(segment, end, chain, "there are bytes beyond the log's end")?;
        tracing::warn!(
            segment = segment.number,
            offset = end,
            bytes = last + 1,
            "truncating the torn end of the log"
        );
        file.write_at(end, &vec![0; last + 1])?;
        Ok(file.sync_data()?)
    }

    fn replay(&mut self, location: RecordLocation, record: Record) -> Result<(), WalError> {
        self.carried.update(&record);
        match record {
            Record::Sync(_) => {}
            Record::Vote(vote) => self.index.vote = Some(vote),
            Record::Committed(log_id) => self.index.committed = Some(log_id),
            Record::Truncate(last) => self.index.truncate(last),
            Record::Purge(upto, log_id) => self.index.purge(upto, log_id),
            Record::Entry(index, bytes) => {
                let extent = self.index.extents.entry(location.segment).or_default();
                extent.last_index = extent.last_index.max(index);
                self.entries_end = EntriesEnd::of(index, &location);
                self.replay_entry(index, &bytes, location)?;
            }
        }
        Ok(())
    }

    fn replay_entry(&mut self, index: u64, bytes: &[u8], location: RecordLocation) -> Result<(), WalError> {
        let next = self.index.next();
        if index < self.index.first {
            // Purged by an earlier record.
            return Ok(());
        }
        if index < next {
            let name = segment_name(location.segment);
            return Err(self.corrupt(&name, location.offset, "an entry has the index of an earlier one"));
        }
        if index > next {
            // Earlier segments were removed because their entries were purged. The purge record comes later
            // in the log.
            self.index.truncate(None);
            self.missing_before = Some(index);
        }
        // Copy the entry, so that the segment's buffer can be freed after the replay.
        let append = self.index.push(index, Bytes::copy_from_slice(bytes));
        self.index.set_location(index, append, location);
        self.index.shrink_cache(self.cache_bytes);
        Ok(())
    }

    fn check_complete(&self) -> Result<(), WalError> {
        let Some(missing_before) = self.missing_before else {
            return Ok(());
        };
        let purged = self.index.purged.as_ref().map_or(0, |(upto, _)| upto + 1);
        if missing_before > purged {
            let what = format!("entries {purged} to {} are missing", missing_before - 1);
            return Err(self.corrupt("", 0, &what));
        }
        Ok(())
    }

    /// Reads the `vote` file, and checks that the log, which ends at `end`, is as long as that file shows.
    fn read_copy(&mut self, log: u64, end: LogPosition) -> Result<(), WalError> {
        self.copy = VoteCopy::read(&*self.fs, &self.dir, log)?;
        let Some(copy) = &self.copy else {
            return Ok(());
        };
        if copy.segment > end.segment {
            return Err(self.corrupt(&segment_name(copy.segment), 0, "the last segment is missing"));
        }
        if copy.end.position > end && !is_injected(InjectedBug::DamageIsEnd) {
            let what = format!("it ends before entry {}, which was on disk", copy.end.index);
            return Err(self.corrupt(&segment_name(end.segment), end.offset, &what));
        }
        Ok(())
    }

    /// Damage to the end of the log can look like a torn write, and may have removed an acknowledged vote.
    fn restore_vote(&mut self, copy: VoteCopy, options: &WalOptions) {
        let logged = self.carried.vote.as_deref().unwrap_or_default();
        if let Some(vote) = copy.vote.filter(|vote| (options.is_later_vote)(vote, logged)) {
            self.index.vote = Some(vote.clone());
            self.carried.vote = Some(vote);
        }
    }

    fn check_closed(&self, log: u64, tail: &Tail) -> Result<(), WalError> {
        if is_injected(InjectedBug::DamageIsEnd) {
            return Ok(());
        }
        match &self.closed {
            Some(closed) if *closed != encode_closed(log, tail.at, tail.chain) => {
                Err(self.corrupt(CLOSED_FILE, 0, "the log does not end where it was closed"))
            }
            _ => Ok(()),
        }
    }

    fn corrupt(&self, file: &str, offset: u64, what: &str) -> WalError {
        WalError::corrupt(&self.dir.join(file), offset, what)
    }
}
