//! Resolves a request for a revision or a time, and explains why one cannot be restored.

use anyhow::{Result, anyhow, bail, ensure};

use super::Reader;
use crate::archive::catalog::Catalog;
use crate::archive::names::SegmentName;
use crate::archive::segment::revision_of;
use crate::archive::{format_time, now_ms};

/// A stamp that is this far ahead of the local clock was written by a leader whose clock was wrong.
const MAX_CLOCK_SKEW_MS: i64 = 60_000;
/// An upper bound for the writes that clients saw but that were never archived.
const UNARCHIVED_REVISIONS: i64 = 1_000_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The newest revision in the archive.
    Latest,
    Revision(i64),
    /// Milliseconds since the Unix epoch.
    Time(i64),
}

/// How far a restore of `revision` must advance the revision, so that none is reused that a client has seen.
pub fn revision_bump(catalogs: &[Catalog], revision: i64) -> i64 {
    let newest = catalogs.iter().map(Catalog::newest_revision).max();
    newest.unwrap_or(revision) - revision + UNARCHIVED_REVISIONS
}

/// Returns the only cluster, or the only one that covers the target. `flag` is the option that selects one.
pub fn select_cluster<'a>(catalogs: &'a [Catalog], target: Target, flag: &str) -> Result<&'a Catalog> {
    let covers = |catalog: &&Catalog| match target {
        _ if catalogs.len() == 1 => true,
        // Each cluster has its own revisions and its own end.
        Target::Latest | Target::Revision(_) => true,
        Target::Time(time_ms) => {
            let periods = catalog.periods();
            periods
                .iter()
                .any(|period| (period.first_time_ms..=period.last_time_ms).contains(&time_ms))
        }
    };
    if let [only] = catalogs.iter().filter(covers).collect::<Vec<_>>()[..] {
        return Ok(only);
    }
    let describe = |catalog: &Catalog| match &catalog.periods()[..] {
        [] => format!("\n  {}  no base", catalog.cluster),
        periods @ [first, ..] => {
            let last = periods.last().unwrap_or(first);
            format!(
                "\n  {}  revisions {} to {}, {} to {}",
                catalog.cluster,
                first.first,
                last.last,
                format_time(first.first_time_ms),
                format_time(last.last_time_ms)
            )
        }
    };
    let clusters: String = catalogs.iter().map(describe).collect();
    bail!("the archive holds several clusters; select one with {flag}:{clusters}")
}

impl Reader<'_> {
    /// Returns the target's revision, if the archive covers it.
    pub(super) fn resolve(&self, target: Target) -> Result<i64> {
        let revision = match target {
            Target::Latest => self.newest_revision(),
            Target::Revision(revision) => revision,
            Target::Time(time_ms) => self.revision_at(time_ms)?,
        };
        if self.catalog.covers(revision) {
            Ok(revision)
        } else {
            let subject = match target {
                Target::Time(time_ms) => format!("the state at {}", format_time(time_ms)),
                _ => format!("revision {revision}"),
            };
            Err(self
                .explain(revision)
                .context(format!("cannot restore {subject}")))
        }
    }

    /// The newest revision of any segment or finished base.
    pub(super) fn newest_revision(&self) -> i64 {
        let bases = self.catalog.bases.iter().map(|base| base.revision);
        bases
            .chain(self.catalog.segments.keys().map(|segment| segment.last))
            .max()
            .unwrap_or(0)
    }

    /// Finds a revision whose time is not later than `time_ms`, and whose successor's time is later. The
    /// caller checks the first condition again, because the revision may be in a base.
    fn revision_at(&self, time_ms: i64) -> Result<i64> {
        let mut segments: Vec<SegmentName> = self.catalog.segments.keys().copied().collect();
        segments.retain(|segment| segment.has_revisions());
        segments.sort_by_key(|segment| segment.last);
        let later = &segments[segments.partition_point(|segment| segment.time_ms <= time_ms)..];
        let Some(name) = later.first() else {
            return Ok(self.newest_revision());
        };
        for segment in self.segments("finding the revision", vec![*name]) {
            for batch in self.batches(segment?) {
                for change in batch?.response.changes {
                    if let Some(stamp) = change.stamp.as_ref().filter(|stamp| stamp.time_ms > time_ms) {
                        let revision = revision_of(&change).main;
                        ensure!(
                            stamp.time_ms <= now_ms() + MAX_CLOCK_SKEW_MS,
                            "revision {revision} has the time {}, so a clock was wrong: use --rev",
                            format_time(stamp.time_ms)
                        );
                        return Ok(revision - 1);
                    }
                }
            }
        }
        bail!(
            "the revisions around that time were written before feature level 4 and have no times: use --rev"
        )
    }

    /// Returns the reason why no period covers a revision.
    pub(super) fn explain(&self, revision: i64) -> anyhow::Error {
        let catalog = self.catalog;
        let periods = catalog.periods();
        let before = periods.iter().rfind(|period| period.last < revision);
        let start = before.map_or(0, |period| period.last);
        let unfinished = catalog.unfinished_bases();
        if let Some(base) = unfinished
            .iter()
            .rfind(|base| (start + 1..=revision).contains(&base.revision))
        {
            let manifest = base.manifest().path(catalog.cluster);
            return anyhow!("{manifest} is missing: that base is damaged, or its upload has not finished");
        }
        let Some(before) = before else {
            return match periods.first() {
                Some(first) => anyhow!(
                    "the archive starts at revision {} ({})",
                    first.first,
                    format_time(first.first_time_ms)
                ),
                None => anyhow!(
                    "{} has no base: let `pontoon archive run` take one",
                    catalog.cluster.bases()
                ),
            };
        };
        let end = format!("revision {} ({})", before.last, format_time(before.last_time_ms));
        if revision > self.newest_revision() {
            return anyhow!("the archive ends at {end}");
        }
        let mut cause =
            "the changes were compacted before they were archived, or their files are lost".to_string();
        let next = catalog
            .segments
            .keys()
            .find(|segment| segment.first > before.last + 1);
        for segment in self.segments("inspecting a gap", next.into_iter().copied().collect()) {
            match segment.map(|segment| self.missing_predecessor(&segment)) {
                Ok(Some(missing)) => cause = format!("{} is missing", self.path(missing)),
                Ok(None) => {}
                Err(error) => return error,
            }
        }
        match periods.iter().find(|period| period.first > revision) {
            Some(after) => anyhow!(
                "the archive has a gap between {end} and revision {}: {cause}",
                after.first
            ),
            None => anyhow!("the archive has a gap after {end}: {cause}"),
        }
    }
}
