//! Decides which member is wrong, as functions without I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::raft::quorum::is_quorum;

/// How long members may differ without a majority before the cluster stops. A restarting voter may settle it.
const ALARM_DELAY: Duration = Duration::from_secs(60);

/// The outcome of a comparison, for the member that made it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    /// No hashes differ, but too few voters responded to confirm this member's.
    Inconclusive,
    /// A majority of the voters has this member's hash. The listed members have another.
    Confirmed { differing: BTreeSet<u64> },
    /// These members are a majority of the voters, and agree on another hash.
    Outvoted { majority: BTreeSet<u64> },
    /// Hashes differ, and none has a majority.
    NoMajority,
}

/// Compares the hashes of the members that responded, which include `me`. A majority is counted out of all
/// voters, and out of both sets during a membership change.
pub(super) fn compare(hashes: &BTreeMap<u64, u64>, me: u64, voters: &[BTreeSet<u64>]) -> Verdict {
    let mut groups: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
    for (id, hash) in hashes {
        groups.entry(*hash).or_default().insert(*id);
    }
    let is_majority = |ids: &&BTreeSet<u64>| !voters.is_empty() && is_quorum(voters, ids);
    match groups.values().find(is_majority) {
        Some(majority) if majority.contains(&me) => Verdict::Confirmed {
            differing: hashes
                .keys()
                .filter(|id| !majority.contains(id))
                .copied()
                .collect(),
        },
        Some(majority) => Verdict::Outvoted {
            majority: majority.clone(),
        },
        None if groups.len() > 1 => Verdict::NoMajority,
        None => Verdict::Inconclusive,
    }
}

/// Where a member has its data from.
#[derive(Debug, Clone, Default)]
pub(super) struct Origin {
    /// The members from which it has copied data that has not been confirmed.
    pub copied_from: BTreeSet<u64>,
    /// Whether it differed from the comparing member even before those copies.
    pub differed_before: bool,
}

/// By member. A member that did not respond is missing.
pub(super) type Origins = BTreeMap<u64, Origin>;

/// The verdict for a voter that differs from `majority`, once copies no longer count as votes of their own.
pub(super) fn discount_copies(
    majority: &BTreeSet<u64>,
    origins: &Origins,
    voters: &[BTreeSet<u64>],
) -> Verdict {
    if is_quorum(voters, &independent(majority, origins)) {
        Verdict::Outvoted {
            majority: majority.clone(),
        }
    } else if majority.iter().all(|id| origins.contains_key(id)) {
        Verdict::NoMajority
    } else {
        Verdict::Inconclusive
    }
}

/// Whether the data that `me` has copied can count as its own from now on: either an independent majority has
/// the same data, or no voter has anything else.
pub(super) fn confirms_copies(
    hashes: &BTreeMap<u64, u64>,
    me: u64,
    origins: &Origins,
    voters: &[BTreeSet<u64>],
) -> bool {
    let agrees = |id: &u64| hashes.get(id) == hashes.get(&me);
    let group: BTreeSet<u64> = hashes.keys().copied().filter(agrees).collect();
    let plain = origins.iter().map(|(id, origin)| {
        // An earlier difference from this member does not support the data that both have now.
        let origin = Origin {
            differed_before: false,
            ..origin.clone()
        };
        (*id, origin)
    });
    voters.iter().flatten().all(agrees) || is_quorum(voters, &independent(&group, &plain.collect()))
}

/// The members of `group` that have their data neither from each other nor from the same source.
fn independent(group: &BTreeSet<u64>, origins: &Origins) -> BTreeSet<u64> {
    let mut counted_sources = group.clone();
    let mut counted = BTreeSet::new();
    for (id, origin) in origins.iter().filter(|(id, _)| group.contains(id)) {
        if origin.differed_before || origin.copied_from.is_disjoint(&counted_sources) {
            counted_sources.extend(&origin.copied_from);
            counted.insert(*id);
        }
    }
    counted
}

/// Tracks how long the members have differed without a majority.
#[derive(Debug, Default)]
pub(super) struct Stalemate {
    since: Option<Instant>,
}

impl Stalemate {
    /// Returns whether the CORRUPT alarm is due. Silence neither ends a stalemate nor raises the alarm.
    pub(super) fn observe(&mut self, verdict: &Verdict, now: Instant) -> bool {
        match verdict {
            Verdict::NoMajority => return now >= *self.since.get_or_insert(now) + ALARM_DELAY,
            Verdict::Confirmed { .. } | Verdict::Outvoted { .. } => self.since = None,
            Verdict::Inconclusive => {}
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One character for each member, starting at member 1, which compares. `-` did not respond.
    fn verdict(hashes: &str, voters: &[&[u64]]) -> Verdict {
        let responses = (1..).zip(hashes.bytes()).filter(|(_, hash)| *hash != b'-');
        let hashes = responses.map(|(id, hash)| (id, u64::from(hash))).collect();
        let voters: Vec<_> = voters.iter().map(|set| set.iter().copied().collect()).collect();
        compare(&hashes, 1, &voters)
    }

    fn confirmed(differing: &[u64]) -> Verdict {
        let differing = differing.iter().copied().collect();
        Verdict::Confirmed { differing }
    }

    fn outvoted(majority: &[u64]) -> Verdict {
        let majority = majority.iter().copied().collect();
        Verdict::Outvoted { majority }
    }

    #[test]
    fn majority_of_all_voters_decides() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        assert_eq!(verdict("aaa", three), confirmed(&[]));
        assert_eq!(verdict("aa-", three), confirmed(&[]));
        assert_eq!(verdict("aab", three), confirmed(&[3]));
        assert_eq!(verdict("baa", three), outvoted(&[2, 3]));
        assert_eq!(verdict("a--", three), Verdict::Inconclusive);
        assert_eq!(verdict("ab-", three), Verdict::NoMajority);
        assert_eq!(verdict("abc", three), Verdict::NoMajority);
        assert_eq!(verdict("a", &[&[1]]), confirmed(&[]));
        assert_eq!(verdict("a", &[]), Verdict::Inconclusive);
    }

    #[test]
    fn non_voter_does_not_count_toward_a_majority() {
        let others: &[&[u64]] = &[&[2, 3, 4]];
        assert_eq!(verdict("baab", others), outvoted(&[2, 3]));
        assert_eq!(verdict("aa--", others), Verdict::Inconclusive);
        assert_eq!(verdict("aab-", others), Verdict::NoMajority);
    }

    #[test]
    fn joint_membership_needs_both_majorities() {
        let joint: &[&[u64]] = &[&[1, 2, 3], &[1, 4, 5]];
        assert_eq!(verdict("baab-", joint), Verdict::NoMajority);
        assert_eq!(verdict("baaaa", joint), outvoted(&[2, 3, 4, 5]));
    }

    #[test]
    fn member_is_outvoted_only_by_three_of_five() {
        for case in 0..4_usize.pow(4) {
            let others: String = (0..4)
                .map(|at| ['a', 'b', 'c', '-'][case >> (2 * at) & 3])
                .collect();
            let has_majority = ['b', 'c'].iter().any(|hash| others.matches(*hash).count() >= 3);
            let found = verdict(&format!("a{others}"), &[&[1, 2, 3, 4, 5]]);
            assert_eq!(
                matches!(found, Verdict::Outvoted { .. }),
                has_majority,
                "{others}"
            );
        }
    }

    /// One character for each member, starting at member 1: `.` has no copies, a digit is its source, and `-`
    /// did not respond.
    fn origins(sources: &str) -> Origins {
        let responses = (1..).zip(sources.chars()).filter(|(_, source)| *source != '-');
        let origin = |source: char| Origin {
            copied_from: source.to_digit(10).map(u64::from).into_iter().collect(),
            differed_before: false,
        };
        responses.map(|(id, source)| (id, origin(source))).collect()
    }

    fn voters(count: u64) -> [BTreeSet<u64>; 1] {
        [(1..=count).collect()]
    }

    #[test]
    fn copy_and_its_source_count_once() {
        let of_three = |origins: &Origins| discount_copies(&[2, 3].into(), origins, &voters(3));
        for sources in ["...", "..1", "2..", "..9", ".89"] {
            assert_eq!(of_three(&origins(sources)), outvoted(&[2, 3]), "{sources}");
        }
        for sources in ["..2", ".3.", ".32", ".99"] {
            assert_eq!(of_three(&origins(sources)), Verdict::NoMajority, "{sources}");
        }
        assert_eq!(of_three(&origins("..-")), Verdict::Inconclusive);
        let mut witnessed = origins("..2");
        witnessed.get_mut(&3).unwrap().differed_before = true;
        assert_eq!(of_three(&witnessed), outvoted(&[2, 3]));
    }

    #[test]
    fn one_wrong_voter_and_its_copies_never_outvote_another() {
        // Member 2 is wrong. Each of the members 3 to 5 is right, or has copied from any wrong member before it.
        for case in 0..2 * 3 * 4 {
            let sources = [case % 2, case / 2 % 3, case / 6].map(|choice| (choice > 0).then_some(choice + 1));
            let text = sources.map(|source| source.map_or(".".to_string(), |id| id.to_string()));
            let copies = (3..).zip(sources).filter_map(|(id, source)| source.and(Some(id)));
            let wrong: BTreeSet<u64> = copies.chain([2]).collect();
            if sources.iter().flatten().all(|source| wrong.contains(source)) {
                let found = discount_copies(&wrong, &origins(&format!("..{}", text.concat())), &voters(5));
                assert_eq!(found, Verdict::NoMajority, "{sources:?}");
            }
        }
    }

    #[test]
    fn copies_are_confirmed_by_all_voters_or_an_independent_majority() {
        let confirms = |hashes: &str, sources: &str| {
            let responses = (1..).zip(hashes.bytes()).filter(|(_, hash)| *hash != b'-');
            let by_member = responses.map(|(id, hash)| (id, u64::from(hash))).collect();
            confirms_copies(&by_member, 1, &origins(sources), &voters(hashes.len() as u64))
        };
        assert!(confirms("aa", "2."));
        assert!(confirms("aaa", "2.2"));
        assert!(confirms("aba", "2.."));
        assert!(confirms("aaaa-", "2...-"));
        assert!(!confirms("aa-", "2.-"));
        assert!(!confirms("aab", "2.."));
        assert!(!confirms("aaaa-", "2.2.-"));
    }

    #[test]
    fn alarm_needs_a_mismatch_at_both_ends_of_a_minute() {
        let start = Instant::now();
        let mut stalemate = Stalemate::default();
        let mut observe =
            |verdict, seconds| stalemate.observe(&verdict, start + Duration::from_secs(seconds));
        assert!(!observe(Verdict::NoMajority, 0));
        assert!(!observe(confirmed(&[2]), 30));
        assert!(!observe(Verdict::NoMajority, 70));
        assert!(!observe(Verdict::Inconclusive, 130));
        assert!(observe(Verdict::NoMajority, 131));
    }
}
