//! The task that updates the memory pool's budget, resizes the caches, and evicts connections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::account::{Account, Admission};
use super::budget::Budget;
use super::eviction::{SAMPLE_INTERVAL, STARVATION, Stalls};
use super::resource::Resource;
use crate::tasks::tick;

const INTERVAL: Duration = Duration::from_millis(250);
/// The interval while demands wait, because freed memory takes a moment to leave the process.
const SHORTAGE_INTERVAL: Duration = Duration::from_millis(25);

/// The memory of a member.
pub trait MemorySource {
    fn budget(&self) -> Budget;

    /// The memory that the process uses, if the platform reports it.
    fn resident() -> Option<u64>;

    /// Returns freed memory to the operating system.
    fn release_freed(&self);

    fn set_cache_percent(&self, percent: usize);
}

impl Admission {
    /// Runs until it is aborted.
    pub async fn monitor<M: MemorySource>(self: Arc<Self>, memory: M) {
        let pool = self.pool(Resource::Memory);
        let mut cache_percent = 100;
        let mut stalls = Stalls::default();
        let mut sampled_at = Instant::now();
        loop {
            let budget = memory.budget();
            let (free, limits) = pool.set_budget(budget, M::resident);
            cache_percent = budget.cache_percent(cache_percent, free, limits);
            memory.set_cache_percent(cache_percent);
            let has_waiters = pool.stats().waiting > 0;
            if sampled_at.elapsed() >= SAMPLE_INTERVAL {
                sampled_at = Instant::now();
                let accounts = if has_waiters {
                    self.accounts()
                } else {
                    BTreeMap::new()
                };
                let samples: Vec<_> = accounts.values().map(Account::sample).collect();
                let (starving, shortage) = pool.waiting_for(STARVATION);
                for id in stalls.victims(&samples, &starving, shortage) {
                    accounts[&id].evict("other connections need its memory");
                }
            }
            if has_waiters {
                memory.release_freed();
                tokio::time::sleep(SHORTAGE_INTERVAL).await;
            } else {
                tick::wait(INTERVAL).await;
            }
        }
    }
}
