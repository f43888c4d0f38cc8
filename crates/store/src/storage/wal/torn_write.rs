//! Distinguishes a torn write from damage in the last batch of the log. This module has no I/O.
//!
//! Segments are filled with zeros in advance, and a disk writes each sector completely or not at all. So a crash leaves
//! zeros in the record that it tears: whole sectors after a power loss, and its end if the process dies while writing.
//! A record without them was written completely, and may have been acknowledged.
//!
//! Damage is still mistaken for a torn write if it produces such zeros, or if the record's own data has them.
//! The end that the `vote` file records limits that mistake to the last second before a crash.

use super::record::RecordHeader;

/// The smallest unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;
/// A record that ends with fewer zeros is considered complete, because many values end with one or two.
const MIN_MISSING_BYTES: usize = 8;

/// Whether a segment may be truncated at `offset`, where a record does not continue the checksum `chain`.
pub(super) fn may_truncate(segment: &[u8], offset: usize, chain: u32) -> bool {
    let rest = segment.get(offset..).unwrap_or_default();
    let Some(stored) = RecordHeader::decode(rest).filter(|_| !is_zero(rest)) else {
        return true;
    };
    // A flipped bit in the length can extend a complete record into the zeros that follow it.
    let corrected = stored
        .with_one_flipped_bit()
        .find(|header| header.verifies(rest, chain));
    let header = corrected.unwrap_or(stored);
    let Some(following) = rest.get(header.record_len()..) else {
        // Zeros can only reduce a length.
        return false;
    };
    if corrected.is_none() && is_incomplete(segment, offset, offset + header.record_len()) {
        return true;
    }
    // Only entries are irreplaceable. The vote has a copy, and a committed log id ends its batch.
    let is_last = RecordHeader::decode(following).is_none_or(|next| next.is_absent() || next.is_committed());
    is_last && !header.is_entry()
}

/// Whether a part of the record at `start..end` appears not to have been written.
fn is_incomplete(segment: &[u8], start: usize, end: usize) -> bool {
    let is_unwritten = |sector: usize| {
        let sector_end = segment.len().min((sector + 1) * SECTOR_BYTES);
        is_zero(&segment[start.max(sector * SECTOR_BYTES)..sector_end])
    };
    (start / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES)).any(is_unwritten)
        || is_zero(&segment[end - MIN_MISSING_BYTES..])
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}
