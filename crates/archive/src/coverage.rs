//! The one definition of what is restorable. `status`, the metrics, expiry and `extract` all use it.
//!
//! A revision is restorable if an intact base contains it, or if a chain of intact segments leads to it from
//! such a base. Two archivers can extend the same segment, and after a rollback their branches may even
//! differ. The branch that the mark names is the timeline's history, and the others are never used.
//!
//! Nothing here performs I/O. A file counts as intact if it is listed and no read has found damage in it.

use std::collections::{BTreeMap, BTreeSet};

use super::names::{BaseName, SegmentName};
use super::records::Mark;
use super::timeline::Timeline;

/// Identifies a segment as the predecessor of another: its last revision and its random part.
type Link = (i64, u32);

pub struct Coverage<'a> {
    pub timeline: &'a Timeline,
    /// The predecessor that each segment names.
    links: BTreeMap<SegmentName, Link>,
    by_link: BTreeMap<Link, SegmentName>,
    /// The successor of each segment in the timeline's history.
    next: BTreeMap<Link, SegmentName>,
    /// The segments of other branches.
    diverged: BTreeSet<SegmentName>,
    /// The newest segment of the history. Its file may be lost.
    pub tip: Option<SegmentName>,
    /// One for each usable base, oldest first.
    pub spans: Vec<Span>,
}

/// The revisions that can be restored from one base.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    pub base: BaseName,
    pub first: i64,
    pub last: i64,
    /// The segment that reaches the base's revision, and whether the base has all of it.
    pub(super) anchor: Option<SegmentName>,
    includes_anchor: bool,
    /// The last segment that can be reached.
    pub(super) end: Option<SegmentName>,
}

/// Consecutive revisions that can all be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Period {
    pub first: i64,
    pub last: i64,
    /// The earliest time that is known to be restorable, and the latest time in it.
    pub first_time_ms: i64,
    pub last_time_ms: i64,
    /// Whether its first base has earlier revisions whose times its manifest lacks.
    pub starts_earlier: bool,
}

fn link_to(segment: SegmentName) -> Link {
    (segment.last, segment.random)
}

impl<'a> Coverage<'a> {
    pub fn of(timeline: &'a Timeline) -> Coverage<'a> {
        let mut segments: Vec<SegmentName> = timeline.segments.keys().copied().collect();
        segments.sort_by_key(|segment| segment.position());
        let mut coverage = Coverage {
            timeline,
            links: segments
                .iter()
                .map(|name| (*name, predecessor(*name, &segments)))
                .collect(),
            by_link: segments.iter().map(|name| (link_to(*name), *name)).collect(),
            next: BTreeMap::new(),
            diverged: BTreeSet::new(),
            tip: None,
            spans: Vec::new(),
        };
        let marked = timeline.mark.as_ref().and_then(Mark::tip);
        if let Some(marked) = marked {
            coverage.diverged = coverage.find_diverged(marked);
        }
        segments.retain(|segment| !coverage.diverged.contains(segment));
        coverage.tip = segments
            .last()
            .copied()
            .into_iter()
            .chain(marked)
            .max_by_key(|tip| tip.position());
        // Of several successors, the one that leads furthest is used.
        let mut reach: BTreeMap<Link, (i64, u64)> = BTreeMap::new();
        for segment in segments.into_iter().rev() {
            let furthest = reach
                .get(&link_to(segment))
                .copied()
                .unwrap_or(segment.position());
            let link = coverage.links[&segment];
            if reach.get(&link).is_none_or(|other| furthest > *other) {
                reach.insert(link, furthest);
                coverage.next.insert(link, segment);
            }
        }
        coverage.spans = timeline
            .bases
            .keys()
            .filter_map(|base| coverage.span(*base))
            .collect();
        coverage
    }

    fn find_diverged(&self, marked: SegmentName) -> BTreeSet<SegmentName> {
        let anchors = self
            .timeline
            .bases
            .values()
            .filter_map(|base| SegmentName::parse(&base.anchor));
        let mut segments: Vec<SegmentName> = self.links.keys().copied().chain(anchors).collect();
        segments.sort_by_key(|segment| segment.position());
        let chain: BTreeSet<SegmentName> = self.ancestry(marked).collect();
        let taken: BTreeSet<Link> = chain
            .iter()
            .filter_map(|segment| self.link_of(*segment))
            .collect();
        let start = chain.first().map_or(0, |oldest| oldest.first);
        let mut diverged = BTreeSet::new();
        for segment in segments.iter().filter(|segment| !chain.contains(segment)) {
            let overlaps = segment.last >= start && segment.first <= marked.last;
            let follows_diverged = self.previous(*segment).is_some_and(|it| diverged.contains(&it));
            if overlaps || follows_diverged || self.link_of(*segment).is_some_and(|it| taken.contains(&it)) {
                diverged.insert(*segment);
            }
        }
        diverged
    }

    fn link_of(&self, segment: SegmentName) -> Option<Link> {
        let named = segment.previous.map(|random| (segment.first - 1, random));
        named.or(self.links.get(&segment).copied())
    }

    /// The predecessor of a segment, if it is listed.
    pub(super) fn previous(&self, segment: SegmentName) -> Option<SegmentName> {
        let previous = self.by_link.get(&self.link_of(segment)?).copied();
        previous.filter(|previous| previous.position() < segment.position())
    }

    /// A segment and its listed predecessors, newest first.
    pub(super) fn ancestry(&self, segment: SegmentName) -> impl Iterator<Item = SegmentName> {
        std::iter::successors(Some(segment), |segment| self.previous(*segment))
    }

    pub(super) fn is_intact(&self, segment: SegmentName) -> bool {
        let timeline = self.timeline;
        let is_damaged =
            !timeline.damaged.is_empty() && timeline.damaged.contains(&segment.path(timeline.id));
        timeline.segments.contains_key(&segment) && !is_damaged
    }

    /// The intact segments of the timeline's history, oldest first. There may be holes between them.
    pub(super) fn history(&self) -> Vec<SegmentName> {
        let mut segments: Vec<SegmentName> = self.timeline.segments.keys().copied().collect();
        segments.retain(|segment| self.is_intact(*segment) && !self.diverged.contains(segment));
        segments.sort_by_key(|segment| segment.position());
        segments
    }

    /// Returns `None` if the base is unusable.
    fn span(&self, base: BaseName) -> Option<Span> {
        let timeline = self.timeline;
        let manifest = &timeline.bases[&base];
        let mut files = timeline.parts(base).chain([base.manifest()]);
        if files.any(|file| {
            !timeline.base_files.contains_key(&file) || timeline.damaged.contains(&file.path(timeline.id))
        }) {
            return None;
        }
        let (anchor, includes_anchor) = match SegmentName::parse(&manifest.anchor) {
            Some(anchor) => (Some(anchor), manifest.includes_anchor),
            None => {
                let anchor = self.anchor_by_revision(base.revision);
                (anchor, anchor.is_none_or(|anchor| anchor.last == base.revision))
            }
        };
        if anchor.is_some_and(|anchor| self.diverged.contains(&anchor)) {
            return None;
        }
        let mut span = Span {
            base,
            first: Some(manifest.first_revision)
                .filter(|first| *first > 0)
                .unwrap_or(base.revision),
            last: base.revision,
            anchor,
            includes_anchor,
            end: anchor.filter(|_| includes_anchor),
        };
        span.end = self.segments_of(span).last().or(span.end);
        span.last = span.end.map_or(base.revision, |end| end.last);
        // The last users and roles of the newest revision are lost.
        if self
            .tip
            .is_some_and(|tip| tip.last == span.last && span.end != Some(tip))
        {
            span.last -= 1;
        }
        (span.first <= span.last).then_some(span)
    }

    /// A manifest of format 1 names no anchor.
    fn anchor_by_revision(&self, revision: i64) -> Option<SegmentName> {
        let reaching = self
            .timeline
            .segments
            .keys()
            .copied()
            .take_while(|it| it.first <= revision + 1);
        let reaching = reaching.filter(|it| it.last >= revision && !self.diverged.contains(it));
        let is_continued = |it: &SegmentName| self.next.get(&self.links[it]) == Some(it);
        reaching.min_by_key(|it| (!is_continued(it), it.position()))
    }

    /// A segment and its listed successors, oldest first.
    pub(super) fn descendants(&self, segment: SegmentName) -> impl Iterator<Item = SegmentName> {
        std::iter::successors(Some(segment), |segment| {
            let next = self.next.get(&link_to(*segment)).copied();
            next.filter(|next| next.position() > segment.position())
        })
    }

    /// The intact segments that follow a base without a break, oldest first.
    pub(super) fn segments_of(&self, span: Span) -> impl Iterator<Item = SegmentName> {
        let chain = span
            .anchor
            .into_iter()
            .flat_map(|anchor| self.descendants(anchor));
        chain
            .skip(usize::from(span.includes_anchor))
            .take_while(|segment| self.is_intact(*segment))
    }

    /// The newest revision of the history, even if it cannot be restored.
    pub fn newest_revision(&self) -> i64 {
        let bases = self.spans.iter().map(|span| span.base.revision);
        bases.chain(self.tip.map(|tip| tip.last)).max().unwrap_or(0)
    }

    /// The span that restores a revision with the least work.
    pub fn span_for(&self, revision: i64) -> Option<Span> {
        let mut spans = self
            .spans
            .iter()
            .filter(|span| (span.first..=span.last).contains(&revision));
        // A base after the revision may have later users and roles.
        let preceding = spans.clone().rfind(|span| span.base.revision <= revision);
        preceding.or_else(|| spans.next()).copied()
    }

    /// The span that restores the newest revision.
    pub fn newest_span(&self) -> Option<Span> {
        self.span_for(self.newest_revision())
    }

    /// The restorable periods, oldest first.
    pub fn periods(&self) -> Vec<Period> {
        let mut spans = self.spans.clone();
        spans.sort_by_key(|span| span.first);
        let mut periods: Vec<Period> = Vec::new();
        for span in spans {
            let last_time_ms = span.end.map_or(span.base.time_ms, |end| end.time_ms);
            let recorded_ms = Some(self.timeline.bases[&span.base].first_time_ms).filter(|ms| *ms > 0);
            match periods.last_mut().filter(|period| span.first <= period.last + 1) {
                Some(period) if span.last > period.last => {
                    period.last = span.last;
                    period.last_time_ms = last_time_ms;
                }
                Some(_) => {}
                None => periods.push(Period {
                    first: span.first,
                    last: span.last,
                    first_time_ms: recorded_ms.unwrap_or(span.base.time_ms).min(last_time_ms),
                    starts_earlier: recorded_ms.is_none() && span.first < span.base.revision,
                    last_time_ms,
                }),
            }
        }
        periods
    }

    /// The first and last revision of each range after the oldest base that cannot be restored.
    pub fn gaps(&self) -> Vec<(i64, i64)> {
        let periods = self.periods();
        let ends = periods.iter().skip(1).map(|next| next.first - 1);
        let gaps = periods.iter().zip(ends.chain([self.newest_revision()]));
        let gaps = gaps.map(|(period, end)| (period.last + 1, end));
        gaps.filter(|(first, last)| first <= last).collect()
    }
}

/// The link in a segment's name. For format 1, it is that of the newest segment that can precede it.
fn predecessor(segment: SegmentName, by_position: &[SegmentName]) -> Link {
    let revision = segment.first - 1;
    let inferred = || {
        let precedes = |it: &SegmentName| {
            it.position() <= (revision, segment.auth) && it.position() < segment.position()
        };
        let before = by_position[..by_position.partition_point(precedes)].last();
        before.filter(|it| it.last == revision).map_or(0, |it| it.random)
    };
    (revision, segment.previous.unwrap_or_else(inferred))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::names::{ClusterId, TimelineId};
    use crate::records::Manifest;

    /// Builds a timeline whose times equal its revisions.
    pub struct Builder(pub Timeline);

    impl Builder {
        pub fn new(number: u32) -> Builder {
            Builder(Timeline::empty(TimelineId {
                cluster: ClusterId(1),
                number,
            }))
        }

        /// Adds and marks a segment that ends at `last`.
        pub fn segment(&mut self, previous: Option<SegmentName>, last: i64) -> SegmentName {
            let name = SegmentName {
                first: previous.map_or(last, |previous| previous.last + 1),
                last,
                time_ms: last,
                auth: previous.map_or(2, |previous| previous.auth + u64::from(previous.last == last)),
                random: self.0.segments.len() as u32 + 1,
                previous: Some(previous.map_or(0, |previous| previous.random)),
            };
            self.0.segments.insert(name, 1);
            self.0.mark.get_or_insert_default().tip = name.to_string();
            name
        }

        pub fn base(&mut self, first_revision: i64, revision: i64, anchor: SegmentName) -> BaseName {
            let name = BaseName {
                revision,
                time_ms: revision,
                random: 0,
            };
            let manifest = Manifest {
                parts: 1,
                first_revision,
                anchor: anchor.to_string(),
                includes_anchor: anchor.last == revision,
                stored_ms: revision,
                first_time_ms: 0,
            };
            self.0.bases.insert(name, manifest);
            self.0
                .base_files
                .extend([(name.manifest(), 1), (name.part(0), 1)]);
            name
        }

        fn periods(&self) -> Vec<(i64, i64)> {
            let periods = Coverage::of(&self.0).periods();
            periods.iter().map(|period| (period.first, period.last)).collect()
        }
    }

    #[test]
    fn periods_end_at_lost_or_damaged_files() {
        let mut timeline = Builder::new(1);
        let mut chain = vec![timeline.segment(None, 10)];
        for last in [20, 20, 50, 80, 90] {
            chain.push(timeline.segment(chain.last().copied(), last));
        }
        timeline.base(4, 10, chain[0]);
        let newer = timeline.base(80, 85, chain[5]);
        assert_eq!(timeline.periods(), [(4, 90)]);
        timeline.0.segments.remove(&chain[4]);
        assert_eq!(timeline.periods(), [(4, 50), (80, 90)]);
        assert_eq!(Coverage::of(&timeline.0).gaps(), [(51, 79)]);
        // This one holds only users and roles.
        timeline.0.segments.remove(&chain[2]);
        timeline.0.damaged.insert(newer.part(0).path(timeline.0.id));
        assert_eq!(timeline.periods(), [(4, 20)]);
        assert_eq!(Coverage::of(&timeline.0).gaps(), [(21, 90)]);
    }

    #[test]
    fn lost_newest_segment_is_noticed() {
        let mut timeline = Builder::new(1);
        let first = timeline.segment(None, 10);
        timeline.base(1, 10, first);
        let users = timeline.segment(Some(first), 10);
        timeline.0.segments.remove(&users);
        assert_eq!(Coverage::of(&timeline.0).newest_span(), None);
    }

    #[test]
    fn only_the_marked_branch_is_used() {
        let mut timeline = Builder::new(1);
        let first = timeline.segment(None, 10);
        timeline.base(10, 10, first);
        let stale = timeline.segment(Some(first), 30);
        timeline.base(10, 25, stale);
        timeline.segment(Some(stale), 40);
        let current = timeline.segment(Some(first), 20);
        assert_eq!(timeline.periods(), [(10, 20)]);
        assert_eq!(Coverage::of(&timeline.0).history(), [first, current]);
    }
}
