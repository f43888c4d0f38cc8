//! The progress of a large message to one peer, according to the peer's reports.
//!
//! On a slow link, one message can take longer than any timeout. So the timeouts limit stalls instead. Only
//! the receiver can show that a message moves: a sender's writes merely fill its socket buffer, and probes use
//! another connection, which works even if all large packets are dropped.
//!
//! | timer | restarts when |
//! |---|---|
//! | append streams, pings | any bytes of an incomplete message arrive |
//! | failure to commit, and with it availability | a message gets further than ever before, within the [`allowance`] |
//!
//! A message that is sent again must get time to complete. But if it never does, the leader must be replaced,
//! so the repeated bytes do not count for a commit.
//!
//! A slow message also fills the queues of its sender's uplink. Probes are then late, which must not count as
//! packet loss: a transfer of leadership would only abort the message.

use std::time::Duration;

use tokio::time::Instant;

use crate::raft::Timing;

/// How long progress may put off the replacement of a leader that commits nothing. The replacement then comes
/// when the waiting requests time out, as only the leader's link may be slow. If every link is, some entries
/// must still get through, so the time doubles with each of the recent `moves` of leadership.
pub(super) fn allowance(timing: Timing, moves: u32) -> Duration {
    5 * timing.patience() * 2u32.pow(moves.min(16))
}

#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The last entry of the peer's log, which identifies the message that follows it.
    after_index: u64,
    bytes: u64,
    most_bytes: u64,
    /// When any bytes last arrived.
    pub moved_at: Option<Instant>,
    /// When bytes last arrived for the first time.
    pub advanced_at: Option<Instant>,
    /// When a message last was incomplete in two reports, and had grown between them.
    pub slow_at: Option<Instant>,
}

impl Progress {
    /// Records that `bytes` of the message after this entry have arrived.
    pub fn record(&mut self, now: Instant, after_index: u64, bytes: u64) {
        if bytes > 0 && bytes != self.bytes {
            self.moved_at = Some(now);
        }
        if (1..bytes).contains(&self.bytes) {
            self.slow_at = Some(now);
        }
        if after_index != self.after_index {
            self.after_index = after_index;
            self.most_bytes = 0;
        }
        if bytes > self.most_bytes {
            self.most_bytes = bytes;
            self.advanced_at = Some(now);
        }
        self.bytes = bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_bytes_move_a_message_but_do_not_advance_it() {
        let mut now = Instant::now();
        let mut progress = Progress::default();
        for (after_index, bytes, has_moved, has_advanced) in [
            (7, 0, false, false),
            (7, 50, true, true),
            (7, 50, false, false),
            // The message is sent again.
            (7, 0, false, false),
            (7, 20, true, false),
            (7, 60, true, true),
            // The next message follows.
            (8, 10, true, true),
            (9, 0, false, false),
        ] {
            now += Duration::from_millis(100);
            progress.record(now, after_index, bytes);
            let actual = (progress.moved_at == Some(now), progress.advanced_at == Some(now));
            assert_eq!(
                actual,
                (has_moved, has_advanced),
                "{bytes} bytes after {after_index}"
            );
        }
    }
}
