//! What an account holds of one resource.

use std::fmt;

use super::Account;
use crate::admission::fair_queue::{Demand, Grant, Need};
use crate::admission::resource::Resource;

/// An amount of a resource. Dropping the permit releases it.
#[must_use]
pub struct Permit {
    account: Account,
    resource: Resource,
    grant: Grant,
}

impl Permit {
    pub(in crate::admission) fn empty(account: Account, resource: Resource) -> Permit {
        Permit {
            account,
            resource,
            grant: Grant::default(),
        }
    }

    pub fn amount(&self) -> u64 {
        self.grant.total()
    }

    pub(in crate::admission) fn promised(&self) -> u64 {
        self.grant.promised
    }

    pub fn is_from_reserve(&self) -> bool {
        self.grant.reserved > 0
    }

    /// Adds a demand to the permit, unless that would mean waiting.
    pub fn try_add(&mut self, demand: Demand) -> bool {
        let pool = self.account.pool(self.resource);
        let grant = pool.try_acquire(self.account.owner(), demand);
        grant.map(|grant| self.add(grant)).is_some()
    }

    /// Grows the permit to at least `amount`, unless that would mean waiting.
    pub fn try_grow_to(&mut self, need: Need, amount: u64) -> bool {
        amount <= self.amount() || self.try_add(Demand::new(need, amount - self.amount()))
    }

    /// Releases everything beyond `amount`, and records that the rest is allocated.
    pub fn shrink_to(&mut self, amount: u64) {
        let excess = self.amount().saturating_sub(amount);
        let reserved = excess.min(self.grant.reserved);
        self.release(Grant {
            shared: excess - reserved,
            reserved,
            promised: self.grant.promised,
        });
    }

    /// Records that the promised memory is allocated, so that the process's own figure includes it.
    pub fn settle(&mut self) {
        self.settle_except(0);
    }

    pub(in crate::admission) fn settle_except(&mut self, bytes: u64) {
        self.release(Grant {
            promised: self.grant.promised.saturating_sub(bytes),
            ..Grant::default()
        });
    }

    #[inline]
    fn release(&mut self, part: Grant) {
        if part != Grant::default() {
            self.grant.subtract(part);
            self.account.release(self.resource, part);
        }
    }

    /// Moves up to `amount` into a new permit. Both are settled.
    pub fn split(&mut self, amount: u64) -> Permit {
        self.settle();
        let reserved = amount.min(self.grant.reserved);
        let mut part = Permit::empty(self.account.clone(), self.resource);
        part.grant.reserved = reserved;
        part.grant.shared = (amount - reserved).min(self.grant.shared);
        self.grant.subtract(part.grant);
        part
    }

    /// Adds another permit for the same account and resource.
    pub fn merge(&mut self, mut other: Permit) {
        debug_assert!(self.account == other.account && self.resource == other.resource);
        self.grant.add(std::mem::take(&mut other.grant));
    }

    pub(in crate::admission) fn add(&mut self, grant: Grant) {
        self.account.record_grant(self.resource, grant);
        self.grant.add(grant);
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
