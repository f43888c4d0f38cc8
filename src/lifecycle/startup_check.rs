//! Opens the data directory, and deals with data that must not run.

use std::sync::Arc;
use std::time::Duration;

use super::bootstrap::StartupReporter;
use super::data_dir::{DataDir, force_new_cluster};
use super::decision::{Data, Decision, Member, Survey, decide};
use super::kubernetes::Pod;
use super::rolled_back;
use super::triggers::Removed;
use crate::config::Config;
use crate::server::StartupStatus;

/// How often a pod with the volume of another release repeats its report.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// An open data directory.
pub(super) struct CheckedDir {
    pub data_dir: DataDir,
    /// Why the member must not run, if only new settings can change that.
    pub problem: Option<String>,
}

/// Opens `--data-dir`. A member that was removed or rolled back fails. A pod sets such data aside instead,
/// because a StatefulSet reuses its volumes.
pub(super) fn open(config: &Config, pod: Option<&Arc<Pod>>) -> anyhow::Result<CheckedDir> {
    loop {
        let data_dir = DataDir::open(&config.data_dir, &config.name, config.wal_dir.as_deref())?;
        if !data_dir.is_removed() {
            force_new_cluster::run_at_start(&data_dir, config)?;
        }
        let data = if data_dir.is_rolled_back() {
            Data::RolledBack
        } else if data_dir.is_removed() {
            Data::Removed
        } else if pod.is_some() && !data_dir.claim_for_release(&config.initial_cluster_token)? {
            Data::Foreign(data_dir.cluster_id()?)
        } else {
            return Ok(CheckedDir {
                data_dir,
                problem: None,
            });
        };
        let me = Member {
            name: config.name.clone(),
            data,
            is_pod: pod.is_some(),
            recover: pod.and_then(|pod| pod.recover()),
        };
        match decide(&me, &Survey::default()) {
            Decision::SetAside => {
                let cluster_id = format!("{:x}", data_dir.cluster_id()?);
                let path = data_dir.set_aside()?;
                tracing::info!(path = %path.display(), cluster_id, "set aside data that must not run again");
            }
            Decision::Wait(wait) => {
                let problem = Some(wait.describe(me.is_pod));
                return Ok(CheckedDir { data_dir, problem });
            }
            _ if data == Data::RolledBack => return Err(rolled_back::marked(config)),
            _ => return Err(Removed::new(config, data_dir.member_id()?).into()),
        }
    }
}

/// Reports `problem` to health checks, clients and the log. An exit would hide it behind a crash loop.
pub(super) async fn report_forever(status: &StartupStatus, problem: &str) -> ! {
    StartupReporter::new(status).report(problem);
    loop {
        tracing::warn!(%problem, "not ready");
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}
