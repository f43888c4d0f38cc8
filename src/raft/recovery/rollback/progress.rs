//! The rules that prove a loss of data, as functions without I/O.
//!
//! A member's vote never decreases. Its last log id may: a leader truncates the entries of earlier leaders.
//! But no leader truncates its own entries, and a purge keeps the id of the last one. So a member reports its
//! vote, and its last entry only if that entry is from the leader that it voted for. That pair only grows:
//!
//! ```text
//!   vote     last entry    reported
//!   term 2   term 2, 10    term 2, entry 10
//!   term 3   term 2, 10    term 3
//!   term 3   term 1, 7     term 3             the leader of term 3 has truncated the log
//!   term 3   term 3, 8     term 3, entry 8
//! ```
//!
//! Sync records, commit indexes and byte offsets are left out, because a member promises nothing about them.

use std::fmt;

use pontoon_proto::pb::pontoon::peer;

use crate::raft::entry::{LeaderId, from_wire_log_id, from_wire_vote, to_wire_log_id, to_wire_vote};
use crate::raft::{LogId, Vote};

/// A vote and a last entry that are on disk. The order compares the votes first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Progress {
    pub vote: Option<LeaderId>,
    pub last: Option<LogId>,
}

impl Progress {
    /// The part that no leader can take back, which is all that may be reported.
    pub fn permanent(self) -> Progress {
        Progress {
            vote: self.vote,
            last: self.last.filter(|last| Some(last.leader_id) == self.vote),
        }
    }

    /// Describes the loss if a member that once reported `seen` now has only `self`.
    pub fn loss_since(self, seen: Progress) -> Option<String> {
        (self < seen).then(|| format!("had {seen} on disk, but now has only {self}"))
    }

    pub fn to_wire(self) -> peer::Progress {
        let vote = self.vote.map(|vote| Vote::new(vote.term, vote.node_id));
        peer::Progress {
            vote: vote.as_ref().map(to_wire_vote),
            last: self.last.as_ref().map(to_wire_log_id),
        }
    }

    pub fn from_wire(wire: peer::Progress) -> Progress {
        Progress {
            vote: wire.vote.map(|vote| from_wire_vote(vote).leader_id),
            last: wire.last.map(from_wire_log_id),
        }
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.vote {
            Some(vote) => write!(f, "a vote for {:x} in term {}", vote.node_id, vote.term)?,
            None => f.write_str("no vote")?,
        }
        match self.last {
            Some(last) => write!(f, " and entries up to {}", last.index),
            None => Ok(()),
        }
    }
}

/// Whether a log that has the entry `theirs` cannot also have `committed`. Leader ids never decrease along a
/// log, and each index has one entry.
pub(super) fn excludes(theirs: LogId, committed: LogId) -> bool {
    (theirs.index <= committed.index && theirs.leader_id > committed.leader_id)
        || (theirs.index >= committed.index && theirs.leader_id < committed.leader_id)
}

/// Whether `vote` is for the same member as `leader`, but in a later term.
pub(super) fn is_later_term_of(vote: Option<LeaderId>, leader: LeaderId) -> bool {
    vote.is_some_and(|vote| vote.node_id == leader.node_id && vote.term > leader.term)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::entry::{leader_id, new_log_id};

    /// A vote in `term`, and a last entry with its term and index. Member 1 is the leader of every term.
    fn disk(term: u64, last_term: u64, index: u64) -> Progress {
        Progress {
            vote: Some(leader_id(term, 1)),
            last: Some(new_log_id(last_term, 1, index)),
        }
    }

    fn is_loss(before: Progress, after: Progress) -> bool {
        let seen = Progress::from_wire(before.permanent().to_wire());
        after.loss_since(seen).is_some()
    }

    #[test]
    fn lost_vote_or_entry_is_a_loss() {
        assert!(is_loss(disk(3, 2, 10), disk(2, 2, 10)));
        assert!(is_loss(disk(3, 3, 10), disk(3, 3, 9)));
        assert!(is_loss(disk(3, 3, 8), disk(3, 2, 10)));
        assert!(is_loss(disk(3, 3, 8), Progress::default()));
        let other_candidate = Progress {
            vote: Some(leader_id(3, 2)),
            ..disk(3, 2, 10)
        };
        assert!(is_loss(other_candidate, disk(3, 2, 10)));
    }

    #[test]
    fn truncation_by_a_later_leader_is_not_a_loss() {
        let history = [disk(2, 2, 10), disk(3, 2, 10), disk(3, 1, 7), disk(3, 3, 8)];
        for (at, before) in history.iter().enumerate() {
            for after in &history[at..] {
                assert!(!is_loss(*before, *after), "{before:?}, then {after:?}");
            }
        }
    }

    #[test]
    fn only_a_later_vote_for_the_same_member_is_its_later_term() {
        let is_later = |term, member| is_later_term_of(Some(leader_id(term, member)), leader_id(3, 1));
        assert!(is_later(4, 1));
        assert!(!is_later(3, 1) && !is_later(2, 1) && !is_later(4, 2));
    }

    #[test]
    fn only_an_entry_of_another_history_excludes_a_committed_one() {
        let excludes = |term, index| excludes(new_log_id(term, 1, index), new_log_id(3, 1, 10));
        assert!(excludes(4, 9) && excludes(4, 10) && excludes(2, 10) && excludes(2, 11));
        assert!(!excludes(2, 9) && !excludes(3, 9) && !excludes(3, 10));
        assert!(!excludes(3, 11) && !excludes(4, 11));
    }
}
