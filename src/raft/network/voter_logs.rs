//! Shortens a new leader's search for the end of each follower's log.
//!
//! openraft finds it by binary search, with a round trip for each step, and commits nothing meanwhile. But a
//! voter has reported its last entry with its vote. If the leader's log has that entry too, the logs are
//! equal up to it (Raft's log matching property), so the steps before it need no request.
//!
//! The voter has those entries on disk, and only a later leader can remove them. They are from earlier terms,
//! so counting them commits nothing: the leader's own first entry still goes to the voter.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use openraft::raft::AppendEntriesRequest;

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
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn record(&self, voter: u64, election: LeaderId, last: LogId) {
        let mut voters = self.lock();
        voters.retain(|_, known| known.election >= election);
        let log = VoterLog {
            election,
            last,
            searched: None,
        };
        voters.insert(voter, log);
    }

    /// The last log id of `request`, if the voter is known to have it. `is_in_log` checks the leader's own
    /// log.
    pub fn skip(
        &self,
        voter: u64,
        request: &AppendEntriesRequest<Types>,
        is_in_log: impl FnOnce(LogId) -> bool,
    ) -> Option<LogId> {
        let step = request
            .entries
            .last()
            .map(|entry| entry.log_id)
            .or(request.prev_log_id)?;
        let mut voters = self.lock();
        let log = voters
            .get_mut(&voter)
            .filter(|log| log.election == request.vote.leader_id)?;
        if step.index > log.last.index || Some(step.index) <= log.searched || !is_in_log(log.last) {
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
        logs.record(2, Vote::new(5, 1).leader_id, new_log_id(4, 3, 100));
        let skips = |term, index, logs_match| {
            let request = AppendEntriesRequest {
                vote: Vote::new_committed(term, 1),
                prev_log_id: Some(new_log_id(4, 3, index)),
                entries: Vec::new(),
                leader_commit: None,
            };
            logs.skip(2, &request, |_| logs_match).is_some()
        };
        assert!(!skips(5, 50, false), "the voter's log has diverged");
        assert!(!skips(6, 50, true), "the voter voted in another election");
        assert!(!skips(5, 101, true));
        assert!(skips(5, 50, true) && skips(5, 100, true));
        assert!(!skips(5, 100, true), "replication begins here");
    }
}
