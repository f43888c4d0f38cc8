//! Garbage collection of value files: the live values of a file are appended to the value log again, and the
//! file is removed.
//!
//! Live values are found through the tree's pointers into the file, never by reading the file's records. The
//! key in a record becomes stale when a snapshot's block is adopted under a different key, and a dead record
//! may be corrupt.

use bytes::Bytes;

use super::{DiskEngine, Stored};
use crate::storage::engine::readahead::ReadAhead;
use crate::storage::{Batch, GcScope, Result, Tree, keys};

/// A file that is being collected, and the next key of the tree to visit.
pub(super) struct GcCursor {
    file: u32,
    next: Bytes,
}

impl DiskEngine {
    /// Moves some live values, and removes their file once none is left. Returns whether there may be more
    /// work.
    pub(super) fn gc_step(&self, gc: &mut Option<GcCursor>, scope: GcScope) -> Result<bool> {
        let begin = || {
            let (file, next) = self.values.gc_candidate(scope)?;
            Some(GcCursor { file, next })
        };
        // A file that has stopped fitting must not hold up the removal of dead ones.
        let fits = |cursor: &GcCursor| self.values.live_bytes(cursor.file) <= scope.room;
        let Some(GcCursor { file, next }) = gc.take().filter(fits).or_else(begin) else {
            return Ok(false);
        };
        // Values that move out of the newest file must not be appended to that same file.
        self.values.stop_appending_to(file)?;
        // The second check ends the scan as soon as the last live value has moved.
        if self.values.has_live(file)
            && let Some(next) = self.move_values(file, next)?
            && self.values.has_live(file)
        {
            *gc = Some(GcCursor { file, next });
            return Ok(true);
        }
        // Flush first, or a process crash could restore pointers to the removed file. After a power loss the
        // tree is discarded, so no sync is needed.
        self.tree.flush()?;
        self.values.remove(file)?;
        Ok(true)
    }

    /// Moves a bounded number of live values out of `file`, scanning the tree from the key `from`. Returns
    /// the key to resume at, or `None` at the end of the tree.
    fn move_values(&self, file: u32, from: Bytes) -> Result<Option<Bytes>> {
        let mut moved = Vec::new();
        let mut replaced = Vec::new();
        let mut readahead = ReadAhead::default();
        let mut bytes = 0;
        let mut next = None;
        for (visited, pair) in self.tree.scan(from..keys::END).enumerate() {
            let (key, stored) = pair?;
            if visited == self.sizes.gc_step_entries || bytes >= self.sizes.gc_step_bytes {
                next = Some(key);
                break;
            }
            let pointer = match Stored::parse(&stored)? {
                Stored::Pointer(pointer) if pointer.file() == file => pointer,
                _ => continue,
            };
            if self.values.is_missed_by_injected_bug(&key, &pointer) {
                continue;
            }
            if let Some(value) = self.values.read(&key, &pointer, &mut readahead)? {
                bytes += value.len();
                moved.push((key.clone(), value));
                replaced.push((key, pointer));
            }
        }
        if !moved.is_empty() {
            self.write(&moved, Batch::default(), &replaced)?;
        }
        Ok(next)
    }
}
