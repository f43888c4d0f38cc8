//! Limits bulk reads to a share of the CPU while the member has other requests to serve, if
//! `--bulk-read-cpu-percent` is set.
//!
//! A put wakes a dozen threads along its path, and each one that finds no idle core waits for another
//! thread's time slice to end. With a limit, each slice of bulk work is therefore followed by a pause. The
//! limit covers reading, converting and sending, across all clients.
//!
//! The throttle is a token bucket: budget that went unused in the last [`BURST_WINDOW`] may be spent at once.
//! An occasional list request therefore never pauses, and neither does any number of them on an otherwise
//! idle member.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

use crate::metrics::Counter;

const BURST_WINDOW: Duration = Duration::from_secs(2);
/// The member counts as busy for this long after a non-bulk request.
const BUSY_FOR: Duration = Duration::from_millis(100);
/// A shorter pause would cost more than it gains, so it is added to the next pause.
const MIN_PAUSE: Duration = Duration::from_micros(200);

pub struct BulkThrottle {
    /// The budget for bulk work, in percent of one core. `None` means no limit.
    share: Option<u32>,
    pauses: Counter,
    /// Whether a non-bulk request has arrived since the last slice.
    has_others: AtomicBool,
    bucket: Mutex<Bucket>,
}

struct Bucket {
    /// When the bucket will be full again if no more work is done.
    full_at: Instant,
    busy_until: Instant,
}

impl BulkThrottle {
    /// Creates a throttle that allows `percent` percent of `cores` cores.
    pub fn new(cores: usize, percent: u32) -> BulkThrottle {
        let now = Instant::now();
        BulkThrottle {
            share: (percent < 100).then_some(cores as u32 * percent),
            pauses: Counter::default(),
            has_others: AtomicBool::new(false),
            bucket: Mutex::new(Bucket {
                full_at: now,
                busy_until: now,
            }),
        }
    }

    /// The number of pauses so far.
    pub fn pauses(&self) -> u64 {
        self.pauses.get()
    }

    /// Records that a non-bulk request was served.
    pub fn note_other_request(&self) {
        // The flag is usually set already, and only reading it keeps it in every core's cache.
        if !self.has_others.load(Ordering::Relaxed) {
            self.has_others.store(true, Ordering::Relaxed);
        }
    }

    /// Charges a slice of the current task, and pauses if the budget is exhausted.
    pub async fn pause_task(&self, slice: Duration) {
        if let Some(pause) = self.pause_after(slice, Instant::now()) {
            tokio::time::sleep(pause).await;
        }
    }

    fn pause_after(&self, slice: Duration, now: Instant) -> Option<Duration> {
        let share = self.share?;
        let mut bucket = self.bucket.lock();
        if self.has_others.swap(false, Ordering::Relaxed) {
            bucket.busy_until = now + BUSY_FOR;
        }
        let full_at_if_empty = now + BURST_WINDOW;
        bucket.full_at = bucket.full_at.max(now) + slice * 100 / share;
        if bucket.busy_until <= now {
            bucket.full_at = bucket.full_at.min(full_at_if_empty);
        }
        let pause = bucket.full_at.saturating_duration_since(full_at_if_empty);
        (pause >= MIN_PAUSE)
            .then_some(pause)
            .inspect(|_| self.pauses.increment())
    }
}

/// Runs a slice, and returns its result and the CPU time that it used.
pub fn timed<T>(slice: impl FnOnce() -> T) -> (T, Duration) {
    let before = thread_cpu_time();
    (slice(), thread_cpu_time().saturating_sub(before))
}

fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLICE: Duration = Duration::from_micros(100);

    /// A reader that reads continuously, on a simulated clock.
    struct Reader {
        throttle: BulkThrottle,
        now: Instant,
    }

    impl Reader {
        fn on(cores: usize) -> Reader {
            Reader {
                throttle: BulkThrottle::new(cores, 12),
                now: Instant::now(),
            }
        }

        /// Returns the percentage of a core that the reader gets in the next `ms` milliseconds.
        fn percent(&mut self, ms: u64, has_others: bool) -> u64 {
            let end = self.now + Duration::from_millis(ms);
            let mut slices = 0;
            while self.now < end {
                if has_others {
                    self.throttle.note_other_request();
                }
                self.now += SLICE;
                self.now += self.throttle.pause_after(SLICE, self.now).unwrap_or_default();
                slices += 1;
            }
            (10 * slices + ms / 2) / ms
        }
    }

    #[test]
    fn bulk_reads_are_throttled_only_alongside_other_requests() {
        for (cores, percent) in [(2, 24), (4, 48), (16, 100)] {
            let mut reader = Reader::on(cores);
            assert_eq!(reader.percent(10_000, false), 100);
            assert_eq!(
                reader.percent(1000, true),
                percent,
                "the bucket is empty, but not overdrawn"
            );
            reader.now += BUSY_FOR;
            assert_eq!(reader.percent(1000, false), 100);
        }
    }

    #[test]
    fn default_share_never_pauses() {
        let throttle = BulkThrottle::new(1, 100);
        throttle.note_other_request();
        assert_eq!(throttle.pause_after(10 * BURST_WINDOW, Instant::now()), None);
    }

    #[test]
    fn occasional_bulk_read_is_not_paused() {
        let mut reader = Reader::on(2);
        for _ in 0..3 {
            assert_eq!(reader.percent(600, true), 100);
            assert!(reader.percent(600, true) < 50);
            reader.now += Duration::from_secs(60);
        }
    }
}
