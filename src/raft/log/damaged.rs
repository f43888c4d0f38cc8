//! A corrupt log, as Raft sees it: a vote, and entries that may continue a snapshot.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use pontoon_store::storage::wal::{Part, Replacement, Salvage};

use crate::raft::entry::{decode_vote, encode_log_id, encode_vote, log_id_from_prefix};
use crate::raft::{Entry, LogId, Vote};

/// Copies of lost entries are held in memory. A larger gap needs a snapshot.
const MAX_COPIED_BYTES: usize = 256 << 20;
/// [`entries_before`] ends with the entry that exceeds this size.
const READ_BYTES: usize = 2 << 20;

/// What could be read of a corrupt log.
pub struct DamagedLog {
    salvage: Salvage,
    /// The latest readable vote.
    vote: Option<Vote>,
    /// The entries that have been restored in front of [`Part::After`].
    copies: BTreeMap<u64, (LogId, Bytes)>,
    copied_bytes: usize,
}

impl DamagedLog {
    pub fn new(salvage: Salvage) -> io::Result<DamagedLog> {
        let votes: io::Result<Vec<Vote>> = salvage.votes.iter().map(|vote| decode_vote(vote)).collect();
        let vote = votes?
            .into_iter()
            .max_by_key(|vote| (vote.leader_id, vote.committed));
        Ok(DamagedLog {
            salvage,
            vote,
            copies: BTreeMap::new(),
            copied_bytes: 0,
        })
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
        let first = self.salvage.after.range().start - self.copies.len() as u64;
        self.salvage.is_end_known.then_some(first)
    }

    /// Set if the end of the log looks like a torn write, although it had reached this index.
    pub fn recorded_last_index(&self) -> Option<u64> {
        self.salvage.recorded_last_index
    }

    /// The entry at [`Self::intact_from`].
    pub fn first_intact(&self) -> Option<LogId> {
        self.log_id_at(Part::After, self.intact_from()?)
    }

    /// Extends the intact end of the log with a result of [`entries_before`] for [`Self::first_intact`]. Returns
    /// whether it has grown.
    pub fn prepend(&mut self, entries: Vec<Bytes>) -> bool {
        let count = self.copies.len();
        for bytes in entries {
            let (Ok(Entry { log_id, .. }), Some(next)) = (Entry::decode(bytes.clone()), self.first_intact())
            else {
                break;
            };
            // The entries come from another member. A gap or a later leader would make the log invalid.
            let precedes = next.index.checked_sub(1) == Some(log_id.index) && log_id < next;
            if !precedes || self.copied_bytes >= MAX_COPIED_BYTES {
                break;
            }
            // The other member may have diverged, so take only what is lost here.
            let bytes = self.own_entry(log_id).unwrap_or(bytes);
            self.copied_bytes += bytes.len();
            self.copies.insert(log_id.index, (log_id, bytes));
        }
        self.copies.len() > count
    }

    /// Applies [`entries_before`] to the readable parts. Each of them was once contiguous in the log.
    pub fn entries_before(&mut self, from: u64, before: LogId) -> io::Result<Vec<Bytes>> {
        for entries in self.salvage.runs() {
            let found = entries_before(from, before, |index| {
                entries.get(index)?.map(Entry::decode).transpose()
            })?;
            if !found.is_empty() {
                return Ok(found);
            }
        }
        Ok(Vec::new())
    }

    fn own_entry(&mut self, log_id: LogId) -> Option<Bytes> {
        self.salvage.runs().find_map(|run| {
            let found = log_id_from_prefix(log_id.index, run.prefix_at(log_id.index)?);
            run.get(log_id.index).ok()?.filter(|_| found == log_id)
        })
    }

    fn log_id_at(&self, part: Part, index: u64) -> Option<LogId> {
        match self.copies.get(&index) {
            Some((log_id, _)) if part == Part::After => Some(*log_id),
            _ => Some(log_id_from_prefix(
                index,
                self.salvage.part(part).prefix_at(index)?,
            )),
        }
    }

    /// The last readable entry, whether or not it continues a snapshot.
    pub fn last_index(&self) -> Option<u64> {
        let ends = [&self.salvage.before, &self.salvage.after].map(|entries| entries.range().end);
        ends.into_iter().max()?.checked_sub(1)
    }

    /// Whether `part` has the entry that follows `snapshot`, in the same history.
    pub fn continues(&self, part: Part, snapshot: Option<LogId>) -> bool {
        let log_id_at = |index| self.log_id_at(part, index);
        let Some(snapshot) = snapshot else {
            return log_id_at(0).is_some();
        };
        // The part may begin right after the snapshot, so it need not have the snapshot's last entry.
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
        // The copies are contiguous only with the part after the damage.
        let copies = self.copies.into_iter().filter(|_| part == Some(Part::After));
        self.salvage.replace(Replacement {
            purged: snapshot.map(|last| (last.index, encode_log_id(&last))),
            vote: vote.as_ref().map(encode_vote),
            copies: copies.map(|(index, (_, entry))| (index, entry)).collect(),
            entries: part,
            keeps_segments,
        })
    }
}

/// Reads a log backwards from the entry `before` toward the index `from`. Returns nothing unless the log has
/// that entry. If it has, then by Raft's log matching property the result is the same in every log with that
/// entry, whether or not it is committed.
pub fn entries_before(
    from: u64,
    before: LogId,
    mut entry_at: impl FnMut(u64) -> io::Result<Option<Entry>>,
) -> io::Result<Vec<Bytes>> {
    let mut entries = Vec::new();
    if entry_at(before.index)?.is_none_or(|entry| entry.log_id != before) {
        return Ok(entries);
    }
    let mut bytes = 0;
    for index in (from..before.index).rev() {
        let Some(mut entry) = entry_at(index)?.filter(|_| bytes < READ_BYTES) else {
            break;
        };
        let encoded = entry.encoded();
        bytes += encoded.len();
        entries.push(encoded);
    }
    // A running member may have truncated its log meanwhile.
    if entry_at(before.index)?.is_none_or(|entry| entry.log_id != before) {
        entries.clear();
    }
    Ok(entries)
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
