//! Decides when a new member has caught up and may become a voter.
//!
//! The leader's log grows while it is being replicated, so a member may never have all of it. As in the Raft
//! thesis (§4.2.1), the log is replicated in *rounds*. A round ends when the member has every entry that the
//! leader had when the round began. The member has caught up once a round takes less than an election
//! timeout, because as a voter it will then not delay commits for longer than that.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::raft::membership::{Change, MembershipStatus};
use crate::raft::{Node, Role};

/// The current catch-up round of each new member.
#[derive(Default)]
pub(super) struct CatchUpTracker(BTreeMap<u64, CatchUpRound>);

impl CatchUpTracker {
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Returns the next change to make: leaving a joint configuration, or promoting a new member to voter.
    /// The member must have responded recently, as one that caught up and then went down would be missing
    /// from the quorum.
    pub fn next_change(
        &mut self,
        status: &MembershipStatus,
        now: Instant,
        limit: Duration,
    ) -> Option<Change> {
        if status.is_joint {
            return Some(Change::LeaveJoint);
        }
        self.0.retain(|id, _| status.nodes.contains_key(id));
        for (id, node) in future_voters(status) {
            let last_contact = status.since_last_contact.get(id).filter(|ago| **ago < limit);
            let (Some(matched), Some(_)) = (status.matched.get(id), last_contact) else {
                continue;
            };
            let round = self.0.entry(*id).or_insert(CatchUpRound {
                began: now,
                upto: status.last_index,
            });
            if round.caught_up(*matched, status.last_index, now, limit) {
                self.0.remove(id);
                return Some(match node.role {
                    Role::Replacing(old) if status.voters.contains(&old) => Change::Replace { old, new: *id },
                    _ => Change::Promote(*id),
                });
            }
        }
        None
    }
}

/// Whether the leader has yet to leave a joint configuration, or to promote a member.
pub(super) fn is_incomplete(status: &MembershipStatus) -> bool {
    status.is_joint || future_voters(status).next().is_some()
}

fn future_voters(status: &MembershipStatus) -> impl Iterator<Item = (&u64, &Node)> {
    status.nodes.iter().filter(|(id, node)| {
        !status.voters.contains(id) && !matches!(node.role, Role::Initial | Role::Learner | Role::ReadReplica)
    })
}

/// One round of catching up: the member must reach index `upto` within an election timeout.
struct CatchUpRound {
    began: Instant,
    upto: u64,
}

impl CatchUpRound {
    /// Whether the round has ended in time. If it ended late, the next one begins.
    fn caught_up(&mut self, matched: u64, last: u64, now: Instant, limit: Duration) -> bool {
        if matched < self.upto {
            return false;
        }
        if now.saturating_duration_since(self.began) <= limit {
            return true;
        }
        *self = CatchUpRound {
            began: now,
            upto: last,
        };
        false
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn unreachable_new_member_is_not_promoted() {
        let second = Duration::from_secs(1);
        let new_member = Node {
            role: Role::Joining,
            ..Node::default()
        };
        let mut status = MembershipStatus {
            nodes: BTreeMap::from([(1, Node::default()), (2, new_member)]),
            voters: BTreeSet::from([1]),
            is_committed: true,
            last_index: 100,
            matched: BTreeMap::from([(2, 100)]),
            ..MembershipStatus::default()
        };
        let mut rounds = CatchUpTracker::default();
        let mut after = |ago: Option<Duration>| {
            status.since_last_contact = ago.map(|ago| (2, ago)).into_iter().collect();
            rounds.next_change(&status, Instant::now(), second)
        };
        assert_eq!(after(None), None);
        assert_eq!(after(Some(5 * second)), None);
        assert_eq!(after(Some(second / 10)), Some(Change::Promote(2)));
    }

    #[test]
    fn member_is_caught_up_after_round_within_election_timeout() {
        let start = Instant::now();
        let second = Duration::from_secs(1);
        let mut round = CatchUpRound {
            began: start,
            upto: 100,
        };
        assert!(!round.caught_up(99, 150, start + second / 2, second));
        assert!(
            !round.caught_up(100, 300, start + 5 * second, second),
            "too slow: a new round begins"
        );
        assert!(!round.caught_up(299, 310, start + 5 * second, second));
        assert!(round.caught_up(300, 310, start + 5 * second + second / 2, second));
    }
}
