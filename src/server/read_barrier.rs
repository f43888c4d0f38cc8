//! The read barrier, which a linearizable read waits on before it reads the local state.
//!
//! One read index serves all queued reads. A leader confirms its leadership ([`crate::raft::read_index`]); a
//! follower requests the index from the leader. A read that arrives during a fetch needs another one
//! ([`rounds`]), because the index being fetched may predate the read. The read then waits until its index is
//! applied locally.
//!
//! Without a leader, or if no quorum confirms it, the read index is fetched again until the read times out.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::error::Error;
use pontoon_store::injected_bugs::{InjectedBug, is_injected};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::leader_request::{LeaderLocation, request_with_retries};
use crate::metrics::Metrics;
use crate::raft::health::Interrupted;
use crate::raft::replica::Replica;
use crate::tasks::rounds;
use crate::traces::{Phase, phase_at};

/// Delivers the read index to a waiting read.
type Waiter = oneshot::Sender<u64>;

/// Makes reads on this member linearizable. Cheap to clone.
#[derive(Clone)]
pub struct ReadBarrier {
    waiters: mpsc::Sender<Waiter>,
    replica: Replica,
    timeout: Duration,
    metrics: Arc<Metrics>,
}

impl ReadBarrier {
    /// Starts the task that fetches read indexes. It exits when the last clone is dropped. A read waits for
    /// at most `timeout`.
    pub fn new(replica: Replica, timeout: Duration, metrics: Arc<Metrics>) -> Self {
        let waiters = {
            let peers = replica.peers().clone();
            let replica = replica.clone();
            let shared = is_injected(InjectedBug::ReadFromEarlierRound).then(|| watch::Sender::new(0));
            rounds::start(
                move || peers.health().round_trip(),
                move |waiters| serve(replica.clone(), waiters, shared.clone()),
            )
        };
        ReadBarrier {
            waiters,
            replica,
            timeout,
            metrics,
        }
    }

    /// Waits until every write acknowledged before the call is applied locally.
    pub async fn wait_linearizable(&self) -> Result<(), Error> {
        let passed = self.wait().await;
        if passed.is_err() {
            self.metrics.read_indexes_failed.increment();
        }
        passed
    }

    async fn wait(&self) -> Result<(), Error> {
        let now = Instant::now();
        let phase = phase_at(Phase::ReadIndex, now);
        let deadline = now + self.timeout;
        let (waiter, index) = oneshot::channel();
        self.waiters.send(waiter).await.map_err(|_| Error::Stopped)?;
        let health = self.replica.health();
        let error = |interrupted, timeout| match interrupted {
            Interrupted::Timeout => timeout,
            Interrupted::Unavailable => Error::NoLeader,
        };
        let index = health.limit(deadline, index).await;
        let index = index
            .map_err(|interrupted| error(interrupted, Error::Timeout))?
            .map_err(|_| Error::Stopped)?;
        if self.replica.has_applied(index) || is_injected(InjectedBug::ReadBeforeApply) {
            return Ok(());
        }
        phase.switch(Phase::Apply);
        let mut applied = self.replica.applied();
        let reached = pin!(async { applied.wait_for(|applied| *applied >= index).await.is_ok() });
        match health.limit(deadline, reached).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(Error::Stopped),
            Err(interrupted) => Err(error(interrupted, Error::TimeoutWaitAppliedIndex)),
        }
    }
}

/// Runs one round. `shared` is only set by an injected bug.
async fn serve(replica: Replica, mut waiters: Vec<Waiter>, shared: Option<watch::Sender<u64>>) {
    let index = match shared {
        None => fetch_with_retries(&replica, &mut waiters).await,
        Some(shared) => Box::pin(first_result(shared, fetch_with_retries(&replica, &mut waiters))).await,
    };
    for waiter in waiters {
        // The read may have timed out.
        let _ = waiter.send(index);
    }
}

/// The injected bug: all rounds in flight return the index of the first one that ends.
async fn first_result(shared: watch::Sender<u64>, own: impl Future<Output = u64>) -> u64 {
    let mut others = shared.subscribe();
    tokio::select! {
        biased;
        _ = others.changed() => {}
        index = own => shared.send_modify(|latest| *latest = index.max(*latest)),
    }
    *shared.borrow()
}

/// Fetches a read index, and retries for as long as any read waits.
async fn fetch_with_retries(replica: &Replica, waiters: &mut Vec<Waiter>) -> u64 {
    let index = request_with_retries(
        replica,
        waiters,
        Waiter::is_closed,
        |leader, _| fetch_read_index(replica, leader),
        |_| replica.metrics().read_indexes_slow.increment(),
    );
    index.await.unwrap_or(0)
}

async fn fetch_read_index(replica: &Replica, leader: LeaderLocation) -> Result<u64, String> {
    match leader {
        LeaderLocation::Local => {
            let log_id = replica
                .read_indexes()
                .read_index()
                .await
                .map_err(|error| error.to_string())?;
            Ok(log_id.index)
        }
        LeaderLocation::Remote(..) if is_injected(InjectedBug::ReadFromFollower) => Ok(0),
        LeaderLocation::Remote(id, node) => {
            let index = replica.request_read_index(id, &node, replica.timing().patience());
            index.await.map_err(|status| status.to_string())
        }
    }
}
