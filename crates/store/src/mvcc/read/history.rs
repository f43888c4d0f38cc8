//! Reads of history: the versions of a range of keys, and the revision that was current at a time.
//!
//! Neither needs an index of its own. The key index lists the revisions of each key, and revisions are in
//! time order, so a time is found by binary search.
//!
//! **Clocks are not trusted to be monotonic.** Forcing times to increase would let one leader with a clock in
//! the future freeze history. If a clock went backwards, several revisions match a time. The caller supplies
//! the revisions at which that happened, and the search returns the first match.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::{ControlFlow, Range};

use super::view::KEYS_PER_LOCK;
use crate::mvcc::index::key_versions::VersionMeta;
use crate::mvcc::revision::INITIAL_REVISION;
use crate::mvcc::versions::entry::Entry;
use crate::mvcc::{KeyRange, Revision, Version, View};
use crate::storage::Result;

/// The result of [`View::revision_at`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RevisionAt {
    /// The revision that was current. If the time precedes the compacted revision, this is the compacted
    /// revision, and `time_ms` is later than the requested time.
    pub revision: i64,
    /// The time of that revision, if it has a stamp.
    pub time_ms: Option<i64>,
    /// The time of the next revision, if there is one.
    pub next_time_ms: Option<i64>,
    /// A later revision at which the clock went back to the requested time or earlier.
    pub clock_set_back: Option<i64>,
}

/// The changes of one main revision, as far as the index describes them.
pub struct Tally {
    pub puts: i64,
    pub deletes: i64,
    /// The changes of the smallest and of the largest key.
    pub first: Revision,
    pub last: Revision,
}

impl View {
    /// Returns the positions of the newest `count` readable versions of `range` within `revisions`, newest
    /// first.
    pub fn newest_revisions(
        &self,
        range: &KeyRange,
        revisions: Range<Revision>,
        count: usize,
    ) -> Vec<Revision> {
        let mut newest = BinaryHeap::with_capacity(count + 1);
        self.scan_versions(range, revisions, |meta| {
            // A key's versions arrive newest first, so the rest of this key is too old as well.
            let oldest_kept = newest.peek().filter(|_| newest.len() == count);
            if oldest_kept.is_some_and(|Reverse(kept)| meta.revision < *kept) {
                return ControlFlow::Break(());
            }
            newest.push(Reverse(meta.revision));
            if newest.len() > count {
                newest.pop();
            }
            ControlFlow::Continue(())
        });
        let sorted = newest.into_sorted_vec().into_iter();
        sorted.map(|Reverse(revision)| revision).collect()
    }

    /// Counts the selected changes of `range` in the last `count` revisions that have any, newest first.
    pub fn newest_tallies(
        &self,
        range: &KeyRange,
        revisions: Range<Revision>,
        count: usize,
        is_selected: impl Fn(&VersionMeta) -> bool,
    ) -> Vec<Tally> {
        let mut newest = BTreeMap::new();
        self.scan_versions(range, revisions, |meta| {
            // This bound only rises, so an evicted revision never returns with a partial count.
            let oldest_kept = newest.keys().next().filter(|_| newest.len() == count);
            if oldest_kept.is_some_and(|kept| meta.revision.main < *kept) {
                return ControlFlow::Break(());
            }
            if is_selected(meta) {
                let tally = newest.entry(meta.revision.main).or_insert(Tally {
                    puts: 0,
                    deletes: 0,
                    first: meta.revision,
                    last: meta.revision,
                });
                tally.last = meta.revision;
                if meta.is_tombstone() {
                    tally.deletes += 1;
                } else {
                    tally.puts += 1;
                }
                if newest.len() > count {
                    newest.pop_first();
                }
            }
            ControlFlow::Continue(())
        });
        newest.into_values().rev().collect()
    }

    /// Visits the readable versions within `revisions`, in key order and then newest first. A break skips to
    /// the next key. Scans the index in slices, so that the writer is never blocked for long.
    fn scan_versions(
        &self,
        range: &KeyRange,
        revisions: Range<Revision>,
        mut visit: impl FnMut(&VersionMeta) -> ControlFlow<()>,
    ) {
        let end = revisions.end.min(Revision::end_of(self.revision));
        let mut rest = Some(range.clone());
        while let Some(range) = rest.take() {
            let inner = self.store.read();
            let Some(bounds) = range.bounds() else { break };
            let mut work = 0;
            for (key, versions) in inner.index.range(bounds) {
                versions.readable_since(self.compacted, |readable| {
                    let before_end = &readable[..readable.partition_point(|meta| meta.revision < end)];
                    for meta in before_end.iter().rev() {
                        if meta.revision < revisions.start || visit(meta).is_break() {
                            break;
                        }
                        work += 1;
                    }
                });
                work += 1;
                if work >= KEYS_PER_LOCK {
                    rest = Some(range.rest_after(key));
                    break;
                }
            }
        }
    }

    /// Loads a version that a scan of this view found, with its stamp.
    pub fn load_version(&self, revision: Revision) -> Result<Version> {
        self.store.load_version(revision)
    }

    /// Finds the revision that was current at a time, in milliseconds since the Unix epoch. A revision
    /// without a stamp counts as older than any time. `set_backs` are the ascending revisions whose time
    /// precedes that of their predecessor.
    pub fn revision_at(&self, time_ms: i64, set_backs: &[i64]) -> Result<RevisionAt> {
        // `low` is the oldest readable revision or is not later than the time. `high` is later or unwritten.
        let mut low = self.compacted.max(INITIAL_REVISION);
        let mut high = self.revision + 1;
        let mut found = RevisionAt {
            revision: low,
            time_ms: self.time_of(low)?,
            next_time_ms: None,
            clock_set_back: None,
        };

        // A binary search needs one crossing of the time. So it ends before the first set-back whose
        // predecessor is too late, and a set-back after that may show that the answer is ambiguous.
        let readable = low + 1..=self.revision;
        for &set_back in set_backs.iter().filter(|revision| readable.contains(revision)) {
            let before = self.time_of(set_back - 1)?;
            if before > Some(time_ms) && set_back <= high {
                high = set_back - 1;
                found.next_time_ms = before;
            }
            if high < set_back && self.time_of(set_back)? <= Some(time_ms) {
                found.clock_set_back.get_or_insert(set_back);
            }
        }

        // The time precedes the oldest readable revision.
        if found.time_ms > Some(time_ms) {
            found.next_time_ms = None;
            return Ok(found);
        }
        while high - low > 1 {
            let middle = low.midpoint(high);
            let time = self.time_of(middle)?;
            if time > Some(time_ms) {
                high = middle;
                found.next_time_ms = time;
            } else {
                low = middle;
                found.revision = middle;
                found.time_ms = time;
            }
        }
        Ok(found)
    }

    /// The time of a main revision that is not older than the compacted one.
    pub fn time_of(&self, main: i64) -> Result<Option<i64>> {
        let mut first = None;
        self.scan_entries(Revision::end_of(main - 1), &mut |entry| {
            // The initial revision has no versions, and neither has one that a restore skipped.
            first = Some(entry).filter(|entry| entry.revision().main == main);
            Ok(ControlFlow::Break(()))
        })?;
        let stamp = first
            .map(Entry::into_version)
            .transpose()?
            .and_then(|version| version.stamp);
        stamp.map(|stamp| Ok(stamp.decode()?.time_ms)).transpose()
    }
}
