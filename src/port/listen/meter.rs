//! Counts a connection's bytes, and pauses reading until it has paid for the buffers that its earlier reads filled.
//!
//! h2 buffers a header block that spans several frames until its last frame. A client that stops in the middle
//! holds that memory like any other stalled sender, and can be evicted for it.
//!
//! h2 reads for as long as there is data, and a request takes a hundred times the size of its frames. So reading
//! also pauses after a few new requests, until they have run and have acquired their own memory.
//!
//! Some buffers never shrink, so a connection pays for them until it closes. h2 queues all frames and streams of a
//! burst before any request runs, and hyper grows the read buffer of HTTP/1 for a long head or body.
//!
//! h2 also grows its read buffer for a large frame, even if the request is refused. A thousand connections would
//! do that together after memory is exhausted, so they pay for it while memory is short.

use std::io;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::FutureExt;
use futures::channel::oneshot;
use pontoon_transport::connection_task::spawn_inline;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use super::protocol::CONNECTION_WINDOW_BYTES;
use super::scanner::{Burst, Scanner};
use crate::admission::{Account, Demand, MAX_MEMORY_WAIT, Need, Permit, Ticket, Transfer};
use crate::grpc::read_ahead::MAX_BUFFERED_BYTES;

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
/// h2's initial read buffer holds a frame of this size.
const SMALL_FRAME_BYTES: usize = 4 << 10;
/// What that buffer grows by for larger frames.
const FRAME_BUFFER_BYTES: u64 = 32 << 10;
/// While memory is short, a read ends this far after the current frame, so that it starts only a few more.
const SHORT_READ_BYTES: usize = 1 << 10;
const PAUSE_RETRY: Duration = Duration::from_millis(20);

pub(super) struct Meter<S> {
    inner: S,
    account: Account,
    scanner: Scanner,
    /// The rest of a read that had too many requests for one burst.
    withheld: Bytes,
    /// Completes when the requests have run after a burst.
    burst_end: Option<oneshot::Receiver<()>>,
    /// Whether the last write had to wait. h2 writes until then, or until it has nothing left.
    is_write_blocked: bool,
    /// The memory of the requests that have begun since h2 last had nothing left to write, less what it has written.
    /// A response without a body, such as an error, stays in its queue after the request has released its memory.
    backlog_bytes: u64,
    /// What has arrived since a stream's read-ahead buffer may have filled up. h2 then holds the rest of its window.
    overflow_bytes: u64,
    /// Set while a header block is unfinished.
    block: Option<Transfer>,
    /// The bytes that an HTTP/1 client has sent since the last write to it.
    request_bytes: usize,
    /// The memory of that block, or of hyper's read buffer.
    buffer_bytes: u64,
    /// Covers `buffer_bytes`, the backlog, the overflow, and the unread requests of streams.
    buffers: Permit,
    /// Covers the largest burst.
    frames: Permit,
    frame_buffer: FrameBuffer,
    /// Since when reading is paused, and the next attempt to pay.
    pause: Option<(Instant, Pin<Box<Sleep>>)>,
}

/// The size of h2's read buffer.
enum FrameBuffer {
    Small,
    /// A large frame has begun.
    Growing,
    /// The permit may be from the reserve, so it is held only until the shortage ends.
    Large {
        _memory: Option<Permit>,
    },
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
            withheld: Bytes::new(),
            burst_end: None,
            is_write_blocked: false,
            backlog_bytes: 0,
            overflow_bytes: 0,
            block: None,
            request_bytes: 0,
            buffer_bytes: 0,
            frame_buffer: FrameBuffer::Small,
            pause: None,
        }
    }

    /// Ends a burst that is too large, so that the requests consume its frames. Is ready once they have.
    fn poll_burst(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let burst = self.scanner.burst;
        let bytes = burst.frames / FRAME_STEP * FRAME_STEP * FRAME_BYTES;
        if !self.frames.try_grow_to(Need::Lasting, bytes) || burst.is_full() {
            self.scanner.burst = Burst::default();
            self.account.record_burst();
            // One pending read would not end it, because hyper reads again after each request that it accepts.
            let (ended, burst_end) = oneshot::channel();
            spawn_inline(async move { drop(ended) });
            self.burst_end = Some(burst_end);
        }
        if let Some(burst_end) = &mut self.burst_end {
            let _ = ready!(burst_end.poll_unpin(cx));
            self.burst_end = None;
        }
        Poll::Ready(())
    }

    /// Is ready once the connection has paid for its buffers.
    fn poll_paid(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_write_blocked {
            self.backlog_bytes = 0;
        }
        let unread = self.account.unread().load(Relaxed);
        if unread < MAX_BUFFERED_BYTES as u64 {
            self.overflow_bytes = 0;
        }
        let needed = self.buffer_bytes + self.backlog_bytes + self.overflow_bytes + unread;
        self.buffers.shrink_to(needed);
        // An HTTP/1 request may hold the memory of its body, which it can only free by reading on.
        if self.scanner.is_http1
            && self.pause.is_none()
            && needed > self.buffers.amount()
            && let Ok(buffer) = self.account.overdraw(Demand::of(needed - self.buffers.amount()))
        {
            self.buffers.merge(buffer);
        }
        while !(self.try_pay_frame_buffer() && self.buffers.try_grow_to(Need::Request, needed)) {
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

    fn try_pay_frame_buffer(&mut self) -> bool {
        let memory = match self.frame_buffer {
            FrameBuffer::Small => return true,
            _ if !self.account.is_memory_short() => None,
            FrameBuffer::Large { .. } => return true,
            FrameBuffer::Growing => match self.account.try_overdraw(Demand::of(FRAME_BUFFER_BYTES)) {
                None => return false,
                permit => permit,
            },
        };
        self.frame_buffer = FrameBuffer::Large { _memory: memory };
        true
    }

    /// Returns how many of the bytes belong to the current burst.
    fn record(&mut self, data: &[u8]) -> usize {
        let earlier_requests = self.scanner.burst.requests;
        let received = &data[..self.scanner.scan(data)];
        self.account.record_received(received.len() as u64);
        self.backlog_bytes += (self.scanner.burst.requests - earlier_requests) * Ticket::BASE_BYTES;
        self.overflow_bytes =
            (self.overflow_bytes + received.len() as u64).min(CONNECTION_WINDOW_BYTES.into());
        if self.scanner.is_http1 {
            self.request_bytes = self.request_bytes.saturating_add(received.len());
            if self.request_bytes > SMALL_HTTP1_BYTES {
                self.buffer_bytes = HTTP1_BUFFER_BYTES;
            }
            return received.len();
        }
        if self.scanner.left > SMALL_FRAME_BYTES && matches!(self.frame_buffer, FrameBuffer::Small) {
            self.frame_buffer = FrameBuffer::Growing;
        }
        let block_bytes = self.scanner.block_bytes;
        self.buffer_bytes = block_bytes * EXPANSION;
        if block_bytes == 0 {
            self.block = None;
        } else {
            let transfer = self.block.get_or_insert_with(|| self.account.start_transfer());
            transfer.advance(received.len());
        }
        received.len()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Meter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_burst(cx));
        ready!(self.poll_paid(cx))?;
        if !self.withheld.is_empty() {
            let mut withheld = std::mem::take(&mut self.withheld);
            let count = self.record(&withheld[..withheld.len().min(buf.remaining())]);
            buf.put_slice(&withheld[..count]);
            withheld.advance(count);
            // An empty buffer would keep its allocation.
            if !withheld.is_empty() {
                self.withheld = withheld;
            }
            return Poll::Ready(Ok(()));
        }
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
            self.scanner.burst = Burst::default();
            return Poll::Pending;
        }
        let end = before + self.record(&buf.filled()[before..]);
        self.withheld = Bytes::copy_from_slice(&buf.filled()[end..]);
        buf.set_filled(end);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Meter<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.inner).poll_write(cx, buf);
        self.is_write_blocked = polled.is_pending();
        let count = ready!(polled)?;
        self.request_bytes = 0;
        self.backlog_bytes = self.backlog_bytes.saturating_sub(count as u64);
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
    use std::sync::Arc;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::timeout;

    use super::*;
    use crate::admission::{Admission, Resource};
    use crate::port::listen::frames::PREFACE;

    #[test(start_paused)]
    async fn only_a_large_frame_waits_for_its_buffer() {
        for (frame_len, waits) in [(1000_u16, false), (16_000, true)] {
            let admission = Arc::<Admission>::default();
            admission.pool(Resource::Memory).set_capacity(64 << 10);
            let all_shared = Account::open(&admission, "other").try_acquire(Resource::Memory, 56 << 10);
            let (mut client, server) = tokio::io::duplex(1 << 10);
            let mut meter = Meter::new(server, Account::open(&admission, "client"));
            let mut receive = async |bytes: &[u8]| {
                client.write_all(bytes).await.unwrap();
                let mut buffer = [0; 100];
                let read = timeout(Duration::from_secs(1), meter.read(&mut buffer)).await;
                read.is_ok_and(|count| count.unwrap() > 0)
            };

            let [high, low] = frame_len.to_be_bytes();
            let data_header = [0, high, low, 0, 0, 0, 0, 0, 1];
            assert!(receive(&[PREFACE, &data_header].concat()).await);
            assert_eq!(receive(b"payload").await, !waits);
            drop(all_shared.unwrap());
            assert!(receive(b"payload").await);
        }
    }
}
