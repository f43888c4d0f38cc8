//! The clean-shutdown marker, which records where the log ends. With the marker, recovery detects any change
//! to the log. Without it, the tail of the log may be torn.
//!
//! ```text
//! closed = magic "\xf0closed\x01" | log u64 | segment u64 | offset u64 | chain u32 | crc u32 (little-endian)
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::record::LogPosition;

/// The name of the marker file.
pub(super) const CLOSED_FILE: &str = "closed";
/// The temporary name of the marker file while it is being written.
pub(super) const CLOSING_FILE: &str = "closing";
const CLOSED_MAGIC: &[u8; 8] = b"\xf0closed\x01";

pub(super) fn encode_closed(log: u64, end: LogPosition, chain: u32) -> Bytes {
    let mut out = BytesMut::with_capacity(40);
    out.put_slice(CLOSED_MAGIC);
    for number in [log, end.segment, end.offset] {
        out.put_u64_le(number);
    }
    out.put_u32_le(chain);
    let crc = crc32c::crc32c(&out);
    out.put_u32_le(crc);
    out.freeze()
}

/// Returns the end of the log and the checksum chain there, unless the marker is damaged.
pub(super) fn decode_closed(bytes: &[u8]) -> Option<(LogPosition, u32)> {
    let mut rest = bytes.strip_prefix(CLOSED_MAGIC)?;
    let log = rest.try_get_u64_le().ok()?;
    let end = LogPosition {
        segment: rest.try_get_u64_le().ok()?,
        offset: rest.try_get_u64_le().ok()?,
    };
    let chain = rest.try_get_u32_le().ok()?;
    (encode_closed(log, end, chain) == bytes).then_some((end, chain))
}
