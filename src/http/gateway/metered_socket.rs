//! The socket under a WebSocket. It charges the buffers for received messages, which keep the size of the
//! largest one, and reports the progress of writes.
//!
//! The copies that convert a message are made only once it is complete, so until then their memory is
//! promised. Otherwise the pool would grant it again, and uploads that end together would exceed the limit.

use std::io;
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use pontoon_proto::error::Error;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::admission::{Demand, Ticket, Transfer};
use crate::http::local_call::CONVERSION_COPIES;

/// Memory is acquired in growing steps, up to this size.
const MAX_STEP_BYTES: u64 = 64 << 10;

pub(super) struct MeteredSocket<'a, S> {
    socket: S,
    ticket: &'a Ticket,
    /// The bytes since the last complete message. The receiver of messages resets it.
    received: &'a AtomicU64,
    covered: u64,
    /// A stream of requests keeps its buffers, so it must not exceed the pool in order to finish a message.
    is_stream: bool,
    /// Waits for the memory of the next read. Until then, the data stays in the kernel.
    wait: Option<BoxFuture<'a, Result<(), Error>>>,
    /// Set while the client delays the rest of a large message.
    transfer: Option<Transfer>,
}

impl<'a, S> MeteredSocket<'a, S> {
    pub fn new(socket: S, ticket: &'a Ticket, received: &'a AtomicU64, is_stream: bool) -> Self {
        MeteredSocket {
            socket,
            ticket,
            received,
            covered: Ticket::SMALL_BYTES,
            is_stream,
            wait: None,
            transfer: None,
        }
    }

    /// Acquires the memory for a message of `size` bytes, or begins to wait for it.
    fn cover(&mut self, size: u64) {
        let growth = (size - self.covered).max((self.covered / 4).min(MAX_STEP_BYTES));
        self.covered += growth;
        let demand = Demand::of(growth * CONVERSION_COPIES).arriving(true);
        if self.ticket.try_add(demand) {
            self.settle();
        } else if self.is_stream {
            self.wait = Some(Box::pin(self.ticket.add(demand)));
        } else {
            self.wait = Some(Box::pin(self.ticket.add_step(demand)));
        }
    }

    fn settle(&self) {
        let promised = self.covered * CONVERSION_COPIES - self.received.load(Relaxed);
        self.ticket.settle_except(promised);
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MeteredSocket<'_, S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let received = self.received.load(Relaxed);
        let is_large = received > Ticket::SMALL_BYTES;
        let size = received + buf.remaining() as u64;
        self.transfer = None;
        // The memory comes before the data, so a complete message is never refused.
        if is_large && size > self.covered && self.wait.is_none() {
            self.cover(size);
        }
        if let Some(wait) = &mut self.wait {
            let granted = ready!(wait.as_mut().poll(cx));
            self.wait = None;
            granted.map_err(io::Error::other)?;
            self.settle();
        }
        let transfer = self.ticket.account().start_transfer();
        let before = buf.filled().len();
        if Pin::new(&mut self.socket).poll_read(cx, buf)?.is_pending() {
            self.transfer = is_large.then_some(transfer);
            return Poll::Pending;
        }
        let count = buf.filled().len() - before;
        transfer.advance(count);
        self.received.fetch_add(count as u64, Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for MeteredSocket<'_, S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let count = ready!(Pin::new(&mut self.socket).poll_write(cx, data))?;
        self.ticket.account().start_transfer().advance(count);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
