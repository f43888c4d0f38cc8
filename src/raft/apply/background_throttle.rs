//! Throttles garbage collection while the member is busy.
//!
//! Collecting a few hundred thousand compacted versions takes half a second of CPU time, and all members do
//! it at the same time. On machines without spare cores, requests would stall for that long. A busy member
//! therefore pauses after each slice of work:
//!
//! ```text
//!   first 20 s     pause 31 times the slice, 1 s at most
//!   then  20 s     15 times
//!   from then on    7 times, as a member that is always busy must collect garbage as fast as it writes
//! ```
//!
//! If a request is waiting for the collection, the shortest pauses apply immediately ([`GcPace`]). There are
//! no pauses if the collection is falling behind, if the quota is waiting for it, or if the member is idle.

use std::time::{Duration, Instant};

use pontoon_store::state::GcPace;
use rustix::time::{ClockId, clock_gettime};

/// The pause after a slice, as a multiple of the slice's duration: during the first [`STEP`], during the
/// second, and after that.
const PAUSE_FACTORS: [u32; 3] = [31, 15, 7];
const STEP: Duration = Duration::from_secs(20);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// The member is busy if its other threads use more than 1/20 of a core.
const BUSY_SHARE: u32 = 20;
/// The minimum interval over which CPU time is measured. Within a 1 ms slice, a single wakeup would make an
/// idle member look busy.
const MEASURE_INTERVAL: Duration = Duration::from_millis(50);

/// Decides when the persist thread may do its next slice.
pub(crate) struct BackgroundThrottle {
    next_slice: Instant,
    /// When the current run of work began.
    began: Instant,
    others: OtherThreads,
}

/// CPU time since the process started.
#[derive(Clone, Copy, Default)]
struct CpuTime {
    own: Duration,
    others_cpu: Duration,
}

impl CpuTime {
    fn now() -> CpuTime {
        let cpu = |clock| Duration::try_from(clock_gettime(clock)).unwrap_or_default();
        let all = cpu(ClockId::ProcessCPUTime);
        let own = cpu(ClockId::ThreadCPUTime);
        let others_cpu = all.saturating_sub(own);
        CpuTime { own, others_cpu }
    }
}

/// Whether the other threads of the process are busy.
struct OtherThreads {
    measured_at: Instant,
    cpu_at_last_measurement: CpuTime,
    are_busy: bool,
}

impl OtherThreads {
    /// Takes a new measurement if the interval has elapsed. The engine's own threads work on behalf of this
    /// thread, so half of this thread's CPU time is discounted from the other threads' total.
    fn measure(&mut self, now: Instant, cpu: CpuTime) {
        let passed = now.saturating_duration_since(self.measured_at);
        if passed < MEASURE_INTERVAL {
            return;
        }
        let own = cpu.own.saturating_sub(self.cpu_at_last_measurement.own);
        let others_cpu = cpu
            .others_cpu
            .saturating_sub(self.cpu_at_last_measurement.others_cpu);
        self.are_busy = others_cpu > passed / BUSY_SHARE + own / 2;
        self.measured_at = now;
        self.cpu_at_last_measurement = cpu;
    }
}

impl BackgroundThrottle {
    /// Must be called on the thread that is throttled.
    pub fn new() -> Self {
        let now = Instant::now();
        BackgroundThrottle {
            next_slice: now,
            began: now,
            others: OtherThreads {
                measured_at: now,
                cpu_at_last_measurement: CpuTime::now(),
                are_busy: false,
            },
        }
    }

    /// The rest of the current pause; zero if the next slice may run.
    pub fn remaining_pause(&self) -> Duration {
        self.next_slice.saturating_duration_since(Instant::now())
    }

    /// Records the duration of a slice. `pace` is the urgency of the next slice.
    pub fn record_slice(&mut self, slice: Duration, pace: GcPace) {
        let now = Instant::now();
        self.others.measure(now, CpuTime::now());
        // On an idle member, a pause would delay the collection without helping any request.
        if self.others.are_busy {
            self.next_slice = match pace {
                GcPace::Gentle => now + pause_after(slice, now - self.began),
                GcPace::Quick => now + pause_after(slice, Duration::MAX),
                GcPace::Full => now,
            };
        }
    }

    /// Records that there was no work to do.
    pub fn record_idle(&mut self) {
        self.began = Instant::now();
        self.others.measure(self.began, CpuTime::now());
    }
}

/// The pause after a slice, when the work began `age` ago.
fn pause_after(slice: Duration, age: Duration) -> Duration {
    let last = PAUSE_FACTORS.len() - 1;
    let step = usize::try_from(age.as_secs() / STEP.as_secs()).unwrap_or(last);
    (slice * PAUSE_FACTORS[step.min(last)]).min(MAX_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Whether the other threads count as busy at any time within a second, if they use `wake` of CPU time
    /// every 10 ms and this thread uses `own` every millisecond.
    fn is_ever_busy(wake: Duration, own: Duration) -> bool {
        let began = Instant::now();
        let mut others = OtherThreads {
            measured_at: began,
            cpu_at_last_measurement: CpuTime::default(),
            are_busy: false,
        };
        let by = |ms| CpuTime {
            own: own * ms,
            others_cpu: wake * (ms / 10),
        };
        (1..1000).any(|ms| {
            others.measure(began + ms * MS, by(ms));
            others.are_busy
        })
    }

    #[test]
    fn sustained_load_is_busy_but_rare_wakeups_are_not() {
        assert!(is_ever_busy(MS, Duration::ZERO));
        assert!(!is_ever_busy(MS / 4, Duration::ZERO));
    }

    #[test]
    fn engine_threads_do_not_count_as_busy() {
        assert!(!is_ever_busy(4 * MS, MS));
        assert!(is_ever_busy(8 * MS, MS));
    }

    #[test]
    fn pauses_shorten_as_work_ages() {
        assert_eq!(pause_after(4 * MS, Duration::ZERO), 124 * MS);
        assert_eq!(pause_after(4 * MS, STEP), 60 * MS);
        for age in [2 * STEP, 5 * STEP, 1000 * STEP, Duration::MAX] {
            assert_eq!(pause_after(4 * MS, age), 28 * MS);
        }
        assert_eq!(pause_after(400 * MS, 5 * STEP), MAX_PAUSE);
    }

    #[test]
    fn only_cpu_time_of_other_threads_counts_as_busy() {
        let work = |limit: Duration| {
            let began = clock_gettime(ClockId::ThreadCPUTime);
            let cpu = || clock_gettime(ClockId::ThreadCPUTime) - began;
            while Duration::try_from(cpu()).is_ok_and(|cpu| cpu < limit) {}
        };
        let before = CpuTime::now().others_cpu;
        std::thread::scope(|scope| drop(scope.spawn(|| work(MEASURE_INTERVAL))));
        assert!(CpuTime::now().others_cpu - before >= MEASURE_INTERVAL);
        let mut throttle = BackgroundThrottle::new();
        std::thread::scope(|scope| drop(scope.spawn(|| work(MEASURE_INTERVAL))));
        throttle.record_slice(MAX_PAUSE, GcPace::Full);
        assert!(throttle.remaining_pause().is_zero());
        throttle.record_slice(MAX_PAUSE, GcPace::Gentle);
        assert!(!throttle.remaining_pause().is_zero());
    }
}
