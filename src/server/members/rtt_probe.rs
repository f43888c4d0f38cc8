//! Measures the round-trip time to each of the other members, and whether they answer at all.
//!
//! The time is for metrics and the web page. The request asks only for the member's id, so that neither a busy disk nor a
//! busy Raft adds to it. Probes also exchange log positions between followers, which otherwise do not talk to each other
//! ([`rollback`](crate::raft::rollback)).

use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;

use super::RESPONSE_TIMEOUT;
use crate::pb::pontoon::peer;
use crate::raft::Node;
use crate::raft::network::{ChannelKind, with_timeout};
use crate::raft::peer_service::PeerInfo;
use crate::raft::replica::Replica;

/// How often each member is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Probes the other members at an interval. Never returns.
pub async fn run_rtt_probe(replica: &Replica, peer_info: &PeerInfo) {
    let me = replica.identity().member_id();
    loop {
        let nodes = replica.membership_status().nodes;
        let others = nodes.iter().filter(|(id, _)| **id != me);
        let probes = others.map(|(id, node)| probe(replica, peer_info, *id, node));
        futures::future::join_all(probes).await;
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

async fn probe(replica: &Replica, peer_info: &PeerInfo, id: u64, node: &Node) {
    let Some(traffic_to_member) = replica.metrics().peer_traffic.peer(id) else {
        return;
    };
    let began = Instant::now();
    let identity = identify(replica, peer_info, id, node).await;
    // Another member may have taken over its address.
    let identity = identity.and_then(|identity| match identity == id {
        true => Ok(()),
        false => Err(Status::not_found(format!(
            "member {identity:x} is at its address"
        ))),
    });
    traffic_to_member.record_probe(identity.is_ok().then(|| began.elapsed()));
    replica
        .peers()
        .record_response(id, began, identity.as_ref().copied());
}

/// The id of the member that answers at the address of `id`.
async fn identify(replica: &Replica, peer_info: &PeerInfo, id: u64, node: &Node) -> Result<u64, Status> {
    let request = peer::IdentifyRequest {
        token: peer_info.token.clone(),
        name: peer_info.name.clone(),
        cluster_id: replica.identity().cluster_id(),
        expected: Some(replica.peers().target(id)),
        ..peer::IdentifyRequest::default()
    };
    let mut client = replica.peers().client(id, node, ChannelKind::Control)?;
    let reply = with_timeout(RESPONSE_TIMEOUT, client.identify(request)).await?;
    if reply.member_id == id && reply.cluster_id == replica.identity().cluster_id() {
        replica.peers().record_position(id, reply.position);
    }
    Ok(reply.member_id)
}
