//! Limits how often a recurring event is logged.

use std::time::Duration;

use tokio::time::Instant;

/// Allows one line in `SECONDS`, starting with the first, and counts the lines that it suppresses.
#[derive(Debug, Default)]
pub struct LogLimit<const SECONDS: u64> {
    logged_at: Option<Instant>,
    suppressed: u64,
}

impl<const SECONDS: u64> LogLimit<SECONDS> {
    /// Records an event. If it is to be logged, returns the number of lines that were suppressed since the
    /// previous one.
    pub fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.is_suppressing(now) {
            self.suppressed += 1;
            return None;
        }
        self.logged_at = Some(now);
        Some(std::mem::take(&mut self.suppressed))
    }

    /// Records an event that happens now, and returns whether to log it.
    pub fn allow(&mut self) -> bool {
        self.admit(Instant::now()).is_some()
    }

    pub fn is_suppressing(&self, now: Instant) -> bool {
        self.logged_at
            .is_some_and(|at| now < at + Duration::from_secs(SECONDS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_per_interval_reports_suppressed_lines() {
        let mut limit = LogLimit::<1>::default();
        let start = Instant::now();
        let admitted = [0, 1, 999, 1000, 1500, 5000, 6000]
            .map(|millis| limit.admit(start + Duration::from_millis(millis)));
        assert_eq!(admitted, [Some(0), None, None, Some(2), None, Some(1), Some(0)]);
    }
}
