//! Views: consistent read-only snapshots of the store at one revision, which allow concurrent writes.
//!
//! A view pins its compacted revision, so garbage collection keeps every version that the view may read. The
//! store's lock is held for a bounded number of keys at a time, never for a whole range.

use std::fmt;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use pontoon_proto::pb::mvccpb::KeyValue;

use super::index::key_versions::VersionMeta;
use super::index::split_key::Key;
use super::read_budget::{SLICE_BYTES, in_slices};
use super::revision_set::RevisionSet;
use super::version_reader::{Caching, VERSIONS_PER_LOCK};
use super::versions::pair;
use super::{KeyRange, KeyVisitor, ReadBudget, Revision, Store, Versions};
use crate::storage::{Error, Result};

/// Keys visited per lock acquisition, so that a large range does not block the writer.
pub(super) const KEYS_PER_LOCK: usize = 1000;
/// Counting this many keys holds the lock for about a millisecond.
const MAX_SIZE_HINT: usize = 500_000;

impl Store {
    /// Returns a view that pins the published revision.
    pub fn view(self: &Arc<Self>) -> View {
        let inner = self.read();
        self.view_at(inner.published.revision, inner.published.compacted)
    }

    /// The caller holds the store's lock, so that garbage collection cannot start before the view is pinned.
    pub(super) fn view_at(self: &Arc<Self>, revision: i64, compacted: i64) -> View {
        *self.pins().entry(compacted).or_default() += 1;
        View {
            store: self.clone(),
            revision,
            compacted,
            upto: Revision::end_of(i64::MAX),
            budget: ReadBudget::default(),
            loaded_bytes: AtomicU64::new(0),
            collected_keys: AtomicUsize::new(0),
        }
    }

    pub fn open_views(&self) -> usize {
        self.pins().values().sum()
    }

    /// The revision beyond which the open views prevent garbage collection.
    pub fn oldest_pin(&self) -> Option<i64> {
        self.pins().keys().next().copied()
    }
}

/// The store at one revision. Its versions are retained until the view is dropped.
pub struct View {
    pub(super) store: Arc<Store>,
    pub(super) revision: i64,
    pub(super) compacted: i64,
    /// The last change that `find` sees.
    upto: Revision,
    budget: ReadBudget,
    loaded_bytes: AtomicU64,
    collected_keys: AtomicUsize,
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "View({}..={})", self.compacted, self.revision)
    }
}

impl Drop for View {
    fn drop(&mut self) {
        let mut pins = self.store.pins();
        if let Some(count) = pins.get_mut(&self.compacted) {
            *count -= 1;
            if *count == 0 {
                pins.remove(&self.compacted);
            }
        }
    }
}

impl Versions for View {
    fn revision(&self) -> i64 {
        self.revision
    }

    fn compacted(&self) -> i64 {
        self.compacted
    }

    /// Scans in slices, so that the writer is never blocked for long. Anything written between two slices is
    /// newer than the view and therefore invisible.
    fn try_find(&self, range: &KeyRange, main: i64, visit: KeyVisitor<'_>) {
        let upto = self.upto.min(Revision::end_of(main));
        if let Some(key) = range.single_key() {
            return self.store.read().find_one(key, upto, visit);
        }
        let mut rest = range.clone();
        loop {
            let inner = self.store.read();
            let Some(bounds) = rest.bounds() else { return };
            let mut visited = 0;
            let mut last = None;
            for (key, versions) in inner.index.range(bounds).take(KEYS_PER_LOCK) {
                if let Some(meta) = versions.upto(upto)
                    && visit(key, &meta).is_break()
                {
                    return;
                }
                visited += 1;
                last = Some(key);
            }
            match last.filter(|_| visited == KEYS_PER_LOCK) {
                Some(last) => rest = rest.rest_after(last),
                None => return,
            }
            drop(inner);
            self.end_slice(0);
        }
    }

    fn count(&self, range: &KeyRange, main: i64) -> usize {
        let upto = self.upto.min(Revision::end_of(main));
        let mut rest = range.clone();
        let mut total = 0;
        while let Some(bounds) = rest.bounds() {
            let inner = self.store.read();
            let (count, last) = inner
                .index
                .count_existing(bounds, upto, self.store.sizes().leaves_per_lock);
            total += count;
            let Some(last) = last else { break };
            rest = rest.rest_after(last);
            drop(inner);
            self.end_slice(0);
        }
        total
    }

    fn keys_left(&self) -> usize {
        let max = self.budget.max_keys.unwrap_or(usize::MAX);
        max.saturating_sub(self.collected_keys.load(Ordering::Relaxed))
    }

    fn spend_keys(&self, count: usize) -> Result<()> {
        if count > self.keys_left() {
            return Err(Error::OverBudget);
        }
        self.collected_keys.fetch_add(count, Ordering::Relaxed);
        Ok(())
    }

    fn size_hint(&self, range: &KeyRange, max: usize) -> usize {
        match range.single_key() {
            Some(_) => max.min(1),
            None => self.store.count_keys(range, max.min(MAX_SIZE_HINT)),
        }
    }

    fn load_each(&self, revisions: &[Revision], visit: &mut dyn FnMut(&KeyValue)) -> Result<()> {
        let caching = if self.is_bulk() {
            Caching::Bypass
        } else {
            Caching::of(revisions)
        };
        in_slices(revisions, VERSIONS_PER_LOCK, |slice| {
            // A slice is far too large if its values are much larger than the earlier ones.
            let max_bytes = self.bytes_left()?.saturating_add(SLICE_BYTES);
            let mut bytes = 0;
            let mut visited = 0;
            self.store
                .load_each(|| self.store.read(), slice, caching, &mut |pair| {
                    if bytes <= max_bytes {
                        bytes += pair::max_encoded_len(pair);
                        visited += 1;
                        visit(pair);
                    }
                })?;
            self.end_slice(bytes);
            (visited == slice.len()).then_some(bytes).ok_or(Error::OverBudget)
        })
    }

    fn load(&self, revision: Revision) -> Result<KeyValue> {
        self.bytes_left()?;
        let caching = if self.is_bulk() {
            Caching::Bypass
        } else {
            Caching::Fill
        };
        let mut found = KeyValue::default();
        self.store
            .load_each(|| self.store.read(), &[revision], caching, &mut |pair| {
                found = pair.clone()
            })?;
        self.end_slice(pair::max_encoded_len(&found));
        Ok(found)
    }

    fn spend_bytes(&self, bytes: usize) -> Result<()> {
        self.loaded_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.bytes_left().map(drop)
    }
}

impl View {
    pub fn with_budget(mut self, budget: ReadBudget) -> View {
        self.budget = budget;
        self
    }

    /// Makes range reads see the store immediately after `change`. Returns `None` if this view does not
    /// [retain](Self::retains) that state.
    pub fn move_to(&mut self, change: Revision) -> Option<()> {
        self.retains(change).then(|| self.upto = change)
    }

    /// Whether the state immediately after `change` is readable. Compacting to a revision keeps the state at the
    /// end of that revision, but not the intermediate states.
    pub fn retains(&self, change: Revision) -> bool {
        (Revision::end_of(self.compacted)..=Revision::end_of(self.revision)).contains(&change)
    }

    pub(super) fn is_bulk(&self) -> bool {
        self.budget.pause.is_some()
    }

    /// How many more bytes the read may load. Fails if it has exceeded its budget.
    pub(super) fn bytes_left(&self) -> Result<usize> {
        let max = self.budget.max_bytes.unwrap_or(u64::MAX);
        let left = max.checked_sub(self.loaded_bytes.load(Ordering::Relaxed));
        Ok(usize::try_from(left.ok_or(Error::OverBudget)?).unwrap_or(usize::MAX))
    }

    /// Charges a slice to the budget, and pauses a bulk read. The caller must not hold a lock.
    pub(super) fn end_slice(&self, loaded_bytes: usize) {
        self.loaded_bytes
            .fetch_add(loaded_bytes as u64, Ordering::Relaxed);
        if let Some(pause) = &self.budget.pause {
            pause();
        }
    }

    /// Returns a view that covers all revisions of this view and those published since.
    pub fn extended(&self) -> View {
        *self.store.pins().entry(self.compacted).or_default() += 1;
        View {
            store: self.store.clone(),
            revision: self.store.published_revision(),
            compacted: self.compacted,
            upto: Revision::end_of(i64::MAX),
            budget: ReadBudget::default(),
            loaded_bytes: AtomicU64::new(0),
            collected_keys: AtomicUsize::new(0),
        }
    }

    /// The versions that the keys had at the compacted revision. All other versions before it are garbage.
    pub(super) fn oldest_readable(&self) -> RevisionSet {
        let all_keys = KeyRange::new(&Bytes::new(), &Bytes::from_static(&[0]));
        RevisionSet::collect(|add| self.find(&all_keys, self.compacted, &mut |_, meta| add(meta.revision)))
    }

    /// Computes a checksum of everything that is readable at `main`: keys, values and earlier versions.
    /// Members with the same compacted revision get the same checksum, regardless of how far each has
    /// collected garbage. Scans in slices, like [`View::try_find`].
    pub fn hash(&self, main: i64) -> Result<u32> {
        let mut crc = 0;
        let mut after = None;
        loop {
            let slice = self.readable_after(after, main);
            for (key, meta) in &slice {
                crc = self.hash_version(crc, key, meta)?;
            }
            match slice.into_iter().last() {
                Some((key, meta)) => after = Some((key, meta.revision)),
                None => return Ok(crc),
            }
        }
    }

    /// Returns the next slice of versions for `hash`, ordered by key and then by revision, starting after
    /// `after`. A single key may have more versions than fit in a slice.
    fn readable_after(&self, after: Option<(Key, Revision)>, main: i64) -> Vec<(Key, VersionMeta)> {
        let start = match &after {
            Some((key, _)) => Bound::Included(&key[..]),
            None => Bound::Unbounded,
        };
        let inner = self.store.read();
        let mut slice = Vec::new();
        for (key, versions) in inner.index.range((start, Bound::Unbounded)) {
            versions.readable_since(self.compacted, |readable| {
                let from = match &after {
                    Some((last, revision)) if key.equals(last) => {
                        readable.partition_point(|meta| meta.revision <= *revision)
                    }
                    _ => 0,
                };
                let to = readable
                    .partition_point(|meta| meta.revision.main <= main)
                    .max(from);
                let rest = readable[from..to].iter().take(KEYS_PER_LOCK - slice.len());
                slice.extend(rest.map(|meta| (key.to_key(), *meta)));
            });
            if slice.len() == KEYS_PER_LOCK {
                break;
            }
        }
        slice
    }

    fn hash_version(&self, crc: u32, key: &[u8], meta: &VersionMeta) -> Result<u32> {
        let value = if meta.is_tombstone() {
            Bytes::new()
        } else {
            self.store.load_version(meta.revision)?.kv.value
        };
        Ok(meta.add_to_checksum(crc, key, &value))
    }
}
