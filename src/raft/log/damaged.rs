//! A corrupt log, as Raft sees it: a vote, and entries that may continue a snapshot.

use std::io;

use crate::raft::entry::{decode_vote, encode_log_id, encode_vote, log_id_from_prefix};
use crate::raft::{Entry, LogId, Vote};
use crate::storage::wal::{Part, Replacement, Salvage};

/// What could be read of a corrupt log.
pub struct DamagedLog {
    salvage: Salvage,
    /// The latest readable vote.
    vote: Option<Vote>,
}

impl DamagedLog {
    pub fn new(salvage: Salvage) -> io::Result<DamagedLog> {
        let votes: io::Result<Vec<Vote>> = salvage.votes.iter().map(|vote| decode_vote(vote)).collect();
        let vote = votes?
            .into_iter()
            .max_by_key(|vote| (vote.leader_id, vote.committed));
        Ok(DamagedLog { salvage, vote })
    }

    /// The latest readable vote. It is the last one that this member has cast only if [`Self::has_last_vote`].
    pub fn vote(&self) -> Option<Vote> {
        self.vote
    }

    pub fn has_last_vote(&self) -> bool {
        self.salvage.is_vote_known
    }

    /// The index from which the log is intact up to its end. `None` if the damage hides where the log ends.
    pub fn intact_from(&self) -> Option<u64> {
        let first = self.salvage.after.range().start;
        self.salvage.is_end_known.then_some(first)
    }

    /// The last readable entry, whether or not it continues a snapshot.
    pub fn last_index(&self) -> Option<u64> {
        let ends = [&self.salvage.before, &self.salvage.after].map(|entries| entries.range().end);
        ends.into_iter().max()?.checked_sub(1)
    }

    /// Whether `part` has the entry that follows `snapshot`, in the same history.
    pub fn continues(&self, part: Part, snapshot: Option<LogId>) -> bool {
        let entries = self.salvage.part(part);
        let log_id_at = |index| Some(log_id_from_prefix(index, entries.prefix_at(index)?));
        let Some(snapshot) = snapshot else {
            return log_id_at(0).is_some();
        };
        log_id_at(snapshot.index + 1).is_some_and(|next| next.leader_id >= snapshot.leader_id)
            && log_id_at(snapshot.index).is_none_or(|found| found == snapshot)
    }

    /// Visits the entries of `part` in order.
    pub fn for_each_entry(&mut self, part: Part, mut visit: impl FnMut(&Entry)) -> io::Result<()> {
        let decode = |_, bytes| Entry::decode(bytes).map(|entry| visit(&entry));
        self.salvage.part_mut(part).for_each(0, decode)
    }

    /// Replaces the log with one that has the entries of `part` that follow `snapshot`, which must be durable.
    /// The commit index is dropped, as a restart may always lose it.
    pub fn replace(
        self,
        snapshot: Option<LogId>,
        part: Option<Part>,
        keeps_segments: bool,
    ) -> io::Result<()> {
        let vote = vote_after_snapshot(self.vote, snapshot);
        self.salvage.replace(Replacement {
            purged: snapshot.map(|last| (last.index, encode_log_id(&last))),
            vote: vote.as_ref().map(encode_vote),
            entries: part,
            keeps_segments,
        })
    }
}

/// Raises a vote to the leader of a snapshot's last entry, as receiving that entry would have. Otherwise a
/// deposed leader of an earlier term could append after it.
pub fn vote_after_snapshot(vote: Option<Vote>, snapshot: Option<LogId>) -> Option<Vote> {
    match snapshot.map(|last| last.leader_id) {
        Some(leader) if vote.is_none_or(|vote| vote.leader_id < leader) => {
            Some(Vote::new_committed(leader.term, leader.node_id))
        }
        _ => vote,
    }
}
