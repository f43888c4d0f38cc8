//! Repeats a request until the current leader has responded.
//!
//! An attempt is abandoned as soon as its leader is superseded, so the request must be safe to repeat. Writes
//! and membership changes are not: they retry only what definitely had no effect.

use crate::raft::Node;
use crate::raft::replica::{LeaderBackoff, Replica};

/// The receiver of an attempt.
pub enum LeaderLocation {
    Local,
    Remote(u64, Node),
}

/// Sends one `request` for all `waiters`, and removes the cancelled ones before each attempt. Returns `None`
/// once no waiter is left.
pub async fn request_with_retries<W, T, F: Future<Output = Result<T, String>>>(
    replica: &Replica,
    waiters: &mut Vec<W>,
    is_cancelled: impl Fn(&W) -> bool,
    request: impl Fn(LeaderLocation, &[W]) -> F,
    on_failure: impl Fn(&str),
) -> Option<T> {
    let mut backoff = LeaderBackoff::default();
    loop {
        waiters.retain(|waiter| !is_cancelled(waiter));
        if waiters.is_empty() {
            return None;
        }
        if let Some((id, node)) = replica.leader_and_term() {
            let leader = if id.node_id == replica.identity().member_id() {
                LeaderLocation::Local
            } else {
                LeaderLocation::Remote(id.node_id, node)
            };
            match replica.view().while_leader(id, request(leader, waiters)).await {
                Some(Ok(response)) => return Some(response),
                Some(Err(why)) => on_failure(&why),
                None => on_failure("the leader changed"),
            }
        } else {
            on_failure("no leader is known");
        }
        backoff.wait(replica).await;
    }
}
