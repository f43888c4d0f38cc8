//! A leaf of the index: a sorted array of keys with a common prefix, each with its versions.
//!
//! Adjacent keys have long common prefixes. The prefix is stored once, and the suffix of a key is usually
//! short enough to be stored inline in the array. A search therefore compares few bytes and follows no
//! pointers.
//!
//! ```text
//! prefix  /registry/pods/default/web-
//! items   1  10  11  2  3                   each with its versions
//! ```
//!
//! Inserting a key that does not match the prefix shortens the prefix. A split extends it again.

use std::ops::Range;
use std::sync::OnceLock;

use super::key_versions::KeyVersions;
use super::split_key::{Key, SplitKey};
use crate::mvcc::revision::Revision;

/// A leaf's capacity grows by this many keys.
const GROWTH: usize = 8;

/// A key's suffix after the prefix, and the key's versions.
type Item = (Key, KeyVersions);

/// The memory of a short key with one version.
pub const KEY_BYTES: usize = size_of::<Item>();

#[derive(Debug, Default)]
pub(crate) struct IndexLeaf {
    prefix: Box<[u8]>,
    items: Vec<Item>,
    /// The heap memory of the suffixes that are too long to be inline.
    suffix_bytes: usize,
    /// Computed by the first count after a change, so that writes do not pay for it.
    summary: OnceLock<Summary>,
}

/// Lets a read count the keys of a leaf without visiting them.
#[derive(Debug)]
struct Summary {
    /// The newest change to any key.
    newest: Revision,
    /// The number of keys that exist after that change.
    existing: usize,
}

/// Length of the common prefix.
fn common_prefix_len(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(a, b)| a == b).count()
}

impl IndexLeaf {
    fn with_key(key: &[u8], versions: KeyVersions) -> IndexLeaf {
        IndexLeaf {
            prefix: key.into(),
            items: vec![(Key::default(), versions)],
            suffix_bytes: 0,
            summary: OnceLock::new(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }

    /// The heap memory of the leaf, without that of its keys' versions.
    pub(crate) fn footprint(&self) -> usize {
        self.prefix.len() + self.items.capacity() * KEY_BYTES + self.suffix_bytes
    }

    fn count_suffix_bytes(&mut self) {
        self.suffix_bytes = self.items.iter().map(|(rest, _)| rest.footprint()).sum();
    }

    pub(crate) fn key_at(&self, at: usize) -> Option<SplitKey<'_>> {
        let (rest, _) = self.items.get(at)?;
        Some(SplitKey::new(&self.prefix, rest))
    }

    /// Returns the position of a key, or the position where it would be inserted.
    pub(crate) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        match key.strip_prefix(&*self.prefix) {
            Some(rest) => self.items.binary_search_by(|(other, _)| other[..].cmp(rest)),
            // Every key in the leaf starts with the prefix, so `key` sorts before or after all of them.
            None if *key < *self.prefix => Err(0),
            None => Err(self.items.len()),
        }
    }

    pub(crate) fn versions_at(&self, at: usize) -> &KeyVersions {
        &self.items[at].1
    }

    pub(crate) fn versions_at_mut(&mut self, at: usize) -> &mut KeyVersions {
        self.summary.take();
        &mut self.items[at].1
    }

    pub(crate) fn items(
        &self,
        positions: Range<usize>,
    ) -> impl Iterator<Item = (SplitKey<'_>, &KeyVersions)> {
        let items = self.items[positions].iter();
        items.map(|(rest, versions)| (SplitKey::new(&self.prefix, rest), versions))
    }

    pub(crate) fn items_mut(
        &mut self,
        positions: Range<usize>,
    ) -> impl Iterator<Item = (SplitKey<'_>, &mut KeyVersions)> {
        self.summary.take();
        let prefix = &self.prefix;
        let items = self.items[positions].iter_mut();
        items.map(|(rest, versions)| (SplitKey::new(prefix, rest), versions))
    }

    /// Inserts a key at position `at`. If the leaf already has `max_keys`, it is split and the new
    /// right-hand leaf is returned.
    pub(crate) fn insert(
        &mut self,
        at: usize,
        key: &[u8],
        versions: KeyVersions,
        max_keys: usize,
    ) -> Option<IndexLeaf> {
        // Keys that arrive in order would leave every leaf half empty if this one were split.
        if self.items.len() == max_keys && at == max_keys {
            return Some(IndexLeaf::with_key(key, versions));
        }
        self.summary.take();
        // An empty leaf takes the whole key as its prefix, instead of keeping that of removed keys.
        if self.items.is_empty() {
            *self = IndexLeaf::with_key(key, versions);
            return None;
        }
        let mut right = (self.items.len() == max_keys).then(|| self.split());
        match (at.checked_sub(max_keys / 2), &mut right) {
            (Some(at), Some(right)) => right.insert_at(at, key, versions, max_keys),
            _ => self.insert_at(at, key, versions, max_keys),
        }
        right
    }

    fn insert_at(&mut self, at: usize, key: &[u8], versions: KeyVersions, max_keys: usize) {
        debug_assert!(self.items.len() < max_keys, "a full leaf must be split first");
        self.shorten_prefix(common_prefix_len(&self.prefix, key));
        if self.items.len() == self.items.capacity() {
            let capacity = (self.items.len() / GROWTH + 1) * GROWTH;
            self.items
                .reserve_exact(capacity.min(max_keys) - self.items.len());
        }
        let rest = Key::from(&key[self.prefix.len()..]);
        self.suffix_bytes += rest.footprint();
        self.items.insert(at, (rest, versions));
    }

    /// Moves the second half to a new leaf.
    fn split(&mut self) -> IndexLeaf {
        let half = self.items.len() / 2;
        let mut right = IndexLeaf {
            prefix: self.prefix.clone(),
            items: self.items.split_off(half),
            suffix_bytes: 0,
            summary: OnceLock::new(),
        };
        self.items.shrink_to(half + GROWTH);
        self.extend_prefix();
        right.extend_prefix();
        right
    }

    /// Truncates the prefix to `length`, and prepends the removed bytes to each suffix.
    fn shorten_prefix(&mut self, length: usize) {
        if length == self.prefix.len() {
            return;
        }
        let (prefix, cut) = self.prefix.split_at(length);
        for (rest, _) in &mut self.items {
            *rest = Key::from(&[cut, &rest[..]].concat()[..]);
        }
        self.prefix = prefix.into();
        self.count_suffix_bytes();
    }

    /// Extends the prefix by the bytes that all suffixes share. The keys are sorted, so comparing the first
    /// and the last is enough.
    fn extend_prefix(&mut self) {
        let [(first, _), .., (last, _)] = &self.items[..] else {
            return;
        };
        let more = common_prefix_len(first, last);
        self.prefix = [&*self.prefix, &first[..more]].concat().into();
        for (rest, _) in &mut self.items {
            *rest = Key::from(&rest[more..]);
        }
        self.count_suffix_bytes();
    }

    pub(crate) fn remove(&mut self, at: usize) {
        self.summary.take();
        self.suffix_bytes -= self.items.remove(at).0.footprint();
        if self.items.len() + 2 * GROWTH < self.items.capacity() {
            self.items.shrink_to(self.items.len() + GROWTH);
        }
    }

    /// The number of keys at `positions` that exist after the change `upto`.
    pub(crate) fn count_existing(&self, positions: Range<usize>, upto: Revision) -> usize {
        let count = |upto| {
            let items = self.items[positions.clone()].iter();
            items
                .filter(|(_, versions)| versions.upto(upto).is_some())
                .count()
        };
        // The summary covers the whole leaf.
        if positions.len() < self.len() {
            return count(upto);
        }
        let summary = self.summary.get_or_init(|| {
            let changes = self.items.iter().filter_map(|(_, versions)| versions.newest());
            let newest = changes.max().unwrap_or_default();
            Summary {
                newest,
                existing: count(newest),
            }
        });
        // The summary is valid only for a read that sees every change in the leaf.
        if summary.newest <= upto {
            summary.existing
        } else {
            count(upto)
        }
    }

    /// The number of keys less than `key`.
    pub(crate) fn count_before(&self, key: &[u8]) -> usize {
        self.search(key).unwrap_or_else(|at| at)
    }

    /// The number of keys less than or equal to `key`.
    pub(crate) fn count_up_to(&self, key: &[u8]) -> usize {
        self.search(key).map_or_else(|at| at, |at| at + 1)
    }

    #[cfg(test)]
    pub(crate) fn capacity(&self) -> usize {
        self.items.capacity()
    }

    #[cfg(test)]
    pub(crate) fn prefix(&self) -> &[u8] {
        &self.prefix
    }
}
