//! Rate-limits warnings that a client can trigger on every connection.

use std::collections::HashMap;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::tasks::log_limit::LogLimit;

/// The minimum interval between two warnings of the same kind.
const INTERVAL_SECONDS: u64 = 60;
/// The maximum number of kinds of warnings per interval. Further kinds are not logged.
const MAX_KINDS: usize = 8;

/// A separate limit for each kind of warning.
#[derive(Default)]
pub struct Warnings(Mutex<HashMap<String, LogLimit<INTERVAL_SECONDS>>>);

impl Warnings {
    /// If a warning of this kind should be logged now, returns how many were suppressed since the last one.
    pub fn due(&self, kind: &str) -> Option<u64> {
        self.due_at(kind, Instant::now())
    }

    fn due_at(&self, kind: &str, now: Instant) -> Option<u64> {
        let mut kinds = self.0.lock();
        if let Some(limit) = kinds.get_mut(kind) {
            return limit.admit(now);
        }
        if kinds.len() == MAX_KINDS {
            kinds.retain(|_, limit| limit.is_suppressing(now));
        }
        if kinds.len() == MAX_KINDS {
            return None;
        }
        kinds.entry(kind.to_string()).or_default().admit(now)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(INTERVAL_SECONDS);

    #[test]
    fn each_warning_kind_is_logged_once_per_interval() {
        let warnings = Warnings::default();
        let start = Instant::now();
        assert_eq!(warnings.due_at("a", start), Some(0));
        assert_eq!(warnings.due_at("a", start), None);
        assert_eq!(warnings.due_at("b", start), Some(0));
        assert_eq!(warnings.due_at("a", start + INTERVAL / 2), None);
        assert_eq!(warnings.due_at("a", start + INTERVAL), Some(2));
        assert_eq!(warnings.due_at("a", start + 2 * INTERVAL), Some(0));
    }

    #[test]
    fn warning_kinds_are_bounded() {
        let warnings = Warnings::default();
        let start = Instant::now();
        let logged = |at: Instant| {
            let kinds =
                (0..100).filter(|kind: &u32| warnings.due_at(&format!("{kind} {at:?}"), at).is_some());
            kinds.count()
        };
        assert_eq!(logged(start), MAX_KINDS);
        assert_eq!(logged(start + INTERVAL), MAX_KINDS);
    }
}
