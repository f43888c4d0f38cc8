//! Holds bulk reads to a share of the cores while the member has other requests to serve.
//!
//! A thread of their own is not enough where cores are few. A put wakes a dozen threads on its way, and each that finds no
//! idle core waits for the end of another's time slice, some milliseconds. So bulk work is done in short slices, and pays
//! for each with a pause: reading, converting and sending, of all clients together.
//!
//! It is a token bucket: what was not used in the last [`SAVED_FOR`] may be used at once. So a list now and then has no
//! pauses, and neither has any number of them on a member that does nothing else.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

use crate::metrics::Counter;

const SAVED_FOR: Duration = Duration::from_secs(2);
/// After another request, more of them are expected for this long.
const BUSY_FOR: Duration = Duration::from_millis(100);
/// A shorter pause would cost more than it gives. It is added to the next one.
const MIN_PAUSE: Duration = Duration::from_micros(200);

pub struct BulkThrottle {
    /// What bulk work gets, in percent of one core.
    share: u32,
    pauses: Counter,
    /// Whether another request came since the last slice.
    has_others: AtomicBool,
    bucket: Mutex<Bucket>,
}

struct Bucket {
    /// When it will be full again, if no more work is done.
    full_at: Instant,
    busy_until: Instant,
}

impl BulkThrottle {
    /// For `percent` of so many cores.
    pub fn new(cores: usize, percent: u32) -> BulkThrottle {
        let now = Instant::now();
        BulkThrottle {
            share: cores as u32 * percent,
            pauses: Counter::default(),
            has_others: AtomicBool::new(false),
            bucket: Mutex::new(Bucket {
                full_at: now,
                busy_until: now,
            }),
        }
    }

    /// How many pauses it has asked for.
    pub fn pauses(&self) -> u64 {
        self.pauses.get()
    }

    /// A request was served that is no bulk read.
    pub fn note_other_request(&self) {
        // Mostly it is set, and reading leaves it in the caches of all cores.
        if !self.has_others.load(Ordering::Relaxed) {
            self.has_others.store(true, Ordering::Relaxed);
        }
    }

    /// Pays for a slice of the current task. Other tasks get their turn in any case.
    pub async fn pause_task(&self, slice: Duration) {
        match self.pause_after(slice, Instant::now()) {
            Some(pause) => tokio::time::sleep(pause).await,
            None => tokio::task::yield_now().await,
        }
    }

    /// Pays for all that this thread has done since the last call. For threads that do nothing but bulk work.
    pub fn pause_thread(&self) {
        thread_local!(static PAID: Cell<Duration> = const { Cell::new(Duration::ZERO) });
        let used = thread_cpu_time();
        if let Some(pause) = self.pause_after(used.saturating_sub(PAID.replace(used)), Instant::now()) {
            std::thread::sleep(pause);
        }
    }

    fn pause_after(&self, slice: Duration, now: Instant) -> Option<Duration> {
        let mut bucket = self.bucket.lock().unwrap_or_else(PoisonError::into_inner);
        if self.has_others.swap(false, Ordering::Relaxed) {
            bucket.busy_until = now + BUSY_FOR;
        }
        let if_empty = now + SAVED_FOR;
        bucket.full_at = bucket.full_at.max(now) + slice * 100 / self.share;
        if bucket.busy_until <= now {
            bucket.full_at = bucket.full_at.min(if_empty);
        }
        let pause = bucket.full_at.saturating_duration_since(if_empty);
        (pause >= MIN_PAUSE)
            .then_some(pause)
            .inspect(|_| self.pauses.increment())
    }
}

/// Runs a slice, and returns how much time of a core it took.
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

    /// A reader that never rests, on a clock of its own.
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

        /// The percent of a core that it gets in the next milliseconds.
        fn percent(&mut self, ms: u64, has_others: bool) -> u64 {
            let (end, mut slices) = (self.now + Duration::from_millis(ms), 0);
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
    fn beside_other_requests_it_gets_its_share_of_the_cores_and_alone_all_it_takes() {
        for (cores, percent) in [(2, 24), (4, 48), (16, 100)] {
            let mut reader = Reader::on(cores);
            assert_eq!(reader.percent(10_000, false), 100);
            assert_eq!(reader.percent(1000, true), percent, "no debt, and nothing saved");
            reader.now += BUSY_FOR;
            assert_eq!(reader.percent(1000, false), 100);
        }
    }

    #[test]
    fn a_list_now_and_then_has_no_pauses() {
        let mut reader = Reader::on(2);
        for _ in 0..3 {
            assert_eq!(reader.percent(600, true), 100);
            assert!(reader.percent(600, true) < 50);
            reader.now += Duration::from_secs(60);
        }
    }
}
