//! The newest versions, kept in memory: all unpersisted versions, and as many persisted versions as the limit
//! allows.
//!
//! Versions arrive in revision order and are evicted oldest first, so they are stored in a queue. A second
//! queue holds the position of each main revision's first version, counted from the first version ever added.
//! Main revisions are consecutive, so a lookup needs no search:
//!
//! ```text
//! starts     5     6        8        first_main: 4, evicted: 5
//! versions   4.0   5.0 5.1  6.0      position of 5.1 = start of 5 + 1 - evicted
//! ```
//!
//! The tombstones of a large delete share [slots](Slot), so a lookup within that revision is a binary search.

use super::packed_tombstones::PackedTombstones;
use super::version::Version;
use crate::mvcc::revision::Revision;
use crate::storage::{ChunkedDeque, Sizes};

/// Memory overhead of a version: its slot in the queue, and the approximate overhead of the buffer that holds
/// its key and value.
pub const OVERHEAD: usize = size_of::<Version>() + 100;

/// A queue of versions.
pub struct RecentVersions {
    slots: ChunkedDeque<Slot>,
    /// For each main revision, the number of slots before it, modulo 2^32.
    starts: ChunkedDeque<u32>,
    /// The main revision of the first element of `starts`.
    first_main: i64,
    /// Number of slots evicted from the queue, modulo 2^32.
    evicted: u32,
    bytes: usize,
}

/// An element of the queue.
#[derive(Debug, Clone)]
pub enum Slot {
    One(Version),
    Packed(PackedTombstones),
    /// Replaces a slot that was removed from the middle, so that positions stay valid.
    Gap(Revision),
}

impl Slot {
    /// The revision of the slot's last version.
    pub fn last(&self) -> Revision {
        match self {
            Slot::One(version) => version.revision,
            Slot::Packed(packed) => packed.last,
            Slot::Gap(revision) => *revision,
        }
    }

    /// The approximate size in the engine.
    pub fn size(&self) -> usize {
        match self {
            Slot::One(version) => version.size(),
            Slot::Packed(packed) => packed.block.len(),
            Slot::Gap(_) => 0,
        }
    }

    fn memory_size(&self) -> usize {
        match self {
            Slot::One(version) => {
                OVERHEAD + version.stamp_len() + version.kv.key.len() + version.kv.value.len()
            }
            other => OVERHEAD + other.size(),
        }
    }

    /// Copies of the versions that are not before `from`.
    pub fn versions(&self, from: Revision) -> impl Iterator<Item = Version> {
        let mut one = None;
        let mut many = None;
        match self {
            Slot::One(version) if version.revision >= from => one = Some(version),
            Slot::Packed(packed) => many = Some(Box::new(packed.unpack(from))),
            _ => {}
        }
        std::iter::from_fn(move || one.take().cloned().or_else(|| many.as_mut()?.next()))
    }
}

impl RecentVersions {
    pub fn new(sizes: &Sizes) -> RecentVersions {
        RecentVersions {
            slots: ChunkedDeque::new(sizes),
            starts: ChunkedDeque::new(sizes),
            first_main: 0,
            evicted: 0,
            bytes: 0,
        }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The revision of the newest version.
    pub fn newest(&self) -> Option<Revision> {
        self.slots.back().map(Slot::last)
    }

    /// Adds the newest slot.
    pub fn push(&mut self, slot: Slot) {
        let last = slot.last();
        assert!(
            self.newest() < Some(last),
            "versions must be added in revision order"
        );
        if self.starts.is_empty() {
            self.first_main = last.main;
        }
        let next = self.first_main + self.starts.len() as i64;
        assert!(last.main <= next, "main revisions are contiguous");
        if last.main == next {
            self.starts
                .push_back(self.evicted.wrapping_add(self.slots.len() as u32));
        }
        self.bytes += slot.memory_size();
        self.slots.push_back(slot);
    }

    /// Removes and returns the newest slot, if it belongs to main revision `main`.
    pub fn pop_newest(&mut self, main: i64) -> Option<Slot> {
        self.newest().filter(|newest| newest.main == main)?;
        let newest = self.slots.pop_back()?;
        self.bytes -= newest.memory_size();
        if self.newest().is_none_or(|previous| previous.main < main) {
            self.starts.pop_back();
        }
        Some(newest)
    }

    /// The version that a put created, if it is in memory. For a tombstone, use [`copy`](Self::copy).
    pub fn get(&self, revision: Revision) -> Option<&Version> {
        match self.find(revision).1? {
            Slot::One(version) if version.revision == revision => Some(version),
            _ => None,
        }
    }

    /// A copy of the version at a revision, if it is in memory.
    pub fn copy(&self, revision: Revision) -> Option<Version> {
        let next = self.find(revision).1?.versions(revision).next();
        next.filter(|version| version.revision == revision)
    }

    /// The slots that end after `after`, up to `until`.
    pub fn slots(&self, after: Revision, until: Revision) -> impl Iterator<Item = &Slot> {
        let later = self.slots.iter_from(self.find(after.next()).0);
        later.take_while(move |slot| slot.last() <= until)
    }

    /// Copies of the versions after `after`, up to `until`.
    pub fn copies(&self, after: Revision, until: Revision) -> impl Iterator<Item = Version> {
        self.slots(after, Revision::end_of(until.main))
            .flat_map(move |slot| slot.versions(after.next()))
            .take_while(move |version| version.revision <= until)
    }

    /// Removes the oldest slot, unless it ends after `until`, and returns its last revision.
    pub fn pop(&mut self, until: Revision) -> Option<Revision> {
        let last = self.slots.front().map(Slot::last).filter(|last| *last <= until)?;
        debug_assert_eq!(
            last.main, self.first_main,
            "`starts` does not begin at the oldest slot"
        );
        self.bytes -= self.slots.pop_front()?.memory_size();
        self.evicted = self.evicted.wrapping_add(1);
        let next_main = self.slots.front().map(|next| next.last().main);
        if next_main != Some(last.main) {
            self.starts.pop_front();
            self.first_main += 1;
        }
        Some(last)
    }

    /// Removes the slot that ends at a revision. The tombstones of one command become garbage together, so a
    /// packed slot is removed with its last one.
    pub fn remove(&mut self, revision: Revision) {
        let (position, _) = self.find(revision);
        if let Some(slot) = self.slots.get_mut(position)
            && slot.last() == revision
        {
            // The gap keeps the slot, whose overhead is released when it is evicted.
            self.bytes -= slot.memory_size() - OVERHEAD;
            *slot = Slot::Gap(revision);
        }
    }

    /// Returns the position of the first slot that does not end before a revision, and that slot if it may
    /// contain the revision.
    #[inline]
    fn find(&self, revision: Revision) -> (usize, Option<&Slot>) {
        let Ok(number) = usize::try_from(revision.main - self.first_main) else {
            return (0, None);
        };
        // Negative if some slots of the first main revision have been evicted.
        let start = |number: usize| match self.starts.get(number) {
            Some(start) => i64::from(start.wrapping_sub(self.evicted) as i32),
            None => self.slots.len() as i64,
        };
        let position = |signed: i64| usize::try_from(signed).unwrap_or(0);
        // Unless tombstones are packed, the sub revision is the offset within the main revision's slots.
        let unpacked = position(start(number) + i64::from(revision.sub));
        if let Some(slot @ Slot::One(version)) = self.slots.get(unpacked)
            && version.revision == revision
        {
            return (unpacked, Some(slot));
        }
        let mut low = position(start(number));
        let mut high = position(start(number + 1));
        while low < high {
            let middle = low.midpoint(high);
            if self.slots.get(middle).is_some_and(|slot| slot.last() < revision) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        (low, self.slots.get(low))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn revision(main: i64, sub: u32) -> Revision {
        Revision { main, sub }
    }

    fn version(revision: Revision) -> Version {
        Version::tombstone(revision, "key".into(), None)
    }

    /// Lookups return the same results as an ordered map, for commands with one to three changes.
    #[test]
    fn lookups_match_an_ordered_map() {
        let mut recent = RecentVersions::new(&Sizes::SMALL);
        let mut model = BTreeMap::new();
        let changes = |main: i64| 1 + (main * 7 % 5 % 3) as u32;
        let all = (10..60).flat_map(|main| (0..changes(main)).map(move |sub| revision(main, sub)));
        let probes: Vec<Revision> = (0..70)
            .flat_map(|main| (0..4).map(move |sub| revision(main, sub)))
            .collect();
        for (number, revision) in all.enumerate() {
            recent.push(Slot::One(version(revision)));
            model.insert(revision, version(revision));
            match number % 11 {
                3 => {
                    let evicted = probes[number * 13 % probes.len()];
                    recent.remove(evicted);
                    model.remove(&evicted);
                }
                7 => drop(recent.pop(revision)),
                _ => {}
            }
            model = model.split_off(&recent.slots.front().unwrap().last());
            for probe in &probes {
                assert_eq!(recent.get(*probe), model.get(probe), "{probe:?}");
                let until = super::tests::revision(probe.main + 9, 1);
                let beyond = recent.copies(*probe, until).map(|version| version.revision);
                let expected = model.keys().copied().filter(|key| key > probe && *key <= until);
                assert!(beyond.eq(expected), "beyond {probe:?}");
            }
            let bytes: usize = model
                .values()
                .map(|version| Slot::One(version.clone()).memory_size())
                .sum();
            let gaps = recent.slots.len() - model.len();
            assert_eq!(recent.bytes(), bytes + gaps * OVERHEAD);
        }
        assert_eq!(recent.pop(revision(0, 0)), None);
    }
}
