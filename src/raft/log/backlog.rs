//! The writes that are queued for the log and not durable yet.
//!
//! A leader commits through its followers, so nothing else makes it wait for its own disk. The backlog bounds
//! the memory of those writes, and its age shows whether the disk is keeping up.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// New proposals wait while the backlog exceeds this size. Requests already in flight can still add to it.
const MAX_BYTES: usize = 32 << 20;

/// Clones share the backlog.
#[derive(Clone, Default)]
pub struct Backlog(watch::Sender<Writes>);

#[derive(Default)]
struct Writes {
    /// The start and size of each write, oldest first.
    queue: VecDeque<(Instant, usize)>,
    bytes: usize,
}

impl Backlog {
    /// Adds a write.
    pub(super) fn push(&self, bytes: usize) {
        self.0.send_if_modified(|writes| {
            writes.queue.push_back((Instant::now(), bytes));
            writes.bytes += bytes;
            false
        });
    }

    /// Removes the oldest write: the log completes writes in order.
    pub(super) fn pop(&self) {
        self.0.send_if_modified(|writes| {
            let was_full = writes.bytes > MAX_BYTES;
            writes.bytes -= writes.queue.pop_front().map_or(0, |(_, bytes)| bytes);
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

    /// Waits until the backlog is within its bound.
    pub async fn wait_for_room(&self) {
        if self.0.borrow().bytes > MAX_BYTES {
            // `self` holds the sender, so this cannot fail.
            let _ = self
                .0
                .subscribe()
                .wait_for(|writes| writes.bytes <= MAX_BYTES)
                .await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test(start_paused)]
    async fn full_backlog_blocks_until_a_write_completes() {
        let backlog = Backlog::default();
        backlog.push(MAX_BYTES);
        assert!(backlog.wait_for_room().now_or_never().is_some());
        tokio::time::advance(Duration::from_secs(2)).await;
        backlog.push(1);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(backlog.lag(), Duration::from_secs(3));

        let mut waiting = std::pin::pin!(backlog.wait_for_room());
        assert!(waiting.as_mut().now_or_never().is_none());
        backlog.pop();
        assert!(waiting.now_or_never().is_some());
        assert_eq!(backlog.lag(), Duration::from_secs(1));
        backlog.pop();
        assert_eq!(backlog.lag(), Duration::ZERO);
    }
}
