//! The files of one cluster, and the revisions that they cover. Everything here follows from the names alone.

use std::collections::BTreeMap;

use anyhow::Result;

use super::Archive;
use super::names::{BaseFile, BaseName, ClusterId, SegmentName};

pub struct Catalog {
    pub cluster: ClusterId,
    /// The bases that have a manifest, oldest first.
    pub bases: Vec<BaseName>,
    /// All manifests and parts, with their sizes in bytes.
    pub base_files: BTreeMap<BaseFile, u64>,
    /// The segments, with their sizes in bytes.
    pub segments: BTreeMap<SegmentName, u64>,
}

/// Consecutive revisions that can all be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Period {
    pub first: i64,
    pub last: i64,
    pub first_time_ms: i64,
    pub last_time_ms: i64,
}

impl Catalog {
    pub(super) async fn list(archive: &Archive, cluster: ClusterId) -> Result<Catalog> {
        let base_file = |name: &str, bytes: u64| Some((BaseFile::parse(name)?, bytes));
        let segment = |name: &str, bytes: u64| Some((SegmentName::parse(name)?, bytes));
        let base_files = archive.list(&cluster.bases(), "", base_file).await?;
        let segments = archive.list(&cluster.changes(), "", segment).await?;
        let manifests = base_files.iter().filter(|(file, _)| file.part.is_none());
        Ok(Catalog {
            cluster,
            bases: manifests.map(|(file, _)| file.base).collect(),
            base_files: base_files.into_iter().collect(),
            segments: segments.into_iter().collect(),
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.base_files.is_empty() && self.segments.is_empty()
    }

    pub fn bytes(&self) -> u64 {
        self.base_files.values().chain(self.segments.values()).sum()
    }

    /// The newest revision in any file, even if it cannot be restored.
    pub fn newest_revision(&self) -> i64 {
        let bases = self.base_files.keys().map(|file| file.base.revision);
        bases
            .chain(self.segments.keys().map(|segment| segment.last))
            .max()
            .unwrap_or(0)
    }

    pub(super) fn newest_time_ms(&self) -> Option<i64> {
        let segment = self.segments.keys().next_back().map(|segment| segment.time_ms);
        segment.max(self.bases.last().map(|base| base.time_ms))
    }

    /// The restorable periods, oldest first.
    pub fn periods(&self) -> Vec<Period> {
        let mut periods: Vec<Period> = Vec::new();
        let mut segments = self.segments.keys().peekable();
        for base in &self.bases {
            let mut period = periods
                .pop_if(|period| base.revision <= period.last)
                .unwrap_or(Period {
                    first: base.revision,
                    last: base.revision,
                    first_time_ms: base.time_ms,
                    last_time_ms: base.time_ms,
                });
            while let Some(segment) = segments.next_if(|segment| segment.first <= period.last + 1) {
                if segment.last > period.last {
                    period.last = segment.last;
                    period.last_time_ms = segment.time_ms;
                }
            }
            periods.push(period);
        }
        periods
    }

    pub(super) fn covers(&self, revision: i64) -> bool {
        self.periods()
            .iter()
            .any(|period| (period.first..=period.last).contains(&revision))
    }

    /// The first and last revision of each range after the oldest base that cannot be restored.
    pub fn gaps(&self) -> Vec<(i64, i64)> {
        let periods = self.periods();
        let archived = self
            .segments
            .keys()
            .map(|segment| segment.last)
            .max()
            .unwrap_or(0);
        let ends = periods
            .iter()
            .skip(1)
            .map(|next| next.first - 1)
            .chain([archived]);
        let gaps = periods
            .iter()
            .zip(ends)
            .map(|(period, end)| (period.last + 1, end));
        gaps.filter(|(first, last)| first <= last).collect()
    }

    /// The bases that have parts but no manifest.
    pub(super) fn unfinished_bases(&self) -> Vec<BaseName> {
        let mut bases: Vec<BaseName> = self.base_files.keys().map(|file| file.base).collect();
        bases.dedup();
        bases.retain(|base| !self.bases.contains(base));
        bases
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_span_overlaps_and_end_at_gaps() {
        let base = |revision| BaseName {
            revision,
            time_ms: 0,
            random: 0,
        };
        let segment = |(first, last)| {
            (
                SegmentName {
                    first,
                    last,
                    time_ms: 0,
                    auth: 0,
                    random: 0,
                },
                0,
            )
        };
        let segments = [
            (5, 20),
            (15, 30),
            (16, 18),
            (31, 30),
            (31, 50),
            (70, 90),
            (95, 99),
        ];
        let catalog = Catalog {
            cluster: ClusterId(1),
            bases: [10, 35, 80].map(base).into(),
            base_files: BTreeMap::new(),
            segments: segments.map(segment).into(),
        };
        let periods = Vec::from_iter(catalog.periods().iter().map(|period| (period.first, period.last)));
        assert_eq!(periods, [(10, 50), (80, 90)]);
        assert_eq!(catalog.gaps(), [(51, 79), (91, 99)]);
    }
}
