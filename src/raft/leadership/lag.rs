//! How long the log, the apply loop and commits wait.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use super::Local;
use crate::raft::Timing;

/// Commit indexes that are remembered. With more, the lag is far beyond every limit.
const MAX_PENDING: usize = 256;

#[derive(Default)]
pub struct Lags {
    /// How long the oldest committed entry has waited to be applied.
    pub apply: Duration,
    /// On the leader: how long the oldest uncommitted entry has waited, since replication last advanced.
    /// Time in a queue or on a link that moves does not count, so that load does not look like a fault.
    pub commit: Duration,
    /// Since when writes have waited for this member's disk, without progress.
    pub blocked_since: Option<Instant>,
    pub log_peak: RecentPeak,
    pub apply_peak: RecentPeak,
    /// Commit indexes that are not applied yet, and when each was first seen.
    unapplied: VecDeque<(u64, Instant)>,
    /// The applied index, and since when later committed entries have waited.
    stalled: Option<(u64, Instant)>,
    /// The index that a quorum has, and since when later entries have waited.
    uncommitted: Option<(u64, Instant)>,
    /// The allowance when that wait began. The move that ends the wait must not extend it.
    allowance: Duration,
}

impl Lags {
    /// `committed` is the highest commit index of any member, so a member that does not receive entries lags
    /// too. `advanced_at` is the latest [progress](super::progress) of the uncommitted entries, which counts for
    /// at most `allowance`.
    pub fn update(
        &mut self,
        now: Instant,
        timing: Timing,
        local: &Local,
        committed: u64,
        advanced_at: Option<Instant>,
        allowance: Duration,
    ) {
        let is_new = self.unapplied.back().is_none_or(|(last, _)| *last < committed);
        if is_new && self.unapplied.len() < MAX_PENDING {
            self.unapplied.push_back((committed, now));
        }
        self.unapplied.retain(|(index, _)| *index > local.applied);
        let oldest = self.unapplied.front();
        self.apply = oldest.map_or(Duration::ZERO, |(_, since)| now - *since);

        let last = local.last_log_id.map_or(0, |log_id| log_id.index);
        let uncommitted = local.replicated.filter(|index| *index < last);
        let before = self.uncommitted;
        self.uncommitted = uncommitted.map(|index| waiting_since(before, index, now));
        if self.uncommitted != before {
            self.allowance = allowance;
        }
        self.commit = self.uncommitted.map_or(Duration::ZERO, |(_, since)| {
            now - advanced_at.map_or(since, |at| at.clamp(since, since + self.allowance))
        });

        // The leader responds to a write when it has applied it. If the log is stalled too, the disk is the
        // cause, and not a large transaction.
        self.stalled =
            (local.applied < local.committed).then(|| waiting_since(self.stalled, local.applied, now));
        let stalled = self.stalled.filter(|(_, at)| local.log_lag > (now - *at) / 2);
        self.blocked_since = stalled.map(|(_, at)| at).or(local.log_blocked_since);

        self.log_peak.update(now, local.log_lag, timing.patience());
        self.apply_peak.update(now, self.apply, timing.patience());
    }
}

/// Continues the `known` wait while its index has not moved, and otherwise starts a new one.
fn waiting_since(known: Option<(u64, Instant)>, index: u64, now: Instant) -> (u64, Instant) {
    known
        .filter(|(before, _)| *before == index)
        .unwrap_or((index, now))
}

/// The peak of recent samples. A slow disk lags little just after each sync, and must not look healthy then.
#[derive(Default)]
pub struct RecentPeak {
    /// In descending order, so the first is the peak.
    samples: VecDeque<(Instant, Duration)>,
}

impl RecentPeak {
    fn update(&mut self, now: Instant, sample: Duration, window: Duration) {
        self.samples.retain(|(at, it)| now - *at < window && *it > sample);
        self.samples.push_back((now, sample));
    }

    pub fn millis(&self) -> u64 {
        self.samples.front().map_or(0, |(_, it)| it.as_millis() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::tests::TIMING;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn apply_lag_is_the_age_of_the_oldest_unapplied_commit() {
        let start = Instant::now();
        let mut lags = Lags::default();
        for (second, committed, applied, lag) in [
            (0, 10, 10, 0),
            (1, 20, 10, 0),
            (2, 30, 15, 1),
            (5, 30, 20, 3),
            (6, 30, 30, 0),
        ] {
            let local = Local {
                applied,
                ..Local::default()
            };
            lags.update(start + second * SECOND, TIMING, &local, committed, None, SECOND);
            assert_eq!(lags.apply, lag * SECOND, "after {second} s");
        }
    }

    #[test]
    fn peak_expires_with_its_window() {
        let start = Instant::now();
        let mut peak = RecentPeak::default();
        for (second, sample_ms, peak_ms) in [(0, 900, 900), (1, 500, 900), (2, 0, 500), (3, 0, 0)] {
            peak.update(
                start + second * SECOND,
                Duration::from_millis(sample_ms),
                2 * SECOND,
            );
            assert_eq!(peak.millis(), peak_ms);
        }
    }
}
