//! `pontoon snapshot restore`: creates the data directory of a member whose new cluster starts from a backup.
//!
//! The restored state is kept in separate files until its cluster exists ([`super::initial_state`]).
//! `member.toml` stores the hash of its content, which the members compare to check that they restored the
//! same backup. While the directory is being written, a marker file prevents any member from starting on it.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use pontoon_archive::backup::Backup;
use pontoon_archive::backup::etcd_wal::{self, EtcdWal};

use super::durable_fs::{DirLock, create_dir_durably, sync_dir};
use super::etcd_fence::EtcdFence;
use super::initial_state::{RestoreSummary, write_state};
use super::member_file::{MemberFile, RestoreOrigin};
use super::{DataDir, RESTORE_MARKER, RESTORED_SNAPSHOT, layout, migration, wal_dir};

/// Entries that a file system or `--auto-tls` may leave in a data directory that has no member.
const LEFTOVERS: [&str; 3] = ["lost+found", "fixtures", "tls"];

/// The options of a restore.
#[derive(Debug, Clone)]
pub struct Restore {
    /// The backup.
    pub file: PathBuf,
    /// `--skip-hash-check`.
    pub skip_hash_check: bool,
    /// The directory to create; it may exist if it is empty, or if only `member/` was removed.
    pub data_dir: PathBuf,
    /// `--wal-dir`.
    pub wal_dir: Option<PathBuf>,
    /// The member's name.
    pub name: String,
    /// The new cluster, sorted, as text. Compared with `--initial-cluster` when the member starts, unless it
    /// is empty.
    pub initial_cluster: String,
    /// The new cluster's token.
    pub token: String,
    /// Added to the newest revision, so that it exceeds every revision that clients of the old cluster may
    /// have seen.
    pub bump_revision: i64,
    /// Compacts everything before the newest revision, so that watchers of the old cluster detect that they
    /// missed events.
    pub mark_compacted: bool,
}

impl Restore {
    /// Restores the backup. If it is interrupted, the directory must be emptied before it can be used.
    pub fn run(&self) -> anyhow::Result<RestoreSummary> {
        let file = || self.file.display().to_string();
        let opened = Backup::open_and_read(&self.file, self.skip_hash_check, RestoreSummary::of);
        let (backup, summary) = opened.with_context(file)?;
        if let Some(wal) = etcd_wal::directory_for(&self.file) {
            EtcdWal::read(&wal, backup.consistent_index().with_context(file)?)?.check_applied()?;
        }
        let summary = summary.advanced(self.bump_revision, self.mark_compacted)?;

        let root = &self.data_dir;
        create_dir_durably(root).with_context(|| format!("cannot use --data-dir {}", root.display()))?;
        let _lock = self.lock_empty_dir()?;
        let dir = layout::prepare(root, self.wal_dir.as_deref())?;
        if let Some(wal) = &self.wal_dir {
            // Leave the directory empty, so that the command can be repeated.
            wal_dir::link(root, &dir, wal).inspect_err(|_| {
                let _ = std::fs::remove_dir(&dir);
            })?;
        }
        let write = || -> anyhow::Result<()> {
            let marker = dir.join(RESTORE_MARKER);
            std::fs::write(&marker, "")?;
            sync_dir(&dir)?;
            // Without the fence, etcd would start here with an empty store.
            EtcdFence::new(root, &dir, None).raise()?;
            let origin = RestoreOrigin {
                hash: write_state(&backup, summary, &dir)?,
                initial_cluster: self.initial_cluster.clone(),
                token: self.token.clone(),
            };
            MemberFile::new(&self.name, Some(origin)).write(&dir)?;
            std::fs::remove_file(&marker)?;
            Ok(sync_dir(&dir)?)
        };
        write().with_context(|| format!("cannot restore into {}", root.display()))?;
        Ok(summary)
    }

    fn lock_empty_dir(&self) -> anyhow::Result<DirLock> {
        let root = &self.data_dir;
        let context = || format!("cannot use --data-dir {}", root.display());
        for entry in std::fs::read_dir(root).with_context(context)? {
            let entry = entry.with_context(context)?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_empty = std::fs::read_dir(entry.path()).is_ok_and(|mut files| files.next().is_none());
            ensure!(
                is_empty || LEFTOVERS.contains(&name.as_str()) || migration::is_leftover(root, &name),
                "--data-dir {} is not empty: it contains {name}; a restore creates a new member, so move the \
                 old files away or choose another directory",
                root.display()
            );
        }
        DirLock::acquire(root)
    }
}

impl DataDir {
    /// Prepares a backup as the state of the cluster that this member is about to create, and returns its
    /// file. Its history is compacted, and its revision advances by `bump_revision`.
    pub fn prepare_restore(&self, file: &Path, bump_revision: i64) -> anyhow::Result<PathBuf> {
        let (backup, summary) = Backup::open_and_read(file, false, RestoreSummary::of)?;
        write_state(&backup, summary.advanced(bump_revision, true)?, &self.path)?;
        Ok(self.join(RESTORED_SNAPSHOT))
    }
}
