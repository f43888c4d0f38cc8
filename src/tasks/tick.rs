//! Aligns periodic tasks, so that they share their thread's wake-ups.
//!
//! On an idle member, waking a thread costs more than the check that it then runs. Tasks that each sleep for
//! their own period drift apart, and wake the thread separately. Ticks are multiples of a period, counted from
//! one instant in the process, so they coincide whenever one period is a multiple of the other:
//!
//! ```text
//!   250 ms   |   |   |   |   |   |   |   |   |
//!   500 ms   |       |       |       |       |
//!   1 s      |               |               |
//! ```
//!
//! The next tick may be due at once, so a backoff or a rate limit needs an ordinary sleep.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Waits for the next tick, which is at most `period` away.
pub fn wait(period: Duration) -> Sleep {
    sleep_until(next(period))
}

/// The time of the next tick.
pub fn next(period: Duration) -> Instant {
    next_after(*EPOCH, Instant::now(), period)
}

/// In tests, each runtime has its own clock, so `now` may be before `epoch`.
fn next_after(epoch: Instant, now: Instant, period: Duration) -> Instant {
    let since_tick = now.saturating_duration_since(epoch).as_nanos() % period.as_nanos();
    now + (period - Duration::from_nanos(since_tick as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn ticks_are_the_multiples_of_the_period_after_now() {
        let epoch = Instant::now();
        for (now, period, tick) in [
            (0, 250, 250),
            (249, 250, 250),
            (250, 250, 500),
            (751, 250, 1000),
            (3, 1000, 1000),
        ] {
            assert_eq!(
                next_after(epoch, epoch + now * MS, period * MS),
                epoch + tick * MS
            );
        }
    }

    #[test]
    fn clock_before_the_epoch_waits_for_one_period() {
        let now = Instant::now();
        assert_eq!(next_after(now + 5000 * MS, now, 100 * MS), now + 100 * MS);
    }
}
