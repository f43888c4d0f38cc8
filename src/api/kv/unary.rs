//! Serves the most frequent methods without tonic's generated service: Range, Put, DeleteRange and Txn.
//!
//! tonic routes a call, and passes its one message in each direction through a stream with its own buffer.
//! That takes a tenth of a put's instructions, and cannot send a message in pieces. A request that fills exactly
//! one frame is decoded in place. tonic still reads every other request, so it reports all oversized ones.

use std::io::Write;
use std::pin::Pin;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::{FutureExt, StreamExt, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};
use http_body::{Body as HttpBody, Frame};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use pontoon_proto::message;
use pontoon_transport::grpc_frame::{PREFIX_LEN, ok_trailers, write_length_prefix};
use prost::Message;
use tonic::body::Body;
use tonic::codec::{CompressionEncoding, DecodeBuf, Decoder};
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Status, Streaming};

use super::reply::KvReply;
use super::txn_memory;
use crate::admission::Ticket;
use crate::api::{Api, ResponseFuture, credentials_in, encoded_stream, status};

/// The size of an HTTP/2 frame. Decoding a request of this size takes little memory.
const SMALL_REQUEST_BYTES: usize = 16 << 10;
/// Larger responses are not compressed even if the client requests it, because compressing them would delay
/// other clients.
const MAX_COMPRESSED_BYTES: usize = 1 << 20;

/// A method with a fast path. Each one authorizes its own requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FastMethod {
    Range,
    Put,
    DeleteRange,
    Txn,
}

/// How the messages of a call are encoded.
#[derive(Debug, Clone, Copy, Default)]
pub struct Encoding {
    /// The maximum size of the request, in bytes.
    pub limit: usize,
    pub has_gzip_request: bool,
    pub has_gzip_response: bool,
}

impl FastMethod {
    pub fn of(path: &str) -> Option<FastMethod> {
        match path.strip_prefix("/etcdserverpb.KV/")? {
            "Range" => Some(FastMethod::Range),
            "Put" => Some(FastMethod::Put),
            "DeleteRange" => Some(FastMethod::DeleteRange),
            "Txn" => Some(FastMethod::Txn),
            _ => None,
        }
    }

    /// Handles one call.
    ///
    /// Each method has its own future, without the request's head, because a future is copied at every level.
    pub fn call(self, api: Arc<Api>, encoding: Encoding, request: http::Request<Body>) -> ResponseFuture {
        let creds = credentials_in(request.headers(), request.extensions());
        let learner_error = (self == FastMethod::Range)
            .then(|| api.learner_error(request.headers()))
            .flatten();
        let body = request.into_body();
        match self {
            FastMethod::Range => boxed(encoding, async move {
                api.range_as(creds, learner_error, receive(body, encoding, None).await?)
                    .await
            }),
            FastMethod::Put => boxed(encoding, async move {
                api.put_as(&creds, receive(body, encoding, None).await?).await
            }),
            FastMethod::DeleteRange => boxed(encoding, async move {
                api.delete_as(&creds, receive(body, encoding, None).await?).await
            }),
            FastMethod::Txn => boxed(encoding, async move {
                let txn = Some((&creds.ticket, api.server.limits().txn_ops as usize));
                api.txn_as(&creds, receive(body, encoding, txn).await?).await
            }),
        }
    }
}

#[inline]
fn boxed(
    encoding: Encoding,
    reply: impl Future<Output = Result<KvReply, Status>> + Send + 'static,
) -> ResponseFuture {
    Box::pin(reply.map(move |reply| Ok(into_http(reply, encoding))))
}

/// Reads a request's body to its end, and returns the message. A transaction comes with its ticket, and with its
/// limit on operations.
async fn receive<T: Message + Default + 'static>(
    mut body: Body,
    encoding: Encoding,
    txn: Option<(&Ticket, usize)>,
) -> Result<T, Status> {
    let first = body.frame().await.transpose()?;
    let limit = encoding.limit.min(SMALL_REQUEST_BYTES);
    let Some(message) = first.as_ref().and_then(|frame| decode_frame(frame, limit)) else {
        return receive_with_tonic([first, None], body, encoding, txn).await;
    };
    if body.is_end_stream() {
        return Ok(message);
    }
    match body.frame().await.transpose()? {
        None => Ok(message),
        // Some clients end the stream with an empty frame.
        Some(last) if last.data_ref().is_some_and(Bytes::is_empty) && body.is_end_stream() => Ok(message),
        second => receive_with_tonic([first, second], body, encoding, txn).await,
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
fn receive_with_tonic<'a, T: Message + Default + 'static>(
    read: [Option<Frame<Bytes>>; 2],
    rest: Body,
    encoding: Encoding,
    txn: Option<(&'a Ticket, usize)>,
) -> Pin<Box<impl Future<Output = Result<T, Status>> + 'a>> {
    let rest = stream::iter(read[0].is_some().then_some(rest)).flat_map(BodyStream::new);
    let frames = stream::iter(read.into_iter().flatten().map(Ok::<_, Status>)).chain(rest);
    let gzip = encoding.has_gzip_request.then_some(CompressionEncoding::Gzip);
    let mut messages = Streaming::new_request(Undecoded, StreamBody::new(frames), gzip, Some(encoding.limit));
    Box::pin(async move {
        let encoded = messages.message().await?;
        let encoded = encoded.ok_or_else(message::missing_message)?;
        let _memory = match txn.filter(|_| encoded.len() > SMALL_REQUEST_BYTES) {
            Some((ticket, max_ops)) => Some(
                txn_memory::reserve(ticket, &encoded, max_ops)
                    .await
                    .map_err(status)?,
            ),
            None => None,
        };
        let message = T::decode(encoded).map_err(|error| Status::internal(error.to_string()))?;
        match messages.message().await? {
            None => Ok(message),
            Some(_) => Err(Status::internal("More than one request message.")),
        }
    })
}

struct Undecoded;

impl Decoder for Undecoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

fn into_http(reply: Result<KvReply, Status>, encoding: Encoding) -> Response<Body> {
    let body = match reply {
        Err(status) => return status.into_http(),
        Ok(KvReply::Streamed(streamed)) => encoded_stream::body(streamed.pieces()),
        Ok(KvReply::Whole(framed)) => {
            let may_compress = encoding.has_gzip_response && framed.len() <= MAX_COMPRESSED_BYTES;
            let compressed = may_compress.then(|| compress(&framed)).flatten();
            let data = std::iter::once(Frame::data(compressed.unwrap_or(framed)));
            let frames = data.chain(std::iter::once_with(|| Frame::trailers(ok_trailers())));
            Body::new(StreamBody::new(stream::iter(frames.map(Ok::<_, Status>))))
        }
    };
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    if encoding.has_gzip_response {
        response
            .headers_mut()
            .insert("grpc-encoding", HeaderValue::from_static("gzip"));
    }
    response
}

fn compress(framed: &[u8]) -> Option<Bytes> {
    let mut encoder = GzEncoder::new(vec![0; PREFIX_LEN], Compression::default());
    encoder.write_all(&framed[PREFIX_LEN..]).ok()?;
    let mut compressed = encoder.finish().ok()?;
    write_length_prefix(&mut compressed).ok()?;
    compressed[0] = 1;
    Some(compressed.into())
}

#[cfg(test)]
mod tests {
    use pontoon_proto::codec::ProtobufCodec;
    use pontoon_proto::pb::METHODS;
    use pontoon_proto::pb::etcdserverpb::PutRequest;
    use tonic::Request;
    use tonic::server::Grpc;

    use super::*;
    use crate::api::kv::reply::whole;
    use crate::api::policy::required_role;

    #[test]
    fn fast_methods_need_no_role() {
        let paths = METHODS.iter().map(|(path, _)| *path);
        let fast: Vec<&str> = paths.filter(|path| FastMethod::of(path).is_some()).collect();
        assert_eq!(fast.len(), 4);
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
                let echo = tower::service_fn(async |put: Request<PutRequest>| {
                    Ok(tonic::Response::new(put.into_inner()))
                });
                let mut tonic = Grpc::new(ProtobufCodec::default()).max_decoding_message_size(limit);
                let expected = tonic.unary(echo, http::Request::new(body(&frames))).await;
                let encoding = Encoding {
                    limit,
                    ..Encoding::default()
                };
                let received = receive::<PutRequest>(body(&frames), encoding, None).await;
                let reply = received.map(|put| KvReply::Whole(whole(&Ticket::default(), &put).unwrap()));
                let response = into_http(reply, encoding);
                assert_eq!(contents(response).await, contents(expected).await, "{frames:?}");
            }
        }
    }
}
