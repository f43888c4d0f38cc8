//! The parts of watch responses that are encoded once and shared: events, and a stream's header.

use std::cell::OnceCell;

use bytes::{Bytes, BytesMut};
use pontoon_proto::pb::etcdserverpb::ResponseHeader;
use pontoon_proto::pb::mvccpb::Event;
use pontoon_store::mvcc::EVENTS_FIELD;
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, message};
use smallvec::SmallVec;

/// The header's field number in `WatchResponse`.
const HEADER: u32 = 1;
/// The longest varint field on the wire, with its key.
pub(super) const MAX_VARINT_FIELD_LEN: usize = 11;
/// The maximum size of an encoded header: a key, a length and five varints.
pub(super) const MAX_HEADER_LEN: usize = 2 + 5 * MAX_VARINT_FIELD_LEN;

/// Encoded events, each a complete protobuf field. The common case of one
/// event needs no allocation.
pub type Events = SmallVec<Bytes, 1>;

/// The encoded header field of a stream's responses.
#[derive(Clone)]
pub struct EncodedHeader {
    bytes: [u8; MAX_HEADER_LEN],
    /// The end of the cluster and member IDs, which never change.
    ids_end: usize,
    length: usize,
}

impl EncodedHeader {
    pub fn new(header: &ResponseHeader) -> EncodedHeader {
        let ids = ResponseHeader {
            revision: 0,
            raft_term: 0,
            leader_id: 0,
            ..*header
        };
        let mut bytes = [0; MAX_HEADER_LEN];
        message::encode(HEADER, &ids, &mut &mut bytes[..]);
        let length = message::encoded_len(HEADER, &ids);
        let mut encoded = EncodedHeader {
            bytes,
            ids_end: length,
            length,
        };
        encoded.update(header.revision, header.raft_term, header.leader_id);
        encoded
    }

    /// Replaces the fields that follow the cluster and member IDs.
    pub fn update(&mut self, revision: i64, raft_term: u64, leader_id: u64) {
        let rest = ResponseHeader {
            revision,
            raft_term,
            leader_id,
            ..ResponseHeader::default()
        };
        let mut room = &mut self.bytes[self.ids_end..];
        rest.encode_raw(&mut room);
        self.length = MAX_HEADER_LEN - room.len();
        // The key and the length take one byte each.
        const {
            assert!(
                MAX_HEADER_LEN - 2 < 128,
                "the header's length must be a one-byte varint"
            )
        };
        self.bytes[1] = (self.length - 2) as u8;
    }

    pub(super) fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

/// An event that is encoded when a watcher first needs it.
pub struct EncodedEvent<'a> {
    event: &'a Event,
    plain: OnceCell<Bytes>,
    pub(super) with_previous: OnceCell<Bytes>,
}

impl<'a> EncodedEvent<'a> {
    /// Wraps an event without encoding it.
    pub fn new(event: &'a Event) -> Self {
        EncodedEvent {
            event,
            plain: OnceCell::new(),
            with_previous: OnceCell::new(),
        }
    }

    /// The memory of the encodings so far.
    pub fn size(&self) -> usize {
        self.plain.get().map_or(0, Bytes::len) + self.with_previous.get().map_or(0, Bytes::len)
    }

    /// The encoded event without the previous key-value pair.
    pub fn plain(&self) -> Bytes {
        self.plain.get_or_init(|| encode_event(self.event)).clone()
    }

    /// The encoded event with the previous key-value pair, which `previous` reads from the store.
    pub fn with_previous<E>(
        &self,
        previous: impl FnOnce() -> Result<Option<pontoon_proto::pb::mvccpb::KeyValue>, E>,
    ) -> Result<Bytes, E> {
        if let Some(bytes) = self.with_previous.get() {
            return Ok(bytes.clone());
        }
        let bytes = match previous()? {
            Some(kv) => encode_event(&Event {
                prev_kv: Some(kv),
                ..self.event.clone()
            }),
            None => self.plain(),
        };
        Ok(self.with_previous.get_or_init(|| bytes).clone())
    }
}

fn encode_event(event: &Event) -> Bytes {
    let length = event.encoded_len();
    let mut out = BytesMut::with_capacity(1 + encoded_len_varint(length as u64) + length);
    encode_key(EVENTS_FIELD, WireType::LengthDelimited, &mut out);
    encode_varint(length as u64, &mut out);
    event.encode_raw(&mut out);
    out.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn updated_header_equals_its_protobuf_encoding() {
        let mut header = ResponseHeader {
            cluster_id: u64::MAX,
            member_id: u64::MAX,
            ..ResponseHeader::default()
        };
        let mut encoded = EncodedHeader::new(&header);
        for (revision, term, leader) in [(1, 1, 7), (-1, u64::MAX, u64::MAX), (300, 2, 0), (0, 0, 0)] {
            encoded.update(revision, term, leader);
            (header.revision, header.raft_term, header.leader_id) = (revision, term, leader);
            let mut expected = Vec::new();
            message::encode(HEADER, &header, &mut expected);
            assert_eq!(encoded.as_slice(), expected);
        }
    }
}
