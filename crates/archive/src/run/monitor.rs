//! Checks every few seconds what the archive can restore, reports it, and starts the jobs that it needs.
//!
//! Every decision starts from a listing. A new base therefore also repairs the effect of a deleted or damaged
//! file, and of an archiver that was killed while it took a base.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep};

use super::ids::list_ids;
use super::scrub::{self, Scrubber};
use super::session::{Health, Progress, Session};
use super::{bases, expiry, is_permanent};
use crate::coverage::Coverage;
use crate::location::Location;
use crate::timeline::Timeline;

const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(250);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// A listing returns this many files per request. Older segments are listed only so often that this costs one
/// request per check.
const FILES_PER_REQUEST: usize = 1000;
/// The manifests are read again only this often, to find damage in them.
const CHECKS_PER_MANIFEST_READ: usize = 20;
/// For this long, the previous archiver may still finish a base, unless that base is older than
/// [`MAX_BASE_MS`].
const LATE_REQUEST: Duration = Duration::from_secs(35);
const MAX_BASE_MS: i64 = 3_600_000;
const MAX_BASE_DELAY: Duration = Duration::from_secs(60);
const MAX_EXPIRY_DELAY: Duration = Duration::from_hours(1);

struct Monitor {
    session: Arc<Session>,
    started: Instant,
    /// The last listing, which the jobs share.
    location: Arc<Location>,
    /// The number of checks until everything is listed again.
    checks_until_listing: usize,
    checks: usize,
    /// Whether the last check found the mark of a later session.
    is_superseded: bool,
    /// The base in progress.
    base: JoinSet<Result<()>>,
    /// Each attempt may make a member write a backup.
    base_backoff: Backoff,
    /// The scrub in progress. It returns the scrubber.
    scrub: JoinSet<(Scrubber, Result<()>)>,
    scrubber: Scrubber,
    /// The expiry in progress. It returns the number of deleted files.
    expiry: JoinSet<Result<usize>>,
    /// Each attempt reads two bases, and the credentials may deliberately lack the permission to delete.
    expiry_backoff: Backoff,
}

/// Delays a job after it has failed.
struct Backoff {
    failures: u32,
    max_delay: Duration,
    next: Instant,
}

impl Backoff {
    fn up_to(max_delay: Duration) -> Backoff {
        Backoff {
            failures: 0,
            max_delay,
            next: Instant::now(),
        }
    }

    fn is_due(&self) -> bool {
        self.next <= Instant::now()
    }

    fn record<T>(&mut self, joined: Result<Result<T>, JoinError>) -> Result<T> {
        let result = joined.unwrap_or_else(|error| Err(error.into()));
        self.failures = if result.is_ok() { 0 } else { self.failures + 1 };
        let delay = MIN_CHECK_INTERVAL * 2u32.pow(self.failures.min(20));
        self.next = Instant::now() + delay.min(self.max_delay);
        result
    }
}

/// Runs until a permanent error occurs.
pub async fn run(session: Arc<Session>) -> anyhow::Error {
    let settings = session.archiver.settings;
    let interval = (3 * settings.interval)
        .min(settings.base_interval)
        .min(settings.keep);
    let interval = interval.clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL);
    let mut monitor = Monitor {
        session: session.clone(),
        started: Instant::now(),
        location: Arc::default(),
        checks_until_listing: 0,
        checks: 0,
        is_superseded: false,
        base: JoinSet::new(),
        base_backoff: Backoff::up_to(MAX_BASE_DELAY),
        scrub: JoinSet::new(),
        scrubber: Scrubber::default(),
        expiry: JoinSet::new(),
        expiry_backoff: Backoff::up_to(MAX_EXPIRY_DELAY),
    };
    let [mut checks, mut bases, mut expiries] = [(); 3].map(|()| session.archiver.failure_log());
    let mut progress = session.progress();
    loop {
        let has_chain = progress.borrow().end.is_some();
        if let Err(error) = monitor.check().await {
            if is_permanent(&error) {
                return error;
            }
            checks.report("failed to check the archive", &error);
        }
        let mut next_check = std::pin::pin!(sleep(interval));
        loop {
            tokio::select! {
                biased;
                Some(joined) = monitor.base.join_next() => {
                    session.is_taking_base.store(false, Ordering::Relaxed);
                    let Err(error) = monitor.base_backoff.record(joined) else { break };
                    bases.report("failed to take a base", &error);
                    let retry = monitor.base_backoff.next.min(next_check.deadline());
                    next_check.as_mut().reset(retry);
                }
                Some(Ok((scrubber, result))) = monitor.scrub.join_next() => {
                    monitor.scrubber = scrubber;
                    result.unwrap_or_else(|error| checks.report("failed to check the archive", &error));
                }
                Some(joined) = monitor.expiry.join_next() => match monitor.expiry_backoff.record(joined) {
                    Ok(0) => {}
                    Ok(_) => monitor.checks_until_listing = 0,
                    Err(error) => {
                        scrub::record_if_damaged(&session, &error);
                        expiries.report("failed to expire files", &error);
                    }
                },
                () = async { drop(progress.wait_for(|progress| progress.end.is_some()).await) }, if !has_chain => break,
                () = &mut next_check => break,
            }
        }
    }
}

impl Monitor {
    async fn check(&mut self) -> Result<()> {
        let session = self.session.clone();
        let before = session.progress().borrow().clone();
        let listed = self.list(&before).await;
        // An archive that cannot be listed is not known to be restorable.
        let health = listed.as_ref().ok().copied().flatten().unwrap_or_default();
        // The session with the highest mark reports for the archive.
        session.update(|progress| progress.health = (!self.is_superseded).then_some(health));
        let now = session.send_report().await;
        if listed?.is_none() {
            tracing::warn!("found that the archive's ID or timeline is gone or was replaced");
            session.give_up.cancel();
            return Ok(());
        }
        let now = now.inspect_err(|_| {
            // The follower may no longer run, and so not move on to another member.
            if session.give_up.is_cancelled() {
                session.member.fetch_add(1, Ordering::Relaxed);
            }
        })?;
        let timeline = self.timeline()?;
        let coverage = Coverage::of(timeline);
        let is_newest = |other: &Timeline| {
            other.id.cluster != timeline.id.cluster || other.id.number <= session.last_timeline
        };
        // A late upload of an earlier archiver can hold revisions that a rollback has discarded.
        if coverage.newest_revision() > now.revision || !self.location.timelines.iter().all(is_newest) {
            tracing::warn!("found files of another history in the archive");
            session.end_at_fork().await;
            return Ok(());
        }
        if self.is_superseded {
            session.give_up.cancel();
            return Ok(());
        }
        let now_ms = now.time_ms().unwrap_or(session.archiver.cluster.now_ms());
        let needs_base = bases::is_due(&coverage, session.archiver.settings, now_ms);
        let abandoned_until = match self.started.elapsed() {
            _ if !self.base.is_empty() => i64::MIN,
            elapsed if elapsed < LATE_REQUEST => now_ms - MAX_BASE_MS,
            _ => i64::MAX,
        };
        let abandoned = expiry::abandoned_files(timeline, session.number(), abandoned_until);
        self.start_upkeep(abandoned, now.time_ms());
        if needs_base && before.end.is_some() && self.base.is_empty() && self.base_backoff.is_due() {
            let attempt = session.member.load(Ordering::Relaxed) + self.base_backoff.failures as usize;
            session.is_taking_base.store(true, Ordering::Relaxed);
            self.base
                .spawn(async move { bases::take(&session, attempt).await });
        }
        Ok(())
    }

    fn timeline(&self) -> Result<&Timeline> {
        let timeline = self.location.get(self.session.timeline);
        timeline.context("the timeline has no files")
    }

    /// Lists the archive, which has at least the files in `progress`. Returns `None` if it is another
    /// archive.
    async fn list(&mut self, progress: &Progress) -> Result<Option<Health>> {
        let session = &self.session;
        let archive = &session.archiver.archive;
        if list_ids(archive, session.timeline.cluster).await?.first() != Some(&session.id) {
            return Ok(None);
        }
        let location = Arc::make_mut(&mut self.location);
        self.checks += 1;
        if self.checks.is_multiple_of(CHECKS_PER_MANIFEST_READ) {
            let own = location
                .timelines
                .iter_mut()
                .filter(|it| it.id == session.timeline);
            own.for_each(|timeline| timeline.bases.clear());
        }
        if self.checks_until_listing == 0 {
            *location = location.reload(archive).await?;
            let files: usize = location.timelines.iter().map(Timeline::files).sum();
            self.checks_until_listing = files / FILES_PER_REQUEST;
        } else if let Some(timeline) = location.timelines.iter_mut().find(|it| it.id == session.timeline) {
            timeline.refresh(archive).await?;
            self.checks_until_listing -= 1;
        }
        let Some(timeline) = location.timelines.iter_mut().find(|it| it.id == session.timeline) else {
            return Ok(None);
        };
        self.is_superseded = timeline.sessions.last() > Some(&session.number());
        // The stored mark may be an earlier session's.
        if let Some(end) = progress.end.filter(|_| !self.is_superseded) {
            timeline.mark.get_or_insert_default().tip = end.tip.to_string();
        }
        let family = timeline.family;
        location.set_damaged(family, &progress.damaged);
        let timeline = self.timeline()?;
        let coverage = Coverage::of(timeline);
        let lineage = self.location.lineage(timeline);
        let gaps = lineage.map(|ancestor| self.location.gaps(&Coverage::of(ancestor.timeline)).len());
        let rival = self.location.rivals(timeline).next();
        if let Some(rival) = rival.filter(|_| progress.health.is_none_or(|health| !health.is_shared)) {
            tracing::warn!(
                timeline = %rival.id,
                "found another cluster in the location, so a restore must select one: give each cluster its own \
                 location, and move the other's directories away"
            );
        }
        Ok(Some(Health {
            is_shared: rival.is_some(),
            is_restorable: coverage.newest_span().is_some(),
            base_ms: coverage.spans.last().map_or(0, |span| span.base.time_ms),
            gaps: gaps.sum(),
        }))
    }

    fn start_upkeep(&mut self, abandoned: Vec<String>, member_ms: Option<i64>) {
        if self.scrub.is_empty() {
            let session = self.session.clone();
            let location = self.location.clone();
            let mut scrubber = std::mem::take(&mut self.scrubber);
            self.scrub.spawn(async move {
                let result = scrubber.run(&session, &location).await;
                (scrubber, result)
            });
        }
        if self.expiry.is_empty() && self.expiry_backoff.is_due() {
            let session = self.session.clone();
            let location = self.location.clone();
            self.expiry.spawn(async move {
                // A write-once bucket refuses to delete these until they are old.
                let _ = expiry::delete(&session.archiver.archive, abandoned).await;
                expiry::run(&session.archiver, &location, session.timeline, member_ms).await
            });
        }
    }
}
