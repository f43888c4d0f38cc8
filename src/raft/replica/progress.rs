//! The role and log positions that openraft reports, without openraft's types.

use std::collections::BTreeMap;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;

use super::Replica;
use crate::journal::{Id, Role};
use crate::raft::LogId;

/// See the fields of the same names in [`MemberStatus`](crate::journal::status::member::MemberStatus).
pub struct Progress {
    pub role: Role,
    pub term: u64,
    pub voted_for: Id,
    pub first: u64,
    pub last: u64,
    pub snapshot: u64,
    pub matched: BTreeMap<Id, u64>,
}

impl Replica {
    /// This member's role and log positions.
    pub fn progress(&self) -> Progress {
        let metrics = self.raft().metrics().borrow_watched().clone();
        let index = |log_id: Option<LogId>| log_id.map_or(0, |log_id| log_id.index);
        let matched = metrics.replication.into_iter().flatten();
        Progress {
            role: match role(metrics.state) {
                // The member was deposed, but has not persisted the new vote yet.
                Role::Leader if !self.is_leader() => Role::Follower,
                role => role,
            },
            term: metrics.current_term,
            voted_for: Id(metrics.vote.leader_id.node_id),
            first: metrics.purged.map_or(0, |log_id| log_id.index + 1),
            last: metrics.last_log_index.unwrap_or(0),
            snapshot: index(metrics.snapshot),
            matched: matched.map(|(id, at)| (Id(id), index(at))).collect(),
        }
    }
}

/// The journal's name for a role.
pub(super) fn role(state: ServerState) -> Role {
    match state {
        ServerState::Learner => Role::Learner,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Leader => Role::Leader,
        ServerState::Shutdown => Role::Stopped,
    }
}
