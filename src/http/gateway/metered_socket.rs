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

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::admission::{Demand, Resource, Ticket};
use crate::http::local_call::CONVERSION_COPIES;

pub(super) struct MeteredSocket<'a, S> {
    socket: S,
    ticket: &'a Ticket,
    /// The bytes since the last complete message. The receiver of messages resets it.
    received: &'a AtomicU64,
    covered: u64,
}

impl<'a, S> MeteredSocket<'a, S> {
    pub fn new(socket: S, ticket: &'a Ticket, received: &'a AtomicU64) -> Self {
        MeteredSocket {
            socket,
            ticket,
            received,
            covered: Ticket::SMALL_BYTES,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MeteredSocket<'_, S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buf))?;
        let count = (buf.filled().len() - before) as u64;
        let growth = (self.received.fetch_add(count, Relaxed) + count).saturating_sub(self.covered);
        self.covered += growth;
        if growth == 0 {
            return Poll::Ready(Ok(()));
        }
        let demand = Demand::of(growth * CONVERSION_COPIES).arriving(true);
        if !self.ticket.try_add(demand) {
            return Poll::Ready(Err(io::Error::other(
                self.ticket.account().refuse(Resource::Memory),
            )));
        }
        self.ticket.settle_except(self.covered * (CONVERSION_COPIES - 1));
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
