//! Creates a cluster: makes its initial members adopt the cluster id, and initializes Raft.

use std::collections::BTreeMap;
use std::path::Path;

use pontoon_proto::pb::pontoon::peer;
use pontoon_transport::root_cause::root_cause;

use super::config::RESPONSE_TIMEOUT;
use crate::lifecycle::cluster_key::first_key;
use crate::lifecycle::decision::Survey;
use crate::raft::network::{ChannelKind, with_timeout};
use crate::raft::peer_service::PeerInfo;
use crate::raft::replica::Replica;
use crate::raft::{Node, Role};

/// Bootstraps a cluster of the surveyed voters, with the state in `restored` if there is one.
pub(super) async fn bootstrap_cluster(
    replica: &Replica,
    me: &PeerInfo,
    survey: &Survey,
    restored: Option<&Path>,
) -> Result<(), String> {
    let mut members = BTreeMap::new();
    for report in survey.voters() {
        let node = Node {
            name: report.name.as_str().into(),
            peer_urls: vec![report.url.clone()].into(),
            role: Role::Initial,
        };
        if members.insert(report.member_id, node).is_some() {
            return Err("two members have the same id: is a data directory used twice?".to_string());
        }
    }
    bootstrap_with(replica, me, members, restored).await
}

/// Bootstraps a cluster with these members. The initial members ([`Role::Initial`]) must be running.
pub(super) async fn bootstrap_with(
    replica: &Replica,
    me: &PeerInfo,
    members: BTreeMap<u64, Node>,
    restored: Option<&Path>,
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
    first_key::reopen(replica).await;
    assign_cluster_id(replica, &members).await?;
    first_key::distribute(replica, me, &members, restored).await?;
    match restored {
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
            ..Default::default()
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
