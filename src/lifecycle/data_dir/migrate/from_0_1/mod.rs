//! Moves a member that Pontoon 0.1.0 created from `--data-dir` into `member/pontoon/`.
//!
//! Releases up to 0.6.0 ran such a member in place, so it may have any of their files. A directory that cannot
//! move, because it is a mount point or the `--wal-dir`, stays and is linked.
//!
//! `member.toml` moves last. Until then the member is found at the top level, and the next start continues.
//!
//! `member/` may hold another member, for example if etcd ran between two starts of Pontoon. The member at the
//! top level is then discarded if it has no cluster, as it has neither voted nor accepted a write. Otherwise
//! the operator must choose.

#[cfg(test)]
mod tests;

use std::io::{self, ErrorKind};
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context, ensure};
use pontoon_archive::backup::Backup;
use pontoon_proto::message;

use super::from_0_2::TopLevel;
use crate::lifecycle::data_dir::duplicate::{is_duplicate, leads_into};
use crate::lifecycle::data_dir::durable_fs::{
    DirLock, cannot_write, create_dir_durably, ignore_missing, rename_dir, sync_dir,
};
use crate::lifecycle::data_dir::etcd_fence::{self, has_etcd_data};
use crate::lifecycle::data_dir::member_file::MemberFile;
use crate::lifecycle::data_dir::own_files::{self, OWN_DIR};
use crate::lifecycle::data_dir::wal_dir::link_target;
use crate::lifecycle::data_dir::{RESTORE_MARKER, initial_state};

/// The names that releases up to 0.6.0 used, apart from those with a number and those in [`LAST`].
const NAMES: [&str; 15] = [
    "wal",
    "wal.duplicate",
    "snapshots",
    "state",
    "state.damaged",
    "running",
    "nospace",
    "diverged",
    "diverged-state",
    "archives.json",
    "archives-used.json",
    "voter-pools.json",
    "spool",
    "restored.snapshot",
    "restored.snapshot.new",
];
/// These identify the member. The marker of an unfinished restore may be the only one of them.
const LAST: [&str; 3] = ["member.copy", "member.toml", RESTORE_MARKER];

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
        for name in plan(root)? {
            let context = || format!("cannot move {} into {OWN_DIR}", root.join(&name).display());
            move_inside(root, &name, wal_dir).with_context(context)?;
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

/// The entries of `--data-dir` that belong to the member, in the order in which they move.
fn plan(root: &Path) -> anyhow::Result<Vec<String>> {
    let context = || format!("cannot read --data-dir {}", root.display());
    let mut present = Vec::new();
    for entry in std::fs::read_dir(root).with_context(context)? {
        present.extend(entry.with_context(context)?.file_name().into_string());
    }
    let is_data = |name: &str| NAMES.contains(&name) || name.ends_with(".values");
    let data = present.iter().map(String::as_str).filter(|name| is_data(name));
    let last = LAST
        .into_iter()
        .filter(|name| present.iter().any(|entry| entry == name));
    Ok(data.chain(last).map(String::from).collect())
}

/// Each move is synced, so that a power loss cannot keep a later one and undo an earlier one.
fn move_inside(root: &Path, name: &str, wal_dir: Option<&Path>) -> anyhow::Result<()> {
    let own = root.join(OWN_DIR);
    create_dir_durably(&root.join("member"))?;
    create_dir_durably(&own)?;
    let (from, to) = (root.join(name), own.join(name));
    let link = || -> anyhow::Result<()> {
        if !leads_into(&to, &from) {
            symlink(link_target(root, &own, &from)?, &to)?;
        }
        Ok(sync_dir(&own)?)
    };
    // The second case is a mount point that an interrupted attempt has already linked.
    let must_stay =
        wal_dir.is_some_and(|dir| leads_into(dir, &from)) || (to.is_symlink() && !from.is_symlink());
    if must_stay {
        return link();
    }
    if from.is_symlink() {
        // Renaming the link would change the meaning of a relative target.
        link()?;
        std::fs::remove_file(&from)?;
    } else if to.is_dir() && is_duplicate(&from, &to)? {
        // On overlayfs, `rename_dir` was interrupted before it had removed the source.
        std::fs::remove_dir_all(&from)?;
    } else {
        match rename_dir(&from, &to) {
            // The directory is a mount point.
            Err(error) if error.kind() == ErrorKind::ResourceBusy => return link(),
            renamed => renamed?,
        }
    }
    sync_dir(&own)?;
    Ok(sync_dir(root)?)
}

/// Pontoon 0.1.0 kept the certificates of `--auto-tls` in `tls/`. Clients trust them, and may have that path.
fn link_certificates(root: &Path) -> io::Result<()> {
    for port in ["client", "peer"] {
        let old = Path::new("tls").join(port);
        let new = root.join("fixtures").join(port);
        if !root.join(&old).join("cert.pem").exists() || leads_into(&new, &root.join(&old)) {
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
