//! Where each put is in the value files, so that a read needs neither the engine's tree nor the whole block.
//!
//! The table is in memory, and is rebuilt at startup like the index. It is separate from the index because
//! blocks are written and moved in revision order, and updating the index would take a lookup by key for each
//! version.
//!
//! A location is only a hint. The reader verifies what it finds there, and otherwise reads the block.
//!
//! The table takes about 15 bytes per put. Revisions that share their upper bits form a *group*, so an entry
//! stores only the lower bits. A group is divided into sorted chunks, and a map finds a chunk by its lower
//! bound.

use std::collections::BTreeMap;
use std::hint::select_unpredictable;

use smallvec::SmallVec;

use crate::mvcc::Revision;

/// The number of lookups that are worth passing to [`Locations::get_many`] at once.
pub const CONCURRENT_LOOKUPS: usize = 32;
/// A power of two.
const CHUNK_ENTRIES: usize = 256;
/// A chunk returns its spare memory after this many removals.
const SHRINK_INTERVAL: usize = 8;
/// The memory of a chunk's entry in the map, whose nodes may be half empty.
const CHUNK_OVERHEAD: usize = 2 * size_of::<(Key, Vec<Entry>)>();

/// The position of a version's stamp, which its key-value pair follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C, packed(2))]
pub struct Location {
    pub file: u32,
    pub offset: u32,
    pub stamp_len: u16,
}

#[derive(Clone, Copy)]
#[repr(C, packed(2))]
struct Entry {
    low_bits: u32,
    location: Location,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    group: u64,
    low_bits: u32,
}

impl Key {
    fn of(Revision { main, sub }: Revision) -> Key {
        Key {
            group: main as u64 & !0xffff | u64::from(sub >> 16),
            low_bits: (main as u32) << 16 | sub & 0xffff,
        }
    }

    /// Like `search`, but quicker for a new version.
    fn search_from_end(self, chunk: &[Entry]) -> Result<usize, usize> {
        match chunk.last() {
            Some(last) if { last.low_bits } < self.low_bits => Err(chunk.len()),
            _ => self.search(chunk),
        }
    }

    fn search(self, chunk: &[Entry]) -> Result<usize, usize> {
        chunk.binary_search_by_key(&self.low_bits, |entry| entry.low_bits)
    }
}

#[derive(Default)]
pub struct Locations {
    /// No chunk is empty.
    chunks: BTreeMap<Key, Vec<Entry>>,
    len: usize,
}

impl Locations {
    /// The approximate memory of the table, in bytes.
    pub fn footprint(&self) -> usize {
        self.len * size_of::<Entry>() + self.chunks.len() * CHUNK_OVERHEAD
    }

    /// Looks up several versions. Their binary searches advance together, because each step is a cache miss,
    /// and independent loads can overlap.
    pub fn get_many(
        &self,
        revisions: impl Iterator<Item = Revision>,
    ) -> impl Iterator<Item = Option<Location>> {
        let begin = |key: Key| {
            let last = self.chunks.range(..=key).next_back();
            let chunk = last.filter(|(bound, _)| bound.group == key.group);
            (key.low_bits, chunk.map_or(&[][..], |(_, chunk)| chunk))
        };
        let mut searches: SmallVec<_, CONCURRENT_LOOKUPS> = revisions.map(Key::of).map(begin).collect();
        const {
            assert!(
                CHUNK_ENTRIES.is_power_of_two(),
                "the searches would end one step early"
            )
        };
        for _ in 0..CHUNK_ENTRIES.ilog2() {
            for (low_bits, rest) in &mut searches {
                let (left, right) = rest.split_at(rest.len() / 2);
                if let Some(middle) = right.first() {
                    *rest = select_unpredictable({ middle.low_bits } <= *low_bits, right, left);
                }
            }
        }
        searches.into_iter().map(|(low_bits, rest)| {
            debug_assert!(rest.len() <= 1, "a chunk has too many entries");
            let entry = rest.first().filter(|entry| { entry.low_bits } == low_bits)?;
            Some(entry.location)
        })
    }

    /// Adds or replaces the location of a version.
    pub fn insert(&mut self, revision: Revision, location: Location) {
        let key = Key::of(revision);
        let entry = Entry {
            low_bits: key.low_bits,
            location,
        };
        let mut overflow = vec![];
        match self.chunk_mut(key) {
            None => overflow.push(entry),
            Some((_, chunk)) => match key.search_from_end(chunk) {
                Ok(at) => {
                    chunk[at] = entry;
                    return;
                }
                // New versions arrive in order, so this leaves full chunks.
                Err(CHUNK_ENTRIES) => overflow.push(entry),
                Err(at) => {
                    chunk.insert(at, entry);
                    if chunk.len() > CHUNK_ENTRIES {
                        overflow = chunk.split_off(CHUNK_ENTRIES / 2);
                        chunk.shrink_to_fit();
                    }
                }
            },
        }
        self.len += 1;
        if let Some(&Entry { low_bits, .. }) = overflow.first() {
            self.chunks.insert(Key { low_bits, ..key }, overflow);
        }
    }

    pub fn remove(&mut self, revision: Revision) {
        let key = Key::of(revision);
        let Some((bound, chunk)) = self.chunk_mut(key) else {
            return;
        };
        let Ok(at) = key.search(chunk) else { return };
        chunk.remove(at);
        if chunk.len().is_multiple_of(SHRINK_INTERVAL) {
            self.shrink(bound);
        }
        self.len -= 1;
    }

    /// The chunk that contains a key or would contain it, with its lower bound.
    fn chunk_mut(&mut self, key: Key) -> Option<(Key, &mut Vec<Entry>)> {
        // New versions belong in the last chunk, which needs no search.
        let (bound, chunk) = if self.chunks.last_key_value().is_some_and(|(last, _)| *last <= key) {
            self.chunks
                .last_entry()
                .map(|last| (*last.key(), last.into_mut()))?
        } else {
            let (bound, chunk) = self.chunks.range_mut(..=key).next_back()?;
            (*bound, chunk)
        };
        (bound.group == key.group).then_some((bound, chunk))
    }

    /// Frees the spare memory of a chunk, and merges it into the previous one if it fits.
    fn shrink(&mut self, bound: Key) {
        let Some(mut chunk) = self.chunks.remove(&bound).filter(|chunk| !chunk.is_empty()) else {
            return;
        };
        match self.chunk_mut(bound) {
            Some((_, previous)) if previous.len() + chunk.len() <= CHUNK_ENTRIES => {
                previous.reserve_exact(chunk.len());
                previous.append(&mut chunk);
            }
            _ => {
                chunk.shrink_to_fit();
                self.chunks.insert(bound, chunk);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn location(offset: u32) -> Location {
        Location {
            file: 1,
            offset,
            stamp_len: 20,
        }
    }

    #[test]
    fn table_matches_an_ordered_map() {
        let seed = 2;
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut table = Locations::default();
        let mut model = BTreeMap::new();
        for step in 0..60_000 {
            // These revisions lie on both sides of the boundaries between groups.
            let revision = Revision {
                main: [65_500, 1 << 40][rng.random_range(0..2)] + rng.random_range(0..100),
                sub: [0, 65_530][rng.random_range(0..2)] + rng.random_range(0..12),
            };
            assert_eq!(
                table.get_many(std::iter::once(revision)).next(),
                Some(model.get(&revision).copied())
            );
            if rng.random_bool(if step / 15_000 % 2 == 0 { 0.9 } else { 0.05 }) {
                table.insert(revision, location(step));
                model.insert(revision, location(step));
            } else {
                table.remove(revision);
                model.remove(&revision);
            }
            assert_eq!(table.len, model.len());
        }
        model.into_keys().for_each(|revision| table.remove(revision));
        assert_eq!(table.footprint(), 0);
    }

    #[test]
    fn version_takes_at_most_16_bytes_however_many_are_collected() {
        let mut rng = StdRng::seed_from_u64(1);
        for surviving_share in [1.0, 0.9, 0.5, 0.1, 0.01] {
            let mut table = Locations::default();
            let revisions = (2..200_000).map(|main| Revision { main, sub: 0 });
            revisions.clone().for_each(|at| table.insert(at, location(0)));
            let dead = revisions.filter(|_| !rng.random_bool(surviving_share));
            dead.for_each(|at| table.remove(at));
            let allocated = |chunk: &Vec<Entry>| CHUNK_OVERHEAD + chunk.capacity() * size_of::<Entry>();
            let bytes: usize = table.chunks.values().map(allocated).sum();
            assert!(bytes <= 16 * table.len, "{bytes} bytes for {}", table.len);
        }
    }
}
