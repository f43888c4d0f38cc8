//! A response body that holds its request's memory until the client has read it.
//!
//! h2 accepts a frame of any size once the stream has some capacity, and then drops the body. So each frame
//! carries the ticket itself, and reports its progress as it is written.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use http::Response;
use http_body::{Body, Frame, SizeHint};
use tonic::Status;

use crate::admission::{Ticket, Unsent};
use crate::api::status;
use crate::grpc::{CountedBody, ResponseFuture};

/// A response that is not ready yet.
pub struct PendingResponse {
    pub(super) response: ResponseFuture,
    pub(super) ticket: Ticket,
}

impl Future for PendingResponse {
    type Output = Result<Response<ResponseBody>, Infallible>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Ok(response) = ready!(self.response.as_mut().poll(cx));
        let ticket = self.ticket.clone();
        Poll::Ready(Ok(response.map(|body| ResponseBody { body, ticket })))
    }
}

pub struct ResponseBody {
    body: CountedBody<tonic::body::Body>,
    ticket: Ticket,
}

impl Body for ResponseBody {
    type Data = Chunk;
    type Error = Status;

    #[inline]
    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, Status>>> {
        let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(cx)?) else {
            return Poll::Ready(None);
        };
        let frame = match frame.into_data() {
            Ok(data) => {
                let unsent = self.ticket.start_sending(data.len()).map_err(status)?;
                Frame::data(Chunk { data, unsent })
            }
            Err(other) => Frame::trailers(other.into_trailers().unwrap_or_default()),
        };
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

pub struct Chunk {
    data: Bytes,
    unsent: Unsent,
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.data.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.data
    }

    fn advance(&mut self, count: usize) {
        self.data.advance(count);
        self.unsent.advance(count);
    }
}
