//! How far the log and the apply loop lag: the time for which their oldest work has waited.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// Commit indexes that are remembered. With more, the lag is far beyond every limit.
const MAX_PENDING: usize = 256;

/// Measures how long committed entries wait until they are applied here.
#[derive(Default)]
pub struct ApplyLag {
    /// Commit indexes that are not applied yet, and when each was first seen.
    pending: VecDeque<(u64, Instant)>,
}

impl ApplyLag {
    /// `committed` is the highest commit index of any member, so a member that does not receive entries lags
    /// too.
    pub fn update(&mut self, now: Instant, committed: u64, applied: u64) -> Duration {
        let is_new = self.pending.back().is_none_or(|(last, _)| *last < committed);
        if is_new && self.pending.len() < MAX_PENDING {
            self.pending.push_back((committed, now));
        }
        self.pending.retain(|(index, _)| *index > applied);
        self.pending
            .front()
            .map_or(Duration::ZERO, |(_, since)| now - *since)
    }
}

/// The peak of recent samples. A slow disk lags little just after each sync, and must not look healthy then.
#[derive(Default)]
pub struct RecentPeak {
    samples: VecDeque<(Instant, Duration)>,
}

impl RecentPeak {
    /// Adds a sample, and returns the peak within `window`, in milliseconds.
    pub fn update(&mut self, now: Instant, sample: Duration, window: Duration) -> u64 {
        self.samples.retain(|(at, _)| now - *at < window);
        self.samples.push_back((now, sample));
        let peak = self.samples.iter().map(|(_, sample)| *sample).max();
        peak.unwrap_or_default().as_millis() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn apply_lag_is_the_age_of_the_oldest_unapplied_commit() {
        let start = Instant::now();
        let mut lag = ApplyLag::default();
        assert_eq!(lag.update(start, 10, 10), Duration::ZERO);
        assert_eq!(lag.update(start + SECOND, 20, 10), Duration::ZERO);
        assert_eq!(lag.update(start + 2 * SECOND, 30, 15), SECOND);
        assert_eq!(lag.update(start + 5 * SECOND, 30, 20), 3 * SECOND);
        assert_eq!(lag.update(start + 6 * SECOND, 30, 30), Duration::ZERO);
    }

    #[test]
    fn peak_expires_with_its_window() {
        let start = Instant::now();
        let mut peak = RecentPeak::default();
        assert_eq!(peak.update(start, SECOND, 2 * SECOND), 1000);
        assert_eq!(peak.update(start + SECOND, Duration::ZERO, 2 * SECOND), 1000);
        assert_eq!(peak.update(start + 2 * SECOND, Duration::ZERO, 2 * SECOND), 0);
    }
}
