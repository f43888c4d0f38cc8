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
//! **Its proposals include its term,** and have no effect if they enter the log in another term
//! (`state/lease.rs`). So it does not matter how long a proposal takes, or whether this member is deposed
//! meanwhile.
//!
//! **Checkpoints enter the log in order.** A checkpoint of "540 s left" must not follow the entry that
//! removes it for a renewal, so checkpoints are proposed one at a time.
//!
//! **A leadership transfer carries the remaining TTLs:** the leader checkpoints all leases first. Otherwise
//! each transfer would restart the TTL of an abandoned lease.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::{LeaseCheckpoint, LeaseRemaining};
use pontoon_proto::pb::pontoon::peer::{LeaseClockReply, LeaseClockRequest, LeaseTimes};
use pontoon_proto::poison::IgnorePoison;
use tokio::time::{Instant, MissedTickBehavior};

use super::clock::{Clock, Renewal, Settings};
use super::serving_time::ServingTime;
use crate::raft::Vote;
use crate::raft::apply::state_machine::LeaseSink;
use crate::raft::entry::from_wire_vote;
use crate::raft::peer_service::LeaseClock;
use crate::raft::replica::Replica;
use crate::server::proposals::encode_system_command;

/// How often the clock is checked.
const TICK: Duration = Duration::from_millis(100);
/// The maximum number of leases revoked per tick, or 1000 per second. An outage that lets all leases of a
/// cluster expire must not flood its log. The rest are revoked a little later.
const MAX_EXPIRED_PER_TICK: usize = 100;
/// The maximum number of leases checkpointed per tick, all in one command, at 20 to 30 bytes each.
const MAX_CHECKPOINTS_PER_TICK: usize = 5000;
/// Sent instead of a TTL: the lease has expired, and is about to be revoked.
pub const LEASE_EXPIRED: i64 = -1;

/// Holds the lease clock while this member is the leader; empty otherwise.
#[derive(Default)]
pub struct LeaseClockHandle {
    clock: Mutex<Option<(Clock, ServingTime)>>,
}

impl LeaseClockHandle {
    /// Keeps the clock up to date with the log.
    pub fn sink(self: &Arc<Self>) -> LeaseSink {
        let shared = self.clone();
        Arc::new(move |changes| {
            if let Some((clock, time)) = &mut *shared.lock() {
                let now = time.now();
                changes.iter().for_each(|change| clock.apply(change, now));
            }
        })
    }

    fn lock(&self) -> MutexGuard<'_, Option<(Clock, ServingTime)>> {
        self.clock.lock().ignore_poison()
    }
}

/// Handles lease queries and revokes expired leases while this member is the leader.
pub struct PrimaryLessor {
    replica: Replica,
    shared: Arc<LeaseClockHandle>,
    settings: Settings,
    /// Held while checkpoints are chosen and proposed, to keep them in order.
    checkpoints: tokio::sync::Mutex<()>,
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
        }
    }

    /// Confirms this member's leadership, and waits until it has applied all previously acknowledged writes.
    /// Returns its term and the read index. `sender` is the id and the vote of a requesting follower.
    async fn confirm_leadership(&self, sender: Option<(u64, Vote)>) -> Result<(u64, u64), Refused> {
        let read = match sender {
            Some((id, vote)) => self.replica.read_index_for(id, Some(vote)).await,
            None => self.replica.read_index().await,
        };
        // The read index belongs to the leader's own term.
        let read = read.map_err(|error| Refused(error.to_string()))?;
        let mut applied = self.replica.applied();
        let reached = applied.wait_for(|applied| *applied >= read.index).await;
        reached.map_err(|_| Refused("this member is stopping".to_string()))?;
        Ok((read.leader_id.term, read.index))
    }

    /// Runs `act` on the clock of this term, creating the clock if necessary.
    fn with_clock<T>(&self, term: u64, act: impl FnOnce(&mut Clock, Instant) -> T) -> Result<T, Refused> {
        let mut clock = self.shared.lock();
        if clock.as_ref().is_none_or(|(clock, _)| clock.term() != term) {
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
        let (clock, time) = clock.as_mut().expect("the clock was just initialized");
        Ok(act(clock, time.now()))
    }

    async fn try_respond(&self, request: &LeaseClockRequest) -> Result<LeaseClockReply, Refused> {
        let sender = request.target.zip(request.vote);
        let sender = sender.map(|(target, vote)| (target.sender, from_wire_vote(vote)));
        loop {
            let began = Instant::now();
            let (term, index) = self.confirm_leadership(sender).await?;
            self.remove_checkpoints(term, &request.renew).await?;
            let reply = self.with_clock(term, |clock, now| reply(clock, request, now))?;
            let in_time = began.elapsed() < self.settings.extension;
            if let Some(reply) = reply.filter(|_| in_time) {
                let promised = reply.renewed.iter().filter(|ttl| **ttl > 0).count();
                self.replica.metrics().leases_renewed.add(promised as u64);
                return Ok(LeaseClockReply { index, ..reply });
            }
        }
    }

    async fn remove_checkpoints(&self, term: u64, ids: &[i64]) -> Result<(), Refused> {
        let wrong = |clock: &mut Clock, _| clock.checkpointed(ids);
        if self.with_clock(term, wrong)?.is_empty() {
            return Ok(());
        }
        let _in_order = self.checkpoints.lock().await;
        let leases = self.with_clock(term, wrong)?;
        self.checkpoint(term, leases).await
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
        match self.replica.propose(encode_system_command(op)).await {
            Ok(reply) => reply.0.map(drop).map_err(|error| Refused(error.to_string())),
            Err(error) => Err(Refused(format!("{error:?}"))),
        }
    }

    /// Checks the clock periodically. Runs until it is aborted.
    pub async fn run(self: Arc<Self>) {
        // A revocation may wait for the disk, and the clock must keep running meanwhile.
        tokio::join!(
            self.keep_time(),
            self.expire_due_leases(),
            self.prepare_transfers()
        );
    }

    async fn prepare_transfers(&self) {
        let mut transfers = self.replica.subscribe_to_transfers();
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
        let mut applied = self.replica.applied();
        loop {
            // A renewal waits for the apply loop too. An error means that the member is stopping.
            let committed = self.replica.status().committed;
            let _ = applied.wait_for(|applied| *applied >= committed).await;
            let state = self.replica.health().state();
            let is_serving = self.replica.is_leader() && !state.is_leader_unfit;
            if let Some(served_at) = state.contact_at.filter(|_| is_serving)
                && let Some((_, time)) = &mut *self.shared.lock()
            {
                time.record_service(served_at);
            }
            tokio::time::sleep(TICK).await;
        }
    }

    async fn expire_due_leases(&self) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if !self.replica.is_leader() {
                *self.shared.lock() = None;
                continue;
            }
            if self.is_due()
                && let Err(Refused(why)) = self.expire_leases().await
            {
                tracing::debug!(%why, "deferred lease expiry");
            }
        }
    }

    /// Whether a lease is due, or this term has no clock yet.
    fn is_due(&self) -> bool {
        let clock = self.shared.lock();
        let term = self.replica.term();
        clock
            .as_ref()
            .is_none_or(|(clock, time)| clock.term() != term || clock.is_due(time.now()))
    }

    async fn expire_leases(&self) -> Result<(), Refused> {
        let (term, _) = self.confirm_leadership(None).await?;
        let expired = {
            let _in_order = self.checkpoints.lock().await;
            let due = self.with_clock(term, |clock, now| {
                clock.take_due(now, MAX_EXPIRED_PER_TICK, MAX_CHECKPOINTS_PER_TICK)
            })?;
            self.checkpoint(term, due.checkpoints).await?;
            due.expired
        };
        let proposals = expired.into_iter().map(|expire| async move {
            self.propose(Op::LeaseExpire(expire)).await?;
            self.replica.metrics().leases_expired.increment();
            Ok(())
        });
        // Failed revocations become due again soon.
        futures::future::join_all(proposals).await.into_iter().collect()
    }
}

/// Handles a batch. `None` if one of the leases was checkpointed since its checkpoint was removed.
fn reply(clock: &mut Clock, request: &LeaseClockRequest, now: Instant) -> Option<LeaseClockReply> {
    let renew = |id: &i64| match clock.renew(*id, now) {
        Renewal::Renewed(ttl) => Some(ttl),
        Renewal::Unknown => Some(0),
        Renewal::Ending => Some(LEASE_EXPIRED),
        Renewal::Checkpointed => None,
    };
    let renewed: Option<Vec<i64>> = request.renew.iter().map(renew).collect();
    let look_up = |id: &i64| {
        let times = clock.times(*id, now);
        times.map_or_else(LeaseTimes::default, |(remaining, granted)| LeaseTimes {
            granted,
            remaining,
        })
    };
    Some(LeaseClockReply {
        renewed: renewed?,
        looked_up: request.look_up.iter().map(look_up).collect(),
        listed: if request.list {
            clock.by_expiry()
        } else {
            Vec::new()
        },
        ..LeaseClockReply::default()
    })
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
