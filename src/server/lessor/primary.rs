//! The primary lessor runs on the leader. It serves queries from the lease clock, and revokes expired
//! leases.
//!
//! **It confirms its leadership before it responds,** as for a read (`raft::read_index`); one confirmation
//! serves a whole batch. A client relies on a renewal: until the TTL has passed, no other client holds the
//! resource that the lease protects. This is true even if this member is being deposed. Suppose that the
//! confirmation began at time *a*. Any newer leader was elected after *a*, and gives every lease its TTL plus
//! one election timeout *E*, starting at some time after *a*. This member responds before *a* + *E*, or
//! confirms again. So the lease lasts for at least its TTL after this member renewed it, regardless of which
//! member is the leader. The response can be delayed, so clients count from their request.
//!
//! **A follower's request carries its vote,** which completes the quorum among three voters. Then *a* is the
//! time at which the follower read its vote, after the renewals had arrived. The leader cannot measure how
//! long the request was in transit, so the follower enforces the limit: it discards a reply that arrives
//! after *a* + *E* ([`Replica::request_lease_clock`]).
//!
//! **Renewals do not wait for apply,** once the clock of the term has started. A renewal that depends on an
//! entry of its own lease ([`Unapplied`]) is retried, so that the rest of its batch is not delayed.
//!
//! **Its proposals include its term,** and have no effect if they enter the log in another term
//! (`state/lease.rs`). So it does not matter how long a proposal takes, or whether this member is deposed
//! meanwhile.
//!
//! **Checkpoints enter the log in order.** A checkpoint of "540 s left" must not follow the entry that
//! removes it for a renewal, so checkpoints are proposed one at a time.
//!
//! **A leadership transfer carries the remaining TTLs:** the leader checkpoints all leases first. Otherwise
//! each transfer would restart the TTL of an abandoned lease.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::{LeaseCheckpoint, LeaseExpire, LeaseRemaining};
use pontoon_proto::pb::pontoon::peer::{LeaseClockReply, LeaseClockRequest};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::clock::{Clock, Settings};
use super::expiry_batch;
use super::reply::{UNDECIDED, reply};
use super::serving_time::ServingTime;
use super::unapplied::{LastEntries, Unapplied};
use crate::raft::Vote;
use crate::raft::apply::state_machine::LeaseSink;
use crate::raft::entry::from_wire_vote;
use crate::raft::leadership::Leader;
use crate::raft::peer_service::LeaseClock;
use crate::raft::replica::Replica;
use crate::server::proposals::encode_system_command;
use crate::tasks::tick;

/// How often the clock is checked.
const TICK: Duration = Duration::from_millis(100);
/// The maximum number of leases checkpointed per tick, all in one command, at 20 to 30 bytes each.
const MAX_CHECKPOINTS_PER_TICK: usize = 5000;
/// A batch waits for its undecided renewals for the election timeout divided by this, or 20 ms by default.
/// That usually saves a retry.
const GRACE_DIVISOR: u32 = 50;

/// Holds the lease clock while this member is the leader; empty otherwise.
#[derive(Default)]
pub struct LeaseClockHandle {
    clock: Mutex<Option<(Clock, ServingTime)>>,
    /// Notified when an empty clock gets a lease.
    first_lease: Notify,
}

impl LeaseClockHandle {
    /// Keeps the clock up to date with the log.
    pub fn sink(self: &Arc<Self>) -> LeaseSink {
        let shared = self.clone();
        Arc::new(move |changes| {
            if let Some((clock, time)) = &mut *shared.lock() {
                let (now, was_empty) = (time.now(), clock.is_empty());
                changes.iter().for_each(|change| clock.apply(change, now));
                if was_empty && !clock.is_empty() {
                    shared.first_lease.notify_waiters();
                }
            }
        })
    }

    fn lock(&self) -> MutexGuard<'_, Option<(Clock, ServingTime)>> {
        self.clock.lock()
    }
}

/// Handles lease queries and revokes expired leases while this member is the leader.
pub struct PrimaryLessor {
    replica: Replica,
    shared: Arc<LeaseClockHandle>,
    settings: Settings,
    /// Held while checkpoints are chosen and proposed, to keep them in order.
    checkpoints: tokio::sync::Mutex<()>,
    /// Notified when a renewal may be waiting for the removal of a checkpoint.
    undecided: Notify,
    unapplied: tokio::sync::Mutex<Unapplied>,
}

/// Why a query can't be served here.
struct Refused(String);

impl PrimaryLessor {
    /// `shared` must follow the replica's log ([`LeaseClockHandle::sink`]).
    pub fn new(replica: Replica, shared: Arc<LeaseClockHandle>, checkpoint_interval: Duration) -> Self {
        let settings = Settings {
            extension: replica.timing().election,
            checkpoint_interval,
        };
        PrimaryLessor {
            replica,
            shared,
            settings,
            checkpoints: tokio::sync::Mutex::default(),
            undecided: Notify::new(),
            unapplied: tokio::sync::Mutex::default(),
        }
    }

    /// Confirms this member's leadership, and starts the clock of its term if necessary.
    /// Returns its term and the read index. `sender` is the id and the vote of a requesting follower.
    async fn confirm_leadership(&self, sender: Option<(u64, Vote)>) -> Result<(u64, u64), Refused> {
        let read = match sender {
            Some((id, vote)) => self.replica.read_indexes().read_index_for(id, Some(vote)).await,
            None => self.replica.read_indexes().read_index().await,
        };
        // The read index belongs to the leader's own term.
        let read = read.map_err(|error| Refused(error.to_string()))?;
        let term = read.leader_id.term;
        if self.with_clock(term, |_, _| ()).is_err() {
            // The clock needs the checkpoints of earlier leaders.
            self.wait_applied(read.index).await?;
            self.start_clock(term)?;
        }
        Ok((term, read.index))
    }

    async fn wait_applied(&self, index: u64) -> Result<(), Refused> {
        let mut applied = self.replica.applied();
        let reached = applied.wait_for(|applied| *applied >= index).await;
        reached
            .map(drop)
            .map_err(|_| Refused("this member is stopping".to_string()))
    }

    fn start_clock(&self, term: u64) -> Result<(), Refused> {
        let mut clock = self.shared.lock();
        if clock.as_ref().is_none_or(|(clock, _)| clock.term() < term) {
            // Read under the lock, so that no change is missed. Duplicate changes are ignored.
            let leases = self.replica.reader().leases().map_err(|error| {
                let reason = format!("cannot read the leases: {error}");
                self.replica.failure().report(reason.clone());
                Refused(reason)
            })?;
            tracing::info!(term, leases = leases.len(), "started the lease clock");
            let time = ServingTime::new(self.replica.timing().link_timeout() + TICK);
            *clock = Some((Clock::new(term, self.settings, leases, time.now()), time));
        }
        Ok(())
    }

    /// Runs `act` on the clock of this term.
    fn with_clock<T>(&self, term: u64, act: impl FnOnce(&mut Clock, Instant) -> T) -> Result<T, Refused> {
        match &mut *self.shared.lock() {
            Some((clock, time)) if clock.term() == term => Ok(act(clock, time.now())),
            _ => Err(Refused("the leader changed".to_string())),
        }
    }

    async fn try_respond(&self, request: &LeaseClockRequest) -> Result<LeaseClockReply, Refused> {
        let sender = request.target.zip(request.vote);
        let sender = sender.map(|(target, vote)| (target.sender, from_wire_vote(vote)));
        loop {
            let began = Instant::now();
            let (term, index) = self.confirm_leadership(sender).await?;
            if request.list || !request.look_up.is_empty() {
                self.wait_applied(index).await?;
            }
            let reply = self.reply_at(term, index, request).await?;
            if request.renew.is_empty() || began.elapsed() < self.settings.extension {
                let promised = reply.renewed.iter().filter(|ttl| **ttl > 0).count();
                self.replica.metrics().leases_renewed.add(promised as u64);
                return Ok(LeaseClockReply { index, ..reply });
            }
        }
    }

    /// Returns a reply that is consistent with the log up to `index`.
    async fn reply_at(
        &self,
        term: u64,
        index: u64,
        request: &LeaseClockRequest,
    ) -> Result<LeaseClockReply, Refused> {
        let entries = self.last_entries(index, &request.renew).await?;
        let deadline = Instant::now() + self.settings.extension / GRACE_DIVISOR;
        let mut progress = self.replica.applied();
        loop {
            // Apply updates the clock before this index.
            let applied = *progress.borrow_and_update();
            let reply = self.with_clock(term, |clock, now| reply(clock, request, &entries, applied, now))?;
            if !reply.renewed.contains(&UNDECIDED) {
                return Ok(reply);
            }
            self.undecided.notify_one();
            let changed = timeout_at(deadline, progress.changed());
            if Instant::now() >= deadline || !matches!(changed.await, Ok(Ok(()))) {
                return Ok(reply);
            }
        }
    }

    /// The unapplied entries of each of these leases, at least up to `index`.
    async fn last_entries(&self, index: u64, ids: &[i64]) -> Result<Vec<LastEntries>, Refused> {
        let mut unapplied = self.unapplied.lock().await;
        let applied = *self.replica.applied().borrow();
        let scanned = unapplied.scan(self.replica.log(), applied, index).await;
        scanned.map_err(|error| Refused(error.to_string()))?;
        Ok(ids.iter().map(|id| unapplied.of(*id)).collect())
    }

    /// Removes the checkpoints that renewals are waiting for. Their retries request any that remain.
    async fn remove_checkpoints(&self) {
        loop {
            self.undecided.notified().await;
            let _in_order = self.checkpoints.lock().await;
            let (term, leases) = match &mut *self.shared.lock() {
                Some((clock, _)) => (clock.term(), clock.take_removals(MAX_CHECKPOINTS_PER_TICK)),
                None => continue,
            };
            if let Err(Refused(why)) = self.checkpoint(term, leases).await {
                tracing::debug!(%why, "deferred the removal of lease checkpoints");
            }
        }
    }

    async fn checkpoint(&self, term: u64, leases: Vec<LeaseRemaining>) -> Result<(), Refused> {
        if leases.is_empty() {
            Ok(())
        } else {
            self.propose(Op::LeaseCheckpoint(LeaseCheckpoint { term, leases }))
                .await
        }
    }

    /// Proposes without forwarding: another leader must not apply a decision that is based on this leader's
    /// clock.
    async fn propose(&self, op: Op) -> Result<(), Refused> {
        match self.replica.proposals().propose(encode_system_command(op)).await {
            Ok(reply) => reply
                .response
                .map(drop)
                .map_err(|error| Refused(error.to_string())),
            Err(error) => Err(Refused(format!("{error:?}"))),
        }
    }

    /// Checks the clock periodically. Runs until it is aborted.
    pub async fn run(self: Arc<Self>) {
        // A revocation may wait for the disk, and the clock must keep running meanwhile.
        tokio::join!(
            self.keep_time(),
            self.remove_checkpoints(),
            self.expire_due_leases(),
            self.prepare_transfers()
        );
    }

    async fn prepare_transfers(&self) {
        let mut transfers = self.replica.transfers().subscribe();
        while let Some(prepared) = transfers.recv().await {
            if let Err(Refused(why)) = self.checkpoint_all().await {
                tracing::info!(%why, "could not pass the remaining TTLs of leases to the next leader");
            }
            // The transfer may have begun already.
            let _ = prepared.send(());
        }
    }

    async fn checkpoint_all(&self) -> Result<(), Refused> {
        let _in_order = self.checkpoints.lock().await;
        let (term, leases) = match &mut *self.shared.lock() {
            Some((clock, time)) => (clock.term(), clock.checkpoint_all(time.now())),
            None => return Ok(()),
        };
        // One at a time, so that writes need not wait for all of them.
        for leases in leases.chunks(MAX_CHECKPOINTS_PER_TICK) {
            self.checkpoint(term, leases.to_vec()).await?;
        }
        Ok(())
    }

    async fn keep_time(&self) {
        loop {
            let state = self.replica.health().state();
            let refuses_clients = self.replica.identity().other_clusters().refusal().is_some();
            let is_serving = self.replica.is_leader() && !state.is_leader_unfit && !refuses_clients;
            if let Some(served_at) = state.contact_at.filter(|_| is_serving)
                && let Some((_, time)) = &mut *self.shared.lock()
            {
                time.record_service(served_at);
            }
            self.next_tick().await;
        }
    }

    async fn expire_due_leases(&self) {
        loop {
            self.next_tick().await;
            while self.replica.is_leader() && self.is_due() {
                match self.expire_leases().await {
                    Ok(expiry_batch::MAX_LEASES) => {}
                    Ok(_) => break,
                    Err(Refused(why)) => {
                        tracing::debug!(%why, "deferred lease expiry");
                        break;
                    }
                }
            }
        }
    }

    /// A follower discards its clock, and sleeps until it becomes the leader. A leader without leases sleeps
    /// until one is granted.
    async fn next_tick(&self) {
        let first_lease = self.shared.first_lease.notified();
        if let Some(term) = self.term_without_leases() {
            let is_same = move |leader| matches!(leader, Leader::Established(leader) if leader.term == term);
            tokio::select! {
                biased;
                // The serving time has stopped meanwhile, and must resume at once.
                () = first_lease => return,
                () = self.replica.health().wait_for(move |state| !is_same(state.leader)) => {}
            }
        }
        if !self.replica.is_leader() {
            *self.shared.lock() = None;
            let me = self.replica.identity().member_id();
            let is_me = move |leader| matches!(leader, Leader::Established(leader) if leader.node_id == me);
            self.replica
                .health()
                .wait_for(move |state| is_me(state.leader))
                .await;
        }
        tick::wait(TICK).await;
    }

    fn term_without_leases(&self) -> Option<u64> {
        let clock = self.shared.lock();
        let (clock, _) = clock.as_ref()?;
        clock.is_empty().then(|| clock.term())
    }

    /// Whether a lease is due, or this term has no clock yet.
    fn is_due(&self) -> bool {
        let clock = self.shared.lock();
        let term = self.replica.term();
        clock
            .as_ref()
            .is_none_or(|(clock, time)| clock.term() != term || clock.is_due(time.now()))
    }

    /// Returns the number of leases that were revoked.
    async fn expire_leases(&self) -> Result<usize, Refused> {
        let (term, _) = self.confirm_leadership(None).await?;
        let expired = {
            let _in_order = self.checkpoints.lock().await;
            let due = self.with_clock(term, |clock, now| {
                clock.take_due(now, expiry_batch::MAX_LEASES, MAX_CHECKPOINTS_PER_TICK)
            })?;
            self.checkpoint(term, due.checkpoints).await?;
            due.expired
        };
        let count_keys = |id, max| self.replica.reader().store().count_lease_keys(id, max);
        let mut rest = &expired[..];
        while !rest.is_empty() {
            let length = expiry_batch::length(rest.iter().map(|expire| expire.id), count_keys);
            self.revoke(&rest[..length]).await?;
            rest = &rest[length..];
        }
        Ok(expired.len())
    }

    async fn revoke(&self, expired: &[LeaseExpire]) -> Result<(), Refused> {
        let proposals = expired.iter().map(|expire| async move {
            self.propose(Op::LeaseExpire(*expire)).await?;
            self.replica.metrics().leases_expired.increment();
            Ok(())
        });
        // With Tokio's budget, this task would propose only 128 in each round of all the clients' tasks.
        let outcomes = tokio::task::unconstrained(futures::future::join_all(proposals)).await;
        // Failed revocations become due again soon.
        outcomes.into_iter().collect()
    }
}

#[tonic::async_trait]
impl LeaseClock for PrimaryLessor {
    async fn respond(&self, request: LeaseClockRequest) -> LeaseClockReply {
        self.try_respond(&request)
            .await
            .unwrap_or_else(|Refused(refused)| LeaseClockReply {
                refused,
                ..LeaseClockReply::default()
            })
    }
}
