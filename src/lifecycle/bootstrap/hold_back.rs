//! Keeps a member from bootstrapping an empty cluster while a member that is set to join it has data to restore.
//!
//! In a cluster that grew from one member, the settings of the first name no other. If the operator restores a
//! later one, the first finds no data, and the rest would join its empty store. So the restored member contacts it
//! as a running cluster would, which ends its `--founding-wait` without a bootstrap.

use std::time::Duration;

use anyhow::anyhow;
use pontoon_proto::pb::etcdserverpb::MemberListRequest;
use pontoon_proto::pb::etcdserverpb::cluster_client::ClusterClient;
use pontoon_proto::pb::pontoon::peer::{IdentifyReply, IdentifyRequest};

use super::config::{BootstrapConfig, RESPONSE_TIMEOUT};
use super::status::StartupReporter;
use super::survey::identify;
use crate::port::startup::PEER_URL_HEADER;
use crate::raft::network::{ChannelKind, Peers, with_timeout};
use crate::server::members::addresses::fetch_peer_urls;
use crate::tasks::erased;

/// Well below the default of `--founding-wait`.
const INTERVAL: Duration = Duration::from_millis(250);
const CANNOT_JOIN: &str = "--data-dir was restored for a new cluster, so this member cannot join one: start it \
                           without --join and --initial-cluster-state existing, and let the others join it";

/// Runs in place of the join of a member that was restored from a backup. Returns its error once a member in its
/// settings has a cluster or a backup, so that there is nothing left to prevent.
pub async fn refuse_to_join(config: &BootstrapConfig, peers: &Peers) -> anyhow::Error {
    if config.known_peer_urls().is_empty() {
        return anyhow!(CANNOT_JOIN);
    }
    tracing::error!(problem = CANNOT_JOIN, "cannot start");
    let mut reporter = StartupReporter::new(&config.status);
    loop {
        reporter.report(CANNOT_JOIN);
        if let Some(url) = hold_back_empty_members(config, peers).await {
            return anyhow!(
                "{CANNOT_JOIN}. Join with a new directory only if the cluster at {url} has the data that you \
                 need: it may have started empty"
            );
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Contacts each member in the settings that would bootstrap a cluster without this member's data. Returns the URL
/// of any that has a cluster or data of its own.
pub(super) async fn hold_back_empty_members(config: &BootstrapConfig, peers: &Peers) -> Option<String> {
    let urls = config.known_peer_urls();
    let found = erased::join_all(urls.iter().map(|url| hold_back(config, peers, url))).await;
    found.into_iter().flatten().next()
}

async fn hold_back(config: &BootstrapConfig, peers: &Peers, url: &str) -> Option<String> {
    let (url, reply) = find_member(config, peers, url).await?;
    // A backup takes precedence over an archive.
    let has_data = !reply.restored.is_empty() || reply.expects_restore && config.restored.is_none();
    if reply.cluster_id != 0 || has_data {
        return Some(url);
    }
    let contact = IdentifyRequest {
        cluster_id: peers.identity().bootstrap_cluster_id(),
        member_id: peers.identity().member_id(),
        name: config.peer_info.name.clone(),
        token: config.peer_info.token.clone(),
        ..IdentifyRequest::default()
    };
    // The next round repeats a contact that fails.
    let _ = peers.identify_publicly(&url, contact, RESPONSE_TIMEOUT).await;
    None
}

/// Returns the peer URL and the response of the member at a peer URL or a client URL.
async fn find_member(config: &BootstrapConfig, peers: &Peers, url: &str) -> Option<(String, IdentifyReply)> {
    let query = async |url: String| {
        let reply = identify(peers, &config.peer_info, &url).await.ok()?;
        Some((url, reply))
    };
    if let Some(url) = peer_url_while_starting(peers, url).await {
        return query(url).await;
    }
    match query(url.to_string()).await {
        None => query(fetch_peer_urls(peers, url).await.into_iter().next()?).await,
        found => found,
    }
}

/// A member without a cluster delays most client requests, but refuses this one at once.
async fn peer_url_while_starting(peers: &Peers, client_url: &str) -> Option<String> {
    let channel = peers.channel_at(client_url, ChannelKind::Public).ok()?;
    let origin = channel.origin();
    let mut client = ClusterClient::with_origin(channel, origin);
    let listed = with_timeout(RESPONSE_TIMEOUT, client.member_list(MemberListRequest::default())).await;
    let refusal = listed.err()?;
    Some(
        refusal
            .metadata()
            .get(PEER_URL_HEADER)?
            .to_str()
            .ok()?
            .to_string(),
    )
}
