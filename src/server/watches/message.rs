//! Watch responses that are cheap to create in large numbers. An event is encoded once for all watchers that
//! receive it in the same form. A message is a small struct that shares its encoded events with other
//! messages.

use bytes::{BufMut, Bytes, BytesMut};
use pontoon_proto::pb::etcdserverpb::{ResponseHeader, WatchResponse};
use prost::Message as _;
use prost::encoding::{bool, int64};

use super::encoding::{EncodedHeader, Events, MAX_HEADER_LEN, MAX_VARINT_FIELD_LEN};
use super::fan_out::WatchFilter;
use super::interval_tree::Keys;

/// Field numbers in `WatchResponse`.
const WATCH_ID: u32 = 2;
const FRAGMENT: u32 = 7;
/// The approximate memory use of a message, excluding its events.
const MESSAGE_OVERHEAD_BYTES: usize = 256;
/// The approximate memory use of an event, excluding its encoding.
const EVENT_OVERHEAD_BYTES: usize = 64;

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

/// The events of one watcher, from `filter.next` to `last`.
#[derive(Debug, Clone, PartialEq)]
pub struct StoredEvents {
    pub(super) watcher: u64,
    pub(super) watch_id: i64,
    pub(super) keys: Keys,
    pub(super) filter: WatchFilter,
    pub last: i64,
    /// Whether the client accepts the events in several messages.
    pub fragment: bool,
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
                // Protobuf omits fields that have their default value.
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

/// Splits a watcher's events into messages of about `limit` bytes. All but the last are marked as fragments.
pub fn fragments(revision: i64, watch_id: i64, events: Events, limit: usize) -> Vec<Message> {
    let mut fragments = Vec::new();
    let mut some = Events::new();
    let mut size = 0;
    for event in events {
        // An event cannot be split, so one that exceeds the limit gets a fragment of its own.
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

#[cfg(test)]
mod tests {
    use pontoon_proto::pb::mvccpb::{Event, KeyValue};

    use super::*;
    use crate::server::watches::encoding::EncodedEvent;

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
            leader_id: u64::MAX,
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
}
