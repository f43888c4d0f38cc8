//! Raises the cluster's [feature level](pontoon_store::state::FEATURE_LEVEL) once all members have been upgraded.

use std::time::Duration;

use pontoon_proto::pb::pontoon::peer::IdentifyRequest;
use pontoon_store::state::PREVIOUS_LEVEL;
use pontoon_store::state::feature_level::raise_command;

use crate::raft::Node;
use crate::raft::network::{ChannelKind, with_timeout};
use crate::raft::peer_service::PeerInfo;
use crate::server::Server;
use crate::tasks::erased;

/// The interval between checks while the level could be higher.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a new member waits for its level before it serves clients. The wait times out only if some member
/// is down or runs an older version.
const FIRST_START_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a member may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until the cluster reaches this member's feature level.
pub async fn raise(server: Server, peer_info: PeerInfo) {
    raise_every(CHECK_INTERVAL, &server, &peer_info).await;
}

/// Raises the level of a new cluster immediately, so that its first write is recorded in the history.
pub async fn raise_at_first_start(server: &Server, peer_info: &PeerInfo) {
    let raised = raise_every(POLL_INTERVAL, server, peer_info);
    // After a timeout, `raise` continues in the background.
    let _ = tokio::time::timeout(FIRST_START_TIMEOUT, raised).await;
}

async fn raise_every(interval: Duration, server: &Server, peer_info: &PeerInfo) {
    let is_reached = || server.reader().feature_level() >= peer_info.feature_level;
    while !is_reached() {
        if server.replica().is_leader()
            && let level = lowest_level(server, peer_info).await
            && level > server.reader().feature_level()
        {
            match server.propose(raise_command(level)).await {
                Ok(_) => tracing::info!(
                    feature_level = level,
                    "raised the feature level, which all members support"
                ),
                Err(error) => tracing::debug!(%error, "cannot raise the feature level yet"),
            }
        }
        if !is_reached() {
            tokio::time::sleep(interval).await;
        }
    }
}

/// Returns the lowest level of all members. One that does not respond has at least that of the previous release.
async fn lowest_level(server: &Server, peer_info: &PeerInfo) -> u32 {
    let membership = server.replica().membership_status();
    let others = membership
        .nodes
        .iter()
        .filter(|(id, _)| **id != server.member_id());
    let levels = erased::join_all(others.map(|(id, node)| level_of(server, peer_info, *id, node))).await;
    let levels = levels.into_iter().map(|level| level.unwrap_or(PREVIOUS_LEVEL));
    levels.fold(peer_info.feature_level, u32::min)
}

async fn level_of(server: &Server, peer_info: &PeerInfo, id: u64, node: &Node) -> Option<u32> {
    let request = IdentifyRequest {
        token: peer_info.token.clone(),
        name: peer_info.name.clone(),
        cluster_id: server.cluster_id(),
        ..IdentifyRequest::default()
    };
    let mut client = server
        .replica()
        .peers()
        .client(id, node, ChannelKind::Control)
        .ok()?;
    let reply = with_timeout(RESPONSE_TIMEOUT, client.identify(request))
        .await
        .ok()?;
    // Another member may have taken over its address.
    (reply.member_id == id).then_some(reply.feature_level)
}
