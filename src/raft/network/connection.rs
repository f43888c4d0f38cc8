//! openraft's calls to one peer, as gRPC requests.
//!
//! openraft waits for every call to end, so each one has a time limit. [`end_when_silent`] ends an append
//! stream if the peer neither responds nor reports progress while requests are in flight. A snapshot ends with
//! its connection, which is [closed if it stalls](pontoon_transport::keep_alive).

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use pontoon_proto::pb::pontoon::peer;
use pontoon_proto::pb::pontoon::peer::peer_client::PeerClient;
use pontoon_transport::root_cause::root_cause;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::append_coalescing::{self, delay_commit_updates};
use super::heartbeats::Heartbeats;
use super::peer_metrics::MeteredClient;
use super::{ChannelKind, Peers, unless_stalled, with_timeout};
use crate::journal::{Event, Id};
use crate::raft::entry::{from_wire_log_id, from_wire_vote, to_wire_log_id, to_wire_vote};
use crate::raft::leadership::Link;
use crate::raft::log::log_store::LogStore;
use crate::raft::snapshot::SnapshotFile;
use crate::raft::{LogId, Node, Snapshot, Types, Vote};
use crate::tasks::erased;

/// Initial and maximum backoff after a failed snapshot transfer, which must be restarted from the beginning.
const SNAPSHOT_BACKOFF: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(3)];

/// How long a snapshot waits for an unreachable peer, which may only be very slow.
const MAX_SNAPSHOT_DELAY: Duration = Duration::from_secs(10);

/// One kind of connection to one peer.
pub struct PeerConnection {
    pub(super) peers: Arc<Peers>,
    pub(super) log: LogStore,
    pub(super) target: u64,
    pub(super) node: Node,
    pub(super) kind: ChannelKind,
    pub(super) heartbeats: Heartbeats,
}

impl PeerConnection {
    fn client(&self, kind: ChannelKind) -> Result<PeerClient<MeteredClient>, Status> {
        self.peers.client(self.target, &self.node, kind)
    }

    fn target(&self) -> peer::Target {
        self.peers.target(self.target)
    }

    /// Converts the error for openraft. If the peer is unreachable, the next call tries its next URL.
    fn rpc_failed(&self, status: Status) -> RPCError<Types> {
        if status.code() == Code::Unavailable {
            self.peers.rotate_url(self.target);
        }
        rpc_error(status)
    }

    async fn heartbeat(
        &self,
        request: AppendEntriesRequest<Types>,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let prev = request.prev_log_id;
        let message = append_request(request, Some(self.target()));
        let client = self.client(ChannelKind::Control);
        let heartbeat = send_heartbeat(self.peers.clone(), self.target, client, message);
        let response = timeout(
            self.peers.timing.heartbeat,
            self.heartbeats.exchange(prev, heartbeat),
        )
        .await;
        let response =
            response.unwrap_or_else(|_| Err(Status::deadline_exceeded("the next heartbeat is due")));
        response.map_err(|status| self.rpc_failed(status))
    }

    /// Sends a snapshot once the peer responds.
    async fn send_snapshot(&self, vote: Vote, snapshot: Snapshot) -> Result<SnapshotResponse<Types>, Status> {
        // Open the snapshot before waiting, because a newer one may replace it meanwhile.
        let chunks = snapshot.snapshot.chunks(Some(self.target()), Some(&vote));
        let chunks = chunks.map_err(|error| Status::internal(error.to_string()))?;
        let upto = snapshot.meta.last_log_id.map_or(0, |log_id| log_id.index);
        let transit = self.peers.begin_transit(self.target, upto);
        let health = self.peers.health();
        if health.link(self.target, Link::is_down) == Some(true) {
            tracing::info!(to = %self.node.name, "delayed a snapshot for an unreachable member");
            let responds = health.wait_for_link(self.target, |link| !link.is_down());
            tokio::select! {
                biased;
                _ = timeout(MAX_SNAPSHOT_DELAY, responds) => {}
                // The open files would keep the space that garbage collection frees meanwhile.
                () = health.wait_for_low_disk() => return Err(Status::unavailable("it is unreachable")),
            }
        }
        let began = Instant::now();
        let bytes = snapshot.snapshot.size();
        let sent = self.try_snapshot(&snapshot, chunks).await;
        if sent.is_ok() {
            // The grace period lasts until openraft has recorded the peer's new position and the peer
            // responds to heartbeats again.
            let grace = self.peers.timing.stream_idle();
            erased::spawn(async move {
                tokio::time::sleep(grace).await;
                drop(transit);
            });
        }
        self.peers.journal.record(Event::SnapshotSent {
            to: Id(self.target),
            upto,
            bytes,
            took_ms: began.elapsed().as_millis() as u64,
            why: sent.as_ref().err().map(root_cause),
        });
        if let Some(exchange) = self.peers.metrics.peer_traffic.peer(self.target) {
            exchange.snapshots_sent.record(sent.is_ok(), began.elapsed());
        }
        sent
    }

    async fn try_snapshot(
        &self,
        snapshot: &Snapshot,
        chunks: ReceiverStream<peer::SnapshotChunk>,
    ) -> Result<SnapshotResponse<Types>, Status> {
        let bytes = snapshot.snapshot.size();
        let upto = snapshot.meta.last_log_id;
        tracing::info!(to = %self.node.name, bytes, ?upto, "sending a snapshot");
        let reply = self
            .peers
            .snapshot_client(self.target, &self.node)?
            .snapshot(chunks)
            .await?
            .into_inner();
        Ok(SnapshotResponse::new(wire_vote(reply.vote)?))
    }
}

impl NetStreamAppend<Types> for PeerConnection {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        // Heartbeats are single requests. Only entries use a stream.
        if self.kind == ChannelKind::Control {
            let connection = &*self;
            let replies = input.then(move |request| connection.heartbeat(request));
            return Box::pin(async move { Ok(Box::pin(replies) as BoxStream<'s, _>) });
        }
        Box::pin(async move {
            let mut input = input;
            let Some(first) = input.next().await else {
                return Ok(Box::pin(futures::stream::empty()) as BoxStream<'s, _>);
            };
            // The vote of this peer may already have answered a step of the search for the end of its log.
            if let Some(matched) = self.peers.voter_logs.skip(self.target, &first) {
                return Ok(Box::pin(futures::stream::iter([Ok(Ok(Some(matched)))])) as BoxStream<'s, _>);
            }
            let voted_with = self.peers.voter_logs.last(self.target, first.vote.leader_id);
            let has_upto = first.prev_log_id.map_or(0, |prev| prev.index);

            // Requests are pipelined, without waiting for replies (Raft dissertation, section 10.2.2).
            let input = futures::stream::iter([first]).chain(input);
            let input =
                delay_commit_updates(input, self.log.appended(), append_coalescing::COMMIT_UPDATE_DELAY);
            // The number of requests awaiting a response.
            let in_flight = Arc::new(AtomicUsize::new(0));
            let requests = spawn_requests(input, self.target(), in_flight.clone());
            let idle = self.peers.timing.stream_idle();
            let mut client = self.client(self.kind).map_err(|status| self.rpc_failed(status))?;
            let progress_at = self.peers.progress(self.target);
            // The peer responds once it has the whole first request.
            let replies = unless_stalled(idle, &progress_at, client.append(requests)).await;
            let replies = replies.map_err(|status| self.rpc_failed(status))?.into_inner();

            let (peers, id) = (self.peers.clone(), self.target);
            let replies = replies.inspect_ok(move |reply| peers.record_position(id, reply.position));
            let replies = Box::pin(end_when_silent(replies, in_flight, idle, progress_at));
            let replies = replies.map_ok(move |result| with_hint(result, voted_with));
            let replies = end_when_behind(replies, has_upto, self.peers.oldest_sent(&self.node));
            Ok(Box::pin(replies) as BoxStream<'s, _>)
        })
    }
}

/// Produces a session's requests in a task, which ends with the session or the gRPC stream. HTTP/2 must not
/// poll `input` itself: it stops polling while the peer's window is full, and openraft purges nothing while a
/// read of the log is suspended.
fn spawn_requests(
    input: impl Stream<Item = AppendEntriesRequest<Types>> + Send + 'static,
    target: peer::Target,
    in_flight: Arc<AtomicUsize>,
) -> ReceiverStream<peer::AppendRequest> {
    // The next request is not read until HTTP/2 has taken the previous one.
    let (requests_tx, requests) = mpsc::channel(1);
    erased::spawn(async move {
        let mut input = pin!(input);
        let mut target = Some(target);
        while let Ok(slot) = requests_tx.reserve().await {
            let request = input.next().await;
            // The end counts as a request, because openraft waits until the peer ends its replies too.
            in_flight.fetch_add(1, Ordering::Relaxed);
            let Some(request) = request else { return };
            // The peer checks the target once per stream, so only the first request has it.
            slot.send(append_request(request, target.take()));
        }
    });
    ReceiverStream::new(requests)
}

async fn send_heartbeat(
    peers: Arc<Peers>,
    target: u64,
    client: Result<PeerClient<MeteredClient>, Status>,
    message: peer::AppendRequest,
) -> Result<AppendResult<Types>, Status> {
    let exchange = async { with_timeout(peers.timing.patience(), client?.heartbeat(message)).await };
    let reply = exchange
        .await
        .inspect(|reply| peers.record_position(target, reply.position));
    let response = reply.and_then(append_result);
    if response.is_err() {
        peers.metrics.heartbeats_failed.increment();
    }
    response
}

/// Yields replies until the peer has sent none and made no progress for `idle`, while requests are in flight.
fn end_when_silent(
    replies: impl Stream<Item = Result<peer::AppendReply, Status>> + Unpin,
    in_flight: Arc<AtomicUsize>,
    idle: Duration,
    progress_at: impl Fn() -> Option<Instant>,
) -> impl Stream<Item = Result<AppendResult<Types>, RPCError<Types>>> {
    futures::stream::unfold(Some((replies, in_flight, progress_at)), move |state| async move {
        let (mut replies, in_flight, progress_at) = state?;
        let reply = loop {
            let was_waiting = in_flight.load(Ordering::Relaxed) > 0;
            match unless_stalled(idle, &progress_at, replies.try_next().map(Ok)).await {
                Ok(reply) => break reply.transpose()?,
                Err(stalled) if was_waiting => break Err(stalled),
                // Nothing was in flight when the wait began, so give later requests their full timeout.
                Err(_) => {}
            }
        };
        in_flight.fetch_sub(1, Ordering::Relaxed);
        Some(match reply.and_then(append_result) {
            Ok(result) => (Ok(result), Some((replies, in_flight, progress_at))),
            Err(status) => (Err(rpc_error(status)), None),
        })
    })
}

/// Yields replies until the log must be purged up to an entry that the peer does not have yet. `has_upto` is
/// the peer's last entry. Once the stream has ended, openraft purges the log and sends a snapshot.
fn end_when_behind(
    replies: impl Stream<Item = Result<AppendResult<Types>, RPCError<Types>>> + Unpin,
    has_upto: u64,
    oldest_sent: watch::Receiver<u64>,
) -> impl Stream<Item = Result<AppendResult<Types>, RPCError<Types>>> {
    futures::stream::unfold(Some((replies, has_upto, oldest_sent)), |state| async move {
        let (mut replies, mut has_upto, mut oldest_sent) = state?;
        let reply = tokio::select! {
            biased;
            reply = replies.next() => reply?,
            Ok(_) = oldest_sent.wait_for(|oldest| *oldest > has_upto) => {
                let behind = Status::unavailable("the member needs purged entries, so it gets a snapshot");
                return Some((Err(rpc_error(behind)), None));
            }
        };
        if let Ok(Ok(Some(last))) = &reply {
            has_upto = last.index;
        }
        Some((reply, Some((replies, has_upto, oldest_sent))))
    })
}

impl NetVote<Types> for PeerConnection {
    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let response = self.peers.request_vote(
            self.target,
            &self.node,
            &request,
            &self.log,
            false,
            option.hard_ttl(),
        );
        response.await.map_err(|status| self.rpc_failed(status))
    }
}

impl NetSnapshot<Types> for PeerConnection {
    type SnapshotData = SnapshotFile;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let cancel: Pin<Box<dyn Future<Output = ReplicationClosed> + Send>> = Box::pin(cancel);
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            // `Unreachable` makes openraft back off before it sends the whole snapshot again.
            sent = self.send_snapshot(vote, snapshot) => {
                sent.map_err(|status| StreamingError::Unreachable(unreachable(&status)))
            }
        }
    }
}

/// openraft calls this when the leader has removed itself from the cluster.
impl NetTransferLeader<Types> for PeerConnection {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let sent = self
            .peers
            .request_campaign(self.target, &self.node, &request, option.hard_ttl());
        sent.await.map_err(|status| self.rpc_failed(status))?;
        Ok(Ok(()))
    }
}

impl NetBackoff<Types> for PeerConnection {
    /// Snapshots have their own backoff. All other requests use the one in
    /// [`Timing::config`](crate::raft::Timing::config).
    fn backoff(&self) -> Option<Backoff> {
        (self.kind == ChannelKind::Snapshot).then(|| Backoff::new(snapshot_backoff()))
    }
}

/// Exponential backoff.
fn snapshot_backoff() -> impl Iterator<Item = Duration> {
    let [first, last] = SNAPSHOT_BACKOFF;
    std::iter::successors(Some(first), move |pause| Some((*pause * 2).min(last)))
}

fn append_request(request: AppendEntriesRequest<Types>, target: Option<peer::Target>) -> peer::AppendRequest {
    let entries: Vec<Bytes> = request
        .entries
        .into_iter()
        .map(|mut entry| entry.encoded())
        .collect();
    peer::AppendRequest {
        target,
        vote: Some(to_wire_vote(&request.vote)),
        prev: request.prev_log_id.as_ref().map(to_wire_log_id),
        entries,
        committed: request.leader_commit.as_ref().map(to_wire_log_id),
    }
}

fn append_result(reply: peer::AppendReply) -> Result<AppendResult<Types>, Status> {
    use peer::append_reply::Result as Wire;
    match reply.result {
        Some(Wire::Appended(appended)) => Ok(Ok(appended.last.map(from_wire_log_id))),
        Some(Wire::Conflict(at)) => Ok(Err(AppendError::Conflict {
            log_id: from_wire_log_id(at),
            hint: None,
        })),
        Some(Wire::HigherVote(vote)) => Ok(Err(AppendError::HigherVote(from_wire_vote(vote)))),
        None => Err(Status::internal("append reply without a result")),
    }
}

/// Makes openraft continue its search after `last`, if the peer has rejected a later entry.
fn with_hint(mut result: AppendResult<Types>, last: Option<LogId>) -> AppendResult<Types> {
    if let Err(AppendError::Conflict { log_id, hint }) = &mut result {
        let last = last.filter(|last| last.index < log_id.index);
        *hint = last.map(|last| ConflictHint::new(vec![last]));
    }
    result
}

/// Decodes the required vote field of a peer message.
pub fn wire_vote(vote: Option<peer::Vote>) -> Result<Vote, Status> {
    vote.map(from_wire_vote)
        .ok_or_else(|| Status::invalid_argument("peer message without a vote"))
}

/// openraft backs off before it calls an unreachable peer again, and retries other errors immediately.
fn rpc_error(status: Status) -> RPCError<Types> {
    match status.code() {
        Code::Unavailable | Code::FailedPrecondition => RPCError::Unreachable(unreachable(&status)),
        _ => RPCError::Network(NetworkError::from_string(status.to_string())),
    }
}

fn unreachable(status: &Status) -> Unreachable<Types> {
    Unreachable::from_string(status.to_string())
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    async fn read_of_the_log_ends_although_http2_has_stopped_polling() {
        let (done_tx, done) = oneshot::channel();
        let read = futures::stream::once(async {
            tokio::task::yield_now().await;
            done_tx.send(()).unwrap();
            AppendEntriesRequest {
                vote: Vote::new_committed(1, 1),
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
            }
        });
        let in_flight = Arc::new(AtomicUsize::new(0));
        let requests = spawn_requests(read, peer::Target::default(), in_flight.clone());
        done.await.unwrap();
        assert_eq!(requests.count().await, 1);
        assert_eq!(
            in_flight.load(Ordering::Relaxed),
            2,
            "the end awaits a response too"
        );
    }
}
