//! The loop that brings a member into a cluster: either the existing cluster of the members that respond, or
//! a new one.

use std::time::Duration;

use tokio::time::Instant;

use super::config::BootstrapConfig;
use super::discover::{DiscoveredPeers, PeerReply, discover_peers};
use super::join::{join, join_request};
use super::new_cluster::{bootstrap_cluster, check_can_bootstrap};
use super::status::StartupReporter;
use super::takeover;
use crate::raft::replica::Replica;
use crate::raft::{Node, Role};

/// The interval between rounds of discovery.
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(100);
/// The additional delay if each round queries the Kubernetes API.
const KUBERNETES_INTERVAL: Duration = Duration::from_millis(400);

/// Returns once this member belongs to a cluster and, unless it is a permanent learner, is a voter.
pub async fn join_or_bootstrap(replica: &Replica, config: &BootstrapConfig) -> anyhow::Result<()> {
    let mut reporter = StartupReporter::new(&config.status);
    let mut quiet_period = QuietPeriod::default();
    while !has_final_role(replica) {
        if !is_unassigned(replica, config).await {
            reporter.report_catching_up(&describe_wait(replica).await);
        } else if let Some(etcd) = &config.takeover {
            if let Err(problem) = takeover::step(replica, config, etcd).await {
                reporter.report(&problem);
            }
        } else {
            let step = match config.current().await {
                Ok(config) => {
                    let peers = discover_peers(replica, &config).await?;
                    bootstrap_step(replica, &config, &peers, &mut quiet_period).await
                }
                Err(problem) => Err(problem),
            };
            if let Err(problem) = step {
                reporter.report(&problem);
                if config.pod.is_some() {
                    tokio::time::sleep(KUBERNETES_INTERVAL).await;
                }
            }
        }
        tokio::time::sleep(DISCOVERY_INTERVAL).await;
    }
    Ok(())
}

/// Whether this member has yet to find its cluster, or to finish creating one.
async fn is_unassigned(replica: &Replica, config: &BootstrapConfig) -> bool {
    match replica.identity().cluster_id() {
        0 => true,
        mine if mine == replica.identity().bootstrap_cluster_id() => {
            !replica.is_initialized().await || must_resume_restore(replica, config)
        }
        _ => false,
    }
}

/// Describes the wait of a member that has a cluster id but not its final role yet.
pub(super) async fn describe_wait(replica: &Replica) -> String {
    let cluster_id = replica.identity().cluster_id();
    if replica.has_quorum_contact() {
        format!("catching up with cluster {cluster_id:x}")
    } else if replica.is_initialized().await {
        format!("waiting for the leader of cluster {cluster_id:x}")
    } else {
        format!(
            "waiting for the leader of cluster {cluster_id:x}; if that cluster has never served requests, \
             the member that bootstrapped it lost its disk: empty the --data-dir of all its members and \
             restart them"
        )
    }
}

/// A bootstrapping member that was stopped before it installed its backup has voted, but has no membership
/// yet.
fn must_resume_restore(replica: &Replica, config: &BootstrapConfig) -> bool {
    config.restored.is_some() && replica.membership_status().nodes.is_empty()
}

/// Tracks how long the preconditions for bootstrapping a cluster have held.
#[derive(Default)]
pub(super) struct QuietPeriod {
    since: Option<Instant>,
}

impl QuietPeriod {
    /// Succeeds once there has been no objection for `wait`. `objection` is the result of the checks at
    /// `now`.
    pub(super) fn check_elapsed(
        &mut self,
        objection: Result<(), String>,
        now: Instant,
        wait: Duration,
    ) -> Result<(), String> {
        if objection.is_err() {
            self.since = None;
            return objection;
        }
        if now.saturating_duration_since(*self.since.get_or_insert(now)) < wait {
            Err("checking whether an existing cluster lost a member at this address".to_string())
        } else {
            Ok(())
        }
    }
}

/// Whether this member has its final role in the Raft membership: voter, permanent learner or read replica.
fn has_final_role(replica: &Replica) -> bool {
    let me = replica.identity().member_id();
    let membership = replica.membership_status();
    let is_learner = |node: &Node| matches!(node.role, Role::Learner | Role::ReadReplica);
    membership.voters.contains(&me) || membership.nodes.get(&me).is_some_and(is_learner)
}

/// Makes one attempt to rejoin the peers' cluster or to bootstrap a new one. An error describes what the
/// member is waiting for.
pub(super) async fn bootstrap_step(
    replica: &Replica,
    config: &BootstrapConfig,
    peers: &DiscoveredPeers,
    quiet_period: &mut QuietPeriod,
) -> Result<(), String> {
    let identity = replica.identity();
    let is_clustered =
        |(_, reply): &&PeerReply| reply.member_id != identity.member_id() && reply.cluster_id != 0;
    let clustered: Vec<&PeerReply> = peers
        .named
        .values()
        .chain(&peers.moved)
        .filter(is_clustered)
        .collect();
    if identity.cluster_id() == 0 && !clustered.is_empty() {
        return rejoin(replica, config, &clustered).await;
    }
    let objection = check_can_bootstrap(identity, config, peers);
    quiet_period.check_elapsed(objection, Instant::now(), config.founding_wait)?;
    bootstrap_cluster(replica, config, &peers.named).await
}

/// Rejoins the peers' cluster through the first peer that admits this member.
async fn rejoin(replica: &Replica, config: &BootstrapConfig, clustered: &[&PeerReply]) -> Result<(), String> {
    let identity = replica.identity();
    let request = join_request(config, identity.member_id(), true);
    let mut problem = String::new();
    for (url, reply) in clustered {
        // An old cluster is still running, and joining it would discard the restored backup.
        if config.restored.is_some() && reply.restored != config.peer_info.restored {
            problem = format!(
                "this member was restored for a new cluster, but {url} belongs to a cluster with different \
                 data: stop that cluster, or restore and start with a unique --initial-cluster-token"
            );
            continue;
        }
        match join(replica.peers(), url, &request).await {
            Ok(joined) if joined.member_id == identity.member_id() => {
                return identity
                    .adopt(joined.cluster_id)
                    .map_err(|error| error.to_string());
            }
            Ok(joined) => {
                problem = format!(
                    "this member was added as {:x}: start it with --initial-cluster-state existing to join \
                     under that id",
                    joined.member_id
                );
            }
            Err(why) => {
                let cluster_id = reply.cluster_id;
                problem = format!("requested to join cluster {cluster_id:x} through {url}: {why}");
            }
        }
    }
    Err(problem)
}
