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

/// Batches that a kill may lose.
const MAX_UNFLUSHED: usize = 4;

/// The trees of one member, by directory. They outlive the process that opened them.
#[derive(Clone, Default)]
pub struct SimTrees(Arc<Mutex<BTreeMap<PathBuf, Arc<SimTree>>>>);

#[derive(Default)]
struct SimTree {
    current: MemoryEngine,
    flushed: MemoryEngine,
    unflushed: Mutex<VecDeque<Batch>>,
}

impl SimTrees {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<PathBuf, Arc<SimTree>>> {
        self.0.lock()
    }

    pub fn opener(&self, disk: SimFs) -> OpenTree {
        let trees = self.clone();
        Arc::new(move |dir| Ok(Box::new(OpenSimTree(trees.open(&disk, dir)?))))
    }

    /// An empty file represents the tree on the disk, so that the tree is removed with its directory.
    fn open(&self, disk: &SimFs, dir: &Path) -> Result<Arc<SimTree>> {
        match disk.create(&dir.join("db")) {
            Ok(_) => drop(self.lock().remove(dir)),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error.into()),
        }
        Ok(self.lock().entry(dir.to_path_buf()).or_default().clone())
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
            let flushed = contents(tree);
            let tree = SimTree {
                current: flushed.clone(),
                flushed,
                unflushed: Mutex::default(),
            };
            (dir.clone(), Arc::new(tree))
        };
        SimTrees(Arc::new(Mutex::new(self.lock().iter().map(reopen).collect())))
    }
}

impl SimTree {
    fn flush_all_but(&self, latest: usize) -> Result<()> {
        let mut unflushed = self.unflushed.lock();
        let count = unflushed.len().saturating_sub(latest);
        unflushed
            .drain(..count)
            .try_for_each(|batch| self.flushed.commit(batch))
    }
}

/// A process's handle on a tree.
struct OpenSimTree(Arc<SimTree>);

impl Tree for OpenSimTree {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.0.current.get(key)
    }

    fn floor(&self, from: &[u8], key: &[u8]) -> Result<Option<Pair>> {
        pontoon_store::threads::simulated::check_state_read();
        self.0.current.floor(from, key)
    }

    fn scan(&self, range: Range<Bytes>) -> Box<dyn Iterator<Item = Result<Pair>> + '_> {
        self.0.current.scan(range)
    }

    fn apply(&self, batch: Batch) -> Result<()> {
        self.0.current.commit(batch.clone())?;
        self.0.unflushed.lock().push_back(batch);
        self.0.flush_all_but(MAX_UNFLUSHED)
    }

    fn flush(&self) -> Result<()> {
        self.0.flush_all_but(0)
    }

    fn sync(&self) -> Result<()> {
        self.flush()
    }

    fn size_on_disk(&self) -> Result<u64> {
        self.0.current.size_on_disk()
    }
}
