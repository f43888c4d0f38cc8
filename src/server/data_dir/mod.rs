//! The data directory: which member it belongs to, in which format, and how the last run left it.
//!
//! ```text
//! member.toml         format, member id, name, cluster id (0 without a cluster), whether there is a log, whether the
//!                     cluster removed the member, whether it was made a cluster of its own
//! lock                locked while a process uses the directory
//! running             present while the member runs, and after it stopped without closing (see `running_marker`)
//! restored.snapshot   state restored from a backup, until its cluster exists; `restoring` while it is being written
//! spool/              backups being sent to clients
//! wal/                the log; with `--wal-dir` a link to that
//! snapshots/          snapshot files
//! state/<n>/          the applied state
//! ```
//!
//! [`DataDir`] is the opened and locked directory. [`member_file`] reads and writes `member.toml`, [`running_marker`]
//! decides whether the applied state survived, [`durable_fs`] makes directories durable. [`restore`] fills a new
//! directory from a backup, [`etcd_takeover`] that of an etcd from its database, and [`force_new_cluster`] makes an
//! existing one a cluster of its own.

mod durable_fs;
pub mod etcd_takeover;
pub mod force_new_cluster;
mod member_file;
pub mod restore;
mod running_marker;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, bail};

use self::durable_fs::{cannot_write, create_dir_durably, lock, make_private, remove_dir, sync_dir};
use self::member_file::{MemberFile, parse_id};
pub use self::member_file::{Recovery, RestoreOrigin, random_id};
use crate::journal::PreviousExit;

/// Present while a restore into the directory is under way.
const RESTORE_MARKER: &str = "restoring";
/// The restored state, until a cluster has started with it.
const RESTORED_SNAPSHOT: &str = "restored.snapshot";

/// An opened and locked data directory.
pub struct DataDir {
    path: PathBuf,
    member: Arc<Mutex<MemberFile>>,
    trust_state: bool,
    previous_exit: PreviousExit,
    /// Released when the process ends, however it ends.
    _lock: File,
}

impl DataDir {
    /// Opens the directory of the member `name`. Creates it, with a new random member id, if there is none.
    pub fn open(path: &Path, name: &str) -> anyhow::Result<DataDir> {
        create_dir_durably(path).with_context(|| {
            format!(
                "cannot create --data-dir {}: check the path and its permissions",
                path.display()
            )
        })?;
        // A takeover that was broken off begins anew.
        if path.join(RESTORE_MARKER).exists() && !etcd_takeover::is_pending(path) {
            bail!(
                "--data-dir {} is not complete: a restore into it was broken off; empty it and restore again",
                path.display()
            );
        }
        let lock = lock(path)?;
        if let Err(error) = make_private(path) {
            tracing::warn!(%error, "other users of this machine may be able to read --data-dir");
        }
        if etcd_takeover::is_pending(path) {
            etcd_takeover::run(path, name)?;
        }
        let is_new = !MemberFile::exists(path);
        let member = match is_new {
            true => MemberFile::create(path, name)?,
            false => MemberFile::read_for(path, name)?,
        };
        let (previous_exit, trust_state) = match is_new {
            true => (PreviousExit::First, true),
            false => running_marker::last_run(path),
        };
        if trust_state {
            // Before the state is read or written to, so that a crash from here on is noticed.
            running_marker::write_opening(path).with_context(|| cannot_write(path))?;
        }
        Ok(DataDir {
            path: path.to_path_buf(),
            member: Arc::new(Mutex::new(member)),
            trust_state,
            previous_exit,
            _lock: lock,
        })
    }

    /// Has the log in a directory of its own, `--wal-dir`, which may be on another disk. A link leads there, so that later
    /// starts find it with or without the setting.
    pub fn place_log(&self, dir: &Path) -> anyhow::Result<()> {
        let link = self.path.join("wal");
        let context = || format!("--wal-dir {}", dir.display());
        if !link.exists() {
            if let Ok(missing) = std::fs::read_link(&link) {
                bail!(
                    "the log's directory {} is missing: is its disk mounted?",
                    missing.display()
                );
            }
            create_dir_durably(dir).with_context(context)?;
            let is_log =
                |entry: std::fs::DirEntry| entry.path().extension().is_some_and(|ending| ending == "wal");
            anyhow::ensure!(
                !std::fs::read_dir(dir)
                    .with_context(context)?
                    .flatten()
                    .any(is_log),
                "{}: it has the log of another member: a new one needs a directory of its own",
                context()
            );
            let dir = dir.canonicalize().with_context(context)?;
            std::os::unix::fs::symlink(dir, &link).with_context(|| cannot_write(&self.path))?;
            return sync_dir(&self.path).with_context(|| cannot_write(&self.path));
        }
        let present = link.canonicalize().with_context(context)?;
        anyhow::ensure!(
            dir.canonicalize().is_ok_and(|dir| dir == present),
            "{0}: this member's log is in {1}; to move it, while the member is stopped:\n  mv {1} {2} && ln -sfn {2} {3}",
            context(),
            present.display(),
            dir.display(),
            link.display()
        );
        Ok(())
    }

    /// Opens the directory of a member that does not run, whatever its name, without changing it.
    pub fn open_offline(path: &Path) -> anyhow::Result<DataDir> {
        anyhow::ensure!(
            MemberFile::exists(path),
            "--data-dir {} holds no member: there is no member.toml",
            path.display()
        );
        let lock = lock(path)?;
        Ok(DataDir {
            path: path.to_path_buf(),
            member: Arc::new(Mutex::new(MemberFile::read(path)?)),
            trust_state: running_marker::last_run(path).1,
            previous_exit: PreviousExit::Clean,
            _lock: lock,
        })
    }

    fn member(&self) -> MutexGuard<'_, MemberFile> {
        self.member.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// This member's name.
    pub fn name(&self) -> String {
        self.member().name.clone()
    }

    /// This member's id.
    pub fn member_id(&self) -> anyhow::Result<u64> {
        parse_id(&self.member().member_id)
    }

    /// The cluster's id, 0 without a cluster.
    pub fn cluster_id(&self) -> anyhow::Result<u64> {
        parse_id(&self.member().cluster_id)
    }

    /// How the last run ended.
    pub fn previous_exit(&self) -> PreviousExit {
        self.previous_exit
    }

    /// A file or directory inside.
    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Returns the function that makes the cluster's id durable, for [`Identity`](crate::raft::identity::Identity).
    pub fn persist_cluster_id(&self) -> impl Fn(u64) -> io::Result<()> + Send + Sync + use<> {
        let (path, member) = (self.path.clone(), self.member.clone());
        move |cluster_id| {
            let mut member = member.lock().unwrap_or_else(PoisonError::into_inner);
            member.cluster_id = format!("{cluster_id:x}");
            member.write(&path)
        }
    }

    /// Gives the member its ids as it joins a cluster. If its own id changes, what Raft has stored under the old one
    /// goes: it is empty, as the member had no cluster.
    pub fn assign_member_id(&self, member_id: u64, cluster_id: u64) -> anyhow::Result<()> {
        let mut member = self.member();
        let new_id = format!("{member_id:x}");
        let mut assign = || {
            if member.member_id != new_id {
                for dir in ["wal", "snapshots", "state"] {
                    remove_dir(&self.path.join(dir))?;
                }
                member.has_log = false;
            }
            member.member_id = new_id.clone();
            member.cluster_id = format!("{cluster_id:x}");
            member.write(&self.path)
        };
        assign().with_context(|| cannot_write(&self.path))
    }

    /// Whether the cluster removed this member.
    pub fn is_removed(&self) -> bool {
        self.member().removed
    }

    /// Records that the cluster removed this member.
    pub fn mark_removed(&self) -> io::Result<()> {
        let mut member = self.member();
        member.removed = true;
        member.write(&self.path)
    }

    /// How far this member has been made a cluster of its own.
    pub fn recovery(&self) -> Recovery {
        self.member().recovery
    }

    /// Records that, and the id of its new cluster, which has not removed it. Durable when it returns.
    pub fn set_recovery(&self, cluster_id: u64, recovery: Recovery) -> anyhow::Result<()> {
        let mut member = self.member();
        member.cluster_id = format!("{cluster_id:x}");
        member.recovery = recovery;
        member.removed = false;
        member.write(&self.path).with_context(|| cannot_write(&self.path))
    }

    /// What this member was restored from.
    pub fn restore_origin(&self) -> Option<RestoreOrigin> {
        self.member().restored.clone()
    }

    /// The restored state, until a cluster has started with it.
    pub fn pending_restore(&self) -> Option<PathBuf> {
        let file = self.path.join(RESTORED_SNAPSHOT);
        file.exists().then_some(file)
    }

    /// Removes the restored state once the member belongs to a cluster.
    pub fn discard_pending_restore(&self) -> io::Result<()> {
        match std::fs::remove_file(self.path.join(RESTORED_SNAPSHOT)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether the member may continue from the applied state on disk.
    pub fn trust_state(&self) -> bool {
        self.trust_state
    }

    /// Whether there must be a log.
    pub fn has_log(&self) -> bool {
        self.member().has_log
    }

    /// Records that there is a log, and that the applied state is sound: the member continued from it, or rebuilt it.
    pub fn mark_opened(&self) -> anyhow::Result<()> {
        let mut member = self.member();
        let mut mark = || {
            running_marker::write(&self.path)?;
            match std::mem::replace(&mut member.has_log, true) {
                true => Ok(()),
                false => member.write(&self.path),
            }
        };
        mark().with_context(|| cannot_write(&self.path))
    }

    /// Has the next start rebuild the applied state from snapshot and log, as the disk may have lost writes.
    pub fn invalidate_state(&self) {
        if let Err(error) = running_marker::invalidate(&self.path) {
            tracing::warn!(%error, "cannot record in --data-dir that the applied state must be rebuilt");
        }
    }

    /// Records that everything was closed and is on disk.
    pub fn mark_clean(&self) -> io::Result<()> {
        running_marker::remove(&self.path)?;
        sync_dir(&self.path)
    }
}
