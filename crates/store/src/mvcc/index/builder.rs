//! Builds the index at startup from versions in revision order.
//!
//! Inserting the versions in that order would miss the CPU cache almost every time, and sorting all of them
//! would take more memory than the index. They are therefore sorted by key in runs of a fixed size, and each
//! run is merged into the index. The sort compares eight bytes of each key as one integer, and moves on to
//! the next eight bytes for keys that tie.
//!
//! ```text
//! keys     /jobs/a      /jobs/b      /jobs/a/1
//! word 0   "/jobs/a\0"  "/jobs/b\0"  "/jobs/a/"       sorted: /jobs/a  /jobs/a/1  /jobs/b
//! ```

use super::Index;
use super::key_versions::{KeyVersions, VersionMeta};
use crate::storage::Sizes;

/// Number of key bytes that are compared as one integer.
const WORD: usize = size_of::<u64>();
/// Slices of up to this many versions are sorted by comparing whole keys.
const SMALL_SORT_LEN: usize = 16;

#[derive(Debug)]
pub struct IndexBuilder {
    index: Index,
    run: Run,
    sizes: Sizes,
}

/// The versions that are not in the index yet.
#[derive(Debug, Default)]
struct Run {
    /// All keys, concatenated. `ends` holds the end offset of each key.
    keys: Vec<u8>,
    ends: Vec<usize>,
    metas: Vec<VersionMeta>,
}

/// The current word of a version's key, and the version's number.
type Item = (u64, usize);

impl IndexBuilder {
    pub fn new(sizes: &Sizes) -> IndexBuilder {
        IndexBuilder {
            index: Index::new(sizes),
            run: Run::default(),
            sizes: *sizes,
        }
    }

    pub fn add(&mut self, key: &[u8], meta: VersionMeta) {
        let run = &mut self.run;
        run.keys.extend_from_slice(key);
        run.ends.push(run.keys.len());
        run.metas.push(meta);
        if run.keys.len() + size_of_val(&run.metas[..]) >= self.sizes.index_run_bytes {
            run.drain_into(&mut self.index, &self.sizes);
        }
    }

    pub fn build(mut self) -> Index {
        self.run.drain_into(&mut self.index, &self.sizes);
        self.index
    }
}

impl Run {
    fn key(&self, number: usize) -> &[u8] {
        let start = number.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.keys[start..self.ends[number]]
    }

    fn drain_into(&mut self, index: &mut Index, sizes: &Sizes) {
        let mut order: Vec<Item> = (0..self.metas.len()).map(|number| (0, number)).collect();
        self.sort(&mut order, 0, sizes);
        for (_, number) in order {
            let meta = self.metas[number];
            index.update(self.key(number), |found| match found {
                Some(versions) => {
                    versions.push(meta);
                    None
                }
                None => Some(KeyVersions::new(meta)),
            });
        }
        self.keys.clear();
        self.ends.clear();
        self.metas.clear();
    }

    /// Sorts versions whose keys share their first `common` bytes: by key, then by revision.
    fn sort(&self, items: &mut [Item], common: usize, sizes: &Sizes) {
        let rest = |number: usize| self.key(number).get(common..).unwrap_or_default();
        // Zero padding makes "a" and "a\0" tie in every word, so the last step compares whole keys.
        let keys_end = common == sizes.index_sort_words * WORD
            || items.iter().all(|(_, number)| rest(*number).is_empty());
        if keys_end || items.len() <= SMALL_SORT_LEN {
            return items.sort_unstable_by(|(_, one), (_, other)| {
                let keys = self.key(*one).cmp(self.key(*other));
                keys.then(one.cmp(other))
            });
        }
        for (word, number) in &mut *items {
            *word = first_word(rest(*number));
        }
        items.sort_unstable();
        for equal in items.chunk_by_mut(|(one, _), (other, _)| one == other) {
            if equal.len() > 1 {
                self.sort(equal, common + WORD, sizes);
            }
        }
    }
}

/// The first eight bytes as a big-endian number, padded with zeros.
fn first_word(bytes: &[u8]) -> u64 {
    let mut word = [0; WORD];
    let length = bytes.len().min(WORD);
    word[..length].copy_from_slice(&bytes[..length]);
    u64::from_be_bytes(word)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ops::Bound;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::mvcc::revision::Revision;

    fn meta(main: i64) -> VersionMeta {
        VersionMeta {
            revision: Revision { main, sub: 0 },
            create_revision: main,
            version: 1,
            lease: 0,
            fingerprint: 0,
            value_len: 0,
        }
    }

    /// Keys with long common prefixes, keys that are prefixes of others, and keys that differ by trailing
    /// zeros.
    fn key(rng: &mut StdRng) -> Vec<u8> {
        let mut key = b"/registry/pods/default/"[..rng.random_range(0..=23)].to_vec();
        let letters = [0, 0, b'a', b'b', 0xff];
        let length = rng.random_range(0..6);
        key.extend((0..length).map(|_| letters[rng.random_range(0..letters.len())]));
        key
    }

    #[test]
    fn index_has_all_versions_in_order() {
        let seed = 5;
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        for count in [0, 1, 5, 300, 20_000] {
            let (mut builder, mut model) = (
                IndexBuilder::new(&Sizes::SMALL),
                BTreeMap::<Vec<u8>, Vec<VersionMeta>>::new(),
            );
            for main in 2..2 + count {
                let key = key(&mut rng);
                builder.add(&key, meta(main));
                assert!(size_of_val(&builder.run.metas[..]) < Sizes::SMALL.index_run_bytes);
                model.entry(key).or_default().push(meta(main));
            }
            let index = builder.build();
            assert_eq!(index.len(), model.len());
            let found = index.range((Bound::Unbounded, Bound::Unbounded));
            let found = found.map(|(name, versions)| {
                (
                    name.to_bytes().to_vec(),
                    versions.readable_since(0, <[VersionMeta]>::to_vec),
                )
            });
            assert!(found.eq(model.clone()));
            for (key, metas) in &model {
                assert_eq!(
                    index.get(key).and_then(|versions| versions.at(i64::MAX)),
                    metas.last().copied()
                );
            }
        }
    }
}
