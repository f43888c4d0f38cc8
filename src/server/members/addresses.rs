//! Tracks the members' peer addresses. Each member publishes its peer URLs in its member record, and
//! announces them directly when it is partitioned. A copy of a running member cannot change that member's
//! addresses ([`move_member`](crate::raft::replica::DuplicateGuard::move_member)).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::ready;
use futures::{StreamExt, stream};
use pontoon_proto::pb::pontoon::client::IdentifyRequest;
use pontoon_proto::pb::pontoon::client::discovery_client::DiscoveryClient;
use pontoon_proto::pb::pontoon::command::MemberRecord;
use pontoon_proto::pb::pontoon::peer;
use pontoon_store::injected_bugs::{InjectedBug, is_injected};

use super::RESPONSE_TIMEOUT;
use crate::raft::network::{ChannelKind, Peers, with_timeout};
use crate::raft::peer_service::PeerInfo;
use crate::raft::replica::Replica;
use crate::tasks::tick;

/// How often a partitioned member queries all known addresses.
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(500);

/// The information that a member uses to find its peers and to identify itself to them.
pub struct AdvertisedPeers {
    /// The identity that this member sends to its peers.
    pub peer_info: PeerInfo,
    /// The peer URLs of other members, from the configuration.
    pub known_peer_urls: Vec<String>,
    /// `--join`, whose URLs may be client URLs.
    pub join: Vec<String>,
}

/// Why this process cannot be a member of its cluster.
pub enum Exclusion {
    /// The cluster removed this member.
    Removed,
    /// This process is a copy of the member that runs at this URL.
    CopyOf(String),
}

/// Keeps the members' addresses up to date, for as long as this process is a member.
pub async fn track_peers(replica: &Replica, own_addresses: &AdvertisedPeers) -> Exclusion {
    tokio::select! {
        () = track_member_records(replica) => Exclusion::Removed,
        exclusion = rediscover_peers(replica, own_addresses) => exclusion,
    }
}

async fn track_member_records(replica: &Replica) {
    let me = replica.identity().member_id();
    let mut changed = replica.members_changed();
    let mut seen: BTreeMap<u64, Vec<String>> = BTreeMap::new();
    loop {
        let is_removed = replica.reader().is_removed(me);
        if is_removed && !replica.membership_status().nodes.contains_key(&me) {
            return;
        }
        let records = replica.reader().members();
        let others: BTreeSet<u64> = records
            .iter()
            .map(|record| record.id)
            .filter(|id| *id != me)
            .collect();
        replica.peers().retain_members(&others);
        let names = records.iter().map(|record| (record.id, record.name.clone()));
        replica.journal().set_member_names(names);
        for record in records {
            // Update only if the record has changed, as the member may have announced a newer address
            // directly.
            if seen.get(&record.id) != Some(&record.peer_urls) {
                replica.peers().set_addresses(record.id, &record.peer_urls);
                seen.insert(record.id, record.peer_urls);
            }
        }
        tokio::select! {
            changed = changed.changed() => if changed.is_err() {
                // The state machine is gone: the member is shutting down.
                return std::future::pending().await;
            },
            // Raft's membership is authoritative, and still includes this member. Either it is about to
            // change, or this member was forced to form a new cluster and the state machine will catch up.
            () = tokio::time::sleep(DISCOVERY_INTERVAL), if is_removed => {}
        }
    }
}

async fn rediscover_peers(replica: &Replica, own_addresses: &AdvertisedPeers) -> Exclusion {
    loop {
        if replica.identity().cluster_id() != 0
            && !replica.health().has_leader()
            && let Some(exclusion) = query_known_urls(replica, own_addresses).await
        {
            return exclusion;
        }
        tick::wait(DISCOVERY_INTERVAL).await;
    }
}

/// Requests the identity of the member at each known address, and announces this member's URLs.
async fn query_known_urls(replica: &Replica, own_addresses: &AdvertisedPeers) -> Option<Exclusion> {
    let me = replica.identity().member_id();
    let records = replica.reader().members();
    let mut urls = own_addresses.known_peer_urls.clone();
    let others = records.iter().filter(|record| record.id != me);
    urls.extend(others.flat_map(|record| record.peer_urls.clone()));
    urls.sort();
    urls.dedup();
    let request = own_addresses.peer_info.announcement(replica);
    urls.retain(|url| !request.peer_urls.contains(url));
    let (request, records) = (&request, &records);
    let direct = urls.iter().map(|url| stream::iter([url.clone()]).boxed());
    // If all peer URLs have changed, the client URLs still lead to the cluster.
    let resolved = own_addresses.join.iter().map(|url| {
        let peer_urls = stream::once(fetch_peer_urls(replica.peers(), url)).flat_map(stream::iter);
        peer_urls.filter(|url| ready(!urls.contains(url))).boxed()
    });
    let mut exclusions = stream::select_all(direct.chain(resolved))
        .map(|url| async move { query_url(replica, &url, request, records).await })
        .buffer_unordered(usize::MAX);
    while let Some(exclusion) = exclusions.next().await {
        if exclusion.is_some() {
            return exclusion;
        }
    }
    None
}

/// Sends `request` to `url`, and updates the URLs of the member there if it has moved.
async fn query_url(
    replica: &Replica,
    url: &String,
    request: &peer::IdentifyRequest,
    records: &[MemberRecord],
) -> Option<Exclusion> {
    let mut client = replica.peers().client_at(url, ChannelKind::Control).ok()?;
    let reply = with_timeout(RESPONSE_TIMEOUT, client.identify(request.clone())).await;
    let Ok(reply) = reply else {
        return query_without_key(replica, url, request, records).await;
    };
    if reply.cluster_id != request.cluster_id {
        return None;
    }
    if reply.removed {
        return Some(Exclusion::Removed);
    }
    if !reply.original_url.is_empty() {
        return Some(Exclusion::CopyOf(reply.original_url));
    }
    let is_peer = |record: &MemberRecord| record.id == reply.member_id && record.id != request.member_id;
    if let Some(urls) = new_urls(url, &reply, records).filter(|_| records.iter().any(is_peer)) {
        let run = reply.position.map_or(0, |position| position.run);
        replica.duplicates().move_member(reply.member_id, run, urls).await;
    }
    None
}

/// Repeats a query that may have failed for lack of a common key, as after this member's removal.
/// Any process may respond, so the response changes no address.
async fn query_without_key(
    replica: &Replica,
    url: &String,
    request: &peer::IdentifyRequest,
    records: &[MemberRecord],
) -> Option<Exclusion> {
    replica
        .identity()
        .cluster_keys()
        .filter(|keys| keys.status().is_closed)?;
    let reply = replica
        .peers()
        .identify_publicly(url, request.clone(), RESPONSE_TIMEOUT);
    let reply = reply.await.ok()?;
    if reply.cluster_id != request.cluster_id {
        return None;
    }
    let is_stored = records.iter().any(|record| record.peer_urls.contains(url));
    (reply.removed && is_stored).then_some(Exclusion::Removed)
}

/// The URLs for the member that responded at `dialed`, unless its record has that URL.
///
/// A host name may still resolve to an address that another member has taken over, so only the responder's
/// own claim is evidence.
fn new_urls<'a>(
    dialed: &'a String,
    reply: &'a peer::IdentifyReply,
    records: &[MemberRecord],
) -> Option<&'a [String]> {
    let owner = records.iter().find(|record| record.peer_urls.contains(dialed));
    match owner {
        Some(owner) if owner.id == reply.member_id => None,
        _ if is_injected(InjectedBug::DialedUrlAdopted) => Some(std::slice::from_ref(dialed)),
        _ if reply.peer_urls.is_empty() => None,
        _ => Some(&reply.peer_urls),
    }
}

/// The peer URLs of the member that serves clients at `client_url`, or none if it does not respond.
pub async fn fetch_peer_urls(peers: &Peers, client_url: &str) -> Vec<String> {
    let Ok(channel) = peers.channel_at(client_url, ChannelKind::Public) else {
        return Vec::new();
    };
    let origin = channel.origin();
    let mut client = DiscoveryClient::with_origin(channel, origin);
    let own = with_timeout(RESPONSE_TIMEOUT, client.identify(IdentifyRequest {})).await;
    own.map(|own| own.peer_urls).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_never_gets_a_url_that_it_does_not_claim() {
        let record = |id, url: &str| MemberRecord {
            id,
            peer_urls: vec![url.to_string()],
            ..MemberRecord::default()
        };
        let records = [record(2, "two"), record(3, "three")];
        for (dialed, claimed, expected) in [
            ("two", Some("two"), None),
            ("three", Some("two"), Some("two")),
            ("removed", Some("two"), Some("two")),
            // The members have swapped their URLs.
            ("three", Some("three"), Some("three")),
            ("three", None, None),
            ("new", None, None),
        ] {
            let reply = peer::IdentifyReply {
                member_id: 2,
                peer_urls: Vec::from_iter(claimed.map(String::from)),
                ..peer::IdentifyReply::default()
            };
            let url = new_urls(&dialed.to_string(), &reply, &records).map(|urls| urls.join(","));
            assert_eq!(url.as_deref(), expected, "{dialed}, {claimed:?}");
        }
    }
}
