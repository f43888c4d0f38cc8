//! Detects and removes a member's own files. [`super::layout`] describes their location.

use std::io;
use std::path::Path;

use anyhow::{Context, ensure};
use pontoon_archive::backup::etcd_wal;
use pontoon_proto::message;

use super::durable_fs::{cannot_write, ignore_missing, remove_dir, sync_dir};
use super::etcd_fence::has_etcd_data;
use super::member_file::{COPY, MemberFile};
use super::{RESTORE_MARKER, archive_locations, initial_state, obsolete, voter_pools};

/// The directory of the member's own files, relative to `--data-dir`.
pub(super) const OWN_DIR: &str = "member/pontoon";

/// Whether a Pontoon member exists, including one that is not migrated yet.
pub(super) fn has_member(root: &Path) -> bool {
    MemberFile::exists(root) || MemberFile::exists(&root.join(OWN_DIR))
}

/// Whether `dir` has a member that belongs to a cluster.
pub(super) fn has_cluster(dir: &Path) -> anyhow::Result<bool> {
    Ok(MemberFile::exists(dir) && MemberFile::read(dir)?.has_cluster())
}

/// A directory has two members if etcd ran between two starts of Pontoon. Pontoon's is discarded if it has no
/// cluster, as it has neither voted nor accepted a write. Otherwise the operator must choose.
pub(super) fn discard_if_etcd_ran_since(root: &Path) -> anyhow::Result<()> {
    let own = root.join(OWN_DIR);
    if has_etcd_data(root) && own.exists() {
        ensure!(
            !has_cluster(&own)?,
            message::pontoon_and_etcd_members(root.display(), OWN_DIR)
        );
        discard(&own).with_context(|| cannot_write(root))?;
    }
    Ok(())
}

/// Removes the files of a member that has no cluster, or whose data is no longer needed.
pub(super) fn discard(dir: &Path) -> io::Result<()> {
    for name in ["wal", "snapshots", "state"].map(|name| dir.join(name)) {
        // etcd may have run with the same `--wal-dir` since.
        if name.exists() && !etcd_wal::exists(&name) {
            remove_dir(&name)?;
        }
        if name.is_symlink() {
            std::fs::remove_file(name)?;
        }
    }
    remove_dir(&dir.join("spool"))?;
    initial_state::remove_state(dir)?;
    // Remove these last, so that the next start completes an interrupted removal.
    for name in [
        archive_locations::FILE,
        archive_locations::USED_FILE,
        obsolete::FILE,
        voter_pools::FILE,
        "running",
        COPY,
        "member.toml",
        RESTORE_MARKER,
    ] {
        ignore_missing(std::fs::remove_file(dir.join(name)))?;
    }
    sync_dir(dir)
}
