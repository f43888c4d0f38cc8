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
