//! [Streams](super::streamed) the watch responses that are large, or that are still in the store.

use std::sync::Arc;

use bytes::BytesMut;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::WatchResponse;
use pontoon_store::state::{ReadError, Revision, Versions, View};
use tonic::Status;

use super::streamed::{Cursor, Parts, Pin, Streamed, measure};
use super::{header, read_error, status};
use crate::admission::Ticket;
use crate::server::Server;
use crate::server::watches::{
    EncodedHeader, EventCursor, Message, Messages, REPAIR_POLL_INTERVAL, StoredEvents,
};

pub(super) async fn in_pieces(
    server: Arc<Server>,
    ticket: Ticket,
    messages: Messages,
) -> Result<Streamed, Status> {
    let mut all = Parts::default();
    for message in messages {
        if let Some(events) = message.as_stored() {
            add_stored(&server, &ticket, events, &mut all).await?;
            continue;
        }
        let mut head = BytesMut::new();
        let header = EncodedHeader::new(&header(&server, message.revision));
        let events = message.split(&header, &mut head);
        let mut parts = Parts::default();
        parts.push(head);
        events.into_iter().for_each(|event| parts.push(event));
        all.push_message(parts)?;
    }
    Ok(Streamed::new(&server, &ticket, all, interrupted))
}

/// Decodes a message, for a caller in this process. Returns `None` if it turns out to have nothing to report.
pub(super) async fn decode(
    server: &Server,
    ticket: &Ticket,
    message: Message,
) -> Result<Option<WatchResponse>, Status> {
    let Some(events) = message.as_stored() else {
        // The events are shared with other watchers until here. The caller may respond with them.
        let memory = ticket.reserve_piece(2 * message.encoded_len_at_most()).await;
        memory.map_err(interrupted).map_err(status)?;
        return Ok(Some(message.into_response()));
    };
    let mut parts = Parts::default();
    if !add_stored(server, ticket, events, &mut parts).await? {
        return Ok(None);
    }
    Streamed::new(server, ticket, parts, interrupted)
        .decode()
        .await
        .map(Some)
}

/// The error for a stream that fails in the middle of its events. Clients resume after this one.
fn interrupted(_: Error) -> Error {
    Error::Timeout
}

/// Adds the messages with a watcher's stored events, and returns whether there are any.
async fn add_stored(
    server: &Server,
    ticket: &Ticket,
    events: &StoredEvents,
    messages: &mut Parts,
) -> Result<bool, Status> {
    let reader = server.reader();
    let was_repairing = reader.store().is_repairing();
    let view = reader.view();
    let header = EncodedHeader::new(&header(server, events.last));
    let measured = if events.first() < view.compacted() {
        Err(Error::Compacted.into())
    } else {
        let pin = Pin::new(server, view, Revision::end_of(events.first() - 1));
        measure(
            server,
            ticket.account(),
            &pin,
            EventCursor::new(events.clone(), header.clone()),
        )
        .await
    };
    let (measured, end) = match measured {
        Ok(measured) => measured,
        Err(ReadError::Refused(mut error)) => {
            if matches!(error, Error::Repairing | Error::VersionDamaged) {
                let is_repairing = was_repairing || reader.store().is_repairing();
                error = if is_repairing {
                    Error::Repairing
                } else {
                    Error::VersionDamaged
                };
            }
            // The watcher may come back at once.
            tokio::time::sleep(REPAIR_POLL_INTERVAL).await;
            return Ok(server.watches().finish_stored(events, Err(error)));
        }
        Err(error) => return Err(read_error(server, error)),
    };
    if !server.watches().finish_stored(events, Ok(end.count)) || end.count == 0 {
        return Ok(false);
    }
    if events.fragment {
        messages.push_stored(measured);
        return Ok(true);
    }
    let mut head = BytesMut::new();
    events.encode_head(&header, false, &mut head);
    let mut message = Parts::default();
    message.push(head);
    message.push_stored(measured);
    messages.push_message(message).map(|()| true)
}

impl Cursor for EventCursor {
    fn encode_next(&mut self, view: &mut View, out: &mut BytesMut) -> Result<(), ReadError> {
        EventCursor::encode_next(self, view, out)
    }

    /// The piece is cached for the second pass.
    fn measure_next(&mut self, view: &mut View) -> Result<usize, ReadError> {
        let mut piece = BytesMut::new();
        EventCursor::encode_next(self, view, &mut piece).map(|()| piece.len())
    }

    fn is_done(&self) -> bool {
        EventCursor::is_done(self)
    }

    fn keys(&self) -> usize {
        self.count as usize
    }
}
