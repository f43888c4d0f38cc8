//! `pontoon snapshot restore`: creates the data directory of a member whose new cluster starts from a backup.
//!
//! The restored state is kept in separate files until its cluster exists ([`super::initial_state`]).
//! `member.toml` stores the hash of its content, which the members compare to check that they restored the
//! same backup.
//!
//! A member that starts on an empty directory creates an empty cluster. So a restore first writes a marker
//! file, before it even opens the backup, and removes the marker last. No member starts on a directory that
//! has the marker, and only another restore replaces its contents.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use pontoon_archive::backup::etcd_wal::{self, EtcdWal};
use pontoon_archive::backup::{self, Backup, OpenError};

use super::durable_fs::{DirLock, create_dir_durably, ignore_missing, sync_dir};
use super::etcd_fence;
use super::initial_state::{RestoreSummary, remove_state, write_state};
use super::member_file::{MemberFile, RestoreOrigin};
use super::own_files::OWN_DIR;
use super::{DataDir, RESTORE_MARKER, RESTORED_SNAPSHOT, layout, migrate, wal_dir};

/// Entries that a file system or `--auto-tls` may leave in a data directory that has no member.
const LEFTOVERS: [&str; 3] = ["lost+found", "fixtures", "tls"];
/// A data directory of any release, or of etcd, has one of these entries.
const MEMBER_ENTRIES: [&str; 3] = ["member", "member.toml", "wal"];

/// The options of a restore.
#[derive(Debug, Clone)]
pub struct Restore {
    /// The backup, which may be a pipe.
    pub file: PathBuf,
    /// `--skip-hash-check`.
    pub skip_hash_check: bool,
    /// The directory to create; it may exist if it is empty, if only `member/` was removed, or if an earlier
    /// restore did not finish.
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
    /// Added to the newest revision. With `None`, the cluster chooses its
    /// [first revision](crate::raft::recovery::first_revision) when it is created. Unless this is 0, the history is
    /// compacted, so that watchers of the old cluster detect that they missed events.
    pub bump_revision: Option<i64>,
}

impl Restore {
    /// Restores the backup. If this fails or is interrupted, it can be repeated.
    pub fn run(&self) -> anyhow::Result<RestoreSummary> {
        let root = &self.data_dir;
        let target = UnfinishedRestore::begin(root, self.wal_dir.as_deref())?;
        let file = || self.file.display().to_string();
        let (backup, summary) = self.open(&target.dir).with_context(file)?;
        if let Some(wal) = etcd_wal::directory_for(&self.file) {
            EtcdWal::read(&wal, backup.consistent_index().with_context(file)?)?.check_applied()?;
        }
        let summary = match self.bump_revision {
            Some(bump) => summary.bumped(bump)?,
            None => summary.skipping(0),
        };
        let dir = &target.dir;
        if let Some(wal) = &self.wal_dir {
            wal_dir::link(root, dir, wal)?;
        }
        let write = || -> anyhow::Result<()> {
            // A bump changes the state, but a skip takes effect only at the bootstrap. The members must agree on
            // that too, or the one that bootstraps could reuse revisions that another was restored to skip.
            let skips = if summary.floor.is_some() { "skip-" } else { "" };
            let origin = RestoreOrigin {
                hash: format!("{skips}{}", write_state(&backup, summary, dir)?),
                initial_cluster: self.initial_cluster.clone(),
                token: self.token.clone(),
            };
            MemberFile::new(&self.name, Some(origin)).write(dir)?;
            std::fs::remove_file(dir.join(RESTORE_MARKER))?;
            Ok(sync_dir(dir)?)
        };
        write().with_context(|| format!("cannot restore into {}", root.display()))?;
        Ok(summary)
    }

    fn open(&self, scratch: &Path) -> anyhow::Result<(Backup, RestoreSummary)> {
        let file = backup::open_input(&self.file, scratch)?;
        match Backup::read_file(file, self.skip_hash_check, RestoreSummary::of) {
            Err(error @ OpenError::NoChecksum) => bail!("{error}: use --skip-hash-check to accept it"),
            Err(OpenError::Io(error)) => Err(error.into()),
            opened => Ok(opened?),
        }
    }
}

/// A locked data directory that has the marker and no data.
pub struct UnfinishedRestore {
    /// The directory of the member's own files.
    dir: PathBuf,
    _lock: DirLock,
}

impl UnfinishedRestore {
    /// Marks an unused directory, so that no member starts on it until a restore has succeeded.
    pub fn begin(root: &Path, wal_dir: Option<&Path>) -> anyhow::Result<UnfinishedRestore> {
        create_dir_durably(root).with_context(|| format!("cannot use --data-dir {}", root.display()))?;
        let lock = DirLock::acquire(root);
        // A running member's directory is better described as not empty.
        let unused = check_unused(root);
        // Unrelated files stop a restore, but not a member, so that directory needs the marker too.
        let is_without_member = |name| matches!(root.join(name).try_exists(), Ok(false));
        let unused = match unused {
            Err(error) if !MEMBER_ENTRIES.into_iter().all(is_without_member) => return Err(error),
            unused => unused,
        };
        let lock = lock?;
        migrate::run(root, wal_dir)?;
        let dir = layout::prepare(root)?;
        let mark = || {
            std::fs::write(dir.join(RESTORE_MARKER), "")?;
            sync_dir(&dir)?;
            // Without the fence, etcd would start here with an empty store.
            etcd_fence::raise(root)?;
            remove_state(&dir)?;
            if dir.join("wal").is_symlink() {
                std::fs::remove_file(dir.join("wal"))?;
            }
            ignore_missing(std::fs::remove_file(dir.join("member.toml")))
        };
        mark().with_context(|| format!("cannot restore into {}", root.display()))?;
        unused.map(|()| UnfinishedRestore { dir, _lock: lock })
    }
}

/// Fails if the directory has anything that a restore could destroy.
fn check_unused(root: &Path) -> anyhow::Result<()> {
    let context = || format!("cannot use --data-dir {}", root.display());
    for entry in std::fs::read_dir(root).with_context(context)? {
        let entry = entry.with_context(context)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        ensure!(
            has_no_files(&entry.path())
                || LEFTOVERS.contains(&name.as_str())
                || migrate::from_0_2::is_leftover(root, &name)
                || name == "member" && is_unfinished(root),
            "--data-dir {} is not empty: it contains {name}; a restore creates a new member, so move the \
             old files away or choose another directory",
            root.display()
        );
    }
    Ok(())
}

/// Whether `path` is a directory that contains only such directories.
fn has_no_files(path: &Path) -> bool {
    let is_empty_dir = |entry: std::fs::DirEntry| !entry.path().is_symlink() && has_no_files(&entry.path());
    std::fs::read_dir(path).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_empty_dir)))
}

/// Whether `member/` has the marker, and no data that a member or etcd has written.
fn is_unfinished(root: &Path) -> bool {
    let own = root.join(OWN_DIR);
    own.join(RESTORE_MARKER).exists()
        && !wal_dir::has_log(&own.join("wal"))
        && !etcd_fence::has_etcd_data(root)
}

impl DataDir {
    /// Prepares a backup as the state of the cluster that this member is about to create, and returns its
    /// file. That cluster skips the revisions of earlier ones, of which `known_revision` is the highest on
    /// record.
    pub fn prepare_restore(&self, file: &Path, known_revision: i64) -> anyhow::Result<PathBuf> {
        let (backup, summary) = Backup::open_and_read(file, false, RestoreSummary::of)?;
        write_state(&backup, summary.skipping(known_revision), &self.path)?;
        Ok(self.join(RESTORED_SNAPSHOT))
    }
}
