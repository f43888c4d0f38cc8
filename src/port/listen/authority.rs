//! Removes the `:authority` from requests in which it is not a host and a port. This module has no I/O.
//!
//! Many gRPC clients send their whole target in this field. gRPC's C library sends a list of addresses or the
//! path of a socket file, and older versions of etcd's client send a URL. etcd ignores the field, but h2
//! would reset the stream (RFC 9113 §8.3.1). [`AuthorityRewriter`] therefore removes every authority that h2
//! cannot parse ([`hpack`](super::hpack)). The request then names no host, so it matches no name in
//! `--host-whitelist`, and no web page's origin.
//!
//! A proxy can send the requests of different clients over one connection, so every request is inspected. The
//! bytes stay in the reader's buffer, unless a header block is incomplete or needs a change.

use bytes::BytesMut;

use super::frames::{Block, BlockError, FRAME_HEADER_LEN, FrameHeader, HEADERS, PREFACE};
use super::hpack::AuthorityFilter;

/// Follows the incoming bytes of a connection from its start.
#[derive(Default)]
pub(super) struct AuthorityRewriter {
    phase: Phase,
    filter: AuthorityFilter,
    /// An incomplete frame header or header block. The [meter](super::meter) charges the connection for it.
    incomplete: BytesMut,
    /// The bytes that follow the unchanged ones.
    output: BytesMut,
}

#[derive(Clone, Copy, PartialEq)]
enum Phase {
    /// This many bytes of the preface have arrived.
    Preface(usize),
    /// The next frame begins after this many bytes.
    Frames(usize),
    /// HTTP/1, or not HTTP at all.
    Http1,
    /// A block was malformed, which h2 reports to the client.
    Passthrough,
    /// A block was malformed, and h2 could resolve its references to the wrong fields.
    Failed,
}

impl Default for Phase {
    fn default() -> Phase {
        Phase::Preface(0)
    }
}

#[derive(Debug, PartialEq, thiserror::Error)]
#[error("malformed header block")]
pub(super) struct MalformedBlock;

impl AuthorityRewriter {
    pub fn is_http1(&self) -> bool {
        self.phase == Phase::Http1
    }

    /// Returns how many bytes at the start of `data` pass unchanged. The rest comes from
    /// [`take_output`](Self::take_output), which must have returned `None` before the next call.
    #[inline]
    pub fn inspect(&mut self, data: &[u8]) -> usize {
        let unchanged = if self.incomplete.is_empty() {
            self.pass_unchanged(data)
        } else {
            0
        };
        if unchanged < data.len() {
            self.incomplete.extend_from_slice(&data[unchanged..]);
            self.rewrite();
        }
        unchanged
    }

    /// Returns at most `limit` bytes, or `None` if more input is needed.
    #[inline]
    pub fn take_output(&mut self, limit: usize) -> Result<Option<BytesMut>, MalformedBlock> {
        match self.output.len() {
            0 if self.phase == Phase::Failed => Err(MalformedBlock),
            0 => Ok(None),
            // This also frees the buffer.
            len if len <= limit => Ok(Some(std::mem::take(&mut self.output))),
            _ => Ok(Some(self.output.split_to(limit))),
        }
    }

    /// Follows `data` up to the first frame that is not ready as it is. Returns the number of bytes before
    /// it.
    fn pass_unchanged(&mut self, data: &[u8]) -> usize {
        let mut at = match self.phase {
            Phase::Frames(left) => left,
            Phase::Preface(seen) => {
                let rest = &PREFACE[seen..];
                if !data.starts_with(rest) {
                    self.phase = if rest.starts_with(data) {
                        Phase::Preface(seen + data.len())
                    } else {
                        Phase::Http1
                    };
                    return data.len();
                }
                rest.len()
            }
            Phase::Http1 | Phase::Passthrough => return data.len(),
            Phase::Failed => return 0,
        };
        while let Some(frame) = data.get(at..).and_then(FrameHeader::read) {
            let payload = at + FRAME_HEADER_LEN..at + FRAME_HEADER_LEN + frame.length;
            if frame.kind == HEADERS {
                let fields = data.get(payload.clone()).filter(|_| frame.is_plain_block());
                if !fields.is_some_and(|fields| self.filter.try_pass(fields)) {
                    break;
                }
            }
            at = payload.end;
        }
        self.phase = Phase::Frames(at.saturating_sub(data.len()));
        at.min(data.len())
    }

    /// Moves all complete frames to the output.
    #[cold]
    fn rewrite(&mut self) {
        let input = std::mem::take(&mut self.incomplete);
        let mut rest = &input[..];
        while self.phase != Phase::Failed {
            let (unchanged, after) = rest.split_at(self.pass_unchanged(rest));
            self.output.extend_from_slice(unchanged);
            rest = after;
            match self.rewrite_block(rest) {
                Ok(len) => rest = &rest[len..],
                Err(BlockError::Incomplete) => break,
                Err(BlockError::Malformed) if self.filter.has_removed_entries() => self.phase = Phase::Failed,
                Err(BlockError::Malformed) => self.phase = Phase::Passthrough,
            }
        }
        // The connection must not keep the allocation of a large block, for which it no longer pays.
        self.incomplete = if rest.len() < input.len() {
            BytesMut::from(rest)
        } else {
            input
        };
    }

    /// Writes the header block at the start of `input`, and returns its size there.
    fn rewrite_block(&mut self, input: &[u8]) -> Result<usize, BlockError> {
        let mut block = Block::read(input)?;
        block.fields = self.filter.filter(&block.fields).ok_or(BlockError::Malformed)?;
        let len = block.received_len;
        block.write(&mut self.output);
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use super::super::frames::*;
    use super::*;

    const LIST: &str = "a:1,b:2";
    /// What remains of a `request` with an invalid authority.
    const REPAIRED: &[u8] = b"\x83\x86\x44\x02/a";

    /// Builds a frame, including its header.
    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    fn headers(block: &[u8]) -> Vec<u8> {
        frame(HEADERS, END_HEADERS, block)
    }

    /// Builds a header block: POST, http, the authority as a literal with indexing, and a path.
    fn request(authority: &str) -> Vec<u8> {
        let start = [0x83, 0x86, 0x41, authority.len() as u8];
        [&start, authority.as_bytes(), b"\x44\x02/a"].concat()
    }

    /// Returns the output if `sent` arrives in pieces of `piece` bytes, and whether there was no error.
    fn received(sent: &[u8], piece: usize) -> (Vec<u8>, bool) {
        let mut rewriter = AuthorityRewriter::default();
        let mut received = Vec::new();
        for data in sent.chunks(piece) {
            received.extend(&data[..rewriter.inspect(data)]);
            while let Some(output) = rewriter.take_output(piece).transpose() {
                match output {
                    Ok(output) => received.extend(output),
                    Err(MalformedBlock) => return (received, false),
                }
            }
        }
        (received, true)
    }

    fn assert_rewritten(sent: &[Vec<u8>], expected: &[Vec<u8>]) {
        let sent = [PREFACE, &sent.concat()].concat();
        let expected = ([PREFACE, &expected.concat()].concat(), true);
        for piece in [1, 7, 100_000] {
            assert_eq!(received(&sent, piece), expected, "pieces of {piece}");
        }
    }

    #[test]
    fn invalid_authority_is_removed_from_every_request() {
        for invalid in [LIST, "", "http://a:1", "unix:/a", "#initially=[a]", "run%2Fa"] {
            let settings = frame(4, 0, &[]);
            let data = frame(0, 1, &headers(&request(invalid)).repeat(400));
            let valid = headers(&request("a:1"));
            let sent = [
                settings.clone(),
                valid.clone(),
                headers(&request(invalid)),
                data.clone(),
                headers(b"\x83\x86\xbf\xbe"),
                valid.clone(),
                headers(&request(invalid)),
            ];
            let expected = [
                settings,
                valid.clone(),
                headers(REPAIRED),
                data,
                headers(b"\x83\x86\xbe"),
                valid,
                headers(REPAIRED),
            ];
            assert_rewritten(&sent, &expected);
        }
    }

    #[test]
    fn authority_is_found_after_padding_and_priority() {
        let priority = [0, 0, 0, 0, 7];
        let payload = [&[2][..], &priority, &request(LIST), &[0, 0]].concat();
        let sent = frame(HEADERS, END_HEADERS | PADDED | PRIORITY, &payload);
        let expected = frame(HEADERS, END_HEADERS | PRIORITY, &[&priority, REPAIRED].concat());
        assert_rewritten(&[sent], &[expected]);
    }

    #[test]
    fn block_may_be_split_at_any_byte() {
        let block = request(LIST);
        for at in 0..=block.len() {
            let sent = [
                frame(HEADERS, 1, &block[..at]),
                frame(CONTINUATION, END_HEADERS, &block[at..]),
            ];
            assert_rewritten(&sent, &[frame(HEADERS, END_HEADERS | 1, REPAIRED)]);
        }
    }

    #[test]
    fn large_block_is_forwarded_in_several_frames() {
        let frames = |start: &[u8]| {
            let block = [start, &b"\x00\x01a\x01b".repeat(4000)].concat();
            let (first, second) = block.split_at(MAX_FRAME_LEN);
            [frame(HEADERS, 1, first), frame(CONTINUATION, END_HEADERS, second)]
        };
        assert_rewritten(&frames(&request(LIST)), &frames(REPAIRED));
    }

    fn malformed_blocks() -> [Vec<u8>; 6] {
        let unfinished = frame(HEADERS, 0, &request(LIST));
        [
            vec![0xff, 0xff, 0xff, HEADERS, 0, 0, 0, 0, 1],
            headers(&[0x41, 0x20, b'h']),
            frame(HEADERS, END_HEADERS | PADDED, &[1]),
            frame(HEADERS, END_HEADERS | PRIORITY, &[0; 4]),
            [unfinished.clone(), frame(0, END_HEADERS, &[])].concat(),
            [unfinished, frame(CONTINUATION, 0, &[]).repeat(MAX_BLOCK_FRAMES)].concat(),
        ]
    }

    #[test]
    fn valid_and_unknown_input_passes_unchanged() {
        let valid = headers(&request("127.0.0.1:2379"));
        let others = [
            b"GET /health HTTP/1.1\r\n\r\n".to_vec(),
            b"PRI * HTTP/1.0".to_vec(),
            PREFACE[..10].to_vec(),
            [PREFACE, &valid, &headers(b"\x83\x86\xbf\xbe")].concat(),
        ];
        let malformed = malformed_blocks().map(|block| [PREFACE, &block].concat());
        for sent in others.into_iter().chain(malformed) {
            for piece in [1, 1000] {
                assert_eq!(received(&sent, piece), (sent.clone(), true));
            }
        }
    }

    #[test]
    fn malformed_block_after_a_repair_fails_the_connection() {
        for block in malformed_blocks() {
            let sent = [PREFACE, &headers(&request(LIST)), &block].concat();
            let expected = [PREFACE, &headers(REPAIRED)].concat();
            assert_eq!(received(&sent, 1000), (expected, false));
        }
    }
}
