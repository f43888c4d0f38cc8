//! Calls a server-streaming gRPC method in this process, on behalf of an HTTP client.
//!
//! One watch response can have gigabytes. tonic's client would buffer it without a permit, and keep the buffer
//! until the next response. Here each message first waits for the memory to convert it.

use bytes::{Bytes, BytesMut};
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt, stream};
use http::uri::PathAndQuery;
use http::{HeaderMap, Method};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use pontoon_proto::message;
use pontoon_transport::grpc_frame::{PREFIX_LEN, write_length_prefix};
use prost::Message;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::Service;

use super::grpc::{CountedBody, Grpc};
use crate::admission::Ticket;
use crate::api::status;

/// A message in one piece, and its text, which is about twice as long.
pub(super) const CONVERSION_COPIES: u64 = 3;

/// Encoded responses.
pub(super) type Responses = BoxStream<'static, Result<Bytes, Status>>;

pub(super) async fn call(
    mut grpc: Grpc,
    method: PathAndQuery,
    request: tonic::Request<impl Stream<Item: Message> + Send + 'static>,
) -> Result<Responses, Status> {
    let (metadata, extensions, messages) = request.into_parts();
    let ticket: Ticket = extensions.get().cloned().unwrap_or_default();
    ticket.set_extra_copies(CONVERSION_COPIES);
    // The requests may all be in memory, and the service would then handle thousands without yielding.
    let messages = messages.then(|message| tokio::task::yield_now().map(|()| message));
    let mut request = http::Request::new(Body::new(StreamBody::new(messages.map(frame))));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = method.into();
    *request.headers_mut() = metadata.into_headers();
    request.headers_mut().remove("grpc-encoding");
    *request.extensions_mut() = extensions;
    let Ok(response) = grpc.call(request).await;
    check_status(response.headers())?;
    let reader = Reader {
        body: response.into_body(),
        data: Bytes::new(),
        ticket,
    };
    Ok(stream::try_unfold(reader, Reader::next_message).boxed())
}

fn frame(message: impl Message) -> Result<Frame<Bytes>, Status> {
    let mut framed = vec![0; PREFIX_LEN];
    message.encode_raw(&mut framed);
    write_length_prefix(&mut framed)?;
    Ok(Frame::data(framed.into()))
}

fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    let error = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok);
    error.map_or(Ok(()), Err)
}

struct Reader {
    body: CountedBody<Body>,
    /// The unread part of the latest frame.
    data: Bytes,
    ticket: Ticket,
}

impl Reader {
    async fn next_message(mut self) -> Result<Option<(Bytes, Self)>, Status> {
        // An idle stream holds nothing.
        self.ticket.reserve_next_part(0).await.map_err(status)?;
        let Some(&[_, a, b, c, d]) = self.read(PREFIX_LEN).await?.as_deref() else {
            return Ok(None);
        };
        let len = u32::from_be_bytes([a, b, c, d]);
        let memory = CONVERSION_COPIES * u64::from(len);
        self.ticket.reserve_next_part(memory).await.map_err(status)?;
        let message = self.read(len as usize).await?;
        Ok(Some((message.ok_or_else(message::malformed_response)?, self)))
    }

    /// Reads exactly `len` bytes, unless the body ends first.
    async fn read(&mut self, len: usize) -> Result<Option<Bytes>, Status> {
        if self.data.len() >= len {
            return Ok(Some(self.data.split_to(len)));
        }
        let mut whole = BytesMut::with_capacity(len);
        loop {
            whole.extend_from_slice(&self.data.split_to(self.data.len().min(len - whole.len())));
            if whole.len() == len {
                return Ok(Some(whole.freeze()));
            }
            let Some(frame) = self.body.frame().await.transpose()? else {
                return Ok(None);
            };
            frame.trailers_ref().map(check_status).transpose()?;
            self.data = frame.into_data().unwrap_or_default();
        }
    }
}
