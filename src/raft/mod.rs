//! Replication: openraft on top of this project's log, state machine and network. No other module refers to
//! openraft.
//!
//! A command becomes an entry of the leader's log. The leader sends it to the followers while its own disk
//! writes it. Once a majority has the entry it is committed, and every member applies it:
//!
//! ```text
//!   proposals ──► log ──► network ──► the followers' logs
//!                  └── committed ──► apply ──► state, watchers, response to the proposer
//! ```
//!
//! | module | |
//! |---|---|
//! | [`entry`] | entries, votes and memberships, with their encodings |
//! | [`log`] | openraft's log storage |
//! | [`proposals`] | proposes commands, locally or through the leader |
//! | [`apply`] | applies committed entries to [`state`](pontoon_store::state), and persists the result in the background |
//! | [`snapshot`] | snapshot files and the snapshot policy, which allow the log to be purged |
//! | [`network`] | the client side of the RPCs between members |
//! | [`peer_service`] | the server side |
//! | [`leadership`] | elections, leader placement and availability, as a state machine without I/O |
//! | [`health`] | shares that machine, and publishes its state |
//! | [`read_index`] | linearizable reads |
//! | [`membership`] | membership changes, one at a time |
//! | [`view`] | the leader, membership and log positions that openraft reports |
//! | [`resources`] | keeps the log and the state within the disk and the memory |
//! | [`recovery`] | restarts, repairs, rollbacks, and clusters that start from earlier data |
//! | [`replica`] | opens and runs all of this: the handle that the server uses |
//! | `settings` | openraft's settings: timeouts, log retention, safety-critical options |
//! | `runtime` | openraft's async runtime |
//! | [`identity`] | member id and cluster id |
//! | [`fatal_error`] | errors that must stop this member |

pub mod apply;
pub mod entry;
pub mod fatal_error;
pub mod health;
pub mod identity;
pub mod leadership;
pub mod log;
pub mod membership;
pub mod network;
pub mod peer_service;
pub mod proposals;
pub mod quorum;
pub mod read_index;
pub mod recovery;
pub mod replica;
pub mod resources;
mod runtime;
mod settings;
pub mod snapshot;
#[cfg(test)]
mod tests;
pub mod view;

pub use openraft::EntryPayload;
use pontoon_proto::error::Error;
use pontoon_proto::pb::pontoon::command::reply::Response;

pub use self::entry::{CommandBytes, Entry, LogId, Node, Role, StoredMembership, Vote};
pub use self::settings::Timing;

/// The result of applying a command, which its proposer receives.
#[derive(Debug, Clone)]
pub struct CommandResult {
    pub response: Result<Response, Error>,
    /// When the committed entry reached this member's state machine. `None` if another member sent the result.
    pub committed_at: Option<tokio::time::Instant>,
}

impl std::fmt::Display for CommandResult {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.response {
            Ok(_) => f.write_str("done"),
            Err(error) => write!(f, "refused: {error}"),
        }
    }
}

/// Why a proposal has no result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProposeError {
    /// The command is definitely not in any log, and may be proposed again.
    NotProposed(String),
    /// Likewise, because the leader has no space for it.
    NoSpace(pontoon_proto::pb::pontoon::peer::Shortage),
    /// The command may or may not be committed.
    Unknown(String),
}

openraft::declare_raft_types!(
    /// The type configuration for openraft.
    pub Types:
        D = CommandBytes,
        R = CommandResult,
        NodeId = u64,
        Node = Node,
        Entry = Entry,
        AsyncRuntime = runtime::Runtime,
);

/// openraft's handle, over our types.
pub type Raft = openraft::Raft<Types, apply::state_machine::StateMachine>;
/// The last log id and membership of a snapshot.
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;
/// A snapshot file with its metadata.
pub type Snapshot = openraft::type_config::alias::SnapshotOf<Types, snapshot::SnapshotFile>;
