//! The Range method of the KV service, without the intermediate structs.
//!
//! The generated service would copy each key-value pair out of the store into a struct, encode it and drop
//! it, which costs thousands of allocations for a thousand keys. Here the store encodes the key-value pairs
//! directly into one buffer (or, for a bulk read, into pieces), which becomes the gRPC message.

use bytes::{Bytes, BytesMut};
use pontoon_proto::pb::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use pontoon_store::state::{EncodedRange, OpCounts, Reader};
use pontoon_transport::grpc_frame::{PREFIX_LEN, write_prefix_before};
use prost::Message;
use tonic::Status;

use super::Counted;

/// The response for one key usually fits without a reallocation.
const INITIAL_CAPACITY: usize = 512;

/// Returns the revision of the read and the encoded range, with space reserved for the length prefix.
pub(super) fn read(reader: &Reader, request: &RangeRequest) -> Counted<(i64, EncodedRange)> {
    let mut buffer = BytesMut::with_capacity(INITIAL_CAPACITY);
    buffer.extend_from_slice(&[0; PREFIX_LEN]);
    (reader.encoded_range(request, buffer), OpCounts::of_one_range())
}

/// A message with its length prefix.
pub(super) struct Encoded {
    first: Bytes,
    /// The remaining pieces of a bulk read.
    rest: Vec<Bytes>,
}

impl Encoded {
    pub fn len(&self) -> usize {
        self.first.len() + total_len(&self.rest)
    }

    pub fn into_pieces(self) -> impl Iterator<Item = Bytes> {
        std::iter::once(self.first).chain(self.rest)
    }
}

/// Appends the other fields and writes the length prefix. Protobuf allows fields in any order, so they can
/// appear between the key-value pairs.
pub(super) fn complete(header: ResponseHeader, range: EncodedRange) -> Result<Encoded, Status> {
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

#[cfg(test)]
mod tests {
    use http_body_util::Full;
    use pontoon_proto::codec::ProtobufCodec;
    use pontoon_proto::pb::mvccpb::KeyValue;
    use pontoon_store::mvcc::encode_in_range;
    use tonic::Streaming;
    use tonic::codec::{Codec, Decoder};

    use super::*;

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
                encode_in_range(pair, &mut encoded);
            }
            let range = EncodedRange {
                kvs: encoded,
                pieces: Vec::new(),
                more,
                count,
            };
            let sent = Full::new(Bytes::from_iter(
                complete(header, range).unwrap().into_pieces().flatten(),
            ));
            let mut received = Streaming::new_request(decoder(), sent, None, None);
            assert_eq!(received.message().await.unwrap(), Some(whole));
            assert_eq!(received.message().await.unwrap(), None);
        }
    }

    fn decoder() -> impl Decoder<Item = RangeResponse, Error = Status> {
        ProtobufCodec::<(), RangeResponse>::default().decoder()
    }
}
