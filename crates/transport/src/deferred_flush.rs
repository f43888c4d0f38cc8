//! Flushes a connection once per wake-up of its task.
//!
//! h2 flushes after every large frame, so a 300 KiB response would take nineteen system calls, each of which
//! wakes the receiver. This wrapper defers h2's flushes. The task that drives the connection calls
//! [`FlushHandle::flush`] at the end of each poll, once h2 has written everything that is ready.
//!
//! The wrapper also limits how much a connection writes per turn, as the task shares its thread with other
//! connections. Writes over the limit wait until the next [`FlushHandle::flush`]. Reads have a limit too, so
//! that requests consume their frames before h2 reaches its limit on unread ones.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::coalescing_writer::CoalescingWriter;

/// The buffer limit, in bytes.
const MAX_HELD: usize = 64 << 10;
/// The number of bytes that a connection may write in one turn, which takes about 0.1 ms. The last write may
/// exceed the limit.
const TURN_BYTES: usize = 128 << 10;
/// The number of bytes that a connection may read in one turn. That is about 4,000 lease renewals, and the
/// reader of a new stream can miss one turn, so h2 needs a connection window of more than 4 MiB. The last
/// read may exceed the limit.
const TURN_READ_BYTES: usize = 64 << 10;

struct Inner<S> {
    stream: CoalescingWriter<S>,
    /// The error of a deferred write.
    failed: Option<ErrorKind>,
    /// Bytes written since the last flush.
    written: usize,
    /// Bytes read since the last flush.
    read: usize,
    /// When bytes were last read.
    read_at: Instant,
    /// Whether a [`FlushHandle`] flushes the stream. False after an upgrade to another protocol.
    is_driven: bool,
    /// The writer that is waiting for the socket to drain. A socket keeps only the waker of its last write,
    /// so a flush must use this waker instead of its own. Otherwise a writer that the task does not poll
    /// directly, as on the client side, would never be woken.
    blocked_writer: Option<Waker>,
}

impl<S> Inner<S> {
    fn check(&self) -> io::Result<()> {
        self.failed.map_or(Ok(()), |kind| Err(kind.into()))
    }

    /// Records whether the writer's last operation on the socket is pending.
    fn track_writer<T>(&mut self, cx: &Context<'_>, polled: Poll<T>) -> Poll<T> {
        self.blocked_writer = polled.is_pending().then(|| cx.waker().clone());
        polled
    }
}

/// The stream that h2 writes to. It ignores flushes.
pub struct DeferredFlushStream<S>(Arc<Mutex<Inner<S>>>);

/// The handle with which the connection's task flushes the stream.
pub struct FlushHandle<S>(Arc<Mutex<Inner<S>>>);

/// Splits a stream into the part for h2 and the handle to flush it.
pub fn defer_flushes<S>(stream: S) -> (DeferredFlushStream<S>, FlushHandle<S>) {
    let inner = Arc::new(Mutex::new(Inner {
        stream: CoalescingWriter::with_capacity(MAX_HELD, stream),
        failed: None,
        written: 0,
        read: 0,
        read_at: Instant::now(),
        is_driven: true,
        blocked_writer: None,
    }));
    (DeferredFlushStream(inner.clone()), FlushHandle(inner))
}

fn lock<S>(inner: &Mutex<Inner<S>>) -> MutexGuard<'_, Inner<S>> {
    inner.lock()
}

impl<S: AsyncWrite + Unpin> FlushHandle<S> {
    /// Writes the buffered data. If the socket is full, the task is woken later to write the rest.
    pub fn flush(&self, cx: &mut Context<'_>) {
        let mut inner = lock(&self.0);
        let inner = &mut *inner;
        inner.written = 0;
        inner.read = 0;
        let cx = &mut Context::from_waker(inner.blocked_writer.as_ref().unwrap_or(cx.waker()));
        if inner.failed.is_none()
            && let Poll::Ready(Err(error)) = Pin::new(&mut inner.stream).poll_flush(cx)
        {
            inner.failed = Some(error.kind());
            // Poll h2 again, so that it sees the error.
            cx.waker().wake_by_ref();
        }
    }

    /// Whether the connection has reached its read or write limit and should yield to other connections.
    pub fn is_turn_over(&self) -> bool {
        let inner = lock(&self.0);
        inner.written >= TURN_BYTES || inner.read >= TURN_READ_BYTES
    }
}

impl<S> FlushHandle<S> {
    /// A function that returns when the stream last received bytes.
    pub fn last_read(&self) -> impl Fn() -> Instant + use<S> {
        let inner = self.0.clone();
        move || lock(&inner).read_at
    }
}

impl<S> Drop for FlushHandle<S> {
    fn drop(&mut self) {
        lock(&self.0).is_driven = false;
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for DeferredFlushStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let mut inner = lock(&self.0);
        inner.check()?;
        if inner.is_driven && inner.written >= TURN_BYTES {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let written = Pin::new(&mut inner.stream).poll_write(cx, data);
        if let Poll::Ready(Ok(count)) = written {
            inner.written += count;
        }
        inner.track_writer(cx, written)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = lock(&self.0);
        inner.check()?;
        if inner.is_driven {
            Poll::Ready(Ok(()))
        } else {
            Pin::new(&mut inner.stream).poll_flush(cx)
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = lock(&self.0);
        inner.check()?;
        let shut_down = Pin::new(&mut inner.stream).poll_shutdown(cx);
        inner.track_writer(cx, shut_down)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for DeferredFlushStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut inner = lock(&self.0);
        inner.check()?;
        if inner.is_driven && inner.read >= TURN_READ_BYTES {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buf.filled().len();
        let polled = Pin::new(&mut inner.stream).poll_read(cx, buf);
        if buf.filled().len() > before {
            inner.read = inner.read.saturating_add(buf.filled().len() - before);
            inner.read_at = Instant::now();
        }
        polled
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    async fn reads_over_the_limit_wait_for_the_next_turn() {
        use futures::FutureExt;
        let (mut stream, handle) = defer_flushes(tokio::io::join(tokio::io::repeat(7), tokio::io::sink()));
        stream.read_exact(&mut vec![0; TURN_READ_BYTES]).await.unwrap();
        assert!(stream.read_u8().now_or_never().is_none());
        assert!(handle.is_turn_over());
        handle.flush(&mut Context::from_waker(Waker::noop()));
        assert_eq!(stream.read_u8().await.unwrap(), 7);
    }

    #[test]
    async fn data_is_written_when_the_handle_flushes() {
        let (near, mut far) = tokio::io::duplex(4 * MAX_HELD);
        let (mut connection, handle) = defer_flushes(near);
        let mut read = vec![0; 2 * MAX_HELD];
        for part in [&b"one"[..], b"two"] {
            connection.write_all(part).await.unwrap();
            connection.flush().await.unwrap();
        }
        let nothing = far.read(&mut read);
        tokio::select! {
            biased;
            _ = nothing => panic!("nothing was sent yet"),
            () = std::future::ready(()) => {}
        }
        std::future::poll_fn(|cx| {
            handle.flush(cx);
            Poll::Ready(())
        })
        .await;
        let count = far.read(&mut read).await.unwrap();
        assert_eq!(&read[..count], b"onetwo");
        // Data that exceeds the buffer is written without a flush.
        connection.write_all(&[7; MAX_HELD + 1]).await.unwrap();
        assert_eq!(far.read(&mut read).await.unwrap(), MAX_HELD + 1);
        // Shutting down the connection writes the buffered data.
        connection.write_all(b"last").await.unwrap();
        connection.shutdown().await.unwrap();
        assert_eq!(far.read(&mut read).await.unwrap(), 4);
        assert_eq!(far.read(&mut read).await.unwrap(), 0);
    }

    #[test]
    async fn without_the_handle_the_stream_flushes_itself() {
        let (near, mut far) = tokio::io::duplex(16);
        let (mut connection, handle) = defer_flushes(near);
        drop(handle);
        connection.write_all(b"one").await.unwrap();
        connection.flush().await.unwrap();
        assert_eq!(far.read(&mut [0; 16]).await.unwrap(), 3);
    }

    #[test]
    async fn write_over_turn_limit_waits_for_flush() {
        let (near, _far) = tokio::io::duplex(4 * TURN_BYTES);
        let (mut connection, handle) = defer_flushes(near);
        for _ in 0..2 {
            assert!(!handle.is_turn_over());
            connection.write_all(&[7; TURN_BYTES]).await.unwrap();
            assert!(handle.is_turn_over());
            assert!(futures::FutureExt::now_or_never(connection.write_u8(7)).is_none());
            handle.flush(&mut Context::from_waker(std::task::Waker::noop()));
        }
    }

    #[test]
    async fn failed_deferred_write_is_reported() {
        let (near, far) = tokio::io::duplex(16);
        let (mut connection, handle) = defer_flushes(near);
        connection.write_all(b"promised").await.unwrap();
        drop(far);
        std::future::poll_fn(|cx| {
            handle.flush(cx);
            Poll::Ready(())
        })
        .await;
        assert!(connection.flush().await.is_err());
        assert!(connection.write_all(b"more").await.is_err());
        assert!(connection.read_u8().await.is_err());
    }
}
