//! One period in which an archiver is active: the progress that its jobs share.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use anyhow::Result;
use pontoon_proto::pb::pontoon::client::{ArchiveReport, FollowRequest};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::cluster::Changes;
use super::resume::Start;
use super::{Archiver, millis};
use crate::names::TimelineId;
use crate::segment::ChainEnd;

pub struct Session {
    pub archiver: Archiver,
    /// The archive's ID.
    pub id: i64,
    pub timeline: TimelineId,
    /// The highest number among the cluster's timelines when the session began.
    pub last_timeline: u32,
    /// The number of its mark.
    pub number: AtomicU64,
    /// Selects the member that is followed.
    pub member: AtomicUsize,
    /// Set by a base that waits for the segments to reach it, which ends the interval early.
    pub is_cut_wanted: AtomicBool,
    /// Whether an upload has been failing for a while.
    pub is_stalled: watch::Sender<bool>,
    pub has_lock: watch::Sender<bool>,
    pub is_taking_base: AtomicBool,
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
    /// The time up to which the stored segments have every change.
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
    /// Whether the location holds a rival of this timeline.
    pub is_shared: bool,
}

impl Session {
    pub fn new(archiver: &Archiver, id: i64, start: &Start) -> Session {
        Session {
            archiver: archiver.clone(),
            id,
            timeline: start.timeline,
            last_timeline: start.last_timeline,
            number: start.session.into(),
            member: AtomicUsize::new(archiver.cluster.first_attempt()),
            is_cut_wanted: AtomicBool::new(false),
            is_stalled: watch::Sender::new(false),
            has_lock: watch::Sender::new(true),
            is_taking_base: AtomicBool::new(false),
            give_up: CancellationToken::new(),
            progress: watch::Sender::new(Progress {
                end: start.end,
                complete_ms: start.mark.complete_ms,
                health: None,
                has_forked: false,
                damaged: start.mark.damaged.iter().cloned().collect(),
            }),
            reports: watch::Sender::default(),
        }
    }

    pub fn number(&self) -> u64 {
        self.number.load(Ordering::Relaxed)
    }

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
                is_shared: health.is_shared,
                ..ArchiveReport::default()
            }),
            ..FollowRequest::default()
        }
    }
}
