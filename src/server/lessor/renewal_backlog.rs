//! Charges a client for the renewals of one stream that have no response yet.
//!
//! Renewals never wait for the pool. A stream that gets no memory only has fewer of them in flight.

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::admission::{Account, Need, Permit};

/// Concurrent renewals per stream. Further ones are queued.
pub const MAX_CONCURRENT_RENEWALS: usize = 1024;
/// The ticket of the stream covers this many renewals.
const PREPAID_RENEWALS: usize = 2;
/// The memory of a renewal in progress, and of a queued one.
const CONCURRENT_BYTES: usize = 1536;
const QUEUED_BYTES: usize = 10;

pub struct RenewalBacklog {
    /// The number of renewals, and their memory.
    charged: Mutex<(usize, Permit)>,
    removed: Notify,
}

impl RenewalBacklog {
    pub fn new(account: &Account) -> RenewalBacklog {
        RenewalBacklog {
            charged: Mutex::new((0, account.no_memory())),
            removed: Notify::new(),
        }
    }

    /// Adds a renewal. If there is no memory for it, waits for an earlier one to finish.
    pub async fn add(&self) {
        while !self.try_add() {
            self.removed.notified().await;
        }
    }

    fn try_add(&self) -> bool {
        let (count, memory) = &mut *self.charged.lock();
        let fits = memory.try_grow_to(Need::Request, charge(*count + 1));
        *count += usize::from(fits);
        fits
    }

    pub fn remove(&self) {
        let (count, memory) = &mut *self.charged.lock();
        *count -= 1;
        memory.shrink_to(charge(*count));
        self.removed.notify_one();
    }
}

/// Rounded up, so that most renewals do not lock the pool.
fn charge(renewals: usize) -> u64 {
    let renewals = renewals.saturating_sub(PREPAID_RENEWALS).next_multiple_of(16);
    (renewals.min(MAX_CONCURRENT_RENEWALS) * CONCURRENT_BYTES + renewals * QUEUED_BYTES) as u64
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt;

    use super::*;
    use crate::admission::{Admission, Resource};

    #[test]
    fn renewals_continue_without_memory() {
        let admission = Arc::<Admission>::default();
        let pool = admission.pool(Resource::Memory);
        let account = Account::open(&admission, "client");
        let backlog = RenewalBacklog::new(&account);
        assert!((0..100).all(|_| backlog.try_add()));
        assert_eq!(pool.stats().used, charge(100));
        (PREPAID_RENEWALS..100).for_each(|_| backlog.remove());
        assert_eq!(pool.stats().used, 0);

        let _held = account.try_acquire(Resource::Memory, 1000);
        pool.set_capacity(1000);
        let mut next = std::pin::pin!(backlog.add());
        assert!(next.as_mut().now_or_never().is_none());
        backlog.remove();
        assert!(next.now_or_never().is_some());
    }
}
