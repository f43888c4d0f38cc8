//! The memory that this process uses, and may use.

use std::path::Path;

use pontoon_store::threads;

/// The limit if neither a cgroup nor the operating system reports one.
pub const UNLIMITED: u64 = 1 << 60;

/// Resident bytes that the kernel cannot reclaim. Simulated members share a process, and report none.
pub fn resident() -> Option<u64> {
    if threads::is_single_threaded() {
        return None;
    }
    read_size(Path::new("/proc/self/status"), "RssAnon:")
}

/// The default of `--memory-limit`: the cgroup's limit or the physical memory, whichever is less.
pub fn available() -> u64 {
    available_under(Path::new("/"))
}

fn available_under(root: &Path) -> u64 {
    let physical = read_size(&root.join("proc/meminfo"), "MemTotal:");
    cgroup_limit(root)
        .into_iter()
        .chain(physical)
        .fold(UNLIMITED, u64::min)
}

/// Reads a line such as `MemTotal: 16 kB`, and returns bytes.
fn read_size(file: &Path, name: &str) -> Option<u64> {
    let text = std::fs::read_to_string(file).ok()?;
    let field = text.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = field.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

/// The lowest memory limit of this process's cgroup and its ancestors, as set by a container runtime or by
/// systemd's `MemoryMax`.
fn cgroup_limit(root: &Path) -> Option<u64> {
    let cgroups = std::fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let limit_of = |line: &str| {
        let (controllers, cgroup) = line.split_once(':')?.1.split_once(":/")?;
        let (mount, file) = match controllers {
            "" => ("sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => return None,
        };
        // In a container, the mount may show only its own cgroup, at the top. An unlimited one reads `max`.
        let read = |dir: &Path| std::fs::read_to_string(root.join(mount).join(dir).join(file)).ok();
        let limits = Path::new(cgroup).ancestors().filter_map(read);
        limits.filter_map(|limit| limit.trim().parse::<u64>().ok()).min()
    };
    cgroups.lines().filter_map(limit_of).min()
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
        available_under(root.path())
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
    fn physical_memory_applies_without_a_cgroup_limit() {
        assert_eq!(available_with("0::/\n", &[("memory.max", "max\n")]), 16 << 10);
        let unlimited = [("memory/memory.limit_in_bytes", "9223372036854771712\n")];
        assert_eq!(available_with("4:memory:/\n", &unlimited), 16 << 10);
        assert_eq!(available_under(Path::new("/nonexistent")), UNLIMITED);
    }
}
