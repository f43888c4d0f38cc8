//! Rate-limits warnings that a client can trigger on every connection.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use pontoon_proto::poison::IgnorePoison;

/// The minimum interval between two warnings of the same kind.
const INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of kinds of warnings per interval. Further kinds are not logged.
const MAX_KINDS: usize = 8;

/// When each kind was last logged, and how many times it has been suppressed since.
#[derive(Default)]
pub struct Warnings(Mutex<HashMap<String, (Instant, u64)>>);

impl Warnings {
    /// If a warning of this kind should be logged now, returns how many were suppressed since the last one.
    pub fn due(&self, kind: &str) -> Option<u64> {
        self.due_at(kind, Instant::now())
    }

    fn due_at(&self, kind: &str, now: Instant) -> Option<u64> {
        let mut kinds = self.0.lock().ignore_poison();
        if let Some((logged, left_out)) = kinds.get_mut(kind) {
            if now < *logged + INTERVAL {
                *left_out += 1;
                return None;
            }
            *logged = now;
            return Some(std::mem::take(left_out));
        }
        if kinds.len() == MAX_KINDS {
            kinds.retain(|_, (logged, _)| now < *logged + INTERVAL);
        }
        if kinds.len() == MAX_KINDS {
            return None;
        }
        kinds.insert(kind.to_string(), (now, 0));
        Some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
