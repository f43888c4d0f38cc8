//! Divides `--cache-bytes` among a member's caches.
//!
//! The shares are fixed. A cache allocates memory only as it fills, so a share that a workload does not use
//! costs nothing.

use std::path::Path;

use super::memory::cgroup_limit;
use crate::state;

/// The default budget, unless memory is limited.
const DEFAULT_BYTES: u64 = 128 << 20;
/// The default budget is at most the memory limit divided by this. The rest is for the key index, requests
/// in flight and the page cache.
const LIMIT_DIVISOR: u64 = 4;
/// sled cannot run without a cache.
const MIN_ENGINE_BYTES: u64 = 256 << 10;

/// The size limit of each cache, in bytes.
#[derive(Debug, Clone)]
pub struct CacheBudget {
    /// The newest log entries.
    pub log: usize,
    /// sled's pages.
    pub engine: u64,
    /// Versions and encoded ranges.
    pub store: state::Options,
}

impl CacheBudget {
    /// Divides `total`, or the default for this process.
    pub fn new(total: Option<u64>) -> CacheBudget {
        let total = total.unwrap_or_else(|| default_bytes(Path::new("/")));
        let share = |of_32: u64| usize::try_from(total / 32 * of_32).unwrap_or(usize::MAX);
        CacheBudget {
            log: share(1),
            engine: MIN_ENGINE_BYTES.max(share(1) as u64),
            store: state::Options {
                recent_bytes: share(14),
                cache_bytes: share(8),
                encoded_range_bytes: share(8),
            },
        }
    }
}

fn default_bytes(root: &Path) -> u64 {
    cgroup_limit(root).map_or(DEFAULT_BYTES, |limit| DEFAULT_BYTES.min(limit / LIMIT_DIVISOR))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn default_with(cgroups: &str, limits: &[(&str, &str)]) -> u64 {
        let root = tempfile::tempdir().unwrap();
        let limits = limits
            .iter()
            .map(|(file, text)| (format!("sys/fs/cgroup/{file}"), *text));
        for (file, text) in limits.chain([("proc/self/cgroup".to_string(), cgroups)]) {
            let file = root.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
        }
        default_bytes(root.path())
    }

    #[test]
    fn default_respects_the_lowest_cgroup_limit() {
        assert_eq!(default_with("0::/\n", &[("memory.max", "4000\n")]), 1000);
        let nested = [
            ("a/b/memory.max", "max\n"),
            ("a/memory.max", "8000\n"),
            ("memory.max", "9000\n"),
        ];
        assert_eq!(default_with("0::/a/b\n", &nested), 2000);
        let version_1 = "5:cpu,cpuacct:/docker/1\n4:memory:/docker/1\n0::/\n";
        assert_eq!(
            default_with(version_1, &[("memory/memory.limit_in_bytes", "4000\n")]),
            1000
        );
    }

    #[test]
    fn default_applies_without_a_limit() {
        assert_eq!(default_with("0::/\n", &[("memory.max", "max\n")]), DEFAULT_BYTES);
        let unlimited = [("memory/memory.limit_in_bytes", "9223372036854771712\n")];
        assert_eq!(default_with("4:memory:/\n", &unlimited), DEFAULT_BYTES);
        assert_eq!(default_bytes(Path::new("/nonexistent")), DEFAULT_BYTES);
    }
}
