//! Counts a connection's bytes, and pauses reading until it has paid for the buffers that its earlier reads filled.
//!
//! h2 buffers a header block that spans several frames until its last frame. A client that stops in the middle
//! holds that memory like any other stalled sender, and can be evicted for it.
//!
//! Two buffers never shrink, so a connection pays for them until it closes. h2 queues all frames of a burst
//! before any request reads one, and hyper grows the read buffer of HTTP/1 for a long head or body.

use std::io;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use super::authority::{FRAME_HEADER_LEN, HEADERS, PREFACE};
use crate::admission::{Account, MAX_MEMORY_WAIT, Need, Permit, Transfer};

const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 0x4;
/// The memory for each byte of a block: a buffer that grows by doubling, and the decoded fields.
const EXPANSION: u64 = 4;
/// The queue of h2 for each frame of a burst: a slot, and another in case a new stream misses one turn.
const FRAME_BYTES: u64 = 512;
/// Bursts are charged in multiples of this many frames. The connection itself covers a smaller one.
const FRAME_STEP: u64 = 32;
/// hyper's initial read buffer holds an HTTP/1 request of this size.
const SMALL_HTTP1_BYTES: usize = 8 << 10;
/// What the buffers of an HTTP/1 connection grow by for a larger request.
const HTTP1_BUFFER_BYTES: u64 = 80 << 10;
/// While memory is short, a read ends this far after the current frame, so that it starts only a few more.
const SHORT_READ_BYTES: usize = 1 << 10;
const PAUSE_RETRY: Duration = Duration::from_millis(20);

pub(super) struct Meter<S> {
    inner: S,
    account: Account,
    scanner: Scanner,
    /// Set while a header block is unfinished.
    block: Option<Transfer>,
    /// The bytes that an HTTP/1 client has sent since the last write to it.
    request_bytes: usize,
    /// The memory of that block, or of hyper's read buffer.
    buffer_bytes: u64,
    /// Covers `buffer_bytes`, and the unread requests of streams.
    buffers: Permit,
    /// Covers the largest burst.
    frames: Permit,
    /// Since when reading is paused, and the next attempt to pay.
    pause: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl<S> Meter<S> {
    /// Wraps `inner`, from which nothing may have been read yet.
    pub fn new(inner: S, account: Account) -> Self {
        Meter {
            inner,
            buffers: account.no_memory(),
            frames: account.no_memory(),
            account,
            scanner: Scanner::default(),
            block: None,
            request_bytes: 0,
            buffer_bytes: 0,
            pause: None,
        }
    }

    /// Is ready once the connection may read more.
    fn poll_paid(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let burst = self.scanner.burst / FRAME_STEP * FRAME_STEP * FRAME_BYTES;
        if !self.frames.try_grow_to(Need::Lasting, burst) {
            // End the burst, so that the requests consume its frames.
            self.scanner.burst = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let needed = self.buffer_bytes + self.account.unread().load(Relaxed);
        self.buffers.shrink_to(needed);
        // An HTTP/1 request may hold the memory of its body, which it can only free by reading on.
        if self.scanner.is_http1
            && self.pause.is_none()
            && needed > self.buffers.amount()
            && let Ok(buffer) = self.account.overdraw(needed - self.buffers.amount())
        {
            self.buffers.merge(buffer);
        }
        while !self.buffers.try_grow_to(Need::Request, needed) {
            let (since, retry) = self
                .pause
                .get_or_insert_with(|| (Instant::now(), Box::pin(sleep(PAUSE_RETRY))));
            if since.elapsed() > MAX_MEMORY_WAIT {
                self.account.evict("there is no memory for its unread requests");
                return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
            }
            ready!(retry.as_mut().poll(cx));
            retry.as_mut().reset(Instant::now() + PAUSE_RETRY);
        }
        self.pause = None;
        Poll::Ready(Ok(()))
    }

    fn record(&mut self, received: &[u8]) {
        self.account.record_received(received.len() as u64);
        let block_bytes = self.scanner.scan(received);
        if self.scanner.is_http1 {
            self.request_bytes = self.request_bytes.saturating_add(received.len());
            if self.request_bytes > SMALL_HTTP1_BYTES {
                self.buffer_bytes = HTTP1_BUFFER_BYTES;
            }
            return;
        }
        self.buffer_bytes = block_bytes * EXPANSION;
        if block_bytes == 0 {
            self.block = None;
        } else {
            let transfer = self.block.get_or_insert_with(|| self.account.start_transfer());
            transfer.advance(received.len());
        }
    }
}

/// Follows the frames of a connection (RFC 9113 §4.1).
#[derive(Default)]
struct Scanner {
    /// How much of the preface has matched.
    preface_len: usize,
    is_http1: bool,
    /// The start of a frame header that was split between two reads.
    header: Vec<u8>,
    /// The rest of the current frame's payload.
    left: usize,
    /// The payloads of the current block's frames, except for its last one.
    block_bytes: u64,
    /// Whether another frame of the block must follow the current one.
    is_continued: bool,
    /// The frames since the last read that had to wait.
    burst: u64,
}

impl Scanner {
    /// Returns the size of the block that is unfinished after `data`, or 0 if there is none.
    fn scan(&mut self, mut data: &[u8]) -> u64 {
        if self.preface_len < PREFACE.len() {
            let rest = &PREFACE[self.preface_len..];
            let count = rest.len().min(data.len());
            self.is_http1 |= rest[..count] != data[..count];
            self.preface_len += count;
            data = &data[count..];
        }
        if self.is_http1 {
            return 0;
        }
        while let Some(rest) = data.get(self.left..) {
            data = rest;
            self.left = 0;
            if !self.is_continued {
                self.block_bytes = 0;
            }
            let Some([high, middle, low, kind, flags, ..]) = self.next_header(&mut data) else {
                return self.block_bytes;
            };
            self.burst += 1;
            self.left = u32::from_be_bytes([0, high, middle, low]) as usize;
            self.is_continued = matches!(kind, HEADERS | CONTINUATION) && flags & END_HEADERS == 0;
            if self.is_continued {
                self.block_bytes += self.left as u64;
            }
        }
        self.left -= data.len();
        self.block_bytes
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

impl<S: AsyncRead + Unpin> AsyncRead for Meter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_paid(cx))?;
        let before = buf.filled().len();
        let polled = if self.account.is_memory_short() && !self.scanner.is_http1 {
            let len = buf.remaining().min(self.scanner.left + SHORT_READ_BYTES);
            let mut part = ReadBuf::new(buf.initialize_unfilled_to(len));
            let polled = Pin::new(&mut self.inner).poll_read(cx, &mut part);
            let count = part.filled().len();
            buf.advance(count);
            polled
        } else {
            Pin::new(&mut self.inner).poll_read(cx, buf)
        };
        if polled?.is_pending() {
            self.scanner.burst = 0;
            return Poll::Pending;
        }
        self.record(&buf.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Meter<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let count = ready!(Pin::new(&mut self.inner).poll_write(cx, buf))?;
        self.request_bytes = 0;
        self.account.tally().sent_bytes.add(count as u64);
        Poll::Ready(Ok(count))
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
            assert_eq!(most.chunks(size).fold(0, |_, read| scanner.scan(read)), 50);
            assert_eq!(scanner.scan(last), 0);
        }
    }

    #[test]
    fn http1_is_not_scanned() {
        let request = [vec![b'P'; PREFACE.len()], frame(HEADERS, 0, 20)].concat();
        assert_eq!(Scanner::default().scan(&request), 0);
    }
}
