//! The RangeStream method of the KV service: returns a range in chunks, all at one revision.
//!
//! A chunk is read when the client is ready for it, on the same threads as a Range of that size.

use bytes::{BufMut, Bytes, BytesMut};
use futures::Stream;
use pontoon_proto::pb::etcdserverpb::RangeResponse;
use pontoon_store::state::{RangeChunks, ReadSize, SLICE_BYTES};
use pontoon_transport::grpc_frame::{PREFIX_LEN, write_length_prefix};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use tonic::Status;

use crate::admission::Ticket;
use crate::api::streamed::read_size;
use crate::api::{header, read_error, status};
use crate::server::Server;

/// The number of the only field of `RangeStreamResponse`.
const RANGE_RESPONSE: u32 = 1;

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
        let memory = self.ticket.reserve_message().await.map_err(status)?;
        let size = read_size(self.keys, self.bytes);
        let (server, mut chunks) = (self.server.clone(), self.chunks);
        let next = async move {
            let message = next_message(&server, &mut chunks);
            if size == ReadSize::Bulk {
                server.long_work().throttle().pause_thread();
            }
            (message, chunks)
        };
        let read = self.server.long_work().read(self.ticket.account(), size, next);
        let (message, chunks) = read.await.map_err(status)?;
        let message = message?;
        self.chunks = chunks;
        self.bytes += message.len();
        self.ticket.hold_piece(Some(memory));
        Ok(Some((message, self)))
    }
}

fn next_message(server: &Server, chunks: &mut RangeChunks) -> Result<Bytes, Status> {
    let mut kvs = BytesMut::with_capacity(2 * SLICE_BYTES);
    let rest = chunks.next_chunk(&mut kvs);
    let mut rest = rest.map_err(|error| read_error(server, error))?;
    rest.header = rest.header.map(|given| header(server, given.revision));
    frame(&rest, &kvs)
}

/// Copies the chunk into a buffer without spare capacity, because the account pays only for a message's length.
fn frame(rest: &RangeResponse, kvs: &[u8]) -> Result<Bytes, Status> {
    let len = rest.encoded_len() + kvs.len();
    let head_len = PREFIX_LEN + key_len(RANGE_RESPONSE) + encoded_len_varint(len as u64);
    let mut framed = BytesMut::with_capacity(head_len + len);
    framed.put_bytes(0, PREFIX_LEN);
    encode_key(RANGE_RESPONSE, WireType::LengthDelimited, &mut framed);
    encode_varint(len as u64, &mut framed);
    rest.encode_raw(&mut framed);
    framed.put_slice(kvs);
    write_length_prefix(&mut framed)?;
    Ok(framed.freeze())
}
