//! Decides when a job must stop, so that it is gone before its lock can expire.
//!
//! ```text
//!   last renewal                  SIGTERM       SIGKILL   the lease may expire
//!   ──────┼──────────────────────────┼──── grace ───┼─ margin ─┼──▶
//! ```

use std::time::{Duration, Instant};

use pontoon_client::MutexGuard;
use pontoon_client::clock::{BootInstant, sleep_until};

/// The longest time between SIGTERM and SIGKILL.
pub const GRACE_PERIOD: Duration = Duration::from_secs(1);
/// The time to find and kill the job's processes.
const MARGIN: Duration = Duration::from_millis(100);

/// The deadlines of a job. Each renewal of the lease postpones them.
#[derive(Clone, Copy)]
pub struct Deadline<'a> {
    pub guard: &'a MutexGuard,
    grace: Duration,
}

impl<'a> Deadline<'a> {
    /// `ttl` is in seconds. Most of a short TTL is left for renewals, which may have to wait for a failover.
    pub fn new(guard: &'a MutexGuard, ttl: i64) -> Deadline<'a> {
        let ttl = Duration::from_secs(ttl.max(1).unsigned_abs());
        Deadline {
            guard,
            grace: GRACE_PERIOD.min(ttl / 10),
        }
    }

    pub fn until_terminate(self) -> Duration {
        self.until_kill().saturating_sub(self.grace)
    }

    pub fn until_kill(self) -> Duration {
        let remaining = self.guard.expires_at().saturating_duration_since(Instant::now());
        remaining.saturating_sub(MARGIN)
    }

    /// Whether the lock is lost, or about to expire.
    pub fn has_passed(self) -> bool {
        self.guard.is_lost() || self.until_terminate().is_zero()
    }

    /// Waits until [`Deadline::has_passed`].
    pub async fn passed(self) {
        while !self.has_passed() {
            tokio::select! {
                () = self.guard.lost() => return,
                () = sleep_until(BootInstant::now() + self.until_terminate()) => {}
            }
        }
    }
}
