//! One location has one writer. The archiver decides this before it stores anything, so readers need not guess.
//!
//! A restore drill or a clone often inherits production's location. It differs from a real recovery in that
//! production's timeline goes on after the new cluster has branched off, and that evidence does not age:
//!
//! ```text
//! recovery   A ────●── ✕             drill   A ────●───────────▶
//!                  └╌╌╌╌╌ B ──▶                    └╌╌╌╌╌ B refused
//! ```
//!
//! A clone also has production's cluster ID, and may have its newest revision. The lock does not exclude it, as
//! each cluster has its own. So an archiver continues a timeline only once the mark has stopped advancing.
//!
//! While production's archiver is down, there is no evidence, and the new cluster is admitted. Production then
//! continues too, in a new timeline if necessary, and [readers require a choice](Location::rivals).

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use pontoon_proto::pb::pontoon::client::{RestoreDetails, StreamStart};
use tokio::time::sleep;

use super::Archiver;
use super::cluster::{Changes, Member, report_to_all};
use crate::coverage::{Coverage, Period};
use crate::location::Location;
use crate::names::{ClusterId, TimelineId};
use crate::records::{Cause, Mark, Origin};
use crate::timeline::Timeline;

/// An idle stream repeats its revision this often, which limits the rate of marks.
const HEARTBEAT_MS: i64 = 1000;
/// Allows for the age of the last heartbeat, and for an upload.
const MARK_DELAY_MS: i64 = 2000;
/// A longer `--interval` must not delay every start.
const MAX_WAIT_MS: i64 = 10_000;
/// An archiver may have this many marks under way.
const MARKS_IN_FLIGHT: usize = 3;
/// Stands for the ID of an archive in which this cluster has no files.
pub(super) const NO_ID: i64 = -1;

#[derive(Debug, thiserror::Error)]
#[error(
    "{reason}. A location has one writer: give this cluster an empty location, and if it replaces the other one, \
     point --restore-from there too"
)]
pub struct Refusal {
    reason: Reason,
    /// The archive's ID, or [`NO_ID`].
    pub id: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    #[error(
        "the location belongs to the unrelated cluster {0}; if this one started empty by mistake, restore it"
    )]
    Unrelated(ClusterId),
    #[error("the location belongs to timeline {0}, which went on after this cluster branched off")]
    Continued(TimelineId),
    #[error(
        "the location belongs to timeline {0}, which has newer data than --restore-from gave this cluster"
    )]
    Newer(TimelineId),
    #[error("the location belongs to another cluster, as an earlier check found")]
    Remembered,
}

impl From<Reason> for Refusal {
    fn from(reason: Reason) -> Refusal {
        Refusal { reason, id: NO_ID }
    }
}

/// A cluster that needs a new timeline.
pub(super) struct NewCluster<'a> {
    pub cluster: ClusterId,
    pub origin: &'a Origin,
    pub start: &'a StreamStart,
}

impl NewCluster<'_> {
    /// Fails with a [`Refusal`] if the location is another cluster's.
    pub async fn admit(&self, archiver: &Archiver, location: &Location) -> Result<()> {
        self.check(location).map_err(Refusal::from)?;
        if self.origin.cause() == Cause::Restore && !location.timelines.is_empty() {
            check_earlier_refusal(archiver, self.start, NO_ID)?;
        }
        let mark = self
            .predecessors(location)
            .filter_map(|it| it.mark.as_ref())
            .last();
        if let Some(mark) = mark {
            // A running archiver may not have stored its first mark since the branch yet.
            await_next_mark(mark, self.start.time_ms.saturating_sub(self.branched_ms())).await;
            self.check(&location.reload(&archiver.archive).await?)
                .map_err(Refusal::from)?;
        }
        Ok(())
    }

    fn check(&self, location: &Location) -> Result<(), Reason> {
        let Some(head) = location.family(self.origin.family()).next_back() else {
            return location
                .timelines
                .last()
                .map_or(Ok(()), |other| Err(Reason::Unrelated(other.id.cluster)));
        };
        let predecessors = self.predecessors(location);
        if let Some(timeline) = predecessors.filter(|it| self.continued_after_branch(it)).last() {
            return Err(Reason::Continued(timeline.id));
        }
        let is_newer = |period: Period| period.last > self.origin.branch_revision;
        if self.restore().is_some_and(|it| it.expects_newest)
            && Coverage::of(head).periods().pop().is_some_and(is_newer)
        {
            return Err(Reason::Newer(head.id));
        }
        Ok(())
    }

    /// Whether a timeline was still being written after this cluster branched off.
    fn continued_after_branch(&self, timeline: &Timeline) -> bool {
        // After a rollback, this cluster's own archiver renews the mark until it finds a late upload.
        let marked = timeline.mark.as_ref().and_then(Mark::tip);
        let is_own_mark = timeline.id.cluster == self.cluster
            && marked.is_some_and(|tip| tip.last <= self.origin.branch_revision);
        let last_activity_ms = if is_own_mark {
            timeline.stamped_ms()
        } else {
            timeline.complete_ms()
        };
        last_activity_ms > self.branched_ms()
    }

    /// The timelines that must have ended before this cluster branched off.
    fn predecessors<'l>(&self, location: &'l Location) -> impl Iterator<Item = &'l Timeline> {
        // The operator has chosen the parent over its rivals.
        let parent = self.origin.parent().and_then(|parent| location.get(parent));
        let rivals = Vec::from_iter(
            parent
                .into_iter()
                .flat_map(|it| location.rivals(it))
                .map(|it| it.id),
        );
        location
            .family(self.origin.family())
            .filter(move |timeline| match self.origin.cause() {
                Cause::New | Cause::Restore => {
                    timeline.id.cluster != self.cluster && !rivals.contains(&timeline.id)
                }
                Cause::Rollback => Some(timeline.id) == self.origin.parent(),
                Cause::Unchecked => false,
            })
    }

    /// The restore that caused this branch, if one did.
    fn restore(&self) -> Option<RestoreDetails> {
        let details = self.start.parent.as_ref()?.details?;
        (self.origin.cause() == Cause::Restore && details.restored_cluster_id == self.cluster.0)
            .then_some(details)
    }

    /// A time by which the cluster had its own history. A rollback or a recovery restarts every member.
    fn branched_ms(&self) -> i64 {
        let restored_ms = self.restore().map_or(0, |details| details.restored_ms);
        let times = [restored_ms, self.start.serving_since_ms, self.start.time_ms];
        times.into_iter().find(|time| *time > 0).unwrap_or(i64::MAX)
    }
}

/// A refusal stays in effect after the other cluster has stopped, and after this one has restarted.
pub(super) fn check_earlier_refusal(archiver: &Archiver, start: &StreamStart, id: i64) -> Result<()> {
    ensure!(
        start.locations.get(&archiver.location) != Some(&id),
        Refusal::from(Reason::Remembered)
    );
    Ok(())
}

/// Whether a member was archived to this location without a restart since. Its cluster is then not new.
pub(super) async fn was_archived(archiver: &Archiver, cluster: ClusterId) -> bool {
    let starts = report_to_all(&*archiver.cluster, cluster.0, None).await;
    starts
        .iter()
        .any(|start| start.archived_locations.contains(&archiver.location))
}

/// Returns once no other archiver renews the mark of a timeline of this cluster's ID.
pub(super) async fn await_sole_writer(
    archiver: &Archiver,
    member: &dyn Member,
    id: TimelineId,
) -> Result<()> {
    let read_mark = async || {
        let mut timeline = Timeline::empty(id);
        timeline.load_records(&archiver.archive).await?;
        anyhow::Ok(timeline.mark.unwrap_or_default())
    };
    let Changes { revision, start, .. } = Changes::open(member, id.cluster, 0, None).await?;
    let mut mark = read_mark().await?;
    for _ in 0..MARKS_IN_FLIGHT {
        await_next_mark(&mark, archiver.cluster.now_ms().saturating_sub(mark.written_ms)).await;
        if std::mem::replace(&mut mark, read_mark().await?).complete_ms == mark.complete_ms {
            return Ok(());
        }
    }
    // An archiver of this cluster would have reached one of the revisions that it has had meanwhile.
    let own = revision..=Changes::open(member, id.cluster, 0, None).await?.revision;
    let is_later = start.is_some_and(|start| mark.complete_ms > start.time_ms);
    ensure!(
        !is_later || mark.tip().is_none_or(|tip| own.contains(&tip.last)),
        Refusal::from(Reason::Continued(id))
    );
    bail!("another archiver writes to timeline {id}: if this cluster is a clone, give it its own location")
}

/// Waits for as long as the author of `mark` may need for its next one, of which `elapsed_ms` has passed.
async fn await_next_mark(mark: &Mark, elapsed_ms: i64) {
    let period_ms = mark.interval_ms.clamp(HEARTBEAT_MS, MAX_WAIT_MS) + MARK_DELAY_MS;
    let remaining_ms = period_ms - elapsed_ms.clamp(0, period_ms);
    sleep(Duration::from_millis(remaining_ms.unsigned_abs())).await;
}
