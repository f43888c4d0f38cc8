//! Finds the changes of a range of keys. There is no index by key, so files are read from the newest to the
//! oldest, until enough changes are found.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use pontoon_proto::pb::pontoon::client::Change;

use super::Reader;
use crate::archive::names::SegmentName;
use crate::archive::segment::revision_of;
use crate::mvcc::{KeyRange, Revision};

pub struct Query {
    pub range: KeyRange,
    pub limit: usize,
    /// If set, selects only changes whose stamp is not earlier.
    pub min_time_ms: Option<i64>,
}

/// The newest matching changes so far.
struct Found<'a> {
    query: &'a Query,
    changes: BTreeMap<Revision, Change>,
}

impl Found<'_> {
    fn add(&mut self, mut change: Change) {
        let time_ms = change.stamp.as_ref().map(|stamp| stamp.time_ms);
        if let Some(kv) = &mut change.kv
            && self.query.range.contains(&kv.key)
            && time_ms >= self.query.min_time_ms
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
        oldest.is_none_or(|oldest| oldest.main <= revision) && Some(time_ms) >= self.query.min_time_ms
    }
}

impl Reader<'_> {
    /// Returns the newest changes that match, newest first.
    pub fn history(&self, query: &Query) -> Result<Vec<Change>> {
        let mut found = Found {
            query,
            changes: BTreeMap::new(),
        };
        let periods = self.catalog.periods();
        let oldest = periods.first().map_or(0, |period| period.first);
        let mut names: Vec<SegmentName> = self.catalog.segments.keys().copied().collect();
        names.retain(|name| name.has_revisions() && found.needs(name.last, name.time_ms));
        names.sort_by_key(|name| std::cmp::Reverse(name.last));
        let mut segments = self.segments("searching changes", names.clone());
        for name in names {
            if !found.needs(name.last, name.time_ms) {
                break;
            }
            let Some(segment) = segments.next().transpose()? else {
                break;
            };
            let missing = self.missing_predecessor(&segment);
            self.for_each_batch(segment, |batch| {
                batch
                    .response
                    .changes
                    .into_iter()
                    .for_each(|change| found.add(change));
                Ok(())
            })?;
            if let Some(missing) =
                missing.filter(|name| name.last > oldest && found.needs(name.last, name.time_ms))
            {
                bail!("{} is missing", self.path(missing));
            }
        }
        // The first base of a period has versions that are in no segment.
        for period in periods.iter().rev() {
            let base = self
                .catalog
                .bases
                .iter()
                .find(|base| base.revision == period.first);
            if let Some(base) = base.filter(|base| found.needs(base.revision, base.time_ms)) {
                let damaged = || format!("{} is damaged", base.manifest().path(self.catalog.cluster));
                for version in self.open_base(*base, &std::env::temp_dir())?.versions()? {
                    found.add(version.with_context(damaged)?.into_change()?);
                }
            }
        }
        Ok(found.changes.into_values().rev().collect())
    }
}
