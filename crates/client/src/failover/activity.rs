//! Records when a socket last received data, so that a probe that is queued behind a large response does not
//! look like a failure.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::lock;

/// The time of the last read, and the number of bytes so far. Clones share them.
#[derive(Clone)]
pub(super) struct Activity(Arc<Mutex<(Instant, usize)>>);

impl Activity {
    pub fn start() -> Activity {
        Activity(Arc::new(Mutex::new((Instant::now(), 0))))
    }

    pub fn silence(&self) -> Duration {
        lock(&self.0).0.elapsed()
    }

    pub fn received_bytes(&self) -> usize {
        lock(&self.0).1
    }

    fn record(&self, bytes: usize) {
        let mut activity = lock(&self.0);
        *activity = (Instant::now(), activity.1.saturating_add(bytes));
    }
}

/// A socket that records its reads in `activity`.
pub(super) struct Tracked<S> {
    pub socket: S,
    pub activity: Activity,
}

impl<S: AsyncRead + Unpin> AsyncRead for Tracked<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        let result = Pin::new(&mut self.socket).poll_read(cx, buffer);
        if buffer.filled().len() > filled {
            self.activity.record(buffer.filled().len() - filled);
        }
        result
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Tracked<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
