//! Bounds the memory of committed entries that wait to be applied.
//!
//! openraft collects all newly committed entries before it applies the first. A new leader, or a follower
//! whose commit index jumps, would hold its whole backlog in memory. The log therefore returns placeholders,
//! which hold only a log id, and the state machine loads the entries one read at a time:
//!
//! ```text
//!   log ── placeholders 1..900 ──► openraft ── with responders ──► state machine
//!    └──────────────────── entries 1..4, then 4..9, … ─────────────────► ┘
//! ```
//!
//! The entries are still there when they are loaded. Committed entries are never truncated, a purge waits for
//! its snapshot, and a snapshot waits for all earlier entries (`tests/openraft_contracts.rs`).

use std::{io, vec};

use futures::{Stream, stream};

use super::log_store::LogStore;
use crate::raft::Entry;

/// The number of placeholders after which heartbeats and votes get a turn.
const YIELD_INTERVAL: u64 = 16_384;

/// Placeholders for the entries `from..to`. Never reads the disk.
pub(super) fn placeholders(log: &LogStore, from: u64, to: u64) -> impl Stream<Item = io::Result<Entry>> {
    stream::unfold(from, move |index| async move {
        if index >= to {
            return None;
        }
        if index % YIELD_INTERVAL == 0 {
            tokio::task::yield_now().await;
        }
        let log_id = log
            .log_id_at(index)
            .and_then(|found| found.ok_or_else(|| missing(index)));
        Some((log_id.map(|log_id| Entry::deferred(log_id, to)), index + 1))
    })
}

/// Replaces consecutive placeholders with their entries.
pub struct EntryLoader<'a> {
    log: &'a LogStore,
    /// The rest of the last read.
    loaded: vec::IntoIter<Entry>,
}

impl<'a> EntryLoader<'a> {
    pub fn new(log: &'a LogStore) -> Self {
        EntryLoader {
            log,
            loaded: vec::IntoIter::default(),
        }
    }

    /// Loads `entry` if it is a placeholder. The entries that openraft replays at startup are complete.
    pub async fn load(&mut self, entry: &mut Entry) -> io::Result<()> {
        let Some(range_end) = entry.deferred_range_end() else {
            return Ok(());
        };
        let expected = entry.log_id;
        if self.loaded.as_slice().is_empty() {
            self.loaded = self.log.read(expected.index, range_end).await?.into_iter();
        }
        *entry = self.loaded.next().ok_or_else(|| missing(expected.index))?;
        assert_eq!(entry.log_id, expected, "a committed entry was replaced");
        Ok(())
    }
}

fn missing(index: u64) -> io::Error {
    io::Error::other(format!("committed entry {index} is not in the log"))
}
