//! Detects a dead connection without closing a slow one.
//!
//! An HTTP/2 ping waits behind the data in the socket buffers, which takes many seconds on a slow link. So
//! hyper only sends the pings, and their timeout is here: a connection is dead if nothing at all arrives on
//! it, and the peer reports no progress in receiving either.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

/// An idle connection is pinged at this interval.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(2);
/// How long a connection may be silent after a ping.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns when the peer last reported that more of a request had arrived.
pub type Progress = Arc<dyn Fn() -> Option<Instant> + Send + Sync>;

/// Returns once the connection is dead. `read_at` is when it last received any bytes.
pub(crate) async fn wait_until_dead(read_at: impl Fn() -> Instant, progress: Option<Progress>) {
    let alive_at = || {
        let progress_at = progress.as_ref().and_then(|progress| progress());
        progress_at.into_iter().fold(read_at(), Instant::max)
    };
    loop {
        let since = alive_at();
        sleep_until(since + PING_INTERVAL).await;
        if alive_at() > since {
            continue;
        }
        // If this process was paused, the ping is only sent now.
        sleep(PING_TIMEOUT).await;
        if alive_at() == since {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// A source of times that advances with the clock until `end`.
    fn active_until(end: Instant) -> impl Fn() -> Instant {
        move || Instant::now().min(end)
    }

    #[test(start_paused)]
    async fn connection_is_dead_four_seconds_after_its_last_read_or_progress() {
        for (read_s, progress_s, dead_s) in [(0, 0, 4), (7, 0, 11), (0, 61, 65), (9, 3, 13)] {
            let start = Instant::now();
            let progress_at = active_until(start + progress_s * SECOND);
            let progress: Progress = Arc::new(move || Some(progress_at()));
            wait_until_dead(active_until(start + read_s * SECOND), Some(progress)).await;
            assert_eq!(start.elapsed(), dead_s * SECOND);
        }
    }
}
