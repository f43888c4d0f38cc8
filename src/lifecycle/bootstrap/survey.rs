//! Queries every place that may hold data, which gives [`decide`](crate::lifecycle::decision::decide) its
//! input.

use std::collections::BTreeSet;

use anyhow::bail;
use pontoon_proto::pb::pontoon::peer;
use pontoon_transport::root_cause::root_cause;

use super::address::Address;
use super::config::{BootstrapConfig, RESPONSE_TIMEOUT};
use crate::lifecycle::decision::{Place, Report, Seed, Sought, Survey};
use crate::raft::network::Peers;
use crate::raft::peer_service::PeerInfo;
use crate::raft::replica::Replica;
use crate::tasks::erased;

/// Queries the addresses concurrently. Fails if the flags are wrong regardless of how the silent members
/// would respond.
pub async fn survey(
    replica: &Replica,
    config: &BootstrapConfig,
    addresses: Vec<Address>,
) -> anyhow::Result<Survey> {
    let replies = erased::join_all(addresses.iter().map(|address| query(replica, config, address))).await;
    let responding = BTreeSet::from_iter(
        replies
            .iter()
            .flatten()
            .map(|(_, reply)| (reply.cluster_id, reply.member_id)),
    );
    let mut survey = Survey::default();
    for (address, reply) in addresses.into_iter().zip(replies) {
        let report = match reply {
            Ok((url, reply)) => {
                check_name(config, &survey, &address, &url, &reply)?;
                survey.obstacle = survey.obstacle.or(find_obstacle(replica, config, &url, &reply));
                let journal = replica.journal();
                journal.set_member_names([(reply.member_id, reply.name.clone())]);
                Ok(to_report(url, reply, &responding, config))
            }
            Err(problem) => Err(problem),
        };
        survey.places.push(Place {
            name: address.name,
            is_voter: address.is_voter,
            may_have_data: address.may_have_data,
            recorded_cluster: address.recorded_cluster,
            report,
        });
    }
    let me = &config.peer_info.name;
    if config.is_discovered && !survey.reports().any(|report| report.name == *me) {
        let urls = config.peer_urls.join(",");
        survey.obstacle = Some(format!(
            "no --discovery-srv record points to this member, which advertises {urls}"
        ));
    }
    Ok(survey)
}

/// Returns the first URL of `address` that responds, and the response.
async fn query(
    replica: &Replica,
    config: &BootstrapConfig,
    address: &Address,
) -> Result<(String, peer::IdentifyReply), String> {
    let mut problem = String::new();
    for url in &address.peer_urls {
        let is_own = config.peer_urls.contains(url);
        // A pod's own name may still resolve to the address of its predecessor.
        if is_own && config.pod.is_some() {
            return Ok((url.clone(), config.peer_info.reply(replica)));
        }
        let reply = identify(replica.peers(), &config.peer_info, url).await;
        if !config.is_discovered && reply.as_ref().is_ok_and(|reply| reply.name != address.name) {
            replica.peers().redial(url);
        }
        problem = match reply {
            Ok(reply) if reply.name != address.name && may_be_stale(config, &reply) => {
                format!("{url}: this is {}", reply.name)
            }
            Ok(reply) => return Ok((url.clone(), reply)),
            Err(status) => format!("{url}: {}", root_cause(&status)),
        };
        // A member always discovers itself. Its URL may work only from other hosts, or only once it serves.
        if is_own {
            return Ok((url.clone(), config.peer_info.reply(replica)));
        }
    }
    Err(problem)
}

/// Whether DNS may have returned an address that now belongs to another pod or container. The sender of
/// `reply` may even be this member. If both have the same `--initial-cluster`, that setting is not the cause.
fn may_be_stale(config: &BootstrapConfig, reply: &peer::IdentifyReply) -> bool {
    let is_initial_member =
        reply.cluster_id == 0 && reply.initial_cluster == config.peer_info.initial_cluster;
    config.pod.is_some() || (is_initial_member && !config.is_discovered)
}

/// A member of a cluster may have moved to another member's address. For any other member, the name must
/// match.
fn check_name(
    config: &BootstrapConfig,
    survey: &Survey,
    address: &Address,
    url: &str,
    reply: &peer::IdentifyReply,
) -> anyhow::Result<()> {
    let name = &reply.name;
    if config.is_discovered {
        if let Some(other) = survey.reports().find(|report| report.name == *name) {
            bail!(
                "--name {name:?} is used by the members at both {} and {url}: give each member a unique name \
                 and a single SRV record",
                other.url
            );
        }
    } else if *name != address.name && reply.cluster_id == 0 {
        bail!(
            "--initial-cluster lists {:?} at {url}, but the member there is {name:?}: give all members the \
             same --initial-cluster",
            address.name
        );
    }
    Ok(())
}

/// Returns why no cluster can be created with the member that sent `reply`.
fn find_obstacle(
    replica: &Replica,
    config: &BootstrapConfig,
    url: &str,
    reply: &peer::IdentifyReply,
) -> Option<String> {
    let me = &config.peer_info;
    if reply.name == me.name && reply.member_id != replica.identity().member_id() {
        Some(format!(
            "another process responds at {url}, which this member advertises"
        ))
    } else if reply.initial_cluster != me.initial_cluster {
        Some(format!(
            "{} has a different --initial-cluster: give all members the same value",
            reply.name
        ))
    } else {
        None
    }
}

/// `responding` has the cluster id and member id of each member that responded.
fn to_report(
    url: String,
    reply: peer::IdentifyReply,
    responding: &BTreeSet<(u64, u64)>,
    config: &BootstrapConfig,
) -> Report {
    let is_majority = |set: &peer::VoterSet| {
        let responds = |id: &&u64| responding.contains(&(reply.cluster_id, **id));
        2 * set.ids.iter().filter(responds).count() > set.ids.len()
    };
    let quorum_responds = !reply.voter_sets.is_empty() && reply.voter_sets.iter().all(is_majority);
    // A leader that has lost its quorum still sends heartbeats, so its followers report contact. Only a pod
    // queries all voters, and can therefore refute that. A member without a log reports no voters.
    let is_refuted = config.pod.is_some() && !reply.voter_sets.is_empty() && !quorum_responds;
    let position = |entry: peer::LogId| (entry.term, entry.index);
    let is_sought = reply.sought_by != 0 && !config.founding_wait.is_zero();
    Report {
        name: reply.name,
        url,
        member_id: reply.member_id,
        cluster: reply.cluster_id,
        has_quorum: !reply.lacks_quorum && !is_refuted,
        quorum_responds,
        last_entry: reply.last_entry.map(position),
        earlier_last_entry: reply.earlier_last_entry.map(position),
        seed: match (reply.restored.is_empty(), reply.expects_restore) {
            (false, _) => Seed::Backup(reply.restored),
            (true, true) => Seed::Archive,
            (true, false) => Seed::Empty,
        },
        earlier_cluster: reply.earlier_cluster_id,
        sought: is_sought.then_some(Sought {
            cluster: reply.sought_by,
            by: match reply.sought_by_member.as_str() {
                "" => "(unnamed)".to_string(),
                name => name.to_string(),
            },
        }),
    }
}

/// Requests the identity of the member at `url`. The request names no cluster, so it does not count as
/// contact.
pub async fn identify(peers: &Peers, me: &PeerInfo, url: &str) -> Result<peer::IdentifyReply, tonic::Status> {
    let request = peer::IdentifyRequest {
        token: me.token.clone(),
        name: me.name.clone(),
        ..Default::default()
    };
    peers.identify_publicly(url, request, RESPONSE_TIMEOUT).await
}
