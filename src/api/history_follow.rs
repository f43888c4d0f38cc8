//! The Follow method of the History service: streams all changes to an archiver, as fast as it reads them.
//!
//! The member never waits for the archiver. Changes are read from the store, off the thread that serves small
//! requests, and at most one response is queued. A client that stalls, or that stays behind the compacted
//! revision, loses its stream and with it the pin that delays garbage collection.
//!
//! A partitioned member would look idle. The stream therefore passes the read barrier every second, and ends
//! if that fails. Each pass also lets the archiver record until when it is complete.

use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryFutureExt};
use pontoon_proto::error::Error;
use pontoon_proto::message;
use pontoon_proto::pb::pontoon::client::{FollowRequest, FollowResponse, StreamStart};
use pontoon_store::state::ChangeCursor;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::{Status, Streaming};

use super::stall_timeout::MAX_STALL;
use super::{encoded_stream, header, read_error, status};
use crate::admission::{Permit, Resource};
use crate::server::Server;
use crate::server::credentials::Credentials;
use crate::server::runtimes::bulk_throttle::timed;

/// The pause after the stream has caught up. Polling batches the changes, and costs writes nothing.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The memory of a response without a large value, while it is read and encoded.
const RESPONSE_BYTES: usize = 1 << 20;
/// Long enough for an election.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// Validates the first request, and starts the task that sends the changes. The task ends with the stream.
pub async fn start(
    server: Server,
    credentials: Credentials,
    mut requests: Streaming<FollowRequest>,
) -> Result<Body, Status> {
    let first = timeout(MAX_STALL, requests.message())
        .await
        .map_err(|_| stalled())??;
    let first = first.ok_or_else(message::follow_without_request)?;
    pass_barrier(&server).await?;
    server.permit_root(&credentials).await.map_err(status)?;
    if ![0, server.cluster_id()].contains(&first.cluster_id) {
        return Err(message::follow_wrong_cluster(
            server.cluster_id(),
            first.cluster_id,
        ));
    }
    let cursor = ChangeCursor::new(server.reader().clone(), first.from_revision).map_err(status)?;
    acknowledge(&server, first);

    let ticket = credentials.ticket.clone();
    let (to, responses) = mpsc::channel(1);
    // The error has its own channel, as the queue of a stalled client is full.
    let (end, error) = oneshot::channel();
    server.long_work().clone().spawn(async move {
        let result = tokio::select! {
            result = send_changes(&server, &credentials, cursor, &to) => result,
            () = receive_acknowledgements(&server, requests) => Ok(()),
            () = to.closed() => Ok(()),
            () = server.wait_stopping() => Err(status(Error::Stopped)),
        };
        if let Err(error) = result {
            // The client may have disconnected.
            let _ = end.send(error);
        }
    });
    let responses = ReceiverStream::new(responses).map(move |(message, memory)| {
        // If the memory were released here, the connection might not get it back, which would end the stream.
        ticket.hold_piece(Some(memory));
        Ok(message)
    });
    let error = futures::stream::once(error).filter_map(|error| std::future::ready(error.ok().map(Err)));
    Ok(encoded_stream::body(responses.chain(error)))
}

async fn send_changes(
    server: &Server,
    credentials: &Credentials,
    mut cursor: ChangeCursor,
    to: &mpsc::Sender<(Bytes, Permit)>,
) -> Result<(), Status> {
    let ticket = &credentials.ticket;
    // A response is read only once the client is ready for it, so that a slow stream holds only one.
    let await_room = async || {
        let room = to
            .reserve()
            .and_then(|room| ticket.wait_for_client().map(|()| Ok(room)));
        timeout(MAX_STALL, room)
            .await
            .ok()
            .and_then(Result::ok)
            .ok_or_else(stalled)
    };
    let finish = async |mut response: FollowResponse, mut memory: Permit| {
        // The caller may have lost the root role since the stream started.
        server.permit_root(credentials).await.map_err(status)?;
        response.header = Some(header(server, server.reader().revision()));
        // The permit is settled only after the last copy, which the pool would otherwise not expect.
        let message = encoded_stream::encode(&response)?;
        if message.len() > RESPONSE_BYTES {
            // Streams that wait for more memory must not keep it from each other.
            drop(memory);
            memory = ticket.reserve_message(message.len()).await.map_err(status)?;
        }
        memory.shrink_to(message.len() as u64);
        Ok::<_, Status>((message, memory))
    };
    let archives = server.archives();
    let archived = archives.all().into_iter().filter(|archive| archive.revision > 0);
    let start = StreamStart {
        archived_locations: archived.map(|archive| archive.location).collect(),
        time_ms: now_ms(),
        serving_since_ms: archives.serving_since_ms.get().copied().unwrap_or(0),
        locations: archives.locations().into_iter().collect(),
        locations_with_files: archives.locations_with_files().into_iter().collect(),
        ..StreamStart::default()
    };
    let first = finish(cursor.first_response(start), ticket.account().no_memory()).await?;
    await_room().await?.send(first);
    // While it is catching up, a stream takes turns with other bulk reads.
    let mut threads = Resource::BulkReads;
    let mut barrier_passed: Option<Instant> = None;
    let mut pin_moved = Instant::now();
    loop {
        let room = await_room().await?;
        let is_heartbeat = barrier_passed.is_none_or(|at| at.elapsed() >= HEARTBEAT_INTERVAL);
        if is_heartbeat {
            let time_ms = now_ms();
            pass_barrier(server).await?;
            cursor.mark_complete(time_ms);
            barrier_passed = Some(Instant::now());
        }
        let newest = server.reader().revision();
        let account = ticket.account();
        let (memory, slot) = if cursor.position() < newest {
            let memory = ticket.reserve_message(RESPONSE_BYTES).await.map_err(status)?;
            let slot = account.read_slot(threads).await.map_err(status)?;
            (memory, Some(slot))
        } else {
            (account.no_memory(), None)
        };
        let (response, took) = timed(|| cursor.next_response());
        let has_caught_up = cursor.position() >= newest;
        if !has_caught_up {
            threads = Resource::BulkReads;
            // Within the slot, or many streams would run up a debt that every bulk read has to wait for.
            server.long_work().throttle().pause_task(took).await;
            tokio::task::yield_now().await;
        }
        if let Some(slot) = slot {
            slot.release(took);
        }
        let response = response.map_err(|error| read_error(server, error))?;
        if !cursor.is_behind_compaction() {
            pin_moved = Instant::now();
        } else if pin_moved.elapsed() > MAX_STALL {
            return Err(status(Error::Compacted));
        }
        if is_heartbeat
            || !response.changes.is_empty()
            || response.auth.is_some()
            || response.complete_ms != 0
        {
            room.send(finish(response, memory).await?);
        }
        if has_caught_up {
            threads = Resource::Reads;
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns when the request stream fails. A client that only closes it keeps receiving changes.
async fn receive_acknowledgements(server: &Server, mut requests: Streaming<FollowRequest>) {
    loop {
        match requests.message().await {
            Ok(Some(request)) => acknowledge(server, request),
            Ok(None) => std::future::pending().await,
            Err(_) => return,
        }
    }
}

fn acknowledge(server: &Server, request: FollowRequest) {
    if request.archived_revision > 0 || request.report.is_some() {
        let revision = request.archived_revision.min(server.reader().revision());
        server
            .archives()
            .record(revision, request.report.unwrap_or_default());
    }
}

fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}

async fn pass_barrier(server: &Server) -> Result<(), Status> {
    let passed = timeout(BARRIER_TIMEOUT, server.barrier().wait_linearizable()).await;
    passed.unwrap_or(Err(Error::NoLeader)).map(drop).map_err(status)
}

fn stalled() -> Status {
    message::client_stalled(MAX_STALL.as_secs())
}
