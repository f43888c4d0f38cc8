//! Finds damage in the applied state and the snapshot before a client or a peer needs the damaged bytes.
//!
//! Every read verifies checksums, and the engine and the snapshot each record the first damage that any
//! reader finds. The scrubber therefore only has to read the data, slowly and continuously. The
//! [repair](super) is the same as after any other read. The log has [its own
//! scrubber](super::log_scrub).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pontoon_store::state::Reader;
use pontoon_store::storage::fs::unless_damaged;
use pontoon_store::threads;

use super::log_scrub::LogScrubber;
use crate::metrics::Metrics;
use crate::raft::snapshot::SnapshotStore;
use crate::tasks::tick;

/// Delay between slices.
const SLICE_INTERVAL: Duration = Duration::from_secs(1);
/// Slices that are skipped after a pass, so that a small state is not read all the time.
const SLICES_BETWEEN_PASSES: u32 = 10;

/// Reads all stored data in the background.
pub struct Scrubber {
    pub(in crate::raft) snapshots: Arc<SnapshotStore>,
    pub(in crate::raft) reader: Reader,
    pub(in crate::raft) metrics: Arc<Metrics>,
    pub(in crate::raft) log_scrubber: LogScrubber,
}

impl Scrubber {
    /// Reads the state, the snapshot and the log at this combined rate. Runs until it is aborted.
    pub async fn run(self: Arc<Self>, bytes_per_second: u64) {
        let share = bytes_per_second.div_ceil(3);
        tokio::join!(self.scrub_state_and_snapshot(share), self.log_scrubber.run(share));
    }

    #[cfg(test)]
    pub fn log(&self) -> &LogScrubber {
        &self.log_scrubber
    }

    /// Reads `budget` bytes of each per second.
    async fn scrub_state_and_snapshot(self: &Arc<Self>, budget: u64) {
        let mut passes = Passes::default();
        loop {
            tick::wait(SLICE_INTERVAL).await;
            let scrubber = self.clone();
            let slice = threads::spawn_blocking(move || {
                let bytes = passes.read_state(&scrubber.reader, budget)
                    + passes.read_snapshot(&scrubber.snapshots, budget);
                scrubber.metrics.scrubbed_bytes.add(bytes);
                passes
            });
            // An error means that the runtime is shutting down.
            let Ok(returned) = slice.await else { return };
            passes = returned;
        }
    }
}

/// The progress of the two passes. A failed read ends its pass, and the engine or snapshot records any damage
/// that it found.
#[derive(Default)]
struct Passes {
    next_key: Bytes,
    state_pause: u32,
    snapshot_pause: u32,
}

impl Passes {
    fn read_state(&mut self, reader: &Reader, budget: u64) -> u64 {
        if is_pausing(&mut self.state_pause) {
            return 0;
        }
        let from = std::mem::take(&mut self.next_key);
        let (bytes, next) = reader.store().scrub(from, budget).unwrap_or_default();
        match next {
            Some(next) => self.next_key = next,
            None => self.state_pause = SLICES_BETWEEN_PASSES,
        }
        bytes
    }

    fn read_snapshot(&mut self, snapshots: &SnapshotStore, budget: u64) -> u64 {
        if is_pausing(&mut self.snapshot_pause) {
            return 0;
        }
        let mut bytes = 0;
        let has_more = unless_damaged(snapshots.scrub(budget, &mut bytes)).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to verify the snapshot; retrying");
            None
        });
        if has_more != Some(true) {
            self.snapshot_pause = SLICES_BETWEEN_PASSES;
        }
        bytes
    }
}

/// Counts down a pause.
fn is_pausing(slices: &mut u32) -> bool {
    let is_pausing = *slices > 0;
    *slices = slices.saturating_sub(1);
    is_pausing
}
