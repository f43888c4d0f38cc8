//! A workload that imitates Kubernetes API servers.
//!
//! ```text
//!   /bench/0000…17          an object of 2 to 8 KiB: updated by compare-and-swap, and listed in pages
//!   /bench/events/0000…17   an Event: a small value with a lease
//! ```
//!
//! Each watcher stands for one API server's watch cache: it watches the whole prefix with `prev_kv`.
//! `FanOut` counts the watch events and limits how far the writers run ahead, so the throughput includes
//! the delivery of events. Kubernetes compacts every five minutes, to the revision that it read five minutes
//! earlier. This workload does the same at a shorter interval, so that a short run includes compactions.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;

use super::keys::ValuePool;
use super::plan::{KubernetesSettings, Plan};
use super::stats::LoadStats;

/// The writers wait while this many writes are not delivered to all watchers.
pub const MAX_PENDING_WRITES: u32 = 1024;

/// The state that all clients share.
pub struct Kubernetes {
    pub(super) settings: KubernetesSettings,
    pub(super) event_values: ValuePool,
    /// The start of the current compaction interval; `None` before the first operation.
    interval_start: Mutex<Option<Instant>>,
    /// The store's revision at `interval_start`; 0 in the first interval.
    pub(super) interval_revision: AtomicI64,
    pub(super) compactions: AtomicU64,
    pub(super) lists: Mutex<LoadStats>,
    pub watch_events: Arc<Mutex<LoadStats>>,
}

/// The results that only this workload has.
pub struct Results {
    pub lists: LoadStats,
    pub watch_events: LoadStats,
    /// Includes the warm-up.
    pub compactions: u64,
}

impl Kubernetes {
    pub fn new(settings: KubernetesSettings, plan: &Plan) -> Kubernetes {
        Kubernetes {
            settings,
            event_values: ValuePool::new(plan.value_size..=plan.value_size, plan.seed),
            interval_start: Mutex::default(),
            interval_revision: AtomicI64::new(0),
            compactions: AtomicU64::new(0),
            lists: Mutex::default(),
            watch_events: Arc::default(),
        }
    }

    pub fn take_results(&self) -> Results {
        Results {
            lists: self.lists.lock().take(),
            watch_events: self.watch_events.lock().take(),
            compactions: self.compactions.load(Ordering::Relaxed),
        }
    }

    /// Returns true for the first operation after the end of each compaction interval.
    pub(super) fn claim_compaction(&self, now: Instant) -> bool {
        let every = self.settings.compact_every;
        let mut start = self.interval_start.lock();
        let start = start.get_or_insert(now);
        let is_due = !every.is_zero() && now.saturating_duration_since(*start) >= every;
        if is_due {
            *start = now;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::plan::{Workload, plan};
    use super::*;

    /// The seconds at which a compaction starts, given one operation per second.
    fn compaction_times(line: &str) -> Vec<u64> {
        let plan = plan(line).unwrap();
        let Workload::Kubernetes(settings) = plan.workload else {
            panic!("not the Kubernetes workload: {line}");
        };
        let kubernetes = Kubernetes::new(settings, &plan);
        let start = Instant::now();
        (0..10)
            .filter(|second| kubernetes.claim_compaction(start + Duration::from_secs(*second)))
            .collect()
    }

    #[test]
    fn one_operation_per_interval_compacts() {
        assert_eq!(compaction_times("kubernetes --compact-every 4s"), [4, 8]);
    }

    #[test]
    fn zero_interval_disables_compaction() {
        assert!(compaction_times("kubernetes --compact-every 0s").is_empty());
    }
}
