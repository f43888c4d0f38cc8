//! A multi-version key-value store: every revision can be read until it is compacted, as in etcd.
//!
//! Each command that changes a key creates one main revision, and sub revisions number the changes within it.
//! A put or delete adds a *version* of its key and overwrites nothing. A reader pins a [`View`] at the
//! published revision and reads versions at or below it. These versions are immutable, so readers do not
//! block the writer.
//!
//! ```text
//! main.sub   2.0        3.0        4.0  4.1          published revision: 4
//!            put a=1    put b=1    del a, put c=1    a view at 3 reads a=1 b=1, regardless of later writes
//! ```
//!
//! **Single writer.** Only the apply path calls [`Store::write`]. Its changes are invisible until
//! [`Store::publish`].
//!
//! **Compaction** only sets the compacted revision, which immediately determines what can be read. Garbage
//! collection frees the space later and affects no result, so all members return the same responses
//! regardless of how far each has collected.
//!
//! | module | content |
//! |---|---|
//! | `revision`, `revision_set`, `key_range` | a revision (main.sub), a set of them, a range of keys |
//! | [`index`] | key → metadata of its versions, and lease → its keys; in memory, rebuilt at startup |
//! | [`versions`], `stored_versions`, `caches` | versions and their values: recent ones in memory, the rest in the engine |
//! | [`write`](mod@write) | the changes of one command, and a limit on its work |
//! | [`read`] | ranges, history and watch events at a revision |
//! | [`persistence`] | startup, background writes, snapshots and restores |
//! | [`space`] | garbage collection, defragmentation, and estimates of disk space and memory |
//! | `digest` | a running checksum of the current state |
//! | [`repair`] | finds damaged blocks, and restores their versions from copies |
//!
//! The scripts in `testscripts/` show these semantics by example.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod caches;
mod digest;
pub(crate) mod index;
mod key_range;
mod persistence;
mod read;
pub mod repair;
mod revision;
mod revision_set;
#[cfg(test)]
mod scripts;
mod space;
mod stored_versions;
#[cfg(test)]
mod testing;
pub(crate) mod versions;
mod write;

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use pontoon_proto::pb::mvccpb::KeyValue;

pub use self::caches::{CacheUsage, Options};
pub use self::digest::DIGEST_VERSION;
use self::digest::Terms;
use self::index::Index;
use self::index::key_versions::KeyVersions;
pub use self::index::key_versions::{VersionMeta, readable};
pub use self::index::lease_index::ATTACHMENT_BYTES;
use self::index::lease_index::LeaseKeyIndex;
use self::index::split_key::Key;
pub use self::index::split_key::SplitKey;
pub use self::key_range::KeyRange;
pub use self::persistence::frozen::{FrozenStore, Retained};
pub use self::persistence::persist::Persister;
pub use self::persistence::snapshot::{
    SnapshotRecord, SnapshotSource, StoredRecord, snapshot_records, stored_block, unversioned_record,
    with_raft_meta, without_checksums,
};
pub use self::read::changes::{Changes, Interest, StoredEvent, has_previous};
use self::read::event_pieces::PieceCache;
pub use self::read::event_pieces::{EVENTS_FIELD, EventPiece, EventSelection};
pub use self::read::read_budget::{ReadBudget, SLICE_BYTES};
pub use self::read::usage::UsageScan;
pub use self::read::view::View;
use self::revision::INITIAL_REVISION;
pub use self::revision::{NEVER_COMPACTED, Revision};
pub use self::space::defrag::DefragResult;
use self::space::disk_needs::LiveKeys;
pub use self::space::disk_needs::{DiskNeeds, STAMPED_TOMBSTONE_BYTES};
use self::space::footprint::CompactedTombstones;
pub use self::space::footprint::{RECORD_BYTES, record_footprint};
pub use self::space::gc::GcPace;
use self::stored_versions::StoredVersions;
pub use self::versions::block::{EncodedEntry, EncodedVersion};
use self::versions::cache::ClockCache;
use self::versions::checksums::Checksums;
use self::versions::encoded_range_cache::EncodedSegment;
pub use self::versions::entry::{Entry, Placeholder};
pub use self::versions::pair::{Pair, PairHandle, encode_in_range};
use self::versions::recent_versions::RecentVersions;
pub use self::versions::stamp::EncodedStamp;
pub use self::versions::version::Version;
pub use self::write::Write;
pub use self::write::write_budget::WriteBudget;
use crate::storage::{Engine, Result, Sizes, Usage};
use crate::threads::Notify;

/// A callback that receives each key of a range and may stop the scan.
pub type KeyVisitor<'a> = &'a mut dyn FnMut(SplitKey<'_>, &VersionMeta) -> ControlFlow<()>;

/// The data source for range, compare and hash: a [`View`], or a [`Write`], which sees its own changes.
pub trait Versions {
    fn revision(&self) -> i64;

    /// The compacted revision. Older revisions cannot be read.
    fn compacted(&self) -> i64;

    /// Calls `visit` with each key of the range that exists at a main revision, in key order.
    fn try_find(&self, range: &KeyRange, main: i64, visit: KeyVisitor<'_>);

    /// Like `try_find`, for a visitor that never stops the scan.
    fn find(&self, range: &KeyRange, main: i64, visit: &mut dyn FnMut(SplitKey<'_>, &VersionMeta)) {
        self.try_find(range, main, &mut |key, meta| {
            visit(key, meta);
            ControlFlow::Continue(())
        });
    }

    /// The number of keys that `find` would visit.
    fn count(&self, range: &KeyRange, main: i64) -> usize {
        let mut count = 0;
        self.find(range, main, &mut |_, _| count += 1);
        count
    }

    /// How many more keys the read may collect from `find`.
    fn keys_left(&self) -> usize {
        usize::MAX
    }

    /// Charges collected keys to the read's budget. Fails if they exceed `keys_left`.
    fn spend_keys(&self, _count: usize) -> Result<()> {
        Ok(())
    }

    /// Returns how many keys `find` may visit, up to `max`, so that a caller can allocate before taking the
    /// store's lock.
    fn size_hint(&self, _range: &KeyRange, _max: usize) -> usize {
        0
    }

    /// Calls `visit` with the key-value pair of each handle, in the same order. The handles must be those of
    /// versions that `find` has visited.
    fn load_each(&self, handles: &[PairHandle], visit: &mut dyn FnMut(Pair<'_>)) -> Result<()>;

    /// Charges bytes that the read has copied from the index. Fails if they exceed its budget.
    fn spend_bytes(&self, _bytes: usize) -> Result<()> {
        Ok(())
    }

    /// Whether a damaged version had this value, if that is known. Only a [`Write`] reports it, because a
    /// committed command cannot fail as a read can.
    fn had_value(&self, _damaged: Revision, _value: &[u8]) -> Option<bool> {
        None
    }

    /// Loads the key-value pair of a version that `find` has visited.
    fn load(&self, handle: PairHandle) -> Result<KeyValue> {
        let mut found = KeyValue::default();
        self.load_each(&[handle], &mut |pair| found = pair.to_key_value())?;
        Ok(found)
    }
}

/// All versions of all keys, and the unversioned records.
pub struct Store {
    inner: RwLock<Inner>,
    /// Replaced when a defragmentation completes.
    stored: ArcSwap<StoredVersions>,
    options: Options,
    /// See [`Store::footprint`].
    footprint: AtomicU64,
    cache: Mutex<ClockCache<KeyValue>>,
    encoded_ranges: Mutex<ClockCache<EncodedSegment>>,
    event_pieces: PieceCache,
    /// See [`Store::set_cache_percent`].
    cache_percent: AtomicUsize,
    /// Reads of the engine, which set the size of the recent versions.
    misses: AtomicUsize,
    /// The compacted revisions that views have pinned, each with its reference count.
    pins: Mutex<BTreeMap<i64, usize>>,
    /// The requested pace of garbage collection.
    gc_pace: Mutex<GcPace>,
    /// See [`Store::set_eager_gc`].
    is_gc_eager: AtomicBool,
    /// See [`Persister::wait_for_work`].
    has_work: Notify,
    /// See [`Store::pause_rewrites`].
    rewrite_gate: RwLock<()>,
    /// Also applies to an engine that is set later, because a defragmentation may finish after a snapshot has
    /// replaced the store.
    is_discarded: Mutex<bool>,
}

struct Inner {
    index: Index,
    /// Derived from the index.
    lease_keys: LeaseKeyIndex,
    /// Whether a command has released the lock after it changed a key, and has not ended yet.
    has_unfinished_command: bool,
    /// Also derived from the index.
    live_keys: LiveKeys,
    /// Derived from the index and the records.
    terms: Terms,
    recent: RecentVersions,
    /// The newest persisted version. Later versions are only in memory.
    saved: Revision,
    /// The newest version evicted from memory. It and all earlier versions are only in the engine.
    evicted: Revision,
    unsaved_bytes: usize,
    /// The checksums of the unpacked versions after `saved`, in order. The digest and the blocks share them.
    unsaved_checksums: VecDeque<Checksums>,
    /// The writer's revision; readers see `published`.
    revision: i64,
    compacted: i64,
    /// Total size of the keys and values of all versions that have not been garbage-collected.
    bytes: u64,
    /// The revision up to which garbage has been collected.
    gc_revision: i64,
    /// The revision up to which garbage must be collected, even if that is not worthwhile.
    gc_required: i64,
    /// The last compacted revision whose collection was not worthwhile.
    gc_deferred: i64,
    compacted_tombstones: CompactedTombstones,
    /// All unversioned records (`keys::records`).
    records: BTreeMap<Bytes, Bytes>,
    /// The footprint of `records`.
    record_bytes: usize,
    /// The size of the values of `records`.
    stored_record_bytes: usize,
    /// Records changed since the last publish. They are kept apart from `unsaved_records`, which are
    /// published but not persisted, because a save must contain exactly one published state. Otherwise,
    /// replaying "revoke lease 7" on a state that has lost the lease but not its keys would leave the keys in
    /// place.
    unpublished_records: BTreeMap<Bytes, Option<Bytes>>,
    unsaved_records: BTreeMap<Bytes, Option<Bytes>>,
    published: PublishedState,
    damage: repair::KnownDamage,
}

/// The state at a command boundary, which readers see and which is persisted.
#[derive(Debug, Clone)]
struct PublishedState {
    revision: i64,
    compacted: i64,
    /// Raft's metadata: applied log id and membership.
    raft_meta: Bytes,
    /// Whether it was published after the last save.
    unsaved: bool,
}

impl Inner {
    fn new(sizes: &Sizes) -> Self {
        Inner {
            index: Index::new(sizes),
            lease_keys: LeaseKeyIndex::default(),
            has_unfinished_command: false,
            live_keys: LiveKeys::default(),
            terms: Terms::default(),
            recent: RecentVersions::new(sizes),
            saved: Revision::default(),
            evicted: Revision::default(),
            unsaved_bytes: 0,
            unsaved_checksums: VecDeque::new(),
            revision: INITIAL_REVISION,
            compacted: NEVER_COMPACTED,
            bytes: 0,
            gc_revision: NEVER_COMPACTED,
            gc_required: NEVER_COMPACTED,
            gc_deferred: NEVER_COMPACTED,
            compacted_tombstones: CompactedTombstones::default(),
            records: BTreeMap::new(),
            record_bytes: 0,
            stored_record_bytes: 0,
            unpublished_records: BTreeMap::new(),
            unsaved_records: BTreeMap::new(),
            published: PublishedState {
                revision: INITIAL_REVISION,
                compacted: NEVER_COMPACTED,
                raft_meta: Bytes::new(),
                unsaved: false,
            },
            damage: repair::KnownDamage::default(),
        }
    }

    /// Adds a new version of a key to the index. `make` builds it from the key's version at `main`, which
    /// this function also returns.
    fn push(
        &mut self,
        key: &Bytes,
        main: i64,
        make: impl FnOnce(Option<&VersionMeta>) -> VersionMeta,
    ) -> Option<VersionMeta> {
        let mut before = None;
        let mut after = None;
        let make = |before: Option<&VersionMeta>| {
            let meta = make(before);
            after = Some(meta).filter(|meta| !meta.is_tombstone());
            meta
        };
        self.index.update(key, |found| match found {
            Some(versions) => {
                before = versions.at(main);
                versions.push(make(before.as_ref()));
                None
            }
            None => Some(KeyVersions::new(make(None))),
        });
        self.live_keys
            .update(key.len(), before.is_some(), after.is_some());
        self.terms.replace_version(before.as_ref(), after.as_ref());
        before
    }

    /// Sets or removes a record, and returns its previous value.
    fn set_record(&mut self, key: Bytes, value: Option<Bytes>) -> Option<Bytes> {
        let key_len = key.len();
        self.stored_record_bytes += value.as_ref().map_or(0, Bytes::len);
        self.record_bytes += space::footprint::of_record(key_len, value.as_ref());
        let before = write::set_entry(&mut self.records, key, value);
        self.stored_record_bytes -= before.as_ref().map_or(0, Bytes::len);
        self.record_bytes -= space::footprint::of_record(key_len, before.as_ref());
        before
    }

    fn has_record(&self, prefix: &[u8]) -> bool {
        let mut records = self
            .records
            .range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        records.next().is_some_and(|(key, _)| key.starts_with(prefix))
    }

    fn find_one(&self, key: &Bytes, upto: Revision, visit: KeyVisitor<'_>) {
        if let Some(meta) = self.index.get(key).and_then(|versions| versions.upto(upto)) {
            let _ = visit(SplitKey::whole(key), &meta);
        }
    }
}

impl Store {
    fn read(&self) -> RwLockReadGuard<'_, Inner> {
        self.inner.read()
    }

    /// Work in steps must release the lock with `unlock_fair`. Otherwise it takes the lock again before a waiting
    /// thread has woken up, and starves that thread until the last step.
    fn lock(&self) -> RwLockWriteGuard<'_, Inner> {
        self.inner.write()
    }

    fn sizes(&self) -> &Sizes {
        &self.options.sizes
    }

    fn engine(&self) -> Arc<dyn Engine> {
        self.stored.load().engine.clone()
    }

    fn stored(&self) -> Arc<StoredVersions> {
        self.stored.load_full()
    }

    fn set_stored(&self, stored: Arc<StoredVersions>) {
        let is_discarded = self.is_discarded.lock();
        if *is_discarded {
            stored.engine.discard();
        }
        self.stored.store(stored);
    }

    /// Makes all persisted data durable.
    pub fn flush(&self) -> Result<()> {
        self.engine().flush()
    }

    /// Marks the store as replaced by another, so that its files are removed when its last view is dropped.
    pub fn discard(&self) {
        *self.is_discarded.lock() = true;
        self.engine().discard();
    }

    /// Makes all changes so far visible to readers, as one consistent state together with Raft's metadata.
    pub fn publish(&self, raft_meta: Bytes) {
        let mut inner = self.lock();
        let before = &inner.published;
        let revision = inner.revision;
        let compacted = inner.compacted;
        assert!(
            before.revision <= revision && (before.compacted..=revision).contains(&compacted),
            "cannot publish revision {revision}, compacted {compacted}, after {}, compacted {}",
            before.revision,
            before.compacted
        );
        // If the previous state is still unsaved, its publication has already woken the persister.
        if !before.unsaved {
            self.wake_persister();
        }
        // Avoid `append`, which rebuilds the whole map.
        let records = std::mem::take(&mut inner.unpublished_records);
        inner.unsaved_records.extend(records);
        inner.published = PublishedState {
            revision: inner.revision,
            compacted: inner.compacted,
            raft_meta,
            unsaved: true,
        };
        self.publish_footprint(&inner);
    }

    /// Total size of the keys and values of all versions.
    pub fn logical_bytes(&self) -> u64 {
        self.read().bytes
    }

    /// Bytes of versions that are only in memory.
    pub fn unsaved_bytes(&self) -> usize {
        self.read().unsaved_bytes
    }

    /// The engine's size on disk, in bytes.
    pub fn size_on_disk(&self) -> Result<u64> {
        self.engine().size_on_disk()
    }

    /// The contents of the engine's files.
    pub fn usage(&self) -> Usage {
        self.engine().usage()
    }

    /// Bytes of the engine that a snapshot hard-links instead of copying.
    pub fn linkable_bytes(&self) -> u64 {
        self.engine().linkable_bytes()
    }

    /// The number of keys that currently exist.
    pub fn key_count(&self) -> usize {
        self.read().live_keys.count
    }

    /// Returns an unversioned record.
    pub fn record(&self, key: &Bytes) -> Option<Bytes> {
        self.read().records.get(key).cloned()
    }

    /// The unversioned records of a range.
    pub fn records(&self, range: std::ops::Range<Bytes>) -> Vec<(Bytes, Bytes)> {
        self.read()
            .records
            .range(range)
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    }

    /// Returns the keys attached to a lease, in key order, and the revision at which they were read. This is
    /// the writer's revision, which may not be published yet. Returns `None` while a command is partly
    /// applied.
    pub fn lease_keys(&self, lease: i64) -> Option<(Vec<Bytes>, i64)> {
        let inner = self.read();
        let keys = inner.lease_keys.keys(lease).map(Key::to_bytes);
        (!inner.has_unfinished_command).then(|| (keys.collect(), inner.revision))
    }

    /// Whether a long command is partly applied.
    pub fn has_unfinished_command(&self) -> bool {
        self.read().has_unfinished_command
    }

    /// The first key of a lease that is not less than `from`. It may reflect a part of an unfinished command.
    pub fn next_lease_key(&self, lease: i64, from: &[u8]) -> Option<Bytes> {
        self.read()
            .lease_keys
            .keys_from(lease, from)
            .next()
            .map(Key::to_bytes)
    }

    /// Counts the keys of a range in the index, including deleted keys, up to `max`.
    pub fn count_keys(&self, range: &KeyRange, max: usize) -> usize {
        range
            .bounds()
            .map_or(0, |bounds| self.read().index.count(bounds, max))
    }

    /// Counts the keys of a lease, up to `max`.
    pub fn count_lease_keys(&self, lease: i64, max: usize) -> usize {
        self.read().lease_keys.keys(lease).take(max).count()
    }

    /// The revision that readers see.
    pub fn published_revision(&self) -> i64 {
        self.read().published.revision
    }

    /// Whether the key of any unversioned record starts with `prefix`.
    pub fn has_record(&self, prefix: &[u8]) -> bool {
        self.read().has_record(prefix)
    }
}
