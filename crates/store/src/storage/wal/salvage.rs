//! Reads what is left of a corrupt log, and replaces it with a healthy one.
//!
//! After a damaged record, reading resumes at the next sync record, which can be verified in isolation. The
//! *gap* in between may have held any records, including a truncation, so the entries before a gap say nothing
//! about the log's current contents. The entries after the last gap do, and so does their first index:
//!
//! ```text
//!   1 2 3 4 ░░░░░ 7 8 9        the log is 1 to 9; a snapshot must cover 6
//!   1 2 3 4 ░░░░░              the log may end anywhere
//! ```
//!
//! The caller decides which snapshot is good enough (`raft/recovery/repair/mod.rs`).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::closed_file::{CLOSED_FILE, decode_closed};
use super::index::{EntryPrefix, Index, RecordLocation};
use super::io_thread::SPARE_FILE;
use super::read::PendingRead;
use super::record::{HEADER_LEN, LogPosition, Record, SegmentHeader, next_sync_record};
use super::segment_files::{
    Zeros, create_zero_filled, parse_segment_name, read_file, read_whole, remove_segments, segment_name,
};
use super::torn_write::may_truncate;
use super::vote_file::VoteCopy;
use super::{WalError, WalOptions};
use crate::storage::Sizes;
use crate::storage::fs::{File, Fs, unless_damaged};

/// Bytes of entries that are in memory at once.
const READ_BYTES: usize = 1 << 20;
/// Room in the new segment for everything except entries.
const OVERHEAD_BYTES: u64 = 4096;

/// The readable parts of a corrupt log.
pub struct Salvage {
    fs: Arc<dyn Fs>,
    dir: Arc<PathBuf>,
    options: WalOptions,
    segments: Vec<u64>,
    /// The number of the segment that replaces them.
    next_segment: u64,
    /// The last readable vote in the log, and the copy. Either may be the later one.
    pub votes: Vec<Bytes>,
    /// Whether `votes` has the last vote that was acknowledged.
    pub is_vote_known: bool,
    /// The log as it was before the first gap.
    pub before: Entries,
    /// The runs of entries between two gaps.
    between: Vec<Entries>,
    /// The entries after the last gap.
    pub after: Entries,
    /// Whether the log ends with `after`. If that is empty, the log ends before its first index.
    pub is_end_known: bool,
    /// Set if the end of the log looks like a torn write, although the entry at this index was on disk after it.
    pub recorded_last_index: Option<u64>,
}

/// Consecutive entries of a corrupt log.
pub struct Entries {
    index: Index,
    dir: Arc<PathBuf>,
}

/// The contents of the log that replaces a corrupt one.
pub struct Replacement {
    /// The index and log id of the snapshot's last entry.
    pub purged: Option<(u64, Bytes)>,
    pub vote: Option<Bytes>,
    /// Copies of lost entries, by index. They lead up to `entries`.
    pub copies: BTreeMap<u64, Bytes>,
    /// The entries that follow the snapshot. Those that it covers are skipped.
    pub entries: Option<Part>,
    /// Whether the old segments are kept, as `*.damaged`.
    pub keeps_segments: bool,
}

/// Selects [`Salvage::before`] or [`Salvage::after`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Before,
    After,
}

impl Salvage {
    /// Reads the log in `dir`, without changing it.
    pub fn read(fs: Arc<dyn Fs>, dir: &Path, options: WalOptions) -> Result<Salvage, WalError> {
        let names = fs.list(dir)?;
        let segments: Vec<u64> = names.iter().filter_map(|name| parse_segment_name(name)).collect();
        let mut scan = Scan::new(options.log_id, options.sizes);
        let mut files = BTreeMap::new();
        for number in &segments {
            let path = dir.join(segment_name(*number));
            let file: Arc<dyn File> = fs.open(&path)?.into();
            let bytes = read_whole(&*file)?;
            let header = SegmentHeader::decode(&bytes).ok();
            if header.is_some_and(|header| header.log != options.log_id) {
                return Err(WalError::corrupt(&path, 0, "it belongs to another log"));
            }
            scan.read_segment(*number, header, &bytes);
            files.insert(*number, file);
        }

        let copy = VoteCopy::read(&*fs, dir, options.log_id)?;
        let last_created = copy.as_ref().map_or(0, |copy| copy.segment);
        let closed = unless_damaged(read_file(&*fs, &dir.join(CLOSED_FILE)))?;
        let looks_complete = match closed.as_deref().and_then(decode_closed) {
            // A marker of an earlier segment is left over from an interrupted replacement.
            Some((end, chain)) if end.segment >= scan.end.segment => {
                (end, Some(chain)) == (scan.end, scan.chain)
            }
            _ => scan.is_last_segment_whole && scan.end.segment >= last_created,
        };
        let lost_end = copy
            .as_ref()
            .map(|copy| copy.end)
            .filter(|end| looks_complete && end.position > scan.end);
        let is_complete = looks_complete && lost_end.is_none();
        let dir = Arc::new(dir.to_path_buf());
        let entries = |mut index: Index| {
            index.files = files.clone();
            let dir = dir.clone();
            Entries { index, dir }
        };
        Ok(Salvage {
            is_vote_known: copy.is_some() || (is_complete && scan.has_vote),
            votes: scan
                .vote
                .into_iter()
                .chain(copy.and_then(|copy| copy.vote))
                .collect(),
            before: entries(scan.before.unwrap_or_else(|| Index::new(&scan.sizes))),
            between: scan.between.into_iter().map(entries).collect(),
            after: entries(scan.index),
            is_end_known: is_complete && scan.has_position,
            recorded_last_index: lost_end.map(|end| end.index),
            // The skipped number makes the log fail to open until all old segments are gone.
            next_segment: scan.end.segment.max(last_created) + 2,
            segments,
            fs,
            dir,
            options,
        })
    }

    /// All runs of consecutive entries.
    pub fn runs(&mut self) -> impl Iterator<Item = &mut Entries> {
        [&mut self.before, &mut self.after]
            .into_iter()
            .chain(&mut self.between)
    }

    pub fn part(&self, part: Part) -> &Entries {
        match part {
            Part::Before => &self.before,
            Part::After => &self.after,
        }
    }

    pub fn part_mut(&mut self, part: Part) -> &mut Entries {
        match part {
            Part::Before => &mut self.before,
            Part::After => &mut self.after,
        }
    }

    /// Replaces the log with one new segment. After a crash the log is either the new one, or is still corrupt
    /// and can be salvaged again with no less in it.
    pub fn replace(mut self, new: Replacement) -> io::Result<()> {
        let spare = self.dir.join(SPARE_FILE);
        self.write_segment(&spare, &new)?;
        let (fs, dir) = (&*self.fs, &**self.dir);
        fs.rename(&spare, &dir.join(segment_name(self.next_segment)))?;
        fs.sync_dir(dir)?;
        let old = self.segments.iter().map(|number| dir.join(segment_name(*number)));
        let mut old: Vec<PathBuf> = old.collect();
        if new.keeps_segments {
            for path in old.drain(..) {
                fs.rename(&path, &path.with_extension("damaged"))?;
            }
        }
        old.push(dir.join(CLOSED_FILE));
        remove_segments(fs, dir, &old)
    }

    fn write_segment(&mut self, path: &Path, new: &Replacement) -> io::Result<()> {
        let from = new.purged.as_ref().map_or(0, |(upto, _)| upto + 1);
        let copies = new
            .copies
            .range(from..)
            .map(|(index, entry)| Record::Entry(*index, entry.clone()));
        let entry_bytes = new.entries.map_or(0, |part| self.part(part).index.entry_bytes())
            + copies.clone().map(|record| record.len() as u64).sum::<u64>();
        let header = SegmentHeader {
            log: self.options.log_id,
            number: self.next_segment,
            chain: 0,
            size: self.options.segment_bytes.max(entry_bytes + OVERHEAD_BYTES),
        };
        let mut writer = SegmentWriter::create(&*self.fs, path, header)?;
        let last_purged = new.purged.as_ref().map(|(upto, _)| *upto);
        writer.put_sync()?;
        if let Some((upto, log_id)) = new.purged.clone() {
            writer.put(&Record::Purge(upto, log_id))?;
        }
        if let Some(vote) = new.vote.clone() {
            writer.put(&Record::Vote(vote))?;
        }
        // Shows where the log ends if this segment has no entries and is read after the old ones.
        writer.put(&Record::Truncate(last_purged))?;
        if let Some(part) = new.entries {
            for record in copies {
                writer.put(&record)?;
            }
            let put = |index, entry| writer.put(&Record::Entry(index, entry));
            self.part_mut(part).for_each(from, put)?;
        }
        writer.put_sync()?;
        writer.file.sync_data()
    }
}

impl Entries {
    /// The indexes of the entries.
    pub fn range(&self) -> std::ops::Range<u64> {
        self.index.first..self.index.next()
    }

    pub fn prefix_at(&self, index: u64) -> Option<EntryPrefix> {
        self.index.prefix_at(index)
    }

    pub fn get(&mut self, index: u64) -> io::Result<Option<Bytes>> {
        if !self.range().contains(&index) {
            return Ok(None);
        }
        let read = PendingRead::new(
            &mut self.index,
            self.dir.clone(),
            Arc::default(),
            index..index + 1,
            READ_BYTES,
        );
        Ok(read.finish()?.pop().map(|(_, entry)| entry))
    }

    /// Visits the entries from index `from` on, without holding them in memory.
    pub fn for_each(
        &mut self,
        from: u64,
        mut visit: impl FnMut(u64, Bytes) -> io::Result<()>,
    ) -> io::Result<()> {
        let end = self.index.next();
        let mut next = from.max(self.index.first);
        while next < end {
            let dir = self.dir.clone();
            let read = PendingRead::new(&mut self.index, dir, Arc::default(), next..end, READ_BYTES);
            let entries = read.finish()?;
            assert!(!entries.is_empty(), "salvaged entry {next} has no location");
            for (index, entry) in entries {
                visit(index, entry)?;
                next = index + 1;
            }
        }
        Ok(())
    }
}

/// Replays segments across gaps.
struct Scan {
    log: u64,
    sizes: Sizes,
    /// The position after the last readable record of the last segment, and the checksum chain there.
    end: LogPosition,
    chain: Option<u32>,
    /// Whether the last segment has its full length, continues the chain, and has no damage at its end.
    is_last_segment_whole: bool,
    before: Option<Index>,
    between: Vec<Index>,
    /// The entries since the last gap.
    index: Index,
    /// Whether a record since the last gap has shown the log's last index.
    has_position: bool,
    /// Whether there was no gap since the last vote.
    has_vote: bool,
    vote: Option<Bytes>,
}

impl Scan {
    fn new(log: u64, sizes: Sizes) -> Scan {
        Scan {
            log,
            sizes,
            end: LogPosition::default(),
            chain: None,
            is_last_segment_whole: false,
            before: None,
            between: Vec::new(),
            index: Index::new(&sizes),
            has_position: true,
            has_vote: true,
            vote: None,
        }
    }

    /// The chain runs across segments, so the first record shows whether anything is missing before it, even
    /// if the header is damaged.
    fn read_segment(&mut self, number: u64, header: Option<SegmentHeader>, bytes: &Bytes) {
        let is_first = self.end == LogPosition::default();
        if is_first {
            self.chain = header.map(|header| header.chain);
        }
        let continues = header.is_some_and(|header| Some(header.chain) == self.chain);
        let mut offset = HEADER_LEN;
        loop {
            let rest = bytes.slice(bytes.len().min(offset as usize)..);
            if let Some(chain) = self.chain
                && let Ok((record, length, next)) = Record::decode(&rest, chain)
            {
                let location = RecordLocation {
                    segment: number,
                    offset,
                    length: length as u32,
                    chain,
                };
                self.replay(record, location);
                offset += length as u64;
                self.chain = Some(next);
                continue;
            }
            // Without a later sync record, nothing after this offset can be read.
            let Some(sync) = next_sync_record(bytes, number, self.log, offset) else {
                break;
            };
            // No record precedes the first sync record of the first segment, so a damaged header there leaves
            // no gap.
            if !is_first || sync.offset > HEADER_LEN {
                self.skip_gap();
            }
            offset = sync.end;
            self.chain = Some(sync.chain);
        }
        let has_valid_start = continues || offset > HEADER_LEN;
        let has_full_length = header.is_none_or(|header| header.size <= bytes.len() as u64);
        let is_valid_end = |chain| may_truncate(bytes, offset as usize, chain);
        self.is_last_segment_whole =
            has_valid_start && has_full_length && self.chain.is_some_and(is_valid_end);
        self.end = LogPosition {
            segment: number,
            offset,
        };
    }

    fn skip_gap(&mut self) {
        let entries = std::mem::replace(&mut self.index, Index::new(&self.sizes));
        match self.before {
            None => self.before = Some(entries),
            Some(_) => self.between.push(entries),
        }
        self.has_position = false;
        self.has_vote = false;
    }

    fn replay(&mut self, record: Record, location: RecordLocation) {
        let index = &mut self.index;
        match record {
            Record::Sync(_) | Record::Committed(_) => {}
            Record::Vote(vote) => {
                self.vote = Some(vote);
                self.has_vote = true;
            }
            Record::Purge(upto, log_id) => index.purge(upto, log_id),
            Record::Truncate(last) => {
                index.truncate(last);
                let next = last.map_or(0, |last| last + 1);
                // If the entries up to `last` were not read, only this record shows where the log continues.
                if !self.has_position || next < index.first {
                    index.first = next.max(index.purged.as_ref().map_or(0, |(upto, _)| upto + 1));
                }
                self.has_position = true;
            }
            Record::Entry(at, _) if index.purged.as_ref().is_some_and(|(upto, _)| at <= *upto) => {}
            Record::Entry(at, entry) => {
                // The index holds only consecutive entries, so a jump starts a new run.
                if at != index.next() {
                    index.truncate(None);
                }
                let append = index.push(at, entry);
                index.set_location(at, append, location);
                // A cached entry would keep the buffer of its whole segment in memory.
                index.shrink_cache(0);
                self.has_position = true;
            }
        }
    }
}

/// Writes a segment that is synced once, at its end.
struct SegmentWriter {
    file: Box<dyn File>,
    log: u64,
    at: LogPosition,
    chain: u32,
}

impl SegmentWriter {
    fn create(fs: &dyn Fs, path: &Path, header: SegmentHeader) -> io::Result<SegmentWriter> {
        let file = create_zero_filled(fs, path, header.size, Zeros::Written)?;
        file.write_at(0, &header.encode())?;
        Ok(SegmentWriter {
            file,
            log: header.log,
            at: LogPosition {
                segment: header.number,
                offset: HEADER_LEN,
            },
            chain: header.chain,
        })
    }

    fn put(&mut self, record: &Record) -> io::Result<()> {
        let mut bytes = BytesMut::with_capacity(record.len());
        self.chain = record.encode(&mut bytes, self.chain, self.log, self.at);
        self.file.write_at(self.at.offset, &bytes)?;
        self.at.offset += bytes.len() as u64;
        Ok(())
    }

    /// The segment gets its name only when it is durable, so a sync record covers everything before it.
    fn put_sync(&mut self) -> io::Result<()> {
        self.put(&Record::Sync(self.at))
    }
}
