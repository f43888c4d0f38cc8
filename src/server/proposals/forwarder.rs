//! Forwards a follower's commands to the leader in batches, over one stream per leader.
//!
//! ```text
//!   requests ──► queue ──► batch ──► stream ──► leader
//!                            └─► ids ─► ResponseReader ◄── responses, in the same order
//! ```
//!
//! While batches are in flight, commands queue up for the next one. A response carries the commit index,
//! which lets this member apply the entries. That resolves most commands
//! ([`crate::raft::proposals::forwarded`]); a rejection by the leader resolves the others. If the stream
//! breaks, its reader requests a fence for the commands without a response, while new commands already use
//! the next stream.
//!
//! A call per batch would have to encode and look up headers. The cost of one stream is that a slow batch
//! delays later responses.

use std::sync::Arc;

use bytes::Bytes;
use pontoon_proto::pb::pontoon::peer;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use crate::raft::Node;
use crate::raft::entry::LeaderId;
use crate::raft::proposals::forwarded::{ForwardedProposals, OutcomeSender};
use crate::raft::proposals::space::Growth;
use crate::raft::replica::{LeaderBackoff, ProposeError, Replica};
use crate::tasks::batch::gather;

/// The maximum number of commands and bytes in a batch: well below the size limit of peer messages.
const BATCH_COMMANDS: usize = 512;
const BATCH_BYTES: usize = 4 << 20;
/// The maximum number of batches in flight.
const MAX_IN_FLIGHT_BATCHES: usize = 8;

/// An encoded command and its id.
#[derive(Clone)]
pub(crate) struct Proposal {
    pub id: u64,
    pub command: Bytes,
    pub growth: Growth,
    /// See [`crate::raft::resources::capacity`].
    pub is_large: bool,
}

/// A command to forward, and the channel for its outcome.
pub(crate) struct PendingProposal {
    pub proposal: Proposal,
    /// Set if the request is sampled, so that the leader continues its trace.
    pub traceparent: Option<String>,
    pub outcome_tx: OutcomeSender,
}

/// Forwards queued commands to the current leader, until the queue is closed.
pub(crate) async fn run_forwarder(replica: Replica, mut queue: mpsc::Receiver<PendingProposal>) {
    let mut queued = Vec::new();
    let mut in_use = None;
    let mut last_stream = peer::ForwardStreamId {
        forwarder: rand::random(),
        number: 0,
    };
    while let Some(batch) = next_batch(&mut queue, &mut queued).await {
        match stream_to_leader(&replica, in_use.take(), &mut last_stream).await {
            Ok((stream, slot)) => {
                stream
                    .send_batch(replica.forwarded_proposals(), batch, slot)
                    .await;
                in_use = Some(stream);
            }
            Err(why) => reject_all(batch, why),
        }
    }
}

/// Takes queued commands, up to the limits of a batch. Commands that do not fit stay in `queued`.
async fn next_batch(
    queue: &mut mpsc::Receiver<PendingProposal>,
    queued: &mut Vec<PendingProposal>,
) -> Option<Vec<PendingProposal>> {
    if !gather(queue, queued, BATCH_COMMANDS).await {
        return None;
    }
    let mut bytes = 0;
    let exceeds = |pending: &PendingProposal| {
        bytes += pending.proposal.command.len();
        bytes > BATCH_BYTES
    };
    // The first command is always included, regardless of its size.
    let end = queued
        .iter()
        .position(exceeds)
        .map_or(queued.len(), |end| end.max(1));
    let rest = queued.split_off(end);
    Some(std::mem::replace(queued, rest))
}

/// Returns the stream to the current leader, with a slot for one more batch. `in_use` is reused if it goes to
/// that leader.
async fn stream_to_leader(
    replica: &Replica,
    mut in_use: Option<LeaderStream>,
    last_stream: &mut peer::ForwardStreamId,
) -> Result<(LeaderStream, OwnedSemaphorePermit), &'static str> {
    loop {
        let (leader, node) = replica.leader_and_term().ok_or("no leader is known")?;
        if leader.node_id == replica.identity().member_id() {
            return Err("this member is now the leader");
        }
        let stream = match in_use.take().filter(|stream| stream.is_open_to(leader)) {
            Some(stream) => stream,
            None => {
                last_stream.number += 1;
                LeaderStream::open(replica, leader, node, *last_stream)
            }
        };
        if let Some(slot) = stream.slot(replica).await {
            return Ok((stream, slot));
        }
    }
}

fn reject_all(batch: Vec<PendingProposal>, why: &str) {
    for pending in batch {
        let outcome = Err(ProposeError::NotProposed(why.to_string()));
        let _ = pending.outcome_tx.send(outcome);
    }
}

/// The ids of a batch in flight.
struct InFlightBatch {
    ids: Vec<u64>,
    _slot: OwnedSemaphorePermit,
}

/// The stream to one leader. Batches in flight still receive their responses after it is dropped.
struct LeaderStream {
    id: peer::ForwardStreamId,
    leader: LeaderId,
    slots: Arc<Semaphore>,
    requests: mpsc::Sender<peer::ForwardRequest>,
    in_flight: mpsc::UnboundedSender<InFlightBatch>,
    target: peer::Target,
}

impl LeaderStream {
    fn open(replica: &Replica, leader: LeaderId, node: Node, id: peer::ForwardStreamId) -> Self {
        let (requests, to_send) = mpsc::channel(MAX_IN_FLIGHT_BATCHES);
        // The number of slots bounds this channel.
        let (in_flight, batches) = mpsc::unbounded_channel();
        let slots = Arc::new(Semaphore::new(MAX_IN_FLIGHT_BATCHES));
        let reader = ResponseReader {
            replica: replica.clone(),
            leader,
            stream: id,
            in_flight: batches,
        };
        // A response arrives on the consensus thread, and its commit index is needed there.
        replica
            .peers()
            .runtime()
            .spawn(reader.run(node, to_send, slots.clone()));
        LeaderStream {
            id,
            leader,
            slots,
            requests,
            in_flight,
            target: replica.peers().target(leader.node_id),
        }
    }

    fn is_open_to(&self, leader: LeaderId) -> bool {
        self.leader == leader && !self.slots.is_closed()
    }

    /// Waits for a slot. `None` if there is a later leader, or the stream has ended.
    async fn slot(&self, replica: &Replica) -> Option<OwnedSemaphorePermit> {
        tokio::select! {
            biased;
            slot = self.slots.clone().acquire_owned() => slot.ok(),
            () = replica.view().wait_superseded(self.leader) => None,
        }
    }

    async fn send_batch(
        &self,
        forwarded: &ForwardedProposals,
        batch: Vec<PendingProposal>,
        slot: OwnedSemaphorePermit,
    ) {
        let mut request = peer::ForwardRequest {
            target: Some(self.target),
            term: self.leader.term,
            stream: Some(self.id),
            marks_large: true,
            ..peer::ForwardRequest::default()
        };
        let ids = register_all(forwarded, self.leader, batch, &mut request);
        if ids.is_empty() {
            return;
        }
        if let Err(unsent) = self.in_flight.send(InFlightBatch { ids, _slot: slot }) {
            // The reader has ended, so nothing is sent.
            let ended = ProposeError::NotProposed("the stream to the leader has ended".to_string());
            return fail_all(forwarded, self.leader, &unsent.0.ids, &ended);
        }
        // If the stream has ended, the reader is about to fail the batch.
        let _ = self.requests.send(request).await;
    }
}

/// Registers a batch before it is sent. Adds the commands to send to `request`, and returns their ids.
fn register_all(
    forwarded: &ForwardedProposals,
    leader: LeaderId,
    batch: Vec<PendingProposal>,
    request: &mut peer::ForwardRequest,
) -> Vec<u64> {
    let mut ids = Vec::with_capacity(batch.len());
    request.commands.reserve(batch.len());
    for pending in batch {
        if !forwarded.register(pending.proposal.id, leader, pending.outcome_tx) {
            continue;
        }
        if let Some(traceparent) = pending.traceparent {
            let command = ids.len() as u32;
            request.traces.push(peer::ForwardedTrace { command, traceparent });
        }
        if pending.proposal.is_large {
            request.large.push(ids.len() as u32);
        }
        ids.push(pending.proposal.id);
        let Growth { stored, memory } = pending.proposal.growth;
        request.stored_bytes.push(stored.try_into().unwrap_or(u32::MAX));
        request.memory_bytes.push(memory.try_into().unwrap_or(u32::MAX));
        request.commands.push(pending.proposal.command);
    }
    ids
}

fn fail_all(forwarded: &ForwardedProposals, leader: LeaderId, ids: &[u64], why: &ProposeError) {
    let outcomes = ids.iter().map(|id| (*id, Err(why.clone())));
    forwarded.record_responses(leader, outcomes);
}

/// Reads the leader's responses.
struct ResponseReader {
    replica: Replica,
    leader: LeaderId,
    stream: peer::ForwardStreamId,
    in_flight: mpsc::UnboundedReceiver<InFlightBatch>,
}

impl ResponseReader {
    async fn run(
        mut self,
        node: Node,
        requests: mpsc::Receiver<peer::ForwardRequest>,
        slots: Arc<Semaphore>,
    ) {
        let why = self.read_responses(&node, requests).await;
        slots.close();
        self.in_flight.close();
        let mut ids = Vec::new();
        while let Some(batch) = self.in_flight.recv().await {
            ids.extend(batch.ids);
        }
        fail_all(self.replica.forwarded_proposals(), self.leader, &ids, &why);
        // Commands that were not proposed may be on the next stream already, and the fence must not apply to
        // that attempt.
        if matches!(why, ProposeError::Unknown(_)) {
            self.fence(&node, &ids).await;
        }
    }

    /// Requests a fence for as long as any of these commands has an unknown outcome and a waiting request.
    async fn fence(&self, node: &Node, ids: &[u64]) {
        let forwarded = self.replica.forwarded_proposals();
        let mut backoff = LeaderBackoff::default();
        while forwarded.is_any_pending(self.leader, ids) {
            match self
                .replica
                .peers()
                .request_fence(self.leader, node, self.stream)
                .await
            {
                Ok(last) => return forwarded.record_fence(self.leader, ids, last),
                // The leader has refused. Only the log can resolve the commands now.
                Err(status) if status.code() == Code::Aborted => return,
                Err(status) => tracing::debug!(%status, "cannot fence a forwarding stream yet"),
            }
            backoff.wait(&self.replica).await;
        }
    }

    /// Reads until the stream ends. Returns the outcome of the commands without a response.
    async fn read_responses(
        &mut self,
        node: &Node,
        requests: mpsc::Receiver<peer::ForwardRequest>,
    ) -> ProposeError {
        let requests = ReceiverStream::new(requests);
        let mut responses = match self.replica.forward(self.leader, node, requests).await {
            Ok(responses) => responses,
            Err(error) => return error,
        };
        loop {
            let outcomes = match responses.next().await {
                Ok(outcomes) => outcomes,
                Err(error) => return error,
            };
            if let Some(batch) = self.in_flight.recv().await {
                let outcomes = batch.ids.into_iter().zip(outcomes);
                self.replica
                    .forwarded_proposals()
                    .record_responses(self.leader, outcomes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    /// The ids in each batch, for commands of these sizes.
    async fn batches(sizes: &[usize]) -> Vec<Vec<u64>> {
        let (commands, mut queue) = mpsc::channel(sizes.len());
        for (id, size) in (0..).zip(sizes) {
            let command = vec![0; *size].into();
            let pending = PendingProposal {
                proposal: Proposal {
                    id,
                    command,
                    growth: Growth::default(),
                    is_large: false,
                },
                traceparent: None,
                outcome_tx: oneshot::channel().0,
            };
            assert!(commands.try_send(pending).is_ok(), "there is room");
        }
        drop(commands);
        let mut queued = Vec::new();
        let mut batches = Vec::new();
        while let Some(batch) = next_batch(&mut queue, &mut queued).await {
            batches.push(batch.iter().map(|pending| pending.proposal.id).collect());
        }
        batches
    }

    #[test]
    async fn batches_respect_count_and_size_limits() {
        assert_eq!(batches(&[10, 20, 30]).await, [[0, 1, 2]]);
        let half = BATCH_BYTES / 2;
        assert_eq!(batches(&[half, half, 1, 10]).await, [vec![0, 1], vec![2, 3]]);
        assert_eq!(batches(&[BATCH_BYTES + 1, 1]).await, [[0], [1]]);
        let many = batches(&[1; BATCH_COMMANDS + 1]).await;
        assert_eq!(many.iter().map(Vec::len).collect::<Vec<_>>(), [BATCH_COMMANDS, 1]);
    }
}
