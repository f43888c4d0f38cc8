//! The progress of the divergence check.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// A repair takes seconds, which a scrape would miss, so it is reported for this long.
const REPORTED_FOR: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub struct Agreement {
    checked_index: AtomicU64,
    repaired_at: OnceLock<Instant>,
}

impl Agreement {
    pub fn set_checked_index(&self, index: u64) {
        self.checked_index.store(index, Ordering::Relaxed);
    }

    /// The last index at which a majority of the voters had this member's digest.
    pub fn checked_index(&self) -> u64 {
        self.checked_index.load(Ordering::Relaxed)
    }

    /// Records that this run began with the repair of a divergence.
    pub fn record_repair(&self) {
        self.repaired_at.get_or_init(Instant::now);
    }

    pub fn was_recently_repaired(&self) -> bool {
        self.repaired_at
            .get()
            .is_some_and(|at| at.elapsed() < REPORTED_FOR)
    }
}
