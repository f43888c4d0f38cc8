//! One period in which an archiver is active: its jobs, and the progress that they share.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow};
use pontoon_proto::pb::pontoon::client::{ArchiveReport, FollowRequest};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::cluster::Changes;
use super::follower::Follower;
use super::standby::Takeover;
use super::{Archiver, millis, monitor, uploader};
use crate::archive::names::TimelineId;
use crate::archive::segment::ChainEnd;

/// At shutdown, how long to wait for the newest changes, and then for their upload.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

pub struct Session {
    pub archiver: Archiver,
    /// The archive's ID.
    pub id: i64,
    pub timeline: TimelineId,
    /// The number of its mark.
    pub number: u64,
    /// Selects the member that is followed.
    pub member: AtomicUsize,
    /// Set by a base that waits for the segments to reach it, which ends the interval early.
    pub is_cut_wanted: AtomicBool,
    /// Ends the session, so that this archiver or another takes over again.
    pub give_up: CancellationToken,
    progress: watch::Sender<Progress>,
    /// The progress as the members receive it.
    reports: watch::Sender<FollowRequest>,
}

#[derive(Clone, Default)]
pub struct Progress {
    /// The newest segment that is stored.
    pub end: Option<ChainEnd>,
    /// The time in the newest mark that is stored.
    pub complete_ms: i64,
    /// The result of the last check, if there was one.
    pub health: Option<Health>,
    /// Whether the cluster no longer has this timeline's history.
    pub has_forked: bool,
    /// The paths of the files that were found to be damaged.
    pub damaged: BTreeSet<String>,
}

#[derive(Clone, Copy, Default)]
pub struct Health {
    /// Whether a base leads to the newest segment, and so to those that are stored after it.
    pub is_restorable: bool,
    /// The time of the newest usable base, or 0.
    pub base_ms: i64,
    pub gaps: usize,
}

impl Session {
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.progress.subscribe()
    }

    pub fn reports(&self) -> watch::Receiver<FollowRequest> {
        self.reports.subscribe()
    }

    pub fn update(&self, change: impl FnOnce(&mut Progress)) {
        self.progress.send_modify(|progress| {
            change(progress);
            self.reports.send_replace(self.report(progress));
        });
    }

    /// Sends the report on a stream of its own, as the follower's may be stalled or closed.
    pub async fn send_report(&self) -> Result<Changes> {
        let member = self
            .archiver
            .cluster
            .member(self.member.load(Ordering::Relaxed))?;
        Changes::open(&*member, self.timeline.cluster, 0, Some(self.reports())).await
    }

    /// Ends the session, and withdraws its claim that the cluster's revisions are restorable.
    pub async fn end_at_fork(&self) {
        self.update(|progress| progress.has_forked = true);
        // Otherwise the next session corrects the report.
        let _ = self.send_report().await;
        self.give_up.cancel();
    }

    fn report(&self, progress: &Progress) -> FollowRequest {
        let Some(health) = progress.health else {
            return FollowRequest::default();
        };
        let end = progress
            .end
            .filter(|_| health.is_restorable && !progress.has_forked);
        let archiver = &self.archiver;
        FollowRequest {
            // Revision 1 is the empty store. Reporting it enables the alerts while nothing is restorable.
            archived_revision: end.map_or(1, |end| end.tip.last),
            report: Some(ArchiveReport {
                location: archiver.location.clone(),
                complete_ms: end.map_or(0, |_| progress.complete_ms),
                base_ms: health.base_ms,
                failures: archiver.failures.load(Ordering::Relaxed),
                gaps: health.gaps as u64,
                damaged_files: progress.damaged.len() as u64,
                interval_ms: millis(archiver.settings.interval),
            }),
            ..FollowRequest::default()
        }
    }
}

/// Archives until shutdown, or until a takeover is needed.
pub async fn run(archiver: &Archiver, takeover: Takeover) -> Result<()> {
    let Takeover { lock, id, start } = takeover;
    let revision = start.end.map(|end| end.tip.last);
    tracing::info!(timeline = %start.timeline, revision, "became the active archiver");
    let session = Arc::new(Session {
        archiver: archiver.clone(),
        id,
        timeline: start.timeline,
        number: start.session,
        member: AtomicUsize::new(0),
        is_cut_wanted: AtomicBool::new(false),
        give_up: CancellationToken::new(),
        progress: watch::Sender::new(Progress {
            end: start.end,
            complete_ms: start.mark.complete_ms,
            health: None,
            has_forked: false,
            damaged: start.mark.damaged.iter().cloned().collect(),
        }),
        reports: watch::Sender::default(),
    });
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
        let ((), flushed) = tokio::join!(lock.release(&*archiver.cluster, id), follower.finish());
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
    let revision = session.progress.borrow().end.map(|end| end.tip.last);
    tracing::info!(revision, "stopped archiving");
    result
}
