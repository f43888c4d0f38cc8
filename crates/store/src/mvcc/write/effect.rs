//! The effect of a command: the memory that it needs beyond the size of its own log entry.
//!
//! Only tombstones and the values that `ignore_value` copies have an effect. A command that exceeds its limit is
//! rolled back and refused. Unlike the [`WriteBudget`], the effect therefore depends
//! only on the replicated state, and **a change to these formulas needs a new feature level.**

use std::ops::ControlFlow;

use super::Write;
use crate::mvcc::{KeyRange, Versions, WriteBudget};

/// A tombstone in the index and in its block, without its key and its stamp.
const TOMBSTONE_EFFECT: usize = 80;
/// A copied value is held as a version, and again in the block that persists it.
const COPIES_PER_VALUE: usize = 2;
/// The footprint of a leased key already includes its tombstone, with a stamp of this size.
const PREPAID_STAMP_BYTES: usize = 64;

/// The effect that a command may still have.
#[derive(Debug, Clone, Copy)]
pub(super) struct Effect {
    /// `None` once the limit is exceeded.
    left: Option<u64>,
    /// The keys that were within the limit.
    keys: u32,
}

/// The effect of each tombstone of one operation.
#[derive(Debug, Clone, Copy)]
pub(super) enum TombstoneEffect {
    OfRange { stamp_bytes: usize },
    OfLease { stamp_bytes: usize },
}

impl TombstoneEffect {
    pub fn of_key(self, key_bytes: usize) -> usize {
        match self {
            TombstoneEffect::OfRange { stamp_bytes } => TOMBSTONE_EFFECT + stamp_bytes + key_bytes,
            TombstoneEffect::OfLease { stamp_bytes } => stamp_bytes.saturating_sub(PREPAID_STAMP_BYTES),
        }
    }
}

impl Effect {
    pub const UNLIMITED: Effect = Effect {
        left: Some(u64::MAX),
        keys: 0,
    };

    /// Charges one key, and returns whether the command may continue. Exceeding the limit exhausts `budget`, which
    /// stops all further work.
    pub fn spend(&mut self, bytes: usize, budget: &WriteBudget) -> bool {
        // With an exhausted budget, the command may have taken a branch that other members do not take.
        if budget.is_exhausted() {
            return false;
        }
        self.left = self.left.and_then(|left| left.checked_sub(bytes as u64));
        match self.left {
            Some(_) => self.keys += 1,
            None => budget.exhaust(),
        }
        self.left.is_some()
    }
}

impl Write<'_> {
    pub fn limit_effect(&mut self, bytes: u64) {
        self.effect.left = Some(bytes);
    }

    /// If the command has exceeded its limit and must be rolled back, returns the number of keys that fitted.
    pub fn exceeded_effect(&self) -> Option<u32> {
        self.effect.left.is_none().then_some(self.effect.keys)
    }

    /// Charges a stored value that the next put copies.
    pub fn charge_copy(&mut self, value: &[u8]) {
        self.effect.spend(COPIES_PER_VALUE * value.len(), &self.budget);
    }

    /// Stops the command if deleting `range` would exceed the limit. The result is the same as that of the
    /// delete, but takes no memory and no rollback.
    pub(super) fn check_effect(&mut self, range: &KeyRange, tombstone: TombstoneEffect) {
        let mut effect = self.effect;
        let budget = self.budget.clone();
        self.read_unlocked(|view| {
            view.try_find(range, view.revision(), &mut |key, _| {
                if effect.spend(tombstone.of_key(key.len()), &budget) {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            });
        });
        // The scan charged only copies. If the range fits, the delete itself charges it.
        if budget.is_exhausted() {
            self.effect = effect;
            self.budget = budget;
        }
    }
}
