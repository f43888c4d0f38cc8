//! Converts a response to JSON incrementally.
//!
//! A range of a few hundred thousand keys takes seconds to convert, and its JSON is several times larger than
//! its protobuf encoding. A large response therefore stays encoded, and is converted as the client reads it.
//! The nested messages are converted a few at a time, on the threads for [long
//! work](crate::server::runtimes::LongWork).

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::{Buf, Bytes};
use futures::StreamExt;
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use pontoon_proto::error::Error;
use pontoon_proto::message;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use tonic::Status;
use tonic::body::Body;

use super::protobuf_json::{decode, from_json, to_json};
use crate::admission::Account;
use crate::api;
use crate::server::runtimes::LongWork;

/// Messages up to this size are converted inline, in the connection's task.
const SHORT: usize = 16 << 10;
/// The memory of a parsed JSON value, whose text can be as short as `{}`.
const PARSED_VALUE_BYTES: u64 = 256;
/// The target size of a piece of JSON, in bytes. The last element may exceed it.
const PIECE_BYTES: usize = 64 << 10;

/// Converts the message `encoded` to a JSON response body.
pub async fn json_body(long_work: &LongWork, of: &MessageDescriptor, encoded: Bytes) -> Result<Body, Status> {
    if encoded.len() <= SHORT {
        return Ok(Body::new(Full::from(to_json(&decode(of, encoded)?)?)));
    }
    let of = of.clone();
    let len = encoded.len();
    let pieces = long_work
        .run_slice(len, move || JsonPieces::new(&of, encoded))
        .await;
    let mut pieces = pieces.map_err(api::status)??;
    let pieces = long_work.pieces(len, std::iter::from_fn(move || pieces.next()));
    let frames = pieces.map(|text| Ok::<_, Status>(Frame::data(Bytes::from(text.map_err(api::status)??))));
    Ok(Body::new(StreamBody::new(frames)))
}

/// Converts the message `encoded` to one line of a response stream. A large message is converted off the
/// connection's task.
pub async fn result_line(
    long_work: &LongWork,
    of: &MessageDescriptor,
    encoded: Bytes,
) -> Result<Vec<u8>, Status> {
    const OPEN: &[u8] = b"{\"result\":";
    const CLOSE: &[u8] = b"}\n";
    if encoded.len() <= SHORT {
        return Ok([OPEN, &to_json(&decode(of, encoded)?)?, CLOSE].concat());
    }
    let of = of.clone();
    let convert = async move {
        let mut line = Vec::with_capacity(encoded.len() / 2 * 3);
        line.extend(OPEN);
        let mut pieces = JsonPieces::new(&of, encoded)?;
        while let Some(piece) = pieces.next() {
            line.extend(piece?);
            tokio::task::yield_now().await;
        }
        line.extend(CLOSE);
        Ok(line)
    };
    long_work.run(convert).await.map_err(api::status)?
}

/// Parses the request in `text`. A large request is parsed off the connection's task.
pub async fn parse_request(
    long_work: &LongWork,
    account: &Account,
    of: &MessageDescriptor,
    text: Bytes,
) -> Result<DynamicMessage, Status> {
    if text.len() <= SHORT {
        return from_json(of, &text);
    }
    let values = text.iter().filter(|byte| matches!(byte, b',' | b':')).count() as u64;
    let needed = (values * PARSED_VALUE_BYTES).saturating_sub(text.len() as u64);
    if needed > account.max_memory() {
        return Err(api::status(Error::RequestTooLarge));
    }
    let memory = account.memory_to_finish(needed).await.map_err(api::status)?;
    let of = of.clone();
    let parsed = long_work
        .run(async move { (from_json(&of, &text), memory) })
        .await;
    parsed.map_err(api::status)?.0
}

/// The parts of a message that remain to be converted.
struct JsonPieces {
    parts: VecDeque<Part>,
}

enum Part {
    Text(Vec<u8>),
    /// The messages of a field, as byte ranges of `encoded`.
    Elements {
        encoded: Bytes,
        of: MessageDescriptor,
        left: std::vec::IntoIter<Range<usize>>,
        is_first: bool,
    },
}

impl JsonPieces {
    fn new(of: &MessageDescriptor, encoded: Bytes) -> Result<Self, Status> {
        let Fields { mut lists, others } = Fields::find(of, &encoded)?;
        let others = decode(of, others.into())?;
        let mut parts = VecDeque::new();
        let mut separator = b'{';
        for field in of.fields() {
            if let Some(elements) = lists.remove(&field.number()) {
                let (open, close) = if field.is_list() { ("[", "]") } else { ("", "") };
                let name = format!("{}\"{}\":{open}", char::from(separator), field.name());
                parts.push_back(Part::Text(name.into_bytes()));
                parts.extend(field.kind().as_message().map(|of| Part::Elements {
                    encoded: encoded.clone(),
                    of: of.clone(),
                    left: elements.into_iter(),
                    is_first: true,
                }));
                parts.push_back(Part::Text(close.into()));
            } else if others.has_field(&field) {
                let mut alone = DynamicMessage::new(of.clone());
                alone.set_field(&field, others.get_field(&field).into_owned());
                // An object with this field only, without its braces.
                let mut text = to_json(&alone)?;
                text.pop();
                text[0] = separator;
                parts.push_back(Part::Text(text));
            } else {
                continue;
            }
            separator = b',';
        }
        let end: &[u8] = match separator {
            b'{' => b"{}",
            _ => b"}",
        };
        parts.push_back(Part::Text(end.to_vec()));
        Ok(JsonPieces { parts })
    }

    fn next(&mut self) -> Option<Result<Vec<u8>, Status>> {
        let mut text = Vec::new();
        while text.len() < PIECE_BYTES && !self.parts.is_empty() {
            if let Some((of, element)) = self.next_element(&mut text)
                && let Err(status) = self.convert(&of, element, &mut text)
            {
                return Some(Err(status));
            }
        }
        (!text.is_empty()).then_some(Ok(text))
    }

    /// Advances one step and appends to `text`. Returns the next message to convert, if the step reached one.
    fn next_element(&mut self, text: &mut Vec<u8>) -> Option<(MessageDescriptor, Bytes)> {
        match self.parts.front_mut()? {
            Part::Text(whole) => text.append(whole),
            Part::Elements {
                encoded,
                of,
                left,
                is_first,
            } => {
                if let Some(place) = left.next() {
                    text.extend((!std::mem::take(is_first)).then_some(b','));
                    return Some((of.clone(), encoded.slice(place)));
                }
            }
        }
        self.parts.pop_front();
        None
    }

    /// Appends a message as JSON. A large message with nested messages, such as a range in a transaction, is
    /// split into parts instead.
    fn convert(&mut self, of: &MessageDescriptor, element: Bytes, text: &mut Vec<u8>) -> Result<(), Status> {
        if element.len() > SHORT && of.fields().any(|field| field.kind().as_message().is_some()) {
            let later = std::mem::replace(self, JsonPieces::new(of, element)?);
            self.parts.extend(later.parts);
        } else {
            text.extend(to_json(&decode(of, element)?)?);
        }
        Ok(())
    }
}

/// The fields of an encoded message.
struct Fields {
    /// The byte ranges of the nested messages, by field number.
    lists: BTreeMap<u32, Vec<Range<usize>>>,
    /// All other fields, encoded.
    others: Vec<u8>,
}

impl Fields {
    fn find(of: &MessageDescriptor, encoded: &Bytes) -> Result<Self, Status> {
        let malformed = message::malformed_response;
        let is_message = |number| {
            let field = of.get_field(number);
            field.is_some_and(|field| !field.is_map() && field.kind().as_message().is_some())
        };
        let (mut lists, mut others) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
        let mut rest = &encoded[..];
        while rest.has_remaining() {
            let start = encoded.len() - rest.len();
            let tag = prost::decode_length_delimiter(&mut rest).map_err(|_| malformed())?;
            // The wire types: varint, 64-bit, length-delimited, 32-bit.
            let length = match tag & 7 {
                0 => prost::decode_length_delimiter(&mut rest).map(|_| 0),
                1 => Ok(8),
                2 => prost::decode_length_delimiter(&mut rest),
                5 => Ok(4),
                _ => return Err(malformed()),
            };
            let length = length.ok().filter(|length| *length <= rest.len());
            let body = encoded.len() - rest.len();
            let end = body + length.ok_or_else(malformed)?;
            rest = &encoded[end..];
            let number = u32::try_from(tag >> 3).map_err(|_| malformed())?;
            if tag & 7 == 2 && is_message(number) {
                lists.entry(number).or_default().push(body..end)
            } else {
                others.extend_from_slice(&encoded[start..end])
            }
        }
        Ok(Fields { lists, others })
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::pb;
    use pontoon_proto::pb::etcdserverpb::response_op::Response;
    use pontoon_proto::pb::etcdserverpb::{RangeResponse, ResponseHeader, ResponseOp, TxnResponse};
    use pontoon_proto::pb::mvccpb::KeyValue;
    use prost::Message;

    use super::*;

    fn range(pairs: usize) -> RangeResponse {
        let pair = |number: usize| KeyValue {
            key: format!("key {number}").into(),
            value: vec![b'v'; number % 300].into(),
            mod_revision: number as i64,
            ..KeyValue::default()
        };
        RangeResponse {
            header: Some(ResponseHeader {
                revision: 9,
                ..ResponseHeader::default()
            }),
            kvs: (0..pairs).map(pair).collect(),
            more: pairs % 2 == 1,
            count: pairs as i64,
        }
    }

    #[test]
    fn joined_pieces_equal_whole_message_json() {
        let named = |name: &str| pb::REFLECTION.get_message_by_name(name).unwrap();
        let mut messages = Vec::new();
        for pairs in [0, 1, 2, 3000] {
            messages.push((named("etcdserverpb.RangeResponse"), range(pairs).encode_to_vec()));
        }
        let txn = TxnResponse {
            succeeded: true,
            responses: [3000, 0, 2000]
                .map(|pairs| ResponseOp {
                    response: Some(Response::ResponseRange(range(pairs))),
                })
                .into(),
            ..TxnResponse::default()
        };
        messages.push((named("etcdserverpb.TxnResponse"), txn.encode_to_vec()));
        messages.push((named("etcdserverpb.TxnResponse"), Vec::new()));
        for (of, encoded) in messages {
            let whole = to_json(&decode(&of, encoded.clone().into()).unwrap()).unwrap();
            let mut pieces = JsonPieces::new(&of, encoded.into()).unwrap();
            let mut joined = Vec::new();
            while let Some(piece) = pieces.next() {
                let piece = piece.unwrap();
                assert!(piece.len() < 2 * PIECE_BYTES);
                joined.extend(piece);
            }
            let parse = |text: &[u8]| serde_json::from_slice::<serde_json::Value>(text).unwrap();
            assert_eq!(parse(&joined), parse(&whole));
        }
    }

    #[test]
    fn a_truncated_message_is_an_error() {
        let of = pb::REFLECTION
            .get_message_by_name("etcdserverpb.RangeResponse")
            .unwrap();
        let encoded = range(2).encode_to_vec();
        assert!(JsonPieces::new(&of, Bytes::from(encoded[..encoded.len() - 3].to_vec())).is_err());
        assert!(JsonPieces::new(&of, Bytes::from_static(&[0xff; 20])).is_err());
    }
}
