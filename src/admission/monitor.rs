//! The task that resizes the memory pool, and evicts connections while memory is short.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::eviction::{Stalls, excess_holders};
use super::loan::{Loan, Usage};
use super::{Account, Admission, PoolStats, Resource};

pub(super) const INTERVAL: Duration = Duration::from_millis(250);
/// A request starves if it waits for longer than it takes to evict stalled connections.
const STARVATION: Duration = Duration::from_secs(6);

/// The memory that a member has for its clients.
pub trait MemorySource {
    fn bytes(&self) -> u64;

    /// The further memory that is free while the caches are suspended.
    fn loan_bytes(&self) -> u64;

    fn set_caches_suspended(&self, is_suspended: bool);
}

/// Waiting requests and overdrafts each take up to a sixteenth of the pool's capacity on top of it, so the
/// capacity is eight ninths of the memory.
fn capacity_for(bytes: u64) -> u64 {
    bytes / 9 * 8
}

impl Admission {
    /// Runs until it is aborted.
    pub async fn monitor(self: Arc<Self>, memory: impl MemorySource) {
        let pool = self.pool(Resource::Memory);
        let mut stalls = Stalls::default();
        let mut loan = Loan::default();
        loop {
            let PoolStats { used, capacity, .. } = pool.stats();
            let shortage = pool.take_shortage();
            // Stalls are timed before the pool is full, so that the first waiter does not pay for that.
            let accounts = if shortage > 0 || used > capacity / 4 {
                self.accounts()
            } else {
                BTreeMap::new()
            };
            let samples: Vec<_> = accounts.values().map(Account::sample).collect();
            let largest_held = samples.iter().map(|sample| sample.held).max();
            loan = self.resize(&memory, loan, largest_held.unwrap_or(0));
            let resized = pool.stats().capacity;
            for id in stalls.victims(
                &samples,
                shortage.saturating_sub(resized.saturating_sub(capacity)),
            ) {
                accounts[&id].evict("it holds memory that other requests need, and transfers too slowly");
            }
            for id in excess_holders(&samples, &pool.waiting_for(STARVATION), resized) {
                accounts[&id].evict("its client holds most of the memory, and another client needs some");
            }
            drop(accounts);
            tokio::time::sleep(INTERVAL).await;
        }
    }

    fn resize(&self, memory: &impl MemorySource, loan: Loan, largest_held: u64) -> Loan {
        let pool = self.pool(Resource::Memory);
        let capacity = capacity_for(memory.bytes());
        let credit = capacity_for(memory.loan_bytes());
        let waiting = pool.waiting_for(Duration::ZERO).into_iter().map(|(_, cost)| cost);
        let loan = loan.next(Usage {
            capacity,
            used: pool.stats().used,
            largest_waiting: waiting.max().unwrap_or(0),
            largest_held,
        });
        memory.set_caches_suspended(credit > 0 && loan != Loan::None);
        match loan {
            Loan::Open => pool.set_capacity(capacity + credit),
            Loan::None | Loan::Closing => pool.set_capacity_and_credit(capacity, credit),
        }
        loan
    }
}
