//! Format of segments and their records. Numbers are little-endian.
//!
//! ```text
//! segment = header | record* | zeros
//! header  = magic "PONTOON\x01" | format u32 | chain u32 | log u64 | number u64 | size u64 | crc u32
//! record  = crc u32 | length u32 | kind u8 | payload
//! crc     = CRC-32C of length, kind and payload, starting from the previous record's crc, or for the first
//!           record from the header's `chain`
//! ```
//!
//! Chaining the checksums makes stale records and records of other logs fail verification, just like corrupt
//! ones. A *sync* record can also be verified in isolation and found by scanning, because it contains a magic
//! number, the log's id and its own position. It holds the *durable mark*: the durable end of the log at the
//! time the record was written.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use memchr::memmem;

const SEGMENT_MAGIC: &[u8; 8] = b"PONTOON\x01";
const SYNC_MAGIC: &[u8; 8] = b"\xf0durable";
pub const FORMAT: u32 = 1;
/// Length of a segment's header.
pub const HEADER_LEN: u64 = 44;
/// Length of a record without its payload.
pub const RECORD_HEADER_LEN: usize = 9;
/// Length of an entry's record without the entry.
pub const ENTRY_OVERHEAD: usize = RECORD_HEADER_LEN + 8;
const SYNC_PAYLOAD: usize = 52;

// The kinds of records.
const SYNC: u8 = 1;
const VOTE: u8 = 2;
const ENTRY: u8 = 3;
const TRUNCATE: u8 = 4;
const PURGE: u8 = 5;
const COMMITTED: u8 = 6;

/// A position in the log: segment number, and offset in its file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    pub segment: u64,
    pub offset: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// Everything before this position is on disk.
    Sync(LogPosition),
    Vote(Bytes),
    Entry(u64, Bytes),
    /// Removes the entries after this index, or all entries if it is `None`.
    Truncate(Option<u64>),
    /// Removes the entries up to this index, which a snapshot covers. Includes the log id at that index.
    Purge(u64, Bytes),
    /// The committed log id.
    Committed(Bytes),
}

impl Record {
    fn kind(&self) -> u8 {
        match self {
            Record::Sync(_) => SYNC,
            Record::Vote(_) => VOTE,
            Record::Entry(..) => ENTRY,
            Record::Truncate(_) => TRUNCATE,
            Record::Purge(..) => PURGE,
            Record::Committed(_) => COMMITTED,
        }
    }

    /// Length in the segment, header included.
    pub fn len(&self) -> usize {
        RECORD_HEADER_LEN
            + match self {
                Record::Sync(_) => SYNC_PAYLOAD,
                Record::Vote(bytes) | Record::Committed(bytes) => bytes.len(),
                Record::Entry(_, bytes) | Record::Purge(_, bytes) => 8 + bytes.len(),
                Record::Truncate(_) => 9,
            }
    }

    /// Encodes the record for position `at` of the log with the id `log`. Returns the next CRC of the chain.
    pub fn encode(&self, out: &mut BytesMut, chain: u32, log: u64, at: LogPosition) -> u32 {
        let start = out.len();
        out.put_u32_le(0);
        out.put_u32_le((self.len() - RECORD_HEADER_LEN) as u32);
        out.put_u8(self.kind());
        match self {
            Record::Sync(durable) => out.put_slice(&sync_payload(log, at, *durable)),
            Record::Vote(bytes) | Record::Committed(bytes) => out.put_slice(bytes),
            Record::Entry(index, bytes) | Record::Purge(index, bytes) => {
                out.put_u64_le(*index);
                out.put_slice(bytes);
            }
            Record::Truncate(after) => {
                out.put_u8(u8::from(after.is_some()));
                out.put_u64_le(after.unwrap_or(0));
            }
        }
        debug_assert_eq!(out.len() - start, self.len(), "a record's length is wrong");
        let crc = crc32c::crc32c_append(chain, &out[start + 4..]);
        out[start..start + 4].copy_from_slice(&crc.to_le_bytes());
        crc
    }

    /// Decodes the record at the start of `bytes`. Returns the record, its length and the next CRC of the
    /// chain.
    pub fn decode(bytes: &Bytes, chain: u32) -> Result<(Record, usize, u32), &'static str> {
        let header = RecordHeader::decode(bytes).ok_or("a record is truncated")?;
        let RecordHeader { crc, kind, .. } = header;
        let end = header.record_len();
        if bytes.len() < end {
            return Err("a record is longer than its segment");
        }
        if crc32c::crc32c_append(chain, &bytes[4..end]) != crc {
            return Err("a record's checksum is wrong");
        }
        let record = parse(kind, bytes.slice(RECORD_HEADER_LEN..end)).ok_or("a record can't be decoded")?;
        Ok((record, end, crc))
    }
}

/// The start of a record, before it is verified.
#[derive(Debug, Clone, Copy)]
pub struct RecordHeader {
    crc: u32,
    length: u32,
    kind: u8,
}

impl RecordHeader {
    pub fn decode(mut bytes: &[u8]) -> Option<RecordHeader> {
        Some(RecordHeader {
            crc: bytes.try_get_u32_le().ok()?,
            length: bytes.try_get_u32_le().ok()?,
            kind: bytes.try_get_u8().ok()?,
        })
    }

    /// The length of the record, header included.
    pub fn record_len(self) -> usize {
        RECORD_HEADER_LEN + self.length as usize
    }

    pub fn is_absent(self) -> bool {
        self.kind == 0
    }

    pub fn is_entry(self) -> bool {
        self.kind == ENTRY
    }

    pub fn is_committed(self) -> bool {
        self.kind == COMMITTED
    }

    /// The headers that differ from this one in one bit of the length or the kind.
    pub fn with_one_flipped_bit(self) -> impl Iterator<Item = RecordHeader> {
        let lengths = (0..u32::BITS).map(move |bit| (self.length ^ (1 << bit), self.kind));
        let kinds = (0..u8::BITS).map(move |bit| (self.length, self.kind ^ (1 << bit)));
        lengths
            .chain(kinds)
            .map(move |(length, kind)| RecordHeader { length, kind, ..self })
    }

    /// Whether the record at the start of `bytes` would be valid with this header.
    pub fn verifies(self, bytes: &[u8], chain: u32) -> bool {
        bytes
            .get(RECORD_HEADER_LEN..self.record_len())
            .is_some_and(|payload| {
                let parts = [&self.length.to_le_bytes(), &[self.kind][..], payload];
                parts.into_iter().fold(chain, crc32c::crc32c_append) == self.crc
            })
    }
}

fn parse(kind: u8, mut payload: Bytes) -> Option<Record> {
    // Votes and log ids stay in memory, and a slice would keep the buffer of their whole segment alive.
    if matches!(kind, VOTE | PURGE | COMMITTED) {
        payload = Bytes::copy_from_slice(&payload);
    }
    Some(match kind {
        SYNC => Record::Sync(parse_sync(&payload)?.durable),
        VOTE => Record::Vote(payload),
        ENTRY | PURGE => {
            let index = payload.try_get_u64_le().ok()?;
            if kind == ENTRY {
                Record::Entry(index, payload)
            } else {
                Record::Purge(index, payload)
            }
        }
        TRUNCATE => {
            let is_some = payload.try_get_u8().ok()? != 0;
            let after = payload.try_get_u64_le().ok()?;
            Record::Truncate(is_some.then_some(after))
        }
        COMMITTED => Record::Committed(payload),
        _ => return None,
    })
}

/// A sync record that was verified without the checksum chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyncRecord {
    log: u64,
    at: LogPosition,
    durable: LogPosition,
}

fn sync_payload(log: u64, at: LogPosition, durable: LogPosition) -> [u8; SYNC_PAYLOAD] {
    let mut out = [0; SYNC_PAYLOAD];
    let mut rest = &mut out[..];
    rest.put_slice(SYNC_MAGIC);
    for number in [log, at.segment, at.offset, durable.segment, durable.offset] {
        rest.put_u64_le(number);
    }
    let crc = crc32c::crc32c(&out[..SYNC_PAYLOAD - 4]);
    out[SYNC_PAYLOAD - 4..].copy_from_slice(&crc.to_le_bytes());
    out
}

fn parse_sync(payload: &[u8]) -> Option<SyncRecord> {
    let (body, crc) = payload.get(..SYNC_PAYLOAD)?.split_at(SYNC_PAYLOAD - 4);
    if crc32c::crc32c(body).to_le_bytes() != crc {
        return None;
    }
    let mut rest = body.strip_prefix(SYNC_MAGIC)?;
    let log = rest.get_u64_le();
    let at = LogPosition {
        segment: rest.get_u64_le(),
        offset: rest.get_u64_le(),
    };
    let durable = LogPosition {
        segment: rest.get_u64_le(),
        offset: rest.get_u64_le(),
    };
    Some(SyncRecord { log, at, durable })
}

/// A sync record that was found by scanning.
pub struct FoundSync {
    /// The offsets of its start and its end.
    pub offset: u64,
    pub end: u64,
    /// The checksum chain after it, which is not verified.
    pub chain: u32,
    pub durable: LogPosition,
}

/// Returns the sync records whose payload is at or after the offset `from` in a segment, skipping over any
/// corrupt data.
fn sync_records(segment: &[u8], number: u64, log: u64, from: u64) -> impl Iterator<Item = FoundSync> {
    let from = segment.len().min(from as usize);
    memmem::find_iter(&segment[from..], SYNC_MAGIC).filter_map(move |found| {
        let payload_at = from + found;
        let sync = parse_sync(&segment[payload_at..])?;
        let start = payload_at.checked_sub(RECORD_HEADER_LEN)?;
        let at = LogPosition {
            segment: number,
            offset: start as u64,
        };
        // A client's value may contain a copy of a sync record. Such a copy has the wrong position.
        (sync.log == log && sync.at == at).then(|| FoundSync {
            offset: at.offset,
            end: (payload_at + SYNC_PAYLOAD) as u64,
            chain: (&segment[start..]).get_u32_le(),
            durable: sync.durable,
        })
    })
}

/// Returns the highest durable mark at or after the offset `from` in a segment.
pub fn durable_mark_after(segment: &[u8], number: u64, log: u64, from: u64) -> Option<LogPosition> {
    sync_records(segment, number, log, from)
        .map(|sync| sync.durable)
        .max()
}

/// Returns the first sync record at or after the offset `from` in a segment.
pub fn next_sync_record(segment: &[u8], number: u64, log: u64, from: u64) -> Option<FoundSync> {
    sync_records(segment, number, log, from).next()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentHeader {
    /// A random number that identifies the log.
    pub log: u64,
    pub number: u64,
    /// The value of the checksum chain before the first record.
    pub chain: u32,
    /// Length of the file.
    pub size: u64,
}

impl SegmentHeader {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(HEADER_LEN as usize);
        out.put_slice(SEGMENT_MAGIC);
        out.put_u32_le(FORMAT);
        out.put_u32_le(self.chain);
        out.put_u64_le(self.log);
        out.put_u64_le(self.number);
        out.put_u64_le(self.size);
        let crc = crc32c::crc32c(&out);
        out.put_u32_le(crc);
        out.freeze()
    }

    pub fn decode(bytes: &[u8]) -> Result<SegmentHeader, SegmentHeaderError> {
        let (body, crc) = bytes
            .get(..HEADER_LEN as usize)
            .map(|header| header.split_at(HEADER_LEN as usize - 4))
            .ok_or(SegmentHeaderError::Damaged(
                "a segment is shorter than its header",
            ))?;
        if crc32c::crc32c(body).to_le_bytes() != crc {
            return Err(SegmentHeaderError::Damaged(
                "a segment's header has a wrong checksum",
            ));
        }
        let mut rest = body
            .strip_prefix(SEGMENT_MAGIC)
            .ok_or(SegmentHeaderError::Damaged("not a segment of a log"))?;
        let format = rest.get_u32_le();
        if format != FORMAT {
            return Err(SegmentHeaderError::Format(format));
        }
        let chain = rest.get_u32_le();
        Ok(SegmentHeader {
            log: rest.get_u64_le(),
            number: rest.get_u64_le(),
            chain,
            size: rest.get_u64_le(),
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SegmentHeaderError {
    /// The segment was written by another version, in this format.
    Format(u32),
    Damaged(&'static str),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(segment: u64, offset: u64) -> LogPosition {
        LogPosition { segment, offset }
    }

    #[test]
    fn records_decode_only_with_the_right_chain() {
        let at = position(3, 100);
        let records = [
            Record::Sync(position(2, 7)),
            Record::Vote(Bytes::from_static(b"vote")),
            Record::Entry(9, Bytes::from_static(b"entry")),
            Record::Truncate(None),
            Record::Truncate(Some(4)),
            Record::Purge(2, Bytes::from_static(b"mark")),
            Record::Committed(Bytes::new()),
        ];
        for record in records {
            let mut out = BytesMut::new();
            let next = record.encode(&mut out, 17, 1, at);
            let bytes = out.freeze();
            assert_eq!(bytes.len(), record.len());
            assert_eq!(Record::decode(&bytes, 17), Ok((record, bytes.len(), next)));
            assert!(Record::decode(&bytes, 18).is_err(), "wrong checksum chain");
            assert!(Record::decode(&bytes.slice(..bytes.len() - 1), 17).is_err());
        }
    }

    #[test]
    fn votes_and_log_ids_do_not_keep_their_segment_alive() {
        let id = || Bytes::from_static(b"id");
        for record in [
            Record::Vote(id()),
            Record::Purge(2, id()),
            Record::Committed(id()),
        ] {
            let mut out = BytesMut::new();
            record.encode(&mut out, 17, 1, position(3, 100));
            let segment = out.freeze();
            let (decoded, ..) = Record::decode(&segment, 17).unwrap();
            assert!(segment.is_unique(), "{decoded:?}");
        }
    }

    #[test]
    fn sync_record_is_valid_only_at_its_position() {
        let durable = position(3, 40);
        let mut out = BytesMut::from(&[1_u8; 50][..]);
        Record::Sync(durable).encode(&mut out, 5, 77, position(3, 50));
        assert_eq!(durable_mark_after(&out, 3, 77, 10), Some(durable));
        assert_eq!(durable_mark_after(&out, 3, 78, 10), None, "wrong log id");
        assert_eq!(durable_mark_after(&out, 4, 77, 10), None, "wrong segment");
        assert_eq!(durable_mark_after(&out[1..], 3, 77, 10), None, "wrong offset");
    }

    #[test]
    fn sync_record_is_found_from_any_offset_up_to_its_payload() {
        // Whole and partial magic numbers precede the record, which ends the segment.
        for offset in 0..100 {
            let mut out = BytesMut::from_iter(SYNC_MAGIC.iter().cycle().take(offset as usize));
            let at = LogPosition { segment: 3, offset };
            Record::Sync(at).encode(&mut out, 5, 77, at);
            let end = out.len() as u64;
            for from in 0..end + 2 {
                let found = next_sync_record(&out, 3, 77, from).map(|sync| (sync.offset, sync.end));
                let expected = (from <= offset + RECORD_HEADER_LEN as u64).then_some((offset, end));
                assert_eq!(found, expected, "searching from {from}");
            }
        }
    }

    #[test]
    fn corrupt_and_newer_headers_are_rejected() {
        let header = SegmentHeader {
            log: 1,
            number: 2,
            chain: 3,
            size: 4,
        };
        let bytes = header.encode();
        assert_eq!(bytes.len() as u64, HEADER_LEN);
        assert_eq!(SegmentHeader::decode(&bytes), Ok(header));
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(SegmentHeader::decode(&flipped).is_err());
        }
        let mut newer = bytes[..HEADER_LEN as usize - 4].to_vec();
        newer[8] = 2;
        let crc = crc32c::crc32c(&newer);
        newer.extend(crc.to_le_bytes());
        assert_eq!(SegmentHeader::decode(&newer), Err(SegmentHeaderError::Format(2)));
    }

    #[test]
    fn damaged_records_do_not_panic() {
        let mut records = BytesMut::new();
        let at = position(3, 0);
        let mut chain = 17;
        for record in [
            Record::Entry(9, Bytes::from_static(b"entry")),
            Record::Sync(at),
            Record::Truncate(Some(4)),
            Record::Purge(2, Bytes::from_static(b"mark")),
        ] {
            chain = record.encode(&mut records, chain, 1, at);
        }
        let header = SegmentHeader {
            log: 1,
            number: 3,
            chain: 17,
            size: 4096,
        };
        pontoon_test::fuzz::fuzz(&[records.to_vec(), header.encode().to_vec()], |bytes| {
            let _ = SegmentHeader::decode(bytes);
            let _ = durable_mark_after(bytes, 3, 1, 0);
            let bytes = Bytes::copy_from_slice(bytes);
            let _ = Record::decode(&bytes, 17);
            // Parse directly, bypassing the checksum.
            for kind in 0..8 {
                let _ = parse(kind, bytes.clone());
            }
        });
    }
}
