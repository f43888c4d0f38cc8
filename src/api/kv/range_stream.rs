//! The RangeStream method of the KV service: returns a range in chunks, all at one revision.
//!
//! Chunks are read as the client consumes them, off the thread that serves small requests. A stalled client
//! would keep its chunk in memory indefinitely, so its stream is aborted after a timeout.

use std::time::Duration;

use futures::Stream;
use pontoon_proto::pb::etcdserverpb::{RangeResponse, RangeStreamResponse};
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;

use crate::api::{header, read_error};
use crate::server::Server;
use crate::server::runtimes::bulk_throttle::timed;
use crate::server::runtimes::{BULK_RESPONSE_BYTES, LongWork};
use crate::state::RangeChunks;

/// How long a client may stall without reading any data.
const MAX_STALL: Duration = Duration::from_secs(60);

type Chunk = Result<RangeStreamResponse, Status>;

/// Starts reading the chunks, and returns them as a stream.
pub fn stream(server: Server, mut chunks: RangeChunks) -> impl Stream<Item = Chunk> {
    let (to, from) = mpsc::channel(1);
    let long_work = server.long_work().clone();
    let next = move || match chunks.next_chunk() {
        Ok(chunk) => chunk.map(|mut chunk| {
            // Only the last chunk has a header.
            chunk.header = chunk.header.map(|given| header(&server, given.revision));
            Ok(chunk)
        }),
        Err(error) => Some(Err(read_error(&server, error))),
    };
    long_work.spawn(send_chunks(long_work.clone(), next, to, MAX_STALL));
    receive(from)
}

async fn send_chunks(
    long_work: LongWork,
    mut next: impl FnMut() -> Option<Result<RangeResponse, Status>>,
    to: mpsc::Sender<Chunk>,
    max_stall: Duration,
) {
    let mut sent = 0;
    // An error means that the client has disconnected or stalled.
    while let Ok(Ok(room)) = timeout(max_stall, to.reserve()).await {
        let (Some(chunk), took) = timed(&mut next) else {
            return;
        };
        sent += chunk.as_ref().map_or(0, Message::encoded_len);
        let is_end = chunk.is_err();
        room.send(chunk.map(|range| RangeStreamResponse {
            range_response: Some(range),
        }));
        if is_end {
            return;
        }
        if sent > BULK_RESPONSE_BYTES {
            long_work.throttle().pause_task(took).await;
        }
    }
}

/// Yields chunks up to and including the last chunk or the first error.
fn receive(from: mpsc::Receiver<Chunk>) -> impl Stream<Item = Chunk> {
    let is_last = |chunk: &Chunk| match chunk {
        Ok(chunk) => chunk
            .range_response
            .as_ref()
            .is_some_and(|range| range.header.is_some()),
        Err(_) => true,
    };
    futures::stream::unfold(Some(from), move |from| async move {
        let mut from = from?;
        let chunk = from.recv().await.unwrap_or_else(|| {
            let seconds = MAX_STALL.as_secs();
            Err(Status::aborted(format!(
                "pontoon: the client read no data for {seconds} s"
            )))
        });
        let rest = (!is_last(&chunk)).then_some(from);
        Some((chunk, rest))
    })
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, StreamExt};

    use super::*;

    #[tokio::test]
    async fn stalled_client_stream_is_aborted() {
        let (to, from) = mpsc::channel(1);
        let endless = || Some(Ok(RangeResponse::default()));
        // Returns even though no chunk has been consumed.
        send_chunks(
            LongWork::start(100).expect("threads"),
            endless,
            to,
            Duration::from_millis(20),
        )
        .await;
        let mut chunks = Box::pin(receive(from));
        assert!(
            chunks
                .next()
                .now_or_never()
                .flatten()
                .is_some_and(|chunk| chunk.is_ok())
        );
        let end = chunks.next().now_or_never().flatten().expect("it is told");
        assert_eq!(end.expect_err("no data").code(), tonic::Code::Aborted);
        assert!(chunks.next().now_or_never().flatten().is_none());
    }
}
