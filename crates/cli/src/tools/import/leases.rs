//! Mirrors the source's leases at the target, with the same IDs and TTLs.
//!
//! A lease is granted at the target when a key needs it, or when it appears in the source's lease list. It is
//! then renewed at every third of its TTL, even while the source is unreachable: a key that stays too long
//! can be deleted later, but a deleted key is lost.
//!
//! The target lags behind the source, so it may need a lease that has already expired there. It then gets a
//! placeholder with the same ID, because a key written without its lease would never expire. For the same
//! reason, a lease is revoked only once the target has reached a source revision at which the lease was gone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use pontoon_client::{ApiError, Client, ClientError, retry};
use pontoon_proto::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};
use tokio::time::Instant;
use tonic::Code;

use super::revision::current_revision;
use crate::tools::replication::report_retry;

const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Well below a third of the shortest TTL.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_CONCURRENT_REQUESTS: usize = 128;
/// In seconds. If the import is killed, keys whose lease has expired at the source stay this long.
const PLACEHOLDER_TTL: i64 = 60;

#[derive(Default)]
pub struct LeaseMirror {
    granted: Mutex<BTreeMap<i64, Lease>>,
    /// The leases that the target had when the import resumed. Its clients may [renew them](super::inherited).
    /// Each has the earliest time at which it can expire at the source.
    inherited: Mutex<BTreeMap<i64, Instant>>,
    /// The source revision that the target has reached; 0 during a copy.
    applied: AtomicI64,
    /// Whether a lease has expired at the target, and this has not been reported yet.
    has_expired: AtomicBool,
}

/// A lease that exists at the target.
struct Lease {
    ttl: i64,
    renew_at: Instant,
    /// A source revision at which the lease no longer existed.
    gone_at: Option<i64>,
}

impl Lease {
    fn new(ttl: i64, renew_at: Instant) -> Lease {
        Lease {
            ttl,
            renew_at,
            gone_at: None,
        }
    }
}

fn next_renewal(ttl: i64) -> Instant {
    let ttl = Duration::from_secs(u64::try_from(ttl).unwrap_or(0));
    Instant::now() + ttl / 3
}

impl LeaseMirror {
    fn ids(&self, filter: impl Fn(&Lease) -> bool) -> BTreeSet<i64> {
        let granted = self.granted.lock();
        let matching = granted.iter().filter(|(_, lease)| filter(lease));
        matching.map(|(id, _)| *id).collect()
    }

    pub fn count(&self) -> usize {
        self.granted.lock().len()
    }

    pub fn is_mirrored(&self, id: i64) -> bool {
        self.granted.lock().contains_key(&id)
    }

    pub fn is_inherited(&self, id: i64) -> bool {
        self.inherited.lock().contains_key(&id)
    }

    /// Whether a lease that has ended at the source is inherited, and may have expired because its client has
    /// switched. One that ends earlier was revoked.
    pub fn may_have_switched(&self, id: i64) -> bool {
        let inherited = self.inherited.lock();
        inherited.get(&id).is_some_and(|expiry| *expiry <= Instant::now())
    }

    /// Records the source revision that the target has reached.
    pub fn set_applied(&self, revision: i64) {
        self.applied.store(revision, Ordering::Relaxed);
    }

    /// Records the target's leases as inherited, and renews those that exist at the source from now on.
    pub async fn adopt_existing(&self, source: &Client, target: &Client) -> Result<(), ClientError> {
        let started = Instant::now();
        let adopt = async |id| {
            let read = || source.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false });
            let at_source = retry(report_retry, read).await?;
            let remaining = Duration::from_secs(u64::try_from(at_source.ttl).unwrap_or(0));
            self.inherited.lock().insert(id, started + remaining);
            if at_source.granted_ttl > 0
                && let Some(ttl) = retry(report_retry, || granted_ttl(target, id)).await?
            {
                self.granted.lock().insert(id, Lease::new(ttl, Instant::now()));
            }
            Ok(())
        };
        concurrently(retry(report_retry, || list(target)).await?, adopt).await?;
        Ok(())
    }

    /// Grants those of the leases that the target does not have yet. The ID 0 means no lease.
    pub async fn ensure_at_target(
        &self,
        mut ids: BTreeSet<i64>,
        source: &Client,
        target: &Client,
    ) -> Result<(), ClientError> {
        ids.retain(|id| *id != 0 && !self.granted.lock().contains_key(id));
        let ensure = async |id| {
            let ttl = retry(report_retry, || granted_ttl(source, id)).await?;
            retry(report_retry, || {
                self.grant(target, id, ttl.unwrap_or(PLACEHOLDER_TTL))
            })
            .await
        };
        concurrently(ids, ensure).await?;
        Ok(())
    }

    async fn grant(&self, target: &Client, id: i64, ttl: i64) -> Result<(), ClientError> {
        match target.lease_grant(LeaseGrantRequest { id, ttl }).await {
            Ok(_) => {}
            // Granted by an earlier import, by a concurrent request, or by one whose response was lost.
            Err(error) if error.api_error() == Some(ApiError::LeaseExists) => {
                target.lease_keep_alive_once(id).await?;
            }
            Err(error) => return Err(error),
        }
        let lease = Lease::new(ttl, next_renewal(ttl));
        self.granted.lock().insert(id, lease);
        Ok(())
    }

    /// Keeps the leases alive and in sync with the source. Returns `Ok` if a lease has expired at the target,
    /// and its keys with it.
    pub async fn maintain(&self, source: &Client, target: &Client) -> Result<(), ClientError> {
        let sync = async {
            loop {
                tokio::time::sleep(SYNC_INTERVAL).await;
                match self
                    .sync(self.applied.load(Ordering::Relaxed), source, target)
                    .await
                {
                    Err(error) if !error.is_retryable() => return Err(error),
                    _ => {}
                }
            }
        };
        let renew = async {
            loop {
                tokio::time::sleep(RENEWAL_INTERVAL).await;
                let now = Instant::now();
                if !self
                    .renew(self.ids(|lease| lease.renew_at <= now), target)
                    .await?
                {
                    return Ok(());
                }
            }
        };
        tokio::select! {
            outcome = sync => outcome,
            outcome = renew => outcome,
        }
    }

    /// Revokes all leases that the source no longer has, and renews the others so that clients have a full
    /// TTL to switch. Returns false if a lease has expired at the target.
    ///
    /// At a shared target, a lease that still has keys is left to expire, because they may be another client's.
    pub async fn hand_over(
        &self,
        source: &Client,
        target: &Client,
        is_shared: bool,
    ) -> Result<bool, ClientError> {
        let applied = if is_shared {
            self.applied.load(Ordering::Relaxed)
        } else {
            i64::MAX
        };
        retry(report_retry, || self.sync(applied, source, target)).await?;
        self.renew(self.ids(|_| true), target).await
    }

    /// Grants the source's new leases, and revokes those that were gone at the source by the revision
    /// `applied`.
    async fn sync(&self, applied: i64, source: &Client, target: &Client) -> Result<(), ClientError> {
        // Taken before the request: a lease that is granted meanwhile may be missing from the response.
        let known = self.ids(|_| true);
        let alive = self.ids(|lease| lease.gone_at.is_none());
        let listed = list(source).await?;

        // The list comes from one member, which may lag. The leader confirms that a lease is gone.
        let confirm = async |id| Ok(granted_ttl(source, id).await?.is_none().then_some(id));
        let gone = concurrently(&alive - &listed, confirm).await?;
        let gone: BTreeSet<i64> = gone.into_iter().flatten().collect();
        let revision = current_revision(source).await?;
        for (id, lease) in self.granted.lock().iter_mut() {
            if gone.contains(id) {
                lease.gone_at = Some(revision);
            } else if listed.contains(id) {
                // A client may reuse an ID.
                lease.gone_at = None;
            }
        }

        let due = self.ids(|lease| lease.gone_at.is_some_and(|gone_at| gone_at <= applied));
        let revoke = async |id| {
            // The source's own deletes have been applied, so any attached key is another client's.
            let request = LeaseTimeToLiveRequest { id, keys: true };
            if self.may_have_switched(id)
                || applied < i64::MAX && !target.lease_time_to_live(request).await?.keys.is_empty()
            {
                self.granted.lock().remove(&id);
                return Ok(());
            }
            self.revoke(target, id).await
        };
        concurrently(due, revoke).await?;
        let grant = async |id| match granted_ttl(source, id).await? {
            Some(ttl) if !self.granted.lock().contains_key(&id) => self.grant(target, id, ttl).await,
            _ => Ok(()),
        };
        concurrently(&listed - &known, grant).await?;
        Ok(())
    }

    async fn revoke(&self, target: &Client, id: i64) -> Result<(), ClientError> {
        // Removed first, so that a concurrent renewal does not report it as expired. If the request fails,
        // the lease expires by itself.
        self.granted.lock().remove(&id);
        match target.lease_revoke(LeaseRevokeRequest { id }).await {
            Err(error) if error.code() != Some(Code::NotFound) => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns whether all of these leases still exist at the target.
    async fn renew(&self, ids: BTreeSet<i64>, target: &Client) -> Result<bool, ClientError> {
        let renew = async |id| {
            let is_alive = match target.lease_keep_alive_once(id).await {
                Ok(response) => response.ttl > 0,
                Err(error) if error.code() == Some(Code::NotFound) => false,
                // The lease stays due, so the next round tries again.
                Err(error) if error.is_retryable() => return Ok(()),
                Err(error) => return Err(error),
            };
            let mut granted = self.granted.lock();
            if let Some(lease) = granted.get_mut(&id).filter(|_| is_alive) {
                lease.renew_at = next_renewal(lease.ttl);
            } else if granted.remove(&id).is_some() {
                self.has_expired.store(true, Ordering::Relaxed);
            }
            Ok(())
        };
        concurrently(ids, renew).await?;
        Ok(!self.has_expired.swap(false, Ordering::Relaxed))
    }
}

async fn concurrently<T>(
    ids: BTreeSet<i64>,
    request: impl AsyncFn(i64) -> Result<T, ClientError>,
) -> Result<Vec<T>, ClientError> {
    let requests = futures::stream::iter(ids).map(|id| request(id));
    requests
        .buffer_unordered(MAX_CONCURRENT_REQUESTS)
        .try_collect()
        .await
}

async fn list(client: &Client) -> Result<BTreeSet<i64>, ClientError> {
    let response = client.lease_leases(LeaseLeasesRequest {}).await?;
    Ok(response.leases.into_iter().map(|lease| lease.id).collect())
}

/// Whether a lease has expired or was revoked.
pub async fn has_ended(client: &Client, id: i64) -> Result<bool, ClientError> {
    Ok(retry(report_retry, || granted_ttl(client, id)).await?.is_none())
}

/// The TTL that a lease was granted with, if it exists. The remaining TTL cannot show whether it exists: it
/// is rounded down, and so is 0 during a lease's last second.
async fn granted_ttl(client: &Client, id: i64) -> Result<Option<i64>, ClientError> {
    let request = LeaseTimeToLiveRequest { id, keys: false };
    let lease = client.lease_time_to_live(request).await?;
    Ok(Some(lease.granted_ttl).filter(|ttl| *ttl > 0))
}
