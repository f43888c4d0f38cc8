//! A lease that is kept alive in the background, for locks and elections.
//!
//! The lease is renewed after a third of its TTL. The session is lost when the server reports that the lease
//! is gone, or when the TTL has passed since the last successful renewal was *sent*: from then on the server
//! may have expired the lease and deleted its keys. That time includes a suspend of this machine.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use pontoon_proto::pb::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Status;

use super::clock::{BootInstant, sleep_until, timeout_at};
use super::failover::{Connection, Retry, stub};
use super::retry::Backoff;
use super::{Client, ClientError, Error};

impl Client {
    /// Grants a lease and keeps it alive. The TTL is rounded up to seconds, and to the server's minimum.
    pub async fn session(&self, ttl: Duration) -> Result<Session, Error> {
        Ok(Session::open(Arc::new(self.clone()), ttl.as_secs_f64().ceil() as i64).await?)
    }

    /// Renews a lease once. A TTL of zero means that the lease does not exist.
    pub async fn lease_keep_alive_once(&self, id: i64) -> Result<LeaseKeepAliveResponse, ClientError> {
        // Open a new stream for each renewal: renewals are seconds apart, and an idle stream could break
        // unnoticed.
        let call = |connection: Arc<Connection>, request: tonic::Request<LeaseKeepAliveRequest>| async move {
            let (metadata, extensions, request) = request.into_parts();
            let stream = tokio_stream::once(request);
            let request = tonic::Request::from_parts(metadata, extensions, stream);
            let responses = stub!(LeaseClient, connection).lease_keep_alive(request).await?;
            let response = responses.into_inner().message().await?;
            let ended = || Status::unavailable("the stream has ended");
            response.map(tonic::Response::new).ok_or_else(ended)
        };
        self.call(Retry::Idempotent, LeaseKeepAliveRequest { id }, call)
            .await
    }
}

/// A lease that is renewed in the background, until the session is closed or dropped.
#[derive(Debug)]
pub struct Session {
    client: Arc<Client>,
    lease: i64,
    /// When the lease may expire. The channel closes when renewals end.
    expiry: watch::Receiver<BootInstant>,
    renewal_task: JoinHandle<()>,
    /// The runtime that revokes the lease if the session is dropped. Without it, the lease expires.
    revoker: Option<Handle>,
}

impl Session {
    /// Grants a lease with a TTL of `ttl` seconds, or the server's minimum TTL.
    pub async fn open(client: Arc<Client>, ttl: i64) -> Result<Session, ClientError> {
        // The TTL counts from the attempt that succeeds, so that a failover does not use it up.
        let grant = |connection: Arc<Connection>, request| async move {
            let sent = BootInstant::now();
            let response = stub!(LeaseClient, connection).lease_grant(request).await?;
            Ok(response.map(|granted| (granted, sent)))
        };
        let (granted, sent) = client
            .call(Retry::Idempotent, LeaseGrantRequest { ttl, id: 0 }, grant)
            .await?;
        Ok(Session::start(client, &granted, sent))
    }

    /// Keeps a lease alive that the caller has granted, with a request that it sent at `sent`.
    pub fn adopt(client: Arc<Client>, granted: &LeaseGrantResponse, sent: Instant) -> Session {
        Session::start(client, granted, sent.into())
    }

    fn start(client: Arc<Client>, granted: &LeaseGrantResponse, sent: BootInstant) -> Session {
        let LeaseGrantResponse { id: lease, ttl, .. } = *granted;
        let (expiry_sender, expiry) = watch::channel(sent + seconds(ttl));
        let task_client = client.clone();
        let renewal_task = tokio::spawn(async move {
            renew_until_lost(&task_client, lease, seconds(ttl), &expiry_sender).await;
        });
        Session {
            client,
            lease,
            expiry,
            renewal_task,
            revoker: None,
        }
    }

    pub(super) fn revoke_on_drop(mut self) -> Session {
        self.revoker = Some(Handle::current());
        self
    }

    /// The lease ID.
    pub fn lease(&self) -> i64 {
        self.lease
    }

    /// The time at which the lease may expire, unless it is renewed before then. Do not store the result: a
    /// suspend of this machine makes it earlier.
    pub fn expires_at(&self) -> std::time::Instant {
        self.expiry.borrow().into_std()
    }

    /// Resolves when the lease may have expired.
    pub async fn lost(&self) {
        // The renewal task may belong to a runtime that is idle.
        let mut expiry = self.expiry.clone();
        loop {
            let at = *expiry.borrow_and_update();
            if !matches!(timeout_at(at, expiry.changed()).await, Some(Ok(()))) {
                return;
            }
        }
    }

    /// Whether the lease may have expired.
    pub fn is_lost(&self) -> bool {
        self.expiry.has_changed().is_err() || *self.expiry.borrow() <= BootInstant::now()
    }

    /// Revokes the lease, which deletes the attached keys.
    pub async fn close(mut self) -> Result<(), ClientError> {
        self.renewal_task.abort();
        self.client.ensure_revoked(self.lease).await?;
        self.revoker = None;
        Ok(())
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.renewal_task.abort();
        if let Some(runtime) = &self.revoker {
            let client = self.client.clone();
            let lease = self.lease;
            // The call's timeout bounds this task. If it fails, the lease expires.
            runtime.spawn(async move { client.ensure_revoked(lease).await });
        }
    }
}

/// Renews the lease until it is lost.
async fn renew_until_lost(
    client: &Client,
    lease: i64,
    mut ttl: Duration,
    expiry: &watch::Sender<BootInstant>,
) {
    let mut latency = Duration::ZERO;
    loop {
        let deadline = *expiry.borrow();
        sleep_until(deadline - ttl * 2 / 3).await;
        let sent = BootInstant::now();
        // On a slow link, leaving the endpoint would only add the time to connect to every renewal.
        let patience = (2 * latency).clamp(ttl / 6, ttl / 2);
        match timeout_at(deadline, renew(client, lease, patience)).await {
            // After the deadline, the session has been reported as lost.
            Some(granted @ 1..) if BootInstant::now() < deadline => {
                latency = sent.elapsed();
                ttl = seconds(granted);
                expiry.send_replace(sent + ttl);
            }
            _ => return,
        }
    }
}

/// Renews the lease, and returns the new TTL. If there is no response within `patience`, also tries the next
/// endpoint.
async fn renew(client: &Client, lease: i64, mut patience: Duration) -> i64 {
    // Earlier attempts continue, in case all endpoints are slow. Only three start before the lease expires.
    let mut attempts = FuturesUnordered::new();
    loop {
        attempts.push(retry_renewal(client, lease));
        if let Ok(Some(ttl)) = tokio::time::timeout(patience, attempts.next()).await {
            return ttl;
        }
        // Probes miss a member that only fails to forward renewals, and a dead connection through a load
        // balancer.
        client.leave_endpoint();
        patience *= 2;
    }
}

/// Retries a renewal until it succeeds, and returns the new TTL.
async fn retry_renewal(client: &Client, lease: i64) -> i64 {
    let mut backoff = Backoff::default();
    loop {
        match client.lease_keep_alive_once(lease).await {
            Ok(response) => return response.ttl.max(0),
            Err(error) => tracing::debug!(lease, error = error.to_string(), "lease not renewed yet"),
        }
        backoff.wait().await;
    }
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(ttl.max(0).unsigned_abs())
}
