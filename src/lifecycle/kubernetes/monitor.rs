//! Repeats the decision for a pod that has data.
//!
//! Such a pod resumes at once, so that it needs neither the API server nor the other pods to start. Meanwhile
//! it queries them, and becomes ready only if they are not in another cluster. If its own cluster has lost
//! the quorum, it logs the next step, or takes the one that `--recover` names.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Pod;
use crate::config::pod_ordinal;
use crate::lifecycle::bootstrap::address::Address;
use crate::lifecycle::bootstrap::survey::survey;
use crate::lifecycle::bootstrap::{BootstrapConfig, QuietPeriod, own_data};
use crate::lifecycle::decision::{Data, Decision, Survey, Wait, decide};
use crate::lifecycle::triggers::ShutdownReason;
use crate::raft::replica::Replica;
use crate::server::Server;

/// The time between surveys while this member has a quorum and nothing is wrong.
const INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The time between surveys once a problem has lasted long enough to be logged.
const SLOW_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a problem must last to be logged, so that an ordinary restart logs none.
const WARNING_DELAY: Duration = Duration::from_secs(5);
/// The time between warnings about the same problem.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Keeps the readiness check `single_cluster` up to date. Returns when the member must restart with other
/// data.
pub async fn run(pod: Arc<Pod>, server: Server, config: BootstrapConfig) -> ShutdownReason {
    let replica = server.replica();
    let mut quiet_period = QuietPeriod::new(config.founding_wait);
    let mut warnings = Warnings::default();
    loop {
        let Data::Member { cluster, .. } = own_data(replica, false).await else {
            sleep(RETRY_INTERVAL).await;
            continue;
        };
        let survey = survey_pods(&pod, replica, &config, cluster).await;
        let has_quorum = survey
            .reports()
            .any(|report| report.name == pod.name && report.has_quorum);
        let data = Data::Member { cluster, has_quorum };
        let wait = match quiet_period.confirm(decide(&config.member(data), &survey), Instant::now()) {
            Decision::Recover => return ShutdownReason::Recover,
            Decision::SetAside => return ShutdownReason::Superseded,
            Decision::Wait(wait) => Some(wait),
            _ => None,
        };
        let conflict = wait.as_ref().filter(|wait| matches!(wait, Wait::TwoClusters(..)));
        let result = conflict.map_or(Ok(()), |wait| Err(wait.describe(true)));
        server.single_cluster().set(result);
        let is_logged = warnings.update(wait.as_ref());
        sleep(match wait {
            None if has_quorum => INTERVAL,
            _ if is_logged => SLOW_RETRY_INTERVAL,
            _ => RETRY_INTERVAL,
        })
        .await;
    }
}

async fn survey_pods(pod: &Pod, replica: &Replica, config: &BootstrapConfig, cluster: u64) -> Survey {
    let listed = async {
        let addresses = pod.addresses(&pod.scales().await?);
        // Only a recovery depends on the claims.
        if pod.sets.recover == Some((pod.name.clone(), cluster)) {
            pod.with_claims(addresses).await
        } else {
            Ok(addresses)
        }
    };
    let (addresses, obstacle) = match listed.await {
        Ok(addresses) => (addresses, None),
        Err(error) => (known_addresses(pod, replica), Some(error.to_string())),
    };
    // A survey fails only for the settings of members that are not pods.
    let mut survey = survey(replica, config, addresses).await.unwrap_or_default();
    survey.obstacle = obstacle.or(survey.obstacle);
    survey
}

/// The voters' pods that must exist, judging by the membership. Of two clusters, the one with the higher
/// ordinal therefore finds the other, even without the API server.
fn known_addresses(pod: &Pod, replica: &Replica) -> Vec<Address> {
    let nodes = replica.membership_status().nodes;
    let names = nodes.values().map(|node| &*node.name).chain([pod.name.as_str()]);
    let highest = names.filter_map(|name| pod_ordinal(name, &pod.sets.voters)).max();
    let pods = pod.voter_pods(highest.unwrap_or(0) + 1).into_keys();
    let pods = BTreeSet::from_iter(pods.chain([pod.name.clone()]));
    pods.into_iter().map(|name| pod.address(name)).collect()
}

/// Logs a problem that persists.
#[derive(Default)]
struct Warnings {
    /// When the current problems began.
    since: Option<Instant>,
    last: Option<(String, Instant)>,
}

impl Warnings {
    /// Returns whether the problem has lasted long enough to be logged.
    fn update(&mut self, wait: Option<&Wait>) -> bool {
        let Some(wait) = wait else {
            *self = Warnings::default();
            return false;
        };
        if self.since.get_or_insert_with(Instant::now).elapsed() < WARNING_DELAY {
            return false;
        }
        let problem = wait.describe(true);
        let is_due = self.last.as_ref().is_none_or(|(last, at)| {
            at.elapsed()
                >= if *last == problem {
                    WARNING_INTERVAL
                } else {
                    WARNING_DELAY
                }
        });
        if is_due {
            tracing::warn!(%problem, "not ready");
            self.last = Some((problem, Instant::now()));
        }
        true
    }
}
