//! The data directory: its member, its format version, and how the last run ended.
//!
//! The member's own files are in one directory, which [`layout`] locates:
//!
//! ```text
//! member.toml         format, member id, name, cluster id (0 without a cluster), whether a log exists,
//!                     whether the cluster removed the member, and the progress of a forced recovery
//! lock                locked while a process uses the directory
//! running             present while the member runs, and after an unclean shutdown (see `running_marker`)
//! diverged            present while the state is known to differ from the majority's (see `diverged`)
//! diverged-state/     the last such state, for diagnosis
//! obsolete            present while a snapshot replaces a state that had to be discarded (see `obsolete`)
//! archives.json       the locations that archivers have registered
//! archives-used.json  those of them that have held an archive
//! voter-pools.json    the memory that the other voters have reported
//! restored.snapshot   state restored from a backup, kept until its cluster exists
//! *.values            the value files of that state
//! restored.floor      the revision that the cluster of that state must exceed
//! restoring           present from the start of a restore until it has succeeded
//! spool/              a backup that is being restored from an archive, or a state that is being recovered
//! before-recovery-*   a backup of the history that a recovery discarded
//! wal/                the log; with `--wal-dir`, a link to that directory (see `wal_dir`)
//! snapshots/          snapshot files
//! state/<n>/          the applied state, which `history_id` ties to the log
//! ```
//!
//! [`DataDir`] is the opened and locked directory. [`member_file`] reads and writes `member.toml`,
//! [`running_marker`] and [`history_id`] decide whether the applied state can be trusted, and [`durable_fs`]
//! makes directories durable. [`restore`] fills a new directory from a backup, and [`etcd_takeover`] fills
//! one from etcd's files. [`etcd_fence`] prevents etcd from starting afterwards, and [`force_new_cluster`]
//! turns an existing member into a new cluster. [`migrate`] converts the directories of earlier releases.
//! [`aside`] keeps a pod's earlier members.

pub mod archive_locations;
pub mod aside;
pub mod diverged;
mod duplicate;
mod durable_fs;
mod etcd_fence;
pub mod etcd_takeover;
pub mod force_new_cluster;
mod history_id;
pub mod initial_state;
mod layout;
mod member_file;
mod migrate;
pub mod obsolete;
mod own_files;
mod page_cache;
pub mod restore;
mod running_marker;
mod skip_revisions;
pub mod takeover_record;
#[cfg(test)]
mod tests;
pub mod voter_pools;
mod wal_dir;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use parking_lot::{Mutex, MutexGuard};

use self::durable_fs::{
    DirLock, cannot_write, create_dir_durably, create_private_dir, make_private, remove_dir, sync_dir,
};
use self::etcd_fence::EtcdFence;
use self::member_file::{MemberFile, parse_id};
pub use self::member_file::{Recovery, RestoreOrigin};
use self::takeover_record::Takeover;
use crate::journal::PreviousExit;

/// Present from the start of a restore into the directory until it has succeeded.
const RESTORE_MARKER: &str = "restoring";
/// The restored state, until a cluster has started with it.
const RESTORED_SNAPSHOT: &str = "restored.snapshot";

/// An opened and locked data directory.
pub struct DataDir {
    /// `--data-dir`.
    root: PathBuf,
    /// The directory of the member's own files.
    path: PathBuf,
    fence: Arc<EtcdFence>,
    member: Arc<Mutex<MemberFile>>,
    trust_state: bool,
    previous_exit: PreviousExit,
    /// Released when the process exits for any reason.
    _lock: DirLock,
}

impl DataDir {
    /// Opens `--data-dir` for the member `name`. If it has no member yet, this takes over etcd's data, or
    /// else creates a member with a random id.
    pub fn open(root: &Path, name: &str, wal_dir: Option<&Path>) -> anyhow::Result<DataDir> {
        create_dir_durably(root).with_context(|| {
            format!(
                "cannot create --data-dir {}: check the path and its permissions",
                root.display()
            )
        })?;
        let mut lock = DirLock::acquire(root)?;
        migrate::run(root, wal_dir)?;
        MemberFile::restore_if_missing(&root.join(own_files::OWN_DIR))?;
        aside::finish_recovery(root)?;
        let path = layout::prepare(root)?;
        lock.add_lock_file(&path)?;
        if path.join(RESTORE_MARKER).exists() {
            bail!(
                "--data-dir {} is incomplete because a restore was interrupted or failed: run the restore \
                 again, or remove the directory to start without its data",
                root.display()
            );
        }
        if let Err(error) = make_private(root).and_then(|()| make_private(&path)) {
            tracing::warn!(%error, "other users of this machine may be able to read --data-dir");
        }
        let fence = if etcd_fence::has_etcd_data(root) {
            etcd_takeover::run(root, &path, name, wal_dir)?
        } else {
            EtcdFence::new(root, None)
        };
        let is_new = !MemberFile::exists(&path);
        let member = if is_new {
            MemberFile::create(&path, name)?
        } else {
            MemberFile::read_for(&path, name)?
        };
        if member.has_cluster() {
            fence.raise().with_context(|| cannot_write(root))?;
        }
        wal_dir::settle_duplicate(&path).with_context(|| cannot_write(root))?;
        if let Some(dir) = wal_dir {
            wal_dir::link(root, &path, dir)?;
        }
        let (previous_exit, mut trust_state) = if is_new {
            (PreviousExit::First, true)
        } else {
            running_marker::last_run(&path)
        };
        if path.join("state").exists() && !history_id::matches(&path) {
            tracing::info!("ignored the applied state, which does not have the log's history id");
            history_id::forget(&path).with_context(|| cannot_write(root))?;
            trust_state = false;
        }
        if trust_state {
            // Write the marker before touching the state, so that any later crash is detected.
            running_marker::write_opening(&path).with_context(|| cannot_write(root))?;
        }
        Ok(DataDir {
            root: root.to_path_buf(),
            path,
            fence: Arc::new(fence),
            member: Arc::new(Mutex::new(member)),
            trust_state,
            previous_exit,
            _lock: lock,
        })
    }

    /// Opens the directory of a stopped member, regardless of its name.
    pub fn open_offline(root: &Path, is_read_only: bool) -> anyhow::Result<DataDir> {
        let path = layout::find(root)?;
        let mut lock = DirLock::acquire(root)?;
        if is_read_only {
            lock.share_lock_file(&path)?;
        } else {
            // Otherwise the changes would make the member differ from its duplicates.
            migrate::from_0_2::run(root, None)?;
            lock.add_lock_file(&path)?;
        }
        Ok(DataDir {
            root: root.to_path_buf(),
            fence: Arc::new(EtcdFence::new(root, None)),
            member: Arc::new(Mutex::new(MemberFile::read(&path)?)),
            trust_state: false,
            previous_exit: PreviousExit::Clean,
            path,
            _lock: lock,
        })
    }

    fn member(&self) -> MutexGuard<'_, MemberFile> {
        self.member.lock()
    }

    /// This member's id.
    pub fn member_id(&self) -> anyhow::Result<u64> {
        parse_id(&self.member().member_id)
    }

    /// The cluster's id, 0 without a cluster.
    pub fn cluster_id(&self) -> anyhow::Result<u64> {
        parse_id(&self.member().cluster_id)
    }

    /// Records that this start has read the state without crashing.
    pub fn keep_state_trusted(&self) -> io::Result<()> {
        if self.trust_state {
            running_marker::write(&self.path)?;
        }
        Ok(())
    }

    /// How the last run ended.
    pub fn previous_exit(&self) -> PreviousExit {
        self.previous_exit
    }

    /// The directory of the member's own files.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// One of the member's own files or directories.
    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Returns the function that makes the cluster's id durable, for
    /// [`Identity`](crate::raft::identity::Identity).
    pub fn persist_cluster_id(&self) -> impl Fn(u64) -> io::Result<()> + Send + Sync + use<> {
        let path = self.path.clone();
        let member = self.member.clone();
        let fence = self.fence.clone();
        move |cluster_id| {
            fence.raise()?;
            let mut member = member.lock();
            member.cluster_id = format!("{cluster_id:x}");
            member.write(&path)
        }
    }

    /// Returns the function that prepares the directory for the data of a feature level.
    pub fn raise_format(&self) -> impl Fn(u32) -> io::Result<()> + Send + Sync + use<> {
        let path = self.path.clone();
        let member = self.member.clone();
        move |feature_level| {
            let mut member = member.lock();
            member.raise_format(feature_level, &path)
        }
    }

    /// Stores the ids that the member receives when it joins a cluster. If its member id changes, the Raft
    /// data stored under the old id is deleted. That data is empty, as the member had no cluster.
    pub fn assign_member_id(&self, member_id: u64, cluster_id: u64) -> anyhow::Result<()> {
        let mut member = self.member();
        let new_id = format!("{member_id:x}");
        let mut assign = || {
            self.fence.raise()?;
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

    /// Returns the directory for temporary files, after emptying it.
    pub fn empty_spool(&self) -> anyhow::Result<PathBuf> {
        let spool = self.join("spool");
        let emptied = remove_dir(&spool).and_then(|()| create_private_dir(&spool));
        emptied.with_context(|| cannot_write(&self.root))?;
        Ok(spool)
    }

    /// Whether this directory was found to be an older copy.
    pub fn is_rolled_back(&self) -> bool {
        self.member().rolled_back
    }

    /// Records that this directory is an older copy. This must be persisted, as the members that detected it
    /// may have restarted by the time this member starts again.
    pub fn mark_rolled_back(&self) -> io::Result<()> {
        let mut member = self.member();
        member.rolled_back = true;
        member.write(&self.path)
    }

    /// The progress of turning this member into a new single-member cluster.
    pub fn recovery(&self) -> Recovery {
        self.member().recovery
    }

    /// Durably records the recovery progress and the new cluster id, and clears the removed and rolled-back
    /// flags.
    pub fn set_recovery(&self, cluster_id: u64, recovery: Recovery) -> anyhow::Result<()> {
        self.member().set_recovery(cluster_id, recovery, &self.path)
    }

    /// The cluster that this member belonged to before its last recovery.
    pub fn recovered_from(&self) -> Option<u64> {
        parse_id(self.member().recovered_from.as_deref()?).ok()
    }

    /// The peer URLs of the members that a recovery left behind, unless this member has served since.
    pub fn former_peers(&self) -> Option<Vec<String>> {
        self.member().former_peers.clone()
    }

    /// Records that this member serves. A full disk must not prevent that, and only repeats the check for the old
    /// cluster at the next start.
    pub fn forget_former_peers(&self) {
        let mut member = self.member();
        if member.former_peers.take().is_some()
            && let Err(error) = member.write(&self.path)
        {
            tracing::warn!(%error, "cannot record that the recovered member has served");
        }
    }

    /// Records that the volume belongs to the StatefulSet with this token. Returns false, and changes
    /// nothing, if it has the data of another one.
    pub fn claim_for_release(&self, token: &str) -> anyhow::Result<bool> {
        let mut member = self.member();
        match &member.release {
            Some(release) if release == token => return Ok(true),
            Some(_) if member.has_cluster() => return Ok(false),
            _ => member.release = Some(token.to_string()),
        }
        member
            .write(&self.path)
            .with_context(|| cannot_write(&self.root))?;
        Ok(true)
    }

    /// The backup that this member was restored from.
    pub fn restore_origin(&self) -> Option<RestoreOrigin> {
        self.member().restored.clone()
    }

    /// The etcd member whose data this member took over.
    pub fn takeover(&self) -> Option<Takeover> {
        self.member().takeover.clone()
    }

    /// The restored state, until a cluster has started with it.
    pub fn pending_restore(&self) -> Option<PathBuf> {
        let file = self.path.join(RESTORED_SNAPSHOT);
        file.exists().then_some(file)
    }

    /// Removes the restored state once the member belongs to a cluster.
    pub fn discard_pending_restore(&self) -> io::Result<()> {
        remove_dir(&self.join("spool"))?;
        initial_state::remove_state(&self.path)
    }

    /// Whether the member may continue from the applied state on disk.
    pub fn trust_state(&self) -> bool {
        self.trust_state
    }

    /// Whether a log must exist.
    pub fn has_log(&self) -> bool {
        self.member().has_log
    }

    /// Records that a log exists and that the applied state is valid, because the member either resumed from
    /// it or rebuilt it.
    pub fn mark_opened(&self) -> anyhow::Result<()> {
        let mut member = self.member();
        let mut mark = || {
            history_id::renew(&self.path)?;
            running_marker::write(&self.path)?;
            if std::mem::replace(&mut member.has_log, true) {
                Ok(())
            } else {
                member.write(&self.path)
            }
        };
        mark().with_context(|| cannot_write(&self.path))
    }

    /// Makes the next start rebuild the applied state from the snapshot and the log, as the disk may have
    /// lost writes.
    pub fn invalidate_state(&self) {
        if let Err(error) = running_marker::invalidate(&self.path) {
            tracing::warn!(%error, "cannot record in --data-dir that the applied state must be rebuilt");
        }
    }

    /// Records a clean shutdown: everything is closed and on disk.
    pub fn mark_clean(&self) -> io::Result<()> {
        running_marker::remove(&self.path)?;
        sync_dir(&self.path)
    }
}
