//! A fast path for the most frequent methods: Range, Put and Txn, without compression.
//!
//! tonic routes a call, and passes its one message in each direction through a stream with its own buffer.
//! That takes a tenth of a put's instructions. A request that fills exactly one frame is decoded in place.
//! tonic still decodes every other request, so it reports all malformed and oversized ones.

use std::iter::once_with;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use http::header::CONTENT_TYPE;
use http_body::{Body as HttpBody, Frame};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use pontoon_proto::codec::ProtobufCodec;
use pontoon_proto::message;
use pontoon_transport::grpc_frame::{PREFIX_LEN, ok_trailers, write_length_prefix};
use prost::Message;
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Response, Status, Streaming};

use super::range;
use crate::api::{Api, ResponseFuture, credentials_in, header};

/// A method with a fast path. Each one authorizes its own requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FastMethod {
    Range,
    Put,
    Txn,
}

impl FastMethod {
    pub fn of(path: &str) -> Option<FastMethod> {
        match path.strip_prefix("/etcdserverpb.KV/")? {
            "Range" => Some(FastMethod::Range),
            "Put" => Some(FastMethod::Put),
            "Txn" => Some(FastMethod::Txn),
            _ => None,
        }
    }

    /// Handles one call. `limit` is the maximum size of the request, in bytes.
    ///
    /// Each method has its own future, without the request's head, because a future is copied at every level.
    pub fn call(self, api: Arc<Api>, limit: usize, request: http::Request<Body>) -> ResponseFuture {
        let creds = credentials_in(request.headers(), request.extensions());
        let learner_error = (self == FastMethod::Range)
            .then(|| api.learner_error(request.headers()))
            .flatten();
        let body = request.into_body();
        match self {
            FastMethod::Range => boxed(async move {
                let request = receive(body, limit).await?;
                let (revision, pairs) = api
                    .consistent_range(creds, learner_error, request, range::read)
                    .await?;
                let encoded = range::complete(header(&api.server, revision), pairs)?;
                let len = encoded.len();
                api.response(ok_body(encoded.into_pieces().map(Ok)), len)
            }),
            FastMethod::Put => boxed(async move {
                let request = receive(body, limit).await?;
                Ok(Response::new(message_body(api.put_as(&creds, request).await?)))
            }),
            FastMethod::Txn => boxed(async move {
                let request = receive(body, limit).await?;
                let response = api.txn_as(&creds, request).await?;
                let len = response.encoded_len();
                api.response(message_body(response), len)
            }),
        }
    }
}

#[inline]
fn boxed(response: impl Future<Output = Result<Response<Body>, Status>> + Send + 'static) -> ResponseFuture {
    Box::pin(response.map(|response| Ok(response.map_or_else(Status::into_http, into_http))))
}

/// Reads a request's body to its end, and returns the message.
async fn receive<T: Message + Default + 'static>(mut body: Body, limit: usize) -> Result<T, Status> {
    let first = body.frame().await.transpose()?;
    let Some(message) = first.as_ref().and_then(|frame| decode_frame(frame, limit)) else {
        return receive_with_tonic([first, None], body, limit).await;
    };
    if body.is_end_stream() {
        return Ok(message);
    }
    match body.frame().await.transpose()? {
        None => Ok(message),
        // Some clients end the stream with an empty frame.
        Some(last) if last.data_ref().is_some_and(Bytes::is_empty) && body.is_end_stream() => Ok(message),
        second => receive_with_tonic([first, second], body, limit).await,
    }
}

/// Decodes a frame that consists of exactly one uncompressed message.
fn decode_frame<T: Message + Default>(frame: &Frame<Bytes>, limit: usize) -> Option<T> {
    let data = frame.data_ref()?;
    let (&[is_compressed, ref length @ ..], message) = data.split_first_chunk::<PREFIX_LEN>()?;
    let is_whole = is_compressed == 0 && u32::from_be_bytes(*length) as usize == message.len();
    (is_whole && message.len() <= limit).then(|| T::decode(data.slice(PREFIX_LEN..)).ok())?
}

/// Decodes the frames that were already read, and the rest of the body.
fn receive_with_tonic<T: Message + Default + 'static>(
    read: [Option<Frame<Bytes>>; 2],
    rest: Body,
    limit: usize,
) -> Pin<Box<impl Future<Output = Result<T, Status>>>> {
    let rest = stream::iter(read[0].is_some().then_some(rest)).flat_map(BodyStream::new);
    let frames = stream::iter(read.into_iter().flatten().map(Ok::<_, Status>)).chain(rest);
    let decoder = ProtobufCodec::<(), T>::default().decoder();
    let mut messages = Streaming::new_request(decoder, StreamBody::new(frames), None, Some(limit));
    Box::pin(async move {
        let message = messages.message().await?;
        let message = message.ok_or_else(message::missing_message)?;
        messages.trailers().await?;
        Ok(message)
    })
}

/// The message is encoded when the body is first polled, which for a bulk response is on another runtime.
fn message_body(message: impl Message + 'static) -> Body {
    ok_body(once_with(move || {
        let mut framed = Vec::with_capacity(PREFIX_LEN + message.encoded_len());
        framed.resize(PREFIX_LEN, 0);
        message.encode_raw(&mut framed);
        write_length_prefix(&mut framed)?;
        Ok(framed.into())
    }))
}

/// A body with the pieces of one message, and the status OK.
fn ok_body(pieces: impl Iterator<Item = Result<Bytes, Status>> + Send + 'static) -> Body {
    let data = pieces.map(|piece| piece.map(Frame::data));
    let trailers = once_with(|| Ok(Frame::trailers(ok_trailers())));
    Body::new(StreamBody::new(stream::iter(data.chain(trailers))))
}

fn into_http(response: Response<Body>) -> http::Response<Body> {
    let (metadata, body, extensions) = response.into_parts();
    let mut response = http::Response::new(body);
    *response.extensions_mut() = extensions;
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

#[cfg(test)]
mod tests {
    use pontoon_proto::pb::METHODS;
    use pontoon_proto::pb::etcdserverpb::PutRequest;
    use tonic::Request;
    use tonic::server::Grpc;

    use super::*;
    use crate::api::policy::required_role;

    #[test]
    fn fast_methods_need_no_role() {
        let paths = METHODS.iter().map(|(path, _)| *path);
        let fast: Vec<&str> = paths.filter(|path| FastMethod::of(path).is_some()).collect();
        assert_eq!(fast.len(), 3);
        assert!(fast.iter().all(|path| required_role(path).is_none()));
    }

    fn body(frames: &[&[u8]]) -> Body {
        let frame = |data: &&[u8]| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(data)));
        Body::new(StreamBody::new(stream::iter(
            frames.iter().map(frame).collect::<Vec<_>>(),
        )))
    }

    async fn contents(response: http::Response<Body>) -> (http::HeaderMap, Option<http::HeaderMap>, Bytes) {
        let (head, body) = response.into_parts();
        let body = body.collect().await.unwrap();
        (head.headers, body.trailers().cloned(), body.to_bytes())
    }

    #[test]
    async fn every_framing_gets_the_same_response_as_from_tonic() {
        let valid: &[u8] = b"\0\0\0\0\x06\x0a\x01k\x12\x01v";
        let mut inputs = vec![
            valid.repeat(2),
            [valid, b"\x07rest"].concat(),
            vec![0; PREFIX_LEN],
        ];
        inputs.extend((0..=valid.len()).map(|length| valid[..length].to_vec()));
        for (at, flip) in (0..valid.len()).flat_map(|at| [(at, 1), (at, 2), (at, 0xff)]) {
            inputs.push([&valid[..at], &[valid[at] ^ flip], &valid[at + 1..]].concat());
        }
        for (input, limit) in inputs.iter().flat_map(|input| [(input, 5), (input, 6)]) {
            let splits = (0..=input.len()).map(|at| vec![&input[..at], &input[at..]]);
            for frames in splits.chain([vec![&input[..]], vec![]]) {
                let echo =
                    tower::service_fn(async |put: Request<PutRequest>| Ok(Response::new(put.into_inner())));
                let mut tonic = Grpc::new(ProtobufCodec::default()).max_decoding_message_size(limit);
                let expected = tonic.unary(echo, http::Request::new(body(&frames))).await;
                let received = receive::<PutRequest>(body(&frames), limit).await;
                let response = received.map(|put| Response::new(message_body(put)));
                let response = response.map_or_else(Status::into_http, into_http);
                assert_eq!(contents(response).await, contents(expected).await, "{frames:?}");
            }
        }
    }
}
