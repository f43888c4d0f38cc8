//! Verifies the files of an open log, and removes a damaged segment once its entries are purged.

use std::io;

use bytes::{Buf, Bytes};

use super::io_thread::{Job, Request};
use super::record::{HEADER_LEN, RECORD_HEADER_LEN, Record, RecordHeader, SegmentHeader};
use super::segment_files::segment_name;
use super::vote_file::{VOTE_FILE, VoteCopy};
use super::{Wal, WalError};
use crate::storage::fs::{in_file, is_damage};

/// A segment is read in pieces, because a whole one would take a quarter of the smallest member's memory.
const READ_BYTES: usize = 1 << 20;

impl Wal {
    /// The first segment after `number`, if there is one.
    pub fn segment_after(&self, number: u64) -> Option<u64> {
        let index = self.shared.lock();
        index
            .extents
            .range(number + 1..)
            .next()
            .map(|(number, _)| *number)
    }

    /// Reads a segment by its name, and verifies all durable records. Returns the bytes that were read.
    pub fn verify_segment(&self, number: u64) -> Result<u64, WalError> {
        let index = self.shared.lock();
        let extent = index.extents.get(&number).copied();
        let is_full = number < index.durable_end.segment;
        drop(index);
        let Some(extent) = extent else { return Ok(0) };
        match self.read_segment(number, extent.end, is_full) {
            // A purge removed the segment during the read.
            Err(_) if self.last_index_up_to(number).is_none() => Ok(0),
            read => read,
        }
    }

    fn read_segment(&self, number: u64, end: u64, is_full: bool) -> Result<u64, WalError> {
        let path = self.dir.join(segment_name(number));
        let corrupt = |offset, what: &str| WalError::corrupt(&path, offset, what);
        let unreadable = |error: io::Error| {
            if is_damage(&error) {
                corrupt(0, "a segment is missing or truncated")
            } else {
                in_file(&path, &error).into()
            }
        };
        let file = self.fs.open(&path).map_err(unreadable)?;
        let size = file.length().map_err(unreadable)?;
        // The rest of the active segment may be in the middle of a write.
        let length = if is_full { size.max(end) } else { end };
        let read = |offset: u64, needed: usize| {
            let count = needed.max(READ_BYTES).min((length - offset) as usize);
            file.read_at(offset, count).map_err(unreadable)
        };
        let mut bytes = read(0, 0)?;
        let header = SegmentHeader::decode(&bytes).ok();
        let header = header.filter(|header| header.number == number && header.size == size);
        let mut chain = header
            .ok_or_else(|| corrupt(0, "a segment's header or length has changed"))?
            .chain;
        let mut offset = HEADER_LEN;
        bytes.advance(HEADER_LEN as usize);
        while offset < end {
            let needed = RecordHeader::decode(&bytes).map_or(RECORD_HEADER_LEN, RecordHeader::record_len);
            // The record continues beyond this piece. At the end of the data, `decode` reports the damage.
            if bytes.len() < needed && offset + (bytes.len() as u64) < length {
                bytes = read(offset, needed)?;
                continue;
            }
            let (_, count, next) = Record::decode(&bytes, chain).map_err(|what| corrupt(offset, what))?;
            bytes.advance(count);
            offset += count as u64;
            chain = next;
        }
        if offset > end {
            return Err(corrupt(end, "a record continues beyond the segment's end"));
        }
        while offset < length {
            if bytes.is_empty() {
                bytes = read(offset, 0)?;
            }
            if bytes.iter().any(|byte| *byte != 0) {
                return Err(corrupt(end, "there are bytes beyond the segment's end"));
            }
            offset += bytes.len() as u64;
            bytes = Bytes::new();
        }
        Ok(length)
    }

    /// Verifies the copy of the vote.
    pub fn verify_vote_file(&self) -> Result<(), WalError> {
        // A read that overlaps a write may return parts of two votes.
        for _ in 0..3 {
            if VoteCopy::read(&*self.fs, &self.dir, self.log)?.is_some() {
                return Ok(());
            }
        }
        let what = "the copy of the vote is missing or has a wrong checksum";
        Err(WalError::corrupt(&self.dir.join(VOTE_FILE), 0, what))
    }

    /// The entry up to which the log must be purged before this segment can be removed. `None` if it has been
    /// removed.
    pub fn last_index_up_to(&self, segment: u64) -> Option<u64> {
        let index = self.shared.lock();
        index
            .extents
            .range(..=segment)
            .map(|(_, extent)| extent.last_index)
            .max()
    }

    /// Stops appending to this segment, removes all segments whose entries are purged, and writes the copy of
    /// the vote again. Does not block.
    pub fn retire_segment(&self, number: u64) {
        self.submit(|_| Job {
            request: Some(Request::Retire(number)),
            ..Job::default()
        });
    }

    /// The damage that a read of entries has found, if any.
    pub fn damage(&self) -> Option<String> {
        self.damage.get().cloned()
    }
}
