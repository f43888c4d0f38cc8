//! The writes that are queued for the log and not durable yet.
//!
//! A leader commits through its followers, and a follower that catches up receives entries as fast as the
//! network allows. Nothing else makes either wait for its own disk. The backlog bounds the memory of those
//! writes, and its age shows whether the disk is keeping up.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// Clones share the backlog.
#[derive(Clone)]
pub struct Backlog(watch::Sender<Writes>);

struct Writes {
    /// The start and size of each write, oldest first.
    queue: VecDeque<(Instant, usize)>,
    bytes: usize,
    max_bytes: usize,
    blocked_since: Option<Instant>,
}

impl Writes {
    fn is_full(&self) -> bool {
        self.bytes > self.max_bytes
    }
}

impl Backlog {
    /// New entries wait while the backlog exceeds `max_bytes`. Requests already in flight can still add to it.
    pub(super) fn new(max_bytes: usize) -> Backlog {
        Backlog(watch::Sender::new(Writes {
            queue: VecDeque::new(),
            bytes: 0,
            max_bytes,
            blocked_since: None,
        }))
    }

    /// Adds a write.
    pub(super) fn push(&self, bytes: usize) {
        self.0.send_if_modified(|writes| {
            let now = Instant::now();
            writes.queue.push_back((now, bytes));
            writes.bytes += bytes;
            if writes.is_full() {
                writes.blocked_since.get_or_insert(now);
            }
            // Receivers wait only for room, which a push never makes.
            false
        });
    }

    /// Removes the oldest write: the log completes writes in order.
    pub(super) fn pop(&self) {
        self.0.send_if_modified(|writes| {
            let was_full = writes.is_full();
            let oldest = writes.queue.pop_front();
            let (_, bytes) = oldest.expect("a write is pushed before it completes");
            writes.bytes -= bytes;
            // A completed write is progress, so the blocked time starts over even if the backlog is still
            // full.
            writes.blocked_since = writes.is_full().then(Instant::now);
            was_full
        });
    }

    /// The total size of the writes.
    pub fn bytes(&self) -> u64 {
        self.0.borrow().bytes as u64
    }

    /// How long the oldest write has waited.
    pub fn lag(&self) -> Duration {
        let oldest = self.0.borrow().queue.front().copied();
        oldest.map_or(Duration::ZERO, |(queued_at, _)| queued_at.elapsed())
    }

    /// Since when the backlog has been full, without a write that completed.
    pub fn blocked_since(&self) -> Option<Instant> {
        self.0.borrow().blocked_since
    }

    /// Waits until the backlog is within its bound.
    pub async fn wait_for_room(&self) {
        if self.0.borrow().is_full() {
            // `self` holds the sender, so this cannot fail.
            let _ = self.0.subscribe().wait_for(|writes| !writes.is_full()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test(start_paused)]
    async fn full_backlog_blocks_until_a_write_completes() {
        let backlog = Backlog::new(1000);
        backlog.push(1000);
        assert!(backlog.wait_for_room().now_or_never().is_some());
        tokio::time::advance(Duration::from_secs(2)).await;
        backlog.push(1);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(backlog.lag(), Duration::from_secs(3));
        assert_eq!(backlog.blocked_since().unwrap().elapsed(), Duration::from_secs(1));

        let mut waiting = std::pin::pin!(backlog.wait_for_room());
        assert!(waiting.as_mut().now_or_never().is_none());
        backlog.pop();
        assert!(waiting.now_or_never().is_some() && backlog.blocked_since().is_none());
        assert_eq!(backlog.lag(), Duration::from_secs(1));
        backlog.pop();
        assert_eq!(backlog.lag(), Duration::ZERO);
    }
}
