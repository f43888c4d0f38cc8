//! A lease that is kept alive in the background, for locks and elections.
//!
//! The lease is renewed after a third of its TTL, at any endpoint that responds. An endpoint that does not
//! respond within a sixth of the TTL is skipped, and the next one gets twice the timeout in case all
//! endpoints are busy. The session is lost when the server reports that the lease is gone, or when the TTL
//! has passed since the last successful renewal was *sent*: from then on the server may have expired the
//! lease and deleted its keys.

use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::pb::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::retry::Backoff;
use super::{Client, ClientError, Retry};

impl Client {
    /// Renews a lease once. A TTL of zero means that the lease does not exist.
    pub async fn lease_keep_alive_once(&self, id: i64) -> Result<LeaseKeepAliveResponse, ClientError> {
        // Open a new stream for each renewal: renewals are seconds apart, and an idle stream could break
        // unnoticed.
        let call = |channel, request: tonic::Request<LeaseKeepAliveRequest>| async move {
            let (metadata, extensions, request) = request.into_parts();
            let stream = tokio_stream::once(request);
            let request = tonic::Request::from_parts(metadata, extensions, stream);
            let responses = LeaseClient::new(channel).lease_keep_alive(request).await?;
            let response = responses.into_inner().message().await?;
            let ended = || Status::unavailable("the stream has ended");
            response.map(tonic::Response::new).ok_or_else(ended)
        };
        self.call(Retry::Idempotent, LeaseKeepAliveRequest { id }, call)
            .await
    }
}

/// A lease that is renewed in the background, until the session is closed or dropped.
pub struct Session {
    client: Arc<Client>,
    lease: i64,
    lost: watch::Receiver<bool>,
    renewal_task: JoinHandle<()>,
}

impl Session {
    /// Grants a lease with a TTL of `ttl` seconds, or the server's minimum TTL.
    pub async fn open(client: Arc<Client>, ttl: i64) -> Result<Session, ClientError> {
        let sent = Instant::now();
        let granted = client.lease_grant(LeaseGrantRequest { ttl, id: 0 }).await?;
        let (lost_sender, lost) = watch::channel(false);
        let task_client = client.clone();
        let renewal_task = tokio::spawn(async move {
            renew_until_lost(&task_client, granted.id, sent, seconds(granted.ttl)).await;
            let _ = lost_sender.send(true);
        });
        Ok(Session {
            client,
            lease: granted.id,
            lost,
            renewal_task,
        })
    }

    /// The lease ID.
    pub fn lease(&self) -> i64 {
        self.lease
    }

    /// Resolves when the lease may have expired.
    pub async fn lost(&self) {
        let mut lost = self.lost.clone();
        // The renewal task signals the loss before it ends.
        let _ = lost.wait_for(|lost| *lost).await;
    }

    /// Revokes the lease, which deletes the attached keys.
    pub async fn close(self) -> Result<(), ClientError> {
        self.renewal_task.abort();
        let request = LeaseRevokeRequest { id: self.lease };
        let call = |channel, request| async move { LeaseClient::new(channel).lease_revoke(request).await };
        // Idempotent: a lease that does not exist any more is the desired result.
        match self.client.call(Retry::Idempotent, request, call).await {
            Err(error) if error.code() == Some(Code::NotFound) => Ok(()),
            result => result.map(|_| ()),
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.renewal_task.abort();
    }
}

/// Renews the lease until it is lost.
async fn renew_until_lost(client: &Client, lease: i64, mut renewed: Instant, mut ttl: Duration) {
    loop {
        tokio::time::sleep_until(renewed + ttl / 3).await;
        let sent = Instant::now();
        let deadline = renewed + ttl;
        match tokio::time::timeout_at(deadline, renew(client, lease, ttl / 6)).await {
            Ok(0) | Err(_) => return,
            Ok(granted) => {
                renewed = sent;
                ttl = seconds(granted);
            }
        }
    }
}

/// Retries a renewal until it succeeds, and returns the new TTL. `timeout` applies to the first attempt.
async fn renew(client: &Client, lease: i64, mut timeout: Duration) -> i64 {
    let mut backoff = Backoff::default();
    loop {
        match tokio::time::timeout(timeout, client.lease_keep_alive_once(lease)).await {
            Ok(Ok(response)) => return response.ttl.max(0),
            Ok(Err(error)) => tracing::debug!(lease, error = error.to_string(), "lease not renewed yet"),
            // A machine without power does not close its connections.
            Err(_) => {
                client.leave_endpoint();
                timeout *= 2;
            }
        }
        backoff.wait().await;
    }
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(ttl.max(0).unsigned_abs())
}
