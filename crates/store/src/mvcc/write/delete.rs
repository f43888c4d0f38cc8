//! Deletes ranges, and the keys of leases.
//!
//! One command can delete millions of keys, so it works in slices. Each slice is marked in the index while the
//! store is locked, and then [packed](PackedTombstones) while readers can use the store.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::Write;
use super::effect::TombstoneEffect;
use crate::mvcc::index::key_versions::VersionMeta;
use crate::mvcc::index::split_key::Key;
use crate::mvcc::versions::packed_tombstones::PackedTombstones;
use crate::mvcc::versions::recent_versions::Slot;
use crate::mvcc::{KeyRange, Revision, Version};
use crate::storage::Sizes;

/// A slice of long keys ends at this size.
const SLICE_BYTES: usize = 1 << 20;

/// Keys that have a tombstone in the index, but no version yet.
#[derive(Default)]
struct Slice {
    deleted: Vec<(Revision, Bytes)>,
    key_bytes: usize,
    visited: usize,
}

impl Slice {
    fn is_full(&self, sizes: &Sizes) -> bool {
        self.visited >= sizes.delete_slice_keys || self.key_bytes >= SLICE_BYTES
    }
}

impl Write<'_> {
    /// Deletes the existing keys of a range, in order, and returns how many were deleted.
    pub fn delete_range(&mut self, range: &KeyRange) -> i64 {
        let first = self.sub;
        let effect = TombstoneEffect::OfRange {
            stamp_bytes: self.stamp_bytes(),
        };
        // Refuse an oversized delete before it changes anything. One key is cheap to roll back.
        if range.single_key().is_none() {
            self.check_effect(range, effect);
        }
        let mut rest = None;
        loop {
            let mut slice = Slice::default();
            rest = self.mark_deleted(rest.as_ref().unwrap_or(range), effect, &mut slice);
            self.add_tombstones(slice);
            if rest.is_none() {
                return i64::from(self.sub - first);
            }
        }
    }

    /// Deletes one key, if it exists.
    pub fn delete(&mut self, key: &Bytes) {
        self.delete_range(&KeyRange::new(key, &Bytes::new()));
    }

    /// Deletes the keys of a lease, in order, and returns how many were deleted.
    pub fn delete_lease_keys(&mut self, lease: i64) -> u32 {
        let first = self.sub;
        let mut slice = Slice::default();
        let effect = TombstoneEffect::OfLease {
            stamp_bytes: self.stamp_bytes(),
        };
        while let Some(key) = self.next_lease_key(lease, &[]) {
            let before = self.sub;
            self.mark_deleted(&KeyRange::new(&key, &Bytes::new()), effect, &mut slice);
            assert!(
                self.sub > before || self.budget.is_exhausted(),
                "a key of lease {lease:x} does not exist"
            );
            if slice.is_full(self.store.sizes()) {
                self.add_tombstones(std::mem::take(&mut slice));
            }
        }
        self.add_tombstones(slice);
        self.sub - first
    }

    fn stamp_bytes(&self) -> usize {
        self.stamp.as_ref().map_or(0, |stamp| stamp.as_bytes().len())
    }

    /// Adds tombstones to the index. Returns the rest of the range if the slice is full.
    fn mark_deleted(
        &mut self,
        range: &KeyRange,
        effect: TombstoneEffect,
        slice: &mut Slice,
    ) -> Option<KeyRange> {
        let inner = &mut *self.inner;
        let main = self.main;
        let mut rest = None;
        inner.index.update_range(range.bounds()?, |key, versions| {
            let before = versions.at(main);
            if !self.budget.spend(before.map_or(0, |_| key.len())) {
                return ControlFlow::Break(());
            }
            if let Some(before) = before {
                if !self.effect.spend(effect.of_key(key.len()), &self.budget) {
                    return ControlFlow::Break(());
                }
                let key = key.to_bytes();
                let revision = Revision { main, sub: self.sub };
                self.sub += 1;
                versions.push(VersionMeta::tombstone(revision));
                inner.live_keys.update(key.len(), true, false);
                inner.terms.replace_version(Some(&before), None);
                if before.lease != 0 {
                    inner.lease_keys.reattach(&Key::from(&key[..]), before.lease, 0);
                }
                slice.key_bytes += key.len();
                slice.deleted.push((revision, key));
            }
            slice.visited += 1;
            if !slice.is_full(self.store.sizes()) {
                return ControlFlow::Continue(());
            }
            rest = Some(range.rest_after(key));
            ControlFlow::Break(())
        });
        rest
    }

    fn add_tombstones(&mut self, slice: Slice) {
        let is_large = slice.deleted.len() > 1 && self.sub >= self.store.sizes().min_packing_changes;
        let has_more = slice.is_full(self.store.sizes());
        let stamp = &self.stamp;
        let deleted = slice.deleted.into_iter();
        let tombstones = deleted.map(|(revision, key)| Version::tombstone(revision, key, stamp.clone()));
        // Packed tombstones get blocks of their own, which would be too small for a few deletes.
        if !is_large {
            tombstones.for_each(|version| self.inner.add_version(version.checksums(), version));
            if has_more {
                self.yield_to_readers();
            }
            return;
        }
        self.inner.bytes += slice.key_bytes as u64;
        for packed in self.inner.unlocked(true, || PackedTombstones::pack(tombstones)) {
            self.inner.unsaved_bytes += packed.block.len();
            self.inner.recent.push(Slot::Packed(packed));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::mvcc::{Options, Store, Versions};
    use crate::storage::MemoryEngine;

    const LEASE: i64 = 7;

    fn all() -> KeyRange {
        KeyRange::new(&"k".into(), &"l".into())
    }

    fn filled(engine: Arc<MemoryEngine>) -> Arc<Store> {
        let (store, _) = Store::open(engine, Options::small()).unwrap();
        let mut write = store.write();
        (0..23).for_each(|number| write.put(format!("k{number:02}").into(), "v".into(), LEASE));
        write.finish();
        store.publish("mark".into());
        store
    }

    #[test]
    fn packed_tombstones_read_the_same_from_memory_a_snapshot_and_the_engine() {
        let engine = Arc::new(MemoryEngine::default());
        let store = filled(engine.clone());
        let mut write = store.write();
        write.put("a".into(), "first".into(), 0);
        assert_eq!(write.delete_range(&all()), 23);
        write.put("z".into(), "last".into(), 0);
        assert_eq!(write.get(&"z".into()).unwrap().unwrap().value, "last");
        let main = write.finish();
        store.publish("mark".into());

        let read = |store: &Arc<Store>| {
            let mut versions = Vec::new();
            let mut visit = |entry: crate::mvcc::Entry| {
                versions.push(entry.into_version()?);
                Ok(ControlFlow::Continue(()))
            };
            store
                .view()
                .scan_entries(Revision::end_of(main - 1), &mut visit)
                .unwrap();
            versions
        };
        let versions = read(&store);
        assert!(versions.iter().map(|version| version.revision.sub).eq(0..25));
        for (at, version) in versions.iter().enumerate() {
            assert_eq!(&store.load_version(version.revision).unwrap(), version);
            let later = Vec::from_iter(
                store
                    .read()
                    .recent
                    .copies(version.revision, Revision::end_of(main)),
            );
            assert_eq!(later, versions[at + 1..]);
        }
        let snapshot = store.snapshot();
        let records = snapshot.records().map(|record| Ok(record.unwrap()));
        let restored = Store::restore(Arc::new(MemoryEngine::default()), Options::small(), records);
        assert_eq!(read(&restored.unwrap().0), versions);
        store.persister().save().unwrap();
        assert_eq!(store.unsaved_bytes(), 0);
        assert_eq!(read(&Store::open(engine, Options::small()).unwrap().0), versions);
    }

    #[test]
    fn readers_see_nothing_of_an_unfinished_delete_or_its_rollback() {
        let store = filled(Arc::default());
        let totals = || {
            (
                store.digest(),
                store.logical_bytes(),
                store.unsaved_bytes(),
                store.footprint(),
            )
        };
        let before = totals();
        let mut write = store.write();
        assert_eq!(write.delete_lease_keys(LEASE), 23);
        let count = |view: &crate::mvcc::View| view.count(&all(), view.revision());
        assert_eq!(
            write.read_unlocked(|own| (count(own), count(&store.view()), store.lease_keys(LEASE))),
            Some((0, 23, None))
        );
        write.roll_back();
        assert_eq!(store.lease_keys(LEASE).unwrap().0.len(), 23);
        store.publish("mark".into());
        assert_eq!(totals(), before);
    }
}
