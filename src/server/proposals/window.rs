//! The write window: bounds the work that this member's clients have in the log and not applied yet.
//!
//! The log is applied in order, so a write waits for everything before it. Keeping the backlog outside the log
//! lets clients take turns. Each member has a window for its own clients, because the stream to the leader is
//! ordered too, and a write that waited there would delay all others.

use std::time::Duration;

use pontoon_store::state::Estimate;

use crate::admission::Permit;
use crate::raft::replica::Replica;
use crate::tasks::erased;

/// The unit of work is one stored byte. This much takes some tens of milliseconds.
pub const WINDOW_BYTES: u64 = 4 << 20;
/// The work of an entry itself, and of visiting one key in the index.
const ENTRY_BYTES: u64 = 256;
const SCANNED_KEY_BYTES: u64 = 8;

/// The share of the window that a command of `len` bytes takes.
pub fn cost(len: usize, estimate: &Estimate) -> u64 {
    ENTRY_BYTES
        + estimate.stored_bytes.max(len as u64)
        + estimate.loaded_bytes
        + SCANNED_KEY_BYTES * estimate.keys_scanned
}

/// What a command counts toward its client's turns. A large delete frees space, so it does not wait until a
/// flood has had as much.
pub fn weight(cost: u64, estimate: &Estimate) -> u64 {
    cost - estimate.tombstone_bytes.saturating_sub(WINDOW_BYTES)
}

/// A write's place in the window. If the client gives up, the place is kept until the entry is applied.
pub struct Place<'a> {
    pub replica: &'a Replica,
    pub timeout: Duration,
    /// `None` for the member's own commands.
    pub permit: Option<Permit>,
    /// Whether an attempt is in flight, so that the outcome is unknown if the request ends now.
    pub is_in_flight: bool,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let Some(permit) = self.permit.take_if(|_| self.is_in_flight) else {
            return;
        };
        let replica = self.replica.clone();
        erased::spawn(tokio::time::timeout(self.timeout, async move {
            // The entry's index is unknown, but it reaches this member's log within about a heartbeat.
            tokio::time::sleep(replica.timing().heartbeat).await;
            let last = replica.status().last_index;
            // An error means that the member is stopping.
            let _ = replica.applied().wait_for(|applied| *applied >= last).await;
            drop(permit);
        }));
    }
}
