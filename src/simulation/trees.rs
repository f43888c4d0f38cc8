//! An in-memory replacement for sled's tree, the only part of the storage code that the simulator replaces:
//! sled has its own threads and file I/O.
//!
//! Like sled, it loses its latest batches when the process is killed, and arbitrary keys on power loss.

use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use pontoon_store::storage::fs::{Fs, SimFs};
use pontoon_store::storage::{Batch, Engine, MemoryEngine, OpenTree, Pair, Result, Tree, keys};
use rand::RngExt;
use rand::rngs::StdRng;

use super::sled_file::SledFile;

/// Batches that a kill may lose.
const MAX_UNFLUSHED: usize = 4;

/// The trees of one member, by directory. They outlive the process that opened them.
#[derive(Clone, Default)]
pub struct SimTrees(Arc<Mutex<BTreeMap<PathBuf, Arc<SimTree>>>>);

struct SimTree {
    current: MemoryEngine,
    flushed: MemoryEngine,
    unflushed: Mutex<VecDeque<Batch>>,
    file: Mutex<SledFile>,
}

impl SimTrees {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<PathBuf, Arc<SimTree>>> {
        self.0.lock()
    }

    pub fn opener(&self, disk: SimFs, empty: SledFile) -> OpenTree {
        let trees = self.clone();
        Arc::new(move |dir| Ok(Box::new(trees.open(&disk, dir, empty)?)))
    }

    /// A placeholder represents the tree on the disk, so that the tree takes space, and is removed with its directory.
    fn open(&self, disk: &SimFs, dir: &Path, empty: SledFile) -> Result<OpenSimTree> {
        let path = dir.join("db");
        match disk.create(&path) {
            Ok(_) => drop(self.lock().remove(dir)),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error.into()),
        }
        let new = || Arc::new(SimTree::new(MemoryEngine::default(), empty));
        let tree = self.lock().entry(dir.to_path_buf()).or_insert_with(new).clone();
        disk.grow_placeholder(&path, tree.file.lock().length())?;
        Ok(OpenSimTree {
            tree,
            disk: disk.clone(),
            path,
        })
    }

    /// The trees as the next process finds them after a kill.
    pub fn after_kill(&self) -> SimTrees {
        self.reopen(|tree| tree.flushed.clone())
    }

    /// The worst case of a power loss: the newest metadata survives, so a tree looks complete and current,
    /// but other keys are lost. A tree without its metadata would be rebuilt in any case.
    pub fn after_power_cut(&self, rng: &mut StdRng) -> SimTrees {
        self.reopen(|tree| {
            let mut lost = Batch::default();
            for (key, _) in tree.current.scan(Bytes::new()..keys::END).flatten() {
                if ![keys::STORE_META, keys::RAFT_META].contains(&&key[..]) && rng.random_ratio(1, 3) {
                    lost.delete(key);
                }
            }
            let survivors = tree.current.clone();
            survivors.commit(lost).unwrap();
            survivors
        })
    }

    /// The trees after sled has skipped a damaged part of its file.
    pub fn without_oldest_block(&self) -> SimTrees {
        self.reopen(|tree| {
            let mut lost = Batch::default();
            for (key, _) in tree.current.scan(keys::blocks()).flatten().take(1) {
                lost.delete(key);
            }
            let survivors = tree.current.clone();
            survivors.commit(lost).unwrap();
            survivors
        })
    }

    fn reopen(&self, mut contents: impl FnMut(&Arc<SimTree>) -> MemoryEngine) -> SimTrees {
        let reopen = |(dir, tree): (&PathBuf, &Arc<SimTree>)| {
            let tree = SimTree::new(contents(tree), *tree.file.lock());
            (dir.clone(), Arc::new(tree))
        };
        SimTrees(Arc::new(Mutex::new(self.lock().iter().map(reopen).collect())))
    }
}

impl SimTree {
    fn new(flushed: MemoryEngine, file: SledFile) -> SimTree {
        SimTree {
            current: flushed.clone(),
            flushed,
            unflushed: Mutex::default(),
            file: Mutex::new(file),
        }
    }

    fn flush_all_but(&self, latest: usize) -> Result<()> {
        let mut unflushed = self.unflushed.lock();
        let count = unflushed.len().saturating_sub(latest);
        unflushed
            .drain(..count)
            .try_for_each(|batch| self.flushed.commit(batch))
    }
}

/// A process's handle on a tree.
struct OpenSimTree {
    tree: Arc<SimTree>,
    disk: SimFs,
    /// The placeholder.
    path: PathBuf,
}

impl Tree for OpenSimTree {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.tree.current.get(key)
    }

    fn floor(&self, from: &[u8], key: &[u8]) -> Result<Option<Pair>> {
        pontoon_store::threads::simulated::check_state_read();
        self.tree.current.floor(from, key)
    }

    fn scan(&self, range: Range<Bytes>) -> Box<dyn Iterator<Item = Result<Pair>> + '_> {
        self.tree.current.scan(range)
    }

    fn apply(&self, batch: Batch) -> Result<()> {
        self.tree.current.commit(batch.clone())?;
        let mut file = self.tree.file.lock();
        let grown = file.after_batch(self.tree.current.size_on_disk()?);
        if grown.length() > file.length() {
            self.disk.grow_placeholder(&self.path, grown.length())?;
        }
        *file = grown;
        self.tree.unflushed.lock().push_back(batch);
        self.tree.flush_all_but(MAX_UNFLUSHED)
    }

    fn flush(&self) -> Result<()> {
        self.tree.flush_all_but(0)
    }

    fn sync(&self) -> Result<()> {
        self.flush()
    }

    fn size_on_disk(&self) -> Result<u64> {
        Ok(self.tree.file.lock().length())
    }
}
