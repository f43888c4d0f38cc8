//! The RangeStream method of the KV service: returns a range in chunks, all at one revision.
//!
//! Chunks are read as the client consumes them, on the same threads as a Range of that size.

use futures::{Stream, TryStreamExt};
use pontoon_proto::pb::etcdserverpb::RangeStreamResponse;
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_store::state::{RangeChunks, ReadSize};
use prost::Message;
use tonic::Status;

use crate::admission::{Permit, Ticket};
use crate::api::stall_timeout::{MAX_STALL, with_stall_timeout};
use crate::api::streamed::read_size;
use crate::api::{header, read_error, status};
use crate::server::Server;

/// Starts reading the chunks, and returns them as a stream.
pub fn stream(
    server: Server,
    ticket: Ticket,
    chunks: RangeChunks,
) -> impl Stream<Item = Result<RangeStreamResponse, Status>> {
    let long_work = server.long_work().clone();
    let reader = ChunkReader {
        server,
        ticket: ticket.clone(),
        keys: chunks.max_keys(),
        chunks,
        bytes: 0,
    };
    let source = futures::stream::try_unfold(reader, ChunkReader::read);
    let (task, responses) = with_stall_timeout(source, MAX_STALL);
    long_work.spawn(task);
    responses.map_ok(move |(response, memory)| {
        // If the memory were released here, the encoded chunk might not get it back, which would end the stream.
        ticket.hold_piece(Some(memory));
        response
    })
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
    async fn read(mut self) -> Result<Option<((RangeStreamResponse, Permit), Self)>, Status> {
        let mut memory = self.ticket.reserve_message().await.map_err(status)?;
        let size = read_size(self.keys, self.bytes);
        let mut chunks = self.chunks;
        let long_work = self.server.long_work().clone();
        let next = async move {
            let chunk = chunks.next_chunk();
            if size == ReadSize::Bulk {
                long_work.throttle().pause_thread();
            }
            (chunk, chunks)
        };
        let read = self.server.long_work().read(self.ticket.account(), size, next);
        let (chunk, chunks) = read.await.map_err(status)?;
        self.chunks = chunks;
        let Some(mut chunk) = chunk.map_err(|error| read_error(&self.server, error))? else {
            return Ok(None);
        };
        // Only the last chunk has a header.
        chunk.header = chunk.header.map(|given| header(&self.server, given.revision));
        let len = chunk.encoded_len();
        // Small keys take several times their encoded size as structs.
        let structs = chunk.kvs.capacity() * size_of::<KeyValue>();
        memory.shrink_to((len + structs) as u64);
        self.bytes += len;
        let range_response = Some(chunk);
        Ok(Some(((RangeStreamResponse { range_response }, memory), self)))
    }
}
