//! Measures how long batches of entries take to apply, and logs slow batches, as etcd does.
//!
//! The latency of a batch is that of its last entry, from arrival to response. It has three phases: waiting
//! for the apply thread (`queue`), running the commands (`execute`), and making the result visible to
//! readers, watchers and proposers (`publish`).

use tokio::time::Instant;

use crate::metrics::Metrics;
use crate::traces::Breakdown;

/// The boundaries of a batch's phases.
pub struct BatchTimes {
    pub arrived_at: Instant,
    pub started_at: Instant,
    pub executed_at: Instant,
    pub published_at: Instant,
}

impl BatchTimes {
    /// Records a batch of `entries` entries that ends at `index`. Returns whether it was logged.
    pub fn record(&self, metrics: &Metrics, entries: usize, index: u64) -> bool {
        let took = self.published_at - self.arrived_at;
        metrics.applies.observe(took);
        let slow_log = &metrics.traces.slow_applies;
        let expected = slow_log.threshold();
        if took <= expected {
            return false;
        }
        metrics.applies_slow.increment();
        let Some(suppressed) = slow_log.admit(self.published_at) else {
            return false;
        };
        let phases = [
            ("queue", self.started_at - self.arrived_at),
            ("execute", self.executed_at - self.started_at),
            ("publish", self.published_at - self.executed_at),
        ];
        let phases = Breakdown(&phases);
        tracing::warn!(
            ?took,
            ?expected,
            phase = phases.slowest(),
            %phases,
            entries,
            index,
            suppressed,
            "apply request took too long"
        );
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn slow_batches_are_counted_and_logged_once_per_second() {
        let metrics = Metrics::default();
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let batch = |began, ended| {
            let times = BatchTimes {
                arrived_at: at(began),
                started_at: at(began),
                executed_at: at(ended),
                published_at: at(ended),
            };
            times.record(&metrics, 3, 7)
        };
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
