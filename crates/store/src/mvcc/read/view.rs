//! Views: consistent read-only snapshots of the store at one revision, which allow concurrent writes.
//!
//! A view pins its compacted revision, so garbage collection keeps every version that the view may read. The
//! store's lock is held for a bounded number of keys at a time, never for a whole range.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;

use super::version_reader::Caching;
use crate::mvcc::revision_set::RevisionSet;
use crate::mvcc::versions::pair::{self, Pair, PairHandle};
use crate::mvcc::{KeyRange, KeyVisitor, ReadBudget, Revision, Store, Versions};
use crate::storage::{Error, Result};

/// Keys visited per lock acquisition, so that a large range does not block the writer.
pub(in crate::mvcc) const KEYS_PER_LOCK: usize = 1000;
/// Counting this many keys holds the lock for about a millisecond.
const MAX_SIZE_HINT: usize = 500_000;

impl Store {
    /// Returns a view that pins the published revision.
    pub fn view(self: &Arc<Self>) -> View {
        let inner = self.read();
        self.view_at(inner.published.revision, inner.published.compacted)
    }

    /// The caller holds the store's lock or a view with the same pin, so that no collection can pass the pin.
    pub(in crate::mvcc) fn view_at(self: &Arc<Self>, revision: i64, compacted: i64) -> View {
        debug_assert!(compacted <= revision, "a view is compacted beyond its revision");
        *self.pins.lock().entry(compacted).or_default() += 1;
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
        self.pins.lock().values().sum()
    }

    /// The revision beyond which the open views prevent garbage collection.
    pub fn oldest_pin(&self) -> Option<i64> {
        self.pins.lock().keys().next().copied()
    }
}

/// The store at one revision. Its versions are retained until the view is dropped.
pub struct View {
    pub(in crate::mvcc) store: Arc<Store>,
    pub(in crate::mvcc) revision: i64,
    pub(in crate::mvcc) compacted: i64,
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
        let mut pins = self.store.pins.lock();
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

    fn load_each(&self, handles: &[PairHandle], visit: &mut dyn FnMut(Pair<'_>)) -> Result<()> {
        self.spend_pairs(handles)?;
        self.load_as(Caching::of(handles), handles, visit)
    }

    fn spend_bytes(&self, bytes: usize) -> Result<()> {
        let total = self.loaded_bytes.fetch_add(bytes as u64, Ordering::Relaxed) + bytes as u64;
        if self.budget.max_bytes.is_some_and(|max| total > max) {
            return Err(Error::OverBudget);
        }
        Ok(())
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
        if !self.retains(change) {
            return None;
        }
        self.upto = change;
        Some(())
    }

    /// Whether the state immediately after `change` is readable. Compacting to a revision keeps the state at the
    /// end of that revision, but not the intermediate states.
    pub fn retains(&self, change: Revision) -> bool {
        (Revision::end_of(self.compacted)..=Revision::end_of(self.revision)).contains(&change)
    }

    /// Charges key-value pairs to the budget, before they are loaded.
    pub(in crate::mvcc) fn spend_pairs(&self, handles: &[PairHandle]) -> Result<()> {
        // The last pair is charged without a check, so that one value of any size can be read.
        if let Some((last, others)) = handles.split_last() {
            self.spend_bytes(pair::total_len(others))?;
            self.loaded_bytes
                .fetch_add(last.field_len() as u64, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Loads key-value pairs without charging them.
    pub(in crate::mvcc) fn load_as(
        &self,
        caching: Caching,
        handles: &[PairHandle],
        visit: &mut dyn FnMut(Pair<'_>),
    ) -> Result<()> {
        self.store
            .load_each(|| self.store.read(), handles, caching, visit)
    }

    /// Loads key-value pairs that are unlikely to be read again, without charging them.
    pub fn load_uncached(&self, handles: &[PairHandle], visit: &mut dyn FnMut(Pair<'_>)) -> Result<()> {
        self.load_as(Caching::Bypass, handles, visit)
    }

    /// The handle of a key's version at a main revision, if the key existed then.
    pub fn handle_at(&self, key: &[u8], main: i64) -> Option<PairHandle> {
        let meta = self
            .store
            .read()
            .index
            .get(key)?
            .upto(self.upto.min(Revision::end_of(main)))?;
        Some(meta.handle(key.len()))
    }

    /// Fails if a version is known to be damaged, and cannot be read. It reads no other version.
    pub fn check_known_damage(&self, handles: &[PairHandle]) -> Result<()> {
        let inner = self.store.read();
        let suspects = handles
            .iter()
            .filter(|handle| inner.damage.affects(handle.revision));
        let suspects = Vec::from_iter(suspects.copied());
        drop(inner);
        self.load_uncached(&suspects, &mut |_| ())
    }

    /// Returns a view that covers all revisions of this view and those published since.
    pub fn extended(&self) -> View {
        self.store
            .view_at(self.store.published_revision(), self.compacted)
    }

    /// The versions that the keys had at the compacted revision. All other versions before it are garbage.
    pub(in crate::mvcc) fn oldest_readable(&self) -> RevisionSet {
        let all_keys = KeyRange::new(&Bytes::new(), &Bytes::from_static(&[0]));
        RevisionSet::collect(|add| self.find(&all_keys, self.compacted, &mut |_, meta| add(meta.revision)))
    }
}
