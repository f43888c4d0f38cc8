//! What a member waits for before it serves: for health checks and clients, and now and then for the log.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::server::service_manager;

/// Between log messages about the same wait.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// What a starting member waits for, in words. Cheap to clone.
#[derive(Clone, Default)]
pub struct StartupStatus(watch::Sender<Wait>);

#[derive(Default)]
struct Wait {
    /// Empty if there is none.
    problem: String,
    has_no_cluster: bool,
}

impl StartupStatus {
    /// For health checks and clients.
    pub fn describe(&self) -> String {
        match &self.0.borrow().problem {
            problem if problem.is_empty() => "it starts".to_string(),
            problem => problem.clone(),
        }
    }

    /// The member is repairing its data. That may take long, so clients get this as an error instead of waiting.
    pub fn report_repair(&self, problem: &str) {
        StartupReporter::new(self).report(problem);
    }

    /// Returns once the member has looked for a cluster, and found none.
    pub async fn has_no_cluster(&self) {
        // The sender is in `self`.
        let _ = self.0.subscribe().wait_for(|wait| wait.has_no_cluster).await;
    }
}

/// Updates the status at each problem, and logs one every few seconds.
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

    /// Why the member has no cluster yet.
    pub fn report(&mut self, problem: &str) {
        self.update(problem, true);
    }

    /// Why the member is not ready yet in the cluster that it belongs to.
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
