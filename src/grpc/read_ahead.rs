//! Moves the unread requests of an HTTP/2 stream into a buffer that their client pays for.
//!
//! A service stops reading a stream while it waits for memory, or for the client to read its responses. h2 would
//! then hold the requests, at about 250 bytes for each frame and megabytes for each connection, without a permit.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use http_body::{Body, Frame};
use hyper::body::Incoming;
use parking_lot::Mutex;
use pontoon_transport::connection_task::spawn_inline;

use crate::admission::{Account, Ticket};

/// Beyond this, flow control pauses the client.
pub const MAX_BUFFERED_BYTES: usize = 4 << 20;
/// The service copies each piece into a buffer of its own, which the ticket covers up to this size.
const PIECE_BYTES: usize = Ticket::SMALL_BYTES as usize;

/// Whether requests for this path are a stream of messages.
#[inline]
pub(super) fn is_request_stream(path: &str) -> bool {
    [
        "/Watch",
        "/watch",
        "/LeaseKeepAlive",
        "/keepalive",
        "/Follow",
        "/follow",
        "/ServerReflectionInfo",
    ]
    .into_iter()
    .any(|method| path.ends_with(method))
}

pub(super) struct ReadAhead(Arc<Mutex<Buffer>>);

/// Fills the buffer. It is dropped with its connection, which ends the stream for a consumer in another task.
struct Producer(Arc<Mutex<Buffer>>);

struct Buffer {
    /// `None` once it has ended, or is no longer wanted.
    body: Option<Incoming>,
    error: Option<hyper::Error>,
    data: Pieces,
    account: Account,
    /// This buffer's part of [`Account::unread`].
    charged: u64,
    producer: Waker,
    consumer: Waker,
}

impl ReadAhead {
    /// Reads `body` in its connection's task. While the client has no memory for that, the connection is paused.
    pub fn start(body: Incoming, account: Account) -> ReadAhead {
        let buffer = Arc::new(Mutex::new(Buffer {
            body: Some(body),
            error: None,
            data: Pieces::default(),
            account,
            charged: 0,
            producer: Waker::noop().clone(),
            consumer: Waker::noop().clone(),
        }));
        let producer = Producer(buffer.clone());
        spawn_inline(poll_fn(move |cx| producer.poll_fill(cx)));
        ReadAhead(buffer)
    }

    pub fn poll_frame(&self, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let mut buffer = self.0.lock();
        if buffer.data.len >= MAX_BUFFERED_BYTES {
            buffer.producer.wake_by_ref();
        }
        let Some(piece) = buffer.data.pop() else {
            if buffer.body.is_none() {
                return Poll::Ready(buffer.error.take().map(Err));
            }
            buffer.consumer.clone_from(cx.waker());
            return Poll::Pending;
        };
        buffer.charge();
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        let mut buffer = self.0.lock();
        buffer.body = None;
        buffer.data = Pieces::default();
        buffer.charge();
        buffer.producer.wake_by_ref();
    }
}

impl Producer {
    fn poll_fill(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.0.lock().poll_fill(cx)
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        let mut buffer = self.0.lock();
        buffer.body = None;
        buffer.consumer.wake_by_ref();
    }
}

impl Buffer {
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.producer.clone_from(cx.waker());
        while let Some(body) = &mut self.body {
            if self.data.len >= MAX_BUFFERED_BYTES {
                return Poll::Pending;
            }
            match ready!(Pin::new(body).poll_frame(cx)) {
                Some(Ok(frame)) => self.data.push(&frame.into_data().unwrap_or_default()),
                end => {
                    self.error = end.and_then(Result::err);
                    self.body = None;
                }
            }
            self.consumer.wake_by_ref();
            self.charge();
        }
        Poll::Ready(())
    }

    fn charge(&mut self) {
        let bytes = (self.data.len / PIECE_BYTES * PIECE_BYTES) as u64;
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.charged, bytes));
        self.account.unread().fetch_add(change, Relaxed);
    }
}

/// A queue of bytes that grows in small steps. One that doubled would allocate megabytes before they are charged, and
/// the connections of a flood would all do so at once.
#[derive(Default)]
struct Pieces {
    /// All but the last are full.
    queue: VecDeque<Vec<u8>>,
    len: usize,
}

impl Pieces {
    fn push(&mut self, mut data: &[u8]) {
        self.len += data.len();
        if let Some(last) = self.queue.back_mut() {
            let (part, rest) = data.split_at(data.len().min(PIECE_BYTES - last.len()));
            if !part.is_empty() {
                last.reserve_exact(PIECE_BYTES - last.len());
                last.extend_from_slice(part);
            }
            data = rest;
        }
        self.queue.extend(data.chunks(PIECE_BYTES).map(<[u8]>::to_vec));
    }

    fn pop(&mut self) -> Option<Bytes> {
        let piece = self.queue.pop_front()?;
        self.len -= piece.len();
        if self.queue.is_empty() {
            self.queue.shrink_to_fit();
        }
        Some(piece.into())
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::pb;

    use super::*;

    #[test]
    fn pieces_keep_their_order_and_waste_no_memory() {
        let data = Vec::from_iter((0..=250).cycle().take(5 * PIECE_BYTES));
        for size in [1, 7, PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, data.len()] {
            let mut pieces = Pieces::default();
            data.chunks(size).for_each(|frame| pieces.push(frame));
            assert_eq!(pieces.queue.iter().map(Vec::capacity).sum::<usize>(), pieces.len);
            assert_eq!(Vec::from_iter(std::iter::from_fn(|| pieces.pop())).concat(), data);
            assert_eq!((pieces.len, pieces.queue.capacity()), (0, 0));
        }
    }

    #[test]
    fn every_client_streaming_method_is_read_ahead() {
        for service in pb::REFLECTION
            .services()
            .filter(|service| service.package_name() != "pontoon.peer")
        {
            for method in service.methods() {
                let path = pb::path(&method);
                assert_eq!(is_request_stream(&path), method.is_client_streaming(), "{path}");
            }
        }
    }
}
