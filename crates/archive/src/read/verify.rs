//! Reads and [replays](super::replay) every file of a timeline, and reports all problems instead of stopping
//! at the first.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use anyhow::{Result, ensure};

use super::replay::{Comparison, Replay};
use super::{Reader, TimelineReader};
use crate::KeyMismatch;
use crate::coverage::Span;
use crate::damage::Damage;
use crate::fingerprint::{Digest, revision_of};
use crate::location::Location;
use crate::names::{BaseName, SegmentName};
use crate::segment::StoredSegment;
use crate::timeline::Timeline;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A file could not be read, so nothing is known about it.
    Unreadable,
    Missing,
    Damaged,
    /// Intact files contradict each other, or the cluster.
    Inconsistent,
    /// Revisions cannot be restored.
    Gap,
    /// The archive contradicts the checkpoint.
    Altered,
}

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Kind::Unreadable => "unreadable",
            Kind::Missing => "missing",
            Kind::Damaged => "damaged",
            Kind::Inconsistent => "inconsistent",
            Kind::Gap => "gap",
            Kind::Altered => "altered",
        }
    }
}

#[derive(Debug, Clone)]
pub struct Problem {
    pub kind: Kind,
    pub text: String,
    /// The last revision that it affects.
    pub revision: i64,
}

/// The result for one timeline.
pub struct Verified<'a> {
    pub timeline: &'a Timeline,
    pub problems: Vec<Problem>,
    /// The checksums of the files that were read.
    pub(super) bases: BTreeMap<BaseName, Vec<Digest>>,
    pub(super) segments: BTreeMap<SegmentName, Digest>,
    /// The bases that a replay from an earlier one has led to.
    pub(super) confirmed: BTreeSet<BaseName>,
}

impl Reader<'_> {
    /// Fails only if the key is wrong.
    pub fn verify<'t>(self, timeline: &'t Timeline) -> Result<Verified<'t>> {
        // The archiver's findings are checked again.
        let unmarked = Timeline {
            damaged: BTreeSet::new(),
            ..timeline.clone()
        };
        let reader = self.of(&unmarked)?;
        let spans = &reader.coverage.spans;
        let mut pass = Pass {
            reader: &reader,
            replay: Replay::new(spans),
            bases: spans.iter().copied().collect(),
            verified: Verified {
                timeline,
                problems: Vec::new(),
                bases: BTreeMap::new(),
                segments: BTreeMap::new(),
                confirmed: BTreeSet::new(),
            },
        };
        pass.run()?;
        Ok(pass.verified)
    }
}

struct Pass<'a, 'r> {
    reader: &'r TimelineReader<'r>,
    replay: Replay,
    /// The usable bases that the replay has not reached.
    bases: VecDeque<Span>,
    verified: Verified<'a>,
}

impl Pass<'_, '_> {
    fn run(&mut self) -> Result<()> {
        let reader = self.reader;
        let timeline = reader.timeline;
        for damage in &timeline.damaged_records {
            self.report(Kind::Damaged, i64::MAX, damage.to_string());
        }
        let is_unusable = |base: &&BaseName| !reader.coverage.spans.iter().any(|span| span.base == **base);
        for base in timeline.bases.keys().filter(is_unusable) {
            let copied = reader.copy_base(*base, &mut std::io::sink());
            let checksums = self.check(base.revision, copied)?;
            self.verified
                .bases
                .extend(checksums.map(|checksums| (*base, checksums)));
        }
        let names: Vec<SegmentName> = timeline.segments.keys().copied().collect();
        for (segment, name) in reader.segments("reading changes", names.clone()).zip(names) {
            if let Some(segment) = self.check(name.last, segment)? {
                self.add_bases(name.first - 1)?;
                let added = self.add_segment(&segment);
                if self.check(name.last, added)?.is_none() {
                    self.replay.abandon_segment();
                }
            }
        }
        self.add_bases(i64::MAX)?;
        self.report_gaps();
        Ok(())
    }

    fn report(&mut self, kind: Kind, revision: i64, text: String) {
        self.verified.problems.push(Problem { kind, text, revision });
    }

    /// Reports an error as a problem, unless it shows that the key is wrong for the whole timeline.
    fn check<T>(&mut self, revision: i64, result: Result<T>) -> Result<Option<T>> {
        let error = match result {
            Ok(value) => return Ok(Some(value)),
            Err(error) => error,
        };
        let kind = match error.downcast_ref() {
            Some(Damage::Missing(_)) => Kind::Missing,
            Some(Damage::Corrupt(..)) => Kind::Damaged,
            None if error.is::<KeyMismatch>() => return Err(error),
            None => Kind::Unreadable,
        };
        self.report(kind, revision, format!("{error:#}"));
        Ok(None)
    }

    fn add_segment(&mut self, segment: &StoredSegment) -> Result<()> {
        let name = segment.name;
        let timeline = self.reader.timeline;
        let path = name.path(timeline.id);
        let mut agrees = true;
        let mut last = name.first;
        self.replay.begin_segment(name.first);
        for batch in segment.batches() {
            let response = batch?.response;
            for change in &response.changes {
                let revision = revision_of(change).main;
                let is_in_order = (std::mem::replace(&mut last, revision)..=name.last).contains(&revision);
                ensure!(
                    is_in_order,
                    Damage::corrupt(&path, "its revisions do not match its name")
                );
                self.replay.advance_to(revision - 1);
                self.add_bases(revision - 1)?;
                self.replay.add_change(change);
            }
            agrees &= response.auth.is_none_or(|state| self.replay.add_users(&state));
        }
        if !(self.replay.end_segment(name.last) && agrees) {
            self.report(
                Kind::Inconsistent,
                name.last,
                format!("{path} contradicts another file that has the same revisions"),
            );
        }
        // Earlier segments have expired, or are about to.
        let oldest = timeline.bases.keys().next().map_or(0, |base| base.revision);
        if let Some(lost) = segment
            .previous
            .filter(|it| it.last > oldest && !timeline.segments.contains_key(it))
        {
            self.report(
                Kind::Missing,
                lost.last,
                Damage::Missing(lost.path(timeline.id)).to_string(),
            );
        }
        self.verified.segments.insert(name, segment.checksum);
        Ok(())
    }

    /// Adds the bases up to a revision.
    fn add_bases(&mut self, until: i64) -> Result<()> {
        while let Some(span) = self
            .bases
            .front()
            .copied()
            .filter(|span| span.base.revision <= until)
        {
            self.bases.pop_front();
            let (reader, base) = (self.reader, span.base);
            let is_format_1 = reader.timeline.bases[&base].anchor.is_empty();
            // A base of format 1 can be ahead of the segments.
            let newest_users = reader
                .coverage
                .tip
                .filter(|_| !is_format_1)
                .map_or(u64::MAX, |tip| tip.auth);
            let added = reader.open_base(base).and_then(|(backup, checksums)| {
                let comparison = self.replay.add_base(span, &backup, newest_users);
                Ok((
                    comparison.map_err(|error| reader.damaged(base, error))?,
                    checksums,
                ))
            });
            let Some((comparison, checksums)) = self.check(base.revision, added)? else {
                continue;
            };
            self.verified.bases.insert(base, checksums);
            match comparison {
                Comparison::Impossible => {}
                Comparison::Equal => drop(self.verified.confirmed.insert(base)),
                Comparison::Differs(what) => {
                    let path = base.manifest().path(reader.timeline.id);
                    let text = format!("{path} has other {what} than the segments that lead to it");
                    self.report(Kind::Inconsistent, base.revision, text);
                }
            }
        }
        Ok(())
    }

    fn report_gaps(&mut self) {
        let reader = self.reader;
        let coverage = &reader.coverage;
        let mut gaps = reader.reader.location.gaps(coverage);
        if coverage.spans.is_empty() {
            gaps.push((coverage.newest_revision(), coverage.newest_revision()));
        }
        if let Some(tip) = coverage
            .tip
            .filter(|tip| !reader.timeline.segments.contains_key(tip) && coverage.newest_span().is_none())
        {
            self.report(
                Kind::Missing,
                tip.last,
                Damage::Missing(tip.path(reader.timeline.id)).to_string(),
            );
        }
        for (first, last) in gaps {
            let text = format!("{:#}", reader.explain(first));
            // One lost file is one problem.
            self.verified
                .problems
                .retain(|problem| !text.contains(&problem.text));
            self.report(Kind::Gap, last, text);
        }
    }
}

impl Verified<'_> {
    /// Drops the problems with files that have expired during the verification. `now` is a later listing.
    pub fn ignore_expired(&mut self, now: &Location) {
        let oldest_base = |timeline: &Timeline| timeline.bases.keys().next().copied();
        let oldest = now.get(self.timeline.id).and_then(oldest_base);
        if oldest != oldest_base(self.timeline)
            && now.family(self.timeline.family).any(|it| !it.bases.is_empty())
        {
            let kept_from = oldest.map_or(i64::MAX, |base| base.revision);
            let is_expired = |problem: &Problem| {
                matches!(problem.kind, Kind::Missing | Kind::Gap) && problem.revision <= kept_from
            };
            self.problems.retain(|problem| !is_expired(problem));
        }
    }
}
