//! The socket under a WebSocket. It charges the buffers for received messages, which keep the size of the
//! largest one, and reports the progress of writes.
//!
//! tungstenite allocates a frame's whole buffer when it reads the header, so it receives the header only once
//! that memory is granted.
//!
//! The copies that convert a message are made only once it is complete, so until then their memory is
//! promised. Otherwise the pool would grant it again, and uploads that end together would exceed the limit.

use std::io::{self, Cursor};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::future::BoxFuture;
use pontoon_proto::error::Error;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::OpCode;

use crate::admission::{Demand, Ticket, Transfer};
use crate::http::local_call::CONVERSION_COPIES;

/// Memory is acquired in growing steps, up to this size.
const MAX_STEP_BYTES: u64 = 64 << 10;

pub(super) struct MeteredSocket<'a, S> {
    socket: S,
    ticket: &'a Ticket,
    frames: FrameScanner,
    max_message_bytes: u64,
    covered: u64,
    /// A stream of requests keeps its buffers, so it must not exceed the pool in order to finish a message.
    is_stream: bool,
    /// Waits for the memory that `held` needs. Until then, further data stays in the kernel.
    wait: Option<BoxFuture<'a, Result<(), Error>>>,
    /// The latest read, if it had to wait.
    held: Bytes,
    /// Set while the client delays the rest of a large message.
    transfer: Option<Transfer>,
}

impl<'a, S> MeteredSocket<'a, S> {
    pub fn new(socket: S, ticket: &'a Ticket, is_stream: bool, max_message_bytes: usize) -> Self {
        MeteredSocket {
            socket,
            ticket,
            frames: FrameScanner::default(),
            max_message_bytes: max_message_bytes as u64,
            covered: Ticket::SMALL_BYTES,
            is_stream,
            wait: None,
            held: Bytes::new(),
            transfer: None,
        }
    }

    /// Whether the client has not sent all of its latest message.
    pub fn is_mid_message(&self) -> bool {
        self.frames.left > 0 || self.frames.fragments > 0
    }

    /// Acquires the memory for a message of `size` bytes, or begins to wait for it.
    fn reserve(&mut self, size: u64) {
        let is_step = !self.is_stream && self.covered > Ticket::SMALL_BYTES;
        let growth = (size - self.covered).max((self.covered / 4).min(MAX_STEP_BYTES));
        self.covered += growth;
        let demand = Demand::of(growth * CONVERSION_COPIES).arriving(true);
        if self.ticket.try_add(demand) {
            self.settle();
        } else if is_step {
            self.wait = Some(Box::pin(self.ticket.add_step(demand)));
        } else {
            self.wait = Some(Box::pin(self.ticket.add(demand)));
        }
    }

    fn settle(&self) {
        let received = self.covered.min(self.frames.size - self.frames.left);
        self.ticket
            .settle_except(self.covered * CONVERSION_COPIES - received);
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MeteredSocket<'_, S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.transfer = None;
        if self.held.is_empty() {
            let transfer = self.ticket.account().start_transfer();
            let before = buf.filled().len();
            if Pin::new(&mut self.socket).poll_read(cx, buf)?.is_pending() {
                let is_large = self.is_mid_message() && self.frames.size > Ticket::SMALL_BYTES;
                self.transfer = is_large.then_some(transfer);
                return Poll::Pending;
            }
            let data = &buf.filled()[before..];
            transfer.advance(data.len());
            self.frames.scan(data);
            let size = self.frames.size.min(self.max_message_bytes);
            if size > self.covered {
                self.reserve(size);
            }
            if self.wait.is_none() {
                return Poll::Ready(Ok(()));
            }
            self.held = Bytes::copy_from_slice(data);
            buf.set_filled(before);
        }
        if let Some(wait) = &mut self.wait {
            let granted = ready!(wait.as_mut().poll(cx));
            self.wait = None;
            granted.map_err(io::Error::other)?;
            self.settle();
        }
        let count = self.held.len().min(buf.remaining());
        buf.put_slice(&self.held.split_to(count));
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

/// Finds the size of the latest message from the frame headers in the received bytes.
#[derive(Default)]
struct FrameScanner {
    /// The start of an incomplete header.
    header: Vec<u8>,
    /// The payload of the current frame that has not arrived yet.
    left: u64,
    /// The payload of the frames of a message that is not finished. Pings may arrive between them.
    fragments: u64,
    /// The payload of the current frame and of the earlier fragments.
    size: u64,
}

impl FrameScanner {
    fn scan(&mut self, mut data: &[u8]) {
        loop {
            let payload = self.left.min(data.len() as u64);
            self.left -= payload;
            let Some((byte, rest)) = data[payload as usize..].split_first() else {
                return;
            };
            data = rest;
            self.header.push(*byte);
            match FrameHeader::parse(&mut Cursor::new(&self.header)) {
                Ok(None) => continue,
                Ok(Some((header, length))) => self.start_frame(&header, length),
                // tungstenite closes the socket when it reads this header.
                Err(_) => {}
            }
            self.header.clear();
        }
    }

    fn start_frame(&mut self, header: &FrameHeader, length: u64) {
        self.left = length;
        self.size = self.fragments.saturating_add(length);
        if let OpCode::Data(_) = header.opcode {
            self.fragments = if header.is_final { 0 } else { self.size };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_includes_every_fragment_of_only_the_latest_message() {
        let frame = |first, len: u8| [&[first, 0x80 | len, 0, 0, 0, 0][..], &vec![0xff; len.into()]].concat();
        let (whole, first, next, ping) = (frame(0x81, 5), frame(0x01, 10), frame(0x00, 20), frame(0x89, 2));
        let last_header = [&[0x80, 0xff][..], &100_000_u64.to_be_bytes(), &[0; 4], b"abc"].concat();
        let data = [whole, ping.clone(), first, ping, next, last_header].concat();
        for size in 1..=data.len() {
            let mut frames = FrameScanner::default();
            data.chunks(size).for_each(|chunk| frames.scan(chunk));
            assert_eq!((frames.size, frames.left), (100_030, 99_997), "chunks of {size}");
        }
    }
}
