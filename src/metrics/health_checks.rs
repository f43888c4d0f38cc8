//! How often each check of `/livez` and `/readyz` succeeded and failed.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// Identifies a check by its kind (`livez` or `readyz`) and its name.
type Key = (&'static str, &'static str);

/// The results of all checks that were run.
#[derive(Debug, Default)]
pub struct HealthChecks(Mutex<BTreeMap<Key, CheckResults>>);

/// The success and failure counts of a check, and its latest result.
#[derive(Debug, Clone, Copy, Default)]
pub struct CheckResults {
    pub successes: u64,
    pub failures: u64,
    pub is_healthy: bool,
}

impl HealthChecks {
    /// Counts a result.
    pub fn record(&self, kind: &'static str, name: &'static str, is_healthy: bool) {
        let mut all = self.0.lock();
        let results = all.entry((kind, name)).or_default();
        results.is_healthy = is_healthy;
        if is_healthy {
            results.successes += 1
        } else {
            results.failures += 1
        }
    }

    /// All results, by kind and name.
    pub fn all(&self) -> Vec<(Key, CheckResults)> {
        let all = self.0.lock();
        all.iter().map(|(key, results)| (*key, *results)).collect()
    }
}
