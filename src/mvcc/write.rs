//! The writer's side: the changes of one command, all at one main revision.

use std::ops::Range;
use std::sync::RwLockWriteGuard;

use bytes::Bytes;

use super::index::key_versions::VersionMeta;
use super::index::split_key::{Key, SplitKey};
use super::version_reader::Caching;
use super::versions::block::Version;
use super::{Inner, KeyRange, Revision, Store, Versions};
use crate::pb::mvccpb::KeyValue;
use crate::storage::Result;

impl Store {
    /// Begins the changes of one command. They see each other; readers see nothing until [`Store::publish`].
    pub fn write(&self) -> Write<'_> {
        let inner = self.lock();
        let main = inner.revision + 1;
        Write {
            store: self,
            inner,
            main,
            sub: 0,
        }
    }
}

pub struct Write<'a> {
    store: &'a Store,
    inner: RwLockWriteGuard<'a, Inner>,
    main: i64,
    sub: u32,
}

impl Write<'_> {
    pub fn put(&mut self, key: Bytes, value: Bytes, lease: i64) {
        let (main, revision) = (self.main, self.next());
        let mut pair = KeyValue {
            key,
            value,
            lease,
            mod_revision: main,
            ..KeyValue::default()
        };
        let before = self.inner.push(&pair.key, main, |before| {
            let meta = VersionMeta {
                revision,
                create_revision: before.map_or(main, |meta| meta.create_revision),
                version: before.map_or(1, |meta| meta.version + 1),
                lease,
            };
            (pair.create_revision, pair.version) = (meta.create_revision, meta.version);
            meta
        });
        let version = Version {
            revision,
            tombstone: false,
            kv: pair,
        };
        self.add(version, before.map_or(0, |meta| meta.lease));
    }

    /// Deletes the keys of a range that exist, in order, and returns their number.
    pub fn delete_range(&mut self, range: &KeyRange) -> i64 {
        let Some(bounds) = range.bounds() else { return 0 };
        let main = self.main;
        let mut deleted = Vec::new();
        for (key, versions) in self.inner.index.range_mut(bounds) {
            let Some(before) = versions.at(main) else { continue };
            let revision = Revision { main, sub: self.sub };
            self.sub += 1;
            versions.push(VersionMeta::tombstone(revision));
            deleted.push((revision, key.to_bytes(), before.lease));
        }
        let count = deleted.len() as i64;
        self.inner.live_keys -= deleted.len();
        self.inner.recent.reserve(deleted.len());
        for (revision, key, lease) in deleted {
            let version = Version {
                revision,
                tombstone: true,
                kv: KeyValue {
                    key,
                    mod_revision: main,
                    ..KeyValue::default()
                },
            };
            self.add(version, lease);
        }
        count
    }

    /// Deletes a key, if it exists.
    pub fn delete(&mut self, key: &Bytes) {
        self.delete_range(&KeyRange::new(key, &Bytes::new()));
    }

    fn next(&mut self) -> Revision {
        let revision = Revision {
            main: self.main,
            sub: self.sub,
        };
        self.sub += 1;
        revision
    }

    /// Adds a version whose metadata is in the index already; `lease` is the one that the key was attached to.
    fn add(&mut self, version: Version, lease: i64) {
        let inner = &mut *self.inner;
        if lease != version.kv.lease {
            let key = Key::from(&version.kv.key[..]);
            inner.lease_keys.reattach(&key, lease, version.kv.lease);
        }
        inner.bytes += (version.kv.key.len() + version.kv.value.len()) as u64;
        inner.unsaved_bytes += version.size();
        inner.recent.push(version);
    }

    /// The current version of a key, without its value.
    pub fn meta(&self, key: &Bytes) -> Option<VersionMeta> {
        self.inner.index.get(key)?.at(self.main)
    }

    pub fn get(&self, key: &Bytes) -> Result<Option<KeyValue>> {
        self.meta(key).map(|meta| self.load(meta.revision)).transpose()
    }

    pub fn has_changes(&self) -> bool {
        self.sub > 0
    }

    /// Keys put and deleted so far.
    pub fn change_count(&self) -> usize {
        self.sub as usize
    }

    /// The keys attached to a lease now, in key order.
    pub fn lease_keys(&self, lease: i64) -> Vec<Bytes> {
        self.inner.lease_keys.keys(lease).map(Key::to_bytes).collect()
    }

    /// Sets the compacted revision, which the caller has checked.
    pub fn compact(&mut self, revision: i64) {
        self.inner.compacted = revision;
    }

    /// An unversioned record.
    pub fn record(&self, key: &Bytes) -> Option<&Bytes> {
        self.inner.records.get(key)
    }

    pub fn records(&self, range: Range<Bytes>) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.inner.records.range(range)
    }

    /// Sets an unversioned record, or removes it.
    pub fn set_record(&mut self, key: Bytes, value: Option<Bytes>) {
        match &value {
            Some(value) => drop(self.inner.records.insert(key.clone(), value.clone())),
            None => drop(self.inner.records.remove(&key)),
        }
        self.inner.unpublished_records.insert(key, value);
    }

    /// Ends the command, and returns the store's revision.
    pub fn finish(mut self) -> i64 {
        if self.has_changes() {
            self.inner.revision = self.main;
        }
        self.inner.revision
    }
}

impl Versions for Write<'_> {
    /// The command's own revision once it has changed something.
    fn revision(&self) -> i64 {
        if self.has_changes() {
            self.main
        } else {
            self.main - 1
        }
    }

    fn compacted(&self) -> i64 {
        self.inner.compacted
    }

    fn find(&self, range: &KeyRange, main: i64, visit: &mut dyn FnMut(SplitKey<'_>, &VersionMeta)) {
        self.inner.find(range, main, visit);
    }

    fn load_each(&self, revisions: &[Revision], visit: &mut dyn FnMut(&KeyValue)) -> Result<()> {
        self.store
            .load_each(|| &*self.inner, revisions, Caching::of(revisions), visit)
    }
}
