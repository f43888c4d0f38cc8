//! Admits commands to the log on the leader, both its own and those that other members have forwarded.

use std::sync::Arc;

use bytes::Bytes;
use pontoon_proto::pb::pontoon::peer;
use tokio::sync::watch;

use crate::metrics::Metrics;
use crate::raft::entry::{LeaderId, leader_id};
use crate::raft::log::log_store::LogStore;
use crate::raft::proposals::batcher::{Allowance, ProposalBatcher, await_entry, await_outcome};
use crate::raft::proposals::forward_codec::ForwardResult;
use crate::raft::proposals::forwarded_traces::ForwardedTraces;
use crate::raft::proposals::space::{Growth, SpaceLedger};
use crate::raft::resources::disk_space::{Disk, Reservation};
use crate::raft::view::RaftView;
use crate::raft::{CommandResult, LogId, ProposeError, Timing};

pub struct Proposals {
    pub(super) me: u64,
    pub(super) view: RaftView,
    pub(super) log: LogStore,
    pub(super) applied: watch::Receiver<u64>,
    pub(super) batcher: ProposalBatcher,
    pub(super) space: SpaceLedger,
    pub(super) disk: Arc<Disk>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) timing: Timing,
}

impl Proposals {
    /// The space for new writes.
    pub fn space(&self) -> &SpaceLedger {
        &self.space
    }

    /// Proposes an encoded command and waits until it is applied locally. Fails on a follower.
    pub async fn propose(&self, command: Bytes) -> Result<CommandResult, ProposeError> {
        let no_leader = || ProposeError::NotProposed("no leader is known".to_string());
        let leader = self.view.leader_id().ok_or_else(no_leader)?;
        self.propose_as(leader, command).await
    }

    /// Like `propose`, and fails unless this member is `leader`, in that term.
    pub async fn propose_as(&self, leader: LeaderId, command: Bytes) -> Result<CommandResult, ProposeError> {
        self.admit().await?;
        let _room = self.reserve_disk(&command)?;
        let result = self
            .batcher
            .enqueue(None, Some(leader), command, Allowance::Small);
        await_outcome(result.await).await
    }

    /// Like `propose_as`, for a [large command](crate::raft::resources::capacity). Fails while another one is not applied yet.
    pub async fn propose_large(
        &self,
        leader: LeaderId,
        command: Bytes,
    ) -> Result<CommandResult, ProposeError> {
        self.admit().await?;
        let _room = self.reserve_disk(&command)?;
        let applied = *self.applied.borrow();
        let result = self.batcher.enqueue_large(None, Some(leader), command, applied);
        await_outcome(result.await?).await
    }

    fn reserve_disk(&self, command: &Bytes) -> Result<Option<Reservation>, ProposeError> {
        self.disk.reserve_command(command).map_err(ProposeError::NoSpace)
    }

    /// Waits until the log has room. A leader that has lost its quorum refuses proposals, so that they can be
    /// retried safely.
    async fn admit(&self) -> Result<(), ProposeError> {
        self.log.backlog().wait_for_room().await;
        let quorum_ack = self.view.last_quorum_ack();
        if quorum_ack.is_some_and(|at| at.elapsed() >= self.timing.election) {
            return Err(ProposeError::NotProposed(
                "the leader has lost its quorum".to_string(),
            ));
        }
        Ok(())
    }

    /// Proposes commands that another member forwarded, if this member is the leader in the batch's term (0
    /// matches any term). Returns the result of each command, and the log id of the last one.
    pub(in crate::raft) async fn propose_forwarded(
        &self,
        batch: peer::ForwardRequest,
    ) -> (Vec<ForwardResult>, Option<LogId>) {
        let peer::ForwardRequest {
            term,
            commands,
            traces,
            stream,
            stored_bytes,
            memory_bytes,
            large,
            ..
        } = batch;
        let mut traces = ForwardedTraces::start(&self.metrics.traces, traces);
        if let Err(refused) = self.admit().await {
            let refusals = commands.iter().map(|_| ForwardResult(Err(refused.clone())));
            return (refusals.collect(), None);
        }
        let leader = (term > 0).then(|| leader_id(term, self.me));
        let mut proposed = Vec::with_capacity(commands.len());
        // A member that is not the leader refuses the commands for that reason, whatever its space.
        let is_leader = self
            .view
            .leader_id()
            .is_some_and(|leader| leader.node_id == self.me);
        let mut sizes = stored_bytes.into_iter().zip(memory_bytes);

        // All commands are queued before any is awaited, so that they can share an append.
        let batcher = &self.batcher;
        for (position, command) in (0..).zip(commands) {
            let (stored, memory) = sizes.next().filter(|_| is_leader).unwrap_or_default();
            let growth = Growth {
                stored: stored.into(),
                memory: memory.into(),
            };
            let charge = match self.space.charge(growth) {
                Ok(charge) if is_leader => self.disk.reserve_command(&command).map(|room| (charge, room)),
                charge => charge.map(|charge| (charge, None)),
            };
            proposed.push(match charge {
                Ok(charge) if large.contains(&position) => {
                    let applied = *self.applied.borrow();
                    let result = Box::pin(batcher.enqueue_large(stream, leader, command, applied)).await;
                    result.map(|result| (result, charge))
                }
                Ok(charge) => Ok((
                    batcher.enqueue(stream, leader, command, Allowance::Small).await,
                    charge,
                )),
                Err(shortage) => Err(ProposeError::NoSpace(shortage)),
            });
        }

        // Each charge is held until its command has an outcome, as no measurement includes it before then.
        let mut results = Vec::with_capacity(proposed.len());
        let mut committed = None;
        for proposed in proposed {
            let entry = match proposed {
                Ok((result, _charge)) => await_entry(result).await,
                Err(refused) => Err(refused),
            };
            if let Ok((log_id, _)) = &entry {
                committed = committed.max(Some(*log_id));
            }
            let outcome = entry.map(|(_, reply)| reply);
            traces.end(results.len(), &outcome);
            results.push(ForwardResult(outcome));
        }
        (results, committed)
    }

    /// Fences another member's stream, if this member is the leader in `term`. Returns the last entry that
    /// may have a command of that stream.
    pub(in crate::raft) async fn fence(&self, term: u64, stream: peer::ForwardStreamId) -> Option<LogId> {
        let leader = leader_id(term, self.me);
        self.batcher.fence(leader, stream).await
    }
}
