//! The names of snapshot files: `<term>-<index>.snapshot`, and `<term>-<index>.<number>.values` for linked
//! value files.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::raft::SnapshotMeta;

/// Extension of a file that is still being written.
pub const TEMP_EXTENSION: &str = ".new";
/// Extension of a snapshot.
pub const SNAPSHOT_EXTENSION: &str = ".snapshot";
const VALUES_EXTENSION: &str = ".values";

/// The common prefix of all files of a snapshot. Sorting by name puts snapshots in log order.
pub fn prefix(meta: &SnapshotMeta) -> String {
    let (term, index) = meta
        .last_log_id
        .map_or((0, 0), |log_id| (log_id.leader_id.term, log_id.index));
    format!("{term:016x}-{index:016x}")
}

/// The name of the snapshot file.
pub fn file_name(meta: &SnapshotMeta) -> String {
    prefix(meta) + SNAPSHOT_EXTENSION
}

/// The prefix of a snapshot file's name, and the index of the last entry that it covers.
pub fn parse_file_name(name: &str) -> Option<(&str, u64)> {
    let prefix = name.strip_suffix(SNAPSHOT_EXTENSION)?;
    let (_, index) = prefix.split_once('-')?;
    Some((prefix, u64::from_str_radix(index, 16).ok()?))
}

/// The name of the link to value file `number`.
pub fn value_file_name(meta: &SnapshotMeta, number: u32) -> String {
    format!("{}.{number:08x}{VALUES_EXTENSION}", prefix(meta))
}

/// Whether this is a link to a value file.
pub fn is_value_file(path: &Path) -> bool {
    path.to_string_lossy().ends_with(VALUES_EXTENSION)
}

/// While this guard exists, no other snapshot of the same entry can link value files.
pub struct ReservedNames {
    all: Arc<Mutex<BTreeSet<String>>>,
    prefix: String,
}

impl ReservedNames {
    /// Returns `None` if the names are already reserved.
    pub fn new(all: Arc<Mutex<BTreeSet<String>>>, prefix: String) -> Option<ReservedNames> {
        let is_free = lock(&all).insert(prefix.clone());
        is_free.then_some(ReservedNames { all, prefix })
    }
}

impl Drop for ReservedNames {
    fn drop(&mut self) {
        lock(&self.all).remove(&self.prefix);
    }
}

fn lock(all: &Mutex<BTreeSet<String>>) -> MutexGuard<'_, BTreeSet<String>> {
    all.lock()
}
