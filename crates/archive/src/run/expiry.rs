//! Deletes the files that `--keep` no longer needs, in every timeline of the archiver's store.
//!
//! Deleting is the only irreversible step, so it needs evidence:
//!
//! * The archiver's clock and the member's agree, and the earlier one counts.
//! * At least two bases remain, and both have just been read completely.
//!
//! [`plan`] decides without I/O.

use anyhow::{Result, ensure};
use futures::{StreamExt, TryStreamExt};

use super::ids::{id_path, list_ids};
use super::{Archiver, millis};
use crate::Archive;
use crate::base::read_through;
use crate::coverage::{Coverage, Span};
use crate::location::Location;
use crate::names::{BaseName, TimelineId};
use crate::timeline::Timeline;

const MAX_CLOCK_DIFFERENCE_MS: u64 = 300_000;
const CONCURRENT_DELETES: usize = 8;

/// What expires in one timeline.
#[derive(Debug, PartialEq, Eq)]
struct Expired {
    timeline: TimelineId,
    /// The oldest base that remains, or `None` if the whole timeline expires.
    kept: Option<BaseName>,
    /// The bases that must be intact.
    replacements: [(TimelineId, BaseName); 2],
}

/// Returns the number of deleted files. `member_ms` is the time of a member, if it reports one.
pub async fn run(
    archiver: &Archiver,
    location: &Location,
    current: TimelineId,
    member_ms: Option<i64>,
) -> Result<usize> {
    let Some(member_ms) = member_ms else {
        return Ok(0);
    };
    let local_ms = archiver.cluster.now_ms();
    ensure!(
        local_ms.abs_diff(member_ms) <= MAX_CLOCK_DIFFERENCE_MS,
        "the archiver's clock differs from the cluster's by {} s, so nothing expires: correct the clock",
        local_ms.abs_diff(member_ms) / 1000
    );
    let archive = &archiver.archive;
    let mut deleted = 0;
    for expired in plan(
        location,
        current,
        local_ms.min(member_ms),
        millis(archiver.settings.keep),
    ) {
        let timeline = location
            .get(expired.timeline)
            .expect("the plan names listed timelines");
        let phases = paths(timeline, expired.kept);
        let files: usize = phases.iter().map(Vec::len).sum();
        if files == 0 {
            continue;
        }
        for (id, base) in expired.replacements {
            let parts = location
                .get(id)
                .map_or(0, |timeline| timeline.parts(base).count());
            archive.read(&base.manifest().path(id)).await?;
            read_through(archive, id, base, parts as u32).await?;
        }
        for paths in phases {
            delete(archive, paths).await?;
        }
        let cluster = timeline.id.cluster;
        if expired.kept.is_none() {
            if cluster != current.cluster && timeline.id.number == 1 {
                let ids = list_ids(archive, cluster).await?.into_iter();
                delete(archive, ids.map(|id| id_path(cluster, id)).collect()).await?;
            }
            archive.remove_if_empty(&timeline.id.to_string()).await?;
        }
        let before_revision = expired.kept.map(|base| base.revision);
        tracing::info!(timeline = %timeline.id, files, before_revision, "deleted expired files");
        deleted += files;
    }
    Ok(deleted)
}

fn plan(location: &Location, current: TimelineId, now_ms: i64, keep_ms: i64) -> Vec<Expired> {
    let Some(current) = location.get(current) else {
        return Vec::new();
    };
    let limit_ms = now_ms.saturating_sub(keep_ms);
    let newest_two = Coverage::of(current)
        .spans
        .last_chunk()
        .map(|spans: &[Span; 2]| spans.map(|span| (current.id, span.base)));
    // The rival may be the real store, with a `--keep` of its own that also covers the common ancestors.
    let has_rival = location
        .rivals(current)
        .any(|rival| rival.family == current.family);
    let expired = |timeline: &Timeline| {
        let is_ancestral = !has_rival && timeline.sequence <= current.sequence;
        if (timeline.id != current.id && !is_ancestral) || timeline.key_mismatch.is_some() {
            return None;
        }
        if let Some(replacements) = newest_two
            && timeline.id != current.id
            && location.superseded_ms(timeline) <= limit_ms
        {
            return Some(Expired {
                timeline: timeline.id,
                kept: None,
                replacements,
            });
        }
        let spans = Coverage::of(timeline).spans;
        let (newest, older) = spans.split_last()?;
        let kept = older.iter().rfind(|span| stored_ms(timeline, span) <= limit_ms)?;
        Some(Expired {
            timeline: timeline.id,
            kept: Some(kept.base),
            replacements: [kept.base, newest.base].map(|base| (timeline.id, base)),
        })
    };
    location.family(current.family).filter_map(expired).collect()
}

/// The files before a base, or all files, in the order in which they must be deleted. Manifests go first, so
/// that an interruption never leaves a base that only looks complete.
fn paths(timeline: &Timeline, kept: Option<BaseName>) -> [Vec<String>; 3] {
    let id = timeline.id;
    let files = timeline
        .base_files
        .keys()
        .filter(|file| kept.is_none_or(|kept| file.base < kept));
    let manifests = files.clone().filter(|file| file.part.is_none());
    let parts = files.filter(|file| file.part.is_some()).map(|file| file.path(id));
    // The segment that has the base's revision stays: an archiver may have to compare it with the cluster.
    let segments = timeline
        .segments
        .keys()
        .filter(|it| kept.is_none_or(|kept| it.last < kept.revision));
    let marks = timeline.sessions.iter().map(|session| id.mark(*session));
    [
        manifests.map(|file| file.path(id)).collect(),
        parts.chain(segments.map(|segment| segment.path(id))).collect(),
        marks.chain([id.origin()]).filter(|_| kept.is_none()).collect(),
    ]
}

/// The marks that a stored mark of `session` has replaced, and the unfinished bases from before `until_ms`.
/// Their manifests are included, in case one arrives late.
pub fn abandoned_files(timeline: &Timeline, session: u64, until_ms: i64) -> Vec<String> {
    let mut unfinished = timeline.unfinished_bases();
    unfinished.retain(|base| base.time_ms < until_ms);
    let parts = timeline
        .base_files
        .keys()
        .copied()
        .filter(|file| unfinished.contains(&file.base));
    let files = parts.chain(unfinished.iter().map(|base| base.manifest()));
    let is_replaced = |earlier: &&u64| **earlier < session && timeline.sessions.contains(&session);
    let marks = timeline
        .sessions
        .iter()
        .filter(is_replaced)
        .map(|session| timeline.id.mark(*session));
    files.map(|file| file.path(timeline.id)).chain(marks).collect()
}

pub async fn delete(archive: &Archive, paths: Vec<String>) -> Result<()> {
    let deletes = futures::stream::iter(paths).map(|path| async move { archive.delete(&path).await });
    deletes.buffer_unordered(CONCURRENT_DELETES).try_collect().await
}

/// The time from which a base counts for retention. The stamps guard against a clock that was behind.
fn stored_ms(timeline: &Timeline, span: &Span) -> i64 {
    let finished = timeline
        .bases
        .get(&span.base)
        .map_or(0, |manifest| manifest.stored_ms);
    let stamped = span.anchor.map_or(0, |anchor| anchor.time_ms);
    span.base.time_ms.max(finished).max(stamped)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coverage::tests::Builder;
    use crate::records::Origin;

    /// A timeline with a base at each of these revisions, which are also their times.
    fn timeline(number: u32, revisions: &[i64]) -> Timeline {
        let mut builder = Builder::new(number);
        let mut previous = None;
        for revision in revisions {
            let segment = builder.segment(previous, *revision);
            builder.base(*revision, *revision, segment);
            previous = Some(segment);
        }
        builder.0.origin = Some(Origin {
            family: 1,
            sequence: number.into(),
            start_ms: revisions[0],
            ..Origin::default()
        });
        builder.0
    }

    /// The number of each timeline in which files expire, and the revision of its oldest remaining base.
    fn kept(location: &Location, limit_ms: i64) -> Vec<(u32, Option<i64>)> {
        let current = location.timelines.last().unwrap().id;
        let plan = plan(location, current, 1000, 1000 - limit_ms).into_iter();
        plan.map(|it| (it.timeline.number, it.kept.map(|base| base.revision)))
            .collect()
    }

    #[test]
    fn the_kept_period_and_two_intact_bases_remain() {
        let mut location = Location::of(vec![timeline(1, &[10, 20, 30])]);
        assert_eq!(kept(&location, 9), []);
        assert_eq!(kept(&location, 19), [(1, Some(10))]);
        assert_eq!(kept(&location, 999), [(1, Some(20))]);
        let only = &mut location.timelines[0];
        let newest = *only.bases.keys().next_back().unwrap();
        only.damaged.insert(newest.part(0).path(only.id));
        assert_eq!(kept(&location, 999), [(1, Some(10))]);
    }

    #[test]
    fn earlier_timeline_expires_once_its_successor_is_old_and_has_two_bases() {
        let parent = timeline(1, &[10, 20, 30]);
        let location = Location::of(vec![parent.clone(), timeline(2, &[50])]);
        assert_eq!(kept(&location, 999), [(1, Some(20))]);
        let location = Location::of(vec![parent, timeline(2, &[50, 60])]);
        assert_eq!(kept(&location, 49), [(1, Some(20))]);
        assert_eq!(kept(&location, 50), [(1, None), (2, Some(50))]);
    }
}
