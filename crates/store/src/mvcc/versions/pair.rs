//! Key-value pairs: their handles, and a protobuf encoding that copies `Bytes` without cloning them.
//!
//! prost clones `Bytes` before it copies them. Each clone updates a reference count that is often not in the
//! CPU cache. For a range of a thousand keys written at different times, this takes as long as the copying
//! itself.

use bytes::{BufMut, BytesMut};
use pontoon_proto::pb::mvccpb::KeyValue;
use prost::encoding::{
    WireType, decode_key, decode_varint, encode_key, encode_varint, encoded_len_varint, int64,
};

use crate::mvcc::Revision;

const KEY: u32 = 1;
const CREATE_REVISION: u32 = 2;
const MOD_REVISION: u32 = 3;
const VERSION: u32 = 4;
const VALUE: u32 = 5;
const LEASE: u32 = 6;

/// Field number of `kvs` in `RangeResponse`.
const KVS: u32 = 2;

/// Upper bound on the encoded size of all integers, tags and lengths.
const OVERHEAD: usize = 64;

/// Identifies the key-value pair of a put. It has all that is needed to measure the pair, to read it, and to
/// verify it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PairHandle {
    pub revision: Revision,
    pub fingerprint: u32,
    /// The length of the encoded pair.
    pub len: u32,
}

impl PairHandle {
    /// The bytes that the pair adds to a response, with its tag and its length.
    pub fn field_len(&self) -> usize {
        1 + encoded_len_varint(self.len.into()) + self.len as usize
    }
}

/// The bytes that these pairs add to a response.
pub fn total_len(handles: &[PairHandle]) -> usize {
    handles.iter().map(PairHandle::field_len).sum()
}

/// A borrowed key-value pair, in the form in which its source has it.
#[derive(Debug, Clone, Copy)]
pub enum Pair<'a> {
    Decoded(&'a KeyValue),
    /// Verified bytes from the engine.
    Encoded(&'a [u8]),
}

impl<'a> Pair<'a> {
    pub fn fields(self) -> KeyValueRef<'a> {
        match self {
            Pair::Decoded(pair) => KeyValueRef::of(pair, &[]),
            Pair::Encoded(encoded) => decode_ref(encoded).expect("the pair has been verified"),
        }
    }

    /// Returns a pair that retains no other data.
    pub fn to_key_value(self) -> KeyValue {
        match self {
            Pair::Decoded(pair) => pair.clone(),
            Pair::Encoded(_) => self.fields().to_key_value(),
        }
    }

    /// Appends the pair as one element of the `kvs` field of a `RangeResponse`.
    pub fn encode_in_range(self, out: &mut BytesMut) {
        match self {
            Pair::Decoded(pair) => encode_in_range(pair, out),
            Pair::Encoded(encoded) => {
                append_buffered(out, |buffer| encode_length(KVS, encoded.len(), buffer));
                out.put_slice(encoded);
            }
        }
    }
}

pub fn encode(pair: &KeyValue, out: &mut BytesMut) {
    encode_with_prefix(|_| (), pair, out);
}

/// Appends a key-value pair as one element of the `kvs` field of a `RangeResponse`.
pub fn encode_in_range(pair: &KeyValue, out: &mut BytesMut) {
    encode_with_prefix(|buffer| encode_length(KVS, encoded_len(pair), buffer), pair, out);
}

/// Appends the output of `prefix`, followed by a key-value pair.
fn encode_with_prefix(prefix: impl FnOnce(&mut &mut [u8]), pair: &KeyValue, out: &mut BytesMut) {
    let value = &pair.value;
    append_buffered(out, |buffer| {
        prefix(buffer);
        encode_bytes_header(KEY, &pair.key, buffer);
    });
    out.put_slice(&pair.key);
    append_buffered(out, |buffer| {
        encode_number(CREATE_REVISION, pair.create_revision, buffer);
        encode_number(MOD_REVISION, pair.mod_revision, buffer);
        encode_number(VERSION, pair.version, buffer);
        encode_bytes_header(VALUE, value, buffer);
    });
    out.put_slice(value);
    if pair.lease != 0 {
        append_buffered(out, |buffer| encode_number(LEASE, pair.lease, buffer));
    }
}

/// Collects small writes on the stack and appends them together, because each append to a growable buffer
/// checks its capacity.
fn append_buffered(out: &mut BytesMut, write: impl FnOnce(&mut &mut [u8])) {
    // The longest write is three numbers and a length, each a one-byte tag and up to ten bytes.
    const {
        assert!(
            OVERHEAD >= 4 * (1 + 10),
            "the buffer must hold four varint fields"
        )
    };
    let mut buffer = [0; OVERHEAD];
    let mut free = &mut buffer[..];
    write(&mut free);
    let written = OVERHEAD - free.len();
    out.put_slice(&buffer[..written]);
}

/// A decoded key-value pair that borrows from its encoding.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct KeyValueRef<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    /// Main revision of the put that started this generation.
    pub create_revision: i64,
    pub mod_revision: i64,
    /// Number of puts in this generation so far.
    pub version: i64,
    /// The lease that the key is attached to, 0 for none.
    pub lease: i64,
    /// The encoded stamp of the version, or empty. It is not part of the pair's encoding.
    pub stamp: &'a [u8],
}

impl<'a> KeyValueRef<'a> {
    pub fn of(pair: &'a KeyValue, stamp: &'a [u8]) -> Self {
        KeyValueRef {
            key: &pair.key,
            value: &pair.value,
            create_revision: pair.create_revision,
            mod_revision: pair.mod_revision,
            version: pair.version,
            lease: pair.lease,
            stamp,
        }
    }

    /// Copies the key and the value into one buffer of their own.
    pub fn to_key_value(self) -> KeyValue {
        let mut bytes = BytesMut::with_capacity(self.key.len() + self.value.len());
        bytes.extend_from_slice(self.key);
        bytes.extend_from_slice(self.value);
        let mut value = bytes.freeze();
        KeyValue {
            key: value.split_to(self.key.len()),
            value,
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            lease: self.lease,
        }
    }
}

/// Decodes the output of [`encode`]. Returns `None` for invalid input.
pub fn decode_ref(mut bytes: &[u8]) -> Option<KeyValueRef<'_>> {
    let mut found = KeyValueRef::default();
    while !bytes.is_empty() {
        let (tag, kind) = decode_key(&mut bytes).ok()?;
        let number = decode_varint(&mut bytes).ok()?;
        let mut field = || {
            let (field, rest) = bytes.split_at_checked(usize::try_from(number).ok()?)?;
            bytes = rest;
            Some(field)
        };
        match (tag, kind) {
            (KEY, WireType::LengthDelimited) => found.key = field()?,
            (VALUE, WireType::LengthDelimited) => found.value = field()?,
            (CREATE_REVISION, WireType::Varint) => found.create_revision = number as i64,
            (MOD_REVISION, WireType::Varint) => found.mod_revision = number as i64,
            (VERSION, WireType::Varint) => found.version = number as i64,
            (LEASE, WireType::Varint) => found.lease = number as i64,
            _ => return None,
        }
    }
    Some(found)
}

/// Encodes the tag and length of a bytes field. An empty field is omitted.
fn encode_bytes_header(tag: u32, bytes: &[u8], out: &mut impl BufMut) {
    if !bytes.is_empty() {
        encode_length(tag, bytes.len(), out);
    }
}

fn encode_length(tag: u32, length: usize, out: &mut impl BufMut) {
    encode_key(tag, WireType::LengthDelimited, out);
    encode_varint(length as u64, out);
}

fn encode_number(tag: u32, number: i64, out: &mut impl BufMut) {
    if number != 0 {
        int64::encode(tag, &number, out);
    }
}

fn encoded_len(pair: &KeyValue) -> usize {
    let numbers = [pair.create_revision, pair.mod_revision, pair.version, pair.lease];
    encoded_len_of(pair.key.len(), pair.value.len(), numbers)
}

/// The length of an encoded pair whose key and value have these lengths.
pub fn encoded_len_of(key_len: usize, value_len: usize, numbers: [i64; 4]) -> usize {
    // Tags up to 15 take one byte.
    let bytes = |length: usize| match length {
        0 => 0,
        length => 1 + encoded_len_varint(length as u64) + length,
    };
    let number = |number: i64| match number {
        0 => 0,
        number => 1 + encoded_len_varint(number as u64),
    };
    bytes(key_len) + bytes(value_len) + numbers.into_iter().map(number).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use pontoon_proto::pb::etcdserverpb::RangeResponse;
    use prost::Message;

    use super::*;

    #[test]
    fn encoding_matches_prost() {
        let numbers = [0, 1, 127, 128, 1 << 40, i64::MAX, -1];
        let lengths = [0, 1, 127, 128, 20_000];
        for (at, number) in numbers.into_iter().enumerate() {
            for length in lengths {
                let pair = KeyValue {
                    key: Bytes::from(vec![b'k'; length / 2]),
                    value: Bytes::from(vec![b'v'; length]),
                    create_revision: number,
                    mod_revision: numbers[(at + 1) % numbers.len()],
                    version: numbers[(at + 2) % numbers.len()],
                    lease: numbers[(at + 3) % numbers.len()],
                };
                let mut alone = BytesMut::new();
                let mut within = BytesMut::new();
                encode(&pair, &mut alone);
                assert_eq!(alone, pair.encode_to_vec());
                let expected = KeyValueRef {
                    stamp: &[],
                    key: &pair.key,
                    value: &pair.value,
                    create_revision: pair.create_revision,
                    mod_revision: pair.mod_revision,
                    version: pair.version,
                    lease: pair.lease,
                };
                assert_eq!(decode_ref(&alone), Some(expected));
                if !pair.value.is_empty() {
                    assert_eq!(
                        decode_ref(&alone[..pair.key.len() + 40.min(pair.value.len())]),
                        None
                    );
                }
                assert!(alone.len() <= OVERHEAD + pair.key.len() + pair.value.len());
                encode_in_range(&pair, &mut within);
                let response = RangeResponse {
                    kvs: vec![pair],
                    ..RangeResponse::default()
                };
                assert_eq!(within, response.encode_to_vec());
            }
        }
    }
}
