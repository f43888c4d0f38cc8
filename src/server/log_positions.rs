//! Makes the log positions of all members describe one moment. This module has no I/O.
//!
//! Each member is polled at a different time. Under load, the raw positions would show lag that does not exist, and
//! commits that no follower has. So a follower's last index is the leader's match index for it, and only its
//! number of unapplied entries comes from its own report.
//!
//! The last report of an unreachable member is only a lower bound, so it never limits the others' positions.

use crate::journal::status::cluster::MemberSnapshot;
use crate::journal::status::event::Role;
use crate::journal::status::member::MemberStatus;

pub fn align(members: &mut [MemberSnapshot]) {
    let leader = leader(members).cloned();
    let leader = leader.as_ref();
    let voters = members.iter().filter(|member| member.voter);
    let mut ends: Vec<u64> = voters.map(|voter| max_last_index(voter, leader)).collect();
    ends.sort_unstable();
    // Even the leader publishes its match indexes later than its commit index.
    let at_majority = ends.iter().rev().nth(ends.len() / 2).copied().unwrap_or(u64::MAX);
    for member in members {
        let last = last_index(member, leader);
        let followed = leader.filter(|leader| is_following(member, leader));
        let Some(status) = &mut member.status else {
            continue;
        };
        status.edit(|status| {
            let unapplied = status.committed.saturating_sub(status.applied);
            let committed = followed.map_or(status.committed, |leader| leader.committed);
            status.last = last;
            status.committed = committed.min(last).min(at_majority);
            status.applied = status.committed.saturating_sub(unapplied);
            if let Some(leader) = followed.filter(|_| unapplied == 0 && status.committed == committed) {
                status.revision = leader.revision;
            }
        });
    }
}

/// The latest of the leaders that respond.
fn leader(members: &[MemberSnapshot]) -> Option<&MemberStatus> {
    let statuses = members.iter().filter_map(MemberSnapshot::running);
    statuses
        .filter(|status| status.role == Role::Leader)
        .max_by_key(|status| status.term)
}

/// A new leader's match indexes are 0 until its followers respond.
fn match_index(member: &MemberSnapshot, leader: &MemberStatus) -> Option<u64> {
    leader.matched.get(&member.id).copied().filter(|index| *index > 0)
}

fn is_following(member: &MemberSnapshot, leader: &MemberStatus) -> bool {
    let follows =
        |own: &MemberStatus| own.role != Role::Leader && own.term == leader.term && own.leader.is_some();
    member.running().is_some_and(follows) && match_index(member, leader).is_some()
}

/// Without a report from the member or from a leader, its log may have grown by any amount.
fn max_last_index(member: &MemberSnapshot, leader: Option<&MemberStatus>) -> u64 {
    let is_matched = leader.is_some_and(|leader| match_index(member, leader).is_some());
    if is_matched || member.running().is_some() {
        last_index(member, leader)
    } else {
        u64::MAX
    }
}

/// An unknown log may contain anything.
fn last_index(member: &MemberSnapshot, leader: Option<&MemberStatus>) -> u64 {
    let matched = leader.and_then(|leader| match_index(member, leader));
    let is_following = leader.is_some_and(|leader| is_following(member, leader));
    let own = member.status.as_ref().filter(|_| !is_following);
    matched.max(own.map(|own| own.last)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::Id;

    /// Members with these last, committed and applied indexes. The first member is the leader.
    fn members(reported: [[u64; 3]; 3], matched: [u64; 2]) -> Vec<MemberSnapshot> {
        let member = |(id, [last, committed, applied]): (u64, [u64; 3])| {
            let status = MemberStatus {
                role: if id == 0 { Role::Leader } else { Role::Follower },
                leader: Some(Id(0)),
                matched: (1..).map(Id).zip(matched).collect(),
                last,
                committed,
                applied,
                revision: applied as i64,
                ..MemberStatus::default()
            };
            MemberSnapshot {
                id: Id(id),
                voter: true,
                age_ms: Some(0),
                status: Some(status.into()),
                ..MemberSnapshot::default()
            }
        };
        (0..).zip(reported).map(member).collect()
    }

    /// The aligned indexes of the running members.
    fn positions(mut members: Vec<MemberSnapshot>) -> Vec<[u64; 3]> {
        align(&mut members);
        let statuses = members.iter().filter_map(MemberSnapshot::running);
        statuses
            .map(|status| [status.last, status.committed, status.applied])
            .collect()
    }

    fn aligned(reported: [[u64; 3]; 3], matched: [u64; 2]) -> Vec<[u64; 3]> {
        positions(members(reported, matched))
    }

    #[test]
    fn last_reports_of_unreachable_members_do_not_hide_applied_entries() {
        let mut members = members([[60; 3], [55; 3], [101, 100, 100]], [60, 60]);
        for member in &mut members[..2] {
            member.age_ms = Some(60_000);
        }
        assert_eq!(positions(members), [[101, 100, 100]]);
    }

    #[test]
    fn follower_without_lag_has_the_revision_of_the_leader() {
        let mut members = members([[100; 3], [60; 3], [20; 3]], [100, 25]);
        align(&mut members);
        let statuses = members.iter().filter_map(MemberSnapshot::running);
        assert_eq!(
            Vec::from_iter(statuses.map(|status| status.revision)),
            [100, 100, 20]
        );
    }

    #[test]
    fn old_reports_show_only_real_lag() {
        let reported = [[101, 100, 100], [60, 60, 55], [20, 20, 20]];
        assert_eq!(
            aligned(reported, [100, 25]),
            [[101, 100, 100], [100, 100, 95], [25, 25, 25]]
        );
    }

    #[test]
    fn new_leader_does_not_empty_the_logs_of_its_followers() {
        let reported = [[51, 50, 50], [50, 50, 50], [50, 49, 49]];
        assert_eq!(aligned(reported, [0, 0]), reported);
    }

    #[test]
    fn no_combination_of_reports_shows_a_commit_without_a_majority() {
        for digits in 0..4_u64.pow(5) {
            let [a, b, c, d, e] = [0, 2, 4, 6, 8].map(|shift| (digits >> shift) & 3);
            let shown = aligned([[a; 3], [b; 3], [c; 3]], [d, e]);
            for [_, committed, applied] in &shown {
                let copies = shown.iter().filter(|[last, ..]| last >= committed).count();
                assert!(copies >= 2 && applied <= committed, "{shown:?}");
            }
        }
    }
}
