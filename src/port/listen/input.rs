//! Adapts the bytes of a connection, so that hyper serves the clients that etcd serves.
//!
//! On HTTP/2, it removes [invalid authorities](super::authority).
//!
//! On HTTP/1, it allows a half-close. Probes such as `printf 'GET /health …' | nc` shut down their side of
//! the connection after the request, and hyper would take that as a cancellation. The end of the input is
//! therefore delayed until a read-only request has its response. As in etcd, it still cancels other requests.
//! A client that has gone looks the same, and must not acquire a lock afterward.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, ready};

use futures::task::AtomicWaker;
use http::Response;
use http_body::Body;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::authority::AuthorityRewriter;

/// hyper doubles its buffer whenever a read fills it, and an idle connection keeps that buffer.
const MAX_HTTP1_READ: usize = (8 << 10) - 1;

pub(super) struct Input<S> {
    inner: S,
    rewriter: AuthorityRewriter,
    half_close: Arc<HalfClose>,
}

/// Decides when hyper sees the end of an HTTP/1 client's input.
#[derive(Default)]
pub(super) struct HalfClose {
    is_delayed: AtomicBool,
    reader: AtomicWaker,
}

impl HalfClose {
    /// Delays the end of the input until `response` completes. hyper calls the service before it reads again.
    pub fn delay_for<B: Body, E>(
        self: Arc<Self>,
        response: impl Future<Output = Result<Response<B>, E>>,
    ) -> impl Future<Output = Result<Response<B>, E>> {
        self.is_delayed.store(true, SeqCst);
        async move {
            let response = response.await?;
            self.is_delayed.store(false, SeqCst);
            self.reader.wake();
            // The end of the input cancels a streamed body, and HTTP/1.0 cannot mark one as incomplete. So
            // hyper must read that end before it sends the head.
            if response.body().size_hint().exact().is_none() {
                tokio::task::yield_now().await;
            }
            Ok(response)
        }
    }

    fn poll_end(&self, cx: &Context<'_>) -> Poll<()> {
        self.reader.register(cx.waker());
        if self.is_delayed.load(SeqCst) {
            return Poll::Pending;
        }
        Poll::Ready(())
    }
}

impl<S: AsyncRead + Unpin> Input<S> {
    /// Wraps `inner`, from which nothing may have been read yet.
    pub fn new(inner: S, half_close: Arc<HalfClose>) -> Self {
        Input {
            inner,
            rewriter: AuthorityRewriter::default(),
            half_close,
        }
    }

    fn poll_http1(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut part = ReadBuf::new(buf.initialize_unfilled_to(buf.remaining().min(MAX_HTTP1_READ)));
        ready!(Pin::new(&mut self.inner).poll_read(cx, &mut part))?;
        let count = part.filled().len();
        if count == 0 {
            ready!(self.half_close.poll_end(cx));
        }
        buf.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Input<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.rewriter.is_http1() {
            return self.poll_http1(cx, buf);
        }
        let start = buf.filled().len();
        while buf.filled().len() == start {
            let output = self.rewriter.take_output(buf.remaining());
            if let Some(output) = output.map_err(io::Error::other)? {
                buf.put_slice(&output);
                break;
            }
            ready!(Pin::new(&mut self.inner).poll_read(cx, buf))?;
            if buf.filled().len() == start {
                break;
            }
            let unchanged = self.rewriter.inspect(&buf.filled()[start..]);
            buf.set_filled(start + unchanged);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Input<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
