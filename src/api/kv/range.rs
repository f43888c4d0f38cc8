//! The Range method of the KV service, without the intermediate structs.
//!
//! The generated service would copy each key-value pair out of the store into a struct, encode it and drop
//! it, which costs thousands of allocations for a thousand keys. Here the store encodes the key-value pairs
//! directly into one buffer (or, for a bulk read, into pieces), which becomes the gRPC message.

use bytes::Bytes;
use pontoon_proto::pb::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use pontoon_transport::grpc_frame::write_prefix_before;
use prost::Message;
use tonic::body::Body;
use tonic::{Request, Response, Status};

use super::unary::ok_body;
use crate::api::Api;
use crate::state::EncodedRange;

pub async fn respond(api: &Api, request: Request<RangeRequest>) -> Result<Response<Body>, Status> {
    let (header, range) = api.encoded_range(request).await?;
    let encoded = complete(header, range)?;
    let len = encoded.first.len() + total_len(&encoded.rest);
    api.response(body(encoded), len)
}

/// A message with its length prefix.
struct Encoded {
    first: Bytes,
    /// The remaining pieces of a bulk read.
    rest: Vec<Bytes>,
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

fn body(Encoded { first, rest }: Encoded) -> Body {
    ok_body(std::iter::once(first).chain(rest).map(Ok))
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use http::StatusCode;
    use pontoon_proto::codec::ProtobufCodec;
    use pontoon_proto::pb::mvccpb::KeyValue;
    use pontoon_transport::grpc_frame::PREFIX_LEN;
    use tonic::Streaming;
    use tonic::codec::{Codec, Decoder};

    use super::*;
    use crate::mvcc::versions::pair;

    #[test]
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
