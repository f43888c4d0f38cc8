//! Removes the members of surplus pods before Kubernetes kills them.
//!
//! A StatefulSet that shrinks from five pods to one terminates four at once. If they exited, the last would
//! never reach a quorum again. So they keep running after SIGTERM, while the leader removes them one by one.

use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::pb::pontoon::peer::RemoveMember;
use pontoon_proto::pb::pontoon::peer::change_members_request::Change;
use tokio::time::{Instant, sleep};

use super::{DesiredCounts, Pod};
use crate::raft::replica::Replica;
use crate::server::Server;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between warnings about an unreachable API server.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// How long a terminating pod retries the API server before it assumes that it is only being restarted.
const API_PATIENCE: Duration = Duration::from_secs(5);
/// How long a surplus voter waits for its removal. The pod's grace period must be longer.
const VOTER_LIMIT: Duration = Duration::from_secs(100);
/// A read replica is not needed for the quorum. It waits only to record the removal in its volume.
const READ_REPLICA_LIMIT: Duration = Duration::from_secs(10);

/// Removes surplus members while this member is the leader. Runs until it is aborted.
pub async fn reconcile(pod: Arc<Pod>, server: Server) {
    let mut next_warning = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        if !server.replica().is_leader() {
            continue;
        }
        match pod.desired_counts().await {
            Ok(desired) if desired.is_surplus(&pod.name) => transfer_leadership(&server, &desired).await,
            Ok(desired) => remove_surplus(&server, &desired).await,
            Err(problem) if Instant::now() >= next_warning => {
                tracing::warn!(%problem, "cannot detect a scale-down");
                next_warning = Instant::now() + WARNING_INTERVAL;
            }
            Err(_) => {}
        }
    }
}

/// Transfers leadership to a voter that stays. If none is available, nothing can be removed safely yet.
async fn transfer_leadership(server: &Server, desired: &DesiredCounts<'_>) {
    for member in server.members() {
        if !desired.is_surplus(&member.name) && server.membership().move_leader(member.id).await.is_ok() {
            return;
        }
    }
}

async fn remove_surplus(server: &Server, desired: &DesiredCounts<'_>) {
    for member in server.members() {
        if !desired.is_surplus(&member.name) {
            continue;
        }
        // A removal that would lose the quorum is rejected. It may succeed after that of a dead member.
        match server
            .membership()
            .change(Change::Remove(RemoveMember { id: member.id }))
            .await
        {
            Ok(_) => tracing::info!(member = member.name, "removed a member after a scale-down"),
            Err(error) => tracing::info!(member = member.name, %error, "deferred the removal of a member"),
        }
    }
}

/// Returns when a pod that is being terminated should stop waiting for its removal: at once, unless it is
/// surplus.
pub async fn delay_shutdown(pod: &Pod, replica: &Replica) {
    if replica.identity().cluster_id() == 0 {
        return;
    }
    let limit = if replica.is_read_replica() {
        READ_REPLICA_LIMIT
    } else {
        VOTER_LIMIT
    };
    let began = Instant::now();
    let mut is_surplus = false;
    while began.elapsed() < limit {
        match pod.desired_counts().await {
            Ok(desired) if !desired.is_surplus(&pod.name) => return,
            Ok(_) if !is_surplus => {
                tracing::info!("delayed the shutdown until the leader has removed this member");
                is_surplus = true;
            }
            Err(problem) if !is_surplus && began.elapsed() >= API_PATIENCE => {
                tracing::warn!(%problem, "cannot detect a scale-down: stopping without leaving the cluster");
                return;
            }
            _ => {}
        }
        sleep(POLL_INTERVAL).await;
    }
    tracing::warn!("this member was not removed in time: if the cluster loses its quorum, scale it up again");
}
