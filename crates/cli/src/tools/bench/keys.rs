//! The keys of a benchmark: their names, their distribution, and the values written to them.
//!
//! Keys are numbers below the size of the key space, with a prefix and leading zeros. So all keys have the
//! same length and sort by number: key 17 of `/bench/`, 12 bytes long, is `/bench/00017`.

use std::ops::RangeInclusive;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use rand_distr::{Distribution as _, Zipf};

use super::args::MAX_KEYS;

/// The number of different values.
const POOL_BYTES: usize = 64 << 10;
/// A prime larger than any key space. Multiplying by it, modulo the size of the space, permutes the keys.
const SCATTER: u64 = 2_654_435_761;

#[derive(Debug, Clone)]
pub struct KeySpace {
    prefix: Bytes,
    digits: usize,
    pub size: u64,
}

impl KeySpace {
    /// None if `key_size` is too small for `size` different keys.
    pub fn new(prefix: Bytes, key_size: usize, size: u64) -> Option<KeySpace> {
        let digits = key_size.checked_sub(prefix.len())?;
        // The end of a range may be the number after the last key.
        let fits = size.to_string().len() <= digits;
        fits.then_some(KeySpace { prefix, digits, size })
    }

    pub fn key(&self, mut number: u64) -> Bytes {
        let mut name = vec![b'0'; self.prefix.len() + self.digits];
        name[..self.prefix.len()].copy_from_slice(&self.prefix);
        for digit in name[self.prefix.len()..].iter_mut().rev() {
            *digit += (number % 10) as u8;
            number /= 10;
        }
        name.into()
    }

    /// A key outside the key space, with `directory` between the prefix and the number.
    pub fn key_in(&self, directory: &str, number: u64) -> Bytes {
        let key = self.key(number);
        let (prefix, digits) = key.split_at(self.prefix.len());
        [prefix, directory.as_bytes(), digits].concat().into()
    }

    /// The numbers below this count as a benchmark's, also those of an earlier run with more keys. Only a long run
    /// of leading zeros distinguishes them from a user's keys, such as `/bench/1` or `/bench/2024-results`.
    pub fn reserved_size(&self) -> u64 {
        if self.digits >= 2 * MAX_KEYS.to_string().len() {
            MAX_KEYS
        } else {
            self.size
        }
    }

    pub fn prefix(&self) -> Bytes {
        self.prefix.clone()
    }

    /// The inverse of `key`. Returns `None` for keys outside the key space.
    pub fn number_of(&self, name: &[u8]) -> Option<u64> {
        let digits = name.strip_prefix(&self.prefix[..])?;
        let number = std::str::from_utf8(digits).ok()?.parse().ok()?;
        (digits.len() == self.digits && number < self.size).then_some(number)
    }

    /// The key and range end for `count` keys from `first` on.
    pub fn range(&self, first: u64, count: u64) -> (Bytes, Bytes) {
        (self.key(first), self.key(first + count))
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Distribution {
    Uniform,
    /// In order, wrapping around. All clients share one pass.
    Sequential,
    /// The n-th most popular key is chosen with a weight of `1 / n^skew`. Popular keys are scattered over the
    /// space.
    Zipf {
        skew: f64,
    },
}

impl Distribution {
    pub fn name(self) -> &'static str {
        match self {
            Distribution::Uniform => "uniform",
            Distribution::Sequential => "sequential",
            Distribution::Zipf { .. } => "zipf",
        }
    }
}

/// Chooses keys and values for one client. The same seed gives the same sequence.
pub struct DataGenerator {
    rng: StdRng,
    size: u64,
    source: Source,
}

enum Source {
    Uniform,
    Sequential { next: u64, step: u64 },
    Zipf(Zipf<f64>),
}

impl DataGenerator {
    /// For client number `client` of `clients`. None if the distribution's parameters are invalid.
    pub fn new(
        distribution: Distribution,
        size: u64,
        seed: u64,
        client: u64,
        clients: u64,
    ) -> Option<DataGenerator> {
        let source = match distribution {
            Distribution::Uniform => Source::Uniform,
            Distribution::Sequential => Source::Sequential {
                next: client % size,
                step: clients,
            },
            Distribution::Zipf { skew } => Source::Zipf(Zipf::new(size as f64, skew).ok()?),
        };
        // Keeps the sequences of clients apart, also for neighbouring seeds.
        let own = seed ^ client.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Some(DataGenerator {
            rng: StdRng::seed_from_u64(own),
            size,
            source,
        })
    }

    pub fn next_key_number(&mut self) -> u64 {
        match &mut self.source {
            Source::Uniform => self.rng.random_range(0..self.size),
            Source::Sequential { next, step } => {
                let number = *next;
                *next = (number + *step) % self.size;
                number
            }
            Source::Zipf(zipf) => {
                let rank = zipf.sample(&mut self.rng) as u64 - 1;
                rank * SCATTER % self.size
            }
        }
    }

    /// True with a probability of `percent`.
    pub fn chance(&mut self, percent: u64) -> bool {
        u64::from(self.rng.random_range(0..100_u32)) < percent
    }

    /// A uniformly distributed number, whatever the distribution of keys.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.rng.random_range(0..limit)
    }

    pub fn value(&mut self, values: &ValuePool) -> Bytes {
        let at = self.rng.random_range(0..POOL_BYTES);
        let size = self.rng.random_range(values.sizes.clone());
        values.bytes.slice(at..at + size)
    }
}

/// Incompressible values. They are slices of a shared pool, so none is copied.
#[derive(Clone)]
pub struct ValuePool {
    bytes: Bytes,
    sizes: RangeInclusive<usize>,
}

impl ValuePool {
    pub fn new(sizes: RangeInclusive<usize>, seed: u64) -> ValuePool {
        let mut pool = vec![0; POOL_BYTES + sizes.end()];
        StdRng::seed_from_u64(seed).fill_bytes(&mut pool);
        ValuePool {
            bytes: pool.into(),
            sizes,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn space(key_size: usize, size: u64) -> Option<KeySpace> {
        KeySpace::new(Bytes::from_static(b"/b/"), key_size, size)
    }

    fn generator(distribution: Distribution, client: u64) -> DataGenerator {
        DataGenerator::new(distribution, 1000, 7, client, 4).unwrap()
    }

    fn numbers(distribution: Distribution, client: u64, count: usize) -> Vec<u64> {
        let mut generator = generator(distribution, client);
        (0..count).map(|_| generator.next_key_number()).collect()
    }

    #[test]
    fn keys_have_equal_length_and_sort_by_number() {
        let space = space(8, 10_000).unwrap();
        assert_eq!(space.key(17), "/b/00017");
        assert_eq!(space.key_in("events/", 17), "/b/events/00017");
        assert!(space.key(99) < space.key(100));
        assert_eq!(space.number_of(b"/b/00017"), Some(17));
        for other in ["/b/0017", "/b/10000", "/c/00017", "/b/0001x"] {
            assert_eq!(space.number_of(other.as_bytes()), None, "{other}");
        }
        assert_eq!(space.range(9_999, 1).1, "/b/10000");
    }

    #[test]
    fn keys_that_are_too_short_are_refused() {
        assert!(space(8, 99_999).is_some());
        assert!(space(8, 100_000).is_none());
        assert!(space(2, 1).is_none());
    }

    #[test]
    fn clients_share_one_pass_through_the_keys() {
        let all: BTreeSet<u64> = (0..4)
            .flat_map(|client| numbers(Distribution::Sequential, client, 250))
            .collect();
        assert_eq!(all.len(), 1000);
        assert_eq!(numbers(Distribution::Sequential, 1, 3), [1, 5, 9]);
    }

    #[test]
    fn sequence_depends_only_on_seed_and_client() {
        let zipf = Distribution::Zipf { skew: 0.99 };
        for distribution in [Distribution::Uniform, zipf] {
            assert_eq!(numbers(distribution, 1, 50), numbers(distribution, 1, 50));
            assert_ne!(numbers(distribution, 1, 50), numbers(distribution, 2, 50));
        }
    }

    #[test]
    fn zipf_has_a_few_scattered_hot_keys() {
        let mut times = vec![0; 1000];
        for number in numbers(Distribution::Zipf { skew: 0.99 }, 0, 20_000) {
            times[usize::try_from(number).unwrap()] += 1;
        }
        let second = usize::try_from(SCATTER % 1000).unwrap();
        // The hottest key has a seventh of all accesses, the second half as many.
        assert!((2000..4000).contains(&times[0]), "{}", times[0]);
        assert!((1000..2000).contains(&times[second]), "{}", times[second]);
        let mut uniform = BTreeSet::from_iter(numbers(Distribution::Uniform, 0, 20_000));
        assert_eq!(uniform.len(), 1000);
        assert_eq!(uniform.pop_last(), Some(999));
    }

    #[test]
    fn scattering_is_a_permutation() {
        for size in [1, 10, 1000, 65_536] {
            let permuted: BTreeSet<u64> = (0..size).map(|rank| rank * SCATTER % size).collect();
            assert_eq!(permuted.len() as u64, size);
        }
    }

    #[test]
    fn values_have_the_requested_length() {
        let values = ValuePool::new(300..=300, 1);
        let mut generator = generator(Distribution::Uniform, 0);
        let one = generator.value(&values);
        let other = generator.value(&values);
        assert_eq!((one.len(), other.len()), (300, 300));
        assert_ne!(one, other);
        assert!(generator.value(&ValuePool::new(0..=0, 1)).is_empty());
        let values = ValuePool::new(2..=4, 1);
        let sizes: BTreeSet<usize> = (0..100).map(|_| generator.value(&values).len()).collect();
        assert_eq!(sizes, BTreeSet::from([2, 3, 4]));
    }
}
