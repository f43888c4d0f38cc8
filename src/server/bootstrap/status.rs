//! Reports what a starting member is waiting for to health checks and clients, and periodically to the log.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::server::service_manager;

/// The interval between log messages about the same wait.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// A description of what a starting member is waiting for. Cheap to clone.
#[derive(Clone, Default)]
pub struct StartupStatus(watch::Sender<Wait>);

#[derive(Default)]
struct Wait {
    /// Empty if there is no problem.
    problem: String,
    has_no_cluster: bool,
}

impl StartupStatus {
    /// Describes the wait for health checks and clients.
    pub fn describe(&self) -> String {
        match &self.0.borrow().problem {
            problem if problem.is_empty() => "starting up".to_string(),
            problem => problem.clone(),
        }
    }

    /// Reports that the member is repairing its data. A repair can be slow, so clients get this as an error
    /// instead of waiting.
    pub fn report_repair(&self, problem: &str) {
        StartupReporter::new(self).report(problem);
    }

    /// Returns once the member has looked for a cluster and found none.
    pub async fn has_no_cluster(&self) {
        // This cannot fail, as `self` holds the sender.
        let _ = self.0.subscribe().wait_for(|wait| wait.has_no_cluster).await;
    }
}

/// Updates the status on every problem, and logs at most one every few seconds.
pub(super) struct StartupReporter {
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
        self.status.0.send_modify(|wait| {
            wait.problem = problem.to_string();
            wait.has_no_cluster |= has_no_cluster;
        });
        service_manager::waiting(problem);
        if Instant::now() > self.next_log {
            tracing::warn!(%problem, "not yet in a cluster");
            self.next_log = Instant::now() + REPORT_INTERVAL;
        }
    }
}
