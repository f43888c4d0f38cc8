//! Discards a state that leaves no room for the snapshot that replaces it.
//!
//! A member with a full disk falls behind. If the others then delete its keys and purge their logs, it needs a
//! snapshot, and only that snapshot would free its disk. The [space policy](crate::raft::resources::disk_space::policy)
//! decides when to break this cycle. The member keeps its vote, purges its log up to the snapshot, and removes
//! its state and its own snapshot. It then looks like a member whose snapshot is missing, and the
//! [repair](super::startup) fetches one before Raft starts.

use pontoon_store::storage::wal::WalError;
use serde::{Deserialize, Serialize};

use super::files::purge;
use crate::raft::LogId;
use crate::raft::entry::new_log_id;
use crate::raft::fatal_error::FatalErrorSignal;
use crate::raft::recovery::open::{OpenError, Options, open_wal};
use crate::raft::snapshot::SnapshotStore;

/// The decision to discard the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObsoleteState {
    /// The last entry of the snapshot that did not fit.
    term: u64,
    leader: u64,
    index: u64,
    /// The addresses of the members, which no other file has afterward.
    pub peer_urls: Vec<String>,
}

impl ObsoleteState {
    pub fn new(last: LogId, peer_urls: Vec<String>) -> ObsoleteState {
        ObsoleteState {
            term: last.leader_id.term,
            leader: last.leader_id.node_id,
            index: last.index,
            peer_urls,
        }
    }

    /// Removes the files. This can be repeated after a crash, even once the new snapshot is installed. Blocks.
    pub fn discard(&self, options: &Options) -> Result<(), OpenError> {
        let (snapshots, newest) = SnapshotStore::open_damaged(options.fs.clone(), &options.snapshot_dir)?;
        if newest.is_some_and(|newest| newest.index >= self.index) {
            return Ok(());
        }
        let wal = match open_wal(options, &FatalErrorSignal::default()) {
            // The repair of the log may need the other files.
            Err(WalError::Corrupt(_)) => return Ok(()),
            opened => opened?,
        };
        // First, so that this member can never start with less than it has acknowledged.
        purge(&wal, new_log_id(self.term, self.leader, self.index))?;
        wal.close()?;
        snapshots.remove_unusable()?;
        for number in options.engines.numbers()? {
            options.engines.remove(number)?;
        }
        Ok(())
    }
}
