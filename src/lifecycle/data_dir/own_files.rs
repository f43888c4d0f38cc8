//! Detects and removes a member's own files. [`super::layout`] describes their location.

use std::io;
use std::path::Path;

use pontoon_archive::backup::etcd_wal;

use super::durable_fs::{ignore_missing, remove_dir, sync_dir};
use super::member_file::{COPY, MemberFile};
use super::{RESTORE_MARKER, archive_locations, initial_state, obsolete, voter_pools};

/// The directory of the member's own files, relative to `--data-dir`.
pub(super) const OWN_DIR: &str = "member/pontoon";

/// Whether a Pontoon member exists in either location.
pub(super) fn has_member(root: &Path) -> bool {
    MemberFile::exists(root) || MemberFile::exists(&root.join(OWN_DIR))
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
