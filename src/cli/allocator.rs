//! Makes a member's allocator return freed memory quickly, and disables transparent huge pages.
//!
//! mimalloc keeps freed pages for a second, and a flood of large responses frees hundreds of megabytes in that
//! time. Admission control counts that memory as free, but the kernel does not.
//!
//! If the kernel's setting for huge pages is `always`, a member uses 50 to 120 MiB more than it plans for.
//! The `no_thp` feature only stops mimalloc from requesting them, whereas its option disables them for the
//! process.
//!
//! mimalloc reads its environment before `main`, and has no safe interface for its options. The member
//! therefore executes itself again with the variables set.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// A shorter purge delay saves little more memory, and causes more page faults.
const OPTIONS: [(&str, &str); 2] = [("MIMALLOC_PURGE_DELAY", "100"), ("MIMALLOC_ALLOW_THP", "0")];

/// Returns if all options are set already, or if the executable has no path. The process keeps its ID and its
/// name.
pub fn exec_with_options() -> io::Result<()> {
    let unset = Vec::from_iter(
        OPTIONS
            .into_iter()
            .filter(|(name, _)| std::env::var_os(name).is_none()),
    );
    // Unlike `current_exe`, this path does not resolve a link such as `etcd`. The dot prevents a `PATH` search.
    let program = Path::new(".").join(OsStr::from_bytes(rustix::param::linux_execfn().to_bytes()));
    if unset.is_empty() || !program.is_file() {
        return Ok(());
    }
    let mut args = std::env::args_os();
    let error = Command::new(&program)
        .arg0(args.next().unwrap_or_default())
        .args(args)
        .envs(unset)
        .exec();
    Err(io::Error::other(format!(
        "cannot execute {}: {error}; set {} to skip this step",
        program.display(),
        OPTIONS
            .map(|(name, value)| format!("{name}={value}"))
            .join(" and ")
    )))
}
