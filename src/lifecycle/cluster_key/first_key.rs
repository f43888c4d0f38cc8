//! Gives a new cluster its key before it has any data, so that neither a restored state nor root's password hash
//! crosses the network unencrypted.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use pontoon_proto::pb::pontoon::peer;
use pontoon_store::state::feature_level::PEER_AUTH_LEVEL;
use pontoon_store::threads;
use pontoon_transport::root_cause::root_cause;
use pontoon_transport::tls::ClusterKey;

use super::closes_within;
use crate::raft::peer_service::PeerInfo;
use crate::raft::replica::Replica;
use crate::raft::{Node, Role};
use crate::server::auth::restored::is_enabled_in_snapshot;

/// How long one attempt to bootstrap waits for the members to fetch the key.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Creates a key if the cluster of `members` needs one and all of them support it, and waits until they have it.
/// They must have adopted the cluster's id.
pub async fn distribute(
    replica: &Replica,
    me: &PeerInfo,
    members: &BTreeMap<u64, Node>,
    restored: Option<&Path>,
) -> Result<(), String> {
    let keys = replica.identity().cluster_keys();
    let Some(keys) = keys.filter(|_| me.feature_level >= PEER_AUTH_LEVEL) else {
        return Ok(());
    };
    if !keys.are_needed(replica.reader()) && !has_authentication(restored).await? {
        return Ok(());
    }
    let members = initial_members(members);
    for member in members
        .iter()
        .filter(|member| member.id != replica.identity().member_id())
    {
        if !supports_keys(replica, member).await? {
            return Ok(());
        }
    }
    let earlier = keys.newest();
    if earlier.as_ref().is_none_or(|key| key.record().members != members) {
        let record = peer::ClusterKey {
            cluster_id: replica.identity().cluster_id(),
            // An earlier attempt had other members, and some of them may still have its key.
            term: earlier.map_or(0, |key| key.record().term + 1),
            members,
            ..Default::default()
        };
        keys.add(ClusterKey::generate(record).map_err(|error| error.to_string())?)
            .await;
    }
    if !closes_within(keys, FETCH_TIMEOUT).await {
        return Err(
            "waiting for the members to receive the cluster key: check that they can reach each other's \
                    peer URLs, also with TLS"
                .to_string(),
        );
    }
    Ok(())
}

/// Undoes the closing of an interrupted attempt, because a member may have lost its key with its disk since.
pub async fn reopen(replica: &Replica) {
    if let Some(keys) = replica
        .identity()
        .cluster_keys()
        .filter(|keys| keys.status().is_closed)
    {
        keys.reopen().await;
    }
}

fn initial_members(members: &BTreeMap<u64, Node>) -> Vec<peer::Node> {
    let initial = members.iter().filter(|(_, node)| node.role == Role::Initial);
    let member = |(id, node): (&u64, &Node)| peer::Node {
        id: *id,
        name: node.name.to_string(),
        peer_urls: node.peer_urls.to_vec(),
        ..Default::default()
    };
    initial.map(member).collect()
}

async fn supports_keys(replica: &Replica, member: &peer::Node) -> Result<bool, String> {
    let mut problem = String::new();
    for url in &member.peer_urls {
        let request = peer::IdentifyRequest {
            cluster_id: replica.identity().cluster_id(),
            ..Default::default()
        };
        match replica
            .peers()
            .identify_publicly(url, request, super::RESPONSE_TIMEOUT)
            .await
        {
            Ok(reply) => return Ok(reply.feature_level >= PEER_AUTH_LEVEL),
            Err(status) => problem = format!("{url}: {}", root_cause(&status)),
        }
    }
    Err(problem)
}

/// Whether authentication is enabled in a restored state.
async fn has_authentication(restored: Option<&Path>) -> Result<bool, String> {
    let Some(path) = restored.map(Path::to_path_buf) else {
        return Ok(false);
    };
    let read = threads::spawn_blocking(move || is_enabled_in_snapshot(&path));
    let read = read.await.map_err(|error| error.to_string())?;
    read.map_err(|error| format!("cannot use the restored state: {error}"))
}
