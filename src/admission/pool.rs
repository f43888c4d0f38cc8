//! A [`FairQueue`] for tasks: they await a [`Permit`], and release it by dropping it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use pontoon_proto::poison::IgnorePoison;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::fair_queue::{Demand, FairQueue, Grant, Owner, Place, shared_part};
use super::{Account, Resource};

/// The capacity of a new pool. Sums of such amounts do not overflow.
const UNLIMITED: u64 = 1 << 56;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Allows one log line in each [`WARNING_INTERVAL`].
#[derive(Default)]
pub(super) struct Warning(Option<Instant>);

impl Warning {
    pub fn is_due(&mut self) -> bool {
        let is_due = self.0.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if is_due {
            self.0 = Some(Instant::now());
        }
        is_due
    }
}

pub struct Pool(Mutex<State>);

struct State {
    queue: FairQueue,
    /// By the number of their place. A refusal drops the sender.
    waiters: BTreeMap<u64, Waiting>,
    /// The largest demand that was denied without waiting, since [`Pool::take_shortage`].
    denied: u64,
    /// How much the capacity would grow for a demand that needs it.
    credit: u64,
    totals: PoolStats,
    refusal_warning: Warning,
}

struct Waiting {
    sender: oneshot::Sender<Grant>,
    client: u64,
    cost: u64,
    since: Instant,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct PoolStats {
    pub capacity: u64,
    pub used: u64,
    pub waiting: u64,
    /// The waits that have ended, and their total duration.
    pub waits: u64,
    pub waited: Duration,
    pub refusals: u64,
}

impl Default for Pool {
    fn default() -> Pool {
        Pool(Mutex::new(State {
            queue: FairQueue::new(UNLIMITED),
            waiters: BTreeMap::new(),
            denied: 0,
            credit: 0,
            totals: PoolStats::default(),
            refusal_warning: Warning::default(),
        }))
    }
}

impl Pool {
    pub fn set_capacity(&self, capacity: u64) {
        self.set_capacity_and_credit(capacity, 0);
    }

    pub(super) fn set_capacity_and_credit(&self, capacity: u64, credit: u64) {
        let mut state = self.lock();
        state.queue.set_capacity(capacity.min(UNLIMITED));
        state.credit = credit;
        state.wake();
    }

    /// The largest permit that is worth waiting for.
    pub fn max_permit(&self) -> u64 {
        let state = self.lock();
        max_permit(state.queue.capacity() + state.credit)
    }

    pub fn stats(&self) -> PoolStats {
        let state = self.lock();
        PoolStats {
            capacity: state.queue.capacity(),
            used: state.queue.used(),
            waiting: state.waiters.len() as u64,
            ..state.totals
        }
    }

    /// How much is missing for the waiting demands, or was for those denied since the last call.
    pub(super) fn take_shortage(&self) -> u64 {
        let mut state = self.lock();
        std::mem::take(&mut state.denied).max(state.queue.shortage())
    }

    /// The client and cost of each demand that has waited this long.
    pub(super) fn waiting_for(&self, time: Duration) -> Vec<(u64, u64)> {
        let now = Instant::now();
        let state = self.lock();
        let old = state
            .waiters
            .values()
            .take_while(|waiter| now >= waiter.since + time);
        old.map(|waiter| (waiter.client, waiter.cost)).collect()
    }

    pub(super) fn try_acquire(&self, owner: Owner, demand: Demand) -> Option<Grant> {
        let mut state = self.lock();
        let grant = state.queue.try_acquire(owner, demand);
        if grant.is_none() {
            state.denied = state.denied.max(demand.cost);
        }
        state.wake();
        grant
    }

    pub(super) fn try_overdraw(&self, owner: Owner, cost: u64) -> Option<Grant> {
        self.lock().queue.try_overdraw(owner, cost)
    }

    /// Waits in the queue. Returns `None` if the demand is dropped from it.
    pub(super) async fn wait(&self, owner: Owner, demand: Demand) -> Option<Grant> {
        let (sender, grant) = oneshot::channel();
        let since = Instant::now();
        let place = {
            let mut state = self.lock();
            let place = state.queue.enqueue(owner, demand);
            state.waiters.insert(
                place.number,
                Waiting {
                    sender,
                    client: owner.client,
                    cost: demand.cost,
                    since,
                },
            );
            state.wake();
            place
        };
        let mut waiter = Waiter {
            pool: self,
            place,
            grant,
            since,
        };
        (&mut waiter.grant).await.ok()
    }

    pub(super) fn release(&self, connection: u64, grant: Grant) {
        let mut state = self.lock();
        state.queue.release(connection, grant);
        state.wake();
    }

    /// Counts a refusal, and returns whether to log it.
    pub(super) fn count_refusal(&self) -> bool {
        let mut state = self.lock();
        state.totals.refusals += 1;
        state.refusal_warning.is_due()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().ignore_poison()
    }
}

/// The largest permit from a pool of this capacity. Connections always hold a little of the shared part.
pub(super) fn max_permit(capacity: u64) -> u64 {
    shared_part(capacity) / 16 * 15
}

impl State {
    #[inline]
    fn wake(&mut self) {
        while !self.waiters.is_empty()
            && let Some((place, grant)) = self.queue.poll()
        {
            if let Some((waiter, grant)) = self.waiters.remove(&place.number).zip(grant) {
                // A waiter leaves the queue before it drops its receiver.
                let _ = waiter.sender.send(grant);
            }
        }
        debug_assert_eq!(
            self.queue.has_waiting(),
            !self.waiters.is_empty(),
            "each waiting demand must have a waiter"
        );
        // Only a release ends a wait.
        debug_assert!(
            self.waiters.is_empty() || self.queue.used() > 0,
            "no demand may wait for an unused pool"
        );
    }
}

struct Waiter<'a> {
    pool: &'a Pool,
    place: Place,
    grant: oneshot::Receiver<Grant>,
    since: Instant,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut state = self.pool.lock();
        state.totals.waits += 1;
        state.totals.waited += self.since.elapsed();
        state.waiters.remove(&self.place.number);
        state.queue.cancel(self.place);
        if let Ok(unused) = self.grant.try_recv() {
            state.queue.release(self.place.owner.connection, unused);
        }
        state.wake();
    }
}

/// An amount of a resource. Dropping the permit releases it.
#[must_use]
pub struct Permit {
    account: Account,
    resource: Resource,
    grant: Grant,
}

impl Permit {
    pub(super) fn empty(account: Account, resource: Resource) -> Permit {
        Permit {
            account,
            resource,
            grant: Grant::default(),
        }
    }

    pub fn amount(&self) -> u64 {
        self.grant.total()
    }

    /// Grows the permit to at least `amount`, unless that would mean waiting.
    pub fn try_grow_to(&mut self, amount: u64) -> bool {
        if amount <= self.amount() {
            return true;
        }
        let more = Demand::of(amount - self.amount());
        let grant = self
            .account
            .pool(self.resource)
            .try_acquire(self.account.owner(), more);
        grant.map(|grant| self.add(grant)).is_some()
    }

    /// Releases everything beyond `amount`.
    pub fn shrink_to(&mut self, amount: u64) {
        let excess = self.amount().saturating_sub(amount);
        if excess > 0 {
            let reserved = excess.min(self.grant.reserved);
            let shared = excess - reserved;
            self.grant.reserved -= reserved;
            self.grant.shared -= shared;
            self.account.release(self.resource, Grant { shared, reserved });
        }
    }

    /// Adds another permit for the same account and resource.
    pub fn merge(&mut self, mut other: Permit) {
        debug_assert!(self.account == other.account && self.resource == other.resource);
        let other = std::mem::take(&mut other.grant);
        self.grant.shared += other.shared;
        self.grant.reserved += other.reserved;
    }

    pub(super) fn add(&mut self, grant: Grant) {
        self.account.record_grant(self.resource, grant);
        self.grant.shared += grant.shared;
        self.grant.reserved += grant.reserved;
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

impl fmt::Debug for Permit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Permit({:?}, {})", self.resource, self.amount())
    }
}
