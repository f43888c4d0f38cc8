//! Finds the changes of a range of keys. There is no index by key, so files are read from the newest to the
//! oldest, until enough changes are found.

use std::collections::BTreeMap;

use anyhow::Result;
use bytes::Bytes;
use pontoon_proto::pb::pontoon::client::Change;
use pontoon_store::mvcc::{KeyRange, Revision};

use super::{Reader, TimelineReader};
use crate::fingerprint::revision_of;
use crate::names::SegmentName;
use crate::timeline::Timeline;

pub struct Query<'a> {
    pub range: KeyRange,
    pub limit: usize,
    /// If set, selects only changes from the first revision on whose stamp is not earlier.
    pub min_time_ms: Option<i64>,
    /// Other changes do not count towards the limit.
    pub is_selected: &'a (dyn Fn(&Change) -> bool + Sync),
}

/// The newest matching changes so far.
struct Found<'a> {
    query: &'a Query<'a>,
    changes: BTreeMap<Revision, Change>,
    /// The last revision of the current timeline that belongs to the history.
    until: i64,
    /// A revision from which on all changes are recent enough, even if the clock went backwards.
    recent_from: i64,
}

impl Found<'_> {
    fn add(&mut self, mut change: Change) {
        let time_ms = change.stamp.as_ref().map(|stamp| stamp.time_ms);
        let revision = revision_of(&change).main;
        if time_ms >= self.query.min_time_ms {
            self.recent_from = self.recent_from.min(revision);
        }
        if (self.query.is_selected)(&change)
            && let Some(kv) = &mut change.kv
            && self.query.range.contains(&kv.key)
            && (self.recent_from..=self.until).contains(&revision)
        {
            // A slice would keep its whole batch in memory.
            kv.key = Bytes::copy_from_slice(&kv.key);
            kv.value = Bytes::copy_from_slice(&kv.value);
            self.changes.insert(revision_of(&change), change);
            if self.changes.len() > self.query.limit {
                self.changes.pop_first();
            }
        }
    }

    /// Whether a file that ends at this revision and time can contribute.
    fn needs(&self, revision: i64, time_ms: i64) -> bool {
        let oldest = self
            .changes
            .keys()
            .next()
            .filter(|_| self.changes.len() >= self.query.limit);
        oldest.is_none_or(|oldest| oldest.main <= revision)
            && (revision >= self.recent_from || Some(time_ms) >= self.query.min_time_ms)
    }
}

impl<'a> Reader<'a> {
    /// Returns the newest changes of a timeline and its ancestors that match, newest first.
    pub fn history(self, head: &'a Timeline, query: &Query<'_>) -> Result<Vec<Change>> {
        let mut found = Found {
            query,
            changes: BTreeMap::new(),
            until: i64::MAX,
            recent_from: i64::MAX,
        };
        for ancestor in self.location.lineage(head) {
            found.until = ancestor.until;
            self.of(ancestor.timeline)?.search(&mut found)?;
        }
        Ok(found.changes.into_values().rev().collect())
    }

    /// Returns the last revision before the first gap after `revision`, and all changes in between, newest first.
    pub fn changes_after(
        self,
        timeline: &'a Timeline,
        range: KeyRange,
        revision: i64,
    ) -> Result<(i64, Vec<Change>)> {
        let reader = self.of(timeline)?;
        let periods = reader.coverage.periods();
        let period = periods.iter().find(|it| (it.first..=it.last).contains(&revision));
        // No time is recent enough, so the revisions alone decide.
        let query = Query {
            range,
            limit: usize::MAX,
            min_time_ms: Some(i64::MAX),
            is_selected: &|_| true,
        };
        let mut found = Found {
            query: &query,
            changes: BTreeMap::new(),
            until: period.map_or(revision, |period| period.last),
            recent_from: revision + 1,
        };
        reader.search(&mut found)?;
        Ok((found.until, found.changes.into_values().rev().collect()))
    }
}

impl TimelineReader<'_> {
    fn search(&self, found: &mut Found<'_>) -> Result<()> {
        let mut names: Vec<SegmentName> = self.coverage.history();
        names.retain(|name| name.has_revisions() && name.first <= found.until);
        let first_recent = names
            .iter()
            .find(|name| Some(name.time_ms) >= found.query.min_time_ms);
        found.recent_from = found
            .recent_from
            .min(first_recent.map_or(i64::MAX, |name| name.last));
        names.retain(|name| found.needs(name.last, name.time_ms));
        names.reverse();
        let mut segments = self.segments("searching changes", names.clone());
        for name in names {
            let Some(segment) = found
                .needs(name.last, name.time_ms)
                .then(|| segments.next())
                .flatten()
            else {
                break;
            };
            segment?.for_each_change(|change| found.add(change))?;
        }
        // The first base of a period has versions that are in no segment.
        for period in self.coverage.periods().iter().rev() {
            let mut bases = self
                .coverage
                .spans
                .iter()
                .filter(|span| span.first == period.first);
            let base = bases.next().map(|span| span.base);
            if let Some(base) = base.filter(|base| found.needs(base.revision, base.time_ms)) {
                for version in self.open_base(base)?.0.versions()? {
                    found.add(
                        version
                            .map_err(|error| self.damaged(base, error))?
                            .into_change()?,
                    );
                }
            }
        }
        Ok(())
    }
}
