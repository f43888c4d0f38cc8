//! Shortens a new leader's search for the end of each follower's log.
//!
//! openraft finds it by binary search, with a round trip for each step, and commits nothing meanwhile. But a
//! voter has reported its last entry with its vote. If the leader's log has that entry, the logs are equal up
//! to it (Raft's log matching property). So the steps before it need no request. If the voter rejects a step
//! after it, the entry is openraft's hint for the next step.
//!
//! The voter has those entries on disk, and only a later leader can remove them. They are from earlier terms,
//! so counting them commits nothing: the leader's own first entry still goes to the voter.

use std::collections::BTreeMap;

use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;

use crate::raft::entry::LeaderId;
use crate::raft::log::log_store::LogStore;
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
    /// Records the last entry of a voter that granted its vote. Only a later leader can have changed `own_log`
    /// since the request, and then nothing is replicated for this election.
    pub fn record(&self, voter: u64, election: LeaderId, last: LogId, own_log: &LogStore) {
        // Log matching applies only if this member has the same entry.
        if !own_log.log_id_at(last.index).is_ok_and(|own| own == Some(last)) {
            return;
        }
        let mut voters = self.0.lock();
        voters.retain(|_, known| known.election >= election);
        let log = VoterLog {
            election,
            last,
            searched: None,
        };
        voters.insert(voter, log);
    }

    /// The last entry that the voter had when it elected `leader`.
    pub fn last(&self, voter: u64, leader: LeaderId) -> Option<LogId> {
        let voters = self.0.lock();
        let log = voters.get(&voter)?;
        (log.election == leader).then_some(log.last)
    }

    /// The last log id of `request`, if the voter is known to have it.
    pub fn skip(&self, voter: u64, request: &AppendEntriesRequest<Types>) -> Option<LogId> {
        let step = request
            .entries
            .last()
            .map(|entry| entry.log_id)
            .or(request.prev_log_id)?;
        let mut voters = self.0.lock();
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
    use openraft::EntryPayload;
    use openraft::entry::RaftEntry;
    use openraft::storage::{IOFlushed, RaftLogStorage};

    use super::*;
    use crate::raft::entry::{leader_id, new_log_id};
    use crate::raft::tests::empty_log;
    use crate::raft::{Entry, Vote};

    const VOTER: u64 = 2;

    /// The leader's log has 100 entries from each of the terms 3 and 4.
    fn own(index: u64) -> LogId {
        new_log_id(3 + index / 100, 3, index)
    }

    /// The state after the election of term 5.
    async fn elected_by(last: LogId) -> VoterLogs {
        let mut log = empty_log();
        let entries = (0..200).map(|index| Entry::new(own(index), EntryPayload::Blank));
        log.append(entries, IOFlushed::noop()).await.unwrap();
        let logs = VoterLogs::default();
        logs.record(VOTER, leader_id(5, 1), last, &log);
        logs
    }

    fn skips(logs: &VoterLogs, term: u64, index: u64) -> bool {
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(term, 1),
            prev_log_id: Some(own(index)),
            entries: Vec::new(),
            leader_commit: None,
        };
        logs.skip(VOTER, &request).is_some()
    }

    #[test]
    async fn advancing_steps_are_skipped_even_if_the_voter_missed_a_term() {
        for last in [60, 99, 100, 199] {
            let logs = elected_by(own(last)).await;
            assert!(!skips(&logs, 5, last + 1));
            assert!(skips(&logs, 5, 50) && skips(&logs, 5, last));
            assert!(!skips(&logs, 5, last), "replication begins here");
            assert_eq!(logs.last(VOTER, leader_id(5, 1)), Some(own(last)));
        }
    }

    #[test]
    async fn diverged_log_is_searched() {
        for last in [new_log_id(3, 3, 100), new_log_id(2, 3, 60), new_log_id(3, 3, 300)] {
            let logs = elected_by(last).await;
            assert!(!skips(&logs, 5, 50));
            assert_eq!(logs.last(VOTER, leader_id(5, 1)), None);
        }
    }

    #[test]
    async fn vote_in_another_election_is_ignored() {
        let logs = elected_by(own(60)).await;
        assert!(!skips(&logs, 6, 50));
        assert_eq!(logs.last(VOTER, leader_id(6, 1)), None);
    }
}
