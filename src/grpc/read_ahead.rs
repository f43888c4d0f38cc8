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

use bytes::{Buf, Bytes};
use http_body::{Body, Frame};
use hyper::body::Incoming;
use parking_lot::Mutex;
use pontoon_transport::connection_task::spawn_inline;

use crate::admission::{Account, Ticket};

/// Beyond this, flow control pauses the client.
const MAX_BUFFERED_BYTES: usize = 4 << 20;
/// The buffer may be half empty, and h2 holds one window more once it is full.
const COPIES: usize = 3;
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
    data: VecDeque<u8>,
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
            data: VecDeque::new(),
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
        let len = buffer.data.len();
        if len == 0 && buffer.body.is_none() {
            return Poll::Ready(buffer.error.take().map(Err));
        }
        if len == 0 {
            buffer.consumer.clone_from(cx.waker());
            return Poll::Pending;
        }
        if len >= MAX_BUFFERED_BYTES {
            buffer.producer.wake_by_ref();
        }
        let piece = buffer.data.copy_to_bytes(len.min(PIECE_BYTES));
        if buffer.data.is_empty() {
            buffer.data.shrink_to_fit();
        }
        buffer.charge();
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        let mut buffer = self.0.lock();
        buffer.body = None;
        buffer.data = VecDeque::new();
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
            if self.data.len() >= MAX_BUFFERED_BYTES {
                return Poll::Pending;
            }
            match ready!(Pin::new(body).poll_frame(cx)) {
                Some(Ok(frame)) => self.data.extend(&frame.into_data().unwrap_or_default()[..]),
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
        let bytes = (self.data.len() / PIECE_BYTES * PIECE_BYTES * COPIES) as u64;
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.charged, bytes));
        self.account.unread().fetch_add(change, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::pb;

    use super::*;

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
