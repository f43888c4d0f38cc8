//! The snapshot directory: tracks the current snapshot and replaces it with newer ones.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_proto::pb::pontoon::peer::{SnapshotChunk, SnapshotHead};
use pontoon_store::injected_bugs::{InjectedBug, is_injected};
use pontoon_store::progress::Progress;
use pontoon_store::state::feature_level;
use pontoon_store::state::{SnapshotRecord, SnapshotSource};
use pontoon_store::storage::fs::{Fs, ReadFailure, is_disk_full, unless_damaged, write_paced};
use pontoon_store::storage::{self, DiskBudget, LinkTargets};
use pontoon_store::threads::block_in_place;
use tonic::{Status, Streaming};

use super::file::{SnapshotFile, TempFile, open_despite_damage, verify};
use super::format::{Format, FrameReader, SnapshotWriter, write};
use super::names::{
    ReservedNames, SNAPSHOT_EXTENSION, TEMP_EXTENSION, file_name, is_value_file, parse_file_name, prefix,
    value_file_name,
};
use crate::raft::entry::{decode_stored_membership, from_wire_log_id};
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
    /// See [`SnapshotStore::leave_free`].
    promised: AtomicU64,
    /// The name prefixes of snapshots that link value files and are neither current nor abandoned yet.
    reserved: Arc<Mutex<BTreeSet<String>>>,
}

/// Whether this member can continue without a new snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    Required,
    /// Clients keep writing meanwhile, so the snapshot fails with `StorageFull` before it takes the log's space.
    Optional,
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
        let store = SnapshotStore::new(fs, dir, newest);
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

    /// Opens a directory whose newest snapshot is damaged or unreadable, in order to install another that is
    /// at least as new. There is no current snapshot. The old files stay until the directory is opened again
    /// after the install.
    pub fn open_damaged(fs: Arc<dyn Fs>, dir: &Path) -> io::Result<(Self, Option<DamagedSnapshot>)> {
        fs.create_dir_all(dir)?;
        let store = SnapshotStore::new(fs.clone(), dir, None);
        let mut damaged = None;
        for name in fs.list(dir)? {
            let path = dir.join(&name);
            if name.ends_with(TEMP_EXTENSION) {
                fs.remove(&path)?;
            } else if let Some((prefix, index)) = parse_file_name(&name) {
                // A new snapshot of the same entry must not replace the damaged snapshot's value files.
                let mut reserved = store.reserved.lock();
                reserved.insert(prefix.to_string());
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

    fn new(fs: Arc<dyn Fs>, dir: &Path, current: Option<Snapshot>) -> Self {
        SnapshotStore {
            fs,
            dir: dir.to_path_buf(),
            budget: DiskBudget::default(),
            has_hard_links: OnceLock::new(),
            current: Mutex::new(current),
            adopt_lock: Mutex::default(),
            promised: AtomicU64::new(0),
            next_temp: AtomicU64::default(),
            reserved: Arc::default(),
        }
    }

    /// Sets the budget that determines how much disk space to keep free.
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
    pub fn build(&self, meta: SnapshotMeta, source: SnapshotSource, need: Need) -> io::Result<Snapshot> {
        if let Some(current) = self.current().filter(|_| self.is_current(&meta)) {
            return Ok(current);
        }
        let written = self.write_linked(&meta, source, need)?;
        self.make_current(written, &meta)
    }

    /// Writes the current snapshot again, from a state at the same entry. Does nothing if it has been replaced.
    pub fn rewrite(&self, meta: &SnapshotMeta, source: SnapshotSource) -> io::Result<()> {
        let written = self.write_linked(meta, source, Need::Required)?;
        let _one_at_a_time = self.adopt_lock.lock();
        if self.last_log_id() == meta.last_log_id {
            self.replace_current(written, meta)?;
        }
        Ok(())
    }

    /// Writes a snapshot. When this returns it is durable, but not current.
    pub fn write_linked(
        &self,
        meta: &SnapshotMeta,
        source: SnapshotSource,
        need: Need,
    ) -> io::Result<SnapshotFile> {
        if self
            .fs
            .list(&self.dir)
            .is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        {
            self.fs.create_dir_all(&self.dir)?;
        }
        let Some(names) = self.reserve_names(meta) else {
            let records = source.records().map(|record| record.map_err(io::Error::other));
            return Ok(self.prepare(format_of(&source), meta.clone(), records)?.snapshot);
        };
        let mut temp_file = self.new_temp_file(meta);
        temp_file.names = Some(names);
        // A failed snapshot may have left these behind, if its cleanup also failed.
        self.remove_value_files(meta)?;
        let mut written = self
            .link_and_write(meta, &source, &temp_file.path, need)
            .inspect_err(|_| {
                let _ = self.remove_value_files(meta);
            })?;
        temp_file.value_files = written.value_files.clone();
        written.temp_file = Some(Arc::new(temp_file));
        Ok(written)
    }

    fn link_and_write(
        &self,
        meta: &SnapshotMeta,
        source: &SnapshotSource,
        path: &Path,
        need: Need,
    ) -> io::Result<SnapshotFile> {
        let targets = LinkTargets {
            fs: &*self.fs,
            of: &|number| self.dir.join(value_file_name(meta, number)),
        };
        let mut writer = SnapshotWriter::create(&*self.fs, path, format_of(source), meta)?;
        let exported = source.export_records(&targets, |record| {
            let written = writer.written();
            match record {
                SnapshotRecord::Inline(record) => writer.record(&record)?,
                SnapshotRecord::Linked(kind, pointer) => writer.linked(kind, &pointer)?,
            }
            if need == Need::Optional && writer.written() > written && !self.has_space(0, 0) {
                return Err(io::Error::from(io::ErrorKind::StorageFull).into());
            }
            Ok(())
        });
        exported.map_err(|error| match error {
            storage::Error::DiskFull(why) => io::Error::new(io::ErrorKind::StorageFull, why),
            error => io::Error::other(error),
        })?;
        writer.finish()?;
        // The links must be durable before the snapshot is renamed.
        self.fs.sync_dir(&self.dir)?;
        Ok(verify(&self.fs, path)?.snapshot)
    }

    /// Reserves the names of a snapshot's value files. Returns `None` if another snapshot of the same entry
    /// holds them. This can happen because a leader resends its snapshot if it misses the response, and two
    /// leaders may send the same snapshot.
    fn reserve_names(&self, meta: &SnapshotMeta) -> Option<ReservedNames> {
        let _none_becomes_current = self.adopt_lock.lock();
        let is_current = |current: Snapshot| prefix(&current.meta) == prefix(meta);
        if self.current().is_some_and(is_current) && !is_injected(InjectedBug::SnapshotReceivedTwice) {
            return None;
        }
        ReservedNames::new(self.reserved.clone(), prefix(meta))
    }

    /// Removes the linked value files of a snapshot that does not exist.
    fn remove_value_files(&self, meta: &SnapshotMeta) -> io::Result<()> {
        let prefix = format!("{}.", prefix(meta));
        for name in self.fs.list(&self.dir)? {
            let path = self.dir.join(&name);
            if name.starts_with(&prefix) && is_value_file(&path) {
                self.fs.remove(&path)?;
            }
        }
        Ok(())
    }

    /// Records the disk space that accepted entries still need. A snapshot can be skipped, but they cannot.
    pub fn leave_free(&self, bytes: u64) {
        self.promised.store(bytes, Ordering::Relaxed);
    }

    /// Whether the disk has space for a snapshot and for the log to keep growing. The snapshot takes
    /// `exclusive` bytes if value files can be hard-linked, and `total` bytes otherwise. Returns true if the
    /// free space is unknown.
    pub fn has_space(&self, total: u64, exclusive: u64) -> bool {
        let Ok(free) = self.fs.free_bytes(&self.dir) else {
            return true;
        };
        let free = free.saturating_sub(self.promised.load(Ordering::Relaxed));
        let has = |bytes: u64| free >= bytes.saturating_add(self.budget.segment_bytes);
        has(total) || (has(exclusive) && self.has_hard_links())
    }

    /// The bytes that a new snapshot would free: value files that the current snapshot links but the state
    /// has removed.
    pub fn stale_bytes(&self) -> u64 {
        let exclusive = self
            .current()
            .map_or(0, |current| current.snapshot.exclusive_value_bytes());
        if exclusive > 0 && self.has_hard_links() {
            exclusive
        } else {
            0
        }
    }

    fn has_hard_links(&self) -> bool {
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
            Err(error) if is_disk_full(&error) => Err(error),
            Err(_) => Ok(false),
        }
    }

    /// Writes a snapshot that is to be installed. When this returns it is durable, but not current.
    pub fn prepare(
        &self,
        format: Format,
        meta: SnapshotMeta,
        records: impl Iterator<Item = io::Result<Bytes>>,
    ) -> io::Result<Snapshot> {
        let temp_file = self.new_temp_file(&meta);
        write(&*self.fs, &temp_file.path, format, &meta, records)?;
        let mut written = verify(&self.fs, &temp_file.path)?;
        written.snapshot.temp_file = Some(Arc::new(temp_file));
        Ok(written)
    }

    /// Opens and verifies a snapshot file in another directory, written by [`write()`].
    pub fn open_file(&self, path: &Path) -> io::Result<SnapshotFile> {
        Ok(verify(&self.fs, path)?.snapshot)
    }

    /// Reads the first message of a snapshot from a peer, and the description in it.
    pub async fn receive_head(
        chunks: &mut Streaming<SnapshotChunk>,
    ) -> Result<(SnapshotHead, SnapshotChunk), Status> {
        let first = chunks.message().await?;
        let mut first = first.ok_or_else(|| Status::invalid_argument("empty snapshot stream"))?;
        let head = first.head.take();
        Ok((
            head.ok_or_else(|| Status::invalid_argument("snapshot without a head"))?,
            first,
        ))
    }

    /// Receives the remaining chunks. When this returns the snapshot is durable, but not current.
    pub async fn receive(
        &self,
        head: &SnapshotHead,
        first: SnapshotChunk,
        chunks: &mut Streaming<SnapshotChunk>,
    ) -> Result<Snapshot, Status> {
        let meta = SnapshotMeta {
            last_log_id: head.last.map(from_wire_log_id),
            last_membership: decode_stored_membership(head.membership.clone()).map_err(data_loss)?,
        };
        self.check_room(head.size)?;
        let temp_file = self.new_temp_file(&meta);
        let error = match self.receive_into(&temp_file.path, head, first, chunks).await {
            Ok(mut found) if found.meta == meta => {
                found.snapshot.temp_file = Some(Arc::new(temp_file));
                return Ok(found);
            }
            Ok(_) => Status::data_loss("the snapshot does not match its metadata"),
            Err(error) => error,
        };
        // Removing a large file takes seconds.
        block_in_place(|| drop(temp_file));
        Err(error)
    }

    /// Writes the chunks to a new file, and verifies it.
    async fn receive_into(
        &self,
        path: &Path,
        head: &SnapshotHead,
        first: SnapshotChunk,
        chunks: &mut Streaming<SnapshotChunk>,
    ) -> Result<Snapshot, Status> {
        let file = self.fs.create(path).map_err(disk_error)?;
        let mut offset = 0;
        let progress = Progress::start("receiving a snapshot", head.size);
        let mut next = Some(first);
        while let Some(chunk) = next {
            check_chunk(&chunk, offset, head.size)?;
            block_in_place(|| write_paced(&*file, offset, &chunk.data)).map_err(disk_error)?;
            progress.advance(chunk.data.len());
            offset += chunk.data.len() as u64;
            next = chunks.message().await?;
        }
        if offset != head.size {
            return Err(Status::data_loss(format!(
                "the snapshot stream ended after {offset} of {} bytes",
                head.size
            )));
        }
        block_in_place(|| file.sync_data()).map_err(disk_error)?;
        block_in_place(|| verify(&self.fs, path)).map_err(data_loss)
    }

    /// Rejects a snapshot that would fill the disk. Its file and the state loaded from it briefly coexist.
    fn check_room(&self, size: u64) -> Result<(), Status> {
        let needed = 2 * size + self.budget.log_floor();
        match self.fs.free_bytes(&self.dir) {
            Ok(free) if free < needed => Err(Status::resource_exhausted(format!(
                "no room for a snapshot of {size} bytes: it needs {needed} bytes of disk space, and {free} \
                 are free"
            ))),
            // If the free space is unknown, it is not checked.
            _ => Ok(()),
        }
    }

    /// Makes a snapshot current after it has become this member's state. Its file is copied if it is in
    /// another directory.
    pub fn mark_installed(&self, file: &SnapshotFile, meta: &SnapshotMeta) -> io::Result<()> {
        if self.is_current(meta) {
            return Ok(());
        }
        if file
            .temp_file
            .as_ref()
            .is_some_and(|file| file.path.parent() == Some(&self.dir))
        {
            return self.make_current(file.clone(), meta).map(drop);
        }
        let copied = self.new_temp_file(meta);
        let file = file.copy_to(&self.fs, &copied.path)?;
        self.make_current(file, meta).map(drop)
    }

    /// Whether the current snapshot is at least as new as `meta`.
    fn is_current(&self, meta: &SnapshotMeta) -> bool {
        self.current()
            .is_some_and(|current| current.meta.last_log_id >= meta.last_log_id)
    }

    fn new_temp_file(&self, meta: &SnapshotMeta) -> TempFile {
        let number = self.next_temp.fetch_add(1, Ordering::Relaxed);
        TempFile {
            fs: self.fs.clone(),
            path: self
                .dir
                .join(format!("{}.{number}{TEMP_EXTENSION}", file_name(meta))),
            value_files: Arc::default(),
            names: None,
        }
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
        let target = self.dir.join(file_name(meta));
        self.fs.rename(&file.path, &target)?;
        self.fs.sync_dir(&self.dir)?;
        let snapshot = Snapshot {
            meta: meta.clone(),
            snapshot: file.renamed(target),
        };
        let old = self.current.lock().replace(snapshot.clone());
        if let Some(old) = old {
            // If it is being sent, its open files stay readable.
            let paths = std::iter::once(&old.snapshot.path).chain(old.snapshot.value_files.values());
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

fn check_chunk(chunk: &SnapshotChunk, offset: u64, size: u64) -> Result<(), Status> {
    if crc32c::crc32c(&chunk.data) != chunk.crc {
        return Err(Status::data_loss(format!(
            "a snapshot chunk at {offset} was damaged in transit"
        )));
    }
    if chunk.offset != offset || offset + chunk.data.len() as u64 > size {
        return Err(Status::invalid_argument("snapshot chunks are out of order"));
    }
    Ok(())
}

fn data_loss(error: io::Error) -> Status {
    Status::data_loss(error.to_string())
}

fn disk_error(error: io::Error) -> Status {
    Status::internal(format!("cannot store the snapshot: {error}"))
}

fn format_of(source: &SnapshotSource) -> Format {
    Format::for_level(feature_level::of_snapshot(source))
}

#[cfg(test)]
mod tests {
    use pontoon_store::storage::fs::{RealFs, SimFs};

    use super::*;

    #[test]
    fn has_space_checks_free_space_and_defaults_to_true() {
        let dir = tempfile::tempdir().unwrap();
        let store = SnapshotStore::open(Arc::new(RealFs), dir.path()).unwrap();
        assert!(store.has_space(0, 0));
        assert!(!store.has_space(u64::MAX, u64::MAX));
        assert!(
            store.has_space(u64::MAX, 0),
            "with hard links only the exclusive bytes count"
        );
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        store.leave_free(u64::MAX);
        assert!(!store.has_space(0, 0));
        let nowhere = SnapshotStore::open(Arc::new(SimFs::default()), Path::new("/s")).unwrap();
        assert!(nowhere.has_space(u64::MAX, u64::MAX));
    }
}
