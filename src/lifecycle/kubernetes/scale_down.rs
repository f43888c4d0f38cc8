//! Removes the members of surplus pods before Kubernetes kills them.
//!
//! A StatefulSet that shrinks from five pods to one terminates four at once. If they exited, the last would
//! never reach a quorum again. So they keep running after SIGTERM (see `termination`), while the leader
//! removes them one by one.

use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::pb::pontoon::peer::RemoveMember;
use pontoon_proto::pb::pontoon::peer::change_members_request::Change;
use tokio::time::sleep;

use super::voters::query_others;
use super::{Pod, Scales};
use crate::audit::{self, Event, Object, Outcome};
use crate::config::pod_ordinal;
use crate::raft::peer_service::PeerInfo;
use crate::server::Server;
use crate::tasks::log_limit::LogLimit;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between warnings about an unreachable API server.
const WARNING_SECONDS: u64 = 60;

/// Removes surplus members while this member is the leader. Runs until it is aborted.
pub async fn reconcile(pod: Arc<Pod>, server: Server, me: PeerInfo) {
    let mut warning = LogLimit::<WARNING_SECONDS>::default();
    loop {
        sleep(POLL_INTERVAL).await;
        if !server.replica().is_leader() {
            continue;
        }
        match pod.scales().await {
            Ok(scales) => remove_surplus(&pod, &server, &me, &scales).await,
            Err(problem) if warning.allow() => {
                tracing::warn!(%problem, "cannot detect a scale-down");
            }
            Err(_) => {}
        }
    }
}

async fn remove_surplus(pod: &Pod, server: &Server, me: &PeerInfo, scales: &Scales<'_>) {
    let voters = server.replica().membership_status().voters;
    let replicas = pod.sets.read_replicas.as_deref();
    let (surplus, staying): (Vec<_>, Vec<_>) = server.members().into_iter().partition(|member| {
        // A recovery from a read replica's volume makes it a voter. It rejoins in its own role.
        let is_replica_pod = replicas.is_some_and(|set| pod_ordinal(&member.name, set).is_some());
        scales.is_surplus(&member.name) || is_replica_pod && voters.contains(&member.id)
    });
    if surplus.iter().any(|member| member.id == server.member_id()) {
        // If no voter that stays can lead, nothing can be removed safely yet.
        for member in staying {
            if server.membership().move_leader(member.id).await.is_ok() {
                break;
            }
        }
        return;
    }
    for member in surplus {
        // It may become possible after the removal of a dead member.
        if !keeps_quorum(pod, server, me, member.id).await {
            tracing::info!(
                member = member.name,
                "deferred the removal of a member that the quorum depends on"
            );
            continue;
        }
        let removal = Change::Remove(RemoveMember { id: member.id });
        match server.membership().change(removal).await {
            Ok(_) => {
                let object = Object::of_member(member.id).with("name", &member.name);
                audit::record(Event::of_cluster("Cluster.MemberRemove", object, Outcome::Ok));
                tracing::info!(member = member.name, "removed a member after a scale-down");
            }
            Err(error) => tracing::info!(member = member.name, %error, "deferred the removal of a member"),
        }
    }
}

/// Whether the voters that are running form a quorum without member `id`.
async fn keeps_quorum(pod: &Pod, server: &Server, me: &PeerInfo, id: u64) -> bool {
    let mut membership = server.replica().membership_status();
    if !membership.voters.remove(&id) {
        return true;
    }
    for voters in &mut membership.voter_sets {
        voters.remove(&id);
    }
    let mut staying = query_others(pod, server.replica(), me, &membership).await.staying;
    staying.insert(server.member_id());
    membership.is_quorum(&staying)
}
