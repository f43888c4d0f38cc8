//! Sends a large message in pieces, without holding it in memory.
//!
//! gRPC needs the length of a message before its first byte. Versions are immutable, so a [`Cursor`] over them runs
//! twice: once to [`measure`] them, and once as the client reads. For a range, the first pass needs only the
//! index. A message is a list of [`Parts`], each of them either encoded already or such a cursor. It then
//! needs memory for two or three pieces, whatever its size.
//!
//! Both passes run in short steps on the threads for long reads, where clients take turns. A failure in the second
//! pass ends the call before the message is complete, and Go clients then report only an unexpected EOF. So
//! that pass waits for the repair of a damaged value.

mod pin;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::{Stream, TryStreamExt, stream};
use pontoon_proto::error::Error;
use pontoon_proto::message;
use pontoon_store::state::{PIECE_BYTES, ReadError, ReadSize, SLICE_BYTES, View};
use pontoon_transport::grpc_frame::{PREFIX_LEN, write_prefix_before};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::time::Instant;
use tonic::Status;

pub use self::pin::Pin;
use super::{read_error, status};
use crate::admission::{Account, Permit, Ticket};
use crate::server::Server;
use crate::server::runtimes::BULK_RESPONSE_BYTES;
use crate::server::watches::REPAIR_POLL_INTERVAL;

/// An encoded part of this size is sent without copying it.
pub const SHARED_BYTES: usize = 32 << 10;
/// A turn of the first pass ends with the step that exceeds this time.
const MEASURING_TURN: Duration = Duration::from_millis(1);
/// How long a piece waits for a repair. Most repairs take less than a second.
const MAX_REPAIR_WAIT: Duration = Duration::from_secs(10);
/// The approximate time to write [`SLICE_BYTES`] to a connection. The write happens elsewhere, so it is not
/// measured.
const SEND_TIME: Duration = Duration::from_micros(100);
/// A decoded message takes about this many times its encoded size.
const DECODED_COPIES: u64 = 4;

/// Encodes stored versions. Two copies of a cursor must produce the same bytes.
pub trait Cursor: Send + 'static {
    /// Appends the next piece, which may be empty. After an error, the cursor is at the same piece.
    fn encode_next(&mut self, view: &mut View, out: &mut BytesMut) -> Result<(), ReadError>;

    /// Skips the next piece, and returns its length.
    fn measure_next(&mut self, view: &mut View) -> Result<usize, ReadError>;

    fn is_done(&self) -> bool;

    /// The number of keys that the cursor is known to visit.
    fn keys(&self) -> usize;
}

/// A cursor at its start, and the size of its output.
pub struct Measured {
    cursor: Box<dyn Cursor>,
    pin: Arc<Pin>,
    /// The bytes that the cursor has yet to produce.
    pub len: usize,
    largest_piece: usize,
    size: ReadSize,
}

/// The class of a read of this many keys and bytes.
pub fn read_size(keys: usize, bytes: usize) -> ReadSize {
    if bytes > BULK_RESPONSE_BYTES || Some(keys) > ReadSize::Long.max_keys() {
        ReadSize::Bulk
    } else {
        ReadSize::Long
    }
}

/// Runs a copy of a cursor to its end, and also returns that copy.
pub async fn measure<C: Cursor + Clone>(
    server: &Server,
    account: &Account,
    pin: &Arc<Pin>,
    mut cursor: C,
) -> Result<(Measured, C), ReadError> {
    let mut measured = Measured {
        cursor: Box::new(cursor.clone()),
        pin: pin.clone(),
        len: 0,
        largest_piece: 0,
        size: read_size(cursor.keys(), 0),
    };
    while !cursor.is_done() {
        let size = measured.size;
        let turn = async move {
            let began = Instant::now();
            let mut view = measured.pin.view()?;
            while !cursor.is_done() && began.elapsed() < MEASURING_TURN {
                let len = cursor.measure_next(&mut view)?;
                measured.len += len;
                measured.largest_piece = measured.largest_piece.max(len);
            }
            Ok::<_, ReadError>((measured, cursor))
        };
        (measured, cursor) = server.long_work().read(account, size, turn).await??;
        measured.size = read_size(cursor.keys(), measured.len);
        if measured.len as u64 > ReadSize::Bulk.max_bytes() {
            return Err(Error::ResponseTooLarge.into());
        }
    }
    Ok((measured, cursor))
}

enum Part {
    Encoded(Bytes),
    Stored(Measured),
}

/// Consecutive parts of an encoding.
#[derive(Default)]
pub struct Parts {
    parts: VecDeque<Part>,
    len: usize,
}

impl Parts {
    pub fn of(message: &impl Message) -> Parts {
        let mut parts = Parts::default();
        parts.push(message.encode_to_vec());
        parts
    }

    pub fn push(&mut self, encoded: impl Into<Bytes>) {
        let encoded = encoded.into();
        self.len += encoded.len();
        self.parts.push_back(Part::Encoded(encoded));
    }

    pub fn push_stored(&mut self, measured: Measured) {
        self.len += measured.len;
        self.parts.push_back(Part::Stored(measured));
    }

    /// Adds a length-delimited protobuf field.
    pub fn push_field(&mut self, number: u32, content: Parts) {
        let mut head = Vec::new();
        encode_key(number, WireType::LengthDelimited, &mut head);
        encode_varint(content.len as u64, &mut head);
        self.push_after(head, content);
    }

    /// Adds a gRPC message.
    pub fn push_message(&mut self, content: Parts) -> Result<(), Status> {
        let mut prefix = vec![0; PREFIX_LEN];
        write_prefix_before(&mut prefix, content.len)?;
        self.push_after(prefix, content);
        Ok(())
    }

    fn push_after(&mut self, head: Vec<u8>, mut content: Parts) {
        self.push(head);
        self.len += content.len;
        self.parts.append(&mut content.parts);
    }
}

/// The unsent part of some gRPC messages.
pub struct Streamed {
    server: Server,
    ticket: Ticket,
    parts: VecDeque<Part>,
    len: usize,
    /// Translates a failure for the client.
    reported: fn(Error) -> Error,
    /// The memory of the parts.
    _memory: Option<Permit>,
}

impl Streamed {
    pub fn new(server: &Server, ticket: &Ticket, messages: Parts, reported: fn(Error) -> Error) -> Streamed {
        Streamed {
            server: server.clone(),
            ticket: ticket.clone(),
            parts: messages.parts,
            len: messages.len,
            reported,
            _memory: None,
        }
    }

    pub fn holding(self, memory: Option<Permit>) -> Streamed {
        Streamed {
            _memory: memory,
            ..self
        }
    }

    /// Builds each piece when the client is ready for it.
    pub fn pieces(self) -> impl Stream<Item = Result<Bytes, Status>> + Send + 'static {
        stream::try_unfold(self, |mut this| async move {
            while !this.parts.is_empty() {
                match this.next_piece().await {
                    Ok(piece) if piece.is_empty() => {}
                    Ok(piece) => return Ok(Some((piece, this))),
                    Err(error) => return Err(read_error(&this.server, error.map_refusal(this.reported))),
                }
            }
            this.ticket.take_piece();
            Ok(None)
        })
    }

    /// Decodes a single message as a whole, for a caller in this process.
    pub async fn decode<T: Message + Default>(self) -> Result<T, Status> {
        let memory = self.ticket.reserve(DECODED_COPIES * self.len as u64).await;
        let memory = memory.map_err(self.reported).map_err(status)?;
        let ticket = self.ticket.clone();
        let whole: BytesMut = self.pieces().try_collect().await?;
        // The caller usually responds with the contents.
        ticket.hold_piece(Some(memory));
        decode(whole.freeze())
    }

    /// Takes a large encoded part. Otherwise joins the small ones, and a step of the cursor after them.
    async fn next_piece(&mut self) -> Result<Bytes, ReadError> {
        let mut small = 0;
        let mut bytes = 0;
        while let Some(Part::Encoded(part)) = self.parts.get(small)
            && part.len() < SHARED_BYTES
            && bytes < SLICE_BYTES
        {
            small += 1;
            bytes += part.len();
        }
        let stored_bytes = match self.parts.get_mut(small) {
            Some(Part::Encoded(large)) if small == 0 => {
                let piece = std::mem::take(large);
                self.ticket.reserve_piece(piece.len()).await?;
                return Ok(piece);
            }
            Some(Part::Stored(measured)) => measured.largest_piece,
            _ => 0,
        };
        self.ticket.reserve_piece(bytes + stored_bytes).await?;
        let mut piece = BytesMut::with_capacity(bytes + stored_bytes.min(PIECE_BYTES));
        for part in self.parts.drain(..small) {
            if let Part::Encoded(part) = part {
                piece.put(part);
            }
        }
        match self.parts.pop_front() {
            Some(Part::Stored(measured)) => piece = self.read_step(measured, piece).await?,
            Some(other) => self.parts.push_front(other),
            None => {}
        }
        Ok(piece.freeze())
    }

    async fn read_step(
        &mut self,
        mut measured: Measured,
        mut piece: BytesMut,
    ) -> Result<BytesMut, ReadError> {
        let long_work = self.server.long_work();
        let size = measured.size;
        let before = piece.len();
        let deadline = Instant::now() + MAX_REPAIR_WAIT;
        let mut is_last_attempt = false;
        loop {
            let step = async move {
                let view = measured.pin.view().map_err(ReadError::from);
                let result = view.and_then(|mut view| measured.cursor.encode_next(&mut view, &mut piece));
                (result, measured, piece)
            };
            let result;
            (result, measured, piece) = long_work.read(self.ticket.account(), size, step).await?;
            let Err(error) = result else { break };
            let is_damage = matches!(
                error,
                ReadError::Refused(Error::Repairing | Error::VersionDamaged)
            );
            if !is_damage || is_last_attempt || Instant::now() >= deadline {
                return Err(error);
            }
            // A repair may have ended since the read, so one more attempt follows the end.
            is_last_attempt = !self.server.reader().store().is_repairing();
            piece.truncate(before);
            tokio::select! {
                () = tokio::time::sleep(REPAIR_POLL_INTERVAL) => {}
                // Some repairs need a restart, which waits for this response.
                () = self.server.wait_stopping() => return Err(error),
            }
        }
        let left = measured.len.checked_sub(piece.len() - before);
        let Some(left) = left.filter(|left| *left == 0 || !measured.cursor.is_done()) else {
            tracing::error!("aborted a response whose length changed between two reads of the same versions");
            return Err(Error::Timeout.into());
        };
        if left > 0 {
            measured.len = left;
            self.parts.push_front(Part::Stored(measured));
        }
        if size == ReadSize::Bulk {
            let slices = piece.len() as f64 / SLICE_BYTES as f64;
            long_work.throttle().pause_task(SEND_TIME.mul_f64(slices)).await;
        } else {
            long_work.throttle().note_other_request();
        }
        Ok(piece)
    }
}

/// Decodes a message that this member has encoded, with its prefix.
pub fn decode<T: Message + Default>(mut framed: Bytes) -> Result<T, Status> {
    framed.advance(PREFIX_LEN);
    T::decode(framed).map_err(|_| message::malformed_response())
}
