//! The names of snapshot files: `<term>-<index>.snapshot`, and `<term>-<index>.<number>.values` for linked
//! value files.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::raft::SnapshotMeta;

/// Extension of a file that is still being written.
pub const TEMP_EXTENSION: &str = ".new";
/// Extension of a snapshot.
pub const SNAPSHOT_EXTENSION: &str = ".snapshot";
const VALUES_EXTENSION: &str = ".values";

/// The common prefix of all files of a snapshot. Sorting by name puts snapshots in log order.
fn prefix(meta: &SnapshotMeta) -> String {
    let (term, index) = meta
        .last_log_id
        .map_or((0, 0), |log_id| (log_id.leader_id.term, log_id.index));
    format!("{term:016x}-{index:016x}")
}

/// The name of the snapshot file.
pub fn file_name(meta: &SnapshotMeta) -> String {
    prefix(meta) + SNAPSHOT_EXTENSION
}

/// The index of the last entry that a snapshot file covers.
pub fn parse_file_name(name: &str) -> Option<u64> {
    let (_, index) = name.strip_suffix(SNAPSHOT_EXTENSION)?.split_once('-')?;
    u64::from_str_radix(index, 16).ok()
}

/// The name of the link to value file `number`.
pub fn value_file_name(meta: &SnapshotMeta, number: u32) -> String {
    format!("{}.{number:08x}{VALUES_EXTENSION}", prefix(meta))
}

/// The number in the name of a value file.
pub fn parse_value_file_name(name: &str) -> Option<u32> {
    let (_, number) = name.strip_suffix(VALUES_EXTENSION)?.split_once('.')?;
    u32::from_str_radix(number, 16).ok()
}

/// Numbers the value files of a directory. Clones share the counter.
///
/// Several snapshots of one entry can exist at a time: a leader resends its snapshot if it misses the
/// response, and the current snapshot may be written again. Their value files differ in these numbers.
#[derive(Clone, Default)]
pub struct ValueFileNumbers(Arc<AtomicU32>);

impl ValueFileNumbers {
    pub fn after(last: u32) -> ValueFileNumbers {
        ValueFileNumbers(Arc::new(last.into()))
    }

    /// Returns a number above all earlier ones.
    pub fn next(&self) -> u32 {
        self.0.fetch_add(1, Ordering::Relaxed).wrapping_add(1)
    }
}
