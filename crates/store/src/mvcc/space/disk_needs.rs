//! The disk space that a store needs in order to shrink: a delete and a snapshot both write before they free.

use crate::mvcc::Store;

/// A stored tombstone with a typical stamp, without its key.
pub const STAMPED_TOMBSTONE_BYTES: u64 = 80;

/// The keys that currently exist.
#[derive(Debug, Default)]
pub(in crate::mvcc) struct LiveKeys {
    pub count: usize,
    bytes: usize,
}

impl LiveKeys {
    /// Records a change of a key of this length.
    pub fn update(&mut self, key_len: usize, existed: bool, exists: bool) {
        let (added, removed) = (usize::from(exists), usize::from(existed));
        self.count = self.count + added - removed;
        self.bytes = self.bytes + added * key_len - removed * key_len;
    }
}

/// Estimates, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskNeeds {
    /// Applied versions that are not in the engine yet.
    pub unsaved: u64,
    /// The file of a snapshot, without unsaved versions.
    pub snapshot: u64,
    /// The value files, which a snapshot copies unless it can link them.
    pub value_files: u64,
    /// The tombstones of a delete of all keys.
    pub tombstones: u64,
}

impl Store {
    pub fn disk_needs(&self) -> DiskNeeds {
        let usage = self.usage();
        let inner = self.read();
        DiskNeeds {
            unsaved: inner.unsaved_bytes as u64,
            // It has a pointer for each block, as the tree does, and all records inline. sled's files are no
            // measure for that: they are several times as large, and never shrink.
            snapshot: usage.tree + inner.stored_record_bytes as u64,
            value_files: usage.live_values + usage.dead_values,
            tombstones: inner.live_keys.count as u64 * STAMPED_TOMBSTONE_BYTES + inner.live_keys.bytes as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::{KeyRange, Options};

    #[test]
    fn tombstones_cover_a_delete_of_all_keys() {
        let store = Store::in_memory(Options::small());
        for _ in 0..2 {
            store.apply(|write| (0..1000).for_each(|n| write.put(format!("{n:0200}").into(), "v".into(), 0)));
        }
        store.persister().save().unwrap();
        let (estimate, before) = (store.disk_needs().tombstones, store.usage().live_bytes());
        store.apply(|write| assert_eq!(write.delete_range(&KeyRange::new(&"0".into(), &"1".into())), 1000));
        store.persister().save().unwrap();
        let written = store.usage().live_bytes() - before;
        assert!(
            (estimate / 2..estimate).contains(&written),
            "{written} of {estimate}"
        );
        assert_eq!(store.disk_needs().tombstones, 0);
    }
}
