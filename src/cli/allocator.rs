//! Makes a member's allocator return freed memory quickly.
//!
//! mimalloc keeps freed pages for a second, and a flood of large responses frees hundreds of megabytes in that
//! time. Admission control counts that memory as free, but the kernel does not.
//!
//! mimalloc reads its environment before `main`, and has no safe interface for its options. The member
//! therefore executes itself again with the variable set.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

const PURGE_DELAY: &str = "MIMALLOC_PURGE_DELAY";
/// A shorter delay saves little more memory, and causes more page faults.
const PURGE_DELAY_MS: &str = "100";

/// Returns if the delay is set already, or if the executable has no path. The process keeps its ID and its name.
pub fn exec_with_short_purge_delay() -> io::Result<()> {
    // Unlike `current_exe`, this path does not resolve a link such as `etcd`. The dot prevents a `PATH` search.
    let program = Path::new(".").join(OsStr::from_bytes(rustix::param::linux_execfn().to_bytes()));
    if std::env::var_os(PURGE_DELAY).is_some() || !program.is_file() {
        return Ok(());
    }
    let mut args = std::env::args_os();
    let error = Command::new(&program)
        .arg0(args.next().unwrap_or_default())
        .args(args)
        .env(PURGE_DELAY, PURGE_DELAY_MS)
        .exec();
    Err(io::Error::other(format!(
        "cannot execute {}: {error}; set {PURGE_DELAY}={PURGE_DELAY_MS} to skip this step",
        program.display()
    )))
}
