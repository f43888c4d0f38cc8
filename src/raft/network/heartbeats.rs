//! Sends heartbeats to one peer at a fixed interval, regardless of the round-trip time.
//!
//! openraft waits for a response before it sends the next heartbeat. The last acknowledged heartbeat is then
//! up to two round trips old, so a leader would lose its quorum at a round trip of half an election timeout.
//! Each heartbeat therefore runs in its own task. openraft waits for one interval, and receives the next
//! response that arrives, even if it belongs to an earlier heartbeat:
//!
//! ```text
//!   openraft   send 1   send 2   send 3   send 4
//!   peer            └───────────────────► response 1 ──► returned as the response to 4
//! ```
//!
//! As a result, a leader detects quorum loss one round trip later. Nothing else depends on when a heartbeat
//! got a response: reads are confirmed separately ([`read_index`](crate::raft::read_index)).

use std::future::Future;
use std::sync::Arc;

use openraft::raft::{AppendError, AppendResult};
use tokio::sync::{Mutex, Semaphore, mpsc};
use tonic::Status;

use crate::raft::{LogId, Types};

/// Maximum unanswered heartbeats. An unresponsive peer gets no more until they time out.
const MAX_IN_FLIGHT: usize = 32;

type HeartbeatResult = Result<AppendResult<Types>, Status>;

/// The heartbeats of one leader to one peer.
pub(super) struct Heartbeats {
    results_tx: mpsc::Sender<(Option<LogId>, HeartbeatResult)>,
    results: Mutex<mpsc::Receiver<(Option<LogId>, HeartbeatResult)>>,
    in_flight: Arc<Semaphore>,
}

impl Default for Heartbeats {
    fn default() -> Self {
        let (results_tx, results) = mpsc::channel(MAX_IN_FLIGHT);
        Heartbeats {
            results_tx,
            results: Mutex::new(results),
            in_flight: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
        }
    }
}

impl Heartbeats {
    /// Sends a heartbeat unless too many are in flight, and returns the next response. `prev` is the entry
    /// that the peer must have.
    pub async fn exchange(
        &self,
        prev: Option<LogId>,
        heartbeat: impl Future<Output = HeartbeatResult> + Send + 'static,
    ) -> HeartbeatResult {
        if let Ok(permit) = self.in_flight.clone().try_acquire_owned() {
            let results = self.results_tx.clone();
            tokio::spawn(async move {
                let result = heartbeat.await;
                // The queue has room for every heartbeat in flight. It is closed if this member is no longer
                // the leader.
                let _ = results.send((prev, result)).await;
                drop(permit);
            });
        }
        let mut results = self.results.lock().await;
        let mut next = results.recv().await;
        // Only the latest response counts, unless an earlier one reports a higher vote.
        while !matches!(next, Some((_, Ok(Err(AppendError::HigherVote(_))))))
            && let Ok(later) = results.try_recv()
        {
            next = Some(later);
        }
        match next {
            // The conflict concerns an entry that openraft is no longer checking.
            Some((requested, Ok(Err(AppendError::Conflict { .. })))) if requested != prev => Ok(Ok(prev)),
            Some((_, result)) => result,
            None => Err(Status::unavailable("this member is stopping")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use futures::FutureExt;
    use tokio::sync::oneshot;

    use super::*;
    use crate::raft::entry::new_log_id;

    /// A heartbeat whose response is controlled by the test.
    fn heartbeat() -> (
        oneshot::Sender<HeartbeatResult>,
        impl Future<Output = HeartbeatResult> + Send,
    ) {
        let (result, result_rx) = oneshot::channel();
        (result, async { result_rx.await.unwrap() })
    }

    fn conflict(at: LogId) -> HeartbeatResult {
        Ok(Err(AppendError::Conflict {
            log_id: at,
            hint: None,
        }))
    }

    #[test]
    async fn late_response_counts_for_the_next_heartbeat() {
        let heartbeats = Heartbeats::default();
        let mut pending = Vec::new();
        for _ in 0..3 {
            let (result, heartbeat) = heartbeat();
            assert!(
                heartbeats.exchange(None, heartbeat).now_or_never().is_none(),
                "the interval ends"
            );
            pending.push(result);
        }
        for result in pending {
            result.send(Ok(Ok(None))).unwrap();
            let never = std::future::pending();
            assert_matches!(heartbeats.exchange(None, never).await, Ok(Ok(None)));
        }
    }

    #[test]
    async fn conflict_is_reported_only_for_the_same_log_id() {
        let heartbeats = Heartbeats::default();
        let old = new_log_id(1, 1, 5);
        let new = new_log_id(1, 1, 9);
        let (old_tx, first) = heartbeat();
        assert!(heartbeats.exchange(Some(old), first).now_or_never().is_none());
        old_tx.send(conflict(old)).unwrap();
        let (new_tx, second) = heartbeat();
        let result = heartbeats.exchange(Some(new), second).await;
        assert_matches!(result, Ok(Ok(last)) if last == Some(new));
        new_tx.send(conflict(new)).unwrap();
        let never = std::future::pending();
        let result = heartbeats.exchange(Some(new), never).await;
        assert_matches!(result, Ok(Err(AppendError::Conflict { log_id, .. })) if log_id == new);
    }
}
