//! The `diverged` file, which keeps a member from serving until it has replaced its state, and
//! `diverged-state/`, the state that it replaced last.

use std::io;
use std::path::Path;

use anyhow::Context;
use pontoon_store::storage::fs::free_bytes;

use super::durable_fs::{ignore_missing, remove_dir, rename_dir, replace_file, sync_dir};
use crate::raft::recovery::repair::Divergence;

const MARKER: &str = "diverged";
const KEPT_STATE: &str = "diverged-state";

/// Reads the marker of the member in `dir`.
pub fn read(dir: &Path) -> anyhow::Result<Option<Divergence>> {
    let path = dir.join(MARKER);
    let bytes = match std::fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    serde_json::from_slice(&bytes).map(Some).with_context(|| {
        format!(
            "{} is damaged, and this member's data is known to be wrong: if the other members have a quorum, \
             move --data-dir aside and start this member again",
            path.display()
        )
    })
}

/// Writes the marker durably.
pub fn mark(dir: &Path, divergence: &Divergence) -> io::Result<()> {
    replace_file(&dir.join(MARKER), &serde_json::to_vec(divergence)?)
}

/// Removes the marker durably, if it exists.
pub fn clear(dir: &Path) -> io::Result<()> {
    ignore_missing(std::fs::remove_file(dir.join(MARKER)))?;
    sync_dir(dir)
}

/// Moves the applied state aside for diagnosis, in place of any earlier one. Removes it instead if the disk
/// would not have room for two more states and `reserve` bytes.
pub fn set_state_aside(dir: &Path, reserve: u64) -> io::Result<()> {
    let [state, kept] = ["state", KEPT_STATE].map(|name| dir.join(name));
    if !state.exists() {
        // An interrupted repair has moved it.
        return Ok(());
    }
    remove_dir(&kept)?;
    if free_bytes(dir).unwrap_or(u64::MAX) >= 2 * size(&state)? + reserve {
        rename_dir(&state, &kept)?;
        tracing::warn!(dir = %kept.display(), "kept the diverged state for diagnosis");
    } else {
        remove_dir(&state)?;
        tracing::warn!("removed the diverged state, because the disk has no room to keep it");
    }
    sync_dir(dir)
}

fn size(path: &Path) -> io::Result<u64> {
    if !path.is_dir() {
        return Ok(path.metadata()?.len());
    }
    std::fs::read_dir(path)?.map(|entry| size(&entry?.path())).sum()
}
