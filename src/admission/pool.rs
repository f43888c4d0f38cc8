//! A [`FairQueue`] for tasks: they wait for a [`Grant`], and release it later.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::Instant;

use super::budget::{Budget, Uploads};
use super::fair_queue::{Demand, FairQueue, Grant, Limits, Owner, Place, UNLIMITED};
use crate::tasks::log_limit::LogLimit;

/// Allows one warning in ten seconds.
pub(super) type Warning = LogLimit<10>;

pub struct Pool {
    state: Mutex<State>,
    /// Whether the shared part is used up.
    is_exhausted: AtomicBool,
    /// Held by the one upload that may exceed the limits.
    finisher: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct State {
    queue: FairQueue,
    /// By the number of their place. A refusal drops the sender.
    waiters: BTreeMap<u64, Waiting>,
    /// The largest demand that was denied since [`Pool::set_budget`].
    denied: u64,
    /// Set if the limits follow the memory of the process.
    gauge: Option<Gauge>,
    uploads: Uploads,
    /// See [`Budget::is_critical`].
    is_critical: bool,
    totals: PoolStats,
    refusal_warning: Warning,
}

/// A flood allocates faster than any timer could measure, so the pool also measures whenever it has granted a
/// [step](Budget::step).
struct Gauge {
    budget: Budget,
    resident: fn() -> Option<u64>,
    unmeasured: u64,
}

struct Waiting {
    sender: oneshot::Sender<Grant>,
    owner: Owner,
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
        let pool = Pool {
            state: Mutex::default(),
            is_exhausted: AtomicBool::default(),
            finisher: Arc::default(),
        };
        pool.set_capacity(UNLIMITED);
        pool
    }
}

impl Pool {
    pub fn set_capacity(&self, capacity: u64) {
        let mut state = self.lock();
        state.queue.limits = Limits::of(capacity);
        self.wake(&mut state);
    }

    /// Derives the limits from a budget from now on. Returns the new limits, and how much is free beyond the
    /// demands that were denied since the last call.
    pub(super) fn set_budget(&self, budget: Budget, resident: fn() -> Option<u64>) -> (u64, Limits) {
        let mut state = self.lock();
        state.gauge = Some(Gauge {
            budget,
            resident,
            unmeasured: budget.step(),
        });
        state.grow(1);
        self.wake(&mut state);
        let needed = state.queue.used().shared + std::mem::take(&mut state.denied);
        (
            state.queue.limits.shared.saturating_sub(needed),
            state.queue.limits,
        )
    }

    /// The largest permit that is worth waiting for.
    pub fn max_permit(&self) -> u64 {
        let state = self.lock();
        let gauge = state.gauge.as_ref();
        gauge.map_or(state.queue.limits.shared, |gauge| gauge.budget.max_demand())
    }

    pub(super) fn limits(&self) -> Limits {
        self.lock().queue.limits
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.is_exhausted.load(Relaxed)
    }

    pub(super) fn is_critical(&self) -> bool {
        self.lock().is_critical
    }

    pub fn stats(&self) -> PoolStats {
        let state = self.lock();
        let limits = state.queue.limits;
        PoolStats {
            capacity: limits.shared + limits.headroom + limits.reserve,
            used: state.queue.used().total(),
            waiting: state.waiters.len() as u64,
            ..state.totals
        }
    }

    /// The owner and cost of each demand that has waited this long, and how much must be released for them.
    pub(super) fn waiting_for(&self, time: Duration) -> (Vec<(Owner, u64)>, u64) {
        let now = Instant::now();
        let state = self.lock();
        let waiters = state.waiters.values();
        let old = waiters.take_while(|waiter| now >= waiter.since + time);
        let needed = state.queue.used().shared + old.clone().map(|waiter| waiter.cost).sum::<u64>();
        let demands = old.map(|waiter| (waiter.owner, waiter.cost)).collect();
        (demands, needed.saturating_sub(state.queue.limits.shared))
    }

    pub(super) fn try_acquire(&self, owner: Owner, demand: Demand) -> Option<Grant> {
        let mut state = self.lock();
        state.grow(demand.cost);
        let grant = state.queue.try_acquire(owner, demand);
        if grant.is_none() {
            state.denied = state.denied.max(demand.cost);
        }
        self.wake(&mut state);
        grant
    }

    pub(super) fn try_overdraw(&self, owner: Owner, demand: Demand) -> Option<Grant> {
        let mut state = self.lock();
        state.grow(demand.cost);
        let grant = state.queue.try_overdraw(owner, demand);
        self.wake(&mut state);
        grant
    }

    /// The most that the finisher may hold. Slow uploads stop about this far below exhaustion.
    pub(super) fn max_excess(&self) -> u64 {
        2 * self.limits().reserve
    }

    pub(super) fn parked(&self) -> u64 {
        self.lock().queue.parked()
    }

    pub(super) async fn become_finisher(&self) -> OwnedMutexGuard<()> {
        self.finisher.clone().lock_owned().await
    }

    /// Grants a demand of the finisher, whatever the limits are.
    pub(super) fn force(&self, demand: Demand) -> Grant {
        let mut state = self.lock();
        state.grow(demand.cost);
        let grant = state.queue.grant(demand, 0);
        self.wake(&mut state);
        grant
    }

    /// Records that the process may have grown without a grant.
    pub(super) fn record_growth(&self, bytes: u64) {
        let mut state = self.lock();
        state.grow(bytes);
        self.wake(&mut state);
    }

    /// Replaces one request's part of the uploads.
    pub(super) fn update_uploads(&self, before: Uploads, after: Uploads) {
        let total = &mut self.lock().uploads;
        total.held = total.held + after.held - before.held;
        total.arriving = total.arriving + after.arriving - before.arriving;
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
                    owner,
                    cost: demand.cost,
                    since,
                },
            );
            self.wake(&mut state);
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
        self.wake(&mut state);
    }

    /// Counts more weight toward an owner's turns.
    pub(super) fn charge(&self, owner: Owner, weight: u64) {
        self.lock().queue.update_turns(owner, weight);
    }

    /// Counts a refusal, and returns whether to log it.
    pub(super) fn count_refusal(&self) -> bool {
        let mut state = self.lock();
        state.totals.refusals += 1;
        state.refusal_warning.allow()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Ends the waits that are over. This follows every change.
    #[inline]
    fn wake(&self, state: &mut State) {
        while !state.waiters.is_empty()
            && let Some((place, grant)) = state.queue.poll()
        {
            if let Some((waiter, grant)) = state.waiters.remove(&place.number).zip(grant) {
                // A waiter leaves the queue before it drops its receiver.
                let _ = waiter.sender.send(grant);
                state.grow(grant.total());
            }
        }
        let is_exhausted =
            !state.waiters.is_empty() || state.queue.used().shared >= state.queue.limits.shared;
        self.is_exhausted.store(is_exhausted, Relaxed);
        debug_assert_eq!(
            state.queue.has_waiting(),
            !state.waiters.is_empty(),
            "each waiting demand must have a waiter"
        );
    }
}

impl State {
    #[inline]
    fn grow(&mut self, bytes: u64) {
        let Some(gauge) = &mut self.gauge else { return };
        gauge.unmeasured += bytes;
        if gauge.unmeasured > gauge.budget.step() {
            gauge.unmeasured = 0;
            let resident = (gauge.resident)();
            self.queue.limits = gauge.budget.limits(resident, self.queue.used(), self.uploads);
            self.is_critical = gauge.budget.is_critical(resident);
        }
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
        self.pool.wake(&mut state);
    }
}
