//! A [`Tree`] on sled. This is the only file that uses sled, so that it can be replaced.
//!
//! Batches are atomic per sled tree, so only one tree is used. sled's own `flush` does not fsync (it calls
//! `sync_file_range`), so [`Tree::sync`] syncs sled's files itself. This lets a member resume from the tree
//! after a clean shutdown. While the member is running, nothing relies on the tree being durable, because the
//! state is rebuilt after a power loss.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;

use super::sled_crash::{CrashGuard, Watchdog, in_sled};
use super::tree::{OpenTree, Tree};
use crate::storage::{Batch, Error, Pair, Result};

/// The name of the sled tree. It identifies the format of the values: each format uses a different name.
const TREE: &str = "small values, places of large";
/// The name of sled's main file.
const SLED_FILE: &str = "db";

/// Retry count and delay for opening a locked database, one second in total.
const LOCK_TRIES: u32 = 100;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// Returns a function that opens sled trees, each with a cache of `cache` bytes.
pub fn sled_trees(cache: u64) -> OpenTree {
    Arc::new(move |dir| Ok(Box::new(SledTree::open(dir, cache)?)))
}

struct SledTree {
    tree: sled::Tree,
    db: sled::Db,
    /// sled's main file, opened before the first write. A descriptor that is opened after a failed write may
    /// not report the failure.
    file: File,
    dir: PathBuf,
    /// The first scan visits every page, so only that scan needs a watchdog.
    is_scanned: AtomicBool,
    _guard: CrashGuard,
}

impl SledTree {
    fn open(dir: &Path, cache: u64) -> Result<SledTree> {
        let config = sled::Config::new()
            .path(dir)
            .cache_capacity(cache)
            .flush_every_ms(Some(1000));
        let guard = CrashGuard::new(dir)?;
        let db = in_sled(|| open_with_retry(&config)).map_err(|error| failed(dir, error))?;
        Ok(SledTree {
            file: File::open(dir.join(SLED_FILE))?,
            tree: in_sled(|| db.open_tree(TREE)).map_err(|error| failed(dir, error))?,
            db,
            dir: dir.to_path_buf(),
            is_scanned: AtomicBool::new(false),
            _guard: guard,
        })
    }

    fn call<T>(&self, call: impl FnOnce() -> sled::Result<T>) -> Result<T> {
        in_sled(call).map_err(|error| failed(&self.dir, error))
    }
}

impl Tree for SledTree {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let value = self.call(|| self.tree.get(key))?;
        Ok(value.as_deref().map(Bytes::copy_from_slice))
    }

    fn floor(&self, from: &[u8], key: &[u8]) -> Result<Option<Pair>> {
        let last = self.call(|| self.tree.range(from..=key).next_back().transpose())?;
        Ok(last.map(to_pair))
    }

    fn scan(&self, range: Range<Bytes>) -> Box<dyn Iterator<Item = Result<Pair>> + '_> {
        let is_first = !self.is_scanned.swap(true, Ordering::Relaxed);
        let watchdog = match is_first.then(Watchdog::start).transpose() {
            Ok(watchdog) => watchdog,
            Err(error) => return Box::new(std::iter::once(Err(error.into()))),
        };
        let mut pairs = self.tree.range(&range.start[..]..&range.end[..]);
        Box::new(std::iter::from_fn(move || {
            watchdog.iter().for_each(Watchdog::record_progress);
            let pair = self.call(|| pairs.next().transpose()).transpose()?;
            Some(pair.map(to_pair))
        }))
    }

    fn apply(&self, batch: Batch) -> Result<()> {
        let mut changes = sled::Batch::default();
        for (key, value) in batch.changes {
            match value {
                Some(value) => changes.insert(&key[..], &value[..]),
                None => changes.remove(&key[..]),
            }
        }
        // This holds a lock that all sled databases of the process share. Each batch of a snapshot load or a
        // defragmentation therefore delays uncached reads of the live database, so those batches are small.
        self.call(|| self.tree.apply_batch(changes))
    }

    fn flush(&self) -> Result<()> {
        self.call(|| self.tree.flush()).map(drop)
    }

    fn sync(&self) -> Result<()> {
        self.flush()?;
        self.file.sync_all()?;
        Ok(sync_recursively(&self.dir)?)
    }

    fn size_on_disk(&self) -> Result<u64> {
        self.call(|| self.db.size_on_disk())
    }
}

/// Opens the database, retrying while it is locked. sled releases its files on a background thread shortly
/// after the last handle is dropped, so a database that was just closed may still be locked.
fn open_with_retry(config: &sled::Config) -> sled::Result<sled::Db> {
    for _ in 0..LOCK_TRIES {
        match config.open() {
            Err(sled::Error::Io(error)) if error.to_string().contains("could not acquire lock") => {
                std::thread::sleep(LOCK_PAUSE);
            }
            opened => return opened,
        }
    }
    config.open()
}

/// Syncs a directory and all files and directories below it.
fn sync_recursively(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            sync_recursively(&path)?;
            continue;
        }
        match File::open(&path) {
            // sled deletes unused blob files in the background.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            file => file?.sync_all()?,
        }
    }
    File::open(dir)?.sync_all()
}

fn to_pair((key, value): (sled::IVec, sled::IVec)) -> Pair {
    (Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value))
}

fn failed(dir: &Path, error: sled::Error) -> Error {
    match error {
        // sled reports inconsistent pages as a bug of its own.
        sled::Error::Corruption { .. } | sled::Error::ReportableBug(_) => {
            Error::Corrupt(format!("{}: {error}", dir.join(SLED_FILE).display()))
        }
        error => Error::Engine(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_skips_a_file_that_was_deleted_after_the_listing() {
        let dir = tempfile::tempdir().unwrap();
        // Like such a file, a dangling link is listed but cannot be opened.
        std::os::unix::fs::symlink("deleted", dir.path().join("blob")).unwrap();
        sync_recursively(dir.path()).unwrap();
        assert!(sync_recursively(&dir.path().join("missing")).is_err());
    }
}
