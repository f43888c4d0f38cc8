//! Everything that the archiver needs besides the archive: the cluster, the time and random numbers. The
//! model test supplies its own.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use pontoon_client::{Client, ClientError};
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::{RangeRequest, ResponseHeader, SnapshotResponse};
use pontoon_proto::pb::pontoon::client::{ArchiveReport, FollowRequest, FollowResponse, StreamStart};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_stream::wrappers::WatchStream;

use super::is_error;
use super::lock::{self, Lock};
use crate::fingerprint::{Digest, Fingerprinter, revision_of};
use crate::names::ClusterId;

/// A member sends a response every second, unless an election delays it.
const MAX_SILENCE: Duration = Duration::from_secs(3);
/// How often the current revision is requested again if a compaction overtakes it.
const MAX_OVERTAKEN: usize = 5;

#[tonic::async_trait]
pub trait Cluster: Send + Sync {
    /// The archiver's own clock, in milliseconds since the Unix epoch.
    fn now_ms(&self) -> i64;

    fn random(&self) -> u64;

    fn member_count(&self) -> usize;

    /// The first attempt for [`member`](Self::member), which selects a member that has just served a call.
    fn first_attempt(&self) -> usize {
        0
    }

    /// Returns a connection of its own to one member, so that streams cannot delay each other. Successive
    /// attempts use successive members.
    ///
    /// The client's failover cannot replace this. A base is verified against the member that sent it, and a
    /// member that passes the client's probes may still be unable to stream changes or to write a backup.
    fn member(&self, attempt: usize) -> Result<Box<dyn Member>>;

    /// Returns the cluster's ID and revision, with a linearizable read.
    async fn header(&self) -> Result<ResponseHeader>;

    /// Returns `None` if another archiver holds the lock.
    async fn try_lock(&self, id: i64) -> Result<Option<Lock>>;

    /// Frees the lock, whoever holds it. A failure is ignored, as an unused lock expires.
    async fn revoke_lock(&self, id: i64);
}

#[tonic::async_trait]
pub trait Member: Send + Sync {
    /// Calls `History.Follow`. Each value of `reports` is sent as a further request.
    async fn follow(
        &self,
        request: FollowRequest,
        reports: watch::Receiver<FollowRequest>,
    ) -> Result<BoxStream<'static, Result<FollowResponse>>>;

    async fn snapshot(&self) -> Result<BoxStream<'static, Result<SnapshotResponse>>>;
}

/// A stream of changes, after its first response.
pub struct Changes {
    responses: BoxStream<'static, Result<FollowResponse>>,
    pub member_id: u64,
    /// The member's revision when the stream started.
    pub revision: i64,
    /// A member of 0.2.0 does not send it.
    pub start: Option<StreamStart>,
}

impl Changes {
    /// Starts at revision `from`, or after the current one if it is 0. Sends `reports` to the member.
    pub async fn open(
        member: &dyn Member,
        cluster: ClusterId,
        from: i64,
        reports: Option<watch::Receiver<FollowRequest>>,
    ) -> Result<Changes> {
        let reports = reports.unwrap_or_else(|| watch::channel(FollowRequest::default()).1);
        let request = FollowRequest {
            from_revision: from,
            cluster_id: cluster.0,
            ..reports.borrow().clone()
        };
        let opened = timeout(MAX_SILENCE, member.follow(request, reports)).await;
        let mut changes = Changes {
            responses: opened.context("the member did not respond")??,
            member_id: 0,
            revision: 0,
            start: None,
        };
        let first = changes.receive(Instant::now()).await?;
        changes.revision = first.header.map_or(0, |header| header.revision);
        changes.member_id = first.header.map_or(0, |header| header.member_id);
        changes.start = first.start;
        Ok(changes)
    }

    /// The member's clock when the stream started.
    pub fn time_ms(&self) -> Option<i64> {
        self.start.as_ref().map(|start| start.time_ms)
    }

    pub async fn receive(&mut self, waiting_since: Instant) -> Result<FollowResponse> {
        let response = timeout_at(waiting_since + MAX_SILENCE, self.responses.try_next()).await;
        let response = response.context("the member stopped responding")??;
        response.context("the member closed the stream")
    }

    /// Reads the revision at which the stream starts. Returns its fingerprint, and the rest of its last
    /// response.
    pub async fn read_first(&mut self, revision: i64) -> Result<(Digest, FollowResponse)> {
        anyhow::ensure!(revision <= self.revision, future_revision());
        let mut fingerprinter = Fingerprinter::default();
        loop {
            let mut response = self.receive(Instant::now()).await?;
            let own = response
                .changes
                .partition_point(|change| revision_of(change).main <= revision);
            for change in response.changes.drain(..own) {
                fingerprinter.add(&change);
            }
            if response.revision >= revision {
                return Ok((fingerprinter.of(revision), response));
            }
        }
    }
}

/// Sends a report outside of a session. `cluster` may be 0 for any.
pub async fn send_report(
    member: &dyn Member,
    cluster: u64,
    report: Option<ArchiveReport>,
) -> Result<Changes> {
    let request = FollowRequest {
        report,
        ..FollowRequest::default()
    };
    Changes::open(member, ClusterId(cluster), 0, Some(watch::channel(request).1)).await
}

/// Sends a report to all endpoints, and returns the state of the members that responded.
pub(super) async fn report_to_all(
    endpoints: &dyn Cluster,
    cluster: u64,
    report: Option<&ArchiveReport>,
) -> Vec<StreamStart> {
    let send = |attempt| async move {
        let member = endpoints.member(attempt).ok()?;
        send_report(&*member, cluster, report.cloned()).await.ok()?.start
    };
    let starts = futures::future::join_all((0..endpoints.member_count()).map(send)).await;
    starts.into_iter().flatten().collect()
}

/// Registers a location with all reachable members, which then report it even if nothing is ever stored.
pub async fn register(endpoints: &dyn Cluster, location: &str, refused_id: i64) {
    let report = ArchiveReport {
        location: location.to_string(),
        refused_id,
        ..ArchiveReport::default()
    };
    report_to_all(endpoints, 0, Some(&report)).await;
}

/// Reports to all reachable members that a location holds an archive.
pub(super) async fn register_files(endpoints: &dyn Cluster, location: &str) {
    let report = ArchiveReport {
        location: location.to_string(),
        has_files: true,
        ..ArchiveReport::default()
    };
    report_to_all(endpoints, 0, Some(&report)).await;
}

fn future_revision() -> ClientError {
    ClientError::Server(tonic::Status::out_of_range(Error::FutureRevision.text()))
}

/// Returns a stream that has passed the member's current revision, that revision and its fingerprint.
pub(super) async fn read_current(member: &dyn Member, cluster: ClusterId) -> Result<(Changes, i64, Digest)> {
    let mut attempts = 0;
    loop {
        let revision = Changes::open(member, cluster, 0, None).await?.revision;
        attempts += 1;
        match Changes::open(member, cluster, revision, None).await {
            Err(error) if is_error(&error, Error::Compacted) && attempts < MAX_OVERTAKEN => {}
            opened => {
                let mut changes = opened?;
                let (fingerprint, _) = changes.read_first(revision).await?;
                return Ok((changes, revision, fingerprint));
            }
        }
    }
}

/// A real cluster.
pub struct Endpoints(pub Arc<Client>);

#[tonic::async_trait]
impl Cluster for Endpoints {
    fn now_ms(&self) -> i64 {
        crate::now_ms()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn member_count(&self) -> usize {
        self.0.endpoints().len()
    }

    fn first_attempt(&self) -> usize {
        self.0.current_endpoint().unwrap_or(0)
    }

    fn member(&self, attempt: usize) -> Result<Box<dyn Member>> {
        let endpoints = self.0.endpoints();
        Ok(Box::new(self.0.of(&endpoints[attempt % endpoints.len()])?))
    }

    async fn header(&self) -> Result<ResponseHeader> {
        let request = RangeRequest {
            key: "\0".into(),
            count_only: true,
            ..RangeRequest::default()
        };
        Ok(self.0.range(request).await?.header.unwrap_or_default())
    }

    async fn try_lock(&self, id: i64) -> Result<Option<Lock>> {
        lock::try_acquire(&self.0, id).await
    }

    async fn revoke_lock(&self, id: i64) {
        lock::revoke(&self.0, id).await;
    }
}

#[tonic::async_trait]
impl Member for Client {
    async fn follow(
        &self,
        request: FollowRequest,
        reports: watch::Receiver<FollowRequest>,
    ) -> Result<BoxStream<'static, Result<FollowResponse>>> {
        let reports = || WatchStream::from_changes(reports.clone());
        let stream = self.follow_with_reports(request, reports).await?;
        Ok(stream.map_err(|status| ClientError::from(status).into()).boxed())
    }

    async fn snapshot(&self) -> Result<BoxStream<'static, Result<SnapshotResponse>>> {
        let limit = backup_timeout(self.status().await?.db_size);
        let stream = timeout(limit, Client::snapshot(self))
            .await
            .context("the member sent no backup")??;
        Ok(stream.map_err(|status| ClientError::from(status).into()).boxed())
    }
}

/// A member writes the whole backup to its disk before it sends the first byte. It gets ten minutes, and one
/// more for each GiB.
fn backup_timeout(db_size: i64) -> Duration {
    Duration::from_secs(60 * (10 + (db_size.unsigned_abs() >> 30)))
}
