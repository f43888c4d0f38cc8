//! gRPC messages in wire format: split from a byte stream, and scanned without being decoded.
//!
//! HTTP/2 delivers a response in chunks that do not match messages. In the stream, a message is
//!
//! ```text
//!   0  00 00 00 2a  0a 14 …            compressed? · length · message
//! ```
//!
//! and the message is a sequence of fields. Each field has a key (field number and wire type), followed by
//! either a number, or a length and that many bytes. A range of a thousand keys is a thousand such fields,
//! and the load generator only needs their count. Decoding them would copy every byte and cost more CPU time
//! than the server spends. [`FieldCounter`] counts them as the chunks arrive, in about ten steps per field.
//! [`for_each_field`] finds a few fields in a complete message.

use bytes::{Buf, Bytes};
use tonic::Status;

/// Length of the prefix before each message.
pub const GRPC_PREFIX_LEN: usize = 5;

/// Receives a message in chunks.
pub trait Sink {
    fn take(&mut self, chunk: &[u8]) -> Result<(), Status>;
}

impl Sink for Vec<u8> {
    fn take(&mut self, chunk: &[u8]) -> Result<(), Status> {
        self.extend_from_slice(chunk);
        Ok(())
    }
}

/// Splits a byte stream into messages.
#[derive(Default)]
pub struct MessageDecoder {
    head: [u8; GRPC_PREFIX_LEN],
    /// How many bytes of the prefix have arrived.
    known: usize,
    /// Missing bytes of the message, once the prefix is complete.
    left: usize,
}

impl MessageDecoder {
    /// Passes the next part of one message from `data` to `sink`, and removes it from `data`. True if that
    /// completes the message.
    pub fn decode(&mut self, data: &mut &[u8], sink: &mut impl Sink) -> Result<bool, Status> {
        if !self.read_prefix(data)? {
            return Ok(false);
        }
        let (chunk, rest) = data.split_at(self.left.min(data.len()));
        *data = rest;
        self.left -= chunk.len();
        sink.take(chunk)?;
        let is_whole = self.left == 0;
        if is_whole {
            self.known = 0;
        }
        Ok(is_whole)
    }

    /// Removes the next message from `data` without a copy, provided that `data` contains all of it.
    pub fn take_complete(&self, data: &mut Bytes) -> Option<Bytes> {
        let [0, length @ ..] = data.first_chunk::<GRPC_PREFIX_LEN>()? else {
            return None;
        };
        let length = u32::from_be_bytes(*length) as usize;
        if !self.is_complete() || data.len() - GRPC_PREFIX_LEN < length {
            return None;
        }
        data.advance(GRPC_PREFIX_LEN);
        Some(data.split_to(length))
    }

    /// Whether there is no partial message.
    pub fn is_complete(&self) -> bool {
        self.known == 0
    }

    fn read_prefix(&mut self, data: &mut &[u8]) -> Result<bool, Status> {
        if self.known == GRPC_PREFIX_LEN {
            return Ok(true);
        }
        let (taken, rest) = data.split_at((GRPC_PREFIX_LEN - self.known).min(data.len()));
        self.head[self.known..][..taken.len()].copy_from_slice(taken);
        self.known += taken.len();
        *data = rest;
        if self.known < GRPC_PREFIX_LEN {
            return Ok(false);
        }
        let [compressed, length @ ..] = self.head;
        if compressed != 0 {
            return Err(Status::internal("the server sent a compressed message"));
        }
        self.left = u32::from_be_bytes(length) as usize;
        Ok(true)
    }
}

/// Counts the occurrences of a field that is a string, bytes or a message.
pub struct FieldCounter {
    field: u64,
    count: u64,
    at: Expecting,
    number: Varint,
}

/// The element that the next byte belongs to.
#[derive(Clone, Copy, PartialEq)]
enum Expecting {
    /// A field's key.
    Key,
    /// A varint to be ignored.
    Value,
    /// The length of a field.
    Length,
    /// Bytes to be ignored.
    Skip(u64),
}

impl FieldCounter {
    pub fn of(field: u64) -> FieldCounter {
        FieldCounter {
            field,
            count: 0,
            at: Expecting::Key,
            number: Varint::default(),
        }
    }

    /// The count, or an error if the message is incomplete.
    pub fn count(&self) -> Result<u64, Status> {
        if self.at == Expecting::Key && self.number.is_whole() {
            Ok(self.count)
        } else {
            Err(malformed())
        }
    }

    fn after(&mut self, key: u64) -> Result<Expecting, Status> {
        let (kind, is_wanted) = split_key(key, self.field)?;
        self.count += u64::from(is_wanted);
        match kind {
            0 => Ok(Expecting::Value),
            1 => Ok(Expecting::Skip(8)),
            2 => Ok(Expecting::Length),
            5 => Ok(Expecting::Skip(4)),
            // Groups do not exist in proto3.
            _ => Err(malformed()),
        }
    }
}

impl Sink for FieldCounter {
    fn take(&mut self, mut chunk: &[u8]) -> Result<(), Status> {
        while let Some((first, rest)) = chunk.split_first() {
            if let Expecting::Skip(left) = self.at {
                let skipped = left.min(chunk.len() as u64);
                chunk = &chunk[skipped as usize..];
                self.at = skip(left - skipped);
                continue;
            }
            chunk = rest;
            let Some(number) = self.number.push(*first)? else {
                continue;
            };
            self.at = match self.at {
                Expecting::Key => self.after(number)?,
                Expecting::Length => skip(number),
                Expecting::Value | Expecting::Skip(_) => Expecting::Key,
            };
        }
        Ok(())
    }
}

fn skip(bytes: u64) -> Expecting {
    match bytes {
        0 => Expecting::Key,
        bytes => Expecting::Skip(bytes),
    }
}

/// The wire type of a key, and whether it is the wanted field. The wanted field must be length-delimited.
fn split_key(key: u64, wanted: u64) -> Result<(u64, bool), Status> {
    let field = key >> 3;
    let kind = key & 7;
    let is_wanted = field == wanted;
    if field == 0 || (is_wanted && kind != 2) {
        Err(malformed())
    } else {
        Ok((kind, is_wanted))
    }
}

/// Calls `take` with the content of each field that has this number.
pub fn for_each_field<'a>(
    message: &'a [u8],
    field: u64,
    mut take: impl FnMut(&'a [u8]) -> Result<(), Status>,
) -> Result<(), Status> {
    let mut rest = message;
    while !rest.is_empty() {
        let key = Varint::first(&mut rest)?;
        let (kind, is_wanted) = split_key(key, field)?;
        let length = match kind {
            0 => {
                Varint::first(&mut rest)?;
                continue;
            }
            1 => 8,
            2 => Varint::first(&mut rest)?,
            5 => 4,
            _ => return Err(malformed()),
        };
        let length = usize::try_from(length).map_err(|_| malformed())?;
        let (content, after) = rest.split_at_checked(length).ok_or_else(malformed)?;
        rest = after;
        if is_wanted {
            take(content)?;
        }
    }
    Ok(())
}

/// A varint: seven bits in each byte, the lowest first. The eighth bit is set in all bytes but the last.
#[derive(Default)]
struct Varint {
    value: u64,
    shift: u32,
}

impl Varint {
    /// Returns the value if this is its last byte.
    fn push(&mut self, byte: u8) -> Result<Option<u64>, Status> {
        if self.shift == 63 && byte > 1 {
            return Err(malformed());
        }
        self.value |= u64::from(byte & 0x7f) << self.shift;
        if byte & 0x80 != 0 {
            self.shift += 7;
            return Ok(None);
        }
        Ok(Some(std::mem::take(self).value))
    }

    /// Removes a varint from the start of `bytes`.
    fn first(bytes: &mut &[u8]) -> Result<u64, Status> {
        let mut number = Varint::default();
        loop {
            let (first, rest) = bytes.split_first().ok_or_else(malformed)?;
            *bytes = rest;
            if let Some(number) = number.push(*first)? {
                return Ok(number);
            }
        }
    }

    fn is_whole(&self) -> bool {
        self.shift == 0
    }
}

fn malformed() -> Status {
    Status::internal("the response is not a valid message")
}

#[cfg(test)]
mod tests {
    use pontoon_proto::pb::etcdserverpb::{RangeResponse, ResponseHeader};
    use pontoon_proto::pb::mvccpb::KeyValue;
    use prost::Message;

    use super::*;

    /// The field number of `kvs` in a `RangeResponse`.
    const KVS: u64 = 2;

    fn message(keys: usize, value: usize) -> Vec<u8> {
        let kv = KeyValue {
            key: b"/bench/17".as_slice().into(),
            mod_revision: i64::MAX,
            value: vec![0x12; value].into(),
            ..KeyValue::default()
        };
        let response = RangeResponse {
            header: Some(ResponseHeader {
                cluster_id: u64::MAX,
                ..ResponseHeader::default()
            }),
            kvs: vec![kv; keys],
            more: true,
            count: 1 << 40,
        };
        response.encode_to_vec()
    }

    fn framed(messages: &[&[u8]]) -> Vec<u8> {
        let framed = |message: &&[u8]| {
            let length = u32::try_from(message.len()).unwrap().to_be_bytes();
            [&[0], &length[..], message].concat()
        };
        messages.iter().flat_map(framed).collect()
    }

    fn count(message: &[u8], pieces: usize) -> Result<u64, Status> {
        let mut counter = FieldCounter::of(KVS);
        for chunk in message.chunks(pieces) {
            counter.take(chunk)?;
        }
        counter.count()
    }

    /// The values of the pairs.
    fn values(message: &[u8]) -> Result<Vec<Vec<u8>>, Status> {
        let mut values = Vec::new();
        for_each_field(message, KVS, |kv| {
            for_each_field(kv, 5, |value| {
                values.push(value.to_vec());
                Ok(())
            })
        })?;
        Ok(values)
    }

    #[test]
    fn messages_are_decoded_at_any_chunk_size() {
        let messages = [&b"one"[..], b"", &[7; 300], b"four"];
        let stream = framed(&messages);
        for size in 1..stream.len() {
            let mut decoder = MessageDecoder::default();
            let mut found = Vec::new();
            let mut message = Vec::new();
            for mut chunk in stream.chunks(size) {
                while !chunk.is_empty() {
                    if decoder.decode(&mut chunk, &mut message).unwrap() {
                        found.push(std::mem::take(&mut message));
                    }
                }
            }
            assert_eq!(found, messages, "pieces of {size}");
            assert!(decoder.is_complete());
        }
    }

    #[test]
    fn truncated_message_is_incomplete() {
        let stream = framed(&[b"one"]);
        for length in 1..stream.len() {
            let mut decoder = MessageDecoder::default();
            let whole = decoder.decode(&mut &stream[..length], &mut Vec::new());
            assert_eq!((whole.unwrap(), decoder.is_complete()), (false, false));
        }
    }

    #[test]
    fn complete_message_is_not_copied() {
        let mut stream = Bytes::from(framed(&[b"one", b"", &[7; 300]]));
        stream.truncate(stream.len() - 1);
        let decoder = MessageDecoder::default();
        for message in [&b"one"[..], b""] {
            assert_eq!(decoder.take_complete(&mut stream).as_deref(), Some(message));
        }
        let left = stream.clone();
        assert_eq!(
            decoder.take_complete(&mut stream),
            None,
            "its last byte is missing"
        );
        assert_eq!(stream, left);
    }

    #[test]
    fn compressed_message_is_rejected() {
        let result = MessageDecoder::default().decode(&mut &[1, 0, 0, 0, 1, 7][..], &mut Vec::new());
        assert_eq!(result.unwrap_err().code(), tonic::Code::Internal);
    }

    #[test]
    fn fields_are_counted_at_any_chunk_size() {
        for (keys, value) in [(0, 0), (1, 0), (3, 127), (5, 128), (2, 20_000)] {
            let message = message(keys, value);
            for size in [1, 2, 3, 7, 130, 16_384, message.len()] {
                assert_eq!(count(&message, size).ok(), Some(keys as u64), "{value}, {size}");
            }
        }
        assert_eq!(FieldCounter::of(KVS).count().ok(), Some(0));
    }

    #[test]
    fn truncated_message_has_no_count() {
        let message = message(2, 10);
        // A message truncated at a field boundary is still valid.
        let ends = [0, 13, 13 + 35, 13 + 70, 13 + 72];
        for length in 0..message.len() {
            let decoded = RangeResponse::decode(&message[..length]).ok();
            assert_eq!(decoded.is_some(), ends.contains(&length), "{length}");
            let counted = count(&message[..length], 7).ok();
            assert_eq!(counted, decoded.map(|found| found.kvs.len() as u64), "{length}");
        }
    }

    #[test]
    fn other_wire_types_are_skipped() {
        // Field 15: eight bytes, four bytes, a number.
        let others = [&[0x79; 9][..], &[0x7d; 5], &[0x78, 0x80, 0x01]].concat();
        let message = [&others, &message(2, 1)[..]].concat();
        assert_eq!(count(&message, 5).ok(), Some(2));
        assert_eq!(values(&message).ok(), Some(vec![vec![0x12]; 2]));
    }

    #[test]
    fn nested_fields_are_found() {
        for (keys, value) in [(0, 0), (1, 1), (3, 127), (2, 128)] {
            let found = values(&message(keys, value)).unwrap();
            assert_eq!(found, vec![vec![0x12; value]; keys]);
        }
        let message = message(2, 10);
        for length in 0..message.len() {
            let is_message = RangeResponse::decode(&message[..length]).is_ok();
            assert_eq!(values(&message[..length]).is_ok(), is_message, "{length}");
        }
    }

    #[test]
    fn invalid_messages_are_refused() {
        for wrong in [
            // Field 0; `kvs` as a varint; groups; an 11-byte varint; a varint of more than 64 bits.
            &[0x02, 0x00][..],
            &[0x10, 0x01],
            &[0x1b, 0x1c],
            &[0x1f],
            &[
                0x08, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x01,
            ],
            &[0x08, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02],
        ] {
            assert!(count(wrong, 3).is_err(), "{wrong:x?}");
            assert!(for_each_field(wrong, KVS, |_| Ok(())).is_err(), "{wrong:x?}");
            assert!(RangeResponse::decode(wrong).is_err(), "{wrong:x?}");
        }
    }
}
