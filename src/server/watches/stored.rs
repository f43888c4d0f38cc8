//! Events that a stream reads from the store itself, as its client accepts them.
//!
//! A revision can be too large for a fan-out, such as the deletion of a million keys, and memory can be too short
//! for any. The hub then queues only a description of the events, and the watcher waits until the stream has
//! [reported](super::Watches::finish_stored) whether it can send them.

use bytes::{BufMut, BytesMut};
use pontoon_proto::pb::mvccpb::Event;
use pontoon_store::state::{ReadError, Revision, SLICE_BYTES, View};
use pontoon_store::storage;
use pontoon_transport::grpc_frame::{PREFIX_LEN, write_length_prefix};
use prost::encoding::message;

use super::fan_out::{WatchFilter, has_previous};
use super::interval_tree::Keys;
use super::message::{EVENTS, EncodedHeader, Events, Message};

/// The number of events that one step examines.
const STEP_EVENTS: usize = 2000;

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

impl StoredEvents {
    pub fn first(&self) -> i64 {
        self.filter.next
    }

    /// The start of a response: everything but the events.
    pub fn encode_head(&self, header: &EncodedHeader, fragment: bool, out: &mut BytesMut) {
        Message::fragment(self.last, self.watch_id, Events::new(), fragment).encode(header, out);
    }
}

/// Encodes stored events: as whole gRPC messages if the client accepts fragments, or else as the fields of one.
#[derive(Clone)]
pub struct EventCursor {
    events: StoredEvents,
    header: EncodedHeader,
    after: Revision,
    /// The events of the next piece. A fragment must indicate whether any follow, so it waits for the next event.
    pending: BytesMut,
    pub examined: usize,
    pub count: u64,
    pub is_done: bool,
}

impl EventCursor {
    pub fn new(events: StoredEvents, header: EncodedHeader) -> EventCursor {
        EventCursor {
            after: Revision::end_of(events.first().max(1) - 1),
            events,
            header,
            pending: BytesMut::new(),
            examined: 0,
            count: 0,
            is_done: false,
        }
    }

    /// Appends the next piece, if this step completes one.
    pub fn encode_next(&mut self, view: &View, out: &mut BytesMut) -> Result<(), ReadError> {
        let mut events = view.events_after(self.after);
        for _ in 0..STEP_EVENTS {
            let next = events.next().transpose()?;
            let Some((position, event, is_damaged)) = next.filter(|(at, ..)| at.main <= self.events.last)
            else {
                self.is_done = true;
                self.flush(out);
                break;
            };
            if self.wants(&event) {
                if self.pending.len() >= SLICE_BYTES {
                    self.flush(out);
                    break;
                }
                match self.complete(view, event, is_damaged, position.main) {
                    Ok(event) => message::encode(EVENTS, &event, &mut self.pending),
                    Err(storage::Error::OverBudget) => break,
                    Err(error) => return Err(error.into()),
                }
                self.count += 1;
            }
            self.after = position;
            self.examined += 1;
        }
        Ok(())
    }

    fn wants(&self, event: &Event) -> bool {
        let StoredEvents { keys, filter, .. } = &self.events;
        let kv = event.kv.as_ref();
        kv.is_some_and(|kv| keys.contains(&kv.key) && filter.wants(event, kv.mod_revision))
    }

    /// Returns the event as the watcher receives it.
    fn complete(
        &self,
        view: &View,
        mut event: Event,
        is_damaged: bool,
        revision: i64,
    ) -> storage::Result<Event> {
        if is_damaged {
            return Err(storage::Error::DamagedVersion(revision));
        }
        if let Some(kv) = event
            .kv
            .as_ref()
            .filter(|kv| self.events.filter.prev_kv && has_previous(kv))
        {
            event.prev_kv = view.prev_kv(&kv.key, revision)?;
        }
        Ok(event)
    }

    fn flush(&mut self, out: &mut BytesMut) {
        let events = std::mem::take(&mut self.pending);
        if !self.events.fragment || events.is_empty() {
            return out.put(events);
        }
        let begin = out.len();
        out.put_bytes(0, PREFIX_LEN);
        self.events.encode_head(&self.header, !self.is_done, out);
        out.put(events);
        write_length_prefix(&mut out[begin..]).expect("a fragment is far below the limit of a message");
    }
}
