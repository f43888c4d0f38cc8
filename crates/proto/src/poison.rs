//! The one policy for poisoned locks.

use std::sync::{LockResult, PoisonError};

/// Extends the results of `Mutex`, `RwLock` and `Condvar`.
pub trait IgnorePoison<Guard> {
    /// Returns the guard even if another holder has panicked. A panic aborts a member, so its locks are never
    /// poisoned. Elsewhere, a second panic would only hide the first.
    fn ignore_poison(self) -> Guard;
}

impl<Guard> IgnorePoison<Guard> for LockResult<Guard> {
    fn ignore_poison(self) -> Guard {
        self.unwrap_or_else(PoisonError::into_inner)
    }
}
