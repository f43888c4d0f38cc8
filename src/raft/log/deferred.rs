//! Bounds the memory of committed entries that wait to be applied.
//!
//! openraft collects all newly committed entries before it applies the first. A new leader, or a follower
//! whose commit index jumps, would hold its whole backlog in memory. The log therefore returns placeholders,
//! which hold only a log id, and the state machine
//! loads the entries one read at a time, in `apply/entry_loader.rs`:
//!
//! ```text
//!   log ── placeholders 1..900 ──► openraft ── with responders ──► state machine
//!    └──────────────────── entries 1..4, then 4..9, … ─────────────────► ┘
//! ```
//!
//! The entries are still there when they are loaded. Committed entries are never truncated, a purge waits for
//! its snapshot, and a snapshot waits for all earlier entries (`tests/openraft_contracts.rs`).

use std::io;
use std::task::Poll;

use futures::{Stream, stream};

use crate::raft::{Entry, LogId};

/// The number of placeholders after which heartbeats and votes get a turn.
pub const YIELD_INTERVAL: u64 = 16_384;

/// Placeholders for the entries `from..to`. `log_id_at` must not read the disk.
pub fn placeholders(
    log_id_at: impl Fn(u64) -> io::Result<Option<LogId>>,
    from: u64,
    to: u64,
) -> impl Stream<Item = io::Result<Entry>> {
    let last = log_id_at(to.saturating_sub(1)).ok().flatten();
    let mut previous: Option<LogId> = None;
    let mut indexes = from..to;
    let mut budget = YIELD_INTERVAL;
    stream::poll_fn(move |cx| {
        budget -= 1;
        // The stream is always ready, so a long range would otherwise occupy the consensus thread.
        if budget == 0 {
            budget = YIELD_INTERVAL;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(indexes.next().map(|index| {
            let log_id = match previous.zip(last) {
                // The entries of one leader are consecutive, so most need no lookup.
                Some((previous, last)) if previous.leader_id == last.leader_id => LogId { index, ..last },
                _ => log_id_at(index)?.ok_or_else(|| missing(index))?,
            };
            previous = Some(log_id);
            Ok(Entry::deferred(log_id, to))
        }))
    })
}

pub fn missing(index: u64) -> io::Error {
    io::Error::other(format!("committed entry {index} is not in the log"))
}
