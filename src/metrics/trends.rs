//! What a member's recent samples show: how fast the store grows, and how slow its fsyncs are. This module has no I/O
//! and no clock.
//!
//! A single import is not growth, and neither is the rise between two compactions that undo it. So the store counts
//! as growing in a period only if it grew in each third of that period, and at the rate of the slowest third. A short
//! period shows a runaway writer quickly, and a long one shows a job that writes every few minutes.

use std::collections::VecDeque;

use pontoon_proto::status::member::Growth;

use super::activity::INTERVAL;

/// In intervals, shortest first: 15 s, a minute, ten minutes and an hour.
const PERIODS: [usize; 4] = [3, 12, 120, 720];
/// Five minutes, as in the alert rule.
const SYNC_INTERVALS: usize = 60;
/// An idle member has so few fsyncs that a single slow one would be its 99th percentile.
const IGNORED_SLOWEST_SYNCS: u64 = 2;

#[derive(Debug, Clone, Copy)]
pub struct Size {
    pub bytes: u64,
    pub revision: i64,
}

#[derive(Debug, Default)]
pub struct Trends {
    /// One for each interval, newest first.
    sizes: VecDeque<Size>,
    /// The cumulative histogram of all fsyncs, likewise.
    syncs: VecDeque<Vec<(f64, u64)>>,
    /// The open file descriptors and their limit, as of the last sample.
    pub open_files: Option<(u64, u64)>,
}

impl Trends {
    pub fn record(&mut self, size: Size, syncs: Vec<(f64, u64)>) {
        self.sizes.push_front(size);
        self.sizes.truncate(PERIODS[PERIODS.len() - 1] + 1);
        self.syncs.push_front(syncs);
        self.syncs.truncate(SYNC_INTERVALS + 1);
    }

    /// The growth in the longest period that has at least half of the highest rate.
    pub fn growth(&self) -> Option<Growth> {
        let all = Vec::from_iter(PERIODS.iter().filter_map(|period| self.growth_in(*period)));
        let highest = all.iter().map(|growth| growth.bytes_per_hour).max()?;
        all.into_iter()
            .rfind(|growth| growth.bytes_per_hour >= highest / 2)
    }

    fn growth_in(&self, intervals: usize) -> Option<Growth> {
        let third = intervals.min(self.sizes.len().checked_sub(1)?) / 3;
        let bytes = |thirds: usize| self.sizes[thirds * third].bytes;
        let least = (0..3).map(|at| bytes(at).saturating_sub(bytes(at + 1))).min()?;
        let third_s = third as u64 * INTERVAL.as_secs();
        (least > 0).then(|| Growth {
            bytes_per_hour: least * 3600 / third_s,
            period_s: 3 * third_s,
            after_revision: self.sizes[3 * third].revision,
        })
    }

    /// The upper bound of the bucket that has the 99th percentile. `now` is the current cumulative histogram.
    pub fn fsync_p99_ms(&self, now: &[(f64, u64)]) -> Option<u64> {
        // Until the oldest sample is five minutes old, all fsyncs since the start count.
        let before = self.syncs.get(SYNC_INTERVALS);
        let recent = |at: usize| now[at].1 - before.map_or(0, |before| before[at].1);
        let all = recent(now.len() - 1);
        let rank = (all * 99)
            .div_ceil(100)
            .min(all.saturating_sub(IGNORED_SLOWEST_SYNCS));
        let at = (0..now.len()).find(|at| rank > 0 && recent(*at) >= rank)?;
        // The last bucket has no bound.
        Some((now[at].0.min(2.0 * now[now.len() - 2].0) * 1e3).round() as u64)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::metrics::Histogram;

    /// The rate per interval and the period in intervals, after `count` intervals.
    fn growth(count: u64, bytes_at: impl Fn(u64) -> u64) -> Option<(u64, u64)> {
        let mut trends = Trends::default();
        for at in 0..=count {
            let size = Size {
                bytes: bytes_at(at),
                revision: at as i64,
            };
            trends.record(size, Vec::new());
        }
        let growth = trends.growth()?;
        let period = growth.period_s / INTERVAL.as_secs();
        assert_eq!(growth.after_revision as u64, count - period);
        Some((growth.bytes_per_hour / 720, period))
    }

    #[test]
    fn only_sustained_growth_is_reported() {
        assert_eq!(Trends::default().growth(), None);
        assert_eq!(growth(2, |at| 100 * at), None);
        assert_eq!(growth(3, |at| 100 * at), Some((100, 3)));
        assert_eq!(growth(2000, |at| 100 * at), Some((100, 720)));
        assert_eq!(growth(2000, |at| 10_000 - at), None);
        // A writer that began 20 s ago, and a job that runs every five minutes.
        assert_eq!(
            growth(2000, |at| at + 900 * at.saturating_sub(1996)),
            Some((901, 3))
        );
        assert_eq!(growth(2000, |at| at / 60 * 6000), Some((100, 720)));
        for ago in 0..800 {
            let import = |at| if at >= 2000 - ago { 1 << 30 } else { 0 };
            assert_eq!(growth(2000, import), None, "{ago}");
        }
    }

    #[test]
    fn slow_fsyncs_count_for_five_minutes_unless_they_are_isolated() {
        let (mut trends, syncs) = (Trends::default(), Histogram::new(1000, 14));
        let observe = |count, ms| (0..count).for_each(|_| syncs.observe(Duration::from_millis(ms)));
        observe(10, 1);
        observe(2, 400);
        assert_eq!(trends.fsync_p99_ms(&syncs.cumulative()), Some(1));
        observe(1, 400);
        for _ in 0..=SYNC_INTERVALS {
            assert_eq!(trends.fsync_p99_ms(&syncs.cumulative()), Some(512));
            trends.record(
                Size {
                    bytes: 0,
                    revision: 1,
                },
                syncs.cumulative(),
            );
        }
        assert_eq!(trends.fsync_p99_ms(&syncs.cumulative()), None);
    }
}
