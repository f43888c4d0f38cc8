//! Serves the data of a running member to a peer that is repairing itself.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pontoon_store::state::Version;
use pontoon_store::state::repair::Span;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::copies::{CopySource, unreadable};
use super::fetch::BUILD_TIMEOUT;
use super::online::{OnlineRepair, fetch_copies};
use crate::raft::{LogId, Snapshot};

const BUILD_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl CopySource for Arc<OnlineRepair> {
    fn versions(&self, spans: &[Span]) -> Result<Vec<Version>, Status> {
        self.reader.store().copies(spans).map_err(unreadable)
    }

    fn entries(&self, from: u64, before: LogId) -> Result<Vec<Bytes>, Status> {
        self.log.entries_before(from, before).map_err(unreadable)
    }
}

impl OnlineRepair {
    /// Returns a snapshot that covers entry `min_index`, for a peer that is repairing itself. Takes a new
    /// snapshot if the current one is older.
    pub(in crate::raft) async fn snapshot_for_repair(&self, min_index: u64) -> Result<Snapshot, Status> {
        if *self.applied.borrow() < min_index {
            let text = format!("it has not applied entry {min_index} yet");
            return Err(Status::failed_precondition(text));
        }
        // The requesting member may have the last copy of a version that this one has lost. If so, a repair
        // begins here, and the request is repeated.
        if fetch_copies(&self.reader, &self.peers).await.is_some() {
            return Err(Status::unavailable("it is repairing damaged data"));
        }
        let deadline = Instant::now() + BUILD_TIMEOUT;
        while Instant::now() < deadline {
            if self.any_damage().is_some() || self.reader.store().is_repairing() {
                return Err(Status::data_loss("its copy is damaged too"));
            }
            let covers = |current: &Snapshot| {
                current
                    .meta
                    .last_log_id
                    .is_some_and(|last| last.index >= min_index)
            };
            if let Some(current) = self.snapshots.current().filter(covers) {
                return Ok(current);
            }
            if !self.disk.has_room_for_snapshot() {
                return Err(Status::resource_exhausted("its disk has no room for a snapshot"));
            }
            // The trigger is ignored while a snapshot is in progress.
            let triggered = self.raft.trigger().snapshot().await;
            triggered.map_err(|fatal| Status::unavailable(fatal.to_string()))?;
            sleep(BUILD_POLL_INTERVAL).await;
        }
        Err(Status::deadline_exceeded("it timed out taking a snapshot"))
    }
}
