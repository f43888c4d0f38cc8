//! Persists the published state in the background.
//!
//! A save takes one published state and commits everything up to it in one engine batch: the new versions
//! packed into blocks, the changed unversioned records, and the metadata of the store and of Raft. After a
//! crash the engine therefore holds exactly one published state, and the rest is replayed from the log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use parking_lot::Mutex;

use crate::injected_bugs::{InjectedBug, is_injected};
use crate::mvcc::space::defrag::DefragCopy;
use crate::mvcc::space::gc::GcTask;
use crate::mvcc::versions::block::BlockBuilder;
use crate::mvcc::versions::recent_versions::{self, Slot};
use crate::mvcc::{NEVER_COMPACTED, PublishedState, Revision, Store};
use crate::storage::{Batch, Error, Result, keys};

/// Versions packed or evicted per lock acquisition.
pub(in crate::mvcc) const VERSIONS_PER_LOCK: usize = 200;

/// Persists a store and collects its garbage, on one background thread.
pub struct Persister {
    pub(in crate::mvcc) store: Arc<Store>,
    pub(in crate::mvcc) gc: Mutex<Option<GcTask>>,
    /// Versions collected since [`Persister::take_reclaimed`] was last called.
    pub(in crate::mvcc) reclaimed: AtomicU64,
    /// A defragmentation in progress.
    pub(in crate::mvcc) defrag: Mutex<Option<DefragCopy>>,
}

/// The data that a save writes in addition to the versions.
struct Unsaved {
    records: BTreeMap<Bytes, Option<Bytes>>,
    published: PublishedState,
}

/// Summary of the versions in a batch.
#[derive(Default)]
struct Packed {
    last: Option<Revision>,
    /// The versions that were not packed already.
    count: usize,
    bytes: usize,
}

impl Persister {
    /// Saves the published state. Returns `false` if it was already saved.
    pub fn save(&self) -> Result<bool> {
        let Some(unsaved) = self.take_unsaved() else {
            return Ok(false);
        };
        let mut batch = Batch::default();
        let packed = self.pack(unsaved.published.revision, &mut batch);
        for (key, value) in unsaved.records {
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        assert!(
            packed
                .last
                .is_none_or(|last| last.main <= unsaved.published.revision),
            "a batch has versions beyond its applied index"
        );
        put_meta(&mut batch, &unsaved.published);
        self.commit(batch)?;
        self.finish_save(&packed);
        Ok(true)
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Waits until there is a state to save, or until [`Store::wake_persister`] is called.
    pub async fn wait_for_work(&self) {
        self.store.has_work.notified().await;
    }

    /// Commits to the engine, and to its copy during a defragmentation.
    pub(in crate::mvcc) fn commit(&self, batch: Batch) -> Result<()> {
        if let Some(copy) = &*self.defrag.lock() {
            copy.mirror(&batch)?;
        }
        self.store.engine().commit(batch)
    }

    /// The memory that is needed until the next save ends. Small versions and records take far more than their
    /// size in the engine.
    pub fn unsaved_memory(&self) -> usize {
        let inner = self.store.read();
        inner.unsaved_bytes
            + inner.unsaved_checksums.len() * recent_versions::OVERHEAD
            + inner.unsaved_records.len() * Batch::CHANGE_OVERHEAD
    }

    fn take_unsaved(&self) -> Option<Unsaved> {
        let mut inner = self.store.lock();
        if !inner.published.unsaved {
            return None;
        }
        inner.published.unsaved = false;
        Some(Unsaved {
            records: std::mem::take(&mut inner.unsaved_records),
            published: inner.published.clone(),
        })
    }

    /// Packs the versions up to a published revision into blocks, directly from memory. The lock is released
    /// after every few versions. This is safe because only this thread removes versions that are not
    /// persisted.
    fn pack(&self, revision: i64, batch: &mut Batch) -> Packed {
        let until = Revision::end_of(revision);
        let mut builder = BlockBuilder::default();
        let mut packed = Packed::default();
        loop {
            let inner = self.store.read();
            let mut count = 0;
            let after = packed.last.unwrap_or(inner.saved);
            for slot in inner.recent.slots(after, until).take(VERSIONS_PER_LOCK) {
                match slot {
                    Slot::One(version) => {
                        builder.add_with_checksums(version, inner.unsaved_checksums[packed.count]);
                        packed.count += 1;
                    }
                    Slot::Packed(tombstones) => {
                        // A read finds a version in the last block that begins at or before it, so blocks
                        // must not overlap. The open block therefore ends here.
                        put_block(batch, &mut builder);
                        batch.put(tombstones.first.block_key(), tombstones.block.clone());
                    }
                    Slot::Gap(_) => {}
                }
                packed.last = Some(slot.last());
                packed.bytes += slot.size();
                count += 1;
                if builder.is_full() {
                    put_block(batch, &mut builder);
                }
            }
            if count < VERSIONS_PER_LOCK {
                break;
            }
        }
        put_block(batch, &mut builder);
        packed
    }

    /// Records what was persisted, and evicts versions from memory, a limited number at a time.
    fn finish_save(&self, packed: &Packed) {
        {
            let mut inner = self.store.lock();
            inner.saved = packed.last.map_or(inner.saved, |last| last.max(inner.saved));
            inner.unsaved_bytes = inner.unsaved_bytes.saturating_sub(packed.bytes);
            // The writer may have added versions during the save, and their checksums must stay.
            inner.unsaved_checksums = inner.unsaved_checksums.split_off(packed.count);
        }
        self.store.shrink_caches(packed.count);
    }
}

fn put_block(batch: &mut Batch, builder: &mut BlockBuilder) {
    if let Some(first) = builder.first() {
        batch.put(first.block_key(), builder.take());
    }
}

pub(in crate::mvcc) fn put_meta(batch: &mut Batch, published: &PublishedState) {
    batch.put(
        Bytes::from_static(keys::STORE_META),
        encode_store_meta(published.revision, published.compacted),
    );
    if is_injected(InjectedBug::IndexAfterData) && published.revision % 4 != 0 {
        return;
    }
    batch.put(Bytes::from_static(keys::RAFT_META), published.raft_meta.clone());
}

pub(in crate::mvcc) fn encode_store_meta(revision: i64, compacted: i64) -> Bytes {
    let mut out = BytesMut::with_capacity(16);
    out.put_i64_le(revision);
    out.put_i64_le(compacted);
    out.freeze()
}

pub(in crate::mvcc) fn decode_store_meta(mut bytes: Bytes) -> Result<(i64, i64)> {
    if bytes.len() != 16 {
        return Err(Error::corrupt("the store's metadata has the wrong length"));
    }
    let revision = bytes.get_i64_le();
    let compacted = bytes.get_i64_le();
    if revision >= 1 && (NEVER_COMPACTED..=revision).contains(&compacted) {
        Ok((revision, compacted))
    } else {
        Err(Error::Corrupt(format!(
            "the store's metadata has revision {revision}, compacted {compacted}"
        )))
    }
}

impl Store {
    /// Ends the current or the next [`Persister::wait_for_work`].
    pub fn wake_persister(&self) {
        self.has_work.notify_one();
    }

    /// Creates the persister. Only one thread may persist a store.
    pub fn persister(self: &Arc<Self>) -> Persister {
        Persister {
            store: self.clone(),
            gc: Mutex::new(None),
            reclaimed: AtomicU64::new(0),
            defrag: Mutex::new(None),
        }
    }
}
