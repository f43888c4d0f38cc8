//! The writer's lock on the store, which a long command releases between its steps.
//!
//! Views read only published revisions, so they cannot see an unfinished command. The keys of leases have no
//! revisions, so their readers wait for the command to end.

use std::ops::{Deref, DerefMut};
use std::sync::{RwLockReadGuard, RwLockWriteGuard, TryLockError};

use pontoon_proto::poison::IgnorePoison;

use crate::mvcc::{Inner, Store};

const HELD: &str = "the lock is released only within `unlocked`";

pub(super) struct WriteLock<'a> {
    store: &'a Store,
    inner: Option<RwLockWriteGuard<'a, Inner>>,
    unfinished: Option<RwLockWriteGuard<'a, ()>>,
}

impl WriteLock<'_> {
    pub fn new(store: &Store) -> WriteLock<'_> {
        WriteLock {
            store,
            inner: Some(store.lock()),
            unfinished: None,
        }
    }

    /// Runs `work` while other threads can use the store. `has_changes` is whether the command has changed a key.
    pub fn unlocked<T>(&mut self, has_changes: bool, work: impl FnOnce() -> T) -> T {
        if has_changes && self.unfinished.is_none() {
            self.unfinished = Some(self.store.unfinished_command.write().ignore_poison());
        }
        self.inner = None;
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

impl Store {
    /// Locks the store for reading, at a moment when no command is partly applied.
    pub(in crate::mvcc) fn read_between_commands(&self) -> RwLockReadGuard<'_, Inner> {
        loop {
            let inner = self.read();
            if !matches!(self.unfinished_command.try_read(), Err(TryLockError::WouldBlock)) {
                return inner;
            }
            drop(inner);
            drop(self.unfinished_command.read());
        }
    }
}
