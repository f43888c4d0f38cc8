//! The history of acknowledged writes: which writes must exist, and how old a value a read may return.
//!
//! Writer `w` makes its writes one after another, numbered from 1. Each is a transaction that sets the
//! writer's counter and a key of its own, provided that the counter is lower:
//!
//! ```text
//! if counter w < 17   then   counter w = 17,  write w/17 = 17
//! ```
//!
//! A failed write may still have been applied, or may be applied later, so the check expects neither its
//! presence nor its absence. The comparison keeps a late write from setting the counter back: if a later
//! write was applied first, the late one has no effect.
//!
//! Memory is used for each unacknowledged write, not for acknowledged ones.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Debug, Default)]
pub struct WriteHistory {
    /// The number of the last write that was started.
    last: u64,
    unacknowledged: BTreeSet<u64>,
}

impl WriteHistory {
    /// Starts a write and returns its number.
    pub fn begin(&mut self) -> u64 {
        self.last += 1;
        self.unacknowledged.insert(self.last);
        self.last
    }

    pub fn acknowledge(&mut self, number: u64) {
        self.unacknowledged.remove(&number);
    }

    pub fn acknowledged(&self) -> u64 {
        self.last - self.unknown()
    }

    /// How many writes have an unknown outcome.
    pub fn unknown(&self) -> u64 {
        self.unacknowledged.len() as u64
    }

    /// Acknowledged writes that are not in `found`.
    pub fn missing(&self, found: &BTreeSet<u64>) -> Vec<u64> {
        let expected = (1..=self.last).filter(|number| !self.unacknowledged.contains(number));
        expected.filter(|number| !found.contains(number)).collect()
    }

    /// The last acknowledged write; 0 if there is none.
    pub fn highest(&self) -> u64 {
        let mut from_last = (1..=self.last).rev();
        from_last
            .find(|number| !self.unacknowledged.contains(number))
            .unwrap_or(0)
    }
}

/// For each counter, the highest value that was acknowledged or read so far. A read that starts now must not
/// return less.
#[derive(Debug)]
pub struct ReadFloors(Vec<AtomicU64>);

/// A linearizable read that returned less than was known when it started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaleRead {
    pub counter: usize,
    pub known: u64,
    pub read: u64,
}

impl ReadFloors {
    pub fn new(counters: usize) -> ReadFloors {
        ReadFloors((0..counters).map(|_| AtomicU64::new(0)).collect())
    }

    /// The least value that a read may return if it starts now.
    pub fn minimum(&self, counter: usize) -> u64 {
        self.0[counter].load(Ordering::SeqCst)
    }

    /// Records a value that was acknowledged or read.
    pub fn raise(&self, counter: usize, value: u64) {
        self.0[counter].fetch_max(value, Ordering::SeqCst);
    }

    /// Checks a read. `known` is the minimum from before it started.
    pub fn check_read(&self, counter: usize, known: u64, read: u64) -> Option<StaleRead> {
        self.raise(counter, read);
        (read < known).then_some(StaleRead { counter, known, read })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledged_writes_must_exist_and_others_may() {
        let mut history = WriteHistory::default();
        for number in 1..=5 {
            assert_eq!(history.begin(), number);
        }
        for number in [1, 2, 4] {
            history.acknowledge(number);
        }
        assert_eq!(
            (history.acknowledged(), history.unknown(), history.highest()),
            (3, 2, 4)
        );
        assert!(history.missing(&[1, 2, 4].into()).is_empty());
        assert!(history.missing(&[1, 2, 3, 4, 5].into()).is_empty());
        assert_eq!(
            history.missing(&[1, 3, 5].into()),
            [2, 4],
            "lost writes are detected"
        );
        assert!(WriteHistory::default().missing(&BTreeSet::new()).is_empty());
    }

    #[test]
    fn read_below_the_floor_at_its_start_is_stale() {
        let floors = ReadFloors::new(2);
        floors.raise(0, 7);
        let known = floors.minimum(0);
        floors.raise(0, 9);
        assert_eq!(
            floors.check_read(0, known, 7),
            None,
            "9 was acknowledged after the read had started"
        );
        let stale = StaleRead {
            counter: 0,
            known: 9,
            read: 8,
        };
        assert_eq!(floors.check_read(0, floors.minimum(0), 8), Some(stale));
        assert_eq!(
            floors.check_read(1, floors.minimum(1), 0),
            None,
            "another counter"
        );
    }

    #[test]
    fn value_that_was_read_raises_the_minimum() {
        let floors = ReadFloors::new(1);
        assert_eq!(floors.check_read(0, floors.minimum(0), 12), None);
        assert!(floors.check_read(0, floors.minimum(0), 11).is_some());
    }
}
