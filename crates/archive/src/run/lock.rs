//! The lock that selects the active archiver: a lease whose ID is the archive's ID.
//!
//! Granting a lease fails if its ID exists, so only one archiver gets it. An ordinary lock would write a key,
//! which would create revisions, wake watchers, and appear in every extract.
//!
//! The lock only avoids duplicate work. The archive stays correct if two archivers are active.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use pontoon_client::{Client, Session};
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::{
    AlarmRequest, AlarmType, LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::is_error;

/// The lease's TTL, which is about how long a failover takes.
const TTL_SECONDS: i64 = 3;
const ALARM_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

pub struct Lock {
    lost: CancellationToken,
    /// Aborts the renewals when it is dropped.
    _renewal: JoinSet<()>,
}

impl Lock {
    /// A lock that is held until `held` returns.
    pub fn held_during(held: impl Future<Output = ()> + Send + 'static) -> Lock {
        let lost = CancellationToken::new();
        let guard = lost.clone().drop_guard();
        let mut renewal = JoinSet::new();
        renewal.spawn(async move {
            held.await;
            drop(guard);
        });
        Lock {
            lost,
            _renewal: renewal,
        }
    }

    /// Resolves when the lease may have expired.
    pub async fn lost(&self) {
        self.lost.cancelled().await;
    }

    /// Runs `revoke` if the lock is still held, so a standby can take over without waiting for the TTL.
    pub async fn release(self, revoke: impl Future<Output = ()>) {
        // After a loss, the lease may belong to another archiver.
        if !self.lost.is_cancelled() {
            revoke.await;
        }
    }
}

/// Returns `None` if another archiver holds the lock.
pub(super) async fn try_acquire(client: &Arc<Client>, id: i64) -> Result<Option<Lock>> {
    // A rejected grant would still be written to the Raft log, so check with a read first.
    let request = LeaseTimeToLiveRequest { id, keys: false };
    if client.lease_time_to_live(request).await?.granted_ttl > 0 {
        return Ok(None);
    }
    let sent = Instant::now();
    let granted = client
        .lease_grant(LeaseGrantRequest { id, ttl: TTL_SECONDS })
        .await;
    match granted.map_err(anyhow::Error::from) {
        Ok(granted) => {
            let session = Session::adopt(client.clone(), &granted, sent);
            Ok(Some(Lock::held_during(async move { session.lost().await })))
        }
        Err(error) if is_error(&error, Error::LeaseExists) => Ok(None),
        // The NOSPACE alarm forbids grants. An operator is then about to delete keys and compact, which is
        // the worst time to stop archiving, so continue without a lease.
        Err(error) if is_error(&error, Error::NoSpace) => {
            Ok(Some(Lock::held_during(alarm_raised(client.clone()))))
        }
        Err(error) => Err(error),
    }
}

/// Revokes the lease. A failure is ignored, as an unused lease expires.
pub(super) async fn revoke(client: &Client, id: i64) {
    let _ = timeout(REQUEST_TIMEOUT, client.lease_revoke(LeaseRevokeRequest { id })).await;
}

/// Returns when the NOSPACE alarm is no longer known to be raised.
async fn alarm_raised(client: Arc<Client>) {
    while let Ok(response) = client.alarm(AlarmRequest::default()).await
        && response
            .alarms
            .iter()
            .any(|raised| raised.alarm() == AlarmType::Nospace)
    {
        sleep(ALARM_INTERVAL).await;
    }
}
