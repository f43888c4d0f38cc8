//! The memory that this process uses, and may use.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use pontoon_store::threads;
use rustix::io::Errno;

use super::memory_plan::MemoryPlan;

/// The limit if neither a cgroup nor the operating system reports one.
pub const UNLIMITED: u64 = 1 << 60;

/// A member's memory limit, which changes when its container is resized. Clones share it.
#[derive(Clone)]
pub struct MemoryLimit {
    bytes: Arc<AtomicU64>,
    cache_bytes: Option<u64>,
}

impl MemoryLimit {
    /// `cache_bytes` is `--cache-bytes`, if it is set.
    pub fn new(bytes: u64, cache_bytes: Option<u64>) -> MemoryLimit {
        MemoryLimit {
            bytes: Arc::new(bytes.into()),
            cache_bytes,
        }
    }

    /// The shares of the current limit.
    pub fn plan(&self) -> MemoryPlan {
        MemoryPlan::new(self.bytes.load(Ordering::Relaxed), self.cache_bytes)
    }

    /// Adopts the [`available`] memory. If that cannot be read now, the limit stays.
    pub fn refresh(&self) {
        if let Ok(bytes) = available()
            && self.bytes.swap(bytes, Ordering::Relaxed) != bytes
        {
            tracing::info!(limit = %bytesize::ByteSize(bytes), "adopted a new memory limit");
        }
    }
}

/// Resident bytes that the kernel cannot reclaim. Simulated members share a process, and report none.
pub fn resident() -> Option<u64> {
    if threads::is_single_threaded() {
        return None;
    }
    // This file takes the kernel far less time than `status`. It has the total, resident and file-backed pages.
    let pages = read(Path::new("/proc/self/statm")).ok()?;
    let mut pages = pages.split(' ').skip(1).map(|count| count.parse::<u64>().ok());
    let (resident, file_backed) = (pages.next()??, pages.next()??);
    Some(resident.saturating_sub(file_backed) * rustix::param::page_size() as u64)
}

/// The default of `--memory-limit`: the cgroup's limit or the physical memory, whichever is less.
pub fn available() -> io::Result<u64> {
    available_under(Path::new("/"))
}

fn available_under(root: &Path) -> io::Result<u64> {
    let physical = field(&read(&root.join("proc/meminfo"))?, "MemTotal:");
    Ok(cgroup_limit(root)?.min(physical.map_or(UNLIMITED, |kib| kib << 10)))
}

/// A file that this system does not provide is empty. A temporary failure must not look like a missing limit.
fn read(file: &Path) -> io::Result<String> {
    std::fs::read_to_string(file).or_else(|error| match Errno::from_io_error(&error) {
        Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM) => Err(error),
        _ => Ok(String::new()),
    })
}

/// The number in a line such as `MemTotal: 16 kB`.
fn field(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// The lowest memory limit of this process's cgroup and its ancestors, as set by a container runtime or by
/// systemd's `MemoryMax` and `MemoryHigh`. Above the latter, the kernel throttles the process.
fn cgroup_limit(root: &Path) -> io::Result<u64> {
    let mut lowest = UNLIMITED;
    for line in read(&root.join("proc/self/cgroup"))?.lines() {
        let Some((controllers, cgroup)) = line.split_once(':').and_then(|(_, rest)| rest.split_once(":/"))
        else {
            continue;
        };
        // In a container, the mount may show only its own cgroup, at the top.
        let ancestors = Path::new(cgroup).ancestors();
        if controllers.is_empty() {
            for dir in ancestors.map(|dir| root.join("sys/fs/cgroup").join(dir)) {
                for file in ["memory.max", "memory.high"] {
                    // An unlimited cgroup has `max`.
                    lowest = lowest.min(field(&read(&dir.join(file))?, "").unwrap_or(UNLIMITED));
                }
            }
        } else if controllers.split(',').any(|name| name == "memory") {
            for dir in ancestors.map(|dir| root.join("sys/fs/cgroup/memory").join(dir)) {
                lowest =
                    lowest.min(field(&read(&dir.join("memory.limit_in_bytes"))?, "").unwrap_or(UNLIMITED));
                // This covers all ancestors, including those that the mount hides.
                if let Some(limit) = field(&read(&dir.join("memory.stat"))?, "hierarchical_memory_limit ") {
                    lowest = lowest.min(limit);
                    break;
                }
            }
        }
    }
    Ok(lowest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn available_with(cgroups: &str, limits: &[(&str, &str)]) -> u64 {
        let root = tempfile::tempdir().unwrap();
        let limits = limits
            .iter()
            .map(|(file, text)| (format!("sys/fs/cgroup/{file}"), *text));
        for (file, text) in limits.chain([("proc/self/cgroup".to_string(), cgroups)]) {
            let file = root.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
        }
        std::fs::write(root.path().join("proc/meminfo"), "MemTotal:  16 kB\n").unwrap();
        available_under(root.path()).unwrap()
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn resident_memory_is_the_anonymous_memory() {
        let anonymous = || field(&read(Path::new("/proc/self/status")).unwrap(), "RssAnon:").unwrap() << 10;
        // Other tests allocate meanwhile.
        assert!((0..1000).any(|_| resident().unwrap().abs_diff(anonymous()) < 1 << 20));
    }

    #[test]
    fn lowest_cgroup_limit_applies() {
        assert_eq!(available_with("0::/\n", &[("memory.max", "4000\n")]), 4000);
        let nested = [
            ("a/b/memory.max", "max\n"),
            ("a/memory.max", "8000\n"),
            ("memory.max", "9000\n"),
        ];
        assert_eq!(available_with("0::/a/b\n", &nested), 8000);
        let version_1 = "5:cpu,cpuacct:/docker/1\n4:memory:/docker/1\n0::/\n";
        assert_eq!(
            available_with(version_1, &[("memory/memory.limit_in_bytes", "4000\n")]),
            4000
        );
    }

    #[test]
    fn memory_high_applies() {
        let limits = [("a/memory.max", "9000\n"), ("a/memory.high", "4000\n")];
        assert_eq!(available_with("0::/a\n", &limits), 4000);
    }

    #[test]
    fn limit_of_a_hidden_v1_parent_applies() {
        let limits = [
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/memory.stat", "rss 1\nhierarchical_memory_limit 4000\n"),
        ];
        assert_eq!(available_with("4:memory:/task/container\n", &limits), 4000);
    }

    #[test]
    fn physical_memory_applies_without_a_cgroup_limit() {
        assert_eq!(available_with("0::/\n", &[("memory.max", "max\n")]), 16 << 10);
        let unlimited = [("memory/memory.limit_in_bytes", "9223372036854771712\n")];
        assert_eq!(available_with("4:memory:/\n", &unlimited), 16 << 10);
        assert_eq!(available_under(Path::new("/nonexistent")).unwrap(), UNLIMITED);
    }
}
