//! The footprint: an estimate of the memory that grows with the stored data.
//!
//! It covers the index, the locations of versions, the keys of leases, and the unversioned records, but not
//! the caches, which have their own limits. Each structure keeps a running total. The footprint depends on
//! how far a member has collected garbage, so it must never affect the result of a command.
//!
//! [`Reader::footprint`](crate::state::Reader::footprint) adds the decoded users and roles.

use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::mvcc::index::leaf::KEY_BYTES;
use crate::mvcc::index::split_key::SplitKey;
use crate::mvcc::versions::block::TOMBSTONE_BYTES;
use crate::mvcc::{Inner, Store};

/// The footprint of a small record. Almost all records are leases, so this includes a lease's timer on the
/// leader, and the copies that a snapshot and a new leader make.
pub const RECORD_BYTES: usize = 512;

/// [`RECORD_BYTES`] includes a key of this size.
const SMALL_RECORD_KEY_BYTES: usize = 16;

/// The footprint of a record. The keys of users and roles contain their names, and the engine keeps further copies
/// of those in its index.
pub fn record_footprint(key_len: usize, value_len: usize) -> usize {
    RECORD_BYTES + 3 * key_len.saturating_sub(SMALL_RECORD_KEY_BYTES) + 2 * value_len
}

pub(in crate::mvcc) fn of_record(key_len: usize, value: Option<&Bytes>) -> usize {
    value.map_or(0, |value| record_footprint(key_len, value.len()))
}

/// The tombstones at the compacted revision, as the last garbage collection found them.
///
/// A watch may start at that revision, so only a compaction to a later one removes them. NOSPACE may prevent
/// the write that would create a later revision, so they must not keep that alarm active.
#[derive(Debug, Clone, Copy, Default)]
pub struct CompactedTombstones {
    pub count: u64,
    /// Their approximate size in the engine.
    pub stored_bytes: u64,
    /// Their approximate share of the footprint.
    pub footprint: u64,
}

impl Inner {
    pub(in crate::mvcc) fn footprint(&self) -> u64 {
        (self.index.footprint() + self.lease_keys.footprint() + self.record_bytes) as u64
    }
}

impl CompactedTombstones {
    /// Adds a tombstone, without its stamp.
    pub(in crate::mvcc) fn add(&mut self, key: SplitKey<'_>) {
        self.count += 1;
        self.stored_bytes += (TOMBSTONE_BYTES + key.len()) as u64;
        self.footprint += (KEY_BYTES + key.suffix().footprint()) as u64;
    }
}

impl Store {
    /// The footprint of the published state, in bytes. Takes no lock.
    pub fn footprint(&self) -> u64 {
        self.footprint.load(Ordering::Relaxed) + self.stored.load().footprint() as u64
    }

    pub(in crate::mvcc) fn publish_footprint(&self, inner: &Inner) {
        self.footprint.store(inner.footprint(), Ordering::Relaxed);
    }

    pub fn compacted_tombstones(&self) -> CompactedTombstones {
        self.read().compacted_tombstones
    }

    /// The number of deleted keys that a compaction and a garbage collection would remove from the index.
    pub fn reclaimable_keys(&self) -> u64 {
        let inner = self.read();
        ((inner.index.len() - inner.live_keys.count) as u64).saturating_sub(inner.compacted_tombstones.count)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::mvcc::{KeyRange, Options, Versions, Write};
    use crate::storage::{MemoryEngine, keys};

    fn apply(store: &Arc<Store>, change: impl FnOnce(&mut Write<'_>)) -> u64 {
        store.apply(change);
        let persister = store.persister();
        persister.save().unwrap();
        while persister.gc_step(100).unwrap() {}
        store.footprint()
    }

    fn put_all(lease: i64) -> impl Fn(&mut Write<'_>) {
        move |write| (0..1000).for_each(|n| write.put(format!("k{n:04}{:90}", "").into(), "v".into(), lease))
    }

    #[test]
    fn long_name_counts_in_the_key_and_in_the_value() {
        let store = Store::in_memory(Options::small());
        let name = "n".repeat(32_000);
        let set = |value: Option<Bytes>| apply(&store, |write| write.set_record(keys::role(&name), value));
        let empty = set(None);
        assert!(set(Some(name.clone().into())) > empty + 4 * 32_000);
        assert_eq!(set(None), empty);
    }

    #[test]
    fn footprint_follows_keys_versions_and_leases() {
        let engine = Arc::new(MemoryEngine::default());
        let open = || Store::open(engine.clone(), Options::small()).unwrap().0;
        let store = open();
        let keys = apply(&store, put_all(0));
        assert!(keys > 1000 * (48 + 90));
        let versions = apply(&store, put_all(0));
        assert!(versions > keys + 1000 * 96);
        let attached = apply(&store, put_all(7));
        assert!(attached > versions + 1000 * 200);
        let lease = apply(&store, |write| {
            write.set_record(keys::lease(7), Some("ttl".into()))
        });
        assert!(lease > attached);
        assert_eq!(open().footprint(), lease);

        apply(&store, |write| {
            write.delete_range(&KeyRange::new(&"k".into(), &"l".into()));
            write.set_record(keys::lease(7), None);
        });
        assert_eq!(store.reclaimable_keys(), 1000);
        assert_eq!(apply(&store, |write| write.compact(write.revision())), keys);
        assert_eq!(
            (store.compacted_tombstones().count, store.reclaimable_keys()),
            (1000, 0)
        );

        apply(&store, |write| write.put("a".into(), "v".into(), 0));
        assert!(apply(&store, |write| write.compact(write.revision())) < 1000);
        assert_eq!(store.compacted_tombstones().count, 0);
    }
}
