//! The write path: applies the changes of one command, all at one main revision.

mod delete;
mod effect;
mod lock;
pub(super) mod write_budget;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use pontoon_proto::pb::mvccpb::KeyValue;

use self::effect::Effect;
use self::lock::WriteLock;
use super::digest::Terms;
use super::index::key_versions::VersionMeta;
use super::index::split_key::Key;
use super::versions::cache::compact_copy;
use super::versions::checksums::Checksums;
use super::versions::pair::{KeyValueRef, Pair, PairHandle};
use super::versions::recent_versions::Slot;
use super::versions::version::Version;
use super::{EncodedStamp, Inner, KeyRange, KeyVisitor, Revision, Store, Versions, View, WriteBudget};
use crate::mvcc::read::version_reader::Caching;
use crate::mvcc::read::view::KEYS_PER_LOCK;
use crate::storage::{Error, Result};

impl Store {
    /// Begins the changes of one command. The command sees its own changes, but readers see nothing until
    /// [`Store::publish`].
    pub fn write(self: &Arc<Self>) -> Write<'_> {
        self.write_within(WriteBudget::unlimited())
    }

    /// Like `write`, with a limit on the command's work.
    pub fn write_within(self: &Arc<Self>, budget: WriteBudget) -> Write<'_> {
        let inner = WriteLock::new(self);
        let main = inner.revision + 1;
        Write {
            store: self,
            terms_before: inner.terms,
            inner,
            main,
            sub: 0,
            budget,
            effect: Effect::UNLIMITED,
            stamp: None,
            undo: Vec::new(),
        }
    }
}

pub struct Write<'a> {
    store: &'a Arc<Store>,
    inner: WriteLock<'a>,
    terms_before: Terms,
    main: i64,
    sub: u32,
    budget: WriteBudget,
    effect: Effect,
    stamp: Option<EncodedStamp>,
    /// The undo log for all changes other than versions, oldest first.
    undo: Vec<Undo>,
}

/// The state before one change.
enum Undo {
    Compacted(i64),
    Record {
        key: Bytes,
        value: Option<Bytes>,
        /// The record's previous entry in `unpublished_records`.
        unpublished: Option<Option<Bytes>>,
    },
}

impl Write<'_> {
    pub fn budget(&self) -> &WriteBudget {
        &self.budget
    }

    /// Sets the stamp of the versions that are written from now on.
    pub fn set_stamp(&mut self, stamp: Option<EncodedStamp>) {
        self.stamp = stamp;
    }

    pub fn put(&mut self, key: Bytes, value: Bytes, lease: i64) {
        // The command will be rolled back, so further work is wasted.
        if !self.budget.spend(key.len() + value.len()) {
            return;
        }
        let main = self.main;
        let revision = self.next();
        let given = KeyValue {
            key,
            value,
            lease,
            mod_revision: main,
            ..KeyValue::default()
        };
        // The arguments are slices of a log entry, which may in turn be a slice of a message with many
        // entries. Without a copy, one byte could keep megabytes in memory.
        let mut pair = compact_copy(&given);
        let stamp = self.stamp.as_ref().map_or(&[][..], EncodedStamp::as_bytes);
        let mut checksums = Checksums::default();
        let before = self.inner.push(&given.key, main, |before| {
            pair.create_revision = before.map_or(main, |meta| meta.create_revision);
            pair.version = before.map_or(1, |meta| meta.version + 1);
            let pair = KeyValueRef::of(&pair, stamp);
            checksums = Checksums::of(revision, &pair);
            VersionMeta::of(revision, &pair, checksums.fingerprint)
        });
        let version = Version {
            revision,
            tombstone: false,
            kv: pair,
            stamp: self.stamp.clone(),
        };
        let lease_before = before.map_or(0, |meta| meta.lease);
        if lease != lease_before {
            self.inner
                .lease_keys
                .reattach(&Key::from(&given.key[..]), lease_before, lease);
        }
        self.inner.add_version(checksums, version);
    }

    /// Runs a long read on a view that includes this command's changes, so that it does not block other readers.
    /// Returns `None` if the budget is limited, because a view does not charge it.
    pub fn read_unlocked<T>(&mut self, read: impl FnOnce(&View) -> T) -> Option<T> {
        if self.budget.is_limited() {
            return None;
        }
        let view = self.store.view_at(self.revision(), self.compacted());
        Some(self.inner.unlocked(self.has_changes(), || read(&view)))
    }

    /// A short command under a budget keeps the lock, because its thread must not wait.
    fn yield_to_readers(&mut self) {
        if !self.budget.is_limited() || self.change_count() > KEYS_PER_LOCK {
            self.inner.unlocked(self.has_changes(), std::thread::yield_now);
        }
    }

    fn next(&mut self) -> Revision {
        let revision = Revision {
            main: self.main,
            sub: self.sub,
        };
        self.sub += 1;
        revision
    }

    /// Makes this member collect everything that is compacted, even if that is not worthwhile.
    pub fn require_gc(&mut self) {
        self.inner.gc_required = self.inner.compacted;
    }

    /// The current version of a key, without its value.
    pub fn meta(&self, key: &Bytes) -> Option<VersionMeta> {
        self.inner.index.get(key)?.at(self.main)
    }

    pub fn get(&self, key: &Bytes) -> Result<Option<KeyValue>> {
        self.meta(key)
            .map(|meta| self.load(meta.handle(key.len())))
            .transpose()
    }

    /// Whether a key was put or deleted.
    pub fn has_changes(&self) -> bool {
        self.sub > 0
    }

    /// Whether keys, records and the compacted revision are all unchanged.
    pub fn is_untouched(&self) -> bool {
        !self.has_changes() && self.undo.is_empty()
    }

    /// The number of puts and deletes so far.
    pub fn change_count(&self) -> usize {
        self.sub as usize
    }

    /// The first key of a lease that is not less than `from`.
    pub fn next_lease_key(&self, lease: i64, from: &[u8]) -> Option<Bytes> {
        let next = self.inner.lease_keys.keys_from(lease, from).next();
        next.filter(|key| self.budget.spend(key.len())).map(Key::to_bytes)
    }

    /// Raises the compacted revision. A lower revision has no effect, because its versions may already be
    /// gone.
    pub fn compact(&mut self, revision: i64) {
        let before = self.inner.compacted;
        let current = self.inner.revision;
        assert!(
            revision <= current,
            "compaction to {revision} passes the current revision {current}"
        );
        self.inner.compacted = before.max(revision);
        self.undo.push(Undo::Compacted(before));
    }

    /// Returns an unversioned record.
    pub fn record(&self, key: &Bytes) -> Option<&Bytes> {
        self.inner.records.get(key)
    }

    /// See [`Store::has_record`].
    pub fn has_record(&self, prefix: &[u8]) -> bool {
        self.inner.has_record(prefix)
    }

    pub fn records(&self, range: Range<Bytes>) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.inner.records.range(range)
    }

    /// Sets an unversioned record, or removes it.
    pub fn set_record(&mut self, key: Bytes, value: Option<Bytes>) {
        self.budget.spend(value.as_ref().map_or(0, Bytes::len));
        let before = self.inner.set_record(key.clone(), value.clone());
        self.inner
            .terms
            .replace_record(&key, before.as_deref(), value.as_deref());
        let unpublished = self.inner.unpublished_records.insert(key.clone(), value);
        self.undo.push(Undo::Record {
            key,
            value: before,
            unpublished,
        });
    }

    /// Ends the command and undoes all of its changes. No reader has seen them. Returns the store's revision.
    pub fn roll_back(mut self) -> i64 {
        let mut removed = 0;
        while let Some(slot) = self.inner.recent.pop_newest(self.main) {
            self.inner.unsaved_bytes -= slot.size();
            // Packed tombstones have their checksums in their block.
            if let Slot::One(_) = slot {
                self.inner.unsaved_checksums.pop_back();
            }
            // The keys of a slot are distinct, so their order does not matter.
            for version in slot.versions(Revision::default()) {
                self.inner.remove_newest(&version);
                removed += 1;
            }
            // Records have no revisions, so readers must wait until their changes are undone as well.
            if removed >= KEYS_PER_LOCK && self.undo.is_empty() {
                removed = 0;
                self.yield_to_readers();
            }
        }
        let inner = &mut *self.inner;
        inner.terms = self.terms_before;
        while let Some(undo) = self.undo.pop() {
            match undo {
                Undo::Compacted(revision) => inner.compacted = revision,
                Undo::Record {
                    key,
                    value,
                    unpublished,
                } => {
                    inner.set_record(key.clone(), value);
                    set_entry(&mut inner.unpublished_records, key, unpublished);
                }
            }
        }
        inner.revision
    }

    /// Ends the command, and returns the store's revision.
    pub fn finish(mut self) -> i64 {
        // A long command releases the lock, and a second writer would then reuse its revision.
        debug_assert_eq!(self.inner.revision + 1, self.main, "the store has two writers");
        assert!(
            !self.budget.is_exhausted(),
            "an incomplete command must be rolled back"
        );
        if self.has_changes() {
            let last = Revision {
                main: self.main,
                sub: self.sub - 1,
            };
            assert_eq!(
                self.inner.recent.newest(),
                Some(last),
                "a command creates exactly one revision"
            );
            self.inner.revision = self.main;
        }
        self.inner.revision
    }
}

/// Inserts or removes an entry, and returns its previous value.
pub(super) fn set_entry<T>(map: &mut BTreeMap<Bytes, T>, key: Bytes, value: Option<T>) -> Option<T> {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    }
}

impl Inner {
    /// Adds a version whose metadata is already in the index.
    fn add_version(&mut self, checksums: Checksums, version: Version) {
        self.bytes += (version.kv.key.len() + version.kv.value.len()) as u64;
        self.unsaved_bytes += version.size();
        self.unsaved_checksums.push_back(checksums);
        self.recent.push(Slot::One(version));
    }

    /// Removes a key's newest version from the index and from everything that is derived from the index.
    fn remove_newest(&mut self, version: &Version) {
        let KeyValue {
            key, value, lease, ..
        } = &version.kv;
        let mut before = None;
        let mut is_empty = false;
        self.index.update(key, |versions| {
            let versions = versions?;
            versions.pop();
            before = versions.at(i64::MAX);
            is_empty = versions.is_empty();
            None
        });
        // The command created the key, so no version is left.
        if is_empty {
            self.index.remove(key);
        }
        let lease_before = before.map_or(0, |meta| meta.lease);
        self.lease_keys
            .reattach(&Key::from(&key[..]), *lease, lease_before);
        self.live_keys
            .update(key.len(), !version.tombstone, before.is_some());
        self.bytes -= (key.len() + value.len()) as u64;
    }
}

impl Versions for Write<'_> {
    /// Returns the command's own revision once it has changed a key, and the previous revision until then.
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

    fn try_find(&self, range: &KeyRange, main: i64, visit: KeyVisitor<'_>) {
        if let Some(key) = range.single_key() {
            self.budget.spend(0);
            return self.inner.find_one(key, Revision::end_of(main), visit);
        }
        let Some(bounds) = range.bounds() else { return };
        let keys = self.inner.index.range(bounds);
        for (key, versions) in keys.take_while(|_| self.budget.spend(0)) {
            if let Some(meta) = versions.at(main)
                && visit(key, &meta).is_break()
            {
                return;
            }
        }
    }

    fn had_value(&self, damaged: Revision, value: &[u8]) -> Option<bool> {
        self.inner.damage.placeholder(damaged)?.had_value(value)
    }

    fn load_each(&self, handles: &[PairHandle], visit: &mut dyn FnMut(Pair<'_>)) -> Result<()> {
        if !self.budget.is_limited() {
            let caching = Caching::of(handles);
            return self.store.load_each(|| &*self.inner, handles, caching, visit);
        }
        let is_complete = self.store.load_from_memory(&self.inner, handles, &mut |pair| {
            let KeyValueRef { key, value, .. } = pair.fields();
            self.budget.spend(key.len() + value.len());
            visit(pair);
        });
        if !is_complete {
            // A disk read can take arbitrarily long.
            self.budget.spend_unbounded();
        }
        if self.budget.is_exhausted() {
            return Err(Error::OverBudget);
        }
        Ok(())
    }
}
