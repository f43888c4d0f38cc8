//! Schedules the start of each operation.
//!
//! **Closed loop**: each client starts its next operation when the last one has ended, so the request rate
//! depends on the servers' speed. **Open loop**: operations are due at a fixed rate, the n-th at `n / rate`.
//! A client takes the next one that is due; if all clients are busy, it starts late. Its latency counts from
//! the due time. So a server that hangs for a second is charged with everything that was due in that second,
//! not just with the few operations that were pending ("coordinated omission").
//!
//! ```text
//!  begin            from                                until
//!    |    warm-up    |             measured               |
//!    0    1    2    3    4    5    6    7    8    9   10       due operations, open loop
//! ```
//!
//! Operations that were due before `until`, but for which no client was free by then, are counted as not
//! started.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

#[derive(Debug, Clone, Copy)]
pub struct Length {
    pub warmup: Duration,
    pub end: End,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum End {
    After(Duration),
    /// After this many measured operations.
    Total(u64),
}

#[derive(Debug, Clone, Copy)]
pub struct Interval {
    pub from: Instant,
    /// None if the load ends with its last operation.
    pub until: Option<Instant>,
}

pub struct Schedule {
    begin: Instant,
    pub interval: Interval,
    total: Option<u64>,
    /// Closed loop: operations started since `from`. Open loop: all operations started.
    started_count: AtomicU64,
    stopped: AtomicBool,
    open_loop: Option<OpenLoop>,
}

struct OpenLoop {
    rate: f64,
    /// The number of operations, including the warm-up.
    count: u64,
    /// One permit for each due operation that no client has taken.
    due: Semaphore,
    started: AtomicU64,
}

impl Schedule {
    /// Starts now. With a rate, [`Schedule::run_open_loop`] must run too.
    pub fn begin(length: Length, rate: Option<f64>) -> Schedule {
        let begin = Instant::now();
        let from = begin + length.warmup;
        let (until, total) = match length.end {
            End::After(duration) => (Some(from + duration), None),
            End::Total(total) => (None, Some(total)),
        };
        let open_loop = rate.map(|rate| OpenLoop {
            rate,
            count: count(rate, length),
            due: Semaphore::new(0),
            started: AtomicU64::new(0),
        });
        Schedule {
            begin,
            interval: Interval { from, until },
            total,
            started_count: AtomicU64::new(0),
            stopped: AtomicBool::new(false),
            open_loop,
        }
    }

    /// Ends the schedule early: no further operation starts.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
        if let Some(open_loop) = &self.open_loop {
            open_loop.due.close();
        }
    }

    /// Waits for the next operation. Returns its start time, or due time; None if there are no more.
    pub async fn next(&self) -> Option<Instant> {
        let Some(open_loop) = &self.open_loop else {
            return self.next_of_closed_loop();
        };
        open_loop.due.acquire().await.ok()?.forget();
        let number = self.started_count.fetch_add(1, Ordering::Relaxed);
        let is_over = self.interval.until.is_some_and(|until| Instant::now() >= until);
        if number >= open_loop.count || is_over {
            return None;
        }
        open_loop.started.fetch_add(1, Ordering::Relaxed);
        Some(self.begin + due_at(open_loop.rate, number))
    }

    fn next_of_closed_loop(&self) -> Option<Instant> {
        let now = Instant::now();
        if self.stopped.load(Ordering::Relaxed) || self.interval.until.is_some_and(|until| now >= until) {
            return None;
        }
        match self.total {
            Some(total) if now >= self.interval.from => {
                let number = self.started_count.fetch_add(1, Ordering::Relaxed);
                (number < total).then_some(now)
            }
            _ => Some(now),
        }
    }

    /// Releases the operations of an open loop when they are due. This blocks its thread, because an OS sleep
    /// is about 20× more precise than the runtime's timer, which has millisecond resolution.
    pub fn run_open_loop(&self, clients: usize) {
        let Some(open_loop) = &self.open_loop else { return };
        let mut released = 0;
        while released < open_loop.count && !open_loop.due.is_closed() {
            let due = due_by(open_loop.rate, self.begin.elapsed()).min(open_loop.count);
            open_loop.due.add_permits((due - released) as usize);
            released = due;
            let next = self.begin + due_at(open_loop.rate, due);
            std::thread::sleep(next.saturating_duration_since(Instant::now()));
        }
        // Wakes all clients, which then see that there are no more.
        open_loop.due.add_permits(clients);
    }

    pub fn not_started(&self) -> u64 {
        let started = |open_loop: &OpenLoop| open_loop.count - open_loop.started.load(Ordering::Relaxed);
        self.open_loop.as_ref().map_or(0, started)
    }
}

/// The number of operations of an open loop, including the warm-up.
fn count(rate: f64, length: Length) -> u64 {
    match length.end {
        End::After(duration) => due_by(rate, length.warmup + duration),
        End::Total(total) => due_by(rate, length.warmup) + total,
    }
}

fn due_at(rate: f64, number: u64) -> Duration {
    Duration::from_secs_f64(number as f64 / rate)
}

fn due_by(rate: f64, time: Duration) -> u64 {
    (time.as_secs_f64() * rate).ceil() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_TIME: Duration = Duration::ZERO;
    const AN_HOUR: Duration = Duration::from_hours(1);

    fn length(warmup: Duration, end: End) -> Length {
        Length { warmup, end }
    }

    #[test]
    fn operations_are_due_at_even_intervals() {
        assert_eq!(due_at(1000.0, 0), NO_TIME);
        assert_eq!(due_at(1000.0, 2500), Duration::from_millis(2500));
        assert_eq!(due_by(1000.0, NO_TIME), 0);
        // Number 0 at once, number 1 after a millisecond.
        assert_eq!(due_by(1000.0, Duration::from_micros(1)), 1);
        assert_eq!(due_by(1000.0, Duration::from_micros(1001)), 2);
        assert_eq!(due_by(0.5, Duration::from_secs(3)), 2);
    }

    #[test]
    fn warm_up_adds_operations() {
        let second = Duration::from_secs(1);
        assert_eq!(count(10.0, length(second, End::After(3 * second))), 40);
        assert_eq!(count(10.0, length(second, End::Total(3))), 13);
    }

    #[test]
    async fn closed_loop_ends_after_its_total() {
        let schedule = Schedule::begin(length(NO_TIME, End::Total(3)), None);
        let mut started = 0;
        while let Some(at) = schedule.next().await {
            assert!(at >= schedule.interval.from);
            started += 1;
        }
        assert_eq!(started, 3);
    }

    #[test]
    async fn warm_up_does_not_count_towards_the_total() {
        let schedule = Schedule::begin(length(AN_HOUR, End::Total(1)), None);
        for _ in 0..10 {
            assert!(schedule.next().await.is_some());
        }
    }

    #[test]
    async fn closed_loop_ends_after_its_duration() {
        let schedule = Schedule::begin(length(NO_TIME, End::After(NO_TIME)), None);
        assert!(schedule.next().await.is_none());
    }

    #[test]
    async fn stopped_schedule_starts_no_operation() {
        for rate in [None, Some(1000.0)] {
            let schedule = Schedule::begin(length(NO_TIME, End::After(AN_HOUR)), rate);
            schedule.stop();
            schedule.run_open_loop(1);
            assert_eq!(schedule.next().await, None);
        }
    }

    #[test]
    async fn open_loop_measures_from_the_due_time() {
        let schedule = Schedule::begin(length(NO_TIME, End::Total(20)), Some(10_000.0));
        schedule.run_open_loop(2);
        for number in 0..20 {
            let due = schedule.begin + due_at(10_000.0, number);
            assert_eq!(schedule.next().await, Some(due));
        }
        assert_eq!(schedule.next().await, None);
        assert_eq!(schedule.next().await, None);
        assert_eq!(schedule.not_started(), 0);
    }

    #[test]
    async fn operations_without_a_free_client_are_counted() {
        let length = length(NO_TIME, End::After(Duration::from_millis(5)));
        let schedule = Schedule::begin(length, Some(1000.0));
        schedule.run_open_loop(1);
        // The measured interval is over.
        std::thread::sleep(Duration::from_millis(6));
        assert_eq!(schedule.next().await, None);
        assert_eq!(schedule.not_started(), 5);
    }
}
