//! A clock that keeps running while the machine is suspended.
//!
//! [`Instant`] and Tokio's timers stop during a suspend, but the cluster's time does not. With them, an
//! expired lock would look held, and an old cache would look fresh. [`BootInstant`] adds the time in suspend
//! to Tokio's clock, so it also works in tests that pause that clock.

use std::ops::{Add, Sub};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// A timer notices a suspend at most this long after the machine has resumed.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[cfg(any(target_os = "linux", target_os = "android"))]
const CLOCK_WITH_SUSPEND: ClockId = ClockId::Boottime;
/// On macOS, this clock includes sleep, and `Instant` uses another one.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const CLOCK_WITH_SUSPEND: ClockId = ClockId::Monotonic;

/// A point in time on that clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BootInstant(Instant);

impl BootInstant {
    /// The current time.
    pub fn now() -> BootInstant {
        Instant::now().into()
    }

    /// The time since this point, or zero.
    pub fn elapsed(self) -> Duration {
        BootInstant::now().0.saturating_duration_since(self.0)
    }

    /// The time until this point, or zero.
    pub fn remaining(self) -> Duration {
        self.0.saturating_duration_since(BootInstant::now().0)
    }

    /// Converts to the standard clock. The result is valid until the next suspend.
    pub fn into_std(self) -> std::time::Instant {
        (self.0 - suspended()).into_std()
    }
}

impl From<Instant> for BootInstant {
    /// Assumes that the machine has not been suspended since `instant`.
    fn from(instant: Instant) -> BootInstant {
        BootInstant(instant + suspended())
    }
}

impl Add<Duration> for BootInstant {
    type Output = BootInstant;

    fn add(self, duration: Duration) -> BootInstant {
        BootInstant(self.0 + duration)
    }
}

impl Sub<Duration> for BootInstant {
    type Output = BootInstant;

    fn sub(self, duration: Duration) -> BootInstant {
        BootInstant(self.0 - duration)
    }
}

/// Waits until `deadline`.
pub async fn sleep_until(deadline: BootInstant) {
    while BootInstant::now() < deadline {
        tokio::time::sleep(deadline.remaining().min(CHECK_INTERVAL)).await;
    }
}

/// Returns the output of `future`, or `None` if it is not ready by `deadline`.
pub async fn timeout_at<T>(deadline: BootInstant, future: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        output = future => Some(output),
        () = sleep_until(deadline) => None,
    }
}

/// The time that the machine has spent suspended since the first call. It never decreases.
fn suspended() -> Duration {
    static START: LazyLock<(std::time::Instant, Duration)> =
        LazyLock::new(|| (std::time::Instant::now(), time_since_boot()));
    static NANOS: AtomicU64 = AtomicU64::new(0);
    let (started, boot_time_at_start) = *START;
    // The clocks are read in the opposite order here, so a delay between two reads never counts as a suspend.
    let total = time_since_boot().saturating_sub(boot_time_at_start);
    let nanos = total.saturating_sub(started.elapsed()).as_nanos() as u64;
    Duration::from_nanos(NANOS.fetch_max(nanos, Ordering::Relaxed).max(nanos))
}

fn time_since_boot() -> Duration {
    clock_gettime(CLOCK_WITH_SUSPEND).try_into().unwrap_or_default()
}
