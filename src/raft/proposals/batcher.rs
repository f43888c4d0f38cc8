//! Batches commands before they are appended to the log.
//!
//! An append has a fixed cost, however many commands it has: an fsync on each member, a message to each
//! follower, and about twenty thread switches (docs/internals/decisions.md). openraft appends everything
//! queued when it wakes, but it would wake at the first command, ahead of the tasks that are about to send
//! others. Commands therefore go first to a task that [gathers](crate::tasks::batch) them, and then sends
//! them to openraft together.

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use pontoon_proto::pb::pontoon::command::{Command, Header};
use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::forwarded::ProposalOutcome;
use crate::raft::ProposeError;
use crate::raft::entry::LeaderId;
use crate::raft::{CommandBytes, LogId, Raft, Reply, Types};
use crate::tasks::batch::gather;

/// Maximum commands waiting for a batch. This far exceeds what members can have in flight.
const QUEUE_CAPACITY: usize = 65_536;
/// Maximum commands per batch.
const BATCH_MAX: usize = 4096;
/// The longest result of [`encode_time`].
const MAX_TIME_LEN: usize = 16;

type Responder = ProgressResponder<Types, ClientWriteResult<Types>>;

/// Receives openraft's result for a command. Closed without one if Raft stops.
pub type WriteResultReceiver = oneshot::Receiver<ClientWriteResult<Types>>;

struct Proposal {
    leader: Option<LeaderId>,
    /// Has spare capacity for the time.
    command: Vec<u8>,
    responder: Responder,
}

/// Appends commands to the log in batches, while this member is the leader.
pub struct ProposalBatcher {
    queue: mpsc::Sender<Proposal>,
}

impl ProposalBatcher {
    /// Starts the task that sends batches to openraft. It ends when this is dropped, or when Raft has
    /// stopped.
    ///
    /// The task runs on openraft's runtime, where forwarded commands also arrive, so that these do not cross
    /// threads on their way to the log.
    pub fn start(raft: Raft, consensus: &Handle) -> Self {
        let (queue, proposals) = mpsc::channel(QUEUE_CAPACITY);
        consensus.spawn(run_batches(raft, proposals));
        ProposalBatcher { queue }
    }

    /// Proposes a command. If `leader` is set, the command is appended only if this member is still that
    /// leader, in that term.
    pub async fn propose(&self, leader: Option<LeaderId>, command: Bytes) -> WriteResultReceiver {
        let (responder, result) = ProgressResponder::complete_only();
        // The caller's thread makes the copy, so that large commands do not delay consensus.
        let mut copy = Vec::with_capacity(command.len() + MAX_TIME_LEN);
        copy.extend_from_slice(&command);
        let proposal = Proposal {
            leader,
            command: copy,
            responder,
        };
        // If Raft has stopped, the responder is dropped, which closes the receiver.
        let _ = self.queue.send(proposal).await;
        result
    }
}

async fn run_batches(raft: Raft, mut queue: mpsc::Receiver<Proposal>) {
    let mut proposals = Vec::new();
    while gather(&mut queue, &mut proposals, BATCH_MAX).await {
        let time = encode_time(SystemTime::now());
        for mut proposal in proposals.drain(..) {
            proposal.command.extend_from_slice(&time);
            let mut write = raft
                .write(CommandBytes(proposal.command.into()))
                .responder(proposal.responder);
            if let Some(leader) = proposal.leader {
                write = write.with_leader(leader);
            }
            if write.await.is_err() {
                return;
            }
        }
    }
}

/// Encodes the time as a suffix for an encoded command. Protobuf merges it into the command's header. Every
/// command passes here on the leader, so all times within a term come from one clock.
fn encode_time(now: SystemTime) -> Vec<u8> {
    let since_epoch = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    let header = Header {
        time_ms: i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX),
        ..Header::default()
    };
    let suffix = Command {
        header: Some(header),
        op: None,
    };
    suffix.encode_to_vec()
}

/// Waits for a command's outcome.
pub async fn await_outcome(result: WriteResultReceiver) -> ProposalOutcome {
    await_entry(result).await.map(|(_, reply)| reply)
}

/// Waits for a command's outcome, and returns it with the log id of its entry.
pub async fn await_entry(result: WriteResultReceiver) -> Result<(LogId, Reply), ProposeError> {
    match result.await {
        Ok(Ok(written)) => Ok((written.log_id, written.data)),
        // It was refused before it was appended.
        Ok(Err(ClientWriteError::ForwardToLeader(forward))) => {
            Err(ProposeError::NotProposed(forward.to_string()))
        }
        Ok(Err(error)) => Err(ProposeError::Unknown(error.to_string())),
        Err(_) => Err(ProposeError::Unknown("the leader is stopping".to_string())),
    }
}
