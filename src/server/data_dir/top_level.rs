//! Keeps the paths of Pontoon 0.1.0 valid in a data directory that was created from scratch.
//!
//! ```text
//! member.toml, lock, running, wal, snapshots    links into member/pontoon/
//! state/                                        the applied state; member/pontoon/state links to it
//! state.id                                      ties state/ to the member/ that wrote it
//! ```
//!
//! `state/` is a real directory because operators delete it to force a rebuild. It is only a cache, so
//! `member/` is complete without it. Each start writes a new `state.id` into both directories. If the two
//! differ, or the link is gone, the member was replaced, and the state is deleted.
//!
//! A member that was restored or taken over has no files outside `member/`, as with etcd.

use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

use super::durable_fs::{create_private_dir, ignore_missing, sync_dir};
use super::layout::OWN_DIR;
use super::member_file::MemberFile;

const LINKS: [&str; 5] = ["member.toml", "lock", "running", "wal", "snapshots"];
const STATE: &str = "state";
const STATE_ID: &str = "state.id";

/// Whether the entry `name` of `--data-dir` was created by this module.
pub(super) fn owns(root: &Path, name: &str) -> bool {
    if [STATE, STATE_ID].contains(&name) {
        return root.join(STATE_ID).exists();
    }
    std::fs::read_link(root.join(name)).is_ok_and(|target| target == Path::new(OWN_DIR).join(name))
}

/// Creates the paths for the member in `own`, and removes those of an earlier member.
pub(super) fn update(root: &Path, own: &Path, member: &MemberFile) -> io::Result<()> {
    if own == root {
        return Ok(());
    }
    let is_wanted = member.restored.is_none() && member.takeover.is_none();
    for name in LINKS {
        let link = root.join(name);
        if is_wanted && link.symlink_metadata().is_err() {
            symlink(Path::new(OWN_DIR).join(name), link)?;
        } else if !is_wanted && owns(root, name) {
            std::fs::remove_file(link)?;
        }
    }
    update_state(root, own, is_wanted.then_some(&member.member_id))
}

/// `owner`: the id of the member, if its state should be at the top level.
fn update_state(root: &Path, own: &Path, owner: Option<&String>) -> io::Result<()> {
    let outer = root.join(STATE);
    let inner = own.join(STATE);
    let target = Path::new("../..").join(STATE);
    let was_linked = std::fs::read_link(&inner).is_ok_and(|found| found == target);
    if was_linked {
        std::fs::remove_file(&inner)?;
    }
    // Snapshots have hard links into the state, so both must be on one file system.
    let is_possible = inner.symlink_metadata().is_err()
        && (owns(root, STATE) || outer.symlink_metadata().is_err())
        && own.canonicalize()? == root.canonicalize()?.join(OWN_DIR)
        && own.metadata()?.dev() == root.metadata()?.dev();
    let owner = owner.filter(|_| is_possible);

    let [outer_id, inner_id] =
        [root, own].map(|dir| std::fs::read_to_string(dir.join(STATE_ID)).unwrap_or_default());
    let is_current = was_linked && !inner_id.is_empty() && inner_id == outer_id;
    if owns(root, STATE) && (owner.is_none() || !is_current) {
        ignore_missing(std::fs::remove_dir_all(&outer))?;
        std::fs::remove_file(root.join(STATE_ID))?;
        sync_dir(root)?;
    }
    let Some(owner) = owner else { return Ok(()) };

    let starts = inner_id
        .split_once(' ')
        .and_then(|(_, starts)| starts.parse::<u64>().ok());
    let id = format!("{owner} {}", starts.unwrap_or(0).wrapping_add(1));
    // The contents are not synced: if a crash loses them, the state is rebuilt. The file's directory entry
    // must be durable before that of `state/`, or this module would no longer recognize that directory as its
    // own.
    std::fs::write(root.join(STATE_ID), &id)?;
    std::fs::write(own.join(STATE_ID), &id)?;
    if !outer.exists() {
        sync_dir(root)?;
        create_private_dir(&outer)?;
    }
    symlink(target, inner)
}

/// Moves back the files that replaced their links, as happens when Pontoon 0.1.0 runs on this directory.
pub(super) fn reclaim_files(root: &Path, own: &Path) -> io::Result<()> {
    let id = |dir| MemberFile::read(dir).ok().map(|member| member.member_id);
    if !owns(root, "snapshots") || id(own).is_none() || id(root) != id(own) {
        return Ok(());
    }
    for name in ["member.toml", "running"] {
        if root
            .join(name)
            .symlink_metadata()
            .is_ok_and(|file| file.is_file())
        {
            std::fs::rename(root.join(name), own.join(name))?;
            sync_dir(own)?;
        }
    }
    Ok(())
}

/// Removes the links whose targets are gone.
pub(super) fn remove_dangling_links(root: &Path) -> io::Result<()> {
    for name in LINKS {
        if owns(root, name) && !root.join(name).exists() {
            std::fs::remove_file(root.join(name))?;
        }
    }
    Ok(())
}
