//! The memory that this process uses, and may use.

use std::path::Path;

use crate::tasks::threads;

/// cgroup v1 reports a number near `i64::MAX` if there is no limit.
const UNLIMITED: u64 = 1 << 60;

/// Resident bytes that the kernel cannot reclaim. Simulated members share a process, and report none.
pub fn resident() -> Option<u64> {
    if threads::is_single_threaded() {
        return None;
    }
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let field = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    let kib: u64 = field.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

/// The limit on [`resident`].
pub fn limit() -> Option<u64> {
    if threads::is_single_threaded() {
        return None;
    }
    cgroup_limit(Path::new("/")).filter(|limit| *limit < UNLIMITED)
}

/// The lowest memory limit of this process's cgroup and its ancestors, as set by a container runtime or by
/// systemd's `MemoryMax`.
pub(super) fn cgroup_limit(root: &Path) -> Option<u64> {
    let cgroups = std::fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let limit_of = |line: &str| {
        let (controllers, cgroup) = line.split_once(':')?.1.split_once(":/")?;
        let (mount, file) = match controllers {
            "" => ("sys/fs/cgroup", "memory.max"),
            "memory" => ("sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => return None,
        };
        // In a container, the mount may show only its own cgroup, at the top. An unlimited one reads `max`.
        let read = |dir: &Path| std::fs::read_to_string(root.join(mount).join(dir).join(file)).ok();
        let limits = Path::new(cgroup).ancestors().filter_map(read);
        limits.filter_map(|limit| limit.trim().parse::<u64>().ok()).min()
    };
    cgroups.lines().filter_map(limit_of).min()
}
