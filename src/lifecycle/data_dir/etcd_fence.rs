//! Prevents etcd from starting on a data directory that Pontoon uses.
//!
//! If an upgrade tool rolled back to etcd's image, etcd would serve the data as of the takeover, or an empty
//! store. Every version of etcd exits if `member/snap` is not a directory. A member therefore renames that
//! directory to `member/snap.etcd`, and puts a file in its place. It does so before it stores a cluster id,
//! and thus before it can vote or accept a write. Until then, etcd can still be started.
//!
//! The fence also ensures that the same data is never taken over twice, whatever happens to the member's own
//! files.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use pontoon_archive::backup::etcd_wal;

use super::durable_fs::{ignore_missing, rename_dir, sync_dir};

// Relative to `--data-dir`.
pub(super) const SNAP_DIR: &str = "member/snap";
pub(super) const DATABASE: &str = "member/snap/db";
pub(super) const WAL_DIR: &str = "member/wal";
const KEPT_SNAP_DIR: &str = "member/snap.etcd";

const NOTICE: &str = "This file keeps etcd from starting: the member's current data is in Pontoon's format.\n\
                      To go back to etcd, see \"Back to etcd\" in Pontoon's docs/operating/from-etcd.md.\n";

/// The fence of an open data directory.
pub(super) struct EtcdFence {
    root: PathBuf,
    /// etcd's database, locked from the takeover until the fence is raised, so that etcd can't change it in
    /// between.
    database: Mutex<Option<File>>,
}

impl EtcdFence {
    pub fn new(root: &Path, database: Option<File>) -> EtcdFence {
        EtcdFence {
            root: root.to_path_buf(),
            database: Mutex::new(database),
        }
    }

    /// Raises the fence. The change is durable on return.
    pub fn raise(&self) -> io::Result<()> {
        let mut database = self.database.lock();
        raise(&self.root)?;
        *database = None;
        Ok(())
    }
}

/// Whether `--data-dir` contains etcd data that is not fenced.
pub(super) fn has_etcd_data(root: &Path) -> bool {
    match std::fs::read_dir(root.join(SNAP_DIR)) {
        Ok(mut files) => files.next().is_some(),
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => false,
        // A WAL without its database must not be mistaken for an empty directory.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let is_used = root.join(KEPT_SNAP_DIR).exists() || super::own_files::has_member(root);
            !is_used && etcd_wal::exists(&root.join(WAL_DIR))
        }
        Err(_) => root.join(SNAP_DIR).exists(),
    }
}

pub(super) fn raise(root: &Path) -> io::Result<()> {
    let snap = root.join(SNAP_DIR);
    let kept = root.join(KEPT_SNAP_DIR);
    if snap.is_file() {
        return Ok(());
    }
    if has_etcd_data(root) {
        // A copy from an earlier takeover is older than the data that replaces it.
        ignore_missing(std::fs::remove_dir_all(&kept))?;
        rename_dir(&snap, &kept)?;
        tracing::info!(kept = %kept.display(), "moved etcd's database aside; etcd can no longer start on --data-dir");
    } else {
        ignore_missing(std::fs::remove_dir(&snap))?;
    }
    // The content need not be durable: an empty file stops etcd too.
    File::create(&snap)?.write_all(NOTICE.as_bytes())?;
    sync_dir(&root.join("member"))
}
