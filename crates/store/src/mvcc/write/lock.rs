//! The writer's lock on the store, which a long command releases between its steps.
//!
//! Views read only published revisions, so they cannot see an unfinished command. The keys of leases have no
//! revisions, so they cannot be listed until the command ends. No thread blocks on that, because a command
//! can take many seconds.

use std::ops::{Deref, DerefMut};

use parking_lot::RwLockWriteGuard;

use crate::mvcc::{Inner, Store};

const HELD: &str = "the lock is released only within `unlocked`";

pub(super) struct WriteLock<'a> {
    store: &'a Store,
    inner: Option<RwLockWriteGuard<'a, Inner>>,
}

impl WriteLock<'_> {
    pub fn new(store: &Store) -> WriteLock<'_> {
        WriteLock {
            store,
            inner: Some(store.lock()),
        }
    }

    /// Runs `work` while other threads can use the store. `has_changes` is whether the command has changed a key.
    pub fn unlocked<T>(&mut self, has_changes: bool, work: impl FnOnce() -> T) -> T {
        self.has_unfinished_command |= has_changes;
        RwLockWriteGuard::unlock_fair(self.inner.take().expect(HELD));
        let result = work();
        self.inner = Some(self.store.lock());
        result
    }
}

impl Deref for WriteLock<'_> {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        self.inner.as_ref().expect(HELD)
    }
}

impl DerefMut for WriteLock<'_> {
    fn deref_mut(&mut self) -> &mut Inner {
        self.inner.as_mut().expect(HELD)
    }
}

impl Drop for WriteLock<'_> {
    fn drop(&mut self) {
        if let Some(inner) = &mut self.inner {
            inner.has_unfinished_command = false;
        }
    }
}
