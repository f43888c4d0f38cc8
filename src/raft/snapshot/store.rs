//! The snapshot directory: tracks the current snapshot and replaces it with newer ones.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_store::injected_bugs::{InjectedBug, is_injected};
use pontoon_store::state::{SnapshotSource, feature_level};
use pontoon_store::storage::DiskBudget;
use pontoon_store::storage::fs::{Fs, ReadFailure, is_disk_full, unless_damaged};

use super::draft::{Destination, Draft};
use super::file::{SnapshotFile, open_despite_damage, verify};
use super::format::{Format, FrameReader};
use super::loaded::LoadedState;
use super::names::{
    SNAPSHOT_EXTENSION, TEMP_EXTENSION, ValueFileNumbers, file_name, parse_file_name, parse_value_file_name,
};
use crate::raft::resources::disk_space::{Reservation, Use};
use crate::raft::{LogId, Snapshot, SnapshotMeta, StoredMembership};

/// This member's snapshots. At most one is current; the others are being written or received.
pub struct SnapshotStore {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    budget: DiskBudget,
    /// Whether the file system has hard links, once that is known. If not, value files are copied.
    has_hard_links: OnceLock<bool>,
    current: Mutex<Option<Snapshot>>,
    /// Held while a file is renamed and made current.
    adopt_lock: Mutex<()>,
    /// Makes the names of temporary files unique.
    next_temp: AtomicU64,
    numbers: ValueFileNumbers,
    /// The records of the current snapshot that the scrubber has yet to read. Its open files would keep their
    /// disk space, so it ends when the snapshot is replaced.
    unscrubbed: Mutex<Option<Records>>,
}

type Records = Box<dyn Iterator<Item = io::Result<Bytes>> + Send>;

/// Whether this member can continue without a new snapshot.
#[derive(Clone, Copy)]
pub enum Need<'a> {
    Required,
    /// If the reserved space disappears, the snapshot fails with `StorageFull` before it takes the log's.
    Optional(&'a Reservation),
}

/// The information that can be recovered from a damaged snapshot.
pub struct DamagedSnapshot {
    /// The last entry that it covers, according to its file name.
    pub index: u64,
    /// The members at that entry, if its head is readable.
    pub membership: Option<StoredMembership>,
    /// The snapshot, if the damage is limited to single records.
    pub file: io::Result<Option<SnapshotFile>>,
}

impl SnapshotStore {
    /// Finds the newest snapshot and verifies it. A corrupt one is an error, as the log before it is purged.
    /// All other files are left over from a crash, and are removed.
    pub fn open(fs: Arc<dyn Fs>, dir: &Path) -> io::Result<Self> {
        fs.create_dir_all(dir)?;
        let names = fs.list(dir)?;
        // Sorting by name puts snapshots in log order.
        let newest = names.iter().rev().find(|name| name.ends_with(SNAPSHOT_EXTENSION));
        let newest = newest.map(|name| verify(&fs, &dir.join(name))).transpose()?;
        let store = SnapshotStore::new(fs, dir, &names, newest);
        store.remove_stale_files(names)?;
        Ok(store)
    }

    /// Like `open`, but also reads the linked values, and falls back to `open_damaged`.
    pub fn open_verified(fs: Arc<dyn Fs>, dir: &Path) -> io::Result<(Self, Option<DamagedSnapshot>)> {
        let verified = SnapshotStore::open(fs.clone(), dir).and_then(|store| {
            store.verify_values()?;
            Ok(store)
        });
        match verified {
            Ok(store) => Ok((store, None)),
            // Such an error is no evidence against the snapshot, so it must not lead to its replacement.
            Err(error) if ReadFailure::of(&error) == ReadFailure::Other => Err(error),
            Err(_) => SnapshotStore::open_damaged(fs, dir),
        }
    }

    /// Reads the whole current snapshot, including the values that it links.
    pub fn verify_values(&self) -> io::Result<()> {
        let Some(current) = self.current() else {
            return Ok(());
        };
        current
            .snapshot
            .records()?
            .try_for_each(|record| record.map(drop))
    }

    /// Continues to read the current snapshot until `bytes` has reached the `budget`. Returns false at its
    /// end. After that, or after an error, the next call starts over.
    pub fn scrub(&self, budget: u64, bytes: &mut u64) -> io::Result<bool> {
        let mut unscrubbed = self.unscrubbed.lock();
        let mut records = match (unscrubbed.take(), self.current()) {
            (Some(records), _) => records,
            (None, Some(current)) => Box::new(current.snapshot.records()?),
            (None, None) => return Ok(true),
        };
        while *bytes < budget {
            let Some(record) = records.next() else {
                return Ok(false);
            };
            *bytes += record?.len() as u64;
        }
        *unscrubbed = Some(records);
        Ok(true)
    }

    /// Opens a directory whose newest snapshot is damaged or unreadable, in order to install another that is
    /// at least as new. There is no current snapshot. The old files stay until the directory is opened again
    /// after the install.
    pub fn open_damaged(fs: Arc<dyn Fs>, dir: &Path) -> io::Result<(Self, Option<DamagedSnapshot>)> {
        fs.create_dir_all(dir)?;
        let names = fs.list(dir)?;
        let store = SnapshotStore::new(fs.clone(), dir, &names, None);
        let mut damaged = None;
        for name in names {
            let path = dir.join(&name);
            if name.ends_with(TEMP_EXTENSION) {
                fs.remove(&path)?;
            } else if let Some(index) = parse_file_name(&name) {
                let head = FrameReader::open(fs.clone(), &path).ok();
                let membership = head.map(|frames| frames.meta.last_membership);
                let file = unless_damaged(open_despite_damage(&fs, &path).map(|opened| opened.snapshot));
                damaged = Some(DamagedSnapshot {
                    index,
                    membership,
                    file,
                });
            }
        }
        Ok((store, damaged))
    }

    /// Removes the snapshot that `open_damaged` has ignored.
    pub fn remove_unusable(&self) -> io::Result<()> {
        self.remove_stale_files(self.fs.list(&self.dir)?)?;
        self.fs.sync_dir(&self.dir)
    }

    fn new(fs: Arc<dyn Fs>, dir: &Path, names: &[String], current: Option<Snapshot>) -> Self {
        let last_number = names.iter().filter_map(|name| parse_value_file_name(name)).max();
        SnapshotStore {
            fs,
            dir: dir.to_path_buf(),
            budget: DiskBudget::default(),
            has_hard_links: OnceLock::new(),
            current: Mutex::new(current),
            adopt_lock: Mutex::default(),
            next_temp: AtomicU64::default(),
            unscrubbed: Mutex::default(),
            numbers: ValueFileNumbers::after(last_number.unwrap_or(0)),
        }
    }

    /// Sets the budget that determines the size of value files.
    pub fn with_budget(self, budget: DiskBudget) -> Self {
        SnapshotStore { budget, ..self }
    }

    /// Removes all files that do not belong to the current snapshot.
    fn remove_stale_files(&self, names: Vec<String>) -> io::Result<()> {
        let current = self.current().map(|current| current.snapshot);
        if current.is_some() {
            // Its directory entry must be durable before older snapshots, and the log before it, are removed.
            self.fs.sync_dir(&self.dir)?;
        }
        let belongs = |path: &PathBuf| {
            current.as_ref().is_some_and(|current| {
                current.path == *path || current.value_files.values().any(|file| file == path)
            })
        };
        let paths = names.into_iter().map(|name| self.dir.join(name));
        let mut stale = paths.filter(|path| !belongs(path));
        stale.try_for_each(|path| self.fs.remove(&path))
    }

    /// The current snapshot, which is the newest.
    pub fn current(&self) -> Option<Snapshot> {
        self.current.lock().clone()
    }

    /// The last entry in the current snapshot.
    pub fn last_log_id(&self) -> Option<LogId> {
        self.current()?.meta.last_log_id
    }

    /// Writes a snapshot and makes it current. If the current snapshot is at least as new, returns that
    /// instead.
    pub fn build(&self, meta: SnapshotMeta, source: SnapshotSource, need: Need<'_>) -> io::Result<Snapshot> {
        if let Some(current) = self.current().filter(|_| self.is_current(&meta)) {
            return Ok(current);
        }
        let written = self.write_linked(&meta, source, need)?;
        self.make_current(written, &meta)
    }

    /// Writes the current snapshot again, from a state at the same entry. Does nothing if it has been replaced.
    pub fn rewrite(&self, meta: &SnapshotMeta, source: SnapshotSource, need: Need<'_>) -> io::Result<()> {
        let written = self.write_linked(meta, source, need)?;
        let _one_at_a_time = self.adopt_lock.lock();
        if self.last_log_id() == meta.last_log_id {
            self.replace_current(written, meta)?;
        }
        Ok(())
    }

    /// Writes the snapshot with which a loaded state is installed.
    pub fn write_loaded(&self, meta: SnapshotMeta, loaded: LoadedState) -> io::Result<Snapshot> {
        let linked = self.write_linked(&meta, loaded.state().snapshot(), Need::Required)?;
        let snapshot = linked.with_loaded(loaded);
        Ok(Snapshot { meta, snapshot })
    }

    /// Writes a snapshot. When this returns it is durable, but not current.
    fn write_linked(
        &self,
        meta: &SnapshotMeta,
        source: SnapshotSource,
        need: Need<'_>,
    ) -> io::Result<SnapshotFile> {
        let listed = self.fs.list(&self.dir);
        if listed.is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            self.fs.create_dir_all(&self.dir)?;
        }
        let format = Format::for_level(feature_level::of_snapshot(&source));
        let mut draft = self.draft(format, meta.clone())?;
        draft.link(&source, || match need {
            Need::Required => true,
            Need::Optional(reservation) => reservation.is_above_floor(Use::Snapshot),
        })?;
        Ok(draft.finish()?.snapshot)
    }

    /// Starts a snapshot in this directory.
    pub fn draft(&self, format: Format, meta: SnapshotMeta) -> io::Result<Draft> {
        let numbers = match self.current() {
            Some(current) if current.meta == meta && is_injected(InjectedBug::SnapshotReceivedTwice) => {
                let first = current.snapshot.value_files.keys().next();
                ValueFileNumbers::after(first.map_or(0, |first| first - 1))
            }
            _ => self.numbers.clone(),
        };
        let destination = Destination {
            fs: self.fs.clone(),
            path: self.temp_path(&meta),
            numbers,
            value_file_bytes: self.budget.value_file_bytes,
        };
        Draft::create(destination, format, meta)
    }

    /// Returns a check of whether a snapshot has hard links that were made before this call.
    pub fn has_earlier_links(&self) -> impl Fn(&Snapshot) -> bool + '_ {
        let now = self.numbers.next();
        move |snapshot| {
            let first = snapshot.snapshot.value_files.keys().next();
            first.is_some_and(|first| *first < now) && self.has_hard_links()
        }
    }

    /// The bytes that a new snapshot would free: value files that the current snapshot links but the state
    /// has removed.
    pub fn stale_bytes(&self) -> u64 {
        let exclusive = self
            .current()
            .map_or(0, |current| current.snapshot.exclusive_value_bytes());
        // Without hard links, every value file is a copy, which the next snapshot would make again.
        if exclusive > 0 && self.has_hard_links() {
            exclusive
        } else {
            0
        }
    }

    /// Whether a snapshot can share the value files of the state.
    pub fn has_hard_links(&self) -> bool {
        if let Some(known) = self.has_hard_links.get() {
            return *known;
        }
        self.try_hard_link()
            .is_ok_and(|linked| *self.has_hard_links.get_or_init(|| linked))
    }

    fn try_hard_link(&self) -> io::Result<bool> {
        let number = self.next_temp.fetch_add(1, Ordering::Relaxed);
        let path = |which: &str| self.dir.join(format!("{which}.{number}{TEMP_EXTENSION}"));
        let one = path("one");
        let other = path("other");
        drop(self.fs.create(&one)?);
        let linked = self.fs.link(&one, &other);
        self.fs.remove(&one)?;
        match linked {
            Ok(()) => self.fs.remove(&other).map(|()| true),
            // The result is cached, and a full disk is no evidence that hard links are unsupported.
            Err(error) if is_disk_full(&error) => Err(error),
            Err(_) => Ok(false),
        }
    }

    /// Opens and verifies a snapshot file in another directory.
    pub fn open_file(&self, path: &Path) -> io::Result<SnapshotFile> {
        Ok(verify(&self.fs, path)?.snapshot)
    }

    /// Makes a snapshot current after it has become this member's state. Its file is copied if it is in
    /// another directory.
    pub fn mark_installed(&self, file: &SnapshotFile, meta: &SnapshotMeta) -> io::Result<()> {
        if self.is_current(meta) {
            return Ok(());
        }
        let is_own_draft = file
            .temp_file
            .as_ref()
            .is_some_and(|file| file.path.parent() == Some(&self.dir));
        if is_own_draft {
            return self.make_current(file.clone(), meta).map(drop);
        }
        self.make_current(self.copy(file, meta)?.snapshot, meta).map(drop)
    }

    /// Copies a snapshot into this directory. When this returns the copy is durable, but not current.
    pub fn copy(&self, file: &SnapshotFile, meta: &SnapshotMeta) -> io::Result<Snapshot> {
        let mut copy = self.draft(file.format()?, meta.clone())?;
        file.records()?.try_for_each(|record| copy.add(&record?))?;
        copy.finish()
    }

    /// Whether the current snapshot is at least as new as `meta`.
    fn is_current(&self, meta: &SnapshotMeta) -> bool {
        self.current()
            .is_some_and(|current| current.meta.last_log_id >= meta.last_log_id)
    }

    fn temp_path(&self, meta: &SnapshotMeta) -> PathBuf {
        let number = self.next_temp.fetch_add(1, Ordering::Relaxed);
        self.dir
            .join(format!("{}.{number}{TEMP_EXTENSION}", file_name(meta)))
    }

    /// Renames a complete and verified file, makes it current, and removes the previous snapshot. If the
    /// current snapshot is at least as new, returns that instead.
    fn make_current(&self, file: SnapshotFile, meta: &SnapshotMeta) -> io::Result<Snapshot> {
        let _one_at_a_time = self.adopt_lock.lock();
        if let Some(current) = self.current().filter(|_| self.is_current(meta)) {
            return Ok(current);
        }
        self.replace_current(file, meta)
    }

    /// The caller holds `adopt_lock`.
    fn replace_current(&self, file: SnapshotFile, meta: &SnapshotMeta) -> io::Result<Snapshot> {
        assert!(
            self.adopt_lock.is_locked(),
            "snapshots are made current one at a time"
        );
        assert!(file.temp_file.is_some(), "only a temporary snapshot is renamed");
        // The log may be purged up to the current snapshot, so an older one would leave a gap.
        assert!(
            self.last_log_id() <= meta.last_log_id,
            "an older snapshot must not replace the current one"
        );
        let snapshot = Snapshot {
            meta: meta.clone(),
            snapshot: file.rename(self.dir.join(file_name(meta)))?,
        };
        let old = self.current.lock().replace(snapshot.clone());
        *self.unscrubbed.lock() = None;
        if let Some(old) = old {
            // If it is being sent, its open files stay readable.
            let paths = std::iter::once(&old.snapshot.path).chain(old.snapshot.value_files.values());
            // A rewritten snapshot has the name of the old one, whose file the rename has already replaced.
            for path in paths.filter(|path| **path != snapshot.snapshot.path) {
                match self.fs.remove(path) {
                    // It may be replaced because that file is missing.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    removed => removed?,
                }
            }
        }
        Ok(snapshot)
    }
}
