//! Benchmark statistics in constant memory: operation counts by outcome, and latencies.
//!
//! Two rules define what belongs to the measured interval. An operation is **counted** if it ended within the
//! interval, so that throughput and the servers' CPU time refer to the same span. Its **latency** is recorded
//! if it started (or was due) within the interval, even if it ends later, so that slow operations at the end
//! are not lost.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use tonic::Code;

use super::schedule::Interval;

/// The histogram's range in nanoseconds, from a microsecond to ten minutes, with a precision of three digits.
const LOWEST_NS: u64 = 1_000;
const HIGHEST_NS: u64 = 600_000_000_000;
const DIGITS: u8 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// The server responded, but a key was missing or the comparison failed.
    Missed,
    /// The operation failed, or its outcome is unknown.
    Failed(Code),
}

/// Statistics of one worker, or the sum of all.
#[derive(Clone)]
pub struct LoadStats {
    latencies: Histogram<u64>,
    /// Operations that got a response, including missed ones.
    pub completed: u64,
    pub missed: u64,
    /// Failed operations by gRPC code.
    pub errors: BTreeMap<String, u64>,
}

impl Default for LoadStats {
    fn default() -> LoadStats {
        LoadStats {
            latencies: Histogram::new_with_bounds(LOWEST_NS, HIGHEST_NS, DIGITS)
                .expect("the bounds are valid"),
            completed: 0,
            missed: 0,
            errors: BTreeMap::new(),
        }
    }
}

impl LoadStats {
    pub fn record(&mut self, interval: &Interval, started: Instant, ended: Instant, outcome: Outcome) {
        let started_inside = started >= interval.from;
        let ended_inside = match interval.until {
            Some(until) => ended >= interval.from && ended <= until,
            None => started_inside,
        };
        match outcome {
            Outcome::Failed(code) if started_inside => {
                *self.errors.entry(format!("{code:?}")).or_default() += 1;
            }
            Outcome::Failed(_) => {}
            outcome => {
                self.completed += u64::from(ended_inside);
                self.missed += u64::from(ended_inside && outcome == Outcome::Missed);
                if started_inside {
                    let took = ended.saturating_duration_since(started).as_nanos();
                    self.latencies
                        .saturating_record(u64::try_from(took).unwrap_or(u64::MAX));
                }
            }
        }
    }

    pub fn add(&mut self, other: &LoadStats) {
        self.latencies
            .add(&other.latencies)
            .expect("all histograms have the same bounds");
        self.completed += other.completed;
        self.missed += other.missed;
        for (code, count) in &other.errors {
            *self.errors.entry(code.clone()).or_default() += count;
        }
    }

    /// Returns the statistics and resets them.
    pub fn take(&mut self) -> LoadStats {
        let taken = self.clone();
        self.latencies.reset();
        (self.completed, self.missed) = (0, 0);
        self.errors.clear();
        taken
    }

    pub fn failed(&self) -> u64 {
        self.errors.values().sum()
    }

    /// The number of recorded latencies.
    pub fn recorded(&self) -> u64 {
        self.latencies.len()
    }

    pub fn percentile_ms(&self, percent: f64) -> f64 {
        self.latencies.value_at_percentile(percent) as f64 / 1e6
    }

    pub fn mean_ms(&self) -> f64 {
        self.latencies.mean() / 1e6
    }

    pub fn stddev_ms(&self) -> f64 {
        self.latencies.stdev() / 1e6
    }

    pub fn max_ms(&self) -> f64 {
        self.latencies.max() as f64 / 1e6
    }
}

pub fn per_second(count: u64, time: Duration) -> f64 {
    count as f64 / time.as_secs_f64().max(f64::MIN_POSITIVE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn near(value: f64, expected: f64) -> bool {
        (value / expected - 1.0).abs() < 0.002
    }

    #[test]
    fn statistics_of_threads_add_up() {
        let from = Instant::now();
        let interval = Interval { from, until: None };
        let mut one = LoadStats::default();
        let mut other = LoadStats::default();
        for ms in 1..=100 {
            let part = if ms % 2 == 0 { &mut one } else { &mut other };
            part.record(&interval, from, from + ms * MS, Outcome::Done);
        }
        other.record(&interval, from, from + MS, Outcome::Failed(Code::Unavailable));
        other.record(&interval, from, from + MS, Outcome::Missed);
        one.add(&other);
        assert_eq!((one.completed, one.missed, one.failed()), (101, 1, 1));
        assert_eq!(one.errors["Unavailable"], 1);
        assert!(near(one.percentile_ms(50.0), 50.0), "{}", one.percentile_ms(50.0));
        assert!(near(one.percentile_ms(99.0), 99.0));
        assert!(near(one.max_ms(), 100.0));
    }

    #[test]
    fn taking_resets_the_statistics() {
        let from = Instant::now();
        let interval = Interval { from, until: None };
        let mut stats = LoadStats::default();
        stats.record(&interval, from, from + MS, Outcome::Done);
        assert_eq!(stats.take().recorded(), 1);
        assert_eq!((stats.recorded(), stats.completed), (0, 0));
    }

    #[test]
    fn operations_are_counted_by_their_end_and_timed_by_their_start() {
        let from = Instant::now() + 100 * MS;
        let until = Some(from + 100 * MS);
        let interval = Interval { from, until };
        let mut stats = LoadStats::default();
        let mut record = |started: Instant, ended: Instant| {
            stats.record(&interval, started, ended, Outcome::Done);
            (stats.completed, stats.recorded())
        };
        assert_eq!(record(from - 9 * MS, from - MS), (0, 0));
        assert_eq!(record(from - MS, from + MS), (1, 0));
        assert_eq!(record(from, from + MS), (2, 1));
        assert_eq!(record(from + 99 * MS, from + 102 * MS), (2, 2));
    }

    #[test]
    fn latency_above_the_range_is_clamped() {
        let from = Instant::now();
        let interval = Interval { from, until: None };
        let mut stats = LoadStats::default();
        stats.record(&interval, from, from + 3_600_000 * MS, Outcome::Done);
        assert!(near(stats.max_ms(), 600_000.0), "{}", stats.max_ms());
    }
}
