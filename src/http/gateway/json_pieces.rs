//! Converts responses to JSON incrementally.
//!
//! A range of a few hundred thousand keys takes seconds to convert, and its JSON is several times larger than
//! its protobuf encoding. A [`JsonWriter`] therefore converts one nested message at a time, as the bytes arrive.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes, BytesMut};
use pontoon_store::state::ReadSize;
use prost_reflect::{FieldDescriptor, MessageDescriptor};
use tonic::Status;

use super::json_request::from_json;
use super::protobuf_json::{decode, to_json};
use crate::admission::Account;
use crate::api;
use crate::http::local_call::{Converter, Field, Responses, SHORT_BYTES};
use crate::server::runtimes::LongWork;

/// The responses of a call as JSON.
pub struct JsonResponses {
    responses: Responses,
    of: MessageDescriptor,
    /// Set for a stream, whose responses are lines. Some clients expect one line in each HTTP chunk, so a message
    /// up to this size is converted as a whole.
    max_whole_line: Option<usize>,
    /// Set in the middle of a message.
    writer: Option<JsonWriter>,
}

impl JsonResponses {
    pub fn new(responses: Responses, of: MessageDescriptor, max_whole_line: Option<usize>) -> Self {
        JsonResponses {
            responses,
            of,
            max_whole_line,
            writer: None,
        }
    }

    pub fn is_within_message(&self) -> bool {
        self.writer.is_some()
    }

    /// See [`Responses::finish`].
    pub async fn finish(self) -> Result<(), Status> {
        self.responses.finish().await
    }

    /// The next piece of text, which may be empty.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Status> {
        let (mut text, writer) = match self.writer.take() {
            Some(writer) => self.responses.convert(writer).await?,
            None => {
                let Some(len) = self.responses.next_message().await? else {
                    return Ok(None);
                };
                let writer = JsonWriter::new(self.of.clone(), len, self.max_whole_line.is_some());
                if Some(len) <= self.max_whole_line {
                    self.responses.convert_whole(writer).await?
                } else {
                    self.responses.convert(writer).await?
                }
            }
        };
        if !self.responses.is_message_done() {
            self.writer = Some(writer);
        } else if self.max_whole_line.is_some() {
            text.extend(b"}\n");
        }
        Ok(Some(text))
    }
}

/// Converts a request to a gRPC message. A large one is converted off the connection's task, in its client's turn.
pub async fn parse_request(
    long_work: &LongWork,
    account: &Account,
    of: &MessageDescriptor,
    text: Bytes,
) -> Result<Bytes, Status> {
    if text.len() <= SHORT_BYTES {
        return from_json(of, &text);
    }
    let of = of.clone();
    let parse = async move { from_json(&of, &text) };
    long_work
        .read(account, ReadSize::Long, parse)
        .await
        .map_err(api::status)?
}

/// Converts one message. The elements of a list must be adjacent in its encoding.
struct JsonWriter {
    /// The messages that have begun and not ended, outermost first.
    objects: Vec<Object>,
    /// The number of bytes that were consumed.
    position: usize,
    /// The text before the message, until it is written.
    prefix: &'static [u8],
}

struct Object {
    of: MessageDescriptor,
    /// The position at which its encoding ends.
    end: usize,
    /// The character before the next field.
    separator: u8,
    /// The number of the field whose list is open.
    list: Option<u32>,
    /// The encoded fields that are not messages. They wait for their turn, so that the order is always the same.
    scalars: BTreeMap<u32, Vec<u8>>,
}

impl JsonWriter {
    fn new(of: MessageDescriptor, len: usize, is_line: bool) -> JsonWriter {
        JsonWriter {
            objects: vec![Object::new(of, len)],
            position: 0,
            prefix: if is_line { b"{\"result\":" } else { b"" },
        }
    }
}

impl Converter for JsonWriter {
    fn convert(&mut self, input: &mut BytesMut, text: &mut Vec<u8>) -> Result<(), Status> {
        text.extend(std::mem::take(&mut self.prefix));
        while let Some(object) = self.objects.last_mut() {
            if self.position == object.end {
                object.write_scalars(u32::MAX, text)?;
                text.extend(if object.separator == b'{' { "{}" } else { "}" }.as_bytes());
                self.objects.pop();
                continue;
            }
            let Some(field) = Field::peek(input) else { break };
            let descriptor = object.of.get_field(field.number);
            let nested = descriptor.filter(|it| field.is_delimited && !it.is_map());
            let nested = nested.and_then(|it| Some((it.kind().as_message()?.clone(), it)));
            match nested {
                // Such as a range in a transaction.
                Some((of, descriptor)) if field.end > SHORT_BYTES && has_messages(&of) => {
                    object.begin_field(&descriptor, text)?;
                    self.objects.push(Object::new(of, self.position + field.end));
                    self.position += field.start;
                    input.advance(field.start);
                    continue;
                }
                _ if input.len() < field.end => break,
                Some((of, descriptor)) => {
                    object.begin_field(&descriptor, text)?;
                    let encoded = input.split_to(field.end).freeze().slice(field.start..);
                    text.extend(to_json(&decode(&of, encoded)?)?);
                }
                None => object
                    .scalars
                    .entry(field.number)
                    .or_default()
                    .extend(input.split_to(field.end)),
            }
            self.position += field.end;
        }
        Ok(())
    }
}

fn has_messages(of: &MessageDescriptor) -> bool {
    of.fields().any(|field| field.kind().as_message().is_some())
}

impl Object {
    fn new(of: MessageDescriptor, end: usize) -> Object {
        Object {
            of,
            end,
            separator: b'{',
            list: None,
            scalars: BTreeMap::new(),
        }
    }

    /// Writes what precedes a nested message.
    fn begin_field(&mut self, field: &FieldDescriptor, text: &mut Vec<u8>) -> Result<(), Status> {
        if self.list == Some(field.number()) {
            text.push(b',');
            return Ok(());
        }
        self.write_scalars(field.number(), text)?;
        text.push(std::mem::replace(&mut self.separator, b','));
        text.extend(format!("\"{}\":", field.name()).as_bytes());
        self.list = field.is_list().then(|| field.number());
        text.extend(self.list.map(|_| b'['));
        Ok(())
    }

    /// Closes any list, and writes the scalar fields whose number is less than `before`.
    fn write_scalars(&mut self, before: u32, text: &mut Vec<u8>) -> Result<(), Status> {
        text.extend(self.list.take().map(|_| b']'));
        let later = self.scalars.split_off(&before);
        let earlier = std::mem::replace(&mut self.scalars, later);
        let encoded = Bytes::from_iter(earlier.into_values().flatten());
        if encoded.is_empty() {
            return Ok(());
        }
        if let [b'{', fields @ .., b'}'] = &to_json(&decode(&self.of, encoded)?)?[..]
            && !fields.is_empty()
        {
            text.push(std::mem::replace(&mut self.separator, b','));
            text.extend(fields);
        }
        Ok(())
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
        // A streamed range has its other fields first.
        let head = RangeResponse {
            kvs: Vec::new(),
            ..range(3)
        };
        let kvs = RangeResponse {
            kvs: range(3).kvs,
            ..RangeResponse::default()
        };
        messages.push((
            named("etcdserverpb.RangeResponse"),
            [head.encode_to_vec(), kvs.encode_to_vec()].concat(),
        ));
        for (of, encoded) in messages {
            let whole = to_json(&decode(&of, encoded.clone().into()).unwrap()).unwrap();
            for part_bytes in [7, 5000, usize::MAX] {
                let mut writer = JsonWriter::new(of.clone(), encoded.len(), false);
                let mut input = BytesMut::new();
                let mut joined = Vec::new();
                for part in encoded.chunks(part_bytes).chain([&[][..]]) {
                    input.extend_from_slice(part);
                    writer.convert(&mut input, &mut joined).unwrap();
                    assert!(input.len() <= SHORT_BYTES);
                }
                assert_eq!(String::from_utf8(joined), String::from_utf8(whole.clone()));
            }
        }
    }
}
