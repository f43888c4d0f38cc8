//! The archiver: copies every change of a cluster to the archive.
//!
//! Any number of archivers can run. The one that holds the [`lock`] is active, and the others wait as
//! [`standby`]s. After a takeover, it checks the [`ownership`] of the location, finds the place to [`resume`],
//! and runs a [`session`] of concurrent jobs:
//!
//! ```text
//! follower ──segments──▶ uploader ──progress──▶ monitor ──▶ bases
//! reads the changes      stores them in order,  checks what     ╰──▶ scrub, expiry
//!                        and then the mark      is restorable
//! ```
//!
//! No job waits for a later one, so a base never delays segments, and files expire while uploads fail. The
//! queue holds one segment, so memory use does not depend on the backlog. The only state is the archive
//! itself, and the members' record that it exists ([`vanished`]).

mod bases;
pub mod cluster;
mod expiry;
mod follower;
mod ids;
mod jobs;
pub mod lock;
mod marks;
mod monitor;
pub mod ownership;
mod resume;
mod scrub;
mod session;
mod standby;
mod uploader;
mod vanished;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use futures::future::BoxFuture;
use pontoon_client::ClientError;
use pontoon_proto::error::Error;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use self::cluster::{Cluster, register, register_files};
use self::ownership::Refusal;
use self::standby::Standby;
use self::vanished::Vanished;
use super::{Archive, KeyMismatch};

/// The pause before a failed operation is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Repeated registrations reach members that were down, or that are behind a load balancer.
const REGISTER_INTERVAL: Duration = Duration::from_secs(15);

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
    /// Identifies the archive in the members' metrics.
    pub location: String,
    pub cluster: Arc<dyn Cluster>,
    pub settings: Settings,
    /// Requests a graceful shutdown.
    pub stop: CancellationToken,
    /// The number of operations that have failed.
    pub failures: Arc<AtomicU64>,
}

impl Archiver {
    /// Runs until shutdown, or until an error occurs that only the operator can fix.
    pub fn run(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.run_registered())
    }

    async fn run_registered(&self) -> Result<()> {
        let keep_registering = async {
            loop {
                register(&*self.cluster, &self.location, 0).await;
                sleep(REGISTER_INTERVAL).await;
            }
        };
        let result = tokio::select! {
            biased;
            never = keep_registering => never,
            result = self.take_turns() => result,
        };
        if let Err(error) = &result {
            register(
                &*self.cluster,
                &self.location,
                error.downcast_ref().map_or(0, |refusal: &Refusal| refusal.id),
            )
            .await;
        }
        result
    }

    async fn take_turns(&self) -> Result<()> {
        // Fail at once if the location or the credentials are wrong. Later failures are outages.
        self.stop
            .run_until_cancelled(self.archive.directories())
            .await
            .transpose()?;
        let mut standby = Standby::new(self);
        let mut failures = self.failure_log();
        while let Some(activation) = self.stop.run_until_cancelled(standby.take_over()).await {
            match activation {
                Ok(activation) => {
                    failures = self.failure_log();
                    let registered = register_files(&*self.cluster, &self.location);
                    let (result, ()) = tokio::join!(biased; jobs::run(self, activation), registered);
                    result?;
                }
                Err(error) if is_permanent(&error) => return Err(error),
                Err(error) => failures.report("failed to start archiving", &error),
            }
            self.stop.run_until_cancelled(sleep(RETRY_DELAY)).await;
        }
        Ok(())
    }

    fn failure_log(&self) -> FailureLog {
        FailureLog {
            count: self.failures.clone(),
            logged: None,
        }
    }
}

/// Whether the server returned this error.
pub fn is_error(error: &anyhow::Error, expected: Error) -> bool {
    let cause = error.downcast_ref();
    matches!(cause, Some(error @ ClientError::Server(_)) if error.api_error() == Some(expected))
}

/// Whether the key, the location or the credentials are wrong.
fn is_permanent(error: &anyhow::Error) -> bool {
    let is_rejected = error.downcast_ref::<ClientError>().is_some_and(|error| {
        matches!(error, ClientError::Login(_)) || error.code() == Some(Code::PermissionDenied)
    });
    is_rejected
        || is_error(error, Error::UserEmpty)
        || error.is::<KeyMismatch>()
        || error.is::<Refusal>()
        || error.is::<Vanished>()
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Counts the failures of an operation that is retried, and logs one at most every ten seconds.
struct FailureLog {
    count: Arc<AtomicU64>,
    logged: Option<Instant>,
}

impl FailureLog {
    fn report(&mut self, event: &str, error: &anyhow::Error) {
        self.count.fetch_add(1, Ordering::Relaxed);
        if self
            .logged
            .is_none_or(|at| at.elapsed() >= Duration::from_secs(10))
        {
            self.logged = Some(Instant::now());
            tracing::warn!(error = format!("{error:#}"), "{event}; retrying");
        }
    }
}
