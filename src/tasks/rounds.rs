//! Serves queued requests in rounds, each of which costs a round trip between members.
//!
//! **A request is only served by a round that began after it arrived.** A round owns its requests from its
//! start, and nothing can be added to it. Linearizable reads and lease renewals rely on this.
//!
//! If rounds ran one at a time, a request would wait for half a round on average before its own began. So
//! rounds overlap, spaced by a fraction of the round trip:
//!
//! ```text
//!   requests   a   b c     d
//!   round 1    a─────────────────────────►
//!   round 2            bc────────────────────────►
//!   round 3                    d─────────────────────────►
//! ```
//!
//! On a fast network a round ends before the next one is due, so batches are as large as without overlap.
//! Time only determines when a round begins, never what it returns.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::batch::gather;

/// Maximum requests waiting for a round. Senders wait while the queue is full.
const QUEUE_CAPACITY: usize = 65_536;
/// Maximum requests in a round, which bounds the size of its messages.
const MAX_BATCH: usize = 4096;
const ROUNDS_PER_ROUND_TRIP: u32 = 8;
/// Enough for rounds of two round trips, as on a follower among five voters.
const MAX_IN_FLIGHT: usize = 2 * ROUNDS_PER_ROUND_TRIP as usize;
/// Closer rounds would cost a busy member more CPU time than they save in latency.
const MIN_SPACING: Duration = Duration::from_millis(4);

/// Starts the task that calls `round` for each batch of requests, and returns its queue. The task ends when
/// the last sender is dropped. `round_trip` returns the current round-trip time of the network.
pub(crate) fn start<T, F>(
    round_trip: impl Fn() -> Duration + Send + Sync + 'static,
    round: impl Fn(Vec<T>) -> F + Send + 'static,
) -> mpsc::Sender<T>
where
    T: Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let (requests, queue) = mpsc::channel(QUEUE_CAPACITY);
    tokio::spawn(run(queue, round_trip, round));
    requests
}

async fn run<T, F: Future<Output = ()>>(
    mut queue: mpsc::Receiver<T>,
    round_trip: impl Fn() -> Duration,
    round: impl Fn(Vec<T>) -> F,
) {
    let mut in_flight = FuturesUnordered::new();
    let mut batch = Vec::new();
    let mut last_began = Instant::now();
    loop {
        let running = in_flight.len();
        // If a round ends first, the requests that were gathered stay in `batch`.
        let next_batch = async {
            // A lone client never has a request waiting during a round, so it needs no timer.
            if running > 0 && (!batch.is_empty() || queue.recv_many(&mut batch, MAX_BATCH).await > 0) {
                let due = last_began + MIN_SPACING.max(round_trip() / ROUNDS_PER_ROUND_TRIP);
                if Instant::now() < due {
                    sleep_until(due).await;
                }
            }
            gather(&mut queue, &mut batch, MAX_BATCH).await
        };
        tokio::select! {
            biased;
            Some(()) = in_flight.next() => {}
            is_open = next_batch, if running < MAX_IN_FLIGHT => {
                if !is_open {
                    return;
                }
                last_began = Instant::now();
                let next = Vec::with_capacity(batch.len());
                in_flight.push(round(std::mem::replace(&mut batch, next)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const REQUESTS: usize = 300;

    struct Round {
        began: Instant,
        arrivals: Vec<Instant>,
    }

    /// Sends a request every millisecond to rounds that each take `duration`.
    async fn rounds(round_trip: Duration, duration: Duration) -> Vec<Round> {
        let (rounds_tx, mut rounds_rx) = mpsc::channel(REQUESTS);
        let requests = start(
            move || round_trip,
            move |arrivals| {
                let began = Instant::now();
                rounds_tx.try_send(Round { began, arrivals }).unwrap();
                sleep(duration)
            },
        );
        for _ in 0..REQUESTS {
            requests.send(Instant::now()).await.unwrap();
            sleep(MS).await;
        }
        drop(requests);
        let mut rounds = Vec::new();
        while let Some(round) = rounds_rx.recv().await {
            rounds.push(round);
        }
        assert_eq!(
            rounds.iter().map(|round| round.arrivals.len()).sum::<usize>(),
            REQUESTS
        );
        rounds
    }

    #[test(start_paused)]
    async fn request_waits_for_a_fraction_of_a_long_round_trip() {
        let rounds = rounds(80 * MS, 80 * MS).await;
        assert!(
            rounds
                .iter()
                .all(|round| round.began - round.arrivals[0] <= 10 * MS)
        );
        assert!(rounds.array_windows().all(|[a, b]| b.began - a.began >= 10 * MS));
    }

    #[test(start_paused)]
    async fn rounds_do_not_overlap_on_a_fast_network() {
        let rounds = rounds(MS / 10, 3 * MS).await;
        assert!(rounds.array_windows().all(|[a, b]| b.began - a.began == 3 * MS));
    }

    #[test(start_paused)]
    async fn stalled_rounds_are_bounded() {
        let rounds = rounds(MS, 1000 * MS).await;
        assert_eq!(rounds.len(), MAX_IN_FLIGHT + 1);
        assert_eq!(rounds[MAX_IN_FLIGHT].began - rounds[0].began, 1000 * MS);
    }
}
