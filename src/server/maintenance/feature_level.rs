//! Raises the cluster's [feature level](pontoon_store::state::FEATURE_LEVEL) once all members have been upgraded.

use std::time::Duration;

use pontoon_proto::error::Error;
use pontoon_proto::pb::pontoon::peer::IdentifyRequest;
use pontoon_store::state::FIRST_LEVEL;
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
/// How long a request waits for a feature level: long enough for a new cluster to reach it.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(3);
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
            && let Some(level) = lowest_level(server, peer_info).await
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

impl Server {
    /// Waits for the cluster to reach `level`. Fails if some member may not support the commands of that
    /// level.
    pub async fn wait_feature_level(&self, level: u32) -> Result<(), Error> {
        let reached = async {
            while self.reader().feature_level() < level {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let reached = tokio::time::timeout(LEVEL_TIMEOUT, reached).await;
        reached.map_err(|_| Error::UpgradeUnfinished)
    }
}

/// Returns the lowest level of all members, or `None` unless all of them respond.
async fn lowest_level(server: &Server, peer_info: &PeerInfo) -> Option<u32> {
    let membership = server.replica().membership_status();
    let others = membership
        .nodes
        .iter()
        .filter(|(id, _)| **id != server.member_id());
    let levels = erased::join_all(others.map(|(id, node)| level_of(server, peer_info, *id, node))).await;
    let levels: Option<Vec<u32>> = levels.into_iter().collect();
    levels?.into_iter().chain([peer_info.feature_level]).min()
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
    (reply.member_id == id).then(|| reply.feature_level.max(FIRST_LEVEL))
}
