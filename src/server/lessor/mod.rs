//! Leases: keys that are deleted unless their owner keeps renewing the lease.
//!
//! Granting and revoking a lease are writes, and go through the log. Only the leader tracks the remaining
//! TTL: its [`primary`] lessor keeps the [`clock`], renews leases, and proposes to revoke expired ones.
//! Renewals are not logged.
//!
//! So renewals and lookups are queries to the leader. [`Lessor`] batches the queued queries, and a follower
//! sends each batch in one message. Queries are idempotent, so they are retried until they succeed or time
//! out: clients see an election as a slow response. [`operations`] has the calls that the lease service uses.

pub mod clock;
mod expiry_batch;
mod operations;
pub mod primary;
pub mod renewal_backlog;
mod reply;
mod serving_time;
mod unapplied;

use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::error::Error;
use pontoon_proto::pb::pontoon::peer::{LeaseClockReply, LeaseClockRequest};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};

use self::primary::PrimaryLessor;
use super::leader_request::{LeaderLocation, request_with_retries};
use super::runtimes::LeaseRuntime;
use crate::raft::health::Interrupted;
use crate::raft::peer_service::LeaseClock;
use crate::raft::replica::Replica;
use crate::tasks::rounds;

/// A query for the leader's lease clock, and the channel for its response.
enum LeaseQuery {
    Renew(i64, oneshot::Sender<i64>),
    LookUp(i64, oneshot::Sender<(LeaseTtl, u64)>),
    List(oneshot::Sender<(Arc<[i64]>, u64)>),
}

/// A lease's time to live, in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseTtl {
    /// The granted TTL; 0 if there is no such lease.
    pub granted: i64,
    /// The time until the lease expires.
    pub remaining: i64,
}

/// Queries the leader's lease clock. Cheap to clone.
#[derive(Clone)]
pub struct Lessor {
    replica: Replica,
    renewals: mpsc::Sender<LeaseQuery>,
    /// Lookups and lists wait for apply, so they never share a batch with renewals.
    lookups: mpsc::Sender<LeaseQuery>,
    timeout: Duration,
    closed: Arc<watch::Sender<bool>>,
}

impl Lessor {
    /// Starts the tasks that send queries, which end when the last clone is dropped. Each query times out
    /// after `timeout`.
    pub fn new(
        replica: Replica,
        primary: Arc<PrimaryLessor>,
        runtime: &LeaseRuntime,
        timeout: Duration,
    ) -> Self {
        let _on_lease_thread = runtime.handle().enter();
        let start = || {
            let primary = primary.clone();
            let peers = replica.peers().clone();
            let replica = replica.clone();
            rounds::start(
                move || peers.health().round_trip(),
                move |batch| query_with_retries(replica.clone(), primary.clone(), batch),
            )
        };
        Lessor {
            renewals: start(),
            lookups: start(),
            replica,
            timeout,
            closed: Arc::new(watch::channel(false).0),
        }
    }

    /// Ends keep-alive streams when the member shuts down.
    pub fn close(&self) {
        self.closed.send_replace(true);
    }

    fn is_closed(&self) -> bool {
        *self.closed.borrow()
    }

    /// Waits until the member shuts down.
    async fn wait_closed(&self) {
        // An error means that the sender is gone: the member has stopped.
        let _ = self.closed.subscribe().wait_for(|closed| *closed).await;
    }

    async fn query<T>(&self, new_query: impl FnOnce(oneshot::Sender<T>) -> LeaseQuery) -> Result<T, Error> {
        let deadline = Instant::now() + self.timeout;
        let (response_tx, response) = oneshot::channel();
        let query = new_query(response_tx);
        let queue = match query {
            LeaseQuery::Renew(..) => &self.renewals,
            LeaseQuery::LookUp(..) | LeaseQuery::List(_) => &self.lookups,
        };
        queue.send(query).await.map_err(|_| Error::Stopped)?;
        match self.replica.health().limit(deadline, response).await {
            Ok(response) => response.map_err(|_| Error::Stopped),
            Err(Interrupted::Unavailable) => Err(Error::NoLeader),
            Err(_) if self.replica.leader().is_none() => Err(Error::NoLeader),
            Err(_) => Err(Error::Timeout),
        }
    }

    async fn wait_applied(&self, reached: impl Fn(u64) -> bool) -> Result<(), Error> {
        let mut applied: watch::Receiver<u64> = self.replica.applied();
        let deadline = Instant::now() + self.timeout;
        match timeout_at(deadline, applied.wait_for(|applied| reached(*applied))).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(Error::Stopped),
            Err(_) => Err(Error::TimeoutWaitAppliedIndex),
        }
    }
}

/// Retries the batch until the leader responds or all of its queries are cancelled.
async fn query_with_retries(replica: Replica, primary: Arc<PrimaryLessor>, mut batch: Vec<LeaseQuery>) {
    let reply = request_with_retries(
        &replica,
        &mut batch,
        LeaseQuery::is_cancelled,
        |leader, batch| query_leader(&replica, &primary, leader, request(batch)),
        |why| tracing::debug!(%why, "no response from the lease clock"),
    );
    if let Some(reply) = reply.await {
        send_responses(batch, reply);
    }
}

async fn query_leader(
    replica: &Replica,
    primary: &PrimaryLessor,
    leader: LeaderLocation,
    request: LeaseClockRequest,
) -> Result<LeaseClockReply, String> {
    let reply = match leader {
        LeaderLocation::Local => primary.respond(request).await,
        LeaderLocation::Remote(id, node) => {
            let reply = replica.request_lease_clock(id, &node, request, 2 * replica.timing().patience());
            reply.await.map_err(|status| status.to_string())?
        }
    };
    if reply.refused.is_empty() {
        Ok(reply)
    } else {
        Err(reply.refused)
    }
}

fn request(batch: &[LeaseQuery]) -> LeaseClockRequest {
    let mut request = LeaseClockRequest::default();
    for query in batch {
        match query {
            LeaseQuery::Renew(id, _) => request.renew.push(*id),
            LeaseQuery::LookUp(id, _) => request.look_up.push(*id),
            LeaseQuery::List(_) => request.list = true,
        }
    }
    request
}

/// The leader's responses of each kind are in query order. If one is missing, its query fails with
/// [`Error::Stopped`]. A cancelled query does not affect the others.
fn send_responses(batch: Vec<LeaseQuery>, reply: LeaseClockReply) {
    let listed: Arc<[i64]> = reply.listed.into();
    let mut renewed = reply.renewed.into_iter();
    let mut looked_up = reply.looked_up.into_iter().map(|ttl| LeaseTtl {
        granted: ttl.granted,
        remaining: ttl.remaining,
    });
    for query in batch {
        let _ = match query {
            LeaseQuery::Renew(_, response_tx) => renewed.next().map(|ttl| response_tx.send(ttl).is_ok()),
            LeaseQuery::LookUp(_, response_tx) => looked_up
                .next()
                .map(|ttl| response_tx.send((ttl, reply.index)).is_ok()),
            LeaseQuery::List(response_tx) => Some(response_tx.send((listed.clone(), reply.index)).is_ok()),
        };
    }
}

impl LeaseQuery {
    fn is_cancelled(&self) -> bool {
        match self {
            LeaseQuery::Renew(_, response_tx) => response_tx.is_closed(),
            LeaseQuery::LookUp(_, response_tx) => response_tx.is_closed(),
            LeaseQuery::List(response_tx) => response_tx.is_closed(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_query_gets_its_own_response() {
        let (renew, mut renewed) = oneshot::channel();
        let (other, mut other_renewed) = oneshot::channel();
        let (look_up, mut looked_up) = oneshot::channel();
        let batch = vec![
            LeaseQuery::Renew(1, renew),
            LeaseQuery::LookUp(2, look_up),
            LeaseQuery::Renew(3, other),
        ];
        let batch_request = request(&batch);
        assert_eq!(
            (batch_request.renew, batch_request.look_up, batch_request.list),
            (vec![1, 3], vec![2], false)
        );
        let times = pontoon_proto::pb::pontoon::peer::LeaseTimes {
            granted: 9,
            remaining: 4,
        };
        let reply = LeaseClockReply {
            renewed: vec![5, 0],
            looked_up: vec![times],
            index: 77,
            ..LeaseClockReply::default()
        };
        send_responses(batch, reply);
        assert_eq!((renewed.try_recv(), other_renewed.try_recv()), (Ok(5), Ok(0)));
        let times = LeaseTtl {
            granted: 9,
            remaining: 4,
        };
        assert_eq!(looked_up.try_recv(), Ok((times, 77)));
    }
}
