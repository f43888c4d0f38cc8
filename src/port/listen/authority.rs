//! Repairs requests whose `:authority` is a URL.
//!
//! HTTP/2's `:authority` is a host and a port (RFC 9113 §8.3.1). Clients built with etcd's own library send
//! other values: version 3.4 sends a whole URL in calls to a specific endpoint (`endpoint status`, `defrag`),
//! and early 3.5 sends the list of all endpoints after a `#`. etcd's server ignores the field, but h2
//! considers it malformed and would reset the stream. [`AuthorityRewriter`] therefore inspects the incoming
//! bytes of a connection, and replaces an invalid authority with a valid one.
//!
//! If the first request is valid, the rest of the connection passes through unchecked, at no cost. Otherwise,
//! all later requests on the connection are checked too.
//!
//! The rewriter does not need to track header compression (HPACK, RFC 7541), even though both ends keep a
//! table of the headers sent so far. Table entries are indexed from the newest, and the oldest are evicted
//! when the table exceeds its size. [`PLACEHOLDER`] is shorter than any value that it replaces. The server's
//! table therefore keeps at least the entries that the client refers to, in the same order, and every
//! reference resolves correctly.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The HTTP/2 connection preface (RFC 9113 §3.4).
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The size of a frame header (length, type, flags and stream id), in bytes.
pub(super) const FRAME_HEADER_LEN: usize = 9;
/// The largest payload that a client may send in a frame: HTTP/2's default.
const MAX_FRAME_LEN: usize = 16 << 10;
/// hyper doubles its buffer whenever a read fills it, and an idle connection keeps that buffer.
const MAX_HTTP1_READ: usize = (8 << 10) - 1;
/// The type of the frame that begins a request.
pub(super) const HEADERS: u8 = 1;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// Index of `:authority` in HPACK's static table.
const AUTHORITY: usize = 1;
/// Replaces an invalid authority: an HPACK string, not Huffman-coded, with its length in front.
const PLACEHOLDER: &[u8] = b"\x04etcd";
/// The prefixes of invalid authorities. Each is given as plain text, as HPACK Huffman code padded with ones,
/// and with the number of significant bits in that code.
const INVALID_PREFIXES: [(&[u8], &[u8], usize); 4] = [
    (b"http://", &[0x9d, 0x29, 0xae, 0xe3, 0x0c, 0x7f], 41),
    (b"https://", &[0x9d, 0x29, 0xad, 0x17, 0x18, 0x63], 46),
    (b"unix:", &[0xb6, 0xa3, 0x79, 0xb9], 31),
    (
        b"#initially",
        &[0xff, 0xa3, 0x54, 0x64, 0x98, 0x74, 0x51, 0xeb],
        62,
    ),
];

/// A connection whose client may send an invalid authority.
pub struct AuthorityRewriter<S> {
    inner: S,
    phase: Phase,
    is_http1: bool,
    /// Bytes received but not checked yet: at most one frame, plus the bytes that arrived with its end.
    unread: BytesMut,
    /// Checked, and ready for the reader.
    ready: BytesMut,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Phase {
    /// Expects the connection preface.
    Preface,
    /// At the start of a frame. `failed`: an earlier request had an invalid authority.
    Frame { failed: bool },
    /// Inside a frame other than HEADERS, with this many bytes left.
    Body { left: usize, failed: bool },
    /// Passes everything through.
    Passthrough,
}

impl<S> AuthorityRewriter<S> {
    /// Wraps `inner`, from which nothing may have been read yet.
    pub fn new(inner: S) -> Self {
        AuthorityRewriter {
            inner,
            phase: Phase::Preface,
            is_http1: false,
            unread: BytesMut::new(),
            ready: BytesMut::new(),
        }
    }

    /// Checks the received bytes, and moves them from `unread` to `ready`.
    fn scan(&mut self) {
        while self.step() {}
    }

    /// Performs one step of the scan. Returns whether another step may make progress.
    fn step(&mut self) -> bool {
        match self.phase {
            Phase::Preface => self.preface(),
            Phase::Frame { failed } => self.frame(failed),
            Phase::Body { left, failed } => {
                let taken = left.min(self.unread.len());
                self.forward(taken);
                self.phase = match left - taken {
                    0 => Phase::Frame { failed },
                    left => Phase::Body { left, failed },
                };
                taken == left
            }
            Phase::Passthrough => {
                self.forward(self.unread.len());
                false
            }
        }
    }

    fn preface(&mut self) -> bool {
        let seen = self.unread.len().min(PREFACE.len());
        if self.unread[..seen] != PREFACE[..seen] {
            // HTTP/1, or not HTTP at all.
            self.is_http1 = true;
            self.phase = Phase::Passthrough;
            return true;
        }
        if seen < PREFACE.len() {
            return false;
        }
        self.forward(seen);
        self.phase = Phase::Frame { failed: false };
        true
    }

    fn frame(&mut self, failed: bool) -> bool {
        let Some(head) = self.unread.first_chunk::<FRAME_HEADER_LEN>() else {
            return false;
        };
        let length = usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2]);
        let kind = head[3];
        let flags = head[4];
        if length > MAX_FRAME_LEN {
            // h2 will reject the frame.
            self.phase = Phase::Passthrough;
            return true;
        }
        if kind != HEADERS {
            self.forward(FRAME_HEADER_LEN);
            self.phase = Phase::Body { left: length, failed };
            return true;
        }
        if self.unread.len() < FRAME_HEADER_LEN + length {
            return false;
        }
        match find_invalid_authority(&self.unread[FRAME_HEADER_LEN..][..length], flags) {
            Some((from, to)) => {
                self.replace(FRAME_HEADER_LEN + from, FRAME_HEADER_LEN + to, length);
                self.phase = Phase::Frame { failed: true };
            }
            None if failed => self.forward(FRAME_HEADER_LEN + length),
            None => self.phase = Phase::Passthrough,
        }
        true
    }

    /// Forwards the first buffered frame, with bytes `from..to` replaced by the placeholder.
    fn replace(&mut self, from: usize, to: usize, length: usize) {
        let mut frame = self.unread.split_to(FRAME_HEADER_LEN + length);
        let shorter = (length - (to - from) + PLACEHOLDER.len()) as u32;
        frame[..3].copy_from_slice(&shorter.to_be_bytes()[1..]);
        self.ready.extend_from_slice(&frame[..from]);
        self.ready.extend_from_slice(PLACEHOLDER);
        self.ready.extend_from_slice(&frame[to..]);
    }

    fn forward(&mut self, bytes: usize) {
        let taken = self.unread.split_to(bytes);
        if self.ready.is_empty() {
            self.ready = taken
        } else {
            self.ready.extend_from_slice(&taken)
        }
    }
}

/// Finds an invalid authority in the payload of a HEADERS frame. Returns the range of its string, including
/// the length prefix.
fn find_invalid_authority(payload: &[u8], flags: u8) -> Option<(usize, usize)> {
    let mut at = usize::from(flags & PADDED != 0) + if flags & PRIORITY != 0 { 5 } else { 0 };
    // Pseudo-headers come first. The loop ends at the first authority, or where the payload can't be parsed.
    loop {
        let name = match *payload.get(at)? {
            // An indexed field, or a change of the table's size: no string follows.
            first if first & 0x80 != 0 => {
                integer(payload, &mut at, 7)?;
                continue;
            }
            first if first & 0xe0 == 0x20 => {
                integer(payload, &mut at, 5)?;
                continue;
            }
            first if first & 0x40 != 0 => integer(payload, &mut at, 6)?,
            _ => integer(payload, &mut at, 4)?,
        };
        if name == 0 {
            string(payload, &mut at)?;
        }
        let from = at;
        let (text, is_huffman) = string(payload, &mut at)?;
        if name == AUTHORITY {
            return is_invalid(text, is_huffman).then_some((from, at));
        }
    }
}

fn is_invalid(text: &[u8], is_huffman: bool) -> bool {
    INVALID_PREFIXES.iter().any(|(plain, coded, bits)| {
        if is_huffman {
            begins_with_bits(text, coded, *bits)
        } else {
            text.starts_with(plain)
        }
    })
}

fn begins_with_bits(text: &[u8], beginning: &[u8], bits: usize) -> bool {
    let whole = bits / 8;
    let rest = bits % 8;
    let differs = |a: u8, b: u8| (a ^ b) & !(0xff >> rest) != 0;
    text.starts_with(&beginning[..whole])
        && (rest == 0
            || text
                .get(whole)
                .is_some_and(|byte| !differs(*byte, beginning[whole])))
}

/// Decodes an HPACK integer with a prefix of `bits` bits (RFC 7541 §5.1).
fn integer(block: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let most = (1 << bits) - 1;
    let mut value = usize::from(*block.get(*at)?) & most;
    *at += 1;
    if value < most {
        return Some(value);
    }
    // No frame is large enough to need more than three continuation bytes.
    for shift in [0, 7, 14] {
        let byte = *block.get(*at)?;
        *at += 1;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Decodes an HPACK string (RFC 7541 §5.2), and returns whether it is Huffman-coded.
fn string<'a>(block: &'a [u8], at: &mut usize) -> Option<(&'a [u8], bool)> {
    let is_huffman = *block.get(*at)? & 0x80 != 0;
    let length = integer(block, at, 7)?;
    let text = block.get(*at..*at + length)?;
    *at += length;
    Some((text, is_huffman))
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityRewriter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        loop {
            if !this.ready.is_empty() {
                let taken = this.ready.len().min(buf.remaining());
                buf.put_slice(&this.ready[..taken]);
                this.ready.advance(taken);
                return Poll::Ready(Ok(()));
            }
            if this.is_http1 {
                let mut part = ReadBuf::new(buf.initialize_unfilled_to(buf.remaining().min(MAX_HTTP1_READ)));
                ready!(Pin::new(&mut this.inner).poll_read(cx, &mut part))?;
                let count = part.filled().len();
                buf.advance(count);
                return Poll::Ready(Ok(()));
            }
            if this.phase == Phase::Passthrough {
                return Pin::new(&mut this.inner).poll_read(cx, buf);
            }
            let mut chunk = [std::mem::MaybeUninit::uninit(); 4096];
            let mut chunk = ReadBuf::uninit(&mut chunk);
            ready!(Pin::new(&mut this.inner).poll_read(cx, &mut chunk))?;
            match chunk.filled() {
                // End of stream: pass the remaining bytes to the reader.
                [] => this.phase = Phase::Passthrough,
                read => this.unread.extend_from_slice(read),
            }
            this.scan();
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthorityRewriter<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Builds a frame, including its header.
    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// Builds a header block: POST, http, the authority as a literal with indexing, and a path.
    fn request(authority: &[u8]) -> Vec<u8> {
        [&[0x83, 0x86, 0x41][..], authority, b"\x44\x02/a"].concat()
    }

    fn plain(text: &str) -> Vec<u8> {
        [&[text.len() as u8][..], text.as_bytes()].concat()
    }

    /// Returns the rewriter's output when `sent` arrives in pieces of `piece` bytes.
    async fn received(sent: &[u8], piece: usize) -> Vec<u8> {
        let (mut client, server) = tokio::io::duplex(piece);
        let send = async move {
            client.write_all(sent).await.unwrap();
        };
        let mut received = Vec::new();
        let mut rewriter = AuthorityRewriter::new(server);
        let ((), read) = tokio::join!(send, rewriter.read_to_end(&mut received));
        read.unwrap();
        received
    }

    #[test]
    async fn url_authority_is_replaced() {
        // "http://127.0.0.1:2379" as Go's client encodes it.
        let coded: &[u8] = &[
            0x90, 0x9d, 0x29, 0xae, 0xe3, 0x0c, 0x04, 0x3d, 0xb5, 0xb9, 0x70, 0x5c, 0x42, 0xe2, 0xe0, 0xb9,
            0xff,
        ];
        for invalid in [
            coded.to_vec(),
            plain("http://a:1"),
            plain("https://a:1"),
            plain("unix:/a"),
            plain("#initially=[a]"),
        ] {
            let settings = frame(4, 0, &[]);
            let data = frame(0, 1, b"http://");
            let next = frame(HEADERS, 4, &[0x83, 0x86, 0xbf, 0x44, 2, b'/', b'b']);
            let sent = [
                PREFACE,
                &settings,
                &frame(HEADERS, 4, &request(&invalid)),
                &data,
                &next,
            ]
            .concat();
            let repaired = frame(HEADERS, 4, &request(PLACEHOLDER));
            let expected = [PREFACE, &settings, &repaired, &data, &next].concat();
            for piece in [1, 7, 1000] {
                assert_eq!(
                    received(&sent, piece).await,
                    expected,
                    "{invalid:x?} in pieces of {piece}"
                );
            }
        }
    }

    #[test]
    async fn authority_is_found_after_padding_and_priority() {
        let fields = request(&plain("http://a:1"));
        let repaired = request(PLACEHOLDER);
        for (flags, before, behind) in [(PADDED, &[2][..], &[0, 0][..]), (PRIORITY, &[0, 0, 0, 0, 7], &[])] {
            let payload = |fields: &[u8]| [before, fields, behind].concat();
            let sent = [PREFACE, &frame(HEADERS, flags, &payload(&fields))].concat();
            let expected = [PREFACE, &frame(HEADERS, flags, &payload(&repaired))].concat();
            assert_eq!(received(&sent, 1000).await, expected);
        }
    }

    #[test]
    async fn valid_and_unknown_input_passes_unchanged() {
        let valid = frame(HEADERS, 4, &request(&plain("127.0.0.1:2379")));
        let later = frame(HEADERS, 4, &request(&plain("http://a:1")));
        let long = [&[0xff, 0xff, 0xff, HEADERS, 0, 0, 0, 0, 1][..], b"http://"].concat();
        for sent in [
            b"GET /health HTTP/1.1\r\n\r\n".to_vec(),
            b"PRI * HTTP/1.0".to_vec(),
            PREFACE[..10].to_vec(),
            [PREFACE, &valid, &later].concat(),
            [PREFACE, &long].concat(),
            // A string that is longer than its frame, and an unterminated integer.
            [PREFACE, &frame(HEADERS, 4, &[0x41, 0x20, b'h'])].concat(),
            [PREFACE, &frame(HEADERS, 4, &[0xff; 20])].concat(),
            [PREFACE, &valid[..12]].concat(),
        ] {
            for piece in [1, 1000] {
                assert_eq!(received(&sent, piece).await, sent);
            }
        }
    }

    #[test]
    fn placeholder_is_shorter_than_invalid_authorities() {
        for (plain, _, _) in INVALID_PREFIXES {
            assert!(PLACEHOLDER.len() - 1 <= plain.len());
        }
    }

    #[test]
    fn damaged_frames_give_same_output_for_any_chunk_size() {
        let request = frame(HEADERS, 4, &request(&plain("http://a:1")));
        let sample = [PREFACE, &frame(4, 0, &[]), &request, &frame(0, 1, b"data")].concat();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        pontoon_test::fuzz::fuzz(&[sample], |bytes| {
            let read = runtime.block_on(received(bytes, bytes.len().max(1)));
            assert_eq!(
                runtime.block_on(received(bytes, 7)),
                read,
                "the output must not depend on the chunk size"
            );
        });
    }
}
