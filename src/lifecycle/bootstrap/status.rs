//! Reports what a starting member is waiting for to health checks and clients, and periodically to the log.

use crate::lifecycle::service_manager;
use crate::server::StartupStatus;
use crate::tasks::log_limit::LogLimit;

/// The interval between log messages about the same wait.
const REPORT_SECONDS: u64 = 5;

/// Updates the status on every problem, and logs at most one every few seconds.
pub struct StartupReporter {
    status: StartupStatus,
    log: LogLimit<REPORT_SECONDS>,
}

impl StartupReporter {
    pub fn new(status: &StartupStatus) -> Self {
        let mut log = LogLimit::default();
        // A wait that ends within the first interval is not logged.
        log.allow();
        StartupReporter {
            status: status.clone(),
            log,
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
        if self.log.allow() {
            tracing::warn!(%problem, "not yet in a cluster");
        }
    }
}
