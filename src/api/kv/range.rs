//! A fast path for the Range method of the KV service that skips the intermediate structs.
//!
//! The generated service would copy each key-value pair out of the store into a struct, encode it and drop
//! it, which costs thousands of allocations for a thousand keys. Here the store encodes the key-value pairs
//! directly into one buffer (or, for a bulk read, into pieces), which becomes the gRPC message. tonic still
//! decodes the request and handles errors.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::{Body as HttpBody, Frame};
use http_body_util::{BodyExt, Full, StreamBody};
use pontoon_proto::codec::ProtobufCodec;
use pontoon_proto::pb::etcdserverpb::kv_server::KvServer;
use pontoon_proto::pb::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use pontoon_transport::grpc_frame::{ok_trailers, write_prefix_before};
use prost::Message;
use tonic::body::Body;
use tonic::server::{Grpc, NamedService, UnaryService};
use tonic::{Request, Response, Status};

use crate::api::{Api, ResponseFuture};
use crate::state::EncodedRange;

/// Whether `path` is the path of the Range method.
pub fn is_range(path: &str) -> bool {
    let path = path.strip_prefix('/');
    let method = path.and_then(|path| path.strip_prefix(KvServer::<Api>::NAME));
    method == Some("/Range")
}

/// Handles one call. `limit` is the maximum size of the request, in bytes.
pub fn call<B>(api: Arc<Api>, limit: usize, request: http::Request<B>) -> ResponseFuture
where
    B: HttpBody<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send> + Send + 'static,
{
    Box::pin(async move {
        let message = OnceLock::new();
        let range = Range {
            api: &api,
            message: &message,
        };
        let mut grpc = Grpc::new(ProtobufCodec::default()).max_decoding_message_size(limit);
        let response = grpc.unary(range, request).await;
        Ok(match message.into_inner() {
            Some(message) => response.map(|_| body(message)),
            None => response,
        })
    })
}

/// A message with its length prefix.
struct Encoded {
    first: Bytes,
    /// The remaining pieces of a bulk read.
    rest: Vec<Bytes>,
}

/// The method as tonic calls it. The encoded response is returned through `message`, as tonic would otherwise
/// copy it.
struct Range<'a> {
    api: &'a Api,
    message: &'a OnceLock<Encoded>,
}

impl<'a> UnaryService<RangeRequest> for Range<'a> {
    type Response = ();
    type Future = BoxFuture<'a, Result<Response<()>, Status>>;

    fn call(&mut self, request: Request<RangeRequest>) -> Self::Future {
        let Range { api, message } = *self;
        Box::pin(async move {
            let (header, range) = api.encoded_range(request).await?;
            let encoded = complete(header, range)?;
            let response = api.response((), encoded.first.len() + total_len(&encoded.rest));
            message.get_or_init(|| encoded);
            response
        })
    }
}

/// Appends the other fields and writes the length prefix. Protobuf allows fields in any order, so they can
/// appear between the key-value pairs.
fn complete(header: ResponseHeader, range: EncodedRange) -> Result<Encoded, Status> {
    let rest = RangeResponse {
        header: Some(header),
        kvs: Vec::new(),
        more: range.more,
        count: range.count,
    };
    let mut message = range.kvs;
    message.reserve(rest.encoded_len());
    rest.encode_raw(&mut message);
    write_prefix_before(&mut message, total_len(&range.pieces))?;
    Ok(Encoded {
        first: message.freeze(),
        rest: range.pieces,
    })
}

fn total_len(pieces: &[Bytes]) -> usize {
    pieces.iter().map(Bytes::len).sum()
}

/// A body with one message and the status OK.
fn body(Encoded { first, rest }: Encoded) -> Body {
    let trailers = std::future::ready(Some(Ok::<_, Infallible>(ok_trailers())));
    if rest.is_empty() {
        return Body::new(Full::new(first).with_trailers(trailers));
    }
    let frames = std::iter::once(first)
        .chain(rest)
        .map(|piece| Ok(Frame::data(piece)));
    Body::new(StreamBody::new(futures::stream::iter(frames)).with_trailers(trailers))
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use http::StatusCode;
    use pontoon_proto::pb::mvccpb::KeyValue;
    use pontoon_transport::grpc_frame::PREFIX_LEN;
    use tonic::Streaming;
    use tonic::codec::{Codec, Decoder};

    use super::*;
    use crate::mvcc::versions::pair;

    #[test]
    fn only_range_is_matched() {
        assert!(is_range("/etcdserverpb.KV/Range"));
        for path in [
            "",
            "/",
            "/etcdserverpb.KV/RangeStream",
            "/etcdserverpb.KV/Put",
            "/x/Range",
        ] {
            assert!(!is_range(path), "{path}");
        }
    }

    #[tokio::test]
    async fn encoded_response_decodes_with_tonic() {
        let pairs: Vec<KeyValue> = (1..4)
            .map(|number| KeyValue {
                key: Bytes::from(format!("key {number}")),
                value: Bytes::from(vec![b'v'; 100 * number as usize]),
                mod_revision: number,
                ..KeyValue::default()
            })
            .collect();
        let header = ResponseHeader {
            revision: 9,
            ..ResponseHeader::default()
        };
        for (kvs, more, count) in [(pairs, true, 7), (Vec::new(), false, 0)] {
            let whole = RangeResponse {
                header: Some(header),
                kvs,
                more,
                count,
            };
            let mut encoded = BytesMut::zeroed(PREFIX_LEN);
            for pair in &whole.kvs {
                pair::encode_in_range(pair, &mut encoded);
            }
            let range = EncodedRange {
                kvs: encoded,
                pieces: Vec::new(),
                more,
                count,
            };
            let sent = body(complete(header, range).unwrap());
            let mut received = Streaming::new_response(decoder(), sent, StatusCode::OK, None, None);
            assert_eq!(received.message().await.unwrap(), Some(whole));
            assert_eq!(received.message().await.unwrap(), None);
        }
    }

    fn decoder() -> impl Decoder<Item = RangeResponse, Error = Status> {
        ProtobufCodec::<(), RangeResponse>::default().decoder()
    }
}
