//! Runs the jobs of the active archiver, and shuts them down.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Result, anyhow};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::follower::Follower;
use super::lock::Lock;
use super::session::Session;
use super::standby::Activation;
use super::{Archiver, RETRY_DELAY, marks, monitor, uploader};
use crate::names::parse_mark;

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
    let (request_mark, mark_requests) = watch::channel(());
    let mut follower = Follower::new(&session, &start, queue);
    // A separate task, so that it does not delay the follower.
    let mut monitor = JoinSet::new();
    monitor.spawn(monitor::run(session.clone()));

    let follow = async {
        let mut lock = Some(lock);
        let result = tokio::select! {
            biased;
            () = archiver.stop.cancelled() => Ok(()),
            () = session.give_up.cancelled() => Ok(()),
            () = hold_lock(&session, &mut lock) => Ok(()),
            result = follower.run() => result,
        };
        if archiver.stop.is_cancelled() {
            // The cluster may be down.
            let _ = timeout(CATCH_UP_TIMEOUT, follower.catch_up()).await;
        }
        // The buffered changes may be the only copy, so they are uploaded even without the lock.
        let ((), flushed) = tokio::join!(release(&session, lock), follower.finish());
        result.and(flushed)
    };
    let deadline = async {
        archiver.stop.cancelled().await;
        sleep(SHUTDOWN_TIMEOUT).await;
    };
    let upload = uploader::run(&session, uploads, request_mark);
    let result = tokio::select! {
        biased;
        (result, ..) = async { tokio::join!(follow, upload, marks::run(&session, mark_requests)) } => result,
        Some(error) = monitor.join_next() => Err(error.unwrap_or_else(Into::into)),
        () = deadline => Err(anyhow!(
            "the last changes could not be uploaded; the next archiver will read them from the cluster"
        )),
    };
    let revision = session.progress().borrow().end.map(|end| end.tip.last);
    tracing::info!(revision, "stopped archiving");
    result
}

/// Returns when the session must end without the lock. A base can take hours, so a session that is taking one
/// outlasts a stall, unless another archiver takes over meanwhile.
async fn hold_lock(session: &Session, lock: &mut Option<Lock>) {
    let mut is_stalled = session.is_stalled.subscribe();
    while let Some(held) = lock {
        tokio::select! {
            biased;
            () = held.lost() => tracing::warn!("lost the archiver lock"),
            _ = is_stalled.wait_for(|is_stalled| *is_stalled) => {
                tracing::warn!("released the archiver lock because uploads are failing");
            }
        }
        release(session, lock.take()).await;
        while lock.is_none() && session.is_taking_base.load(Ordering::Relaxed) {
            sleep(RETRY_DELAY).await;
            if *is_stalled.borrow() {
                continue;
            }
            *lock = session
                .archiver
                .cluster
                .try_lock(session.id)
                .await
                .unwrap_or_default();
            match is_superseded(session).await {
                Ok(false) => drop(session.has_lock.send_replace(lock.is_some())),
                Ok(true) => return session.give_up.cancel(),
                Err(_) => release(session, lock.take()).await,
            }
        }
    }
    session.give_up.cancel();
}

async fn is_superseded(session: &Session) -> Result<bool> {
    let Archiver { archive, cluster, .. } = &session.archiver;
    let timeline = session.timeline;
    let sessions = archive
        .list(&timeline.records(), "", |name, _| parse_mark(name))
        .await?;
    Ok(sessions.last() > Some(&session.number()) || cluster.header().await?.cluster_id != timeline.cluster.0)
}

async fn release(session: &Session, lock: Option<Lock>) {
    session.has_lock.send_replace(false);
    if let Some(lock) = lock {
        lock.release(session.archiver.cluster.revoke_lock(session.id))
            .await;
    }
}
