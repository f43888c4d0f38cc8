//! The frames of HTTP/2 (RFC 9113 §4), as far as the listener inspects them. This module has no I/O.

use bytes::BytesMut;

/// The connection preface (RFC 9113 §3.4).
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The size of a frame header (length, type, flags and stream id), in bytes.
pub(super) const FRAME_HEADER_LEN: usize = 9;
/// The largest payload that a client may send in a frame: HTTP/2's default.
pub(super) const MAX_FRAME_LEN: usize = 16 << 10;
/// The maximum size of a gRPC call's metadata, in bytes. Tokens and baggage can be large.
pub(super) const MAX_HEAD_BYTES: usize = 1 << 20;
/// The most frames that h2 accepts for one header block.
pub(super) const MAX_BLOCK_FRAMES: usize = MAX_HEAD_BYTES / MAX_FRAME_LEN * 5 / 4 + 2;

// Frame types.
pub(super) const HEADERS: u8 = 1;
pub(super) const CONTINUATION: u8 = 9;

// Flags.
pub(super) const END_HEADERS: u8 = 0x4;
pub(super) const PADDED: u8 = 0x8;
pub(super) const PRIORITY: u8 = 0x20;
const PRIORITY_LEN: usize = 5;

#[derive(Clone, Copy)]
pub(super) struct FrameHeader {
    pub length: usize,
    pub kind: u8,
    flags: u8,
    stream: [u8; 4],
}

impl FrameHeader {
    #[inline]
    pub fn read(bytes: &[u8]) -> Option<FrameHeader> {
        let [high, middle, low, kind, flags, stream @ ..] = *bytes.first_chunk::<FRAME_HEADER_LEN>()?;
        Some(FrameHeader {
            length: u32::from_be_bytes([0, high, middle, low]) as usize,
            kind,
            flags,
            stream,
        })
    }

    /// Whether the payload of this HEADERS frame is a whole block, and nothing else.
    pub fn is_plain_block(self) -> bool {
        self.flags & (END_HEADERS | PADDED | PRIORITY) == END_HEADERS && self.length <= MAX_FRAME_LEN
    }
}

/// The frames of a header block, without their padding.
pub(super) struct Block<'a> {
    /// The header of the first frame.
    head: FrameHeader,
    priority: &'a [u8],
    pub fields: Vec<u8>,
    /// The size of all frames, as they were received.
    pub received_len: usize,
}

/// Why a header block cannot be read.
pub(super) enum BlockError {
    Incomplete,
    Malformed,
}

impl<'a> Block<'a> {
    /// Reads the block whose HEADERS frame is at the start of `bytes`. Copies nothing until it is complete.
    pub fn read(bytes: &'a [u8]) -> Result<Self, BlockError> {
        let head = FrameHeader::read(bytes).ok_or(BlockError::Incomplete)?;
        let mut rest = bytes;
        let mut fragments = Vec::new();
        loop {
            let frame = FrameHeader::read(rest).ok_or(BlockError::Incomplete)?;
            let is_in_block =
                fragments.is_empty() || (frame.kind == CONTINUATION && frame.stream == head.stream);
            if !is_in_block || frame.length > MAX_FRAME_LEN || fragments.len() == MAX_BLOCK_FRAMES {
                return Err(BlockError::Malformed);
            }
            let whole = rest.split_off(..FRAME_HEADER_LEN + frame.length);
            fragments.push(&whole.ok_or(BlockError::Incomplete)?[FRAME_HEADER_LEN..]);
            if frame.flags & END_HEADERS != 0 {
                break;
            }
        }
        let priority = strip_headers_frame(&mut fragments[0], head.flags).ok_or(BlockError::Malformed)?;
        Ok(Block {
            head,
            priority,
            fields: fragments.concat(),
            received_len: bytes.len() - rest.len(),
        })
    }

    /// Writes a HEADERS frame without padding, and as many CONTINUATION frames as the fields need.
    pub fn write(self, output: &mut BytesMut) {
        let mut payload = self.fields;
        payload.splice(..0, self.priority.iter().copied());
        let mut rest = &payload[..];
        let mut kind = HEADERS;
        let mut flags = self.head.flags & !(PADDED | END_HEADERS);
        loop {
            let fragment;
            (fragment, rest) = rest.split_at(rest.len().min(MAX_FRAME_LEN));
            let end = if rest.is_empty() { END_HEADERS } else { 0 };
            let [_, high, middle, low] = (fragment.len() as u32).to_be_bytes();
            output.extend_from_slice(&[high, middle, low, kind, flags | end]);
            output.extend_from_slice(&self.head.stream);
            output.extend_from_slice(fragment);
            if rest.is_empty() {
                return;
            }
            (kind, flags) = (CONTINUATION, 0);
        }
    }
}

/// Removes the padding and the priority from the payload of a HEADERS frame. Returns the priority.
fn strip_headers_frame<'a>(payload: &mut &'a [u8], flags: u8) -> Option<&'a [u8]> {
    if flags & PADDED != 0 {
        let padding = usize::from(*payload.split_off_first()?);
        *payload = &payload[..payload.len().checked_sub(padding)?];
    }
    payload.split_off(..if flags & PRIORITY != 0 { PRIORITY_LEN } else { 0 })
}
