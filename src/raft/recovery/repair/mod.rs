//! Finds and repairs a damaged log, damaged versions, a damaged snapshot or a diverged state.
//!
//! Any read may find [`damage`]. [`scrub`] and [`log_scrub`] search for it, and [`agreement`] compares the
//! members' states. The store rewrites its own blocks (`mvcc::repair`), and `lifecycle::repair` restarts the
//! member if necessary.
//!
//! A running member repairs versions and its snapshot while it serves ([`online`]). Everything else is
//! repaired before Raft starts ([`startup`]). The member then needs a healthy snapshot, and an intact log
//! from there on. It takes the first that it can get ([`decision`]):
//!
//! 1. its current snapshot, a snapshot of its applied state, or its whole log ([`files`]);
//! 2. its own files, with [`copies`] of the damaged versions and entries from other members, which may be
//!    damaged in other places;
//! 3. the snapshot of a healthy member ([`fetch`]), which holds only committed entries;
//! 4. its own files, with placeholders for the damaged values ([`damaged_state`]).
//!
//! # Safety
//!
//! Raft assumes that a member keeps its vote and every entry that it has acknowledged. A member that has lost
//! an entry could help to elect a leader that lacks it, or be counted toward its commit (Alagappan et al.,
//! *Protocol-Aware Recovery for Consensus-Based Storage*, FAST 2018). So Raft does not start, and the member
//! neither votes nor acknowledges anything, until both assumptions hold again:
//!
//! * **The vote** is read from its copy, or from the log after the last damage. Without it there is no
//!   repair.
//! * **If the log is intact from index N to its end,** the snapshot must cover N − 1. Each lost entry is then
//!   either in the snapshot, or conflicts with a committed entry and can never be committed. This needs
//!   neither a leader nor a quorum. Any log that has the same entry N also has the same entries before it, so
//!   copying them lowers N, and restores exactly what was lost.
//! * **If the end of the log is lost,** or if N − 1 is never committed, the snapshot must cover the last
//!   entry of a leader that a quorum of the *other* voters has confirmed since this member stopped. No later
//!   leader had been elected then, so all of this member's acknowledgements went to that leader or to earlier
//!   ones. The leader's log has all entries that it sent itself, and all that earlier leaders can commit.
//! * **If the end only looks torn,** and the member's own snapshot or state has every entry up to the log's
//!   recorded end, the rest counts as a torn write, as it does after any crash.
//!
//! The damaged files stay until their replacement is durable and verified. A crash before that repeats the
//! repair.

mod agreement;
mod copies;
mod damage;
mod damaged_state;
mod decision;
mod fetch;
mod files;
mod log_scrub;
mod obsolete;
pub(in crate::raft) mod online;
mod own_state;
mod scrub;
mod serve;
mod startup;

use std::io;

use pontoon_proto::message;

pub use self::agreement::{Agreement, BUILD, Divergence, Provenance};
pub use self::copies::RepairService;
pub(in crate::raft) use self::damage::is_damaged_version;
pub use self::damage::{Damage, DamageKind};
pub(in crate::raft) use self::damaged_state::would_restore_any;
pub(in crate::raft) use self::log_scrub::LogScrubber;
pub use self::obsolete::ObsoleteState;
pub use self::online::OnlineRepair;
pub(in crate::raft) use self::own_state::snapshot_own_state;
pub use self::scrub::Scrubber;
pub use self::startup::StartupRepair;
use crate::raft::recovery::open::OpenError;

/// The outcome of a repair after which the member can start.
#[derive(Debug, PartialEq, Eq)]
pub enum Repaired {
    From(RepairSource),
    /// The member lacks some values, because no copy of them was found.
    WithPlaceholders,
}

/// Where the healthy copy came from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RepairSource {
    OwnSnapshot,
    OwnState,
    OwnLog,
    /// The member with this name.
    Peer(String),
}

impl std::fmt::Display for RepairSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            RepairSource::OwnSnapshot => "its own snapshot and log",
            RepairSource::OwnState => "its own applied state",
            RepairSource::OwnLog => "its own log",
            RepairSource::Peer(name) => name,
        })
    }
}

/// Why a member was not repaired.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    #[error("{}", message::no_healthy_copy(.0))]
    NoHealthyCopy(String),
    #[error("both copies of this member's vote are lost")]
    VoteLost,
    #[error(transparent)]
    Local(#[from] OpenError),
}

impl From<io::Error> for RepairError {
    fn from(error: io::Error) -> RepairError {
        RepairError::Local(error.into())
    }
}
