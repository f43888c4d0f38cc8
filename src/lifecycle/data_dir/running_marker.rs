//! The `running` marker file, which determines whether the member may resume from the applied state on disk.
//!
//! The file exists while the member runs, and identifies the [page cache](super::page_cache) that holds its
//! writes. The next start finds one of these cases:
//!
//! * **No file:** the last run shut down cleanly.
//! * **The current boot and mount:** the process was killed. Everything that the storage engine wrote is on
//!   disk or in the page cache.
//! * **Another boot:** the machine crashed. sled's flush is not an fsync, so its files may have lost any
//!   data, and the state must be rebuilt from the snapshot and the log. The file is left unchanged until the
//!   rebuild is done, so that an interrupted start does not hide the loss.
//! * **Another mount:** the volume may have failed and lost its cache. The state must also be rebuilt.
//! * **An empty file:** the disk failed during the last run. The state must also be rebuilt.
//! * **The word `opening`:** the process exited while opening the state, possibly because of corruption that
//!   would crash it every time (sled panics on some kinds). The state is rebuilt.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::durable_fs::sync_dir;
use super::page_cache::{boot_id, mount_id};
use crate::journal::PreviousExit;

const OPENING: &str = "opening";

/// How the last run ended, and whether the applied state can be used.
pub(super) fn last_run(dir: &Path) -> (PreviousExit, bool) {
    match std::fs::read_to_string(file(dir)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => (PreviousExit::Clean, true),
        Ok(text) if boot_id().is_some_and(|boot| text.starts_with(&boot)) => {
            (PreviousExit::Killed, Some(text) == page_cache_id(dir))
        }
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
    write_text(dir, &page_cache_id(dir).unwrap_or_default())
}

/// Without this ID, every kill counts as a crash of the machine, which is safe but needs a rebuild.
fn page_cache_id(dir: &Path) -> Option<String> {
    // The state may be a link to another volume.
    let mount = mount_id(&dir.join("state")).or_else(|| mount_id(dir))?;
    Some(format!("{}{mount}\n", boot_id()?))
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
