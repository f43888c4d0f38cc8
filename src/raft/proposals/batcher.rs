//! Batches commands before they are appended to the log.
//!
//! An append has a fixed cost, however many commands it has: an fsync on each member, a message to each
//! follower, and about twenty thread switches. openraft appends everything
//! queued when it wakes, but it would wake at the first command, ahead of the tasks that are about to send
//! others. Commands therefore go first to a task that [gathers](crate::tasks::batch) them, and then sends
//! them to openraft together.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use openraft::ServerState;
use openraft::errors::{ClientWriteError, ForwardToLeader};
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use openraft::raft::responder::Responder as _;
use pontoon_proto::pb::pontoon::command::{Command, Header};
use pontoon_proto::pb::pontoon::peer::{ForwardStreamId, Shortage};
use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, Semaphore, SemaphorePermit, mpsc, oneshot};

use super::fence::Fences;
use super::forwarded::ProposalOutcome;
use crate::raft::entry::LeaderId;
use crate::raft::resources::capacity::MIN_EFFECT;
use crate::raft::{CommandBytes, CommandResult, LogId, ProposeError, Raft, Types};
use crate::tasks::batch::gather;

/// Maximum commands waiting for a batch. This far exceeds what members can have in flight.
const QUEUE_CAPACITY: usize = 65_536;
/// Maximum commands per batch.
const BATCH_MAX: usize = 4096;
/// The longest result of [`encode_suffix`].
const MAX_SUFFIX_LEN: usize = 24;

type Responder = ProgressResponder<Types, ClientWriteResult<Types>>;

/// Receives openraft's result for a command. Closed without one if Raft stops.
pub type WriteResultReceiver = oneshot::Receiver<ClientWriteResult<Types>>;

/// The [effect](crate::raft::resources::capacity) that a command may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Allowance {
    /// At most [`MIN_EFFECT`].
    Small,
    /// All that the voters have memory for.
    Large,
}

enum Request {
    Propose(Proposal),
    /// Returns the last entry after all earlier proposals, and optionally fences a stream.
    LastEntry {
        leader: LeaderId,
        fence: Option<ForwardStreamId>,
        last_tx: oneshot::Sender<Option<LogId>>,
    },
}

struct Proposal {
    leader: Option<LeaderId>,
    /// The stream on which a follower forwarded the command.
    stream: Option<ForwardStreamId>,
    allowance: Allowance,
    /// Has spare capacity for the suffix.
    command: Vec<u8>,
    responder: Responder,
}

/// Appends commands to the log in batches, while this member is the leader.
#[derive(Clone)]
pub struct ProposalBatcher {
    queue: mpsc::Sender<Request>,
    /// Proposals are refused while its only permit is held.
    pause: Arc<Semaphore>,
    /// No large command follows this entry, if it is set and of the current term.
    last_large: Arc<Mutex<Option<LogId>>>,
}

impl ProposalBatcher {
    /// Starts the task that sends batches to openraft. It ends when all clones are dropped, or when Raft
    /// has stopped.
    ///
    /// The task runs on openraft's runtime, where forwarded commands also arrive, so that these do not cross
    /// threads on their way to the log.
    pub fn start(raft: Raft, consensus: &Handle, max_effect: impl Fn() -> u64 + Send + 'static) -> Self {
        let (queue, proposals) = mpsc::channel(QUEUE_CAPACITY);
        let pause = Arc::new(Semaphore::new(1));
        consensus.spawn(run_batches(raft, proposals, pause.clone(), max_effect));
        ProposalBatcher {
            queue,
            pause,
            last_large: Arc::default(),
        }
    }

    /// Queues a command for the next batch. If `leader` is set, the command is appended only if this member is
    /// still that leader, in that term. It is refused if `stream` is fenced.
    pub async fn enqueue(
        &self,
        stream: Option<ForwardStreamId>,
        leader: Option<LeaderId>,
        command: Bytes,
        allowance: Allowance,
    ) -> WriteResultReceiver {
        let (responder, result) = ProgressResponder::complete_only();
        // The caller's thread makes the copy, so that large commands do not delay consensus.
        let mut copy = Vec::with_capacity(command.len() + MAX_SUFFIX_LEN);
        copy.extend_from_slice(&command);
        let proposal = Proposal {
            leader,
            stream,
            allowance,
            command: copy,
            responder,
        };
        // If Raft has stopped, the responder is dropped, which closes the receiver.
        let _ = self.queue.send(Request::Propose(proposal)).await;
        result
    }

    /// Queues a large command, unless an earlier one may follow the entry `applied`. It does not wait for
    /// that entry, because the commands after it in a forwarded batch would wait too.
    pub async fn enqueue_large(
        &self,
        stream: Option<ForwardStreamId>,
        leader: Option<LeaderId>,
        command: Bytes,
        applied: u64,
    ) -> Result<WriteResultReceiver, ProposeError> {
        let not_leader = || ProposeError::NotProposed("this member is not the leader".to_string());
        let leader = leader.ok_or_else(not_leader)?;
        let mut last_large = self.last_large.lock().await;
        // Taking it leaves it unset if this call is canceled after it has queued the command.
        let last = match last_large.take().filter(|last| last.leader_id == leader) {
            Some(last) => last,
            None => self.last_entry(leader, None).await.ok_or_else(not_leader)?,
        };
        // The leader's footprint does not include an unapplied large command, so two of them could exceed the
        // memory of a voter.
        if last.index > applied {
            *last_large = Some(last);
            return Err(ProposeError::NoSpace(Shortage::Busy));
        }
        let result = self
            .enqueue(stream, Some(leader), command, Allowance::Large)
            .await;
        *last_large = self.last_entry(leader, None).await;
        Ok(result)
    }

    /// Fences a stream, and returns the last entry that may have one of its commands. Returns `None` unless
    /// this member is `leader` and has room for the fence.
    pub async fn fence(&self, leader: LeaderId, stream: ForwardStreamId) -> Option<LogId> {
        self.last_entry(leader, Some(stream)).await
    }

    /// Refuses proposals until the permit is dropped, and returns the last entry of the log. Returns `None`
    /// if this member is not `leader`, or is paused already.
    pub async fn pause(&self, leader: LeaderId) -> Option<(SemaphorePermit<'_>, LogId)> {
        let permit = self.pause.try_acquire().ok()?;
        Some((permit, self.last_entry(leader, None).await?))
    }

    pub fn is_paused(&self) -> bool {
        self.pause.available_permits() == 0
    }

    async fn last_entry(&self, leader: LeaderId, fence: Option<ForwardStreamId>) -> Option<LogId> {
        let (last_tx, last) = oneshot::channel();
        let request = Request::LastEntry {
            leader,
            fence,
            last_tx,
        };
        self.queue.send(request).await.ok()?;
        last.await.ok()?
    }
}

async fn run_batches(
    raft: Raft,
    mut queue: mpsc::Receiver<Request>,
    pause: Arc<Semaphore>,
    max_effect: impl Fn() -> u64,
) {
    let mut requests = Vec::new();
    let mut fences = Fences::default();
    while gather(&mut queue, &mut requests, BATCH_MAX).await {
        let now = SystemTime::now();
        let max_effect = max_effect();
        let suffix = encode_suffix(now, max_effect.min(MIN_EFFECT));
        let is_paused = pause.available_permits() == 0;
        for request in requests.drain(..) {
            match request {
                Request::Propose(proposal)
                    if is_paused || proposal.stream.is_some_and(|id| fences.contains(id)) =>
                {
                    // This error means "not proposed", so the sender may safely retry.
                    let refused = ClientWriteError::ForwardToLeader(ForwardToLeader::empty());
                    proposal.responder.on_complete(Err(refused));
                }
                Request::Propose(mut proposal) => {
                    match proposal.allowance {
                        Allowance::Small => proposal.command.extend_from_slice(&suffix),
                        Allowance::Large => proposal.command.extend(encode_suffix(now, max_effect)),
                    }
                    let mut write = raft
                        .write(CommandBytes(proposal.command.into()))
                        .responder(proposal.responder);
                    if let Some(leader) = proposal.leader {
                        write = write.with_leader(leader);
                    }
                    // An error means that Raft has stopped. Dropping the requests closes their receivers.
                    if write.await.is_err() {
                        return;
                    }
                }
                Request::LastEntry {
                    leader,
                    fence,
                    last_tx,
                } => {
                    let mut last = last_entry_as(&raft, leader).await;
                    // Without a recorded fence, the stream could still append after `last`, so the follower
                    // must not receive that entry.
                    if last.is_some()
                        && let Some(stream) = fence
                        && !fences.add(leader, stream)
                    {
                        last = None;
                    }
                    // The caller may have stopped waiting.
                    let _ = last_tx.send(last);
                }
            }
        }
    }
}

/// The last entry of the log, if this member is `leader`. openraft handles its messages in order, so every
/// earlier write has been appended or refused by then.
async fn last_entry_as(raft: &Raft, leader: LeaderId) -> Option<LogId> {
    let last = raft.with_raft_state(move |state| {
        // The vote alone is not enough: a leader that restarted may have lost entries that others still have.
        let is_leader = state.server_state == ServerState::Leader && state.vote_ref().leader_id == leader;
        state.log_ids.last().copied().filter(|_| is_leader)
    });
    last.await.ok()?
}

/// Encodes the leader's fields as a suffix for an encoded command. Protobuf merges it into the header. Every
/// command passes here on the leader, so all times within a term come from one clock.
fn encode_suffix(now: SystemTime, max_effect: u64) -> Vec<u8> {
    let since_epoch = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    let header = Header {
        time_ms: i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX),
        max_effect,
        ..Header::default()
    };
    let suffix = Command {
        header: Some(header),
        op: None,
    };
    let encoded = suffix.encode_to_vec();
    debug_assert!(
        encoded.len() <= MAX_SUFFIX_LEN,
        "the suffix must fit into the spare capacity of a command"
    );
    encoded
}

/// Waits for a command's outcome.
pub async fn await_outcome(result: WriteResultReceiver) -> ProposalOutcome {
    await_entry(result).await.map(|(_, reply)| reply)
}

/// Waits for a command's outcome, and returns it with the log id of its entry.
pub async fn await_entry(result: WriteResultReceiver) -> Result<(LogId, CommandResult), ProposeError> {
    match result.await {
        Ok(Ok(written)) => Ok((written.log_id, written.data)),
        // It was refused before it was appended.
        Ok(Err(ClientWriteError::ForwardToLeader(forward))) => {
            Err(ProposeError::NotProposed(forward.to_string()))
        }
        // The entry may have been replicated, so a later leader may still commit it.
        Ok(Err(error)) => Err(ProposeError::Unknown(error.to_string())),
        Err(_) => Err(ProposeError::Unknown("the leader is stopping".to_string())),
    }
}
