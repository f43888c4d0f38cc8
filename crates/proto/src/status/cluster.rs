//! The state of all members as one of them sees it: the response of `/ui/state`.

use serde::{Deserialize, Serialize};

use super::event::Id;
use super::health::ClusterHealth;
pub use super::member_snapshot::{MemberSnapshot, Verbatim};

/// All members at one moment.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterSnapshot {
    /// The clock of the member that made the snapshot, in milliseconds.
    pub now: u64,
    #[serde(flatten)]
    pub health: ClusterHealth,
    pub members: Vec<MemberSnapshot>,
    /// `None` from 0.2.0 and earlier.
    pub leadership: Option<Leadership>,
}

impl ClusterSnapshot {
    /// The member that made the snapshot.
    pub fn here(&self) -> Option<&MemberSnapshot> {
        self.members.iter().find(|member| member.here)
    }
}

/// The result of [`analyze`](super::failover::analyze).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Leadership {
    /// The last failovers, oldest first.
    pub failovers: Vec<Failover>,
    /// The last change of leader in one line; `None` before the first election.
    pub headline: Option<String>,
}

/// The end of a leader's term. Times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Failover {
    pub leader: Id,
    pub term: u64,
    /// When clients began to wait.
    pub at: u64,
    /// When the first voter recorded the loss.
    pub noticed_at: u64,
    /// What happened to the leader, as a predicate: "crashed".
    pub cause: String,
    /// The next leader, if there is one yet.
    pub elected: Option<Election>,
}

/// A `leader-elected` record.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Election {
    pub leader: Id,
    pub term: u64,
    pub at: u64,
}
