//! Runs the steps of garbage collection within the disk space that the [`policy`] allows.

use std::sync::Arc;

use pontoon_store::state::Persister;
use pontoon_store::storage::Result;

use crate::raft::resources::disk_space::policy::{self, GcStep};
use crate::raft::resources::disk_space::{Disk, Use};

/// The number of keys that one step visits.
const STEP_KEYS: usize = 16_000;

#[derive(Clone, Copy)]
pub(super) struct Collector<'a> {
    pub persister: &'a Persister,
    pub disk: &'a Arc<Disk>,
}

impl Collector<'_> {
    /// Collects versions and value files. Otherwise the engine would keep growing until a long collection ends.
    /// Returns whether there is more.
    pub fn collect_slice(self) -> Result<bool> {
        let is_low = self.disk.is_low();
        let [versions, files] = policy::routine_gc(is_low);
        let has_more_versions = self.run(versions)?;
        let has_more_files = self.run(files)?;
        if has_more_versions || has_more_files {
            return Ok(true);
        }
        if is_low {
            let is_rewriting = self.persister.is_rewriting_blocks();
            for step in policy::costly_gc(is_rewriting, self.disk.stale_bytes()) {
                if self.run(*step)? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Like [`Collector::collect_slice`], but returns only whether there are more versions to collect.
    pub fn collect_versions(self) -> Result<bool> {
        let [versions, files] = policy::routine_gc(self.disk.is_low());
        self.run(files)?;
        self.run(versions)
    }

    /// Collects only value files.
    pub fn collect_files(self) -> Result<bool> {
        let [_, files] = policy::routine_gc(self.disk.is_low());
        self.run(files)
    }

    /// Returns whether the step has more to do.
    fn run(self, step: GcStep) -> Result<bool> {
        let purpose = match step {
            GcStep::Versions(purpose) => purpose,
            GcStep::Files(_) => Use::Copy,
        };
        let policy = self.disk.policy();
        let mut room = 0;
        self.disk.measure();
        let reservation = self.disk.reserve(|usage| {
            room = policy.room(usage, purpose).unwrap_or(0);
            // A step writes at most 2 MiB and one value, which is four of the smallest segments.
            Some(room.min(4 * policy.budget.segment_bytes))
        });
        // Without room, a step still removes the blocks and files that are entirely dead.
        let has_more = match step {
            GcStep::Versions(_) => self.persister.gc_step_within(STEP_KEYS, room),
            GcStep::Files(effort) => self.persister.collect_garbage(effort, room),
        };
        drop(reservation);
        if self.disk.is_low() {
            // Return the unused space to the log at once.
            self.disk.measure();
        }
        has_more
    }
}
