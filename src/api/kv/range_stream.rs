//! The RangeStream method of the KV service: returns a range in chunks, all at one revision.
//!
//! A chunk is read when the client is ready for it, on the same threads as a Range of that size.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::Stream;
use pontoon_proto::error::Error;
use pontoon_store::state::{RangeChunks, ReadError};
use pontoon_transport::grpc_frame::{PREFIX_LEN, write_length_prefix};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use tonic::Status;

use crate::admission::Ticket;
use crate::api::streamed::read_size;
use crate::api::{header, read_error, status};
use crate::server::Server;

/// The number of the only field of `RangeStreamResponse`.
const RANGE_RESPONSE: u32 = 1;
/// The room for the prefix and for all fields other than the key-value pairs.
const HEAD_BYTES: usize = 96;

/// The chunks as gRPC messages.
pub fn messages(
    server: Server,
    ticket: Ticket,
    chunks: RangeChunks,
) -> impl Stream<Item = Result<Bytes, Status>> {
    let reader = ChunkReader {
        server,
        ticket,
        keys: chunks.max_keys(),
        chunks,
        bytes: 0,
    };
    futures::stream::try_unfold(reader, ChunkReader::read)
}

struct ChunkReader {
    server: Server,
    ticket: Ticket,
    chunks: RangeChunks,
    keys: usize,
    /// The size of the chunks so far.
    bytes: usize,
}

impl ChunkReader {
    async fn read(mut self) -> Result<Option<(Bytes, Self)>, Status> {
        if self.chunks.is_finished() {
            return Ok(None);
        }
        self.ticket.take_piece();
        self.ticket.wait_for_client().await;
        let len;
        (self, len) = self.step(|this| this.chunks.prepare()).await?;
        let memory = self
            .ticket
            .reserve_message(HEAD_BYTES + len)
            .await
            .map_err(status)?;
        let message;
        (self, message) = self.step(move |this| this.next_message(len)).await?;
        self.bytes += message.len();
        self.ticket.hold_piece(Some(memory));
        Ok(Some((message, self)))
    }

    /// Runs one step on the threads for a read of this size.
    async fn step<T: Send + 'static>(
        mut self,
        step: impl FnOnce(&mut Self) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<(Self, T), Status> {
        let server = self.server.clone();
        let account = self.ticket.account().clone();
        let size = read_size(self.keys, self.bytes);
        let work = async move { step(&mut self).map(|result| (self, result)) };
        let result = server
            .long_work()
            .read(&account, size, work)
            .await
            .map_err(status)?;
        result.map_err(|error| read_error(&server, error))
    }

    /// Reads a chunk whose key-value pairs take `len` bytes directly into its message.
    fn next_message(&mut self, len: usize) -> Result<Bytes, ReadError> {
        let mut framed = BytesMut::with_capacity(HEAD_BYTES + len);
        framed.put_bytes(0, HEAD_BYTES);
        let mut rest = self.chunks.next_chunk(&mut framed)?;
        rest.header = rest.header.map(|given| header(&self.server, given.revision));
        let mut head = vec![0; PREFIX_LEN];
        encode_key(RANGE_RESPONSE, WireType::LengthDelimited, &mut head);
        encode_varint((rest.encoded_len() + framed.len() - HEAD_BYTES) as u64, &mut head);
        rest.encode_raw(&mut head);
        framed.advance(HEAD_BYTES - head.len());
        framed[..head.len()].copy_from_slice(&head);
        write_length_prefix(&mut framed).map_err(|_| Error::ResponseTooLarge)?;
        Ok(framed.freeze())
    }
}
