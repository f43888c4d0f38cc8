//! A memory limit for a process, as a container has. Works with cgroup v1 and v2, and needs root.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

/// A memory cgroup without swap. It is removed when dropped, so its processes must have exited by then.
pub struct Cgroup {
    path: PathBuf,
}

impl Cgroup {
    /// Creates a cgroup with a limit in MiB.
    pub fn new(mib: u64) -> Cgroup {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let own = fs::read_to_string("/proc/self/cgroup").unwrap();
        let (parent, limit, swap) = match own.lines().find_map(|line| line.split_once(":memory:/")) {
            Some((_, own)) => (v1_parent(own), "memory.limit_in_bytes", "memory.swappiness"),
            // In v2, a cgroup with processes cannot have children with limits, unless it is the root.
            None => ("/sys/fs/cgroup".into(), "memory.max", "memory.swap.max"),
        };
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = parent.join(format!("pontoon-test-{}-{number}", std::process::id()));
        fs::create_dir(&path).expect("this test needs root to create a cgroup");
        let cgroup = Cgroup { path };
        fs::write(cgroup.path.join(limit), (mib << 20).to_string())
            .expect("this test needs the memory controller");
        // The file is missing if the kernel does not account for swap.
        let _ = fs::write(cgroup.path.join(swap), "0");
        cgroup
    }

    /// Returns a command that joins the cgroup and then executes `program`, with the same process ID.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", r#"echo $$ > "$0/cgroup.procs" && exec "$@""#]);
        command.arg(&self.path).arg(program);
        command
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.path);
    }
}

/// The directory of this process's cgroup. In a container, that may be the top of the mount.
fn v1_parent(own: &str) -> PathBuf {
    let mount = Path::new("/sys/fs/cgroup/memory");
    let nested = mount.join(own);
    if nested.is_dir() { nested } else { mount.into() }
}
