//! Tamper evidence: a summary of the archive that an auditor stores elsewhere.
//!
//! A *period* is a base and the chain of segments up to the next base. Files expire a whole period at a time,
//! so the checkpoint has one hash per period, over the checksums of its files. A period must match its hash
//! for as long as it must be kept. Only the checkpoint and the auditor's clock determine how long that is.
//!
//! The mark selects the files of a new period, and could be forged. So a period stays in the checkpoint until
//! it expires, or until newer periods cover all of its files.
//!
//! Files that were added since are checked by the replay: they must agree with the files that are covered.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::verify::{Kind, Problem, Verified};
use crate::coverage::Coverage;
use crate::fingerprint::{new_hash, to_digest};
use crate::format_time;
use crate::location::Location;
use crate::names::{BaseFile, BaseName, SegmentName, TimelineId};
use crate::timeline::Timeline;

const FORMAT: u32 = 1;
/// The default of `--keep`, for an archive that has no mark.
const DEFAULT_KEEP_MS: i64 = 14 * 86_400_000;
/// The archiver's clock may be this far ahead of the auditor's, up to a hundredth of `--keep`.
const MAX_CLOCK_DIFFERENCE_MS: i64 = 300_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    format: u32,
    /// The longest `--keep` that the archive has had. The value in the archive itself could be forged.
    keep_ms: Option<i64>,
    timelines: Vec<CoveredTimeline>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct CoveredTimeline {
    name: String,
    /// The hash of its origin.
    origin: String,
    last_revision: i64,
    periods: Vec<Period>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Period {
    /// The name of the manifest.
    base: String,
    /// The name of the last segment, and the length of the chain that ends with it.
    last_segment: Option<String>,
    segments: usize,
    /// The period may expire `keep_ms` after this time.
    superseded_ms: i64,
    sha256: String,
}

impl Checkpoint {
    /// Returns `None` if the file does not exist.
    pub fn read(path: &Path) -> Result<Option<Checkpoint>> {
        let name = path.display();
        let text = match std::fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("--checkpoint: cannot read {name}"))?,
        };
        let checkpoint: Checkpoint = serde_json::from_slice(&text).with_context(|| {
            format!("--checkpoint: {name} is not a checkpoint; give a new file name to start one")
        })?;
        anyhow::ensure!(
            checkpoint.format == FORMAT,
            "--checkpoint: {name} needs a newer version of Pontoon"
        );
        Ok(Some(checkpoint))
    }

    pub fn write(&self, path: &Path) -> Result<()> {
        let temporary = path.with_file_name(format!(".pontoon-{:016x}.part", rand::random::<u64>()));
        let write = || -> io::Result<()> {
            let mut file = File::create_new(&temporary)?;
            serde_json::to_writer_pretty(&file, self)?;
            writeln!(file)?;
            // Otherwise a crash could replace the checkpoint with an empty file. Losing the rename only keeps
            // the previous checkpoint.
            file.sync_all()?;
            std::fs::rename(&temporary, path)
        };
        let written = write().inspect_err(|_| drop(std::fs::remove_file(&temporary)));
        written.with_context(|| format!("--checkpoint: cannot write {}", path.display()))
    }

    /// Summarizes an archive that was listed at `listed_ms`. It keeps what `previous` has about timelines
    /// that are not in `verified`, if they still exist.
    pub fn of(
        location: &Location,
        verified: &[Verified<'_>],
        listed_ms: i64,
        previous: Option<&Checkpoint>,
    ) -> Checkpoint {
        let is_unverified = |covered: &&CoveredTimeline| {
            let id = TimelineId::parse(&covered.name);
            id.is_some_and(|id| location.get(id).is_some() && verified.iter().all(|it| it.timeline.id != id))
        };
        let carried = previous
            .iter()
            .flat_map(|previous| &previous.timelines)
            .filter(is_unverified)
            .cloned();
        let covered = verified.iter().map(|verified| {
            let mut covered = covered_timeline(location, verified, listed_ms);
            if let Some(earlier) = previous.and_then(|previous| previous.get(verified.timeline.id)) {
                covered.keep_covering(earlier, verified);
            }
            covered
        });
        let keep_ms = verified
            .iter()
            .rev()
            .find_map(|it| Some(it.timeline.mark.as_ref()?.keep_ms));
        Checkpoint {
            format: FORMAT,
            keep_ms: keep_ms.max(previous.and_then(|previous| previous.keep_ms)),
            timelines: carried
                .chain(covered)
                .filter(|it| !it.periods.is_empty())
                .collect(),
        }
    }

    /// Whether the checkpoint covers a timeline.
    pub fn has(&self, timeline: TimelineId) -> bool {
        self.get(timeline).is_some()
    }

    fn get(&self, timeline: TimelineId) -> Option<&CoveredTimeline> {
        self.timelines
            .iter()
            .find(|covered| covered.name == timeline.to_string())
    }

    /// Returns the ways in which the archive contradicts the checkpoint. Timelines that exist in `location`
    /// but not in `verified` are skipped.
    pub fn check(&self, location: &Location, verified: &[Verified<'_>], now_ms: i64) -> Vec<Problem> {
        let keep_ms = self.keep_ms.unwrap_or(DEFAULT_KEEP_MS);
        let mut problems = Vec::new();
        let mut report = |text: String| {
            problems.push(Problem {
                kind: Kind::Altered,
                text,
                revision: i64::MAX,
            });
        };
        for covered in &self.timelines {
            let name = &covered.name;
            let id = TimelineId::parse(name);
            let found = verified.iter().find(|it| Some(it.timeline.id) == id);
            if found.is_none() && id.and_then(|id| location.get(id)).is_some() {
                continue;
            }
            let coverage = found.map(|found| Coverage::of(found.timeline));
            // Expiry removes the oldest periods first, and only if two later bases replace them.
            let mut may_be_expired = verified.iter().map(|it| it.bases.len()).sum::<usize>() >= 2;
            for period in &covered.periods {
                let base = BaseFile::parse(&period.base).map(|file| file.base);
                let path = format!("{name}/base/{}", period.base);
                let kept_until = period.superseded_ms.saturating_add(keep_ms);
                let is_due = kept_until <= now_ms + MAX_CLOCK_DIFFERENCE_MS.min(keep_ms / 100);
                let present = base
                    .zip(found)
                    .filter(|(base, found)| found.bases.contains_key(base));
                match present.zip(coverage.as_ref()) {
                    Some(((base, found), coverage)) if period.matches(found, coverage, base) => {
                        may_be_expired = false
                    }
                    // An expiry may be in progress.
                    _ if may_be_expired
                        && is_due
                        && base.is_some_and(|base| !is_listed(location, id, base)) => {}
                    Some(_) => report(format!(
                        "{path} or a segment after it has been altered or removed since the checkpoint"
                    )),
                    None => report(format!(
                        "{path} has been damaged or removed since the checkpoint, but must be kept until {} and \
                         until it is replaced",
                        format_time(kept_until)
                    )),
                }
            }
            let Some(found) = found.filter(|_| !may_be_expired) else {
                continue;
            };
            if hash_origin(found.timeline) != covered.origin {
                report(format!(
                    "the origin of {name} has been altered since the checkpoint"
                ));
            }
            if coverage
                .as_ref()
                .is_some_and(|it| it.newest_revision() < covered.last_revision)
            {
                let revision = covered.last_revision;
                report(format!(
                    "{name} ends before revision {revision}, which the checkpoint covers"
                ));
            }
            let is_new = |base: &&BaseName| {
                covered
                    .periods
                    .iter()
                    .all(|it| it.base != base.manifest().to_string())
            };
            let usable = coverage
                .iter()
                .flat_map(|coverage| &coverage.spans)
                .map(|span| &span.base);
            for base in usable.filter(is_new) {
                if base.revision <= covered.last_revision && !found.confirmed.contains(base) {
                    let path = base.manifest().path(found.timeline.id);
                    report(format!(
                        "{path} was added for a revision that the checkpoint covers, and no earlier base leads to it"
                    ));
                }
            }
        }
        problems
    }
}

fn is_listed(location: &Location, timeline: Option<TimelineId>, base: BaseName) -> bool {
    let timeline = timeline.and_then(|id| location.get(id));
    timeline.is_some_and(|timeline| timeline.base_files.contains_key(&base.manifest()))
}

impl CoveredTimeline {
    /// Adds the unexpired periods of `earlier` that have a file which this one does not cover.
    fn keep_covering(&mut self, earlier: &CoveredTimeline, verified: &Verified<'_>) {
        let coverage = Coverage::of(verified.timeline);
        let segments = BTreeSet::from_iter(self.periods.iter().flat_map(|period| period.chain(&coverage)));
        for period in &earlier.periods {
            let exists =
                BaseFile::parse(&period.base).is_some_and(|it| verified.bases.contains_key(&it.base));
            let is_covered = self.periods.iter().any(|it| it.base == period.base)
                && period.chain(&coverage).iter().all(|it| segments.contains(it));
            if exists && !is_covered {
                self.periods.push(period.clone());
            }
        }
        self.periods.sort_by_key(|period| BaseFile::parse(&period.base));
    }
}

impl Period {
    /// Its segments that are listed, oldest first.
    fn chain(&self, coverage: &Coverage<'_>) -> Vec<SegmentName> {
        let last = self.last_segment.as_deref().and_then(SegmentName::parse);
        let chain = last.iter().flat_map(|last| coverage.ancestry(*last));
        let mut chain: Vec<SegmentName> = chain.take(self.segments).collect();
        chain.reverse();
        chain
    }

    fn matches(&self, verified: &Verified<'_>, coverage: &Coverage<'_>, base: BaseName) -> bool {
        hash_files(verified, base, &self.chain(coverage)).is_some_and(|hash| hash == self.sha256)
    }
}

fn covered_timeline(location: &Location, verified: &Verified<'_>, listed_ms: i64) -> CoveredTimeline {
    let timeline = verified.timeline;
    let coverage = Coverage::of(timeline);
    let written = |it: &Timeline| it.mark.as_ref().map(|mark| mark.written_ms);
    let is_later =
        |other: &Timeline| other.sequence > timeline.sequence || written(other) > written(timeline);
    let is_superseded = location.family(timeline.family).any(is_later);
    let end_ms = if is_superseded {
        location.superseded_ms(timeline)
    } else {
        listed_ms
    };
    let spans = &coverage.spans;
    let periods = spans.iter().enumerate().filter_map(|(at, span)| {
        let next = spans.get(at + 1);
        let is_own = |segment: &SegmentName| next.is_none_or(|next| segment.last < next.base.revision);
        let included = span.anchor.filter(|anchor| coverage.is_intact(*anchor));
        let mut chain: Vec<SegmentName> = included
            .into_iter()
            .chain(coverage.segments_of(*span))
            .take_while(is_own)
            .collect();
        chain.dedup();
        // A later base can have an earlier time, if a clock was wrong.
        let later = timeline.bases.iter().filter(|(base, _)| **base > span.base);
        let replaced_ms = later
            .map(|(base, manifest)| base.time_ms.max(manifest.stored_ms))
            .min();
        Some(Period {
            base: span.base.manifest().to_string(),
            last_segment: chain.last().map(SegmentName::to_string),
            segments: chain.len(),
            superseded_ms: replaced_ms.unwrap_or(i64::MAX).min(end_ms).min(listed_ms),
            sha256: hash_files(verified, span.base, &chain)?,
        })
    });
    CoveredTimeline {
        name: timeline.id.to_string(),
        origin: hash_origin(timeline),
        last_revision: coverage.newest_revision(),
        periods: periods.collect(),
    }
}

/// Returns `None` if a file was not read.
fn hash_files(verified: &Verified<'_>, base: BaseName, segments: &[SegmentName]) -> Option<String> {
    let mut hash = new_hash();
    verified
        .bases
        .get(&base)?
        .iter()
        .for_each(|checksum| hash.update(checksum));
    for segment in segments {
        hash.update(verified.segments.get(segment)?);
    }
    Some(hexadecimal(&to_digest(hash)))
}

fn hash_origin(timeline: &Timeline) -> String {
    let mut hash = new_hash();
    hash.update(&prost::Message::encode_to_vec(
        &timeline.origin.clone().unwrap_or_default(),
    ));
    hexadecimal(&to_digest(hash))
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
