//! The `running` marker file, which determines whether the member may resume from the applied state on disk.
//!
//! The file exists while the member runs, and holds the machine's boot id. The next start finds one of these
//! cases:
//!
//! * **No file:** the last run shut down cleanly.
//! * **The current boot id:** the process was killed. Everything that the storage engine wrote is on disk or
//!   in the page cache. A volume that was mounted again has lost that cache, but the state's digest and
//!   checksums then show the loss.
//! * **Another boot id:** the machine crashed. sled's flush is not an fsync, so its files may have lost any
//!   data, and the state must be rebuilt from the snapshot and the log. The file is left unchanged until the
//!   rebuild is done, so that an interrupted start does not hide the loss.
//! * **An empty file:** the disk failed during the last run. The state must also be rebuilt.
//! * **The word `opening`:** the process exited while opening the state, possibly because of corruption that
//!   would crash it every time (sled panics on some kinds). The state is rebuilt.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::durable_fs::sync_dir;
use crate::journal::PreviousExit;

const OPENING: &str = "opening";

/// How the last run ended, and whether the applied state can be used.
pub(super) fn last_run(dir: &Path) -> (PreviousExit, bool) {
    match std::fs::read_to_string(file(dir)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => (PreviousExit::Clean, true),
        Ok(boot) if !boot.is_empty() && Some(&boot) == boot_id().as_ref() => (PreviousExit::Killed, true),
        Ok(text) if text == OPENING => (PreviousExit::Killed, false),
        _ => (PreviousExit::PowerCut, false),
    }
}

/// Records that the state is about to be opened.
pub(super) fn write_opening(dir: &Path) -> io::Result<()> {
    write_text(dir, OPENING)
}

/// Records that the state is open.
pub(super) fn write(dir: &Path) -> io::Result<()> {
    write_text(dir, &boot_id().unwrap_or_default())
}

fn write_text(dir: &Path, text: &str) -> io::Result<()> {
    let mut file = File::create(file(dir))?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    sync_dir(dir)
}

pub(super) fn invalidate(dir: &Path) -> io::Result<()> {
    File::create(file(dir))?.sync_all()
}

pub(super) fn remove(dir: &Path) -> io::Result<()> {
    std::fs::remove_file(file(dir))
}

fn file(dir: &Path) -> PathBuf {
    dir.join("running")
}

/// Without a boot id, every kill counts as a crash of the machine, which is safe but needs a rebuild.
fn boot_id() -> Option<String> {
    if cfg!(target_os = "macos") {
        // Calling `sysctlbyname` would need `unsafe`.
        let output = Command::new("/usr/sbin/sysctl")
            .args(["-n", "kern.bootsessionuuid"])
            .output();
        let output = output.ok().filter(|output| output.status.success())?;
        String::from_utf8(output.stdout)
            .ok()
            .filter(|id| !id.trim().is_empty())
    } else {
        std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
    }
}
