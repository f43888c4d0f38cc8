//! The in-memory index of the log: the on-disk location of each entry, a cache of the newest entries, and the
//! last vote and committed log id.
//!
//! ```text
//! first                     cached_from         next
//! │ on disk                 │ cached            │
//! 5  6  7  8  9  10  11  12 │ 13  14  15  16    │  15 and 16 are being written and have no location yet
//! ```

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use super::record::LogPosition;
use crate::storage::fs::File;
use crate::storage::{ChunkedDeque, Sizes};

/// The contents of the log. Entries are `first..=last`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogState {
    /// The last vote saved.
    pub vote: Option<Bytes>,
    /// The last committed log id saved.
    pub committed: Option<Bytes>,
    /// The index and log id of the last purged entry.
    pub purged: Option<(u64, Bytes)>,
    /// Index of the first entry, or of the next entry if the log is empty.
    pub first: u64,
    pub last: Option<u64>,
}

/// The first bytes of an entry, padded with zeros. Raft stores the term and the leader there, so long runs of
/// entries share a prefix, and the index can keep the prefixes of all entries in memory.
pub type EntryPrefix = [u8; 16];

fn prefix_of(entry: &[u8]) -> EntryPrefix {
    std::array::from_fn(|at| entry.get(at).copied().unwrap_or(0))
}

/// An entry in the index.
#[derive(Debug, Clone, Copy)]
pub(super) struct EntrySlot {
    /// Sequence number of the append. After a truncation, a different entry may have the same log index.
    pub(super) append: u64,
    pub(super) location: Option<RecordLocation>,
}

/// The on-disk location of an entry's record.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordLocation {
    pub(super) segment: u64,
    pub(super) offset: u64,
    pub(super) length: u32,
    /// The checksum chain before the record, which is needed to verify the record in isolation.
    pub(super) chain: u32,
}

/// The durable contents of a segment.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Extent {
    /// The offset after the last record.
    pub(super) end: u64,
    /// The highest entry index, including truncated entries.
    pub(super) last_index: u64,
}

/// The in-memory state of the log.
pub(super) struct Index {
    pub(super) vote: Option<Bytes>,
    pub(super) committed: Option<Bytes>,
    pub(super) purged: Option<(u64, Bytes)>,
    pub(super) first: u64,
    pub(super) slots: ChunkedDeque<EntrySlot>,
    /// The prefix of each run of entries, by the index at which the run begins.
    prefixes: BTreeMap<u64, EntryPrefix>,
    pub(super) appends: u64,
    /// A committed log id that is not on disk yet, and the sequence number of the last append before it.
    pub(super) unsaved_committed: Option<(Bytes, u64)>,
    /// The newest entries. They are stored apart from `slots`, because only a small fraction of the entries
    /// is cached.
    pub(super) cached: ChunkedDeque<Bytes>,
    pub(super) cached_bytes: usize,
    pub(super) files: BTreeMap<u64, Arc<dyn File>>,
    pub(super) extents: BTreeMap<u64, Extent>,
    /// Alive while segments that have left `extents` are being removed.
    pub(super) removal: Weak<()>,
    pub(super) bytes_written: u64,
    pub(super) durable_end: LogPosition,
    /// Total size of the entries that have a location.
    entry_bytes: u64,
}

impl Index {
    pub(super) fn new(sizes: &Sizes) -> Index {
        Index {
            vote: None,
            committed: None,
            purged: None,
            first: 0,
            slots: ChunkedDeque::new(sizes),
            prefixes: BTreeMap::new(),
            appends: 0,
            unsaved_committed: None,
            cached: ChunkedDeque::new(sizes),
            cached_bytes: 0,
            files: BTreeMap::new(),
            extents: BTreeMap::new(),
            removal: Weak::new(),
            bytes_written: 0,
            durable_end: LogPosition::default(),
            entry_bytes: 0,
        }
    }

    pub(super) fn next(&self) -> u64 {
        self.first + self.slots.len() as u64
    }

    pub(super) fn entry_bytes(&self) -> u64 {
        self.entry_bytes
    }

    /// Sets the location of an entry, unless the entry has been truncated in the meantime.
    pub(super) fn set_location(&mut self, index: u64, append: u64, location: RecordLocation) {
        if let Some(slot) = self.slot(index).filter(|slot| slot.append == append) {
            assert!(slot.location.is_none(), "entry {index} was written twice");
            slot.location = Some(location);
            self.entry_bytes += u64::from(location.length);
        }
    }

    fn forget_bytes(&mut self, removed: Option<EntrySlot>) {
        let location = removed.and_then(|slot| slot.location);
        self.entry_bytes -= location.map_or(0, |location| u64::from(location.length));
    }

    /// Finds the longest suffix of the log within `max_entries` and `max_bytes`. Returns its first index and
    /// its size in bytes.
    pub(super) fn newest(&self, max_entries: u64, max_bytes: u64) -> (u64, u64) {
        let mut from = self.next();
        let mut bytes = 0;
        for slot in self.slots.iter().rev().take(max_entries as usize) {
            let length = slot.location.map_or(0, |location| u64::from(location.length));
            if bytes + length > max_bytes {
                break;
            }
            bytes += length;
            from -= 1;
        }
        (from, bytes)
    }

    /// Like `newest`, but in whole segments, so that it does not visit millions of entries.
    pub(super) fn newest_segments(&self, max_bytes: u64) -> (u64, u64) {
        let mut bytes = 0;
        for extent in self.extents.values().rev() {
            // Retain only the segments after this one. If there are none, the suffix is empty.
            if bytes + extent.end > max_bytes {
                let from = if bytes == 0 {
                    self.next()
                } else {
                    extent.last_index + 1
                };
                return (from.clamp(self.first, self.next()), bytes);
            }
            bytes += extent.end;
        }
        (self.first, bytes)
    }

    /// The index of the first cached entry.
    pub(super) fn cached_from(&self) -> u64 {
        self.next() - self.cached.len() as u64
    }

    pub(super) fn push(&mut self, index: u64, bytes: Bytes) -> u64 {
        // An empty log may continue at any index, for example after its older segments were removed.
        if self.slots.is_empty() {
            self.first = index;
            self.prefixes.clear();
        }
        assert_eq!(index, self.next(), "entries must be contiguous");
        let prefix = prefix_of(&bytes);
        if self.prefixes.values().next_back() != Some(&prefix) {
            self.prefixes.insert(index, prefix);
        }
        self.appends += 1;
        self.cached_bytes += bytes.len();
        self.cached.push_back(bytes);
        self.slots.push_back(EntrySlot {
            append: self.appends,
            location: None,
        });
        self.appends
    }

    /// Takes the unsaved committed log id, unless it was set after an append later than `appended`.
    pub(super) fn take_committed(&mut self, appended: u64) -> Option<Bytes> {
        let (log_id, _) = self.unsaved_committed.take_if(|(_, after)| *after <= appended)?;
        Some(log_id)
    }

    pub(super) fn slot(&mut self, index: u64) -> Option<&mut EntrySlot> {
        let at = index.checked_sub(self.first)?;
        self.slots.get_mut(usize::try_from(at).ok()?)
    }

    /// Returns an entry if it is cached.
    pub(super) fn bytes(&self, index: u64) -> Option<&Bytes> {
        let at = index.checked_sub(self.cached_from())?;
        self.cached.get(usize::try_from(at).ok()?)
    }

    /// Returns the prefix of an entry, whether or not it is cached.
    pub(super) fn prefix_at(&self, index: u64) -> Option<EntryPrefix> {
        let (_, prefix) = self.prefixes.range(..=index).next_back()?;
        (self.first..self.next()).contains(&index).then_some(*prefix)
    }

    /// Removes the entries after `last`.
    pub(super) fn truncate(&mut self, last: Option<u64>) {
        let count = last.map_or(0, |last| (last + 1).saturating_sub(self.first)) as usize;
        while self.slots.len() > count {
            let removed = self.slots.pop_back();
            self.forget_bytes(removed);
            self.cached_bytes -= self.cached.pop_back().map_or(0, |bytes| bytes.len());
        }
        assert!(
            self.cached.len() <= self.slots.len(),
            "a truncated entry is still cached"
        );
        self.prefixes.split_off(&self.next());
    }

    /// Removes the entries up to `upto`, which may be past the end of the log after a snapshot was installed.
    pub(super) fn purge(&mut self, upto: u64, log_id: Bytes) {
        if self.purged.as_ref().is_some_and(|(before, _)| *before >= upto) {
            return;
        }
        while self.first <= upto {
            // The cache is a suffix of the log, so it has the first entry only if it has all of them.
            if self.cached_from() == self.first {
                self.evict_oldest();
            }
            let removed = self.slots.pop_front();
            match removed {
                Some(_) => self.first += 1,
                None => self.first = upto + 1,
            }
            self.forget_bytes(removed);
        }
        assert!(
            self.cached.len() <= self.slots.len(),
            "a purged entry is still cached"
        );
        // The run that contains the first entry may begin before it, and must stay.
        if let Some((&first_run, _)) = self.prefixes.range(..=self.first).next_back() {
            self.prefixes = self.prefixes.split_off(&first_run);
        }
        self.purged = Some((upto, log_id));
    }

    /// Evicts the oldest cached entries that are on disk, until the cache is within its bound.
    pub(super) fn shrink_cache(&mut self, bound: usize) {
        while self.cached_bytes > bound {
            let oldest = self.cached_from();
            // The cache has the only copy of an entry that is not on disk yet.
            if self.slot(oldest).is_none_or(|slot| slot.location.is_none()) {
                return;
            }
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        self.cached_bytes -= self.cached.pop_front().map_or(0, |bytes| bytes.len());
    }

    pub(super) fn state(&self) -> LogState {
        LogState {
            vote: self.vote.clone(),
            committed: self.committed.clone(),
            purged: self.purged.clone(),
            first: self.first,
            last: self.next().checked_sub(1).filter(|_| !self.slots.is_empty()),
        }
    }
}
