//! The engine directories of a member. More than one engine exists while a snapshot is being loaded or the
//! state is being defragmented. Engines are numbered, and the newest complete engine is the current one.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::digest_tree::StoredDigest;
use super::disk::DiskEngine;
use super::tree::OpenTree;
use crate::storage::fs::{Fs, RealFs};
use crate::storage::{DiskBudget, Engine, Result, Sizes, sled_trees};

/// Every release replaces the history id, a file with this suffix alongside the engines, when it starts.
pub const HISTORY_ID_SUFFIX: &str = ".id";
/// The suffix of a history id from a release that maintains the stored digest. Older releases accept that id, and
/// replace it with a plain one. It is outside the tree, so damage to the tree cannot imitate a downgrade.
pub const DIGEST_ID_SUFFIX: &str = ".digest.id";

/// Engines in numbered directories.
#[derive(Clone)]
pub struct EngineDirs {
    pub fs: Arc<dyn Fs>,
    pub dir: PathBuf,
    pub open_tree: OpenTree,
    pub budget: DiskBudget,
    pub sizes: Sizes,
}

impl EngineDirs {
    /// Creates engine directories that use sled, the real file system, and the small sizes and value files
    /// that tests use.
    pub fn small(dir: PathBuf) -> EngineDirs {
        EngineDirs {
            fs: Arc::new(RealFs),
            dir,
            open_tree: sled_trees(1 << 20),
            budget: DiskBudget {
                value_file_bytes: 2 << 10,
                ..DiskBudget::default()
            },
            sizes: Sizes::SMALL,
        }
    }

    pub fn path(&self, number: u64) -> PathBuf {
        self.dir.join(number.to_string())
    }

    /// Returns the engine numbers in ascending order.
    pub fn numbers(&self) -> io::Result<Vec<u64>> {
        self.fs.create_dir_all(&self.dir)?;
        let names = self.fs.list_dirs(&self.dir)?;
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| name.parse().ok()).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Whether a release that stores no digest ran last, so that the engines cannot be verified.
    pub fn lack_digests(&self) -> io::Result<bool> {
        let names = match self.fs.list(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            listed => listed?,
        };
        let is_plain_id =
            |name: &String| name.ends_with(HISTORY_ID_SUFFIX) && !name.ends_with(DIGEST_ID_SUFFIX);
        Ok(names.iter().any(is_plain_id))
    }

    /// Opens an engine, creating it if it does not exist. Fails if it does not match its stored digest.
    pub fn open(&self, number: u64) -> Result<Arc<dyn Engine>> {
        let digest = if self.lack_digests()? {
            StoredDigest::Replace
        } else {
            StoredDigest::Verify
        };
        self.open_at(&self.path(number), digest)
    }

    /// Opens an engine that may have lost entries, in order to read copies of single versions from it.
    pub fn open_unverified(&self, number: u64) -> Result<Arc<dyn Engine>> {
        self.open_at(&self.path(number), StoredDigest::Ignore)
    }

    pub(in crate::storage) fn open_at(&self, dir: &Path, digest: StoredDigest) -> Result<Arc<dyn Engine>> {
        let engine = DiskEngine::open(
            self.fs.clone(),
            dir,
            &self.open_tree,
            self.budget.value_file_bytes,
            self.sizes,
            digest,
        )?;
        Ok(Arc::new(engine))
    }

    /// Removes an engine that is not open.
    pub fn remove(&self, number: u64) -> io::Result<()> {
        self.fs.remove_dir_all(&self.path(number))
    }
}
