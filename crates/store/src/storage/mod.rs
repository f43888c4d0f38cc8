//! Storage: the write-ahead log, and an ordered key-value engine for the applied state.
//!
//! The log ([`wal`], on [`fs`]) and the snapshot files are durable. An [`Engine`] holds the applied state,
//! and may lag behind the log or be rebuilt from a snapshot. It changes only through atomic [`Batch`]es, so a
//! crash leaves a consistent state on which the log is replayed.
//!
//! | module | content |
//! |---|---|
//! | [`wal`] | the write-ahead log |
//! | [`engine`] | the on-disk and in-memory engines |
//! | [`keys`] | the engine's key layout |
//! | [`fs`] | file operations, and a simulated disk for tests |
//! | `disk_budget` | sizes of files and reserves, scaled to the volume and the quota |
//! | `sizes` | sizes of chunks, slices and steps, which are small in tests |
//! | `chunked_deque` | a queue that grows without moving its elements |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod chunked_deque;
mod disk_budget;
mod engine;
pub mod fs;
pub mod keys;
mod sizes;
pub mod wal;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

pub(crate) use self::chunked_deque::ChunkedDeque;
pub use self::disk_budget::DiskBudget;
use self::engine::digest_tree::StoredDigest;
pub(crate) use self::engine::digest_tree::{mix, pair_checksum};
pub use self::engine::dirs::{DIGEST_ID_SUFFIX, EngineDirs, HISTORY_ID_SUFFIX};
use self::engine::disk::DiskEngine;
pub use self::engine::memory::MemoryEngine;
pub(crate) use self::engine::readahead::ReadAhead;
pub use self::engine::sled::sled_trees;
pub use self::engine::sled_crash::on_sled_crash;
pub use self::engine::tree::{OpenTree, Tree};
pub use self::engine::value_log::writer::ValueFileWriter;
pub use self::engine::value_pointer::ValuePointer;
pub use self::sizes::Sizes;

/// A local failure: a disk error or unusable data. It never decides the result of a command, and it stops the
/// member unless the variant's description allows otherwise.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    #[error("storage engine: {0}")]
    Engine(String),
    /// See [`fs::is_disk_full`].
    #[error("storage engine: {0}")]
    DiskFull(String),
    /// The data read differs from the data written.
    #[error("corrupt state: {0}")]
    Corrupt(String),
    /// One block of versions is corrupt. The member repairs it while it runs (`mvcc/repair/`).
    #[error("corrupt state: {}", .0.what)]
    DamagedBlock(Box<DamagedBlock>),
    /// The disk did not return a block of versions, which may be intact. Only a complete copy replaces it.
    #[error("cannot read {}", .0.what)]
    UnreadableBlock(Box<DamagedBlock>),
    /// The read needs a version that was damaged, and has not been restored from a copy. Only that read fails.
    #[error("the version at revision {0} is damaged")]
    DamagedVersion(i64),
    /// The data was written by a newer version.
    #[error("{0}")]
    Newer(String),
    /// A read exhausted its budget. Only callers that set a read budget receive this, and only that read
    /// fails.
    #[error("a read is over its budget")]
    OverBudget,
}

impl Error {
    pub(crate) fn corrupt(what: &str) -> Error {
        Error::Corrupt(what.to_string())
    }

    /// Whether the failure is limited to some versions, and may end when they are repaired.
    pub fn is_repairable(&self) -> bool {
        self.block_key().is_some() || matches!(self, Error::DamagedVersion(_))
    }

    /// The key of the block, if the failure is limited to one.
    pub fn block_key(&self) -> Option<&Bytes> {
        match self {
            Error::DamagedBlock(block) | Error::UnreadableBlock(block) => Some(&block.key),
            _ => None,
        }
    }
}

/// A block of versions that does not match its checksum, or that could not be read.
#[derive(Debug, Clone)]
pub struct DamagedBlock {
    /// Its key in the engine. Empty in a snapshot.
    pub key: Bytes,
    /// The file, and what is wrong with it.
    pub what: String,
    /// The length and the CRC-32C of the original.
    pub length: usize,
    pub crc: u32,
    /// The bytes that were read.
    pub remains: Bytes,
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Error {
        if fs::is_disk_full(&error) {
            return Error::DiskFull(error.to_string());
        }
        Error::Engine(error.to_string())
    }
}

pub type Result<T> = std::result::Result<T, Error>;

pub type Pair = (Bytes, Bytes);
/// A key-value pair, and the position of its value if that is in a value file.
pub type PlacedPair = (Pair, Option<ValuePointer>);
/// Receives a block of versions and its new position.
pub type BlockObserver = Box<dyn Fn(&Bytes, ValuePointer) + Send + Sync>;

/// A value returned by [`Engine::export_linked`].
#[derive(Debug, Clone)]
pub enum ExportedValue {
    /// A small value.
    Inline(Bytes),
    /// The position of a large value in a linked file.
    Linked(ValuePointer),
}

/// The destination of the hard links that [`Engine::export_linked`] creates.
pub struct LinkTargets<'a> {
    pub fs: &'a dyn fs::Fs,
    /// Maps a file number to the path of its link.
    pub of: &'a dyn Fn(u32) -> PathBuf,
}

/// Receives each key and value of [`Engine::export_linked`].
pub type ExportVisitor<'a> = &'a mut dyn FnMut(Bytes, ExportedValue) -> Result<()>;

/// How much of a value file must be dead before it is collected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum GcEffort {
    /// Half.
    #[default]
    Normal,
    /// A tenth.
    Eager,
    /// One part in 64. From this effort on, the newest file is collected too.
    Thorough,
    /// Any part.
    Exhaustive,
}

/// Selects the value files that are worth collecting.
#[derive(Debug, Clone, Copy)]
pub struct GcScope {
    pub effort: GcEffort,
    /// Blocks are being rewritten. One file's worth of garbage is left for later, because the rest of the
    /// current file is about to die, and moving it would be wasted.
    pub is_rewriting: bool,
    /// The disk space for moved values. A file that is only partly moved frees nothing, so all of its live
    /// values must fit.
    pub room: u64,
}

impl Default for GcScope {
    fn default() -> Self {
        GcScope {
            effort: GcEffort::Normal,
            is_rewriting: false,
            room: u64::MAX,
        }
    }
}

/// The contents of an engine's files, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// The keys, small values and pointers in the tree. Its files are larger.
    pub tree: u64,
    /// The records in value files that the tree points to.
    pub live_values: u64,
    /// The rest of the value files.
    pub dead_values: u64,
}

impl Usage {
    pub fn live_bytes(&self) -> u64 {
        self.tree + self.live_values
    }
}

/// An ordered key-value store.
pub trait Engine: Send + Sync {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>>;

    /// Returns the last key-value pair in `from..=key`.
    fn floor(&self, from: &[u8], key: &[u8]) -> Result<Option<Pair>>;

    /// Iterates over the key-value pairs of a range, in order. Values may share a buffer, so copy any value
    /// that is kept for a long time. The iteration can continue after an error with a block key.
    fn scan(&self, range: Range<Bytes>) -> Box<dyn Iterator<Item = Result<Pair>> + '_> {
        Box::new(self.scan_with_pointers(range).map(|found| Ok(found?.0)))
    }

    /// Like [`Engine::scan`], with the position of each value that is in a value file.
    fn scan_with_pointers(&self, range: Range<Bytes>) -> Box<dyn Iterator<Item = Result<PlacedPair>> + '_>;

    /// Calls `observer` from now on whenever a block of versions is written to a value file, or moved.
    fn observe_blocks(&self, observer: BlockObserver);

    /// Returns a value file, unless it has been removed. It stays readable for as long as it is held. The
    /// caller must verify the bytes that it reads.
    fn value_file(&self, number: u32) -> Option<Arc<dyn fs::File>>;

    /// Visits the key-value pairs of a range, in order, without copying large values. The files that contain
    /// those values are hard-linked to `targets`, and exist until the links are removed. The file contents
    /// are durable when this returns, but the links may not be. Commits outside the range may continue
    /// meanwhile, but [`Engine::collect_garbage`] must not run.
    fn export_linked(
        &self,
        range: Range<Bytes>,
        targets: &LinkTargets<'_>,
        visit: ExportVisitor<'_>,
    ) -> Result<()>;

    /// Hard-links value files exported by [`Engine::export_linked`] into this engine, and returns their new
    /// numbers. Returns `None` if that is not possible, in which case the caller must copy the values.
    fn adopt_files(&self, files: &[PathBuf]) -> Result<Option<Vec<u32>>>;

    /// Adds key-value pairs whose values are in adopted files. Garbage collection must not run between
    /// adopting the files and the last such call.
    fn adopt_values(&self, pairs: Vec<(Bytes, ValuePointer)>) -> Result<()>;

    /// Applies a batch atomically: if the process is killed, either all or none of the batch is applied.
    fn commit(&self, batch: Batch) -> Result<()>;

    /// Bytes that [`Engine::collect_garbage`] will free.
    fn garbage_bytes(&self, scope: GcScope) -> u64;

    /// Reclaims some of the space held by dead values. Returns `true` if there may be more to reclaim.
    fn collect_garbage(&self, scope: GcScope) -> Result<bool>;

    /// Makes all commits durable.
    fn flush(&self) -> Result<()>;

    fn size_on_disk(&self) -> Result<u64>;

    fn usage(&self) -> Usage;

    /// Bytes in files that [`Engine::export_linked`] links instead of copying.
    fn linkable_bytes(&self) -> u64;

    /// The first [`Error::Corrupt`] that any read has returned.
    fn damage(&self) -> Option<String>;

    /// The first `limit` blocks that a read has found damaged or unreadable since their last write.
    fn damaged_blocks(&self, limit: usize) -> Vec<Bytes>;

    /// Whether any of those blocks was read, and did not match its checksum.
    fn has_corrupt_blocks(&self) -> bool;

    /// Removes the engine's files when the last reference to it is dropped.
    fn discard(&self);
}

/// Changes that are applied atomically. If a key is changed more than once, the last change wins.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    changes: Vec<(Bytes, Option<Bytes>)>,
}

impl Batch {
    /// The memory that committing one change takes, however small it is: sled copies the changed node, and keeps
    /// all copies until the batch ends.
    pub const CHANGE_OVERHEAD: usize = 4 << 10;

    pub fn put(&mut self, key: Bytes, value: Bytes) {
        self.changes.push((key, Some(value)));
    }

    pub fn delete(&mut self, key: Bytes) {
        self.changes.push((key, None));
    }

    /// Returns a copy of the batch without the keys that match `excluded`.
    pub fn excluding(&self, excluded: impl Fn(&[u8]) -> bool) -> Batch {
        let rest = self.changes.iter().filter(|(key, _)| !excluded(key));
        Batch {
            changes: rest.cloned().collect(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }
}

/// Opens the engine in `dir` with a cache of `cache` bytes, creating it if it does not exist.
pub fn open_engine(dir: &Path, cache: u64) -> Result<Arc<dyn Engine>> {
    let file_bytes = DiskBudget::default().value_file_bytes;
    let engine = DiskEngine::open(
        Arc::new(fs::RealFs),
        dir,
        &sled_trees(cache),
        file_bytes,
        Sizes::REAL,
        StoredDigest::Verify,
    )?;
    Ok(Arc::new(engine))
}

/// Like [`open_engine`], with the small sizes and value files that tests use.
pub fn open_small_engine(dir: &Path) -> Result<Arc<dyn Engine>> {
    let small = EngineDirs::small(PathBuf::new());
    small.open_at(dir, StoredDigest::Verify)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// The range of the keys that start with `k`.
    fn range() -> Range<Bytes> {
        Bytes::from_static(b"k")..Bytes::from_static(b"l")
    }

    fn pairs_of(engine: &dyn Engine) -> Vec<Pair> {
        engine.scan(range()).collect::<Result<_>>().unwrap()
    }

    /// Commits `count` keys that start with `prefix`, each with a value of `length` bytes.
    fn fill(engine: &dyn Engine, prefix: u8, count: u8, length: usize) {
        let mut batch = Batch::default();
        (0..count).for_each(|number| batch.put(vec![prefix, number].into(), vec![number; length].into()));
        engine.commit(batch).unwrap();
    }

    /// Compares sled with a map across random batches and restarts.
    #[test]
    fn sled_matches_an_ordered_map() {
        let seed = 7;
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let dir = tempfile::tempdir().unwrap();
        let memory = MemoryEngine::default();
        let mut sled = open_small_engine(dir.path()).unwrap();
        for round in 0..60 {
            for engine in [&memory as &dyn Engine, &*sled] {
                let mut same = StdRng::seed_from_u64(round);
                let mut batch = Batch::default();
                for _ in 0..same.random_range(0..20) {
                    let key = Bytes::from(vec![b'k', same.random_range(0..40)]);
                    if same.random_bool(0.7) {
                        batch.put(key, Bytes::from(vec![same.random(); same.random_range(0..50)]))
                    } else {
                        batch.delete(key)
                    }
                }
                engine.commit(batch).unwrap();
            }
            if rng.random_bool(0.1) {
                drop(sled);
                sled = open_small_engine(dir.path()).unwrap();
            }
            assert_eq!(pairs_of(&memory), pairs_of(&*sled));
            let key = [b'k', rng.random_range(0..40)];
            assert_eq!(memory.get(&key).unwrap(), sled.get(&key).unwrap());
            assert_eq!(
                memory.floor(b"k\x03", &key).unwrap(),
                sled.floor(b"k\x03", &key).unwrap()
            );
        }
        sled.flush().unwrap();
        assert!(sled.size_on_disk().unwrap() > 0);
        let reading = sled.clone();
        sled.discard();
        drop(sled);
        assert!(reading.get(b"k").is_ok() && dir.path().exists());
        drop(reading);
        assert!(!dir.path().exists());
    }

    /// Two of twenty values change constantly, so files are collected while their live values are being read.
    #[test]
    fn reads_succeed_during_garbage_collection() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open_small_engine(dir.path()).unwrap();
        let keys: Vec<Bytes> = (0..20).map(|number| Bytes::from(vec![b'k', number])).collect();
        let write = |keys: &[Bytes], round: u8| {
            let mut batch = Batch::default();
            for key in keys {
                batch.put(key.clone(), [&key[1..], &[round; 40]].concat().into());
            }
            engine.commit(batch).unwrap();
            engine.collect_garbage(GcScope::default()).unwrap();
        };
        write(&keys, 0);
        let read = || {
            let last = engine.floor(b"k", &keys[19]).unwrap().unwrap();
            let pairs = pairs_of(&*engine);
            assert_eq!(pairs.len(), keys.len());
            for (key, value) in pairs.iter().chain([&last]) {
                assert_eq!((value.len(), value[0]), (41, key[1]));
            }
        };
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| (0..400).for_each(|round| write(&keys[18..], round as u8)));
            while !writer.is_finished() {
                read();
            }
        });
        read();
        let files = std::fs::read_dir(dir.path().join("values")).unwrap().count();
        assert!(files < 8, "{files} of at least 20 files remain");
    }

    /// Covers both hard links and the copies made on a disk that cannot link.
    #[test]
    fn exported_values_survive_later_changes() {
        let dir = tempfile::tempdir().unwrap();
        let links = dir.path().join("beside");
        std::fs::create_dir(&links).unwrap();
        let sled = open_small_engine(&dir.path().join("engine")).unwrap();
        let write = |engine: &dyn Engine, round: u8| {
            let mut batch = Batch::default();
            for number in 0..60 {
                let size = 10 * usize::from(number % 9);
                batch.put(vec![b'k', number].into(), vec![number + round; size].into());
            }
            engine.commit(batch).unwrap();
        };
        let memory: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
        let other = fs::SimFs::default();
        let disks: [(&Arc<dyn Engine>, &dyn fs::Fs); 3] =
            [(&sled, &fs::RealFs), (&sled, &other), (&memory, &other)];
        for (at, (engine, disk)) in disks.into_iter().enumerate() {
            let path = |number: u32| links.join(format!("{at} {number}"));
            let targets = LinkTargets { fs: disk, of: &path };
            write(&**engine, 0);
            let pairs = pairs_of(&**engine);
            let exported = export(&**engine, range(), &targets);
            (1..9).for_each(|round| write(&**engine, round));
            while engine.collect_garbage(GcScope::default()).unwrap() {}
            let mut linked = 0;
            let exported = exported.into_iter().map(|(key, exported)| match exported {
                ExportedValue::Inline(value) => (key, value),
                ExportedValue::Linked(pointer) => {
                    linked += 1;
                    let file = disk.open(&path(pointer.file())).unwrap();
                    (key, pointer.read(&*file).unwrap())
                }
            });
            assert!(exported.eq(pairs));
            assert!(linked > 30);
            let all = engine.size_on_disk().unwrap();
            assert!(0 < engine.linkable_bytes() && engine.linkable_bytes() <= all);
        }
    }

    #[test]
    fn adopted_values_survive_restart_and_garbage_collection() {
        let dir = tempfile::tempdir().unwrap();
        let links = dir.path().join("beside");
        std::fs::create_dir(&links).unwrap();
        let open = |name: &str| open_small_engine(&dir.path().join(name)).unwrap();
        let from = open("one");
        fill(&*from, b'k', 90, 200);
        let path = |number: u32| links.join(number.to_string());
        let targets = LinkTargets {
            fs: &fs::RealFs,
            of: &path,
        };
        let exported = export(&*from, range(), &targets);
        let pairs = pairs_of(&*from);
        from.discard();
        drop(from);
        let adopt = |to: &dyn Engine| {
            let pointers = exported.iter().filter_map(|(key, value)| match value {
                ExportedValue::Linked(pointer) => Some((key.clone(), *pointer)),
                ExportedValue::Inline(_) => None,
            });
            let mut numbers: Vec<u32> = pointers.clone().map(|(_, pointer)| pointer.file()).collect();
            numbers.dedup();
            let files: Vec<PathBuf> = numbers.iter().map(|number| path(*number)).collect();
            let adopted = to.adopt_files(&files).unwrap()?;
            let mut batch = Batch::default();
            batch.put(Bytes::from_static(b"first"), vec![1; 300].into());
            to.commit(batch).unwrap();
            let here: std::collections::BTreeMap<u32, u32> = numbers.into_iter().zip(adopted).collect();
            let here = pointers.map(|(key, pointer)| (key, pointer.in_file(here[&pointer.file()])));
            to.adopt_values(here.collect()).unwrap();
            Some(())
        };
        assert_eq!(
            adopt(&MemoryEngine::default()),
            None,
            "the in-memory engine cannot adopt files"
        );
        let to = open("other");
        assert_eq!(adopt(&*to), Some(()));
        std::fs::remove_dir_all(&links).unwrap();
        assert!(pairs_of(&*to) == pairs);
        drop(to);
        let to = open("other");
        fill(&*to, b'm', 90, 200);
        while to.collect_garbage(GcScope::default()).unwrap() {}
        assert!(pairs_of(&*to) == pairs, "later writes go to other files");
    }

    #[test]
    fn garbage_is_collected_without_writes() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open_small_engine(dir.path()).unwrap();
        fill(&*engine, b'k', 90, 200);
        let values = || std::fs::read_dir(dir.path().join("values")).unwrap().count();
        let before = values();
        let mut batch = Batch::default();
        (0..90)
            .filter(|number| number % 4 > 0)
            .for_each(|number| batch.delete(vec![b'k', number].into()));
        engine.commit(batch).unwrap();
        while engine.collect_garbage(GcScope::default()).unwrap() {}
        assert!(2 * values() < before, "{} of {before} files are left", values());
        let left = pairs_of(&*engine);
        assert_eq!(left.iter().filter(|(_, value)| value.len() == 200).count(), 23);
    }

    fn export(engine: &dyn Engine, range: Range<Bytes>, to: &LinkTargets<'_>) -> Vec<(Bytes, ExportedValue)> {
        let mut exported = Vec::new();
        let mut visit = |key, value| {
            exported.push((key, value));
            // This would deadlock if an export blocked commits.
            engine.commit(Batch::default())
        };
        engine.export_linked(range, to, &mut visit).unwrap();
        exported
    }

    #[test]
    fn eager_collection_reclaims_files_that_are_mostly_live() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open_small_engine(dir.path()).unwrap();
        fill(&*engine, b'k', 200, 100);
        let mut batch = Batch::default();
        (0..40).for_each(|number| batch.delete(vec![b'k', 4 * number].into()));
        engine.commit(batch).unwrap();
        let before = engine.usage();
        assert!(!engine.collect_garbage(GcScope::default()).unwrap());

        let eager = GcScope {
            effort: GcEffort::Eager,
            ..GcScope::default()
        };
        while engine.collect_garbage(eager).unwrap() {}
        let after = engine.usage();
        assert!(after.dead_values < before.dead_values / 10, "{after:?}");
        assert_eq!(after.live_bytes(), before.live_bytes());
        engine.flush().unwrap();
        drop(engine);
        assert_eq!(open_small_engine(dir.path()).unwrap().usage(), after);
    }

    #[test]
    fn collection_moves_only_files_that_fit_the_room() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open_small_engine(dir.path()).unwrap();
        fill(&*engine, b'k', 200, 100);
        let mut batch = Batch::default();
        (0..200)
            .filter(|number| *number < 100 || number % 4 > 0)
            .for_each(|number| batch.delete(vec![b'k', number].into()));
        engine.commit(batch).unwrap();
        let dead_after = |room| {
            let scope = GcScope {
                room,
                ..GcScope::default()
            };
            while engine.collect_garbage(scope).unwrap() {}
            engine.usage().dead_values
        };
        let before = engine.usage().dead_values;
        let without_room = dead_after(0);
        assert!(without_room < before - 9000, "dead files need no room");
        assert!(dead_after(1000) < without_room - 6000);
    }

    #[test]
    fn thorough_collection_reclaims_the_newest_file() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open_small_engine(dir.path()).unwrap();
        fill(&*engine, b'k', 10, 100);
        let mut batch = Batch::default();
        batch.delete(vec![b'k', 9].into());
        engine.commit(batch).unwrap();
        for (effort, dead) in [(GcEffort::Eager, 110), (GcEffort::Thorough, 0)] {
            let scope = GcScope {
                effort,
                ..GcScope::default()
            };
            while engine.collect_garbage(scope).unwrap() {}
            assert_eq!(engine.usage().dead_values, dead);
        }
        assert_eq!(pairs_of(&*engine).len(), 9);
    }
}
