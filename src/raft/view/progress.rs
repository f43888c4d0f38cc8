//! The role and log positions that openraft reports, without openraft's types.

use std::collections::BTreeMap;

use openraft::ServerState;

use crate::journal::{Id, Role};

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

/// The journal's name for a role.
pub fn role(state: ServerState) -> Role {
    match state {
        ServerState::Learner => Role::Learner,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Leader => Role::Leader,
        ServerState::Shutdown => Role::Stopped,
    }
}
