//! Removes what Pontoon 0.2.0 kept outside `member/`.
//!
//! ```text
//! member.toml, lock, running, wal, snapshots    links into member/pontoon/
//! state/                                        the applied state; member/pontoon/state links to it
//! state.id                                      equals member/pontoon/state.id, unless member/ was replaced
//! ```
//!
//! A copy that followed the links has real files in their place. They are removed only if `member/` has the
//! same bytes. Otherwise they are a second member, and [`from_0_1`](super::from_0_1) reports the conflict.

#[cfg(test)]
mod tests;

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use crate::lifecycle::data_dir::duplicate::{is_duplicate, leads_into};
use crate::lifecycle::data_dir::durable_fs::{DirLock, cannot_write, sync_dir};
use crate::lifecycle::data_dir::history_id;
use crate::lifecycle::data_dir::member_file::MemberFile;
use crate::lifecycle::data_dir::own_files::OWN_DIR;

const MEMBER_FILE: &str = "member.toml";
const LINKS: [&str; 5] = ["running", "lock", "wal", "snapshots", MEMBER_FILE];
const STATE: &str = "state";
const STATE_ID: &str = "state.id";

/// What the top level of `--data-dir` contains, judged by its `member.toml`.
#[derive(PartialEq, Eq)]
pub(super) enum TopLevel {
    /// Links, or nothing.
    Links,
    /// Duplicates of the files in `member/`.
    Duplicates,
    /// Links, and a newer `member.toml`: Pontoon 0.1.0 ran here, and replaced that link by a rename.
    NewerMemberFile,
    /// A member that is not in `member/`, such as one that Pontoon 0.1.0 created.
    Member,
}

impl TopLevel {
    pub fn of(root: &Path) -> anyhow::Result<TopLevel> {
        let own = root.join(OWN_DIR);
        if !MemberFile::exists(root) || is_link(root, MEMBER_FILE) {
            return Ok(TopLevel::Links);
        }
        if !MemberFile::exists(&own) {
            return Ok(TopLevel::Member);
        }
        let differs = |name: &str| -> anyhow::Result<bool> {
            let copy = root.join(name);
            let context = || format!("cannot compare {} with {OWN_DIR}/{name}", copy.display());
            Ok(!is_duplicate(&copy, &own.join(name)).with_context(context)?)
        };
        for name in ["wal", "snapshots"] {
            if is_separate(root, name) && differs(name)? {
                return Ok(TopLevel::Member);
            }
        }
        if !differs(MEMBER_FILE)? {
            return Ok(TopLevel::Duplicates);
        }
        let id = |dir| MemberFile::read(dir).ok().map(|member| member.member_id);
        if is_link(root, "snapshots") && id(root).is_some() && id(root) == id(&own) {
            return Ok(TopLevel::NewerMemberFile);
        }
        Ok(TopLevel::Member)
    }
}

pub fn run(root: &Path, wal_dir: Option<&Path>) -> anyhow::Result<()> {
    let steps = plan(root, wal_dir)?;
    if steps.is_empty() {
        return Ok(());
    }
    if root.join("lock").exists() {
        // Pontoon 0.1.0 locks only this file, and may still be running.
        DirLock::new(root).add_lock_file(root)?;
    }
    // 0.2.0 does not renew the history id, so an id from before a downgrade proves nothing.
    history_id::forget(&root.join(OWN_DIR)).with_context(|| cannot_write(root))?;
    for step in steps {
        step.run(root).with_context(|| cannot_write(root))?;
    }
    tracing::info!("removed the paths that Pontoon 0.2.0 kept outside member/");
    Ok(())
}

/// Whether the entry `name` of `--data-dir` is one that 0.2.0 created outside `member/`.
pub fn is_leftover(root: &Path, name: &str) -> bool {
    is_link(root, name) || [STATE, STATE_ID].contains(&name) && root.join(STATE_ID).exists()
}

fn plan(root: &Path, wal_dir: Option<&Path>) -> anyhow::Result<Vec<Step>> {
    // Removing `member/` to wipe the member also leaves dangling links, but it leaves `state.id` too.
    ensure!(
        !is_link(root, MEMBER_FILE) || root.join("member").exists() || root.join(STATE_ID).exists(),
        "--data-dir {} is an incomplete copy: its links lead into member/, which is missing; copy member/ \
         too, or move the directory aside to start a new member",
        root.display()
    );
    let own = root.join(OWN_DIR);
    let top_level = TopLevel::of(root)?;
    let mut steps = Vec::new();

    let has_link = std::fs::read_link(own.join(STATE)).is_ok_and(|to| to == Path::new("../../state"));
    // A member of 0.1.0 whose state is a mount point gets the same link, but has no `state.id`.
    let has_state_id = [&own, root].iter().any(|dir| dir.join(STATE_ID).exists());
    let is_state_linked = has_link && (has_state_id || !own.join(STATE).exists());
    if is_state_linked {
        steps.push(Step::Remove(own.join(STATE)));
    }
    if top_level != TopLevel::Member && is_leftover(root, STATE) {
        // The state is rebuilt in any case, but until that succeeds it may be the only intact copy.
        let id = |dir: &Path| std::fs::read(dir.join(STATE_ID)).ok();
        let is_own = id(root) == id(&own) && (is_state_linked || !own.join(STATE).exists());
        if is_own && root.join(STATE).is_dir() && !root.join(STATE).is_symlink() {
            steps.push(Step::MoveState);
        } else {
            steps.push(Step::Remove(root.join(STATE)));
        }
    }
    if matches!(top_level, TopLevel::Duplicates | TopLevel::NewerMemberFile) {
        // `member.toml` is last, because the other files are not recognized without it.
        for name in LINKS.into_iter().filter(|name| is_separate(root, name)) {
            if name == MEMBER_FILE && top_level == TopLevel::NewerMemberFile {
                steps.push(Step::MoveMemberFile);
            } else if !wal_dir.is_some_and(|dir| leads_into(dir, &root.join(name))) {
                steps.push(Step::Remove(root.join(name)));
            }
        }
    }
    let links = LINKS.into_iter().filter(|name| is_link(root, name));
    steps.extend(links.map(|name| Step::Remove(root.join(name))));
    if top_level != TopLevel::Member {
        steps.extend([&own, root].map(|dir| Step::Remove(dir.join(STATE_ID))));
    }
    steps.retain(|step| !matches!(step, Step::Remove(path) if path.symlink_metadata().is_err()));
    Ok(steps)
}

fn is_link(root: &Path, name: &str) -> bool {
    std::fs::read_link(root.join(name)).is_ok_and(|target| target == Path::new(OWN_DIR).join(name))
}

/// Whether the entry `name` exists, and is not the one that the member uses. `wal` can be its `--wal-dir`.
fn is_separate(root: &Path, name: &str) -> bool {
    let entry = root.join(name);
    entry.exists() && !leads_into(&root.join(OWN_DIR).join(name), &entry)
}

enum Step {
    Remove(PathBuf),
    MoveState,
    MoveMemberFile,
}

impl Step {
    /// Each step is synced, so that a power loss can't keep a later step and undo an earlier one.
    fn run(&self, root: &Path) -> io::Result<()> {
        let own = root.join(OWN_DIR);
        let move_inside = |name| {
            std::fs::rename(root.join(name), own.join(name))?;
            sync_dir(&own)?;
            sync_dir(root)
        };
        match self {
            Step::Remove(path) => remove(path),
            Step::MoveMemberFile => move_inside(MEMBER_FILE),
            Step::MoveState => move_inside(STATE).or_else(|error| match error.kind() {
                // It is a mount point, or on another file system.
                ErrorKind::CrossesDevices | ErrorKind::ResourceBusy => remove(&root.join(STATE)),
                _ => Err(error),
            }),
        }
    }
}

/// Removes a file, a link or a directory. A mount point is only emptied.
fn remove(path: &Path) -> io::Result<()> {
    let removed = if path.symlink_metadata()?.is_dir() {
        std::fs::remove_dir_all(path)
    } else {
        std::fs::remove_file(path)
    };
    match removed {
        Err(error) if error.kind() != ErrorKind::ResourceBusy => Err(error),
        _ => sync_dir(path.parent().unwrap_or(path)),
    }
}
