//! Shortens a new leader's search for the end of each follower's log.
//!
//! openraft finds it by binary search, with a round trip for each step, and commits nothing meanwhile. But a
//! voter has reported its last entry with its vote. If the leader's last entry is that one, or a later one
//! from the same leader, the logs are equal up to it (Raft's log matching property). So the steps before it
//! need no request.
//!
//! The voter has those entries on disk, and only a later leader can remove them. They are from earlier terms,
//! so counting them commits nothing: the leader's own first entry still goes to the voter.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use openraft::raft::{AppendEntriesRequest, VoteRequest};
use pontoon_proto::poison::IgnorePoison;

use crate::raft::entry::LeaderId;
use crate::raft::{LogId, Types};

/// The logs of the members that voted for this one in its latest election.
#[derive(Default)]
pub struct VoterLogs(Mutex<BTreeMap<u64, VoterLog>>);

struct VoterLog {
    election: LeaderId,
    /// Its last entry, which is durable.
    last: LogId,
    /// The search has passed this index. A request that does not advance it begins replication, and must be
    /// sent.
    searched: Option<u64>,
}

impl VoterLogs {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, VoterLog>> {
        self.0.lock().ignore_poison()
    }

    /// Records the last entry of a voter that granted `request`.
    pub fn record(&self, voter: u64, request: &VoteRequest<Types>, last: LogId) {
        let is_prefix = |own: LogId| own.leader_id == last.leader_id && own.index >= last.index;
        if !request.last_log_id.is_some_and(is_prefix) {
            return;
        }
        let election = request.vote.leader_id;
        let mut voters = self.lock();
        voters.retain(|_, known| known.election >= election);
        let log = VoterLog {
            election,
            last,
            searched: None,
        };
        voters.insert(voter, log);
    }

    /// The last log id of `request`, if the voter is known to have it.
    pub fn skip(&self, voter: u64, request: &AppendEntriesRequest<Types>) -> Option<LogId> {
        let step = request
            .entries
            .last()
            .map(|entry| entry.log_id)
            .or(request.prev_log_id)?;
        let mut voters = self.lock();
        let log = voters
            .get_mut(&voter)
            .filter(|log| log.election == request.vote.leader_id)?;
        if step.index > log.last.index || Some(step.index) <= log.searched {
            return None;
        }
        log.searched = Some(step.index);
        Some(step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Vote;
    use crate::raft::entry::new_log_id;

    #[test]
    fn only_advancing_steps_within_a_matching_log_are_skipped() {
        let logs = VoterLogs::default();
        let election = VoteRequest::new(Vote::new(5, 1), Some(new_log_id(4, 3, 110)));
        logs.record(2, &election, new_log_id(4, 3, 100));
        logs.record(3, &election, new_log_id(3, 2, 100));
        let skips = |voter, term, index| {
            let request = AppendEntriesRequest {
                vote: Vote::new_committed(term, 1),
                prev_log_id: Some(new_log_id(4, 3, index)),
                entries: Vec::new(),
                leader_commit: None,
            };
            logs.skip(voter, &request).is_some()
        };
        assert!(!skips(3, 5, 50), "the voter's log may have diverged");
        assert!(!skips(2, 6, 50), "the voter voted in another election");
        assert!(!skips(2, 5, 101));
        assert!(skips(2, 5, 50) && skips(2, 5, 100));
        assert!(!skips(2, 5, 100), "replication begins here");
    }
}
