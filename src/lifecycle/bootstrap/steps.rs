//! The loop that brings a member into a cluster: survey, decide, act.

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context;
use tokio::time::Instant;

use super::config::BootstrapConfig;
use super::join::{join, join_request};
use super::new_cluster::bootstrap_cluster;
use super::status::StartupReporter;
use super::survey::survey;
use super::{from_archive, takeover};
use crate::lifecycle::data_dir::DataDir;
use crate::lifecycle::decision::{Data, Decision, Survey, Wait, decide};
use crate::raft::replica::Replica;
use crate::raft::{Node, Role};

/// The interval between rounds of discovery.
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(100);
/// The additional delay if each round queries the Kubernetes API.
const KUBERNETES_INTERVAL: Duration = Duration::from_millis(400);

/// How [`join_or_bootstrap`] ended.
pub enum Outcome {
    /// This member belongs to a cluster and, unless it is a permanent learner, is a voter.
    Member,
    /// This member must restart, to recover the data that it set aside.
    Recover,
}

/// Returns once this member has its place in a cluster.
pub async fn join_or_bootstrap(
    replica: &Replica,
    config: &BootstrapConfig,
    data_dir: &DataDir,
) -> anyhow::Result<Outcome> {
    let mut startup = Startup {
        replica,
        config,
        data_dir,
        reporter: StartupReporter::new(&config.status),
        quiet_period: QuietPeriod::new(config.founding_wait),
        restored: config.restored.clone(),
    };
    while !has_final_role(replica) {
        let data = own_data(replica, startup.restored.is_some()).await;
        if matches!(data, Data::Member { .. }) {
            let problem = describe_wait(replica, config).await;
            startup.reporter.report_catching_up(&problem);
        } else if let Some(etcd) = &config.takeover {
            if let Err(problem) = takeover::step(replica, config, etcd).await {
                startup.reporter.report(&problem);
            }
        } else if let Some(outcome) = startup.step(data).await? {
            return Ok(outcome);
        }
        let placed = async {
            while !has_final_role(replica) {
                replica.view().changed().await;
            }
        };
        let _ = tokio::time::timeout(DISCOVERY_INTERVAL, placed).await;
    }
    Ok(Outcome::Member)
}

struct Startup<'a> {
    replica: &'a Replica,
    config: &'a BootstrapConfig,
    data_dir: &'a DataDir,
    reporter: StartupReporter,
    quiet_period: QuietPeriod,
    /// The state with which this member would create a cluster: its backup, or the extracted archive.
    restored: Option<PathBuf>,
}

impl Startup<'_> {
    /// Makes one attempt to join a cluster or to create one.
    async fn step(&mut self, data: Data) -> anyhow::Result<Option<Outcome>> {
        let Startup { replica, config, .. } = *self;
        let survey = match config.addresses().await {
            Ok(addresses) => survey(replica, config, addresses).await?,
            Err(problem) => Survey {
                places: Vec::new(),
                obstacle: Some(problem),
            },
        };
        remember_clusters(config, &survey);
        let decision = decide(&config.member(data), &survey);
        let result = match self.quiet_period.confirm(decision, Instant::now()) {
            Decision::Join(urls) => rejoin(replica, config, &urls).await,
            // The extraction can take long, so the next round decides again.
            Decision::Restore if self.restored.is_none() => {
                return self.extract_archive().await.map(|()| None);
            }
            Decision::Bootstrap | Decision::Restore => {
                bootstrap_cluster(replica, &config.peer_info, &survey, self.restored.as_deref()).await
            }
            Decision::Recover => return Ok(Some(Outcome::Recover)),
            Decision::Wait(wait) => Err(wait.describe(config.pod.is_some())),
            other @ (Decision::Resume | Decision::SetAside | Decision::Refuse) => {
                unreachable!("{other:?} needs data")
            }
        };
        if let Err(problem) = result {
            self.reporter.report(&problem);
            if config.pod.is_some() {
                tokio::time::sleep(KUBERNETES_INTERVAL).await;
            }
        }
        Ok(None)
    }

    async fn extract_archive(&mut self) -> anyhow::Result<()> {
        let source = self
            .config
            .archive
            .as_ref()
            .context("--restore-from is not set")?;
        self.reporter.report("restoring the archive");
        let state = from_archive::extract(source, self.config, self.data_dir).await;
        let advice = match self.config.pod {
            // A rolling update waits for the last pod, which waits for this one.
            Some(_) => " (after you correct the chart's restore values, delete the pods)",
            None => "",
        };
        self.restored = Some(state.with_context(|| format!("--restore-from {}{advice}", source.location))?);
        Ok(())
    }
}

/// Classifies the directory of a member whose replica is open. `has_restored_state` is whether it has an
/// initial state to install.
pub async fn own_data(replica: &Replica, has_restored_state: bool) -> Data {
    let cluster = replica.identity().cluster_id();
    if cluster == 0 {
        return Data::Empty;
    }
    if cluster == replica.identity().bootstrap_cluster_id() {
        // A member that was stopped before it installed its backup has voted, but has no membership yet.
        let is_installing = has_restored_state && replica.membership_status().nodes.is_empty();
        if is_installing || !replica.is_initialized().await {
            return Data::Bootstrapping(cluster);
        }
    }
    Data::Member {
        cluster,
        has_quorum: replica.health().has_leader(),
    }
}

/// A cluster that falls silent still exists, so this member keeps reporting it. A pod relies on the volume
/// claims instead, because deleting them must give a fresh store.
fn remember_clusters(config: &BootstrapConfig, survey: &Survey) {
    if config.pod.is_some() || config.founding_wait.is_zero() {
        return;
    }
    let mut seen = survey.reports().map(|report| match &report.sought {
        Some(sought) if report.cluster == 0 => sought.cluster,
        _ => report.cluster,
    });
    if let Some(cluster) = seen.find(|cluster| *cluster != 0) {
        config
            .peer_info
            .earlier_cluster_id
            .store(cluster, Ordering::SeqCst);
    }
}

/// Describes the wait of a member that has a cluster id but not its final role yet.
pub(super) async fn describe_wait(replica: &Replica, config: &BootstrapConfig) -> String {
    let cluster_id = replica.identity().cluster_id();
    if replica.health().has_leader() {
        format!("catching up with cluster {cluster_id:x}")
    } else if replica.is_initialized().await {
        format!("waiting for the leader of cluster {cluster_id:x}")
    } else {
        format!(
            "waiting for the leader of cluster {cluster_id:x} to connect to {}: check that the voters are \
             running and can reach that URL. If that cluster is gone, restart this member with its \
             --data-dir moved aside",
            config.peer_urls.join(",")
        )
    }
}

/// Delays a decision to create a cluster until it has been the same for `--founding-wait`.
pub struct QuietPeriod {
    length: Duration,
    pending: Option<(Decision, Instant)>,
}

impl QuietPeriod {
    pub fn new(length: Duration) -> QuietPeriod {
        QuietPeriod {
            length,
            pending: None,
        }
    }

    /// Takes every decision in turn, and returns the one to act on.
    pub fn confirm(&mut self, decision: Decision, now: Instant) -> Decision {
        let pending = self.pending.take().filter(|(pending, _)| *pending == decision);
        let since = pending.map_or(now, |(_, since)| since);
        self.pending = Some((decision.clone(), since));
        if decision.creates_cluster() && now.saturating_duration_since(since) < self.length {
            let problem = "checking whether an existing cluster lost a member at this address";
            return Decision::Wait(Wait::Obstacle(problem.to_string()));
        }
        decision
    }
}

/// Whether this member has its final role in the Raft membership: voter, permanent learner or read replica.
fn has_final_role(replica: &Replica) -> bool {
    let me = replica.identity().member_id();
    let membership = replica.membership_status();
    let is_learner = |node: &Node| matches!(node.role, Role::Learner | Role::ReadReplica);
    membership.voters.contains(&me) || membership.nodes.get(&me).is_some_and(is_learner)
}

/// Joins through the first of these members that admits this one.
pub(super) async fn rejoin(
    replica: &Replica,
    config: &BootstrapConfig,
    urls: &[String],
) -> Result<(), String> {
    let identity = replica.identity();
    let request = join_request(config, identity.member_id(), true);
    let mut problem = String::new();
    for url in urls {
        problem = match join(replica.peers(), config, url, &request).await {
            Ok(joined) if joined.member_id == identity.member_id() => {
                return identity
                    .adopt(joined.cluster_id)
                    .map_err(|error| error.to_string());
            }
            Ok(joined) => format!(
                "this member was added as {:x}: start it with --initial-cluster-state existing to join under \
                 that id",
                joined.member_id
            ),
            Err(why) => format!("requested to join the cluster through {url}: {why}"),
        };
    }
    Err(problem)
}
