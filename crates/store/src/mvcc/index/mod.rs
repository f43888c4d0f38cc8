//! The index: every key in order, with the metadata of its versions.
//!
//! The index is the largest structure in memory, so its nodes are kept full. Each [`leaf`] is a sorted array
//! of up to [`Sizes::leaf_keys`] keys. A map locates a leaf by its lower bound:
//!
//! ```text
//! map      ""            "c"              "k"
//! leaves   a  aa  b      d  e  f  ff      k  l
//! ```
//!
//! A full leaf is split in half, unless the new key sorts after its last key, in which case the key starts a
//! new leaf. Keys that are inserted in order, such as sequence numbers and timestamps, therefore produce full
//! leaves, whereas a `BTreeMap` of individual keys would have half-empty nodes.
//!
//! [`key_versions`] defines the entry for each key, [`split_key`] defines how keys are stored, and
//! [`builder`] builds the index at startup.

pub mod builder;
pub mod key_versions;
pub mod leaf;
pub(super) mod lease_index;
pub mod split_key;

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow, Range};

use self::key_versions::KeyVersions;
use self::leaf::IndexLeaf;
use self::split_key::{LeafBound, SplitKey};
use super::revision::Revision;
use crate::storage::Sizes;

/// The bounds of a range query on a map.
pub type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

#[derive(Debug)]
pub struct Index {
    /// The first leaf always exists, and its lower bound is the empty key. No other leaf is ever empty.
    leaves: BTreeMap<LeafBound, IndexLeaf>,
    len: usize,
    footprint: usize,
    leaf_keys: usize,
}

impl Index {
    pub fn new(sizes: &Sizes) -> Index {
        Index {
            leaves: BTreeMap::from([(LeafBound::default(), IndexLeaf::default())]),
            len: 0,
            footprint: 0,
            leaf_keys: sizes.leaf_keys,
        }
    }

    /// The number of keys, including deleted keys that have not been collected.
    pub fn len(&self) -> usize {
        self.len
    }

    /// The memory of the index, in bytes.
    pub fn footprint(&self) -> usize {
        self.footprint
    }

    /// Returns the leaf that contains `key` or would contain it.
    fn leaf(&self, key: &[u8]) -> (&LeafBound, &IndexLeaf) {
        let upto = (Bound::Unbounded, Bound::Included(key));
        self.leaves.range::<[u8], _>(upto).next_back().expect(FIRST_LEAF)
    }

    fn leaf_mut(&mut self, key: &[u8]) -> &mut IndexLeaf {
        let upto = (Bound::Unbounded, Bound::Included(key));
        self.leaves
            .range_mut::<[u8], _>(upto)
            .next_back()
            .expect(FIRST_LEAF)
            .1
    }

    pub fn get(&self, key: &[u8]) -> Option<&KeyVersions> {
        let (_, leaf) = self.leaf(key);
        leaf.search(key).ok().map(|at| leaf.versions_at(at))
    }

    /// Calls `change` to modify a key's versions. If the key is not in the index, `change` may return its
    /// first version to insert it.
    pub fn update(
        &mut self,
        key: &[u8],
        change: impl FnOnce(Option<&mut KeyVersions>) -> Option<KeyVersions>,
    ) {
        let leaf_keys = self.leaf_keys;
        let leaf = self.leaf_mut(key);
        match leaf.search(key) {
            Ok(at) => {
                let versions = leaf.versions_at_mut(at);
                let before = versions.footprint();
                change(Some(versions));
                self.footprint = versions.footprint() + self.footprint - before;
            }
            Err(at) => {
                let Some(versions) = change(None) else { return };
                let before = leaf.footprint();
                let added = versions.footprint();
                let new_leaf = leaf.insert(at, key, versions, leaf_keys);
                self.footprint = leaf.footprint() + added + self.footprint - before;
                self.len += 1;
                if let Some(new_leaf) = new_leaf
                    && let Some(first) = new_leaf.key_at(0)
                {
                    let bound = LeafBound::from(&first.to_bytes()[..]);
                    self.footprint += entry_footprint(&bound, &new_leaf);
                    let replaced = self.leaves.insert(bound, new_leaf);
                    assert!(replaced.is_none(), "two leaves have the same lower bound");
                }
            }
        }
    }

    /// Calls `change` to modify the versions of each key in a range, until it stops the scan.
    pub fn update_range(
        &mut self,
        bounds: Bounds<'_>,
        mut change: impl FnMut(SplitKey<'_>, &mut KeyVersions) -> ControlFlow<()>,
    ) {
        let mut footprint = self.footprint;
        let _ = self.range_mut(bounds).try_for_each(|(key, versions)| {
            footprint -= versions.footprint();
            let flow = change(key, versions);
            footprint += versions.footprint();
            flow
        });
        self.footprint = footprint;
    }

    pub fn remove(&mut self, key: &[u8]) {
        let leaf = self.leaf_mut(key);
        let Ok(at) = leaf.search(key) else { return };
        let before = leaf.footprint() + leaf.versions_at(at).footprint();
        leaf.remove(at);
        let is_empty = leaf.len() == 0;
        self.footprint = leaf.footprint() + self.footprint - before;
        self.len -= 1;
        if is_empty {
            let first = self.leaf(key).0.clone();
            // The first leaf stays even if it is empty, so that every key has a leaf.
            if !first.is_empty()
                && let Some(leaf) = self.leaves.remove(&first)
            {
                self.footprint -= entry_footprint(&first, &leaf);
            }
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = (SplitKey<'_>, &KeyVersions)> {
        self.range((Bound::Unbounded, Bound::Unbounded))
    }

    /// Counts the keys in a range, up to `max`. Visits only leaves, not individual keys.
    pub fn count(&self, bounds: Bounds<'_>, max: usize) -> usize {
        let add = |count: usize, (_, keys): (_, Range<usize>)| {
            Some(count + keys.len()).filter(|count| *count < max)
        };
        self.leaves_in(bounds).try_fold(0, add).unwrap_or(max)
    }

    /// Counts the keys of a range that exist after the change `upto`. If the range has more than `max_leaves`
    /// leaves, stops there and also returns the last key that was visited.
    pub fn count_existing<'a>(
        &'a self,
        bounds: Bounds<'a>,
        upto: Revision,
        max_leaves: usize,
    ) -> (usize, Option<SplitKey<'a>>) {
        let mut leaves = self.leaves_in(bounds).filter(|(_, keys)| !keys.is_empty());
        let mut count = 0;
        let mut last = None;
        for (leaf, keys) in leaves.by_ref().take(max_leaves) {
            last = Some((leaf, keys.end - 1));
            count += leaf.count_existing(keys, upto);
        }
        if leaves.next().is_none() {
            return (count, None);
        }
        (count, last.and_then(|(leaf, at)| leaf.key_at(at)))
    }

    /// Returns the leaves that overlap a range, each with the positions of its keys that are in the range.
    fn leaves_in<'a>(
        &'a self,
        (start, end): Bounds<'a>,
    ) -> impl Iterator<Item = (&'a IndexLeaf, Range<usize>)> {
        let (first, leaf) = self.leaf(lower_bound(&start));
        // Leaves that start after the end are skipped.
        let last = match end {
            Bound::Included(end) | Bound::Excluded(end) => Bound::Included(end.max(first)),
            Bound::Unbounded => Bound::Unbounded,
        };
        let later = self.leaves.range::<[u8], _>((Bound::Excluded(&first[..]), last));
        let from = keys_before(leaf, &start);
        let first = std::iter::once((from, leaf));
        let mut leaves = first.chain(later.map(|(_, leaf)| (0, leaf))).peekable();
        std::iter::from_fn(move || {
            let (from, leaf) = leaves.next()?;
            // Only the last leaf can contain the end, so the keys of the others are not touched.
            let to = match leaves.peek() {
                Some(_) => leaf.len(),
                None => keys_up_to(leaf, &end).max(from),
            };
            Some((leaf, from..to))
        })
    }

    pub fn range<'a>(&'a self, bounds: Bounds<'a>) -> impl Iterator<Item = (SplitKey<'a>, &'a KeyVersions)> {
        self.leaves_in(bounds).flat_map(|(leaf, keys)| leaf.items(keys))
    }

    /// Like `range`, but yields mutable versions.
    fn range_mut<'a>(
        &'a mut self,
        (start, end): Bounds<'a>,
    ) -> impl Iterator<Item = (SplitKey<'a>, &'a mut KeyVersions)> {
        let (first, leaf) = self.leaf(lower_bound(&start));
        let first = first.clone();
        let from = keys_before(leaf, &start);
        let leaves = self.leaves.range_mut(first..).enumerate();
        let leaves = leaves.take_while(move |(number, (lower, _))| *number == 0 || !is_beyond(lower, &end));
        leaves.flat_map(move |(number, (_, leaf))| {
            let from = if number == 0 { from } else { 0 };
            let to = keys_up_to(leaf, &end).max(from);
            leaf.items_mut(from..to)
        })
    }
}

const FIRST_LEAF: &str = "the first leaf starts at the empty key";

/// The memory of a leaf and of its entry in the map, whose nodes may be half empty.
fn entry_footprint(bound: &LeafBound, leaf: &IndexLeaf) -> usize {
    2 * size_of::<(LeafBound, IndexLeaf)>() + bound.footprint() + leaf.footprint()
}

/// A lower bound of the range.
fn lower_bound<'a>(start: &Bound<&'a [u8]>) -> &'a [u8] {
    match start {
        Bound::Included(key) | Bound::Excluded(key) => key,
        Bound::Unbounded => &[],
    }
}

/// The number of a leaf's keys that are before the range.
fn keys_before(leaf: &IndexLeaf, start: &Bound<&[u8]>) -> usize {
    match start {
        Bound::Unbounded => 0,
        Bound::Included(start) => leaf.count_before(start),
        Bound::Excluded(start) => leaf.count_up_to(start),
    }
}

/// The number of a leaf's keys that are not past the end of the range.
fn keys_up_to(leaf: &IndexLeaf, end: &Bound<&[u8]>) -> usize {
    match end {
        Bound::Unbounded => leaf.len(),
        Bound::Included(end) => leaf.count_up_to(end),
        Bound::Excluded(end) => leaf.count_before(end),
    }
}

/// Whether a key is past the end of the range.
fn is_beyond(key: &[u8], end: &Bound<&[u8]>) -> bool {
    match end {
        Bound::Unbounded => false,
        Bound::Included(end) => key > *end,
        Bound::Excluded(end) => key >= *end,
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::key_versions::VersionMeta;
    use super::split_key::Key;
    use super::*;

    const LEAF_KEYS: usize = Sizes::SMALL.leaf_keys;

    fn versions(main: i64) -> KeyVersions {
        KeyVersions::new(VersionMeta {
            revision: Revision { main, sub: 0 },
            create_revision: main,
            version: 1,
            lease: 0,
            fingerprint: 0,
            value_len: 0,
        })
    }

    fn main(versions: &KeyVersions) -> i64 {
        versions.at(i64::MAX).map_or(0, |meta| meta.revision.main)
    }

    fn add(index: &mut Index, key: &[u8], main: i64) {
        index.update(key, |found| match found {
            Some(found) => {
                *found = versions(main);
                None
            }
            None => Some(versions(main)),
        });
    }

    fn is_before(key: &[u8], start: &Bound<&[u8]>) -> bool {
        match start {
            Bound::Unbounded => false,
            Bound::Included(start) => key < *start,
            Bound::Excluded(start) => key <= *start,
        }
    }

    fn bound(rng: &mut StdRng, keys: &[&'static [u8]]) -> Bound<&'static [u8]> {
        let key = keys[rng.random_range(0..keys.len())];
        match rng.random_range(0..3) {
            0 => Bound::Included(key),
            1 => Bound::Excluded(key),
            _ => Bound::Unbounded,
        }
    }

    /// The index returns the same results as a `BTreeMap` across inserts, updates and removals.
    #[test]
    fn index_matches_an_ordered_map() {
        let seed = 11;
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let keys: Vec<&'static [u8]> = (0..300)
            .map(|number| match number {
                0 => &[][..],
                _ => format!(
                    "{:03}/{}{}",
                    number % 20,
                    "x".repeat(number % 70),
                    number * 7 % 300
                )
                .into_bytes()
                .leak(),
            })
            .collect();
        let (mut index, mut model) = (Index::new(&Sizes::SMALL), BTreeMap::<Key, i64>::new());
        for step in 1..6000 {
            let key = keys[rng.random_range(0..keys.len())];
            if rng.random_bool(if step / 1000 % 2 == 0 { 0.8 } else { 0.2 }) {
                add(&mut index, key, step);
                model.insert(Key::from(key), step);
            } else {
                index.remove(key);
                model.remove(key);
            }
            assert_eq!(index.len(), model.len());
            assert_eq!(index.get(key).map(main), model.get(key).copied());
            let start = bound(&mut rng, &keys);
            let end = bound(&mut rng, &keys);
            let within = |key: &Key| !is_before(key, &start);
            let from = model.iter().filter(|(key, _)| within(key));
            let upto = from.filter(|(key, _)| match end {
                Bound::Unbounded => true,
                Bound::Included(end) => key[..] <= *end,
                Bound::Excluded(end) => key[..] < *end,
            });
            let expected: Vec<_> = upto.map(|(key, main)| (key.clone(), *main)).collect();
            let found = |(key, versions): (SplitKey<'_>, &KeyVersions)| (key.to_key(), main(versions));
            assert!(index.range((start, end)).map(found).eq(expected.clone()));
            assert_eq!(index.count((start, end), 50), expected.len().min(50));
            for at in [step, rng.random_range(0..=step)] {
                let existing = expected.iter().filter(|(_, main)| *main <= at).count();
                let (count, _) = index.count_existing((start, end), Revision::end_of(at), usize::MAX);
                assert_eq!(count, existing);
            }
            if step % 10 != 0 {
                // A mutable range would discard the summaries that the next step must keep correct.
                continue;
            }
            let mutable = index.range_mut((start, end));
            assert!(mutable.map(|(key, versions)| found((key, versions))).eq(expected));
        }
        let prefixes = index.leaves.values().map(|leaf| leaf.prefix().len());
        assert!(prefixes.max() > Some(4), "adjacent keys share a prefix");
        assert!(index.leaves.len() > 5 && index.leaves.values().all(|leaf| leaf.len() <= LEAF_KEYS));
    }

    #[test]
    fn inserts_in_order_fill_leaves_and_removals_free_them() {
        let mut index = Index::new(&Sizes::SMALL);
        let key = |number: usize| format!("{number:04}").into_bytes();
        for number in 0..100 * LEAF_KEYS {
            add(&mut index, &key(number), 1);
        }
        assert_eq!(index.leaves.len(), 100);
        assert!(index.leaves.values().all(|leaf| leaf.capacity() == LEAF_KEYS));
        for number in 0..100 * LEAF_KEYS {
            index.remove(&key(number));
        }
        assert_eq!((index.leaves.len(), index.len()), (1, 0));
    }
}
