//! A stream wrapper that combines small writes into one system call.
//!
//! h2 collects frames in a 16 KiB buffer. However, it writes a DATA frame directly, together with everything
//! buffered before it, if the payload exceeds a threshold: 256 bytes if the stream supports vectored writes,
//! 1 KiB otherwise. With vectored writes, each response with a value of a few hundred bytes would need its
//! own system call, which is a third of the cost of a get. [`CoalescingWriter`] therefore reports that it
//! does not support vectored writes. Small payloads are then copied into h2's buffer, and all ready responses
//! are written at once.
//!
//! Without vectored writes, h2 writes a large payload in two parts, the second without copying. The first
//! part is buffered here until the second arrives or h2 flushes ([`AsyncWrite::poll_flush`]), and both are
//! written together.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The buffer limit, in bytes: enough for a frame header and a few small frames before it.
const MAX_HELD: usize = 2 << 10;

/// A larger buffer is freed when it is empty.
const MAX_IDLE_CAPACITY: usize = 4 << 10;

/// Combines small writes. See the module documentation.
pub struct CoalescingWriter<S> {
    inner: S,
    /// Accepted but not written yet, at most `max_held` bytes.
    held: Vec<u8>,
    max_held: usize,
}

impl<S> CoalescingWriter<S> {
    /// Wraps `inner`.
    pub fn new(inner: S) -> Self {
        CoalescingWriter::with_capacity(MAX_HELD, inner)
    }

    /// Wraps `inner`, and buffers up to `max_held` bytes.
    pub fn with_capacity(max_held: usize, inner: S) -> Self {
        CoalescingWriter {
            inner,
            held: Vec::new(),
            max_held,
        }
    }
}

impl<S: AsyncWrite + Unpin> CoalescingWriter<S> {
    fn poll_write_buffered(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.held.is_empty() {
            let written = ready!(Pin::new(&mut self.inner).poll_write(cx, &self.held))?;
            self.consume(written)?;
        }
        Poll::Ready(Ok(()))
    }

    /// Removes the bytes that were written.
    fn consume(&mut self, written: usize) -> io::Result<()> {
        if written == 0 {
            return Err(ErrorKind::WriteZero.into());
        }
        self.held.drain(..written);
        if self.held.is_empty() && self.held.capacity() > MAX_IDLE_CAPACITY {
            self.held = Vec::new();
        }
        Ok(())
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingWriter<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        let length = this.held.len() + data.len();
        if length <= this.max_held {
            if length > MAX_IDLE_CAPACITY && this.held.capacity() < this.max_held {
                this.held.reserve_exact(this.max_held - this.held.len());
            }
            this.held.extend_from_slice(data);
            return Poll::Ready(Ok(data.len()));
        }
        while !this.held.is_empty() {
            let both = [IoSlice::new(&this.held), IoSlice::new(data)];
            let written = ready!(Pin::new(&mut this.inner).poll_write_vectored(cx, &both))?;
            if let Some(taken @ 1..) = written.checked_sub(this.held.len()) {
                this.consume(this.held.len())?;
                return Poll::Ready(Ok(taken));
            }
            this.consume(written)?;
        }
        Pin::new(&mut this.inner).poll_write(cx, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_buffered(cx))?;
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_buffered(cx))?;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingWriter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// A writer that accepts at most `most` bytes per write, and records the size of each write.
    struct Narrow {
        most: usize,
        taken: Vec<u8>,
        writes: Vec<usize>,
    }

    fn narrow(most: usize) -> CoalescingWriter<Narrow> {
        CoalescingWriter::new(Narrow {
            most,
            taken: Vec::new(),
            writes: Vec::new(),
        })
    }

    impl AsyncWrite for Narrow {
        fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
            let taken = data.len().min(self.most);
            self.taken.extend_from_slice(&data[..taken]);
            self.writes.push(taken);
            Poll::Ready(Ok(taken))
        }

        fn poll_write_vectored(
            self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            data: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            let all: Vec<u8> = data.iter().flat_map(|part| part.iter().copied()).collect();
            self.poll_write(cx, &all)
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[test]
    async fn small_writes_are_coalesced_with_next_large_write() {
        let mut writer = narrow(usize::MAX);
        for part in [&b"head"[..], b"body"] {
            writer.write_all(part).await.unwrap();
        }
        assert!(writer.inner.writes.is_empty());
        writer.flush().await.unwrap();
        writer.write_all(b"head").await.unwrap();
        writer.write_all(&[7; 3 * MAX_HELD]).await.unwrap();
        assert_eq!(writer.inner.writes, [8, 4 + 3 * MAX_HELD]);
    }

    #[test]
    async fn bytes_keep_their_order_with_partial_writes() {
        let sizes = [
            1,
            MAX_HELD - 1,
            MAX_HELD,
            5,
            2 * MAX_HELD,
            3,
            MAX_HELD + 1,
            700,
            700,
            700,
            700,
        ];
        for most in [1, 7, MAX_HELD - 1, MAX_HELD + 3, usize::MAX] {
            let mut writer = narrow(most);
            let mut sent = Vec::new();
            for (number, size) in sizes.iter().enumerate() {
                let part = vec![number as u8; *size];
                writer.write_all(&part).await.unwrap();
                sent.extend_from_slice(&part);
            }
            writer.shutdown().await.unwrap();
            assert!(writer.inner.taken == sent, "at most {most} bytes at a time");
        }
    }

    #[test]
    async fn zero_byte_write_fails_and_reads_pass_through() {
        let mut writer = narrow(0);
        writer.write_all(b"held").await.unwrap();
        let refused = writer.flush().await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::WriteZero);
        let (near, mut far) = tokio::io::duplex(64);
        far.write_all(b"hello").await.unwrap();
        let mut read = [0; 5];
        CoalescingWriter::new(near).read_exact(&mut read).await.unwrap();
        assert_eq!(&read, b"hello");
    }
}
