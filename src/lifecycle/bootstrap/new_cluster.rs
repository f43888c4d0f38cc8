//! Bootstraps a new cluster: checks the preconditions, and chooses the member that creates it and its initial
//! members.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_proto::pb::pontoon::peer;
use pontoon_transport::root_cause::root_cause;

use super::config::{BootstrapConfig, RESPONSE_TIMEOUT};
use super::discover::{DiscoveredPeers, PeerReply};
use crate::raft::identity::Identity;
use crate::raft::network::{ChannelKind, with_timeout};
use crate::raft::replica::Replica;
use crate::raft::{Node, Role};

/// Returns the reason if the discovered members can't form a new cluster yet.
pub(super) fn check_can_bootstrap(
    identity: &Identity,
    config: &BootstrapConfig,
    peers: &DiscoveredPeers,
) -> Result<(), String> {
    let me = &config.peer_info;
    let mine = identity.cluster_id();
    let is_reachable = |urls: &[String]| peers.named.values().any(|(url, _)| urls.contains(url));
    let members = config.members.iter();
    let missing: Vec<String> = members
        .filter(|(_, urls)| !is_reachable(urls))
        .map(|(name, _)| match peers.unreachable.get(name) {
            Some(problem) => format!("{name} ({problem})"),
            None => name.clone(),
        })
        .collect();
    if !missing.is_empty() {
        return Err(format!(
            "waiting for {}: a new cluster starts once all its initial members are reachable",
            missing.join(", ")
        ));
    }
    if config.is_discovered && !peers.named.contains_key(&me.name) {
        return Err(format!(
            "no --discovery-srv record points to this member, which advertises {}",
            config.peer_urls.join(",")
        ));
    }
    for (name, (url, reply)) in &peers.named {
        if name == &me.name && reply.member_id != identity.member_id() {
            return Err(format!(
                "another process responds at {url}, which this member advertises"
            ));
        }
        if reply.initial_cluster != me.initial_cluster {
            return Err(format!(
                "{name} has a different --initial-cluster: give all members the same value"
            ));
        }
        if reply.cluster_id != 0 && reply.cluster_id != mine {
            return Err(format!(
                "{name} at {url} belongs to cluster {:x}, but this member began to bootstrap {mine:x}: if \
                 the other cluster is serving, empty this member's --data-dir and restart it; if neither \
                 is, do so on all members",
                reply.cluster_id
            ));
        }
        let checks_for_lost_disk = !config.founding_wait.is_zero();
        if checks_for_lost_disk && reply.sought_by != 0 && reply.sought_by != mine {
            return Err(format!(
                "cluster {:x} expects a member at {url}, whose disk was lost: start that member with --join \
                 and the URL of another member of that cluster; or, to bootstrap a new cluster anyway, with \
                 --founding-wait 0",
                reply.sought_by
            ));
        }
    }
    if choose_bootstrapping_member(&peers.named)? == me.name {
        Ok(())
    } else {
        Err("waiting for the bootstrapping member".to_string())
    }
}

/// Chooses the member that bootstraps the cluster: the first by name. If any members were restored from a
/// backup, it is the first of those, as the others receive its state.
fn choose_bootstrapping_member(peers: &BTreeMap<String, PeerReply>) -> Result<&str, String> {
    let restored = || peers.iter().filter(|(_, (_, reply))| !reply.restored.is_empty());
    let hashes: BTreeSet<&str> = restored()
        .map(|(_, (_, reply))| reply.restored.as_str())
        .collect();
    if hashes.len() > 1 {
        let each: Vec<String> = restored()
            .map(|(name, (_, reply))| format!("{name}: {:.12}", reply.restored))
            .collect();
        return Err(format!(
            "the members were restored from different backups ({}): restore the same file, in the same way, \
             for each",
            each.join(", ")
        ));
    }
    let first = restored().next().or(peers.iter().next());
    first
        .map(|(name, _)| name.as_str())
        .ok_or_else(|| "there are no members".to_string())
}

/// Bootstraps a cluster from the discovered members.
pub(super) async fn bootstrap_cluster(
    replica: &Replica,
    config: &BootstrapConfig,
    peers: &BTreeMap<String, PeerReply>,
) -> Result<(), String> {
    let members: BTreeMap<u64, Node> = peers
        .iter()
        .map(|(name, (url, reply))| {
            (
                reply.member_id,
                Node {
                    name: name.clone(),
                    peer_urls: vec![url.clone()],
                    role: Role::Initial,
                },
            )
        })
        .collect();
    if members.len() != peers.len() {
        return Err("two members have the same id: is a data directory used twice?".to_string());
    }
    bootstrap_with(replica, config, members).await
}

/// Bootstraps a cluster with these members. The initial members ([`Role::Initial`]) must be running.
pub(super) async fn bootstrap_with(
    replica: &Replica,
    config: &BootstrapConfig,
    members: BTreeMap<u64, Node>,
) -> Result<(), String> {
    let identity = replica.identity();
    tracing::info!(
        cluster_id = format!("{:x}", identity.bootstrap_cluster_id()),
        members = members.len(),
        "bootstrapping a new cluster"
    );
    identity
        .adopt(identity.bootstrap_cluster_id())
        .map_err(|error| error.to_string())?;
    assign_cluster_id(replica, &members).await?;
    match &config.restored {
        Some(state) => replica.bootstrap_from_backup(members, state).await,
        None => replica.initialize_cluster(members).await,
    }
}

/// Makes all other members adopt the cluster id. After that, no other member can bootstrap a cluster with any
/// of them, no matter how long this member is paused.
async fn assign_cluster_id(replica: &Replica, members: &BTreeMap<u64, Node>) -> Result<(), String> {
    let me = replica.identity().member_id();
    for (id, node) in members
        .iter()
        .filter(|(id, node)| **id != me && node.role == Role::Initial)
    {
        let request = peer::ConfirmVoteRequest {
            target: Some(replica.peers().target(*id)),
        };
        let response = async {
            let mut client = replica.peers().client(*id, node, ChannelKind::Control)?;
            with_timeout(RESPONSE_TIMEOUT, client.confirm_vote(request)).await
        };
        response
            .await
            .map_err(|status| format!("{node}: {}", root_cause(&status)))?;
    }
    Ok(())
}
