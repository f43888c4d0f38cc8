//! The ordered map that backs a [`DiskEngine`](super::disk::DiskEngine): sled, or a stand-in in the
//! simulator.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::storage::{Batch, Pair, Result};

/// Opens the tree in a directory, creating it if it does not exist.
pub type OpenTree = Arc<dyn Fn(&Path) -> Result<Box<dyn Tree>> + Send + Sync>;

/// An ordered map of small values.
pub trait Tree: Send + Sync {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>>;

    /// Returns the last key-value pair in `from..=key`. The range must not be empty.
    fn floor(&self, from: &[u8], key: &[u8]) -> Result<Option<Pair>>;

    fn scan(&self, range: Range<Bytes>) -> Box<dyn Iterator<Item = Result<Pair>> + '_>;

    /// Applies a batch atomically. If the process is killed, the batches since the last flush may be lost,
    /// newest first.
    fn apply(&self, batch: Batch) -> Result<()>;

    /// Makes all batches survive a process crash. A power loss may still lose or corrupt them.
    fn flush(&self) -> Result<()>;

    /// Makes all batches survive a power loss, provided that no further batch is applied.
    fn sync(&self) -> Result<()>;

    fn size_on_disk(&self) -> Result<u64>;
}
