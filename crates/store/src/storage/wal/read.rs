//! Reads of entries, in two steps: a lookup in the index, which never blocks, and the disk reads, which may
//! run on another thread.
//!
//! The lookup holds on to the segment files, whose records never change. So the result is the log at the time
//! of the lookup, even if the entries are truncated or purged before they are read.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::corruption;
use super::index::{Index, RecordLocation};
use super::record::{ENTRY_OVERHEAD, Record};
use super::segment_files::segment_name;
use crate::storage::fs::File;

/// Entries share a disk read if at most this many bytes lie between them. A gap usually holds just a sync
/// record and a committed log id.
const MAX_GAP: u64 = 4096;

/// A read of consecutive entries that has been looked up.
pub struct PendingRead {
    /// The entries that are only on disk. They precede the cached ones.
    ranges: Vec<DiskRange>,
    cached: Vec<(u64, Bytes)>,
    /// For error messages.
    dir: Arc<PathBuf>,
    /// Receives the first damage.
    damage: Arc<OnceLock<String>>,
}

/// Entries that are close together in one segment.
struct DiskRange {
    file: Option<Arc<dyn File>>,
    segment: u64,
    start: u64,
    end: u64,
    entries: Vec<(u64, RecordLocation)>,
}

impl PendingRead {
    /// Looks up the entries in `range`, limited to `max_bytes`, except that the first may be of any size.
    pub(super) fn new(
        log: &mut Index,
        dir: Arc<PathBuf>,
        damage: Arc<OnceLock<String>>,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Self {
        let mut read = PendingRead {
            ranges: Vec::new(),
            // The byte limit may end a long range early.
            cached: Vec::with_capacity(range.end.saturating_sub(range.start).min(256) as usize),
            dir,
            damage,
        };
        let mut bytes = 0;
        let from = range.start;
        for index in range {
            // The first entry always fits, or a large entry could never be read.
            let mut fits = |length: usize| {
                bytes += length;
                index == from || bytes <= max_bytes
            };
            if let Some(entry) = log.bytes(index) {
                if !fits(entry.len()) {
                    break;
                }
                read.cached.push((index, entry.clone()));
            } else if let Some(location) = log.slot(index).and_then(|slot| slot.location)
                && fits(location.length as usize - ENTRY_OVERHEAD)
            {
                debug_assert!(read.cached.is_empty(), "the cache must be a suffix of the log");
                read.add_from_disk(log, index, location);
            } else {
                break;
            }
        }
        read
    }

    fn add_from_disk(&mut self, log: &Index, index: u64, at: RecordLocation) {
        let end = at.offset + u64::from(at.length);
        match self.ranges.last_mut() {
            Some(range) if range.segment == at.segment && at.offset <= range.end + MAX_GAP => {
                debug_assert!(at.offset >= range.end, "entries must be in file order");
                range.end = end;
                range.entries.push((index, at));
            }
            _ => self.ranges.push(DiskRange {
                file: log.files.get(&at.segment).cloned(),
                segment: at.segment,
                start: at.offset,
                end,
                entries: vec![(index, at)],
            }),
        }
    }

    /// The number of disk reads that [`PendingRead::finish`] blocks on.
    pub fn disk_reads(&self) -> usize {
        self.ranges.len()
    }

    /// Returns the entries with their indexes. Those from disk are verified.
    pub fn finish(mut self) -> io::Result<Vec<(u64, Bytes)>> {
        if self.ranges.is_empty() {
            return Ok(self.cached);
        }
        let mut entries = Vec::new();
        for range in &self.ranges {
            let missing = || self.corrupt(range.segment, range.start, "its segment is missing");
            let file = range.file.as_ref().ok_or_else(missing)?;
            let bytes = match file.read_at(range.start, (range.end - range.start) as usize) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    return Err(self.corrupt(range.segment, range.start, "the file's length has changed"));
                }
                read => read?,
            };
            for (index, at) in &range.entries {
                let start = (at.offset - range.start) as usize;
                let corrupt = |what| self.corrupt(at.segment, at.offset, what);
                let record = bytes.slice(start..start + at.length as usize);
                match Record::decode(&record, at.chain).map_err(corrupt)? {
                    (Record::Entry(found, entry), ..) if found == *index => entries.push((found, entry)),
                    _ => return Err(corrupt("found a different record at that position")),
                }
            }
        }
        entries.append(&mut self.cached);
        Ok(entries)
    }

    fn corrupt(&self, segment: u64, offset: u64, what: &str) -> io::Error {
        let text = corruption(&self.dir.join(segment_name(segment)), offset, what);
        self.damage.get_or_init(|| text.clone());
        io::Error::new(io::ErrorKind::InvalidData, text)
    }
}
