//! Outcomes of commands that this member proposed or forwarded to a leader, learned from the entries that it applies
//! itself.
//!
//! A follower applies every committed entry, and each command carries a random id. A forwarded command is
//! registered in a table under the leader that it is sent to (a [`LeaderId`]: a term and its leader), until
//! one of these events resolves it:
//!
//! ```text
//!   an entry with the command's id is applied ──► applied: the reply is the outcome
//!   the leader refuses it ──────────────────────► not proposed: may be proposed again
//!   an entry of a later leader is applied ──────► not proposed: may be proposed again
//!   the last entry before a fence is applied ───► not proposed: may be proposed again
//! ```
//!
//! As a result, no request waits for a leader that is paused, partitioned or killed. A client that wrote
//! through a member also reads its own write there, even with a serializable read, as in etcd. For that
//! reason the leader's reply alone does not resolve a command: it is stored, and used only if a snapshot
//! hides the entry from this member.
//!
//! **Why the third rule is safe.** The leader appends a forwarded command under the leader id that it is
//! registered with, or not at all: openraft compares the two as it appends, in the task that also steps down
//! ([`ProposalBatcher::enqueue`]). The command can therefore only be in an entry of leader L, and only once,
//! as it is sent to L again only after L refused or fenced it. Leader ids never decrease along a log. If a
//! later leader's entry is committed, every entry of L that is ever committed precedes it. A member that has
//! applied that entry has applied those too, so a command that was not among them never will be. This covers
//! entries of L that its successor commits (they precede the successor's first), and requests that sit in L's
//! socket until it wakes, even if it is the leader again by then, because that is another term.
//!
//! The fourth rule covers a stream that broke without a leader change; `fence.rs` explains it.
//!
//! **A leader registers its own commands too.** It normally gets their replies from openraft, and then ignores
//! this table. If a successor truncates its log, openraft reports an unknown outcome, because a third member
//! may still commit the entries. The first and the third rule then resolve them.
//!
//! **Assumptions.** A command is registered before it is sent, so its entry is applied after that. Installing
//! a snapshot skips entries, so for commands registered before it, a missing entry proves nothing, and the
//! last two rules report their outcome as unknown.
//!
//! [`ProposalBatcher::enqueue`]: super::batcher::ProposalBatcher::enqueue

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use pontoon_store::injected_bugs::{InjectedBug, is_injected};
use tokio::sync::oneshot;

use crate::raft::entry::{LeaderId, LogId};
use crate::raft::{CommandResult, ProposeError};

/// The reply from apply, or the reason why there is none.
pub type ProposalOutcome = Result<CommandResult, ProposeError>;
/// Delivers an outcome. Closed when the request is cancelled.
pub type OutcomeSender = oneshot::Sender<ProposalOutcome>;
type Resolved = Vec<(OutcomeSender, ProposalOutcome)>;

/// The commands that were forwarded and have no outcome yet. Their number is bounded by the requests in
/// flight, because a cancelled request removes its command ([`ForwardedProposals::cancel`]).
#[derive(Default)]
pub struct ForwardedProposals {
    table: Mutex<Table>,
    /// Size of the table, which apply checks at every command without the lock.
    pending_count: AtomicUsize,
}

#[derive(Default)]
struct Table {
    /// Keyed by command id.
    pending: HashMap<u64, PendingCommand, foldhash::fast::FixedState>,
    /// The last entry applied here.
    applied: Option<LogId>,
    /// The highest `fenced_at` so far.
    last_fence: Option<LogId>,
}

struct PendingCommand {
    leader: LeaderId,
    /// The last entry that may have the command, once its stream is fenced.
    fenced_at: Option<LogId>,
    /// Whether a snapshot has skipped entries since registration, in which case a missing entry proves
    /// nothing.
    entries_skipped: bool,
    /// The leader's reply, until the entry is applied here.
    acknowledged: Option<CommandResult>,
    outcome_tx: OutcomeSender,
}

impl ForwardedProposals {
    /// Registers a command that is about to be sent to a leader. Returns false if it must not be sent: either
    /// the request was cancelled, or a later leader's entry was already applied, which resolves the command
    /// immediately.
    pub fn register(&self, id: u64, leader: LeaderId, outcome_tx: OutcomeSender) -> bool {
        let mut table = self.table.lock();
        // Checked under the lock: a request that is cancelled after this finds its command in the table and
        // removes it.
        if outcome_tx.is_closed() {
            return false;
        }
        // `applied` has already scanned the table for this leader change, and would not resolve the command.
        if table.applied.is_some_and(|applied| applied.leader_id > leader) {
            drop(table);
            let _ = outcome_tx.send(Err(not_proposed()));
            return false;
        }
        let pending = PendingCommand {
            leader,
            fenced_at: None,
            entries_skipped: false,
            acknowledged: None,
            outcome_tx,
        };
        table.pending.insert(id, pending);
        self.update_count(&table);
        true
    }

    /// Records the leader's responses. *Unknown* leaves the command in the table, as its entry may still be
    /// applied.
    pub fn record_responses(
        &self,
        by: LeaderId,
        responses: impl IntoIterator<Item = (u64, ProposalOutcome)>,
    ) {
        self.resolve(|table| {
            let record = |(id, outcome)| table.record_response(id, by, outcome);
            responses.into_iter().filter_map(record).collect()
        });
    }

    /// Whether any of these commands is still registered for `leader`.
    pub fn is_any_pending(&self, leader: LeaderId, ids: &[u64]) -> bool {
        let table = self.table.lock();
        let mut found = ids.iter().filter_map(|id| table.pending.get(id));
        found.any(|pending| pending.leader == leader)
    }

    /// Records that `leader` has fenced the stream of these commands, and that its log then ended at `last`.
    pub fn record_fence(&self, leader: LeaderId, ids: &[u64], last: LogId) {
        self.resolve(|table| {
            for id in ids {
                // The same command may have been registered again for a later leader.
                if let Some(pending) = table.pending.get_mut(id)
                    && pending.leader == leader
                {
                    pending.fenced_at = Some(last);
                }
            }
            table.last_fence = table.last_fence.max(Some(last));
            table.take_missing()
        });
    }

    /// Removes the command of a cancelled request.
    pub fn cancel(&self, id: u64) {
        let mut table = self.table.lock();
        table.take(id);
        self.update_count(&table);
    }

    /// Whether any command is registered; if not, apply need not report what it applied.
    pub fn has_pending(&self) -> bool {
        self.pending_count.load(Ordering::Acquire) > 0
    }

    /// Whether this command is registered, so that its reply will be used here.
    pub fn is_pending(&self, id: u64) -> bool {
        self.has_pending() && self.table.lock().pending.contains_key(&id)
    }

    /// Records that entries were applied up to `upto`. `commands` must include every registered command
    /// among them.
    pub fn applied(&self, upto: LogId, commands: impl IntoIterator<Item = (u64, CommandResult)>) {
        self.resolve(|table| {
            let mut resolved: Resolved = commands
                .into_iter()
                .filter_map(|(id, reply)| table.take(id).zip(Some(Ok(reply))))
                .collect();
            // Only a new leader or a fence can prove a command missing, so most batches skip the scan.
            let before = table.applied.replace(upto);
            if before.is_none_or(|before| before.leader_id != upto.leader_id) || before < table.last_fence {
                resolved.extend(table.take_missing());
            }
            resolved
        });
    }

    /// Records that a snapshot replaced the entries up to `upto`. Their contents are unknown here, except for
    /// commands that the leader has acknowledged.
    pub fn snapshot_installed(&self, upto: Option<LogId>) {
        self.resolve(|table| {
            table.applied = upto;
            for pending in table.pending.values_mut() {
                pending.entries_skipped = true;
            }
            let mut resolved = table.take_acknowledged();
            resolved.extend(table.take_missing());
            resolved
        });
    }

    /// Called when the member stops applying. Resolves the commands that the leader has acknowledged, and
    /// drops the rest.
    pub fn close(&self) {
        self.resolve(|table| {
            let resolved = table.take_acknowledged();
            table.pending.clear();
            resolved
        });
    }

    /// Changes the table, and then sends the outcomes without the lock, as that wakes tasks.
    fn resolve(&self, change: impl FnOnce(&mut Table) -> Resolved) {
        let mut table = self.table.lock();
        let resolved = change(&mut table);
        self.update_count(&table);
        drop(table);
        for (outcome_tx, outcome) in resolved {
            // Ignore requests that were cancelled meanwhile.
            let _ = outcome_tx.send(outcome);
        }
    }

    fn update_count(&self, table: &Table) {
        self.pending_count.store(table.pending.len(), Ordering::Release);
    }
}

impl Table {
    fn take(&mut self, id: u64) -> Option<OutcomeSender> {
        self.pending.remove(&id).map(|pending| pending.outcome_tx)
    }

    /// Records one response from a leader. Returns the outcome if it is now final.
    fn record_response(
        &mut self,
        id: u64,
        by: LeaderId,
        outcome: ProposalOutcome,
    ) -> Option<(OutcomeSender, ProposalOutcome)> {
        // The same command may have been registered again for a later leader.
        let pending = self.pending.get_mut(&id).filter(|pending| pending.leader == by)?;
        if is_injected(InjectedBug::WriteRepeated) && outcome.is_err() {
            return self.take(id).zip(Some(Err(not_proposed())));
        }
        match outcome {
            // The client must be able to read its write here, so the reply waits for the entry. After a
            // snapshot, that entry may never be applied here.
            Ok(reply) if !pending.entries_skipped => {
                pending.acknowledged = Some(reply);
                None
            }
            Err(ProposeError::Unknown(_)) => None,
            outcome => self.take(id).zip(Some(outcome)),
        }
    }

    /// Removes the unacknowledged commands whose entries can no longer arrive.
    fn take_missing(&mut self) -> Resolved {
        let Some(applied) = self.applied else {
            return Vec::new();
        };
        let missing = self.pending.extract_if(|_, pending| {
            let is_past_fence = pending.fenced_at.is_some_and(|last| last <= applied);
            (pending.leader < applied.leader_id || is_past_fence)
                && pending.acknowledged.is_none()
                && !(pending.entries_skipped && is_injected(InjectedBug::SkippedWriteWaits))
        });
        let resolve = |(_, pending): (u64, PendingCommand)| {
            // The snapshot may include the command, so a retry could apply it twice.
            let error = if pending.entries_skipped {
                ProposeError::Unknown("a snapshot skipped the entries that may have the command".to_string())
            } else {
                not_proposed()
            };
            (pending.outcome_tx, Err(error))
        };
        missing.map(resolve).collect()
    }

    /// Removes the commands that the leader has acknowledged.
    fn take_acknowledged(&mut self) -> Resolved {
        let acknowledged = self
            .pending
            .extract_if(|_, pending| pending.acknowledged.is_some());
        acknowledged
            .filter_map(|(_, pending)| Some((pending.outcome_tx, Ok(pending.acknowledged?))))
            .collect()
    }
}

fn not_proposed() -> ProposeError {
    ProposeError::NotProposed("the log continued without the command".to_string())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use pontoon_proto::pb::pontoon::command::Done;
    use pontoon_proto::pb::pontoon::command::reply::Response;

    use super::*;
    use crate::raft::entry::leader_id;

    fn reply() -> CommandResult {
        CommandResult {
            response: Ok(Response::Done(Done {})),
            committed_at: None,
        }
    }

    /// The first entry of a leader.
    fn first_of(leader: LeaderId) -> LogId {
        LogId::new(leader, 10 * leader.term)
    }

    fn register(
        proposals: &ForwardedProposals,
        id: u64,
        leader: LeaderId,
    ) -> oneshot::Receiver<ProposalOutcome> {
        let (outcome_tx, outcome) = oneshot::channel();
        assert!(proposals.register(id, leader, outcome_tx));
        outcome
    }

    fn is_not_proposed(mut outcome: oneshot::Receiver<ProposalOutcome>) -> bool {
        matches!(outcome.try_recv(), Ok(Err(ProposeError::NotProposed(_))))
    }

    #[test]
    fn outcome_is_sent_once_the_entry_is_applied() {
        let proposals = ForwardedProposals::default();
        let leader = leader_id(3, 1);
        let mut open = [7, 8, 9].map(|id| register(&proposals, id, leader));
        proposals.record_responses(
            leader,
            [(7, Ok(reply())), (8, Err(ProposeError::Unknown(String::new())))],
        );
        assert!(open.iter_mut().all(|outcome| outcome.try_recv().is_err()));
        proposals.applied(first_of(leader), [(7, reply()), (8, reply())]);
        let resolved = open
            .each_mut()
            .map(|outcome| matches!(outcome.try_recv(), Ok(Ok(_))));
        assert_eq!((resolved, proposals.has_pending()), ([true, true, false], true));
        proposals.record_responses(leader, [(9, Err(not_proposed()))]);
        let [_, _, refused] = open;
        assert!(is_not_proposed(refused) && !proposals.has_pending());
    }

    #[test]
    fn acknowledged_command_is_never_reported_as_not_proposed() {
        let proposals = ForwardedProposals::default();
        let leader = leader_id(3, 1);
        let mut acknowledged = register(&proposals, 7, leader);
        proposals.record_responses(leader, [(7, Ok(reply()))]);
        proposals.applied(first_of(leader_id(4, 1)), []);
        assert!(acknowledged.try_recv().is_err() && proposals.has_pending());
        proposals.applied(first_of(leader_id(4, 1)), [(7, reply())]);
        assert_matches!(acknowledged.try_recv(), Ok(Ok(_)));
    }

    #[test]
    fn leader_reply_is_used_if_a_snapshot_hides_the_entry() {
        let proposals = ForwardedProposals::default();
        let leader = leader_id(3, 1);
        let [mut before, mut behind, mut open] = [7, 8, 9].map(|id| register(&proposals, id, leader));
        proposals.record_responses(leader, [(7, Ok(reply()))]);
        proposals.snapshot_installed(Some(first_of(leader)));
        assert_matches!(before.try_recv(), Ok(Ok(_)));
        proposals.record_responses(leader, [(8, Ok(reply()))]);
        assert_matches!(behind.try_recv(), Ok(Ok(_)));
        let mut last = register(&proposals, 10, leader);
        proposals.record_responses(leader, [(10, Ok(reply()))]);
        proposals.close();
        assert_matches!(
            last.try_recv(),
            Ok(Ok(_)),
            "an acknowledged command succeeds even on close"
        );
        assert_matches!(open.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }

    #[test]
    fn later_leader_entry_resolves_pending_commands_as_not_proposed() {
        let proposals = ForwardedProposals::default();
        let lost = register(&proposals, 7, leader_id(3, 1));
        let mut kept = register(&proposals, 8, leader_id(3, 2));
        let mut acknowledged = register(&proposals, 9, leader_id(3, 1));
        // Within a term the larger node id is the later leader, as in openraft.
        proposals.applied(first_of(leader_id(3, 2)), [(9, reply())]);
        assert!(is_not_proposed(lost));
        assert_matches!(acknowledged.try_recv(), Ok(Ok(_)));
        assert!(kept.try_recv().is_err());
        let (outcome_tx, outcome) = oneshot::channel();
        assert!(!proposals.register(10, leader_id(3, 1), outcome_tx) && is_not_proposed(outcome));
    }

    #[test]
    fn snapshot_leaves_commands_pending_until_their_leader_is_superseded() {
        let is_unknown = |outcome: &mut oneshot::Receiver<_>| {
            matches!(outcome.try_recv(), Ok(Err(ProposeError::Unknown(_))))
        };
        let proposals = ForwardedProposals::default();
        let leader = leader_id(4, 2);
        let mut superseded = register(&proposals, 6, leader_id(3, 1));
        let [mut applied, mut skipped] = [7, 8].map(|id| register(&proposals, id, leader));
        proposals.snapshot_installed(Some(first_of(leader)));
        assert!(is_unknown(&mut superseded));
        let after = register(&proposals, 9, leader);
        proposals.applied(first_of(leader), [(7, reply())]);
        assert!(matches!(applied.try_recv(), Ok(Ok(_))) && skipped.try_recv().is_err());
        proposals.applied(first_of(leader_id(5, 1)), []);
        assert!(is_unknown(&mut skipped) && is_not_proposed(after));
    }

    #[test]
    fn old_leader_response_does_not_resolve_a_later_attempt() {
        let proposals = ForwardedProposals::default();
        let first = leader_id(3, 1);
        let second = leader_id(4, 2);
        let lost = register(&proposals, 7, first);
        proposals.applied(first_of(second), []);
        assert!(is_not_proposed(lost));
        let mut again = register(&proposals, 7, second);
        proposals.record_responses(first, [(7, Err(not_proposed()))]);
        proposals.record_fence(first, &[7], first_of(first));
        assert!(again.try_recv().is_err() && proposals.has_pending());
    }

    #[test]
    fn fenced_command_is_resolved_once_the_last_entry_is_applied() {
        let proposals = ForwardedProposals::default();
        let leader = leader_id(3, 1);
        let entry = |index| LogId::new(leader, index);
        let [mut appended, mut lost, mut unfenced] = [7, 8, 9].map(|id| register(&proposals, id, leader));
        proposals.applied(entry(30), []);
        proposals.record_fence(leader, &[7, 8], entry(32));
        proposals.applied(entry(31), []);
        assert!(appended.try_recv().is_err() && lost.try_recv().is_err());
        proposals.applied(entry(32), [(7, reply())]);
        assert!(matches!(appended.try_recv(), Ok(Ok(_))) && is_not_proposed(lost));
        assert!(!proposals.is_any_pending(leader, &[7, 8]));

        let mut again = register(&proposals, 8, leader);
        proposals.record_fence(leader, &[], entry(33));
        proposals.applied(entry(33), []);
        assert!(again.try_recv().is_err() && unfenced.try_recv().is_err());
        proposals.record_fence(leader, &[9], entry(33));
        assert!(is_not_proposed(unfenced), "the entry is already applied");
    }

    #[test]
    fn fenced_command_is_unknown_after_a_snapshot() {
        let proposals = ForwardedProposals::default();
        let leader = leader_id(3, 1);
        let [before, after] = [7, 8].map(|id| register(&proposals, id, leader));
        proposals.record_fence(leader, &[7], LogId::new(leader, 32));
        proposals.snapshot_installed(Some(LogId::new(leader, 40)));
        proposals.record_fence(leader, &[8], LogId::new(leader, 40));
        for mut outcome in [before, after] {
            assert_matches!(outcome.try_recv(), Ok(Err(ProposeError::Unknown(_))));
        }
    }

    #[test]
    fn cancelled_command_is_not_sent() {
        let proposals = ForwardedProposals::default();
        let leader = leader_id(3, 1);
        let (outcome_tx, outcome) = oneshot::channel();
        drop(outcome);
        assert!(!proposals.register(7, leader, outcome_tx));
        drop(register(&proposals, 8, leader));
        proposals.cancel(8);
        assert!(!proposals.has_pending());
    }
}
