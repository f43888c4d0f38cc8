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
//! [`migrate`] converts the directories of earlier releases.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use pontoon_proto::message;

use super::durable_fs::{cannot_write, create_dir_durably};
use super::etcd_fence::has_etcd_data;
use super::member_file::{MemberFile, log_without_member};
use super::own_files::{self, OWN_DIR};
use super::{aside, migrate, wal_dir};

/// Returns the directory of the member's own files, and creates it if necessary. If unfenced etcd data
/// remains afterwards, that directory is empty. The directory must be locked and migrated.
pub(super) fn prepare(root: &Path) -> anyhow::Result<PathBuf> {
    let own = root.join(OWN_DIR);
    own_files::discard_if_etcd_ran_since(root)?;
    // A member that was set aside may still have its log there.
    if !MemberFile::exists(&own) && wal_dir::has_log(&root.join("wal")) && aside::list(root)?.is_empty() {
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
    // Only a starting member migrates this layout, because only it has `--wal-dir`.
    if migrate::has_top_level_member(root)? {
        ensure!(
            !MemberFile::exists(&own),
            message::two_pontoon_members(root.display())
        );
        return Ok(root.to_path_buf());
    }
    if has_etcd_data(root) {
        ensure!(
            !own_files::has_cluster(&own)?,
            message::pontoon_and_etcd_members(root.display(), OWN_DIR)
        );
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
