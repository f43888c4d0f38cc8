//! Reads the archive's files in the background, so that damage is found before a restore needs them.
//!
//! Two cursors share the work. One cycles through the files that restore the newest revision, and the other
//! through the rest of the family. Each reads a few files per check, which bounds the cost of a bucket.

use std::collections::BTreeMap;

use anyhow::Result;

use super::session::Session;
use crate::KeyMismatch;
use crate::coverage::Coverage;
use crate::damage::Damage;
use crate::location::Location;
use crate::names::SegmentName;
use crate::segment::Segment;
use crate::timeline::Timeline;

/// The budget of each cursor per check. A larger file is paid off during the next checks.
const FILES_PER_CHECK: usize = 16;
const BYTES_PER_CHECK: i64 = 512 << 10;

#[derive(Default)]
pub struct Scrubber {
    newest: Cursor,
    others: Cursor,
}

#[derive(Default)]
struct Cursor {
    /// The last path that was read.
    path: String,
    /// The number of bytes that may still be read.
    allowance: i64,
}

#[derive(Clone, Copy)]
struct File<'a> {
    timeline: &'a Timeline,
    segment: Option<SegmentName>,
    bytes: u64,
}

impl Scrubber {
    pub async fn run(&mut self, session: &Session, location: &Location) -> Result<()> {
        let Some(current) = location.get(session.timeline) else {
            return Ok(());
        };
        let mut others = BTreeMap::new();
        for timeline in location
            .family(current.family)
            .filter(|it| it.key_mismatch.is_none())
        {
            let file = |segment, bytes: &u64| File {
                timeline,
                segment,
                bytes: *bytes,
            };
            let parts = timeline.bases.keys().flat_map(|base| timeline.parts(*base));
            let parts = parts.filter_map(|part| {
                Some((
                    part.path(timeline.id),
                    file(None, timeline.base_files.get(&part)?),
                ))
            });
            let segments = timeline.segments.iter();
            others.extend(
                parts.chain(segments.map(|(name, bytes)| (name.path(timeline.id), file(Some(*name), bytes)))),
            );
        }
        let is_manifest = |path: &String| {
            let mut timelines = location.timelines.iter();
            timelines.any(|it| it.bases.keys().any(|base| base.manifest().path(it.id) == *path))
        };
        session.update(|progress| {
            progress
                .damaged
                .retain(|path| others.contains_key(path) || is_manifest(path))
        });
        let coverage = Coverage::of(current);
        let mut newest = BTreeMap::new();
        if let Some(span) = coverage.newest_span() {
            let parts = current.parts(span.base).map(|part| part.path(current.id));
            let segments = coverage.segments_of(span).map(|segment| segment.path(current.id));
            newest.extend(
                parts
                    .chain(segments)
                    .filter_map(|path| others.remove_entry(&path)),
            );
        }
        self.newest.advance(session, &newest).await?;
        self.others.advance(session, &others).await
    }
}

impl Cursor {
    async fn advance(&mut self, session: &Session, files: &BTreeMap<String, File<'_>>) -> Result<()> {
        self.allowance = BYTES_PER_CHECK.min(self.allowance + BYTES_PER_CHECK);
        let start = self.path.clone();
        let later = files.iter().skip_while(|(path, _)| **path <= start);
        let wrapped = files.iter().take_while(|(path, _)| **path <= start);
        let next: Vec<(&String, &File<'_>)> = later.chain(wrapped).take(FILES_PER_CHECK).collect();
        for (path, file) in next {
            if self.allowance <= 0 {
                break;
            }
            self.path.clone_from(path);
            self.allowance -= file.bytes as i64;
            match read(session, path, *file).await {
                Ok(()) => session.update(|progress| progress.damaged.retain(|damaged| damaged != path)),
                // The next listing shows that.
                Err(error) if matches!(error.downcast_ref(), Some(Damage::Missing(_))) => {}
                Err(error) if error.is::<Damage>() || error.is::<KeyMismatch>() => {
                    record(session, path, &error)
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

async fn read(session: &Session, path: &str, file: File<'_>) -> Result<()> {
    let contents = session.archiver.archive.read(path).await?;
    if let Some(name) = file.segment {
        file.timeline
            .check_predecessor(&Segment::decode(file.timeline.id, name, contents)?)?;
    }
    Ok(())
}

pub fn record_if_damaged(session: &Session, error: &anyhow::Error) {
    if let Some(Damage::Corrupt(path, _)) = error.downcast_ref() {
        record(session, path, error);
    }
}

/// Records a damaged file, which the next mark then publishes.
fn record(session: &Session, path: &str, error: &anyhow::Error) {
    session.update(|progress| {
        if progress.damaged.insert(path.to_string()) {
            tracing::warn!(error = format!("{error:#}"), "found a damaged file");
        }
    });
}
