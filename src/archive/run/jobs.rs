//! Runs the jobs of the active archiver, and shuts them down.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::follower::Follower;
use super::session::Session;
use super::standby::Activation;
use super::{Archiver, monitor, uploader};

/// At shutdown, how long to wait for the newest changes, and then for their upload.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// Archives until shutdown, or until a takeover is needed.
pub async fn run(archiver: &Archiver, activation: Activation) -> Result<()> {
    let Activation { lock, id, start } = activation;
    let revision = start.end.map(|end| end.tip.last);
    tracing::info!(timeline = %start.timeline, revision, "became the active archiver");
    let session = Arc::new(Session::new(archiver, id, &start));
    let (queue, uploads) = mpsc::channel(1);
    let mut follower = Follower::new(&session, &start, queue);
    // A separate task, so that it does not delay the follower.
    let mut monitor = JoinSet::new();
    monitor.spawn(monitor::run(session.clone()));

    let follow = async {
        let result = tokio::select! {
            biased;
            () = archiver.stop.cancelled() => Ok(()),
            () = session.give_up.cancelled() => Ok(()),
            () = lock.lost() => {
                tracing::warn!("lost the archiver lock");
                Ok(())
            }
            result = follower.run() => result,
        };
        if archiver.stop.is_cancelled() {
            // The cluster may be down.
            let _ = timeout(CATCH_UP_TIMEOUT, follower.catch_up()).await;
        }
        // The buffered changes may be the only copy, so they are uploaded even without the lock.
        let release = lock.release(archiver.cluster.revoke_lock(id));
        let ((), flushed) = tokio::join!(release, follower.finish());
        result.and(flushed)
    };
    let deadline = async {
        archiver.stop.cancelled().await;
        sleep(SHUTDOWN_TIMEOUT).await;
    };
    let result = tokio::select! {
        biased;
        (result, ()) = async { tokio::join!(follow, uploader::run(&session, uploads)) } => result,
        Some(error) = monitor.join_next() => Err(error.unwrap_or_else(Into::into)),
        () = deadline => Err(anyhow!(
            "the last changes could not be uploaded; the next archiver will read them from the cluster"
        )),
    };
    let revision = session.progress().borrow().end.map(|end| end.tip.last);
    tracing::info!(revision, "stopped archiving");
    result
}
