//! Finds the member's own files in `--data-dir`.
//!
//! Scripts written for etcd treat `member/` as the member: they wipe it, move it, and restore into it. The
//! member's files are therefore stored under it:
//!
//! ```text
//! member/pontoon/                    the member's own files
//! member/snap                        a file, which keeps etcd from starting (see `etcd_fence`)
//! member/snap.etcd/, member/wal/     etcd's files, after a takeover
//! ```
//!
//! Pontoon 0.1.0 put its files directly into `--data-dir`. They stay there. [`migration`] removes the links
//! and the state that Pontoon 0.2.0 put there.
//!
//! A directory can end up with two members, for example if etcd ran between two starts of Pontoon. A Pontoon
//! member that has no cluster yet is discarded, as it has neither voted nor accepted a write. Otherwise the
//! operator must choose.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use pontoon_archive::backup::Backup;
use pontoon_proto::message;

use super::durable_fs::{DirLock, cannot_write, create_dir_durably};
use super::etcd_fence::{self, has_etcd_data};
use super::member_file::{MemberFile, log_without_member};
use super::migration::{self, TopLevel};
use super::own_files::{OWN_DIR, discard};
use super::{RESTORE_MARKER, initial_state, wal_dir};

/// Returns the directory of the member's own files, and creates it if necessary. If unfenced etcd data
/// remains afterwards, that directory is empty. The caller must hold the [`DirLock`].
pub(super) fn prepare(root: &Path, wal_dir: Option<&Path>) -> anyhow::Result<PathBuf> {
    let own = root.join(OWN_DIR);
    migration::run(root, wal_dir)?;
    if has_etcd_data(root) && own.exists() {
        ensure!(!has_cluster(&own)?, two_members_error(root));
        discard(&own).with_context(|| cannot_write(root))?;
    }
    if has_top_level_member(root)? {
        if !has_etcd_data(root) && !MemberFile::exists(&own) {
            return Ok(root.to_path_buf());
        }
        // Pontoon 0.1.0 may still be running here.
        let mut lock = DirLock::new(root);
        lock.add_lock_file(root)?;
        if has_cluster(root)? {
            ensure!(has_etcd_data(root) && was_taken_over(root)?, two_members(root));
            etcd_fence::raise(root).with_context(|| cannot_write(root))?;
            return Ok(root.to_path_buf());
        }
        discard(root).with_context(|| cannot_write(root))?;
        std::fs::remove_file(root.join("lock")).with_context(|| cannot_write(root))?;
    }
    if !MemberFile::exists(&own) && wal_dir::has_log(&root.join("wal")) {
        bail!(log_without_member(root));
    }
    let create = || {
        create_dir_durably(&root.join("member"))?;
        create_dir_durably(&own)
    };
    create().with_context(|| format!("{}: check its permissions", cannot_write(root)))?;
    Ok(own)
}

/// Returns the directory of an existing member's own files, without changing anything.
pub(super) fn find(root: &Path) -> anyhow::Result<PathBuf> {
    let own = root.join(OWN_DIR);
    if has_top_level_member(root)? {
        ensure!(!MemberFile::exists(&own), two_members(root));
        return Ok(root.to_path_buf());
    }
    if has_etcd_data(root) {
        ensure!(!has_cluster(&own)?, two_members_error(root));
        bail!(
            "--data-dir {0} holds etcd's data: to start a new cluster from it, run\n  pontoon snapshot \
             restore {0}/member/snap/db --skip-hash-check --data-dir NEW",
            root.display()
        );
    }
    ensure!(
        MemberFile::exists(&own),
        "--data-dir {} holds no member: there is no {OWN_DIR}/member.toml",
        root.display()
    );
    Ok(own)
}

/// Whether Pontoon 0.1.0 created a member here, or started to.
fn has_top_level_member(root: &Path) -> anyhow::Result<bool> {
    Ok(TopLevel::of(root)? == TopLevel::Member || root.join(RESTORE_MARKER).exists())
}

fn has_cluster(dir: &Path) -> anyhow::Result<bool> {
    Ok(MemberFile::exists(dir) && MemberFile::read(dir)?.has_cluster())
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

fn two_members_error(root: &Path) -> String {
    message::pontoon_and_etcd_members(root.display(), OWN_DIR)
}

fn two_members(root: &Path) -> String {
    message::two_pontoon_members(root.display())
}
