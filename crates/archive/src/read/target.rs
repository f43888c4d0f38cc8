//! Resolves a request to a timeline and a revision, and explains why one cannot be restored.

use anyhow::{Context, Result, anyhow, bail, ensure};
use pontoon_proto::pb::pontoon::client::Change;

use super::{Reader, TimelineReader};
use crate::coverage::{Coverage, Span};
use crate::damage::Damage;
use crate::fingerprint::revision_of;
use crate::format_time;
use crate::location::describe;
use crate::names::SegmentName;
use crate::records::Cause;
use crate::timeline::Timeline;

/// A stamp that is this far ahead of the local clock was written by a leader whose clock was wrong.
const MAX_CLOCK_SKEW_MS: i64 = 60_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The newest revision in the archive.
    Latest,
    Revision(i64),
    /// Milliseconds since the Unix epoch.
    Time(i64),
}

impl Target {
    pub(super) fn describe(self) -> String {
        match self {
            Target::Latest => "the newest revision".to_string(),
            Target::Revision(revision) => format!("revision {revision}"),
            Target::Time(time_ms) => format!("the state at {}", format_time(time_ms)),
        }
    }
}

impl<'a> Reader<'a> {
    /// The timeline that has the target. Unless `is_pinned`, that can be any timeline in the family of
    /// `head`.
    pub(super) fn timeline_for(
        self,
        head: &'a Timeline,
        is_pinned: bool,
        target: Target,
    ) -> Result<&'a Timeline> {
        let mut candidates: Vec<&Timeline> = if is_pinned {
            self.location
                .lineage(head)
                .map(|ancestor| ancestor.timeline)
                .collect()
        } else {
            self.location.family(head.family).rev().collect()
        };
        match target {
            Target::Latest => Ok(head),
            Target::Time(time_ms) => {
                let was_running = |it: &&&Timeline| (it.start_ms()..=it.complete_ms()).contains(&time_ms);
                // The first base of a timeline also has revisions from before its start.
                let started_later = candidates.iter().rfind(|it| it.start_ms() > time_ms);
                Ok(candidates
                    .iter()
                    .find(was_running)
                    .or(started_later)
                    .unwrap_or(&head))
            }
            Target::Revision(revision) => {
                let covers = |it: &Timeline| Coverage::of(it).span_for(revision).is_some();
                let mut lineage = self.location.lineage(head).filter(|it| revision <= it.until);
                if let Some(ancestor) = lineage.find(|it| covers(it.timeline)) {
                    return Ok(ancestor.timeline);
                }
                let first = |it: &Timeline| it.origin.as_ref().map_or(0, |origin| origin.first_revision);
                let mut lineage = self.location.lineage(head).filter(|it| revision <= it.until);
                if let Some(owner) = lineage.find(|it| first(it.timeline) <= revision) {
                    return Ok(owner.timeline);
                }
                // A restore skipped this number, so it can only mean a revision that the restore discarded.
                candidates.retain(|it| covers(it));
                ensure!(
                    candidates.len() <= 1,
                    "several timelines have that revision; select one with --cluster:{}",
                    describe(candidates.into_iter())
                );
                Ok(candidates.first().unwrap_or(&head))
            }
        }
    }

    /// Whether a fork between `head` and its ancestor could not be checked.
    pub(super) fn is_unproven_ancestor(self, head: &Timeline, ancestor: &Timeline) -> bool {
        let lineage = self.location.lineage(head).map(|it| it.timeline);
        let mut later = lineage
            .take_while(|it| it.id != ancestor.id)
            .filter_map(|it| it.origin.as_ref());
        later.any(|origin| origin.cause() == Cause::Unchecked)
    }
}

impl TimelineReader<'_> {
    /// Returns the target's revision, and the span that restores it.
    pub(super) fn resolve(&self, target: Target, now_ms: i64) -> Result<(i64, Span)> {
        let revision = match target {
            Target::Latest => self.coverage.newest_revision(),
            Target::Revision(revision) => revision,
            Target::Time(time_ms) => self.revision_at(time_ms, now_ms)?,
        };
        let span = self.coverage.span_for(revision);
        Ok((revision, span.ok_or_else(|| self.explain(revision))?))
    }

    /// Finds the last revision before the first one with a later time. The caller must check that revision's
    /// own time with [`check_time`](Self::check_time).
    fn revision_at(&self, time_ms: i64, now_ms: i64) -> Result<i64> {
        let mut segments = self.coverage.history();
        segments.retain(|segment| segment.has_revisions());
        let (earlier, later) =
            segments.split_at(segments.iter().take_while(|it| it.time_ms <= time_ms).count());
        let revision = match later.first() {
            Some(_) => self.first_later_revision(later, time_ms, now_ms)? - 1,
            None => {
                let complete_ms = self.timeline.complete_ms();
                ensure!(
                    time_ms <= complete_ms,
                    "the archive is complete only up to {}: use that or an earlier time, or omit the time to \
                     restore the newest revision",
                    format_time(complete_ms)
                );
                self.coverage.newest_revision()
            }
        };
        // The error for a gap names the time of the last revision before it.
        if let Some(last) = earlier.last().filter(|segment| segment.time_ms == time_ms)
            && self.coverage.span_for(revision).is_none()
        {
            return Ok(last.last);
        }
        let is_in_segment = later.first().is_some_and(|segment| segment.first <= revision);
        if is_in_segment || earlier.last().is_some_and(|segment| segment.last == revision) {
            return Ok(revision);
        }
        // No segment has that revision, so it may be later too.
        let mut spans = self.coverage.spans.iter();
        let Some(span) = spans.find(|span| (span.first..=span.base.revision).contains(&revision)) else {
            return Ok(revision);
        };
        let (backup, _) = self.open_base(span.base)?;
        let mut first_later = None;
        for version in backup.versions()? {
            let change = version?.into_change()?;
            if (span.first + 1..=revision).contains(&revision_of(&change).main) {
                observe_stamp(&mut first_later, &change, time_ms)?;
            }
        }
        Ok(first_later.map_or(revision, |(later, _)| later - 1))
    }

    /// `segments` starts with the first one that has a later time.
    fn first_later_revision(&self, segments: &[SegmentName], time_ms: i64, now_ms: i64) -> Result<i64> {
        // The names show where the clock went backwards, but not how far.
        let set_backs = segments
            .array_windows()
            .filter(|[a, b]| b.time_ms < a.time_ms)
            .flatten();
        let mut names: Vec<SegmentName> = segments[..1].iter().chain(set_backs).copied().collect();
        names.dedup();
        let mut first_later = None;
        for segment in self.segments("finding the revision", names) {
            let segment = segment?;
            for batch in segment.batches() {
                for change in batch?.response.changes {
                    observe_stamp(&mut first_later, &change, time_ms)?;
                }
            }
            ensure!(
                first_later.is_some(),
                "that time precedes the archive, or its revisions have no times: use a later time, or --rev"
            );
        }
        let (revision, stamped_ms) = first_later.context("no segment has a later time")?;
        ensure!(
            stamped_ms <= now_ms + MAX_CLOCK_SKEW_MS,
            "revision {revision} has the time {}, so a clock was wrong: use --rev",
            format_time(stamped_ms)
        );
        Ok(revision)
    }

    /// Checks that a revision, whose stamp has `stamped_ms`, was already current at the requested time.
    pub(super) fn check_time(&self, requested: i64, revision: i64, stamped_ms: Option<i64>) -> Result<()> {
        ensure!(
            revision > 1,
            "that time precedes the archive's first write: use --rev 1 to restore the empty store"
        );
        let origin = self.timeline.origin.as_ref();
        let bases = self
            .timeline
            .bases
            .keys()
            .filter(|base| base.revision == revision);
        let started = origin.filter(|origin| origin.start_revision == revision);
        let seen = bases
            .map(|base| base.time_ms)
            .chain(started.map(|origin| origin.start_ms));
        let mut since = stamped_ms.or(seen.min());
        // Before this timeline started, its parent may have been past the branch.
        if let Some(origin) = origin.filter(|origin| origin.branch_revision == revision) {
            since = since.max(Some(origin.start_ms));
        }
        let since = since.with_context(|| format!("revision {revision} has no time: use --rev"))?;
        ensure!(
            since <= requested,
            "that time precedes the archive or is in a gap; the next restorable revision is {revision} ({})",
            format_time(since)
        );
        Ok(())
    }

    /// Returns the reason why a revision is not restorable.
    pub(super) fn explain(&self, revision: i64) -> anyhow::Error {
        let id = self.timeline.id;
        let periods = self.coverage.periods();
        let before = periods.iter().rfind(|period| period.last < revision);
        let lost = self.lost_file(before.map_or(0, |period| period.last), revision);
        let Some(before) = before else {
            let parent = self.reader.location.parent(self.timeline);
            let parent_end = parent.and_then(|parent| Coverage::of(parent).periods().pop());
            return match (lost, periods.first(), parent_end) {
                (Some(lost), ..) => lost,
                (None, Some(first), Some(end)) if end.last < revision => anyhow!(
                    "the archive has a gap between revision {} ({}) and revision {}: the changes were compacted \
                     before they were archived",
                    end.last,
                    format_time(end.last_time_ms),
                    first.first
                ),
                (None, Some(first), _) => anyhow!("timeline {id} starts at revision {}", first.first),
                (None, None, _) => anyhow!(
                    "timeline {id} has no base: let `pontoon archive run` take one, or select an earlier \
                     timeline that `pontoon archive status` lists"
                ),
            };
        };
        let end = format!("revision {} ({})", before.last, format_time(before.last_time_ms));
        if revision > self.coverage.newest_revision() {
            return anyhow!("the archive ends at {end}");
        }
        let cause = lost.unwrap_or(anyhow!(
            "the changes were compacted before they were archived, or their files are lost"
        ));
        match periods.iter().find(|period| period.first > revision) {
            Some(after) => cause.context(format!(
                "the archive has a gap between {end} and revision {}",
                after.first
            )),
            None => cause.context(format!("the archive has a gap after {end}")),
        }
    }

    /// Names a file whose loss makes `revision` unreachable from the restorable revision `after`.
    fn lost_file(&self, after: i64, revision: i64) -> Option<anyhow::Error> {
        let timeline = self.timeline;
        let missing = |path: String| Some(Damage::Missing(path).into());
        let mut files = timeline.base_files.keys().rev();
        let base =
            files.find(|file| (after + 1..=revision.max(1)).contains(&file.base.revision) || after == 0);
        if let Some(base) = base
            .map(|file| file.base)
            .filter(|base| !self.coverage.spans.iter().any(|span| span.base == *base))
        {
            let manifest = base.manifest().path(timeline.id);
            if let Some(damage) = timeline
                .damaged_records
                .iter()
                .find(|damage| damage.path() == manifest)
            {
                return Some(damage.clone().into());
            }
            let mut files = [base.manifest()].into_iter().chain(timeline.parts(base));
            if let Some(file) = files.find(|file| !timeline.base_files.contains_key(file)) {
                return missing(file.path(timeline.id));
            }
        }
        if after == 0 {
            return None;
        }
        let mut later = self
            .coverage
            .history()
            .into_iter()
            .filter(|segment| segment.first > after);
        let orphan = later.find(|segment| self.coverage.previous(*segment).is_none());
        let named = orphan.and_then(|orphan| self.segment("inspecting a gap", orphan).ok()?.previous);
        let lost = named
            .or(self.coverage.tip)
            .filter(|lost| !timeline.segments.contains_key(lost))?;
        missing(lost.path(timeline.id))
    }
}

/// Records the first revision that is later than `time_ms`, and fails if one after it is not.
fn observe_stamp(first_later: &mut Option<(i64, i64)>, change: &Change, time_ms: i64) -> Result<()> {
    let revision = revision_of(change).main;
    match change.stamp.as_ref().map(|stamp| stamp.time_ms) {
        Some(stamped_ms) if stamped_ms > time_ms => drop(first_later.get_or_insert((revision, stamped_ms))),
        Some(_) if first_later.is_some() => {
            bail!(
                "the leader's clock went backwards at revision {revision}, so that time occurred twice: use --rev"
            )
        }
        _ => {}
    }
    Ok(())
}
