//! Decides which slow operations are logged, and formats their phases.
//!
//! When a disk or the network stalls, thousands of requests are slow for the same reason. One line a second
//! shows that reason, and the number of suppressed lines shows its extent.

use std::fmt;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::tasks::log_limit::LogLimit;

/// The threshold and the rate limit of one kind of warning.
#[derive(Debug)]
pub struct SlowLog {
    threshold: Duration,
    /// Locked only for slow operations.
    limit: Mutex<LogLimit<1>>,
}

impl SlowLog {
    pub fn new(threshold: Duration) -> Self {
        SlowLog {
            threshold,
            limit: Mutex::default(),
        }
    }

    /// An operation is slow if it takes longer than this.
    pub fn threshold(&self) -> Duration {
        self.threshold
    }

    /// Counts a slow operation that ended at `now`. If it is to be logged, returns the number of lines that
    /// were suppressed since the previous one.
    pub fn admit(&self, now: Instant) -> Option<u64> {
        self.limit.lock().admit(now)
    }
}

/// The named phases of an operation, with their durations. Displays those that are not zero.
pub struct Breakdown<'a>(pub &'a [(&'static str, Duration)]);

impl Breakdown<'_> {
    /// The name of the longest phase.
    pub fn slowest(&self) -> &'static str {
        let slowest = self.0.iter().max_by_key(|(_, took)| *took);
        slowest.map_or("", |(name, _)| name)
    }
}

impl fmt::Display for Breakdown<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for (name, took) in self.0.iter().filter(|(_, took)| !took.is_zero()) {
            write!(f, "{separator}{name}:{took:.1?}")?;
            separator = ",";
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn breakdown_names_slowest_phase_and_omits_empty_ones() {
        let phases = [
            ("auth", Duration::ZERO),
            ("commit", Duration::from_micros(412_340)),
            ("apply", Duration::from_micros(80)),
        ];
        assert_eq!(Breakdown(&phases).slowest(), "commit");
        assert_eq!(Breakdown(&phases).to_string(), "commit:412.3ms,apply:80.0µs");
    }
}
