//! Counters and histograms, implemented as atomics with relaxed ordering.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A monotonically increasing counter.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds one.
    pub fn increment(&self) {
        self.add(1);
    }

    /// Adds `more`.
    pub fn add(&self, more: u64) {
        self.0.fetch_add(more, Relaxed);
    }

    /// The current value.
    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// A distribution of durations, in buckets whose upper bounds double.
#[derive(Debug)]
pub struct Histogram {
    /// The first bound, in microseconds.
    first: u64,
    /// One bucket for each bound, plus one for longer durations.
    buckets: Box<[AtomicU64]>,
    nanoseconds: AtomicU64,
}

impl Histogram {
    /// Creates a histogram with `bounds` upper bounds, which start at `first_us` microseconds and double.
    pub fn new(first_us: u64, bounds: usize) -> Self {
        Histogram {
            first: first_us,
            buckets: (0..=bounds).map(|_| AtomicU64::new(0)).collect(),
            nanoseconds: AtomicU64::new(0),
        }
    }

    /// Records a duration.
    pub fn observe(&self, took: Duration) {
        let last = self.buckets.len() - 1;
        let mut at = 0;
        let mut bound = u128::from(self.first) * 1000;
        while at < last && took.as_nanos() > bound {
            at += 1;
            bound *= 2;
        }
        self.buckets[at].fetch_add(1, Relaxed);
        let nanoseconds = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.nanoseconds.fetch_add(nanoseconds, Relaxed);
    }

    /// Returns each upper bound, in seconds, with its cumulative count. The last bound is infinite.
    pub fn cumulative(&self) -> Vec<(f64, u64)> {
        let mut seen = 0;
        let last = self.buckets.len() - 1;
        let bound = |at: usize| {
            if at == last {
                f64::INFINITY
            } else {
                (self.first << at) as f64 / 1e6
            }
        };
        let upto = self.buckets.iter().enumerate().map(|(at, bucket)| {
            seen += bucket.load(Relaxed);
            (bound(at), seen)
        });
        upto.collect()
    }

    /// The sum of all durations, in seconds.
    pub fn sum(&self) -> f64 {
        self.nanoseconds.load(Relaxed) as f64 / 1e9
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_bounds_are_inclusive() {
        let histogram = Histogram::new(1000, 3);
        for micros in [10, 1000, 1001, 4000, 4001, 9_000_000] {
            histogram.observe(Duration::from_micros(micros));
        }
        let expected = [(0.001, 2), (0.002, 3), (0.004, 4), (f64::INFINITY, 6)];
        assert_eq!(histogram.cumulative(), expected);
        assert!((histogram.sum() - 9.010_012).abs() < 1e-9, "{}", histogram.sum());
    }
}
