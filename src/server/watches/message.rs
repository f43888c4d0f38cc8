//! Watch responses that are cheap to create in large numbers. An event is encoded once for all watchers that
//! receive it in the same form. A message is a small struct that shares its encoded events with other
//! messages.

use std::cell::OnceCell;

use bytes::{BufMut, Bytes, BytesMut};
use pontoon_proto::pb::etcdserverpb::{ResponseHeader, WatchResponse};
use pontoon_proto::pb::mvccpb::Event;
use pontoon_store::mvcc::EVENTS_FIELD;
use prost::Message as _;
use prost::encoding::{WireType, bool, encode_key, encode_varint, encoded_len_varint, int64, message};
use smallvec::SmallVec;

use super::stored::StoredEvents;

/// Field numbers in `WatchResponse`.
const HEADER: u32 = 1;
const WATCH_ID: u32 = 2;
const FRAGMENT: u32 = 7;
/// The approximate memory use of a message, excluding its events.
const MESSAGE_OVERHEAD_BYTES: usize = 256;
/// The approximate memory use of an event, excluding its encoding.
const EVENT_OVERHEAD_BYTES: usize = 64;
/// The longest varint field on the wire, with its key.
const MAX_VARINT_FIELD_LEN: usize = 11;
/// The maximum size of an encoded header: a key, a length and four varints.
const MAX_HEADER_LEN: usize = 2 + 4 * MAX_VARINT_FIELD_LEN;

/// Encoded events, each a complete protobuf field. The common case of one
/// event needs no allocation.
pub type Events = SmallVec<[Bytes; 1]>;

/// A response on a watch stream. It is kept small, as one thread creates thousands of them for other threads
/// to send.
#[derive(Debug, Clone, PartialEq)]
pub struct Message {
    /// The revision for the header. The service adds the other header fields.
    pub revision: i64,
    content: Content,
}

#[derive(Debug, Clone, PartialEq)]
enum Content {
    /// A response about a watcher, without header and events.
    Control(Box<WatchResponse>),
    /// A watcher's events.
    Events {
        watch_id: i64,
        /// More events of the same revision follow.
        fragment: bool,
        events: Events,
    },
    /// A watcher's events that the stream must read from the store. It is the last message of its batch.
    Stored(Box<StoredEvents>),
}

impl Message {
    /// A response without events.
    pub fn control(revision: i64, response: WatchResponse) -> Message {
        Message {
            revision,
            content: Content::Control(Box::new(response)),
        }
    }

    /// A watcher's events.
    pub fn events(revision: i64, watch_id: i64, events: Events) -> Message {
        Message::fragment(revision, watch_id, events, false)
    }

    pub fn stored(events: StoredEvents) -> Message {
        Message {
            revision: events.last,
            content: Content::Stored(Box::new(events)),
        }
    }

    pub fn as_stored(&self) -> Option<&StoredEvents> {
        match &self.content {
            Content::Stored(events) => Some(events),
            _ => None,
        }
    }

    pub(super) fn fragment(revision: i64, watch_id: i64, events: Events, fragment: bool) -> Message {
        Message {
            revision,
            content: Content::Events {
                watch_id,
                fragment,
                events,
            },
        }
    }

    /// The number of events.
    pub fn count(&self) -> usize {
        self.encoded_events().len()
    }

    /// The approximate memory use. Shared events count in full.
    pub fn size(&self) -> usize {
        MESSAGE_OVERHEAD_BYTES + self.count() * EVENT_OVERHEAD_BYTES + self.events_len()
    }

    fn encoded_events(&self) -> &[Bytes] {
        match &self.content {
            Content::Control(_) | Content::Stored(_) => &[],
            Content::Events { events, .. } => events,
        }
    }

    fn events_len(&self) -> usize {
        self.encoded_events().iter().map(Bytes::len).sum()
    }

    /// Upper bound of the encoded length, with its header.
    pub fn encoded_len_at_most(&self) -> usize {
        let content = match &self.content {
            Content::Control(response) => response.encoded_len(),
            _ => 2 * MAX_VARINT_FIELD_LEN + self.events_len(),
        };
        MAX_HEADER_LEN + content
    }

    /// Appends the encoded response to a buffer, with this header.
    pub fn encode(&self, header: &EncodedHeader, out: &mut BytesMut) {
        self.encode_head(header, out);
        self.encoded_events()
            .iter()
            .for_each(|event| out.put_slice(event));
    }

    /// Appends everything but the events, and returns the events, which complete the response.
    pub fn split(self, header: &EncodedHeader, out: &mut BytesMut) -> Events {
        self.encode_head(header, out);
        match self.content {
            Content::Control(_) | Content::Stored(_) => Events::new(),
            Content::Events { events, .. } => events,
        }
    }

    fn encode_head(&self, header: &EncodedHeader, out: &mut BytesMut) {
        out.put_slice(header.as_slice());
        match &self.content {
            Content::Control(response) => response.encode_raw(out),
            Content::Stored(_) => unreachable!("stored events are encoded by their cursor"),
            Content::Events {
                watch_id, fragment, ..
            } => {
                if *watch_id != 0 {
                    int64::encode(WATCH_ID, watch_id, out);
                }
                if *fragment {
                    bool::encode(FRAGMENT, fragment, out);
                }
            }
        }
    }

    /// Decodes the response, for callers that don't put it on the wire. Its header has only the revision.
    pub fn into_response(self) -> WatchResponse {
        let header = ResponseHeader {
            revision: self.revision,
            ..ResponseHeader::default()
        };
        let mut out = BytesMut::new();
        self.encode(&EncodedHeader::new(&header), &mut out);
        WatchResponse::decode(out.freeze()).expect("a message encoded here can be decoded")
    }
}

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
        encoded.update(header.revision, header.raft_term);
        encoded
    }

    /// Replaces the fields that follow the IDs.
    pub fn update(&mut self, revision: i64, raft_term: u64) {
        let rest = ResponseHeader {
            revision,
            raft_term,
            ..ResponseHeader::default()
        };
        let mut room = &mut self.bytes[self.ids_end..];
        rest.encode_raw(&mut room);
        self.length = MAX_HEADER_LEN - room.len();
        // The key and the length take one byte each.
        self.bytes[1] = (self.length - 2) as u8;
    }

    fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

/// Splits a watcher's events into messages of about `limit` bytes. All but the last are marked as fragments.
pub fn fragments(revision: i64, watch_id: i64, events: Events, limit: usize) -> Vec<Message> {
    let mut fragments = Vec::new();
    let mut some = Events::new();
    let mut size = 0;
    for event in events {
        if size + event.len() > limit && !some.is_empty() {
            let full = std::mem::take(&mut some);
            fragments.push(Message::fragment(revision, watch_id, full, true));
            size = 0;
        }
        size += event.len();
        some.push(event);
    }
    fragments.push(Message::events(revision, watch_id, some));
    fragments
}

/// An event that is encoded when a watcher first needs it.
pub struct EncodedEvent<'a> {
    event: &'a Event,
    plain: OnceCell<Bytes>,
    with_previous: OnceCell<Bytes>,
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
    use pontoon_proto::pb::mvccpb::KeyValue;

    use super::*;

    fn event(key: &str, value: usize) -> Event {
        let kv = KeyValue {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: vec![b'v'; value].into(),
            mod_revision: 7,
            ..KeyValue::default()
        };
        Event {
            kv: Some(kv),
            ..Event::default()
        }
    }

    fn encoded_all(events: &[Event]) -> Events {
        events
            .iter()
            .map(|event| EncodedEvent::new(event).plain())
            .collect()
    }

    #[test]
    fn response_encoding_matches_prost() {
        let header = ResponseHeader {
            cluster_id: u64::MAX,
            member_id: 1 << 40,
            revision: 9,
            raft_term: 3,
        };
        let events = vec![event("a", 0), event("b", 500)];
        let control = WatchResponse {
            watch_id: 4,
            canceled: true,
            cancel_reason: "why".to_string(),
            ..WatchResponse::default()
        };
        let mut responses = vec![(Message::control(9, control.clone()), control)];
        for (watch_id, fragment) in [(0, false), (-1, true), (300, false)] {
            let message = Message::fragment(9, watch_id, encoded_all(&events), fragment);
            let response = WatchResponse {
                watch_id,
                fragment,
                events: events.clone(),
                ..WatchResponse::default()
            };
            responses.push((message, response));
        }
        for (message, response) in responses {
            let mut out = BytesMut::new();
            message.encode(&EncodedHeader::new(&header), &mut out);
            let header = Some(header);
            assert_eq!(out, WatchResponse { header, ..response }.encode_to_vec());
            assert!(out.len() <= message.encoded_len_at_most());
        }
    }

    #[test]
    fn encoded_events_decode_to_the_same_events() {
        let events = [event("a", 0), event("b", 5), event("c", 500)];
        let response = Message::events(9, 3, encoded_all(&events)).into_response();
        assert_eq!(response.events, events);
        assert_eq!(
            (response.watch_id, response.header.map(|h| h.revision)),
            (3, Some(9))
        );
    }

    #[test]
    fn prev_kv_is_read_once() {
        let (event, before) = (event("a", 3), event("a", 1).kv);
        let encoded = EncodedEvent::new(&event);
        let mut lookups = 0;
        for _ in 0..2 {
            let bytes = encoded.with_previous(|| -> Result<_, ()> {
                lookups += 1;
                Ok(before.clone())
            });
            let events = Events::from([bytes.unwrap()]);
            assert_eq!(
                Message::events(9, 3, events).into_response().events[0].prev_kv,
                before
            );
        }
        assert_eq!(lookups, 1);
        assert_eq!(
            encoded.with_previous(|| Err(())),
            Ok(encoded.with_previous.get().unwrap().clone())
        );
    }

    #[test]
    fn fragments_hold_all_events_in_order() {
        let events: Vec<Event> = (0..10).map(|n| event(&n.to_string(), 100)).collect();
        for (limit, count) in [(1, 10), (250, 5), (100_000, 1)] {
            let fragments = fragments(9, 3, encoded_all(&events), limit);
            let responses: Vec<_> = fragments.into_iter().map(Message::into_response).collect();
            let marks: Vec<bool> = responses.iter().map(|response| response.fragment).collect();
            assert_eq!(marks, (1..=count).map(|n| n < count).collect::<Vec<_>>());
            let all = responses.into_iter().flat_map(|response| response.events);
            assert_eq!(all.collect::<Vec<_>>(), events);
        }
    }

    #[test]
    fn updated_header_equals_its_protobuf_encoding() {
        let mut header = ResponseHeader {
            cluster_id: u64::MAX,
            member_id: u64::MAX,
            ..ResponseHeader::default()
        };
        let mut encoded = EncodedHeader::new(&header);
        for (revision, term) in [(1, 1), (-1, u64::MAX), (300, 2), (0, 0)] {
            encoded.update(revision, term);
            (header.revision, header.raft_term) = (revision, term);
            let mut expected = Vec::new();
            message::encode(HEADER, &header, &mut expected);
            assert_eq!(encoded.as_slice(), expected);
        }
    }
}
