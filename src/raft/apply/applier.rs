//! Applies committed entries to the state.
//!
//! Entries arrive in batches of at most 256:
//!
//! 1. Each entry is applied in memory.
//! 2. The batch is *published* together with its [`AppliedMeta`], which makes its revision visible to
//!    readers.
//! 3. Waiting reads get the applied index, and the watch hub gets the changes ([`ChangeFeed`]).
//! 4. Proposers get their responses, whether they proposed locally or forwarded a command to the leader
//!    ([`ForwardedProposals`]).
//!
//! This order guarantees that a client that has received a response or an event can read the state that it
//! reports. A response is computed only if a caller on this member is waiting for it, so only the member that
//! responds to a transaction reads its ranges.
//!
//! A caller that must not block passes a deadline. The batch then ends early when the deadline passes or when
//! a command exhausts [`ENTRY_BUDGET`]. That command is rolled back and returned to the caller, along with
//! the entries after it.
//!
//! The engine is written asynchronously: a thread commits all published batches and their metadata in one
//! transaction, and collects garbage in slices ([`PersistThread`]). After a crash, the log is replayed from
//! the last commit. If the engine falls too far behind, apply waits for it, which bounds memory use.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::storage::ApplyResponder;
use pontoon_proto::error::Error;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::reply::Response;
use pontoon_proto::pb::pontoon::command::{Command, Done};
use pontoon_store::injected_bugs::{InjectedBug, is_injected};
use pontoon_store::state::{
    ApplyOutcome, EntryPosition, LeaseChange, LeaseChanges, OpCounts, SnapshotSource, State, TokenChange,
    WriteBudget,
};
use pontoon_store::storage;
use prost::Message;
use tokio::sync::watch;
use tokio::time::Instant;

use super::applied_meta::AppliedMeta;
use super::apply_latency::BatchTimes;
use super::change_feed::{ChangeFeed, NewRevisions};
use super::defragmenter::Defragmenter;
use super::digests::Digests;
use super::persist_thread::PersistThread;
use crate::journal::Journal;
use crate::metrics::Metrics;
use crate::raft::fatal_error::FatalErrorSignal;
use crate::raft::log::log_store::LogStore;
use crate::raft::proposals::forwarded::ForwardedProposals;
use crate::raft::resources::disk_space::{Disk, DiskConfig};
use crate::raft::snapshot::SnapshotStore;
use crate::raft::{CommandResult, Entry, LogId, StoredMembership, Types};

/// The work limit for one command under a deadline, in bytes: about a thousand keys, or a millisecond. The
/// state machine has no clock, so the deadline itself is checked only between commands.
const ENTRY_BUDGET: usize = 128 << 10;

/// How long a command waits for the repair of a version that only its response needs.
const RESPONSE_REPAIR_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a command waits for the repair of a version that decides its result. Then the member restarts.
const RESULT_REPAIR_TIMEOUT: Duration = Duration::from_secs(10);

/// An instant on the runtime's clock, which a simulation controls.
pub(super) type Deadline = tokio::time::Instant;

/// Called with each change of auth tokens as it is applied.
pub type TokenSink = Arc<dyn Fn(TokenChange) + Send + Sync>;
/// Called with a new feature level before any data of that level is persisted. It may block.
pub type FeatureLevelSink = Arc<dyn Fn(u32) -> io::Result<()> + Send + Sync>;
/// Called with lease changes in log order, after they are published and before the applied index is.
pub type LeaseSink = Arc<dyn Fn(&[LeaseChange]) + Send + Sync>;

/// The dependencies of the state machine, other than the state.
pub struct StateMachineContext {
    /// The source of deferred entries.
    pub log: LogStore,
    pub snapshots: Arc<SnapshotStore>,
    pub disk: DiskConfig,
    /// Defragments, and opens engines for installed snapshots.
    pub defragmenter: Defragmenter,
    pub options: pontoon_store::state::Options,
    /// The bytes that may wait for the apply thread, and the applied bytes that may wait for the engine. A member
    /// that replays or catches up reaches both limits, and a commit briefly holds a second copy of the latter.
    pub stage_bytes: usize,
    pub lease_sink: LeaseSink,
    /// The applied index.
    pub applied: watch::Sender<u64>,
    /// Receives the state's digest after each entry.
    pub digests: Digests,
    /// Receives changes to auth tokens, before any proposer gets its response.
    pub token_sink: TokenSink,
    /// Prepares the data directory for a feature level.
    pub feature_level_sink: FeatureLevelSink,
    /// Notified when member records may have changed.
    pub members: watch::Sender<()>,
    /// Passes changes to the watch hub.
    pub change_feed: ChangeFeed,
    /// Resolves commands that were forwarded to a leader.
    pub forwarded_proposals: Arc<ForwardedProposals>,
    /// Receives errors that must stop this member.
    pub failure: FatalErrorSignal,
    pub metrics: Arc<Metrics>,
    pub journal: Arc<Journal>,
    /// Dropped when the state machine has stopped and everything is durable.
    #[expect(dead_code, reason = "held so that it is dropped last")]
    pub closed: tokio::sync::oneshot::Sender<()>,
}

pub(super) struct CommittedEntry {
    pub log_id: LogId,
    pub change: Change,
    /// The channel for the response, if the entry was proposed on this member.
    pub responder: Option<ApplyResponder<Types>>,
}

/// The change that an entry makes.
pub(super) enum Change {
    Nothing,
    Command(Command),
    /// A command that is still encoded, as decoding alone could exceed [`ENTRY_BUDGET`].
    LargeCommand(Bytes),
    Membership(StoredMembership),
}

impl CommittedEntry {
    /// Decodes the entry's command, unless it is large.
    pub fn new(entry: Entry, responder: Option<ApplyResponder<Types>>) -> io::Result<Self> {
        let log_id = entry.log_id;
        // A placeholder has a blank payload, so applying it would silently skip its command.
        assert!(
            entry.deferred_range_end().is_none(),
            "entry {log_id} must be loaded before it is applied"
        );
        let change = match entry.payload {
            EntryPayload::Blank => Change::Nothing,
            EntryPayload::Normal(command) if command.0.len() > ENTRY_BUDGET => {
                Change::LargeCommand(command.0)
            }
            EntryPayload::Normal(command) => Change::Command(decode(command.0)?),
            EntryPayload::Membership(membership) => {
                Change::Membership(StoredMembership::new(Some(log_id), membership))
            }
        };
        Ok(CommittedEntry {
            log_id,
            change,
            responder,
        })
    }

    /// Whether the entry may change users, roles or permissions.
    pub fn may_change_permissions(&self) -> bool {
        match &self.change {
            Change::Command(command) => matches!(command.op, Some(Op::Auth(_))),
            // It is not decoded yet, so it may be any command.
            Change::LargeCommand(_) => true,
            Change::Nothing | Change::Membership(_) => false,
        }
    }
}

fn decode(command: Bytes) -> io::Result<Command> {
    let mut command = Command::decode(command).map_err(io::Error::other)?;
    if is_injected(InjectedBug::StampFromOwnClock) {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        command.header.get_or_insert_default().time_ms = now.as_millis() as i64;
    }
    Ok(command)
}

/// Owns the state.
pub(super) struct Applier {
    state: State,
    applied_meta: AppliedMeta,
    /// Lease changes since the last publish.
    leases: LeaseChanges,
    /// Whether member records changed since the last publish.
    members_changed: bool,
    /// Whether the history was compacted since the last publish.
    has_compacted: bool,
    /// Revisions since the last publish.
    new_revisions: NewRevisions,
    /// The last level that was passed to the sink, or 0.
    feature_level: u32,
    /// When the next command first needed a damaged version.
    blocked_since: Option<Instant>,
    persist_thread: PersistThread,
    disk: Arc<Disk>,
    context: StateMachineContext,
}

/// Responses to the entries of one batch, which are sent once it is published.
#[derive(Default)]
struct Responses {
    proposed: Vec<(ApplyResponder<Types>, CommandResult)>,
    /// Replies to commands that were not proposed on this member, by command id. Collected only while
    /// forwarded proposals are pending.
    forwarded: Vec<(u64, CommandResult)>,
}

/// Persists the remaining state, flushes the engine, and then signals `closed`.
impl Drop for Applier {
    fn drop(&mut self) {
        self.context.forwarded_proposals.close();
        self.persist_thread.stop();
        if let Err(error) = self.state.flush() {
            // Only applied state is lost. The shutdown is not clean, so the next start rebuilds the state.
            self.context
                .failure
                .report(format!("cannot flush the applied state: {error}"));
        }
    }
}

impl Applier {
    /// Creates the applier and starts the persist thread.
    pub fn new(
        state: State,
        applied_meta: AppliedMeta,
        disk: Arc<Disk>,
        context: StateMachineContext,
    ) -> Self {
        context
            .applied
            .send_replace(applied_meta.applied.map_or(0, |log_id| log_id.index));
        context
            .forwarded_proposals
            .snapshot_installed(applied_meta.applied);
        if let Some(applied) = applied_meta.applied {
            context.digests.record(applied.index, state.digest());
        }
        let persist_thread = start_persist_thread(&state, &disk, &context);
        Applier {
            state,
            applied_meta,
            leases: LeaseChanges::new(),
            members_changed: false,
            has_compacted: false,
            new_revisions: NewRevisions::default(),
            feature_level: 0,
            blocked_since: None,
            persist_thread,
            disk,
            context,
        }
    }

    /// The last applied entry, and the membership at that entry.
    pub fn applied_meta(&self) -> &AppliedMeta {
        &self.applied_meta
    }

    /// The whole state between two batches.
    pub fn snapshot(&self) -> SnapshotSource {
        debug_assert_eq!(
            *self.context.applied.borrow(),
            self.applied_meta.applied.map_or(0, |log_id| log_id.index),
            "a snapshot must have the data and the applied index of the same batch"
        );
        self.state.snapshot()
    }

    /// Applies a batch and responds to its proposers. Entries remain in `entries` if the deadline passes, if
    /// too much data is unpersisted, or if the first of them must wait for the repair of a version.
    ///
    /// An error means that this member must stop.
    pub fn apply(
        &mut self,
        arrived_at: Instant,
        entries: &mut VecDeque<CommittedEntry>,
        deadline: Option<Deadline>,
    ) -> io::Result<()> {
        // A batch with a deadline is applied inline, without waiting in the queue.
        let started_at = deadline.map_or_else(Instant::now, |_| arrived_at);
        let mut count = 0;
        let mut responses = Responses::default();
        if entries.front().is_some_and(|entry| entry.responder.is_some()) {
            responses.proposed.reserve(entries.len());
        }
        while deadline.is_none_or(|deadline| Deadline::now() < deadline)
            && let Some(entry) = entries.front_mut()
            && self.apply_entry(entry, arrived_at, deadline.is_some(), &mut responses)?
        {
            entries.pop_front();
            count += 1;
            // Under a deadline, the budgets of the entries bound the batch.
            if deadline.is_none() && self.is_ahead() {
                break;
            }
        }
        if count == 0 {
            return Ok(());
        }
        let executed_at = Instant::now();
        // Only published state is persisted. An installed snapshot needs no such step, as its own format
        // keeps older versions out.
        if self.state.feature_level() != self.feature_level {
            self.feature_level = self.state.feature_level();
            (self.context.feature_level_sink)(self.feature_level)?;
        }
        self.publish();
        // Only now can a proposer read its own write.
        for (responder, reply) in responses.proposed {
            responder.send(reply);
        }
        if let Some(applied) = &self.applied_meta.applied {
            self.context
                .forwarded_proposals
                .applied(*applied, responses.forwarded);
            let times = BatchTimes {
                arrived_at,
                started_at,
                executed_at,
                published_at: Instant::now(),
            };
            times.record(&self.context.metrics, count, applied.index);
        }
        Ok(())
    }

    /// Whether apply must wait because too much data is unpersisted.
    pub fn is_ahead(&self) -> bool {
        self.persist_thread.unpersisted_bytes() > self.context.stage_bytes
    }

    /// Whether the next entry waits for the repair of a version.
    pub fn is_blocked(&self) -> bool {
        self.blocked_since.is_some()
    }

    /// Blocks until the unpersisted data is within the limit.
    pub fn wait_until_persisted(&self) {
        self.persist_thread.wait_below(self.context.stage_bytes);
    }

    /// Returns whether the entry was applied.
    fn apply_entry(
        &mut self,
        entry: &mut CommittedEntry,
        arrived_at: Instant,
        is_limited: bool,
        responses: &mut Responses,
    ) -> io::Result<bool> {
        let log_id = entry.log_id;
        // This is an error rather than an assertion, as the log and the state are separate files that may not
        // match.
        if let Some(last) = self.applied_meta.applied
            && (log_id.index != last.index + 1 || log_id.leader_id < last.leader_id)
        {
            let text = format!(
                "entry {} follows entry {} (terms {} and {})",
                log_id.index, last.index, log_id.leader_id.term, last.leader_id.term
            );
            return Err(io::Error::other(text));
        }
        let budget = if is_limited {
            WriteBudget::of_bytes(ENTRY_BUDGET)
        } else {
            WriteBudget::unlimited()
        };
        let is_proposed_here = entry.responder.is_some();
        let applied = match &entry.change {
            Change::Nothing => Some((0, Ok(Response::Done(Done {})))),
            Change::Command(command) => self.apply_command(log_id, command, is_proposed_here, budget)?,
            // The apply thread retries it without a deadline.
            Change::LargeCommand(_) if is_limited => None,
            Change::LargeCommand(command) => {
                self.apply_command(log_id, &decode(command.clone())?, is_proposed_here, budget)?
            }
            Change::Membership(membership) => Some((0, Ok(self.apply_membership(membership.clone())))),
        };
        let Some((id, response)) = applied else {
            return Ok(false);
        };
        let reply = CommandResult {
            response,
            committed_at: Some(arrived_at),
        };
        self.applied_meta.applied = Some(log_id);
        self.context.digests.record(log_id.index, self.state.digest());
        match entry.responder.take() {
            Some(responder) => responses.proposed.push((responder, reply)),
            // This member may have forwarded the command, in which case its request waits for this reply.
            None if self.context.forwarded_proposals.has_pending() => responses.forwarded.push((id, reply)),
            None => {}
        }
        Ok(true)
    }

    /// Returns the command's id and its response, or `None` if it changed nothing and must be retried.
    fn apply_command(
        &mut self,
        log_id: LogId,
        command: &Command,
        is_proposed_here: bool,
        budget: WriteBudget,
    ) -> io::Result<Option<(u64, Result<Response, Error>)>> {
        let id = command.header.as_ref().map_or(0, |header| header.id);
        let position = EntryPosition {
            term: log_id.leader_id.term,
            index: log_id.index,
        };
        let has_responder = is_proposed_here || self.context.forwarded_proposals.is_pending(id);
        let outcome = match self.state.try_apply(position, command, has_responder, budget) {
            Err(error) if error.is_repairable() => self.apply_despite_damage(position, command),
            outcome => outcome,
        };
        let Some(outcome) = outcome.map_err(io::Error::other)? else {
            return Ok(None);
        };
        self.blocked_since = None;
        self.members_changed |= matches!(
            command.op,
            Some(Op::SetMember(_) | Op::UpdateMember(_) | Op::ClaimMember(_))
        );
        self.has_compacted |= matches!(outcome.response, Ok(Response::Compact(_)));
        self.count_ops(outcome.counts);
        self.leases.extend(outcome.leases);
        if let Some(change) = outcome.tokens {
            (self.context.token_sink)(change);
        }
        self.new_revisions.add(outcome.revision, outcome.change_count);
        Ok(Some((id, outcome.response)))
    }

    /// Handles a command that has read a damaged version. Returns `None` while it must wait for a repair.
    fn apply_despite_damage(
        &mut self,
        position: EntryPosition,
        command: &Command,
    ) -> storage::Result<Option<ApplyOutcome>> {
        let waited = self.blocked_since.get_or_insert_with(Instant::now).elapsed();
        let store = self.state.reader().store();
        // A quick repair gives the client its full response.
        if store.is_repairing() && waited < RESPONSE_REPAIR_TIMEOUT {
            return Ok(None);
        }
        // If only the response needs the version, the command can still take effect as on the other members.
        let without_response = self
            .state
            .try_apply(position, command, false, WriteBudget::unlimited());
        match without_response {
            Ok(outcome) => Ok(outcome.map(|outcome| ApplyOutcome {
                response: outcome.response.and(Err(Error::ResponseDamaged)),
                ..outcome
            })),
            // The effect depends on the version. Rejecting the command would make this member diverge.
            Err(error) if error.is_repairable() && waited < RESULT_REPAIR_TIMEOUT => Ok(None),
            Err(error) => {
                store.require_restart(format!(
                    "cannot apply entry {}: {error}; start a member that has a copy, or restore a backup",
                    position.index
                ));
                Err(error)
            }
        }
    }

    fn apply_membership(&mut self, membership: StoredMembership) -> Response {
        self.state
            .set_membership(&crate::raft::membership::member_specs(membership.membership()));
        self.applied_meta = AppliedMeta::new(self.applied_meta.applied, membership);
        self.members_changed = true;
        Response::Done(Done {})
    }

    /// Makes the applied entries visible to readers, and then notifies waiters.
    fn publish(&mut self) {
        self.state.publish(self.applied_meta.encode());
        // The sink runs before the applied index advances, so a task that has waited for an entry also sees
        // its lease changes.
        if !self.leases.is_empty() {
            self.count_leases();
            (self.context.lease_sink)(&self.leases);
            self.leases.clear();
        }
        if std::mem::take(&mut self.members_changed) {
            self.context.members.send_replace(());
        }
        self.context
            .applied
            .send_replace(self.applied_meta.applied.map_or(0, |log_id| log_id.index));
        let new = std::mem::take(&mut self.new_revisions);
        if new.change_count > 0 {
            self.context
                .change_feed
                .publish(new, || self.state.reader().view());
        }
        if std::mem::take(&mut self.has_compacted) {
            self.context.change_feed.publish_compaction();
        }
    }

    fn count_ops(&self, counts: OpCounts) {
        let metrics = &self.context.metrics;
        metrics.ranges.add(counts.ranges);
        metrics.puts.add(counts.puts);
        metrics.deletes.add(counts.deletes);
        metrics.txns.add(counts.txns);
    }

    fn count_leases(&self) {
        for change in &self.leases {
            match change {
                LeaseChange::Granted(_) => self.context.metrics.leases_granted.increment(),
                LeaseChange::Revoked { .. } => self.context.metrics.leases_revoked.increment(),
                LeaseChange::Checkpointed(_) => {}
            }
        }
    }

    /// Replaces the state with that of a durable snapshot, and returns the old state.
    pub fn replace(&mut self, state: State, applied_meta: AppliedMeta) -> State {
        // The snapshot contains everything that the old state has not persisted.
        self.persist_thread.abandon();
        self.persist_thread = start_persist_thread(&state, &self.disk, &self.context);
        let old = self.state.replace(state);
        if let Some(applied) = applied_meta.applied {
            self.context.digests.record(applied.index, self.state.digest());
        }
        self.applied_meta = applied_meta;
        self.members_changed = true;
        // A password may have changed in the skipped entries.
        (self.context.token_sink)(TokenChange::AllRevoked);
        self.publish();
        self.context
            .forwarded_proposals
            .snapshot_installed(self.applied_meta.applied);
        // The skipped entries produced no events, so the hub must read their changes from the store.
        if !is_injected(InjectedBug::WatchSkipsSnapshot) {
            self.context
                .change_feed
                .publish_gap(self.state.reader().revision());
        }
        old
    }
}

fn start_persist_thread(state: &State, disk: &Arc<Disk>, context: &StateMachineContext) -> PersistThread {
    PersistThread::start(
        state.persister(),
        context.defragmenter.clone(),
        disk.clone(),
        context.failure.clone(),
        context.metrics.clone(),
    )
}
