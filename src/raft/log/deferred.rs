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

use std::task::Poll;
use std::{io, vec};

use futures::{Stream, stream};

use super::log_store::LogStore;
use crate::raft::{Entry, LogId};

/// The number of placeholders after which heartbeats and votes get a turn.
const YIELD_INTERVAL: u64 = 16_384;

/// Placeholders for the entries `from..to`. Never reads the disk.
pub(super) fn placeholders(log: &LogStore, from: u64, to: u64) -> impl Stream<Item = io::Result<Entry>> {
    let last = log.log_id_at(to.saturating_sub(1)).ok().flatten();
    let mut previous: Option<LogId> = None;
    let mut indexes = from..to;
    let mut budget = YIELD_INTERVAL;
    stream::poll_fn(move |cx| {
        budget -= 1;
        if budget == 0 {
            budget = YIELD_INTERVAL;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(indexes.next().map(|index| {
            let log_id = match previous.zip(last) {
                // The entries of one leader are consecutive, so most need no lookup.
                Some((previous, last)) if previous.leader_id == last.leader_id => LogId { index, ..last },
                _ => log.log_id_at(index)?.ok_or_else(|| missing(index))?,
            };
            previous = Some(log_id);
            Ok(Entry::deferred(log_id, to))
        }))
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

#[cfg(test)]
mod tests {
    use futures::{FutureExt, StreamExt, TryStreamExt};
    use openraft::EntryPayload;
    use openraft::entry::RaftEntry;
    use openraft::storage::{IOFlushed, RaftLogStorage};

    use super::*;
    use crate::raft::CommandBytes;
    use crate::raft::entry::new_log_id;
    use crate::raft::tests::empty_log;

    #[test]
    async fn long_range_of_several_terms_yields_and_loads_in_pieces() {
        let end = YIELD_INTERVAL + 10;
        let command = EntryPayload::Normal(CommandBytes(vec![7; 100].into()));
        let entry = |index| Entry::new(new_log_id(index / 5000, 1, index), command.clone());
        let mut log = empty_log();
        log.append((0..end).map(entry), IOFlushed::noop()).await.unwrap();
        assert!(placeholders(&log, 0, end).count().now_or_never().is_none());

        let deferred: Vec<Entry> = placeholders(&log, 0, end).try_collect().await.unwrap();
        assert_eq!(deferred.len() as u64, end);
        let mut loader = EntryLoader::new(&log);
        for (index, mut next) in (0..).zip(deferred) {
            assert_eq!(next.size(), 0);
            loader.load(&mut next).await.unwrap();
            assert_eq!(next, entry(index));
            assert!(loader.loaded.len() * next.size() < 1 << 20);
        }
        assert!(
            loader
                .load(&mut Entry::deferred(entry(end).log_id, end + 1))
                .await
                .is_err()
        );
    }
}
