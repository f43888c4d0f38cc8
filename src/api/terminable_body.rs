//! A response body that can be ended early with a gRPC status.
//!
//! It is used for streams whose leader is lost or whose deadline passes. Frames that were already sent stay
//! valid.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::HeaderMap;
use http_body::Frame;
use tonic::Status;
use tonic::body::Body;

/// Forwards `body` until it ends or `end` resolves. In the second case, the body ends with the status from
/// `end`.
pub fn terminate_on(body: Body, end: impl Future<Output = Status> + Send + 'static) -> Body {
    Body::new(TerminableBody {
        body: Some(body),
        end: Box::pin(end),
    })
}

struct TerminableBody {
    /// `None` once the body has been terminated.
    body: Option<Body>,
    end: Pin<Box<dyn Future<Output = Status> + Send>>,
}

impl http_body::Body for TerminableBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(body) = &mut self.body else {
            return Poll::Ready(None);
        };
        if let Poll::Ready(frame) = Pin::new(body).poll_frame(cx) {
            return Poll::Ready(frame);
        }
        let Poll::Ready(status) = self.end.as_mut().poll(cx) else {
            return Poll::Pending;
        };
        self.body = None;
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers)?;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(http_body::Body::is_end_stream)
    }
}
