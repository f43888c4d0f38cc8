//! Records when a socket last received data, so that a probe that is queued behind a large response does not
//! look like a failure.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::Instant;

/// The time of the last read, and the number of bytes so far. Clones share them.
#[derive(Clone)]
pub(super) struct Activity(watch::Sender<(Instant, usize)>);

impl Activity {
    pub fn start() -> Activity {
        Activity(watch::Sender::new((Instant::now(), 0)))
    }

    pub fn silence(&self) -> Duration {
        self.0.borrow().0.elapsed()
    }

    pub fn received_bytes(&self) -> usize {
        self.0.borrow().1
    }

    pub async fn await_bytes(&self, total: usize) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.0.subscribe().wait_for(|(_, bytes)| *bytes >= total).await;
    }

    fn record(&self, bytes: usize) {
        self.0
            .send_modify(|activity| *activity = (Instant::now(), activity.1.saturating_add(bytes)));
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
