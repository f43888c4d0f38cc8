//! `pontoon snapshot restore`: creates the data directory of a member whose new cluster starts with a backup.
//!
//! The restored state is a file of its own until its cluster exists ([`bootstrap_from_backup`]). `member.toml` has
//! the hash of its content, by which the members see that they have restored the same. While the directory is being
//! written it has a marker file, with which no member starts.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};

use super::durable_fs::{create_private_dir, sync_dir};
use super::member_file::{MemberFile, RestoreOrigin};
use super::{RESTORE_MARKER, RESTORED_SNAPSHOT};
use crate::backup::{Backup, etcd_wal};
use crate::raft::bootstrap_from_backup;
use crate::state::snapshot_records;
use crate::storage::fs::RealFs;

/// What to restore, and for which member.
#[derive(Debug, Clone)]
pub struct Restore {
    /// The backup.
    pub file: PathBuf,
    /// `--skip-hash-check`.
    pub skip_hash_check: bool,
    /// The directory to create; it may exist if it is empty.
    pub data_dir: PathBuf,
    /// The member's name.
    pub name: String,
    /// The new cluster, sorted, as text. Compared with `--initial-cluster` when the member starts, unless it is empty.
    pub initial_cluster: String,
    /// The new cluster's token.
    pub token: String,
    /// Added to the newest revision, so that it exceeds all that clients of the old cluster may have seen.
    pub bump_revision: i64,
    /// Compacts everything before the newest revision, so that watchers from there learn that they missed events.
    pub mark_compacted: bool,
}

/// What was restored.
#[derive(Debug, Clone, Copy)]
pub struct RestoreSummary {
    /// The newest revision.
    pub revision: i64,
    /// The compacted revision, −1 for none.
    pub compacted: i64,
    /// Versions of keys, deletions included.
    pub versions: u64,
}

impl Restore {
    /// Restores the backup. If it is interrupted, the directory must be emptied before it can be used.
    pub fn run(&self) -> anyhow::Result<RestoreSummary> {
        self.restore(begin)
    }

    /// The same into a directory that may have other files.
    pub(super) fn run_in_place(&self) -> anyhow::Result<RestoreSummary> {
        self.restore(write_marker)
    }

    fn restore(&self, begin: fn(&Path) -> anyhow::Result<PathBuf>) -> anyhow::Result<RestoreSummary> {
        let path = || format!("{}", self.file.display());
        let backup = Backup::open(&self.file, self.skip_hash_check).with_context(path)?;
        if let Some(log) = etcd_wal::beside(&self.file) {
            let missing = etcd_wal::writes_after(&log, backup.consistent_index().with_context(path)?)?;
            ensure!(
                missing == 0,
                "the log of that etcd has {missing} writes that its database lacks, or does not account for: start it \
                 once more, put any key, stop it in good order, and try again"
            );
        }
        let (revision, versions) = backup.revision().with_context(path)?;
        let compacted = backup.compacted().with_context(path)?;
        let unversioned = backup.unversioned_records().with_context(path)?;
        let revision = revision
            .checked_add(self.bump_revision)
            .context("--bump-revision: the revision would be too large")?;
        let compacted = if self.mark_compacted { revision } else { compacted };
        let marker = begin(&self.data_dir)?;
        let write = || -> anyhow::Result<()> {
            let records = snapshot_records(revision, compacted, unversioned, backup.versions()?);
            let snapshot = self.data_dir.join(RESTORED_SNAPSHOT);
            let origin = RestoreOrigin {
                hash: bootstrap_from_backup::write_initial_state(&RealFs, &snapshot, records)?,
                initial_cluster: self.initial_cluster.clone(),
                token: self.token.clone(),
            };
            MemberFile::new(&self.name, Some(origin)).write(&self.data_dir)?;
            std::fs::remove_file(&marker)?;
            Ok(sync_dir(&self.data_dir)?)
        };
        write().with_context(|| format!("cannot restore into {}", self.data_dir.display()))?;
        Ok(RestoreSummary {
            revision,
            compacted,
            versions,
        })
    }
}

/// Creates the directory, which must be empty, and the marker that it is not complete. Returns the marker.
fn begin(dir: &Path) -> anyhow::Result<PathBuf> {
    let cannot = || format!("cannot use --data-dir {}", dir.display());
    create_private_dir(dir).with_context(cannot)?;
    if std::fs::read_dir(dir).with_context(cannot)?.next().is_some() {
        bail!(
            "--data-dir {} is not empty: a restore makes a new member, give it a directory of its own",
            dir.display()
        );
    }
    write_marker(dir)
}

fn write_marker(dir: &Path) -> anyhow::Result<PathBuf> {
    let cannot = || format!("cannot use --data-dir {}", dir.display());
    let marker = dir.join(RESTORE_MARKER);
    std::fs::write(&marker, "").with_context(cannot)?;
    sync_dir(dir).with_context(cannot)?;
    Ok(marker)
}
