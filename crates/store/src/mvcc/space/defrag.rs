//! Online defragmentation. The engine reuses freed space, but its files never shrink. Defragmentation copies
//! all live data into a new engine, which then replaces the old one.
//!
//! Reads and writes continue during the copy. The persist thread copies slices in key order. Between slices
//! it continues to persist and to collect garbage, and it applies each of those batches to the copy as well:
//!
//! ```text
//! copied up to here ──┐
//! b0002  b0107  b0214 │ b0318  b0402    a batch that changes b0107 and b0402 goes to both engines; b0402
//!                                       is copied again when the copy reaches it, which is harmless
//! ```
//!
//! **Crashes.** An engine without the two metadata keys is treated as empty. These keys are copied last, once
//! everything else is on disk. A crash before that leaves the old engine in use, and a crash after it leaves
//! two complete engines. The unused engine is removed at the next startup.

use std::sync::Arc;

use bytes::Bytes;

use crate::mvcc::stored_versions::StoredVersions;
use crate::mvcc::{Persister, Store};
use crate::storage::{Batch, Engine, Result, keys};

/// Bounds the memory of a slice of small records.
const SLICE_KEYS: usize = (4 << 20) / Batch::CHANGE_OVERHEAD;

/// A copy in progress.
pub(in crate::mvcc) struct DefragCopy {
    pub(in crate::mvcc) to: Arc<StoredVersions>,
    /// The next key to copy.
    next_key: Bytes,
    bytes_before: u64,
    is_complete: bool,
}

impl Drop for DefragCopy {
    fn drop(&mut self) {
        if !self.is_complete {
            self.to.engine.discard();
        }
    }
}

/// The engine's size on disk, in bytes, before and after defragmentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DefragResult {
    pub before: u64,
    pub after: u64,
}

fn is_meta(key: &[u8]) -> bool {
    key == keys::STORE_META || key == keys::RAFT_META
}

impl DefragCopy {
    /// Mirrors a batch for the old engine to the copy.
    pub(in crate::mvcc) fn mirror(&self, batch: &Batch) -> Result<()> {
        self.to.engine.commit(batch.excluding(is_meta))
    }

    /// Copies the next slice. Returns `true` when nothing is left.
    fn step(&mut self, engine: &dyn Engine, slice_bytes: usize) -> Result<bool> {
        let mut batch = Batch::default();
        let mut bytes = 0;
        let mut last = None;
        for pair in engine.scan(self.next_key.clone()..keys::END).take(SLICE_KEYS) {
            let (key, value) = pair?;
            bytes += key.len() + value.len();
            last = Some(key.clone());
            // The metadata would make an incomplete copy look complete after a crash.
            if !is_meta(&key) {
                batch.put(key, value);
            }
            if bytes >= slice_bytes {
                break;
            }
        }
        self.to.engine.commit(batch)?;
        match last {
            Some(last) => {
                self.next_key = keys::after(&last);
                Ok(false)
            }
            None => Ok(true),
        }
    }
}

impl Persister {
    /// Starts copying all data into the empty engine `to`, which replaces the old engine when the copy is
    /// complete. Only one copy may run at a time.
    pub fn defragment(&self, to: Arc<dyn Engine>) -> Result<()> {
        let bytes_before = self.store.size_on_disk()?;
        *self.defrag.lock() = Some(DefragCopy {
            to: Arc::new(StoredVersions::new(to)),
            next_key: Bytes::new(),
            bytes_before,
            is_complete: false,
        });
        Ok(())
    }

    pub fn is_defragmenting(&self) -> bool {
        self.defrag.lock().is_some()
    }

    /// Removes the copy, and keeps the old engine.
    pub fn abort_defragmentation(&self) {
        *self.defrag.lock() = None;
    }

    /// Copies one slice. After the last slice, the copy replaces the old engine.
    pub fn defragment_step(&self) -> Result<Option<DefragResult>> {
        let mut defrag = self.defrag.lock();
        let Some(copy) = defrag.as_mut() else {
            return Ok(None);
        };
        // The copy builds its own table of locations, and a full member has no room for two.
        if self.store.is_memory_short() {
            self.store.stored().forget_all();
        }
        if !copy.step(&*self.store.engine(), self.store.sizes().defrag_slice_bytes)? {
            return Ok(None);
        }
        replace_engine(&self.store, copy)?;
        let done = DefragResult {
            before: copy.bytes_before,
            after: copy.to.engine.size_on_disk()?,
        };
        *defrag = None;
        Ok(Some(done))
    }
}

fn replace_engine(store: &Store, copy: &mut DefragCopy) -> Result<()> {
    let old = store.engine();
    let mut meta = Batch::default();
    for key in [keys::STORE_META, keys::RAFT_META] {
        if let Some(value) = old.get(key)? {
            meta.put(Bytes::from_static(key), value);
        }
    }
    // The first flush makes the data durable before the metadata marks the copy as complete. The second makes
    // the metadata durable before the old engine is removed.
    copy.to.engine.flush()?;
    copy.to.engine.commit(meta)?;
    copy.to.engine.flush()?;
    copy.is_complete = true;
    store.set_stored(copy.to.clone());
    // The old engine's files are removed when its last reader finishes.
    old.discard();
    Ok(())
}
