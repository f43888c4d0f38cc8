//! Directories for the data of test processes, in memory if the machine has enough.
//!
//! A killed process loses nothing that it wrote, on any file system. Power loss is covered by the tests in
//! `src`, which use a simulated disk. A real disk would therefore only add stalls: on shared machines an
//! fsync can take many seconds, and a member then rejects requests that a test expects to succeed.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use pontoon::internals::free_bytes;
use tempfile::TempDir;

/// The path of Linux's shared in-memory file system.
const MEMORY: &str = "/dev/shm";
/// The total size that the tests' members may write. Containers often have only 64 MiB there.
const ENOUGH_GIB: u64 = 4;

/// Returns a temporary directory in memory, or in `PONTOON_TEST_DIR` if that is set.
pub fn memory_dir() -> TempDir {
    // Chosen once, so that the data of one test cannot move another test to the disk.
    static PARENT: LazyLock<Result<PathBuf, String>> = LazyLock::new(choose_parent);
    tempfile::tempdir_in(PARENT.as_ref().unwrap()).unwrap()
}

/// A lack of memory is an error in CI. Elsewhere it is a warning, so that `cargo test` works in a container.
fn choose_parent() -> Result<PathBuf, String> {
    if let Some(dir) = std::env::var_os("PONTOON_TEST_DIR") {
        return Ok(dir.into());
    }
    if cfg!(not(target_os = "linux")) {
        // There is no such file system. The default directory of macOS is behind a link, and is so long that
        // the paths of Unix sockets can exceed their limit.
        return std::fs::canonicalize("/tmp").map_err(|error| format!("/tmp: {error}"));
    }
    if free_bytes(Path::new(MEMORY)).is_ok_and(|free| free >= ENOUGH_GIB << 30) {
        return Ok(MEMORY.into());
    }
    let problem = format!(
        "{MEMORY} has less than {ENOUGH_GIB} GiB free, and tests can time out on a disk: enlarge it, or set \
         PONTOON_TEST_DIR to another directory"
    );
    if std::env::var_os("CI").is_some() {
        return Err(problem);
    }
    let dir = std::env::temp_dir();
    // The test harness would capture `eprintln!`.
    let _ = writeln!(
        std::io::stderr(),
        "warning: using {} because {problem}",
        dir.display()
    );
    Ok(dir)
}
