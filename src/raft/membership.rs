//! Membership changes. Each is one entry of the log.
//!
//! Raft can add or remove one voter in a single entry, as any two majorities still overlap (thesis §4.1). So
//! no change is ever half done: if the leader dies in the middle of one, the next leader commits the entry,
//! or it never existed. openraft checks that the leader has committed an entry of its own term, and that the
//! change is based on the latest membership, which must be committed.
//!
//! **A new member becomes a voter only after it has caught up.** It always starts as a learner, which
//! receives the log but does not count towards the quorum. Its [`Role`] records the intended role, and the
//! leader promotes it once it has caught up (`server/members`). So a member that never starts, or is still
//! loading a snapshot, does not reduce the number of failures that the cluster tolerates. (etcd counts an
//! added voter immediately: a cluster of one stops until its second member has started.)
//!
//! ```text
//! {a,b,c}        add d        learner d, role Added
//! {a,b,c} +d     promote d    {a,b,c,d}
//! {a,b,c,d}      remove a     {b,c,d}
//! ```
//!
//! **Replacing a lost disk.** The new member d replaces c, which lost its disk. That changes two voters, so
//! it takes two entries with a joint membership between them, in which a decision needs a majority of both
//! voter sets:
//!
//! ```text
//! {a,b,c} +d     replace c by d    {a,b,c}&{a,b,d}
//!                leave joint       {a,b,d}
//! ```
//!
//! Any leader that finds a joint membership completes the transition, regardless of which leader proposed it.
//!
//! This module computes memberships;
//! [`Replica::change_membership`](super::replica::Replica::change_membership) proposes them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pontoon_store::state::MemberSpec;

use super::entry::new_membership;
use super::{Node, Role};

/// Voter sets (two while joint) and members.
pub type Membership = openraft::Membership<u64, Node>;

/// A membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Adds a learner, optionally replacing another learner in the same entry.
    Add {
        id: u64,
        /// Its name, addresses and role.
        node: Node,
        /// A learner to remove.
        instead_of: Option<u64>,
    },
    /// Promotes a learner to a voter.
    Promote(u64),
    /// Replaces a voter with a learner, using joint consensus.
    Replace {
        /// The voter to remove.
        old: u64,
        /// The learner to promote.
        new: u64,
    },
    /// Completes a `Replace`.
    LeaveJoint,
    /// Removes a member.
    Remove(u64),
}

/// Returns the membership after a change, or `None` if the change is invalid or already applied.
pub(super) fn apply_change(now: &Membership, change: &Change) -> Option<Membership> {
    let mut nodes: BTreeMap<u64, Node> = now.nodes().map(|(id, node)| (*id, node.clone())).collect();
    let mut sets: Vec<BTreeSet<u64>> = now.get_joint_config().clone();
    let voters = sets.last()?.clone();
    let is_voter = |id: &u64| sets.iter().any(|set| set.contains(id));
    // A joint membership must be left before the next change (Raft dissertation, section 4.3).
    if sets.len() > 1 && *change != Change::LeaveJoint {
        return None;
    }
    match change {
        Change::Add { id, node, instead_of } => {
            if nodes.contains_key(id) || instead_of.is_some_and(|old| is_voter(&old)) {
                return None;
            }
            if let Some(old) = instead_of {
                nodes.remove(old);
            }
            nodes.insert(*id, node.clone());
        }
        Change::Promote(id) => {
            let is_learner = nodes.contains_key(id) && !is_voter(id);
            if !is_learner {
                return None;
            }
            sets = vec![&voters | &BTreeSet::from([*id])];
        }
        Change::Replace { old, new } => {
            if !voters.contains(old) || !nodes.contains_key(new) || is_voter(new) {
                return None;
            }
            let without = &voters - &BTreeSet::from([*old]);
            sets = vec![voters, &without | &BTreeSet::from([*new])];
        }
        Change::LeaveJoint => {
            if sets.len() < 2 {
                return None;
            }
            // The replaced voter is removed, and the learners stay.
            nodes.retain(|id, _| voters.contains(id) || !is_voter(id));
            sets = vec![voters];
        }
        Change::Remove(id) => {
            nodes.remove(id)?;
            sets = vec![&voters - &BTreeSet::from([*id])];
        }
    }
    if let ([before], [after]) = (&now.get_joint_config()[..], &sets[..]) {
        debug_assert!(
            before.symmetric_difference(after).count() <= 1,
            "without a joint membership, majorities overlap only if at most one voter changes"
        );
    }
    // Fails if no voter is left.
    new_membership(sets, nodes).ok()
}

/// The members as the replicated state stores them.
pub fn member_specs(membership: &Membership) -> Vec<MemberSpec> {
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let spec = |(id, node): (&u64, &Node)| {
        let is_unclaimed = matches!(node.role, Role::Added | Role::Learner) && node.name.is_empty();
        MemberSpec {
            id: *id,
            name: node.name.to_string(),
            peer_urls: node.peer_urls.to_vec(),
            // A member that was added as a voter is listed as one even while it is a learner, as etcd clients
            // expect.
            is_learner: !voters.contains(id) && node.role != Role::Added,
            claimant: if is_unclaimed { 0 } else { *id },
        }
    };
    membership.nodes().map(spec).collect()
}

/// The membership and each member's replication progress.
#[derive(Debug, Clone, Default)]
pub struct MembershipStatus {
    /// All members.
    pub nodes: BTreeMap<u64, Node>,
    /// The members of any voter set.
    pub voters: BTreeSet<u64>,
    /// The voter sets, of which there are two during a `Replace`. A quorum is a majority of each.
    pub voter_sets: Vec<BTreeSet<u64>>,
    /// Whether a `Replace` is not completed yet.
    pub is_joint: bool,
    /// Whether the latest membership is committed.
    pub is_committed: bool,
    /// The last index of this member's log.
    pub last_index: u64,
    /// The match index of each member. Only the leader has it.
    pub matched: BTreeMap<u64, u64>,
    /// Time since each member last responded. Available only on the leader.
    pub since_last_contact: BTreeMap<u64, Duration>,
}

impl MembershipStatus {
    /// Whether these members form a quorum.
    pub fn is_quorum(&self, members: &BTreeSet<u64>) -> bool {
        !self.voter_sets.is_empty() && super::quorum::is_quorum(&self.voter_sets, members)
    }

    pub fn is_read_replica(&self, id: u64) -> bool {
        self.nodes
            .get(&id)
            .is_some_and(|node| node.role == Role::ReadReplica)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(role: Role) -> Node {
        Node {
            role,
            ..Node::default()
        }
    }

    /// `1 2 3 +4`: voters, then learners; `1 2 & 1 3` while joint.
    fn show(membership: &Membership) -> String {
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let words = |ids: &BTreeSet<u64>| {
            let ids: Vec<String> = ids.iter().map(ToString::to_string).collect();
            ids.join(" ")
        };
        let sets: Vec<String> = membership.get_joint_config().iter().map(words).collect();
        let learners = membership.nodes().filter(|(id, _)| !voters.contains(id));
        let learners: String = learners.map(|(id, _)| format!(" +{id}")).collect();
        sets.join(" & ") + &learners
    }

    fn three() -> Membership {
        let nodes = (1..=3).map(|id| (id, node(Role::Initial)));
        let nodes: BTreeMap<u64, Node> = nodes.collect();
        Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes).unwrap()
    }

    fn add(id: u64, role: Role, instead_of: Option<u64>) -> Change {
        let node = node(role);
        Change::Add { id, node, instead_of }
    }

    #[test]
    fn successive_changes_yield_expected_memberships() {
        let mut now = three();
        for (change, then) in [
            (add(4, Role::Added, None), "1 2 3 +4"),
            (Change::Promote(4), "1 2 3 4"),
            (Change::Remove(1), "2 3 4"),
            (add(5, Role::Replacing(2), None), "2 3 4 +5"),
            (add(6, Role::Replacing(2), Some(5)), "2 3 4 +6"),
            (Change::Replace { old: 2, new: 6 }, "2 3 4 & 3 4 6"),
            (Change::LeaveJoint, "3 4 6"),
            (Change::Remove(4), "3 6"),
            (Change::Remove(6), "3"),
            (add(7, Role::Learner, None), "3 +7"),
            (Change::Remove(7), "3"),
        ] {
            now = apply_change(&now, &change).unwrap_or_else(|| panic!("{change:?} of {}", show(&now)));
            assert_eq!(show(&now), then, "after {change:?}");
        }
    }

    #[test]
    fn invalid_changes_are_rejected() {
        let joint = apply_change(&three(), &add(4, Role::Replacing(1), None)).unwrap();
        let joint = apply_change(&joint, &Change::Replace { old: 1, new: 4 }).unwrap();
        let alone =
            apply_change(&three(), &Change::Remove(1)).and_then(|two| apply_change(&two, &Change::Remove(2)));
        for (now, change) in [
            (&three(), add(1, Role::Added, None)),
            (&three(), add(4, Role::Added, Some(1))),
            (&three(), Change::Promote(1)),
            (&three(), Change::Promote(4)),
            (&three(), Change::Replace { old: 1, new: 2 }),
            (&three(), Change::Replace { old: 1, new: 4 }),
            (&three(), Change::LeaveJoint),
            (&three(), Change::Remove(4)),
            (&joint, Change::Remove(2)),
            (&alone.unwrap(), Change::Remove(3)),
        ] {
            assert_eq!(apply_change(now, &change), None, "{change:?} of {}", show(now));
        }
    }

    #[test]
    fn new_members_are_listed_as_learners_unless_added_as_voters() {
        let mut now = three();
        for (id, role) in [(4, Role::Added), (5, Role::Joining), (6, Role::Learner)] {
            now = apply_change(&now, &add(id, role, None)).unwrap();
        }
        let learners: Vec<(u64, bool)> = member_specs(&now).iter().map(|s| (s.id, s.is_learner)).collect();
        assert_eq!(
            learners,
            [
                (1, false),
                (2, false),
                (3, false),
                (4, false),
                (5, true),
                (6, true)
            ]
        );
        let promoted = apply_change(&now, &Change::Promote(5)).unwrap();
        assert!(!member_specs(&promoted)[4].is_learner);
        let unclaimed: Vec<u64> = member_specs(&now)
            .iter()
            .filter(|s| s.claimant == 0)
            .map(|s| s.id)
            .collect();
        assert_eq!(unclaimed, [4, 6]);
    }
}
