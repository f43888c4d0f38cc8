//! Directories for the data of test processes, in memory if the machine has enough.
//!
//! A killed process loses nothing that it wrote, on any file system. Power loss is covered by the tests in
//! `src`, which use a simulated disk. A real disk would therefore only add stalls: on shared machines an
//! fsync can take many seconds, and a member then rejects requests that a test expects to succeed.

use std::path::Path;

use pontoon::internals::free_bytes;
use tempfile::TempDir;

/// The path of Linux's shared in-memory file system.
const MEMORY: &str = "/dev/shm";
/// The total bytes that a test's members may write. Containers often have only 64 MiB there.
const ENOUGH: u64 = 4 << 30;

/// Returns a temporary directory, in memory if there is enough space.
pub fn memory_dir() -> TempDir {
    let in_memory = free_bytes(Path::new(MEMORY)).is_ok_and(|free| free >= ENOUGH);
    let dir = if in_memory {
        tempfile::tempdir_in(MEMORY)
    } else {
        tempfile::tempdir()
    };
    dir.unwrap()
}
