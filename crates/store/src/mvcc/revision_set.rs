//! A set of revisions in about four bytes each.
//!
//! As in a Roaring bitmap, revisions are grouped by their upper bits, and a group is a sorted array of their
//! lower bits.

use std::collections::BTreeMap;

use super::revision::Revision;

pub(super) struct RevisionSet(BTreeMap<Group, Vec<u32>>);

type Group = (i64, u32);

impl RevisionSet {
    /// Collects the revisions that `fill` passes to its argument, in any order.
    pub fn collect(fill: impl FnOnce(&mut dyn FnMut(Revision))) -> RevisionSet {
        let mut groups = BTreeMap::<Group, Vec<u32>>::new();
        fill(&mut |revision| {
            let (group, low_bits) = split(revision);
            groups.entry(group).or_default().push(low_bits);
        });
        groups.values_mut().for_each(|group| group.sort_unstable());
        RevisionSet(groups)
    }

    pub fn contains(&self, revision: Revision) -> bool {
        let (group, low_bits) = split(revision);
        self.0
            .get(&group)
            .is_some_and(|group| group.binary_search(&low_bits).is_ok())
    }
}

/// Fewer bits of `main` would make more groups, and more bits would make arrays that are slow to grow.
fn split(Revision { main, sub }: Revision) -> (Group, u32) {
    let low_bits = (main as u32 & 0x3fff) << 16 | sub & 0xffff;
    ((main >> 14, sub >> 16), low_bits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bit_of_a_revision_counts() {
        let mains = (0..63).map(|bit| Revision {
            main: 1 << bit,
            sub: 0,
        });
        let subs = (0..32).map(|bit| Revision {
            main: 0,
            sub: 1 << bit,
        });
        let all: Vec<Revision> = mains.chain(subs).chain([Revision::default()]).collect();
        for missing in &all {
            let others = all.iter().copied().filter(|revision| revision != missing);
            let set = RevisionSet::collect(|add| others.for_each(add));
            assert!(
                all.iter()
                    .all(|revision| set.contains(*revision) == (revision != missing))
            );
        }
    }
}
