//! Finds damage in the log while the member runs, and heals it without another member.
//!
//! A running member has its vote in memory, and the applied state holds the effect of its entries. So it
//! stops appending to the damaged segment, takes a snapshot, and purges the log past that segment.

use std::sync::Arc;
use std::time::Duration;

use pontoon_store::storage::wal::{Wal, WalError};
use pontoon_store::threads;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::RepairSource;
use crate::journal::{Event, Journal};
use crate::metrics::Metrics;
use crate::raft::Raft;
use crate::raft::resources::disk_space::Disk;
use crate::raft::resources::housekeeping::Housekeeping;
use crate::raft::snapshot::SnapshotStore;

/// Delay between passes, so that a short log is not read all the time.
const PASS_INTERVAL: Duration = Duration::from_secs(10);
const HEAL_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Precedes the first segment. Retiring it only writes the copy of the vote again.
const NO_SEGMENT: u64 = 0;

/// Verifies the log, and removes its damaged segments.
pub struct LogScrubber {
    pub(in crate::raft) raft: Raft,
    pub(in crate::raft) wal: Wal,
    pub(in crate::raft) snapshots: Arc<SnapshotStore>,
    pub(in crate::raft) disk: Arc<Disk>,
    pub(in crate::raft) applied: watch::Receiver<u64>,
    pub(in crate::raft) metrics: Arc<Metrics>,
    pub(in crate::raft) journal: Arc<Journal>,
    pub(in crate::raft) housekeeping: Arc<Housekeeping>,
}

impl LogScrubber {
    /// Reads the log at this rate, until the task is aborted.
    pub(super) async fn run(&self, bytes_per_second: u64) {
        loop {
            sleep(PASS_INTERVAL).await;
            self.check_log_file(NO_SEGMENT, |wal| wal.verify_vote_file().map(|()| 0))
                .await;
            // Under load, new segments may appear faster than they are read.
            let last = self.wal.durable_end().segment;
            let mut number = NO_SEGMENT;
            while let Some(next) = self.wal.segment_after(number).filter(|next| *next <= last) {
                number = next;
                let bytes = self
                    .check_log_file(number, move |wal| wal.verify_segment(number))
                    .await;
                self.metrics.scrubbed_bytes.add(bytes);
                sleep(Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64)).await;
            }
        }
    }

    /// Runs `verify`, and heals the log up to `segment` if it finds damage. Returns the verified bytes.
    async fn check_log_file(
        &self,
        segment: u64,
        verify: impl FnOnce(&Wal) -> Result<u64, WalError> + Send + 'static,
    ) -> u64 {
        let wal = self.wal.clone();
        match threads::spawn_blocking(move || verify(&wal)).await {
            Ok(Ok(bytes)) => return bytes,
            Ok(Err(WalError::Corrupt(what))) => {
                let began = Instant::now();
                self.journal.record(Event::Damaged { what: what.clone() });
                self.remove_segments_up_to(segment).await;
                self.journal
                    .record_repair(what, RepairSource::OwnState, began.elapsed());
            }
            Ok(Err(error)) => tracing::warn!(%error, "failed to verify the log; retrying"),
            // The runtime is shutting down.
            Err(_) => {}
        }
        0
    }

    /// Waits for as long as the entries are not applied, a member that is catching up needs them, or the disk
    /// has no room for a snapshot.
    async fn remove_segments_up_to(&self, segment: u64) {
        let wal = &self.wal;
        loop {
            wal.retire_segment(segment);
            sleep(HEAL_POLL_INTERVAL).await;
            let Some(last) = wal.last_index_up_to(segment) else {
                return;
            };
            // A trigger fails only if Raft has stopped. The member then shuts down, and aborts this task.
            let covered = self.snapshots.last_log_id();
            if covered.is_none_or(|covered| covered.index < last) {
                if *self.applied.borrow() >= last && self.disk.has_room_for_snapshot() {
                    let _ = self.raft.trigger().snapshot().await;
                }
                continue;
            }
            let needed_after = self.housekeeping.log_needed_after(false).await;
            if needed_after.is_none_or(|needed| needed >= last) {
                let _ = self.raft.trigger().purge_log(last).await;
            }
        }
    }

    /// The full segments of the log that the snapshot covers.
    #[cfg(test)]
    pub fn covered_segments(&self) -> Vec<u64> {
        let wal = &self.wal;
        let covered = self.snapshots.last_log_id().map(|last| last.index);
        let numbers =
            std::iter::successors(wal.segment_after(NO_SEGMENT), |number| wal.segment_after(*number));
        let full = numbers.filter(|number| *number < wal.durable_end().segment);
        full.filter(|number| wal.last_index_up_to(*number) <= covered)
            .collect()
    }
}
