//! Events that a stream reads from the store itself, as its client accepts them.
//!
//! A revision can be too large for a fan-out, such as the deletion of a million keys, and memory can be too short
//! for any. The hub then queues only a description of the events, and the watcher waits until the stream has
//! [reported](super::Watches::finish_stored) whether it can send them. Equal watchers share the
//! [pieces](View::event_piece) that their streams read.

use bytes::{BufMut, BytesMut};
use pontoon_store::mvcc::EventSelection;
use pontoon_store::state::{ReadError, Revision, View};
use pontoon_transport::grpc_frame::{PREFIX_LEN, write_length_prefix};

use super::encoding::{EncodedHeader, Events};
use super::message::{Message, StoredEvents};

impl StoredEvents {
    pub fn first(&self) -> i64 {
        self.filter.next
    }

    fn selection(&self) -> EventSelection {
        EventSelection {
            keys: self.keys.to_key_range(),
            no_put: self.filter.no_put,
            no_delete: self.filter.no_delete,
            prev_kv: self.filter.prev_kv,
            last: self.last,
        }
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
    /// The position after which the next piece starts, unless the cursor is done.
    after: Option<Revision>,
    /// The number of events so far.
    pub count: u64,
}

impl EventCursor {
    pub fn new(events: StoredEvents, header: EncodedHeader) -> EventCursor {
        EventCursor {
            after: Some(Revision::end_of(events.first().max(1) - 1)),
            events,
            header,
            count: 0,
        }
    }

    pub fn is_done(&self) -> bool {
        self.after.is_none()
    }

    /// Appends the next piece.
    pub fn encode_next(&mut self, view: &View, out: &mut BytesMut) -> Result<(), ReadError> {
        let Some(after) = self.after else { return Ok(()) };
        let piece = view.event_piece(&self.events.selection(), after)?;
        self.after = piece.next;
        self.count += piece.count;
        if !self.events.fragment || piece.count == 0 {
            out.put(piece.encoded);
            return Ok(());
        }
        let begin = out.len();
        out.put_bytes(0, PREFIX_LEN);
        self.events.encode_head(&self.header, !self.is_done(), out);
        out.put(piece.encoded);
        write_length_prefix(&mut out[begin..]).expect("a fragment is far below the limit of a message");
        Ok(())
    }
}
