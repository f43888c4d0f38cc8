//! The time that counts against leases: it stops while the leader cannot serve renewals.
//!
//! A leader can survive an outage, such as a loss of its quorum or a pause of the whole cluster. Clients
//! cannot renew their leases during the outage, so the leases must not all expire when it ends. This clock
//! never runs faster than real time, so it can only make a lease last longer.

use std::time::Duration;

use tokio::time::Instant;

pub struct ServingTime {
    /// How long the clock keeps running without new evidence of service.
    tolerance: Duration,
    /// The latest moment at which the leader could serve.
    evidence: Instant,
    /// When that was recorded.
    served_at: Instant,
    /// The sum of all earlier outages.
    stopped_for: Duration,
}

impl ServingTime {
    pub fn new(tolerance: Duration) -> ServingTime {
        ServingTime {
            tolerance,
            evidence: Instant::now(),
            served_at: Instant::now(),
            stopped_for: Duration::ZERO,
        }
    }

    pub fn now(&self) -> Instant {
        Instant::now().min(self.served_at + self.tolerance) - self.stopped_for
    }

    /// Records that the leader could serve renewals at this moment.
    pub fn record_service(&mut self, at: Instant) {
        if at > self.evidence {
            self.evidence = at;
            // A stopped clock resumes from where it stopped, and does not jump.
            self.stopped_for += (self.served_at + self.tolerance).elapsed();
            self.served_at = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test(start_paused)]
    async fn outage_counts_only_up_to_the_tolerance() {
        let mut time = ServingTime::new(2 * SECOND);
        let start = time.now();
        for _ in 0..5 {
            advance(SECOND).await;
            time.record_service(Instant::now());
        }
        assert_eq!(time.now() - start, 5 * SECOND);

        let before_outage = Instant::now();
        advance(60 * SECOND).await;
        time.record_service(before_outage);
        assert_eq!(time.now() - start, 7 * SECOND);
        time.record_service(Instant::now());
        advance(SECOND).await;
        assert_eq!(time.now() - start, 8 * SECOND);
    }
}
