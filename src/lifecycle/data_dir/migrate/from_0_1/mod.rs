//! Moves a member that Pontoon 0.1.0 created from `--data-dir` into `member/pontoon/`.
//!
//! Releases up to 0.6.0 ran such a member in place, so it may have any of their files. After each step, this
//! release and 0.6.0 both find the whole member:
//!
//! 1. `member/pontoon/` gets links to the directories, and copies of the files.
//! 2. It gets `member.toml`, and is the member from then on. The original files are removed.
//! 3. Each directory is exchanged with its link. If that is not possible, as for a mount point, the link stays.
//!
//! `member/` may hold another member, for example if etcd ran between two starts of Pontoon. The member at the
//! top level is then discarded if it has no cluster, as it has neither voted nor accepted a write. Otherwise
//! the operator must choose.

#[cfg(test)]
mod tests;

use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use pontoon_archive::backup::Backup;
use pontoon_proto::message;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::from_0_2::TopLevel;
use crate::lifecycle::data_dir::duplicate::{is_duplicate, leads_into};
use crate::lifecycle::data_dir::durable_fs::{
    DirLock, cannot_write, create_dir_durably, ignore_missing, rename_dir, sync_dir,
};
use crate::lifecycle::data_dir::etcd_fence::{self, has_etcd_data};
use crate::lifecycle::data_dir::member_file::{COPY, MemberFile};
use crate::lifecycle::data_dir::own_files::{self, OWN_DIR};
use crate::lifecycle::data_dir::{RESTORE_MARKER, initial_state, wal_dir};
use crate::raft::snapshot::parse_value_file_name;

const DIRECTORIES: [&str; 3] = ["wal", "snapshots", "state"];
/// The files that releases up to 0.6.0 wrote, apart from `member.toml`, its copy and value files.
const FILES: [&str; 8] = [
    "running",
    "nospace",
    "diverged",
    "archives.json",
    "archives-used.json",
    "voter-pools.json",
    "restored.snapshot",
    RESTORE_MARKER,
];
const MEMBER_FILE: &str = "member.toml";

/// Whether Pontoon 0.1.0 created a member here, or started to.
pub fn has_member(root: &Path) -> anyhow::Result<bool> {
    Ok(TopLevel::of(root)? == TopLevel::Member || root.join(RESTORE_MARKER).exists())
}

pub(super) fn run(root: &Path, wal_dir: Option<&Path>) -> anyhow::Result<()> {
    link_certificates(root).with_context(|| cannot_write(root))?;
    if !has_member(root)? {
        return Ok(());
    }
    // Pontoon 0.1.0 locks only this file, and may still be running.
    let mut lock = DirLock::new(root);
    lock.add_lock_file(root)?;
    if resolve_conflict(root)? == Verdict::Discard {
        own_files::discard(root).with_context(|| cannot_write(root))?;
    } else {
        let context = || format!("cannot move the member in {} into {OWN_DIR}", root.display());
        prepare(root).with_context(context)?;
        for step in plan(root, wal_dir).with_context(context)? {
            step.run(root).with_context(context)?;
        }
        tracing::info!("moved the files of a member that Pontoon 0.1.0 created into {OWN_DIR}");
    }
    // If a crash leaves this file, it is ignored.
    std::fs::remove_file(root.join("lock")).with_context(|| cannot_write(root))
}

/// What happens to the member at the top level.
#[derive(PartialEq, Eq)]
enum Verdict {
    Move,
    Discard,
}

/// Decides between the member at the top level and any other one in `member/`.
fn resolve_conflict(root: &Path) -> anyhow::Result<Verdict> {
    let own = root.join(OWN_DIR);
    own_files::discard_if_etcd_ran_since(root)?;
    if !has_etcd_data(root) && !MemberFile::exists(&own) {
        return Ok(Verdict::Move);
    }
    if !own_files::has_cluster(root)? {
        return Ok(Verdict::Discard);
    }
    ensure!(
        has_etcd_data(root) && was_taken_over(root)?,
        message::two_pontoon_members(root.display())
    );
    etcd_fence::raise(root).with_context(|| cannot_write(root))?;
    Ok(Verdict::Move)
}

/// Whether etcd's database still has the content that Pontoon 0.1.0 took over. That version left it in place.
fn was_taken_over(root: &Path) -> anyhow::Result<bool> {
    let Some(origin) = MemberFile::read(root)?.restored else {
        return Ok(false);
    };
    let file = root.join(etcd_fence::DATABASE);
    let hash = Backup::open(&file, true).and_then(|database| Ok(initial_state::hash_state(&database)?));
    Ok(hash.is_ok_and(|hash| hash == origin.hash))
}

fn prepare(root: &Path) -> io::Result<()> {
    wal_dir::settle_duplicate(root)?;
    create_dir_durably(&root.join("member"))?;
    if let Ok(member) = MemberFile::read(root) {
        // If etcd could run after a crash, `member/pontoon/` would be discarded, and the data through its links.
        if member.has_cluster() {
            etcd_fence::raise(root)?;
        }
        // The log's volume may not be mounted yet. With a link, the log is found once it is.
        if member.has_log && root.join("wal").symlink_metadata().is_err() {
            create_dir_durably(&root.join("wal"))?;
        }
    }
    create_dir_durably(&root.join(OWN_DIR))
}

fn plan(root: &Path, wal_dir: Option<&Path>) -> io::Result<Vec<Step>> {
    let mut files = Vec::from(FILES.map(String::from));
    for entry in std::fs::read_dir(root)? {
        let name = entry?.file_name().into_string().ok();
        files.extend(name.filter(|name| parse_value_file_name(name).is_some()));
    }
    let exists = |name: &&str| root.join(name).symlink_metadata().is_ok();
    let directories = Vec::from_iter(DIRECTORIES.into_iter().filter(exists));
    let may_move = |name: &&str| {
        let dir = root.join(name);
        // An empty directory may be the mount point of a volume that is not mounted yet.
        let has_files = std::fs::read_dir(&dir).is_ok_and(|mut entries| entries.next().is_some());
        has_files && !dir.is_symlink() && !wal_dir.is_some_and(|wal_dir| leads_into(wal_dir, &dir))
    };

    let mut steps = Vec::from_iter(directories.iter().copied().map(Step::Link));
    steps.extend(files.iter().cloned().map(Step::Copy));
    // 0.6.0 restores a missing `member.toml` from its copy. So that must not arrive before the other files, nor
    // outlive the original.
    steps.push(Step::Copy(COPY.into()));
    steps.push(Step::Remove(COPY.into()));
    steps.push(Step::Copy(MEMBER_FILE.into()));
    steps.push(Step::Remove(MEMBER_FILE.into()));
    steps.extend(files.into_iter().map(Step::Remove));
    steps.extend(directories.into_iter().filter(may_move).map(Step::Exchange));
    Ok(steps)
}

/// Each step names an entry of `--data-dir`.
enum Step {
    Link(&'static str),
    Copy(String),
    Remove(String),
    Exchange(&'static str),
}

impl Step {
    /// Each step is synced, so that a power loss cannot keep a later step and undo an earlier one.
    fn run(&self, root: &Path) -> io::Result<()> {
        let own = root.join(OWN_DIR);
        match self {
            Step::Link(name) => {
                if own.join(name).is_symlink() {
                    std::fs::remove_file(own.join(name))?;
                }
                symlink(path_to_root(root)?.join(name), own.join(name))?;
            }
            Step::Copy(name) => copy(&root.join(name), &own.join(name))?,
            Step::Remove(name) => ignore_missing(std::fs::remove_file(root.join(name)))?,
            Step::Exchange(name) => {
                let outside = root.join(name);
                match renameat_with(CWD, &outside, CWD, own.join(name), RenameFlags::EXCHANGE) {
                    Ok(()) => std::fs::remove_file(outside)?,
                    Err(error) => tracing::info!(name, %error, "linked a directory that cannot move"),
                }
            }
        }
        sync_dir(&own)?;
        sync_dir(root)
    }
}

/// The path from the member's own directory. It is relative, so that `--data-dir` can be moved, unless `member/`
/// is a link.
fn path_to_root(root: &Path) -> io::Result<PathBuf> {
    if root.join("member").is_symlink() {
        root.canonicalize()
    } else {
        Ok(PathBuf::from("../.."))
    }
}

/// Atomically gives `to` the content of `from`. If that is missing, so is `to` afterwards, because 0.6.0 may have
/// run since an interrupted attempt. Only the copy of `member.toml` stays, which may be the last intact one.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if !from.try_exists()? {
        if to.ends_with(COPY) {
            return Ok(());
        }
        return ignore_missing(std::fs::remove_file(to));
    }
    let partial = to.with_file_name("moving");
    ignore_missing(std::fs::remove_file(&partial))?;
    // A hard link needs no space, but `member/` may be on another file system.
    if std::fs::hard_link(from, &partial).is_err() {
        std::fs::copy(from, &partial)?;
        std::fs::File::open(&partial)?.sync_all()?;
    }
    std::fs::rename(&partial, to)?;
    // The rename does nothing if an earlier attempt has linked the same file.
    ignore_missing(std::fs::remove_file(partial))
}

/// Pontoon 0.1.0 kept the certificates of `--auto-tls` in `tls/`. Clients trust them, and may have that path.
fn link_certificates(root: &Path) -> io::Result<()> {
    for port in ["client", "peer"] {
        let old = Path::new("tls").join(port);
        let new = root.join("fixtures").join(port);
        let dir = root.join(&old);
        // A copy of `--data-dir` may have followed the link.
        if !dir.join("cert.pem").exists() || leads_into(&new, &dir) || is_duplicate(&dir, &new)? {
            continue;
        }
        // Nothing is synced, because the next start repeats these steps.
        std::fs::create_dir_all(root.join("fixtures"))?;
        // etcd's certificate is still here after a takeover by 0.1.0, which did not use it.
        ignore_missing(rename_dir(&new, &new.with_extension("etcd")))?;
        symlink(Path::new("..").join(old), new)?;
    }
    Ok(())
}
