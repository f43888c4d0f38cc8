//! Discovers the members that are running at the addresses in `--initial-cluster`.

use std::collections::BTreeMap;

use anyhow::bail;
use pontoon_proto::pb::pontoon::peer;
use pontoon_transport::root_cause::root_cause;

use super::config::{BootstrapConfig, RESPONSE_TIMEOUT};
use crate::raft::network::{ChannelKind, Peers, with_timeout};
use crate::raft::replica::Replica;

/// A URL, and the identity of the member that responded there.
pub(super) type PeerReply = (String, peer::IdentifyReply);

/// The members that responded at the addresses in `--initial-cluster`.
#[derive(Default)]
pub(super) struct DiscoveredPeers {
    /// By name.
    pub named: BTreeMap<String, PeerReply>,
    /// Members of an existing cluster that responded at another member's address, because they have moved.
    pub moved: Vec<PeerReply>,
    /// The error for each unreachable member, by its name in `--initial-cluster`.
    pub unreachable: BTreeMap<String, String>,
}

/// Queries every address. Fails if the flags are wrong regardless of how the missing members would respond.
pub(super) async fn discover_peers(
    replica: &Replica,
    config: &BootstrapConfig,
) -> anyhow::Result<DiscoveredPeers> {
    let mut peers = DiscoveredPeers::default();
    for (name, urls) in &config.members {
        for url in urls {
            let reply = match identify(replica.peers(), config, url).await {
                Ok(reply) => reply,
                // A member always discovers itself. Its URL may be reachable only from other hosts, or only
                // once it is serving.
                Err(_) if config.peer_urls.contains(url) => config.peer_info.reply(replica.identity()),
                Err(status) => {
                    let problem = format!("{url}: {}", root_cause(&status));
                    peers.unreachable.insert(name.clone(), problem);
                    continue;
                }
            };
            let journal = &replica.metrics().journal;
            journal.set_member_names([(reply.member_id, reply.name.clone())]);
            let is_expected = config.is_discovered || &reply.name == name;
            if !is_expected && reply.cluster_id != 0 {
                peers.moved.push((url.clone(), reply));
                continue;
            }
            if !is_expected {
                bail!(
                    "--initial-cluster lists {name:?} at {url}, but the member there is {:?}: give all \
                     members the same --initial-cluster",
                    reply.name
                );
            }
            let earlier = peers.named.insert(reply.name.clone(), (url.clone(), reply));
            if let Some((other, reply)) = earlier {
                bail!(
                    "--name {:?} is used by the members at both {other} and {url}: give each member a \
                     unique name and a single SRV record",
                    reply.name
                );
            }
            break;
        }
    }
    Ok(peers)
}

pub(super) async fn identify(
    peers: &Peers,
    config: &BootstrapConfig,
    url: &str,
) -> Result<peer::IdentifyReply, tonic::Status> {
    let request = peer::IdentifyRequest {
        token: config.peer_info.token.clone(),
        name: config.peer_info.name.clone(),
        ..Default::default()
    };
    let mut client = peers.client_at(url, ChannelKind::Control)?;
    with_timeout(RESPONSE_TIMEOUT, client.identify(request)).await
}
