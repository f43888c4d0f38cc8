//! Finds out which other voters are running right now. Raft's last contact with a voter can be seconds old,
//! which is too stale when several pods terminate at once.

use std::collections::BTreeSet;

use super::Pod;
use crate::lifecycle::bootstrap::survey::identify;
use crate::raft::membership::MembershipStatus;
use crate::raft::peer_service::PeerInfo;
use crate::raft::replica::Replica;
use crate::tasks::erased;

/// The voters that responded, excluding this member.
#[derive(Default)]
pub(super) struct Others {
    pub running: BTreeSet<u64>,
    /// Those that have a leader and are not leaving.
    pub staying: BTreeSet<u64>,
}

pub(super) async fn query_others(
    pod: &Pod,
    replica: &Replica,
    me: &PeerInfo,
    membership: &MembershipStatus,
) -> Others {
    let identity = replica.identity();
    let is_other_voter = |id: &u64| membership.voters.contains(id) && *id != identity.member_id();
    let voters = membership.nodes.iter().filter(|(id, _)| is_other_voter(id));
    let urls = Vec::from_iter(voters.flat_map(|(_, node)| pod.peer_urls_of(&node.name)));
    let replies = erased::join_all(urls.iter().map(|url| identify(replica.peers(), me, url))).await;
    let mut others = Others::default();
    for reply in replies.into_iter().flatten() {
        if reply.cluster_id == identity.cluster_id() && is_other_voter(&reply.member_id) {
            others.running.insert(reply.member_id);
            if !reply.is_leaving && !reply.lacks_quorum {
                others.staying.insert(reply.member_id);
            }
        }
    }
    others
}
