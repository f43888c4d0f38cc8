//! What a starting member is waiting for, as health checks and clients see it.

use pontoon_store::progress;
use tokio::sync::watch;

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
    /// Replaces the description. Once `has_no_cluster` was set, clients get it as an error instead of
    /// waiting.
    pub fn update(&self, problem: &str, has_no_cluster: bool) {
        self.0.send_modify(|wait| {
            wait.problem = problem.to_string();
            wait.has_no_cluster |= has_no_cluster;
        });
    }

    /// Describes the wait for health checks and clients.
    pub fn describe(&self) -> String {
        if let Some(report) = progress::current() {
            return report.to_string();
        }
        match &self.0.borrow().problem {
            problem if problem.is_empty() => "starting up".to_string(),
            problem => problem.clone(),
        }
    }

    /// Returns once the member has looked for a cluster and found none.
    pub async fn has_no_cluster(&self) {
        // This cannot fail, as `self` holds the sender.
        let _ = self.0.subscribe().wait_for(|wait| wait.has_no_cluster).await;
    }
}
