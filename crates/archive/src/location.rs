//! All timelines in a location, and their family trees.
//!
//! ```text
//! A ──────────●────── ✕        A was rolled back, and A.2 was later restored twice.
//!        A.2  └───●───●── ✕    Commands use the newest timeline, C, and for
//!               B │   └── ✕    earlier revisions its ancestors A.2 and A.
//!               C └──────▶
//! ```
//!
//! A family is one store. Nothing ever chooses between families, or between timelines that ran at the same time.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use futures::future::BoxFuture;

use super::coverage::Coverage;
use super::names::{ClusterId, Selector, TimelineId};
use super::records::{Cause, Origin};
use super::timeline::Timeline;
use super::{Archive, format_time};

/// An upper bound for the writes that clients saw but that were never archived.
const UNARCHIVED_REVISIONS: i64 = 1_000_000_000;

#[derive(Clone, Default)]
pub struct Location {
    /// Oldest first.
    pub timelines: Vec<Timeline>,
}

/// An ancestor, and its last revision that belongs to the descendant's history.
#[derive(Clone, Copy)]
pub struct Ancestor<'a> {
    pub timeline: &'a Timeline,
    pub until: i64,
}

impl Location {
    pub fn load(archive: &Archive) -> BoxFuture<'_, Result<Location>> {
        Box::pin(async { Location::default().reload(archive).await })
    }

    /// Lists all files again, and reads the records except for the manifests that are known.
    pub(super) async fn reload(&self, archive: &Archive) -> Result<Location> {
        let mut timelines = Vec::new();
        for id in timeline_ids(archive).await? {
            let mut timeline = self.get(id).cloned().unwrap_or(Timeline::empty(id));
            timeline.segments.clear();
            timeline.refresh(archive).await?;
            timelines.push(timeline);
        }
        Ok(Location::of(timelines))
    }

    pub fn of(mut timelines: Vec<Timeline>) -> Location {
        timelines.retain(|timeline| !timeline.is_empty());
        timelines.sort_by_key(|timeline| timeline.id);
        // The timelines of one cluster are related and ordered even if an origin is lost.
        for of_cluster in timelines.chunk_by_mut(|a, b| a.id.cluster == b.id.cluster) {
            let family = of_cluster.iter().find_map(|timeline| timeline.origin.as_ref());
            let family = family.map_or(of_cluster[0].id.cluster, Origin::family);
            let mut sequence = 0;
            for timeline in of_cluster {
                sequence = sequence.max(timeline.origin.as_ref().map_or(0, |origin| origin.sequence));
                timeline.sequence = sequence;
                timeline.family = family;
            }
        }
        let age = |timeline: &Timeline| (timeline.sequence == 0).then(|| timeline.complete_ms());
        timelines.sort_by_key(|timeline| (timeline.sequence, timeline.id.number, age(timeline)));
        let mut location = Location { timelines };
        for family in location.families() {
            let mark = location
                .family(family)
                .filter_map(|it| it.mark.as_ref())
                .next_back();
            let damaged = mark.iter().flat_map(|mark| mark.damaged.clone()).collect();
            location.set_damaged(family, &damaged);
        }
        location
    }

    /// Replaces what is known about damage in a family.
    pub fn set_damaged(&mut self, family: ClusterId, paths: &BTreeSet<String>) {
        for timeline in self.timelines.iter_mut().filter(|it| it.family == family) {
            let prefix = format!("{}/", timeline.id);
            let reported = paths.iter().filter(|path| path.starts_with(&prefix)).cloned();
            timeline.damaged = reported.chain(timeline.empty_files()).collect();
        }
    }

    pub fn get(&self, id: TimelineId) -> Option<&Timeline> {
        self.timelines.iter().find(|timeline| timeline.id == id)
    }

    pub fn families(&self) -> BTreeSet<ClusterId> {
        self.timelines.iter().map(|timeline| timeline.family).collect()
    }

    /// The timelines of a family, oldest first.
    pub fn family(&self, family: ClusterId) -> impl DoubleEndedIterator<Item = &Timeline> + Clone {
        self.timelines.iter().filter(move |it| it.family == family)
    }

    /// The timelines that `--cluster` selects, or all of them. Fails if there are none.
    pub fn matching(&self, selector: Option<Selector>) -> Result<Vec<&Timeline>> {
        ensure!(!self.timelines.is_empty(), "no archive found: check the location");
        let matches = |timeline: &&Timeline| selector.is_none_or(|selector| selector.matches(timeline.id));
        let matching: Vec<&Timeline> = self.timelines.iter().filter(matches).collect();
        let all = || describe(self.timelines.iter());
        ensure!(
            !matching.is_empty(),
            "the archive does not hold that cluster; it has:{}",
            all()
        );
        Ok(matching)
    }

    /// The newest timeline of the selected cluster, or of the only store. `flag` is the option that selects.
    pub fn select(&self, selector: Option<Selector>, flag: &str) -> Result<&Timeline> {
        let matching = self.matching(selector)?;
        let newest = *matching.last().expect("a timeline matches");
        let is_candidate = |other: &Timeline| selector.is_none_or(|selector| selector.matches(other.id));
        let reason = if matching.iter().any(|other| other.family != newest.family) {
            "unrelated clusters"
        } else if self.rivals(newest).any(is_candidate) {
            "clusters that ran at the same time"
        } else {
            return Ok(newest);
        };
        bail!(
            "the archive holds {reason}; select one with {flag}{}:{}",
            if newest.id.number > 1 {
                " (add .1 for a cluster's first timeline)"
            } else {
                ""
            },
            describe(matching.into_iter())
        )
    }

    /// The timelines of unrelated clusters, and of those that were archived at the same time as this one.
    pub fn rivals<'a>(&'a self, timeline: &'a Timeline) -> impl Iterator<Item = &'a Timeline> {
        // After a gap, a cluster's next timeline has the same history, unless the previous one went on.
        let is_fork = |it: &&Timeline| {
            let is_rollback = it.origin.as_ref().is_some_and(|it| it.cause() == Cause::Rollback);
            is_rollback
                || self
                    .parent(it)
                    .is_some_and(|parent| parent.complete_ms() > it.start_ms())
        };
        let forks = Vec::from_iter(self.timelines.iter().filter(is_fork).map(|it| it.id));
        let history = |id: TimelineId| (id.cluster, forks.iter().filter(|fork| **fork <= id).count());
        let (own, others): (Vec<_>, Vec<_>) = self
            .timelines
            .iter()
            .partition(|it| history(it.id) == history(timeline.id));
        let start_ms = own
            .iter()
            .filter_map(|it| Some(it.origin.as_ref()?.start_ms))
            .min();
        let end_ms = timeline.complete_ms().max(timeline.start_ms());
        others.into_iter().filter(move |other| {
            other.family != timeline.family
                || (Some(other.complete_ms()) > start_ms && end_ms > other.start_ms())
        })
    }

    pub fn parent(&self, timeline: &Timeline) -> Option<&Timeline> {
        let parent = self.get(timeline.origin.as_ref()?.parent()?)?;
        (parent.sequence < timeline.sequence).then_some(parent)
    }

    /// A timeline and its ancestors, newest first.
    pub fn lineage<'a>(&'a self, timeline: &'a Timeline) -> impl Iterator<Item = Ancestor<'a>> {
        let first = Ancestor {
            timeline,
            until: i64::MAX,
        };
        std::iter::successors(Some(first), |child| {
            Some(Ancestor {
                timeline: self.parent(child.timeline)?,
                until: child.until.min(child.timeline.origin.as_ref()?.branch_revision),
            })
        })
    }

    /// When a timeline had ended and the next one of its family had started.
    pub(super) fn superseded_ms(&self, timeline: &Timeline) -> i64 {
        let mut later = self
            .family(timeline.family)
            .skip_while(|other| other.id != timeline.id);
        timeline
            .complete_ms()
            .max(later.nth(1).map_or(i64::MIN, Timeline::start_ms))
    }

    /// The gaps of a timeline, including that between its parent and itself.
    pub fn gaps(&self, coverage: &Coverage<'_>) -> Vec<(i64, i64)> {
        let timeline = coverage.timeline;
        let origin = timeline
            .origin
            .as_ref()
            .filter(|origin| origin.cause() != Cause::Restore && origin.branch_revision > 0);
        let before = origin.zip(self.parent(timeline)).and_then(|(origin, parent)| {
            let periods = Coverage::of(parent).periods();
            let last = periods.last()?.last.min(origin.branch_revision);
            Some((last + 1, coverage.periods().first()?.first - 1))
        });
        let before = before.filter(|(first, last)| first <= last);
        before.into_iter().chain(coverage.gaps()).collect()
    }

    /// The highest revision that any timeline mentions.
    pub fn newest_revision(&self) -> Option<i64> {
        self.timelines.iter().map(Timeline::newest_revision).max()
    }

    /// The `--bump-revision` for etcd's tools, with which a restore of `revision` reuses none that a client
    /// of any cluster in the location has seen.
    pub fn revision_bump(&self, revision: i64) -> i64 {
        (self.newest_revision().unwrap_or(revision) - revision).saturating_add(UNARCHIVED_REVISIONS)
    }
}

/// The names of all timelines, in ascending order.
pub(super) async fn timeline_ids(archive: &Archive) -> Result<Vec<TimelineId>> {
    let directories = archive.directories().await?;
    let mut ids: Vec<TimelineId> = directories
        .iter()
        .filter_map(|name| TimelineId::parse(name))
        .collect();
    ids.sort();
    Ok(ids)
}

/// One line for each timeline, each after a line break.
pub(super) fn describe<'a>(timelines: impl Iterator<Item = &'a Timeline>) -> String {
    let line = |timeline: &Timeline| {
        let periods = Coverage::of(timeline).periods();
        let Some((first, last)) = periods.first().zip(periods.last()) else {
            return format!("\n  {}  no base", timeline.id);
        };
        format!(
            "\n  {}  revisions {} to {}, {} to {}",
            timeline.id,
            first.first,
            last.last,
            format_time(first.first_time_ms),
            format_time(timeline.complete_ms())
        )
    };
    timelines.map(line).collect()
}
