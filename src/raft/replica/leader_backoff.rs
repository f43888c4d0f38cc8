//! Pauses between the attempts of a request that needs the leader.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;

use super::Replica;
use crate::raft::entry::LeaderId;

/// A new leader refuses requests until its first entry is committed, which takes about this long.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(20);

/// Exponential backoff that ends and starts over as soon as the leader changes.
#[derive(Default)]
pub struct LeaderBackoff {
    leader: Option<LeaderId>,
    pause: Duration,
}

impl LeaderBackoff {
    /// Waits until the next attempt is due.
    pub async fn wait(&mut self, replica: &Replica) {
        self.pause = (2 * self.pause).clamp(FIRST_PAUSE, MAX_PAUSE);
        let mut metrics = replica.raft().server_metrics();
        let leader_changed = async {
            while replica.view().leader_id() == self.leader {
                if metrics.changed().await.is_err() {
                    // Raft has stopped.
                    std::future::pending().await
                }
            }
        };
        // The failures so far concerned another leader, so the backoff starts over.
        if tokio::time::timeout(self.pause, leader_changed).await.is_ok() {
            *self = LeaderBackoff {
                leader: replica.view().leader_id(),
                pause: Duration::ZERO,
            };
        }
    }
}
