//! Finds the header blocks and bursts in the bytes that a client sends. This module has no I/O.

use super::frames::{CONTINUATION, END_HEADERS, FRAME_HEADER_LEN, HEADERS, PREFACE};

/// This keeps each poll of a connection short, and bounds the requests that have no memory yet.
const MAX_BURST_REQUESTS: u64 = 32;

/// What a connection has read since its requests last ran, or since a read had to wait.
#[derive(Default, Clone, Copy)]
pub(super) struct Burst {
    pub frames: u64,
    pub requests: u64,
}

impl Burst {
    pub fn is_full(self) -> bool {
        self.requests >= MAX_BURST_REQUESTS
    }
}

/// Follows the frames of a connection (RFC 9113 §4.1).
#[derive(Default)]
pub(super) struct Scanner {
    /// How much of the preface has matched.
    preface_len: usize,
    pub is_http1: bool,
    /// The start of a frame header that was split between two reads.
    header: Vec<u8>,
    /// The rest of the current frame's payload.
    pub left: usize,
    /// The payloads of the unfinished block's frames, except for its last one.
    pub block_bytes: u64,
    /// Whether another frame of the block must follow the current one.
    is_continued: bool,
    pub burst: Burst,
}

impl Scanner {
    /// Returns how many bytes it has scanned. It stops after the frame header that fills the burst.
    pub fn scan(&mut self, mut data: &[u8]) -> usize {
        let len = data.len();
        if self.preface_len < PREFACE.len() {
            let rest = &PREFACE[self.preface_len..];
            let count = rest.len().min(data.len());
            self.is_http1 |= rest[..count] != data[..count];
            self.preface_len += count;
            data = &data[count..];
        }
        if self.is_http1 {
            return len;
        }
        while let Some(rest) = data.get(self.left..) {
            data = rest;
            self.left = 0;
            if !self.is_continued {
                self.block_bytes = 0;
            }
            let Some([high, middle, low, kind, flags, ..]) = self.next_header(&mut data) else {
                return len;
            };
            self.burst.frames += 1;
            self.burst.requests += u64::from(kind == HEADERS);
            self.left = u32::from_be_bytes([0, high, middle, low]) as usize;
            self.is_continued = matches!(kind, HEADERS | CONTINUATION) && flags & END_HEADERS == 0;
            if self.is_continued {
                self.block_bytes += self.left as u64;
            }
            if self.burst.is_full() {
                return len - data.len();
            }
        }
        self.left -= data.len();
        len
    }

    fn next_header(&mut self, data: &mut &[u8]) -> Option<[u8; FRAME_HEADER_LEN]> {
        let (part, rest) = data.split_at(data.len().min(FRAME_HEADER_LEN - self.header.len()));
        *data = rest;
        if let Ok(whole) = part.try_into() {
            return Some(whole);
        }
        self.header.extend_from_slice(part);
        let whole = *self.header.first_chunk()?;
        self.header.clear();
        Some(whole)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, length: u8) -> Vec<u8> {
        [
            vec![0, 0, length, kind, flags, 0, 0, 0, 1],
            vec![HEADERS; length.into()],
        ]
        .concat()
    }

    #[test]
    fn block_counts_until_its_last_byte_however_it_is_split() {
        let frames = [
            PREFACE.to_vec(),
            frame(HEADERS, END_HEADERS, 50),
            frame(0, 0, 0),
            frame(HEADERS, 0, 20),
            frame(CONTINUATION, 0, 30),
            frame(CONTINUATION, END_HEADERS, 5),
        ]
        .concat();
        let (most, last) = frames.split_at(frames.len() - 1);
        for size in 1..=most.len() {
            let mut scanner = Scanner::default();
            assert!(most.chunks(size).all(|read| scanner.scan(read) == read.len()));
            assert_eq!(scanner.block_bytes, 50);
            scanner.scan(last);
            assert_eq!(scanner.block_bytes, 0);
        }
    }

    #[test]
    fn scan_stops_at_each_request_that_fills_the_burst() {
        let request = [frame(HEADERS, END_HEADERS, 20), frame(0, 0, 5)].concat();
        let frames = [PREFACE.to_vec(), request.repeat(70)].concat();
        let expected = [31, 63].map(|earlier| PREFACE.len() + earlier * request.len() + FRAME_HEADER_LEN);
        for size in 1..=frames.len() {
            let (mut scanner, mut scanned, mut stops) = (Scanner::default(), 0, Vec::new());
            while scanned < frames.len() {
                scanned += scanner.scan(&frames[scanned..frames.len().min(scanned + size)]);
                if scanner.burst.is_full() {
                    stops.push(scanned);
                    scanner.burst = Burst::default();
                }
            }
            assert_eq!(stops, expected, "reads of {size} bytes");
        }
    }

    #[test]
    fn http1_is_not_scanned() {
        let request = [vec![b'P'; PREFACE.len()], frame(HEADERS, 0, 20)].concat();
        let mut scanner = Scanner::default();
        assert_eq!((scanner.scan(&request), scanner.block_bytes), (request.len(), 0));
    }
}
