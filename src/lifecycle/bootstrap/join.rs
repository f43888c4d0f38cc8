//! Joins an existing cluster: a member with an empty data directory requests admission from the current
//! members.

use std::time::Duration;

use pontoon_proto::pb::pontoon::peer;
use pontoon_transport::root_cause::root_cause;
use tonic::{Code, Status};

use super::config::BootstrapConfig;
use super::hold_back::hold_back_empty_members;
use super::status::StartupReporter;
use crate::lifecycle::data_dir::DataDir;
use crate::raft::network::cluster_keys::UrlOrigin;
use crate::raft::network::{ChannelKind, Peers, with_timeout};
use crate::server::members::addresses::fetch_peer_urls;

/// The interval between attempts to join.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of a join request. It allows for a leader election.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);

/// Joins an existing cluster before Raft is opened.
pub async fn join_existing(
    data_dir: &DataDir,
    config: &BootstrapConfig,
    peers: &Peers,
) -> anyhow::Result<()> {
    let request = join_request(config, data_dir.member_id()?, false);
    let mut reporter = StartupReporter::new(&config.status);
    loop {
        if config.archive.is_some() {
            hold_back_empty_members(config, peers).await;
        }
        match request_membership(peers, config, &request).await {
            Ok(joined) => {
                tracing::info!(
                    id = format!("{:x}", joined.member_id),
                    cluster_id = format!("{:x}", joined.cluster_id),
                    "joined the cluster"
                );
                return data_dir.assign_member_id(joined.member_id, joined.cluster_id);
            }
            Err(problem) => reporter.report(&problem),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Builds the join request. `opened` means that Raft is already running with `member_id`, so the member can
/// join only under that id.
pub(super) fn join_request(config: &BootstrapConfig, member_id: u64, opened: bool) -> peer::JoinRequest {
    // An etcd learner may share its name with a voter, which it must not replace, so it is matched only by
    // its peer URLs.
    let name = match &config.takeover {
        Some(etcd) => format!("etcd member {}", etcd.member_id),
        None => config.peer_info.name.clone(),
    };
    peer::JoinRequest {
        token: config.peer_info.token.clone(),
        member_id,
        name,
        peer_urls: config.peer_urls.clone(),
        add: (!config.join.is_empty() || config.pod.is_some()) && !config.is_read_replica,
        read_replica: config.is_read_replica,
        opened,
    }
}

async fn request_membership(
    peers: &Peers,
    config: &BootstrapConfig,
    request: &peer::JoinRequest,
) -> Result<peer::JoinReply, String> {
    let mut problem = "no member address was given".to_string();
    for url in config.contact_urls().await? {
        match join(peers, config, &url, request).await {
            Ok(joined) => return Ok(joined),
            Err(why) => problem = why,
        }
        // The URL may be a client URL, from which the member's peer URLs can be fetched.
        for url in fetch_peer_urls(peers, &url).await {
            match join(peers, config, &url, request).await {
                Ok(joined) => return Ok(joined),
                Err(why) => problem = why,
            }
        }
    }
    Err(problem)
}

/// Sends the join request to the member at `url`, and then to the leader if that member redirects it.
pub(super) async fn join(
    peers: &Peers,
    config: &BootstrapConfig,
    url: &str,
    request: &peer::JoinRequest,
) -> Result<peer::JoinReply, String> {
    let joined = join_through(peers, config, url, request).await;
    if joined.is_err()
        && peers.identity().cluster_id() == 0
        && let Some(keys) = peers
            .identity()
            .cluster_keys()
            .filter(|keys| keys.newest().is_some())
    {
        // This member may yet join another cluster, or create one.
        keys.forget().await;
    }
    joined
}

async fn join_through(
    peers: &Peers,
    config: &BootstrapConfig,
    url: &str,
    request: &peer::JoinRequest,
) -> Result<peer::JoinReply, String> {
    let mut url = url.to_string();
    for _ in 0..2 {
        tracing::debug!(%url, "requesting to join");
        let reply = send(peers, config, &url, request)
            .await
            .inspect_err(|_| peers.redial(&url))
            .map_err(|status| format!("{url}: {}", root_cause(&status)))?;
        if reply.refused.is_empty() {
            return Ok(reply);
        }
        peers.redial(&url);
        if reply.leader_url.is_empty() || reply.leader_url == url {
            return Err(reply.refused);
        }
        url = reply.leader_url;
    }
    Err("the cluster's leader changed during the join request".to_string())
}

/// Sends the request, and repeats it with the cluster's key if the member requires that.
async fn send(
    peers: &Peers,
    config: &BootstrapConfig,
    url: &str,
    request: &peer::JoinRequest,
) -> Result<peer::JoinReply, Status> {
    let mut client = peers.client_at(url, ChannelKind::Control)?;
    let reply = with_timeout(JOIN_TIMEOUT, client.join(request.clone())).await;
    let needs_key = reply
        .as_ref()
        .is_err_and(|status| status.code() == Code::Unauthenticated);
    let Some(keys) = peers.identity().cluster_keys().filter(|_| needs_key) else {
        return reply;
    };
    peers
        .fetch_key(keys, url, UrlOrigin::Trusted, config.key_request())
        .await?;
    keys.settle(true).await;
    if peers.identity().cluster_id() != 0 {
        // Anyone could have sent this member a state until now, with URLs at which it would deliver the key.
        keys.forget().await;
        return Err(Status::aborted("another request gave this member a cluster"));
    }
    with_timeout(JOIN_TIMEOUT, client.join(request.clone())).await
}
