//! A limit on the work of one command.
//!
//! The cost of a command depends on the stored data: a delete may find one key or a million. So a
//! [`Write`](crate::mvcc::Write) counts the work as it happens, in bytes copied or read, plus a fixed cost for each
//! key that it visits. Once the budget is exhausted, scans and loads stop early and their results are
//! incomplete. The caller must then [roll back](crate::mvcc::Write::roll_back), and may run the command again with
//! a larger budget.
//!
//! The budget affects only where a command runs, never its result, so members need not agree on it.

use std::cell::Cell;

/// Visiting or changing a key costs about as much as handling this many bytes.
const KEY_COST: usize = 128;

/// The work that a command may still do.
#[derive(Debug, Clone)]
pub struct WriteBudget(Cell<Remaining>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Remaining {
    Unlimited,
    Bytes(usize),
    Exhausted,
}

impl WriteBudget {
    /// A budget that is never exhausted.
    pub fn unlimited() -> WriteBudget {
        WriteBudget(Cell::new(Remaining::Unlimited))
    }

    /// A budget of `bytes` bytes. Any disk read exhausts it.
    pub fn of_bytes(bytes: usize) -> WriteBudget {
        WriteBudget(Cell::new(Remaining::Bytes(bytes)))
    }

    /// Whether the command must be rolled back.
    pub fn is_exhausted(&self) -> bool {
        self.0.get() == Remaining::Exhausted
    }

    pub(in crate::mvcc) fn exhaust(&self) {
        self.0.set(Remaining::Exhausted);
    }

    pub(in crate::mvcc) fn is_limited(&self) -> bool {
        self.0.get() != Remaining::Unlimited
    }

    /// Charges one key and `bytes` of data. Returns whether the command may continue.
    pub(in crate::mvcc) fn spend(&self, bytes: usize) -> bool {
        if let Remaining::Bytes(left) = self.0.get() {
            let left = left.checked_sub(KEY_COST.saturating_add(bytes));
            self.0.set(left.map_or(Remaining::Exhausted, Remaining::Bytes));
        }
        !self.is_exhausted()
    }

    /// Charges work that cannot be measured or interrupted, which only an unlimited budget covers. Returns
    /// whether the command may proceed.
    pub fn spend_unbounded(&self) -> bool {
        self.spend(usize::MAX)
    }
}
