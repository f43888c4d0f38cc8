//! The archiver: copies every change of a cluster to the archive.
//!
//! Any number of archivers can run. The one that holds the [`lock`] is active, and the others wait as
//! standbys. The active archiver has three concurrent jobs:
//!
//! ```text
//! follower ──segments──▶ uploader ──progress──▶ maintenance
//! reads the changes      stores them in order   takes bases and expires old files
//! ```
//!
//! A base never delays segments. The queue holds one segment, so changes are read at the pace of the uploads,
//! and memory use does not depend on the backlog. The only state is the archive itself: an archiver resumes
//! after the newest segment.

mod follower;
mod lock;
mod maintenance;
mod standby;
mod uploader;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use pontoon_client::{Client, ClientError};
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::{RangeRequest, ResponseHeader};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use self::follower::Follower;
use self::standby::{Standby, Takeover};
use self::uploader::Progress;
use super::{Archive, KeyMismatch};

/// The pause before a failed operation is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// At shutdown, how long to wait for the newest changes, and then for their upload.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// How long changes are collected before they are uploaded.
    pub interval: Duration,
    /// The age of the newest base at which another is taken.
    pub base_interval: Duration,
    /// How long revisions stay restorable.
    pub keep: Duration,
}

#[derive(Clone)]
pub struct Archiver {
    pub archive: Archive,
    pub client: Arc<Client>,
    pub settings: Settings,
    /// Requests a graceful shutdown.
    pub stop: CancellationToken,
}

impl Archiver {
    /// Runs until shutdown, or until an error occurs that only the operator can fix.
    pub async fn run(&self) -> Result<()> {
        // Fail at once if the location or the credentials are wrong. Later failures are outages.
        let checked = self.archive.storage.directories();
        if let Some(Err(error)) = self.stop.run_until_cancelled(checked).await {
            return Err(error.context("cannot list the archive"));
        }
        let mut standby = Standby::new(self);
        let mut failures = FailureLog::default();
        while let Some(takeover) = self.stop.run_until_cancelled(standby.take_over()).await {
            match takeover {
                Ok(takeover) => {
                    failures = FailureLog::default();
                    self.run_active(takeover).await?;
                }
                Err(error) if is_permanent(&error) => return Err(error),
                Err(error) => failures.report("failed to start archiving", &error),
            }
            self.stop.run_until_cancelled(sleep(RETRY_DELAY)).await;
        }
        Ok(())
    }

    /// Archives until shutdown, or until another archiver should take over.
    async fn run_active(&self, takeover: Takeover) -> Result<()> {
        let Takeover {
            lock,
            cluster,
            id,
            tip,
        } = takeover;
        tracing::info!(%cluster, revision = tip.map(|tip| tip.last), "became the active archiver");
        let (queue, segments) = mpsc::channel(1);
        let progress = watch::Sender::new(Progress::new(tip));
        let mut follower = Follower::new(self, cluster, tip, queue, &progress);
        let received = follower.received();
        let storage_failed = Notify::new();
        // A separate task, so that compressing a base does not delay the follower.
        let mut maintenance = JoinSet::new();
        maintenance.spawn(maintenance::run(self.clone(), cluster, id, progress.clone()));

        let follow = async {
            let result = tokio::select! {
                result = follower.run() => result,
                Some(result) = maintenance.join_next() => result.unwrap_or_else(|error| Err(error.into())),
                () = self.catch_up_at_shutdown(received) => Ok(()),
                () = lock.lost() => {
                    tracing::warn!("lost the archiver lock");
                    Ok(())
                }
                () = storage_failed.notified() => {
                    tracing::warn!("released the archiver lock because uploads are failing");
                    Ok(())
                }
            };
            maintenance.abort_all();
            // The buffered changes may be the only copy, so they are uploaded even without the lock.
            let ((), flushed) = tokio::join!(lock.release(), follower.finish());
            result.and(flushed)
        };
        let upload = uploader::run(&self.archive, cluster, segments, &progress, &storage_failed);
        let deadline = async {
            self.stop.cancelled().await;
            sleep(SHUTDOWN_TIMEOUT).await;
        };
        let result = tokio::select! {
            (result, ()) = async { tokio::join!(follow, upload) } => result,
            () = deadline => Err(anyhow::anyhow!(
                "the last changes could not be uploaded; the next archiver will read them from the cluster"
            )),
        };
        tracing::info!(revision = progress.borrow().stored, "stopped archiving");
        result
    }

    /// Waits for a shutdown request, and then for all writes that were acknowledged before it.
    async fn catch_up_at_shutdown(&self, mut received: watch::Receiver<i64>) {
        self.stop.cancelled().await;
        let catch_up = async {
            if let Ok(header) = current_header(&self.client).await {
                let _ = received.wait_for(|received| *received >= header.revision).await;
            }
        };
        // The cluster may be down.
        let _ = timeout(CATCH_UP_TIMEOUT, catch_up).await;
    }

    /// Returns a client with its own connection to one member, so that streams cannot delay each other.
    /// Successive attempts use successive members.
    fn member(&self, attempt: usize) -> Result<Client> {
        let endpoints = self.client.endpoints();
        Ok(self.client.of(&endpoints[attempt % endpoints.len()])?)
    }
}

/// Returns the cluster's ID and revision, with a linearizable read.
pub async fn current_header(client: &Client) -> Result<ResponseHeader, ClientError> {
    let request = RangeRequest {
        key: "\0".into(),
        count_only: true,
        ..RangeRequest::default()
    };
    Ok(client.range(request).await?.header.unwrap_or_default())
}

/// Whether the server returned this error.
fn is_error(error: &anyhow::Error, expected: Error) -> bool {
    matches!(error.downcast_ref(), Some(ClientError::Server(status)) if status.message() == expected.text())
}

/// Whether the key or the credentials are wrong.
fn is_permanent(error: &anyhow::Error) -> bool {
    let is_rejected = error.downcast_ref::<ClientError>().is_some_and(|error| {
        matches!(error, ClientError::Login(_)) || error.code() == Some(Code::PermissionDenied)
    });
    is_rejected || is_error(error, Error::UserEmpty) || error.is::<KeyMismatch>()
}

/// Logs the failures of an operation that is retried, at most every ten seconds.
#[derive(Default)]
struct FailureLog(Option<tokio::time::Instant>);

impl FailureLog {
    fn report(&mut self, event: &str, error: &anyhow::Error) {
        if self
            .0
            .is_none_or(|logged| logged.elapsed() >= Duration::from_secs(10))
        {
            self.0 = Some(tokio::time::Instant::now());
            tracing::warn!(error = format!("{error:#}"), "{event}; retrying");
        }
    }
}
