//! The RangeStream method of the KV service: returns a range in chunks, all at one revision.
//!
//! Chunks are read as the client consumes them, off the thread that serves small requests.

use futures::{Stream, TryStreamExt};
use pontoon_proto::pb::etcdserverpb::RangeStreamResponse;
use pontoon_store::state::RangeChunks;
use prost::Message;
use tokio::time::Instant;
use tonic::Status;

use crate::admission::{Permit, Resource, Ticket};
use crate::api::stall_timeout::{MAX_STALL, with_stall_timeout};
use crate::api::{header, read_error, status};
use crate::server::Server;
use crate::server::runtimes::BULK_RESPONSE_BYTES;
use crate::server::runtimes::bulk_throttle::timed;

/// Starts reading the chunks, and returns them as a stream.
pub fn stream(
    server: Server,
    ticket: Ticket,
    chunks: RangeChunks,
) -> impl Stream<Item = Result<RangeStreamResponse, Status>> {
    let long_work = server.long_work().clone();
    let reader = ChunkReader {
        server,
        ticket,
        chunks,
        bytes: 0,
    };
    let source = futures::stream::try_unfold(reader, ChunkReader::read);
    let (task, responses) = with_stall_timeout(source, MAX_STALL);
    long_work.spawn(task);
    responses.map_ok(|(response, _memory)| response)
}

struct ChunkReader {
    server: Server,
    ticket: Ticket,
    chunks: RangeChunks,
    /// The size of the chunks so far.
    bytes: usize,
}

impl ChunkReader {
    async fn read(mut self) -> Result<Option<((RangeStreamResponse, Permit), Self)>, Status> {
        let mut memory = self.ticket.reserve_message().await.map_err(status)?;
        let account = self.ticket.account();
        let slot = account.read_slot(Resource::Reads).await.map_err(status)?;
        let began = Instant::now();
        let (chunk, took) = timed(|| self.chunks.next_chunk());
        slot.release(began.elapsed());
        let Some(mut chunk) = chunk.map_err(|error| read_error(&self.server, error))? else {
            return Ok(None);
        };
        // Only the last chunk has a header.
        chunk.header = chunk.header.map(|given| header(&self.server, given.revision));
        let len = chunk.encoded_len();
        memory.shrink_to(len as u64);
        self.bytes += len;
        if self.bytes > BULK_RESPONSE_BYTES {
            self.server.long_work().throttle().pause_task(took).await;
        }
        let range_response = Some(chunk);
        Ok(Some(((RangeStreamResponse { range_response }, memory), self)))
    }
}
