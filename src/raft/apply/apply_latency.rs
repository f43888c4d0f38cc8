//! Measures how long batches of entries take to apply, and logs slow batches, as etcd does.
//!
//! The latency of a batch is that of its last entry, from arrival to response. It includes reading entries
//! back from the log.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::metrics::Metrics;

/// etcd's limit for a slow request.
const SLOW: Duration = Duration::from_millis(100);
/// Slow batches are logged at most this often.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Counts batches, and logs slow ones.
pub struct ApplyLatencyMonitor {
    metrics: Arc<Metrics>,
    last_logged: Option<Instant>,
    /// Slow batches since the last log line.
    unlogged: u64,
}

impl ApplyLatencyMonitor {
    /// Creates a monitor that records into `metrics.applies`.
    pub fn new(metrics: Arc<Metrics>) -> Self {
        ApplyLatencyMonitor {
            metrics,
            last_logged: None,
            unlogged: 0,
        }
    }

    /// Records a batch of `entries` entries that ends at `index` and ran from `began` to `now`. Returns
    /// whether it was logged.
    pub fn applied(&mut self, began: Instant, now: Instant, entries: usize, index: u64) -> bool {
        let took = now.saturating_duration_since(began);
        self.metrics.applies.observe(took);
        if took <= SLOW {
            return false;
        }
        self.metrics.applies_slow.increment();
        if self
            .last_logged
            .is_some_and(|last_logged| now < last_logged + LOG_INTERVAL)
        {
            self.unlogged += 1;
            return false;
        }
        tracing::warn!(
            ?took,
            expected = ?SLOW,
            entries,
            index,
            suppressed = self.unlogged,
            "apply request took too long"
        );
        (self.last_logged, self.unlogged) = (Some(now), 0);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_batches_are_counted_and_logged_once_per_second() {
        let metrics = Arc::new(Metrics::default());
        let mut monitor = ApplyLatencyMonitor::new(metrics.clone());
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut batch = |began, ended| monitor.applied(at(began), at(ended), 3, 7);
        assert!(!batch(0, 100), "at the limit");
        assert!(batch(100, 300));
        assert!(!batch(300, 500));
        assert!(!batch(500, 1299));
        assert!(batch(1100, 1300));
        assert_eq!(metrics.applies_slow.get(), 4);
        assert_eq!(
            metrics.applies.cumulative().last().map(|(_, count)| *count),
            Some(5)
        );
    }
}
