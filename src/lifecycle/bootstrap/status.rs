//! Reports what a starting member is waiting for to health checks and clients, and periodically to the log.

use std::time::Duration;

use tokio::time::Instant;

use crate::lifecycle::service_manager;
use crate::server::StartupStatus;

/// The interval between log messages about the same wait.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Updates the status on every problem, and logs at most one every few seconds.
pub struct StartupReporter {
    status: StartupStatus,
    next_log: Instant,
}

impl StartupReporter {
    pub fn new(status: &StartupStatus) -> Self {
        StartupReporter {
            status: status.clone(),
            next_log: Instant::now() + REPORT_INTERVAL,
        }
    }

    /// Reports why the member has no cluster yet.
    pub fn report(&mut self, problem: &str) {
        self.update(problem, true);
    }

    /// Reports why a member that already belongs to a cluster is not ready yet.
    pub fn report_catching_up(&mut self, problem: &str) {
        self.update(problem, false);
    }

    fn update(&mut self, problem: &str, has_no_cluster: bool) {
        self.status.update(problem, has_no_cluster);
        service_manager::waiting(problem);
        if Instant::now() > self.next_log {
            tracing::warn!(%problem, "not yet in a cluster");
            self.next_log = Instant::now() + REPORT_INTERVAL;
        }
    }
}
