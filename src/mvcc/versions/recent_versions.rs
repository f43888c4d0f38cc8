//! The newest versions, kept in memory: all unpersisted versions, and as many persisted versions as the limit
//! allows.
//!
//! Versions arrive in revision order and are evicted oldest first, so they are stored in a queue. A second
//! queue holds the position of each main revision's first version, counted from the first version ever added.
//! Main revisions are consecutive, so a lookup needs no search:
//!
//! ```text
//! starts     5     6        8        first_main: 4, evicted: 5
//! versions   4.0   5.0 5.1  6.0      position of 5.1 = start of 5 + 1 - evicted
//! ```

use pontoon_proto::pb::mvccpb::KeyValue;

use super::version::Version;
use crate::mvcc::revision::Revision;
use crate::storage::ChunkedDeque;

/// Memory overhead of a version: its slot in the queue, and the approximate overhead of the buffer that holds
/// its key and value.
const OVERHEAD: usize = size_of::<Version>() + 100;

/// A queue of versions. Removing a version from the middle leaves a gap (a version with an empty key-value
/// pair), so that positions stay valid.
#[derive(Default)]
pub struct RecentVersions {
    versions: ChunkedDeque<Version>,
    /// For each main revision, the number of versions before it, modulo 2^32.
    starts: ChunkedDeque<u32>,
    /// The main revision of the first element of `starts`.
    first_main: i64,
    /// Number of versions evicted from the queue, modulo 2^32.
    evicted: u32,
    bytes: usize,
}

/// Bytes that a version takes in memory.
fn memory_size(version: &Version) -> usize {
    OVERHEAD + version.stamp_len() + version.kv.key.len() + version.kv.value.len()
}

/// Whether a version is a gap. Every real version has a non-zero mod revision.
fn is_gap(version: &Version) -> bool {
    version.kv.mod_revision == 0
}

impl RecentVersions {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The revision of the newest version.
    pub fn newest(&self) -> Option<Revision> {
        self.versions.back().map(|version| version.revision)
    }

    /// Adds the newest version.
    pub fn push(&mut self, version: Version) {
        assert!(
            self.newest() < Some(version.revision),
            "versions must be added in revision order"
        );
        let Revision { main, sub } = version.revision;
        if self.starts.is_empty() {
            self.first_main = main;
        }
        let next = self.first_main + self.starts.len() as i64;
        assert!(main <= next, "main revisions are contiguous");
        if main == next {
            let total = self.evicted.wrapping_add(self.versions.len() as u32);
            self.starts.push_back(total.wrapping_sub(sub));
        }
        self.bytes += memory_size(&version);
        self.versions.push_back(version);
    }

    /// Removes and returns the newest version, if it belongs to main revision `main`.
    pub fn pop_newest(&mut self, main: i64) -> Option<Version> {
        self.versions
            .back()
            .filter(|newest| newest.revision.main == main)?;
        let newest = self.versions.pop_back()?;
        self.bytes -= memory_size(&newest);
        if newest.revision.sub == 0 {
            self.starts.pop_back();
        }
        Some(newest)
    }

    /// The version at a revision, if it is in memory.
    pub fn get(&self, revision: Revision) -> Option<&Version> {
        let version = self.versions.get(self.position(revision))?;
        (version.revision == revision && !is_gap(version)).then_some(version)
    }

    /// The versions after `after`, up to `until`.
    pub fn range(&self, after: Revision, until: Revision) -> impl Iterator<Item = &Version> {
        let beyond = Revision {
            sub: after.sub.saturating_add(1),
            ..after
        };
        self.versions
            .iter_from(self.position(beyond))
            .take_while(move |version| version.revision <= until)
            .filter(|version| !is_gap(version))
    }

    /// Copies of the versions after `after`, up to `until`.
    pub fn copies(&self, after: Revision, until: Revision) -> impl Iterator<Item = Version> {
        self.range(after, until).cloned()
    }

    /// Removes the oldest version, unless it is after `until`, and returns its revision.
    pub fn pop(&mut self, until: Revision) -> Option<Revision> {
        self.versions.front().filter(|oldest| oldest.revision <= until)?;
        let oldest = self.versions.pop_front()?;
        self.evicted = self.evicted.wrapping_add(1);
        self.bytes -= memory_size(&oldest);
        let is_first = |next: &Version| next.revision.main == oldest.revision.main;
        if !self.versions.front().is_some_and(is_first) {
            self.starts.pop_front();
            self.first_main += 1;
        }
        Some(oldest.revision)
    }

    /// Removes a version at any position.
    pub fn remove(&mut self, revision: Revision) {
        let position = self.position(revision);
        if let Some(version) = self.versions.get_mut(position)
            && version.revision == revision
        {
            self.bytes -= memory_size(version);
            version.kv = KeyValue::default();
            version.stamp = None;
            self.bytes += memory_size(version);
        }
    }

    /// Returns the position of a revision, or the position where it would be.
    fn position(&self, revision: Revision) -> usize {
        let Ok(number) = usize::try_from(revision.main - self.first_main) else {
            return 0;
        };
        let start = |number: usize| match self.starts.get(number) {
            Some(start) => start.wrapping_sub(self.evicted) as i32,
            None => self.versions.len() as i32,
        };
        // Some versions of the first main revision may have been evicted.
        let position = i64::from(start(number)) + i64::from(revision.sub);
        usize::try_from(position.min(i64::from(start(number + 1)))).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn revision(main: i64, sub: u32) -> Revision {
        Revision { main, sub }
    }

    fn version(revision: Revision) -> Version {
        Version {
            stamp: None,
            revision,
            tombstone: false,
            kv: KeyValue {
                mod_revision: revision.main,
                ..KeyValue::default()
            },
        }
    }

    /// Lookups return the same results as an ordered map, for commands with one to three changes.
    #[test]
    fn lookups_match_an_ordered_map() {
        let mut recent = RecentVersions::default();
        let mut model = BTreeMap::new();
        let changes = |main: i64| 1 + (main * 7 % 5 % 3) as u32;
        let all = (10..60).flat_map(|main| (0..changes(main)).map(move |sub| revision(main, sub)));
        let probes: Vec<Revision> = (0..70)
            .flat_map(|main| (0..4).map(move |sub| revision(main, sub)))
            .collect();
        for (number, revision) in all.enumerate() {
            recent.push(version(revision));
            model.insert(revision, version(revision));
            match number % 11 {
                3 => {
                    let evicted = probes[number * 13 % probes.len()];
                    recent.remove(evicted);
                    model.remove(&evicted);
                }
                7 => drop(recent.pop(revision)),
                _ => {}
            }
            model = model.split_off(&recent.versions.front().unwrap().revision);
            for probe in &probes {
                assert_eq!(recent.get(*probe), model.get(probe), "{probe:?}");
                let until = super::tests::revision(probe.main + 9, 1);
                let beyond = recent.range(*probe, until).map(|version| version.revision);
                let expected = model.keys().copied().filter(|key| key > probe && *key <= until);
                assert!(beyond.eq(expected), "beyond {probe:?}");
            }
            let bytes: usize = model.values().map(memory_size).sum();
            let gaps = recent.versions.len() - model.len();
            assert_eq!(recent.bytes(), bytes + gaps * OVERHEAD);
        }
        assert_eq!(recent.pop(revision(0, 0)), None);
    }
}
