//! `--wal-dir`: keeps the log in a separate directory, usually on another disk.
//!
//! The member's `wal` is a symlink to that directory, so later starts find the log with or without the
//! setting. If the directory contains etcd's WAL from before a takeover, the log goes into a subdirectory,
//! and etcd's files are kept. The same holds for the log of a member that was set aside.
//!
//! A copy that followed the symlink has a real directory in its place. If `--wal-dir` has the same log, that
//! duplicate is replaced by the symlink again.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use pontoon_archive::backup::etcd_wal;

use super::aside;
use super::duplicate::is_duplicate;
use super::durable_fs::{cannot_write, create_dir_durably, sync_dir};
use crate::raft::identity::random_id;

const SUBDIRECTORY: &str = "pontoon";
/// A duplicate of the log, while the symlink takes its place.
const DUPLICATE: &str = "wal.duplicate";

/// Puts the log of the member in `own` into `wal_dir`, or checks that it is there.
pub(super) fn link(root: &Path, own: &Path, wal_dir: &Path) -> anyhow::Result<()> {
    let link = own.join("wal");
    let context = || format!("--wal-dir {}", wal_dir.display());
    let mut dir = wal_dir.to_path_buf();
    if etcd_wal::exists(wal_dir) || has_log(&wal_dir.join(SUBDIRECTORY)) {
        dir.push(SUBDIRECTORY);
    }
    if let Some(present) = subdirectory_in_use(&link, wal_dir) {
        dir = present;
    } else if !link.exists() && !aside::list(root)?.is_empty() {
        dir = wal_dir.join(format!("{SUBDIRECTORY}-{:x}", random_id()));
    }
    if !link.exists() {
        if let Ok(missing) = std::fs::read_link(&link) {
            bail!(
                "the log's directory {} is missing: is its disk mounted?",
                missing.display()
            );
        }
        create_dir_durably(&dir).with_context(context)?;
    }
    // `dir` may be the default location, in which case creating it has also created `link`.
    if link.exists() {
        let present = link.canonicalize().with_context(context)?;
        if dir.canonicalize().is_ok_and(|dir| dir == present) {
            return Ok(());
        }
        ensure!(
            !link.is_symlink() && has_log(&link) && has_log(&dir),
            "{0}: this member's log is in {1}; to move it, while the member is stopped:\n  mv -T {1} {2} && \
             ln -sfn {2} {3}",
            context(),
            present.display(),
            dir.display(),
            link.display()
        );
        ensure!(
            is_duplicate(&link, &dir).with_context(context)?,
            "{}: it and {} hold different logs: start without --wal-dir to use the log that was copied with \
             this member",
            context(),
            link.display()
        );
    } else {
        ensure!(
            !has_log(&dir),
            "{}: {} contains the log of another member: move that aside, or choose another directory",
            context(),
            dir.display()
        );
    }
    let target = link_target(root, own, &dir).with_context(context)?;
    let replace = || {
        if link.exists() {
            std::fs::rename(&link, own.join(DUPLICATE))?;
        }
        std::os::unix::fs::symlink(target, &link)?;
        sync_dir(own)?;
        settle_duplicate(own)
    };
    replace().with_context(|| cannot_write(root))
}

/// The target of `link`, if it is a subdirectory that [`link()`] created alongside an earlier member's log.
fn subdirectory_in_use(link: &Path, wal_dir: &Path) -> Option<PathBuf> {
    let present = link.canonicalize().ok()?;
    let name = present.strip_prefix(wal_dir.canonicalize().ok()?).ok()?;
    let is_generated = name.to_str()?.strip_prefix(SUBDIRECTORY)?.starts_with('-');
    is_generated.then_some(present)
}

/// Removes the duplicate that [`link()`] moved aside, or puts it back if a crash prevented the symlink.
pub(super) fn settle_duplicate(own: &Path) -> io::Result<()> {
    let [duplicate, link] = [DUPLICATE, "wal"].map(|name| own.join(name));
    if !duplicate.exists() {
        Ok(())
    } else if link.is_symlink() {
        std::fs::remove_dir_all(duplicate)
    } else {
        // If a crash undoes the rename, the next start repeats it.
        std::fs::rename(duplicate, link)
    }
}

/// The target is relative if it is inside the data directory, so that the data directory can be moved.
fn link_target(root: &Path, own: &Path, dir: &Path) -> anyhow::Result<PathBuf> {
    let root = root.canonicalize()?;
    let own = own.canonicalize()?;
    let dir = dir.canonicalize()?;
    ensure!(
        !own.starts_with(&dir),
        "it contains the member's other files: choose a subdirectory"
    );
    Ok(match (own.strip_prefix(&root), dir.strip_prefix(&root)) {
        (Ok(own), Ok(dir)) => own.iter().map(|_| Path::new("..")).chain([dir]).collect(),
        _ => dir,
    })
}

/// Whether a directory contains segments of Pontoon's log. etcd's segment names contain a dash.
pub(super) fn has_log(dir: &Path) -> bool {
    let names = std::fs::read_dir(dir).into_iter().flatten().flatten();
    names
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .any(|name| name.ends_with(".wal") && !name.contains('-'))
}
