//! Delays the response to `auth enable` and `member remove` until the members have acted on it, so that a script's
//! next step finds the peer port closed, and the removed member's key invalid.

use std::time::Duration;

use pontoon_proto::pb::pontoon::command::MemberRecord;
use pontoon_proto::pb::pontoon::peer::IdentifyRequest;

use crate::raft::network::cluster_keys::{ClusterKeys, removals};
use crate::raft::replica::Replica;
use crate::tasks::erased;

/// The change itself is committed, so the response must arrive within the clients' default timeout of 5 s.
const MAX_WAIT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until every member that responds accepts only the current key, or until it is clear that this cannot
/// happen yet. Returns at once if clients need no credentials.
pub async fn wait(replica: &Replica) {
    let keys = replica.identity().cluster_keys();
    let Some(keys) = keys.filter(|keys| keys.are_needed(replica.reader())) else {
        return;
    };
    keys.request_check();
    let settled = async {
        while keys.open_port().is_none() && !is_settled(replica, keys).await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(MAX_WAIT, settled).await;
}

async fn is_settled(replica: &Replica, keys: &ClusterKeys) -> bool {
    let own = keys.status();
    if !own.is_closed || own.has_earlier_keys || own.removals < removals(replica.reader()) {
        return false;
    }
    let request = IdentifyRequest {
        cluster_id: replica.identity().cluster_id(),
        ..Default::default()
    };
    let members = replica.reader().members();
    let others = members
        .iter()
        .filter(|member| member.id != replica.identity().member_id());
    let urls = others.flat_map(|member: &MemberRecord| member.peer_urls.clone());
    let limit = replica.timing().link_timeout();
    let request = &request;
    let identify = |url: String| async move {
        replica
            .peers()
            .identify_publicly(&url, request.clone(), limit)
            .await
    };
    let replies = erased::join_all(Vec::from_iter(urls).into_iter().map(identify)).await;
    let replies = replies.into_iter().flatten();
    let mut statuses =
        replies.filter_map(|reply| reply.key.filter(|_| reply.cluster_id == request.cluster_id));
    statuses.all(|status| status == own)
}
