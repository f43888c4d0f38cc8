//! Key sets represented as merged intervals. They hold the keys that a role allows, and the keys that
//! a transaction deletes.
//!
//! ```text
//! granted     [a, c)   [c, f)   [x, ∞)        merged   [a, f)   [x, ∞)
//! requested   [b, d) is within [a, f): allowed      [e, g) is not: denied, though part of it is granted
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::storage::keys;

/// A half-open interval of keys. An interval without an end includes all keys from its start onwards.
pub type Interval = (Bytes, Option<Bytes>);

/// Converts `key` and `range_end` to an interval, following etcd's conventions. An inverted range is treated
/// as the single key `key`.
pub fn interval(key: &Bytes, range_end: &Bytes) -> Interval {
    match &range_end[..] {
        [0] => (key.clone(), None),
        end if end > &key[..] => (key.clone(), Some(range_end.clone())),
        _ => (key.clone(), Some(keys::after(key))),
    }
}

/// Disjoint intervals, stored as a map from start to end. Overlapping and adjacent intervals are merged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Intervals(BTreeMap<Bytes, Option<Bytes>>);

impl Intervals {
    pub fn insert(&mut self, (mut start, mut end): Interval) {
        if let Some((from, until)) = self.last_starting_at(&start)
            && until.as_ref().is_none_or(|until| *until >= start)
        {
            start = from.clone();
        }
        while let Some(from) = self.first_touching(&start, end.as_ref()) {
            end = later(end, self.0.remove(&from).flatten());
        }
        self.0.insert(start, end);
    }

    pub fn merge(&mut self, mut other: Intervals) {
        // Merge the smaller set into the larger, or nested sets would move their intervals again at each
        // level.
        if other.0.len() > self.0.len() {
            std::mem::swap(self, &mut other);
        }
        other.0.into_iter().for_each(|interval| self.insert(interval));
    }

    /// The parts of an interval that are in the set, in order.
    pub fn within(&self, (start, end): &Interval) -> Vec<Interval> {
        let clipped = self
            .0
            .iter()
            .map(|(from, until)| (from.max(start).clone(), until.iter().chain(end).min().cloned()));
        clipped
            .filter(|(from, until)| until.as_ref().is_none_or(|until| from < until))
            .collect()
    }

    pub fn contains(&self, key: &Bytes) -> bool {
        self.end_of_interval_with(key).is_some()
    }

    /// The end of the interval that contains `key`, if any does.
    pub fn end_of_interval_with(&self, key: &Bytes) -> Option<&Option<Bytes>> {
        let (_, until) = self.last_starting_at(key)?;
        until.as_ref().is_none_or(|until| key < until).then_some(until)
    }

    /// The last interval that starts at or before `key`.
    fn last_starting_at(&self, key: &Bytes) -> Option<(&Bytes, &Option<Bytes>)> {
        self.0.range::<Bytes, _>(..=key).next_back()
    }

    /// Returns the start of the first interval that starts in `start..=end`, and therefore overlaps or is
    /// adjacent to that range.
    fn first_touching(&self, start: &Bytes, end: Option<&Bytes>) -> Option<Bytes> {
        let (from, _) = self.0.range::<Bytes, _>(start..).next()?;
        end.is_none_or(|end| from <= end).then(|| from.clone())
    }
}

impl FromIterator<Interval> for Intervals {
    fn from_iter<I: IntoIterator<Item = Interval>>(intervals: I) -> Self {
        let mut all = Intervals::default();
        intervals.into_iter().for_each(|interval| all.insert(interval));
        all
    }
}

fn later(one: Option<Bytes>, other: Option<Bytes>) -> Option<Bytes> {
    one.zip(other).map(|(one, other)| one.max(other))
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn of(key: &'static str, range_end: &'static str) -> Interval {
        interval(
            &Bytes::from_static(key.as_bytes()),
            &Bytes::from_static(range_end.as_bytes()),
        )
    }

    impl Intervals {
        fn covers(&self, interval: &Interval) -> bool {
            self.within(interval) == std::slice::from_ref(interval)
        }
    }

    fn union<const N: usize>(intervals: [Interval; N]) -> Intervals {
        intervals.into_iter().collect()
    }

    #[test]
    fn overlapping_intervals_are_merged() {
        let set = union([of("c", "f"), of("a", "c"), of("x", "\0")]);
        assert_eq!(set, Intervals(BTreeMap::from([of("a", "f"), of("x", "\0")])));
        for (asked, allowed) in [
            (of("b", "d"), true),
            (of("a", "f"), true),
            (of("e", ""), true),
            (of("e", "g"), false),
            (of("f", ""), false),
            (of("A", "b"), false),
            (of("y", ""), true),
            (of("y", "\0"), true),
            (of("a", "\0"), false),
        ] {
            assert_eq!(set.covers(&asked), allowed, "{asked:?}");
        }
    }

    #[test]
    fn single_keys_are_not_merged() {
        let set = union([of("a", ""), of("b", "")]);
        assert!(set.covers(&of("a", "")) && set.covers(&of("b", "")));
        assert!(!set.covers(&of("a", "c")), "there are keys between a and b");
        assert!(union([of("a", ""), of("a\0", "b")]).covers(&of("a", "b")));
    }

    #[test]
    fn open_end_contains_later_intervals() {
        let set = union([of("a", "\0"), of("b", "c"), of("d", "")]);
        assert_eq!(set, Intervals(BTreeMap::from([of("a", "\0")])));
        assert!(!Intervals::default().covers(&of("a", "")));
    }

    /// Compares random sets with a model that has one bit per key.
    #[test]
    fn random_sets_match_a_bitmap() {
        let keys: Vec<Bytes> = (b'a'..=b'h').map(|key| Bytes::copy_from_slice(&[key])).collect();
        let mut random = StdRng::seed_from_u64(5);
        for _ in 0..2_000 {
            let mut whole = Intervals::default();
            let mut other = Intervals::default();
            let mut model = [false; 8];
            for _ in 0..random.random_range(1..8) {
                let from = random.random_range(0..8);
                let to = random.random_range(0..9);
                let end = keys.get(to).cloned().unwrap_or_else(|| Bytes::from_static(b"\0"));
                let target = if random.random() { &mut whole } else { &mut other };
                target.insert(interval(&keys[from], &end));
                model[from..to.max(from + 1)].fill(true);
            }
            whole.merge(other);
            let found: Vec<bool> = keys.iter().map(|key| whole.contains(key)).collect();
            assert_eq!(found, model, "{whole:?}");
        }
    }

    #[test]
    fn inverted_range_is_treated_as_a_single_key() {
        assert_eq!(of("b", "a"), of("b", ""));
    }
}
