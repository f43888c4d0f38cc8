//! Delays the shutdown of a terminating pod, within its grace period.
//!
//! Kubernetes terminates pods regardless of the quorum: a rolling update proceeds while another voter is
//! down, and a scale-down terminates all surplus pods at once. So a surplus member waits for its removal, and
//! any other voter waits while the quorum depends on it. That also covers a scale-down that the pod cannot
//! see because the API server is down.
//!
//! Several voters may terminate together. Each announces that it is leaving *before* it queries the others,
//! so of any two, at least one sees the other's announcement. A voter that must wait withdraws its
//! announcement and retries after a random delay.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::StatusCode;
use tokio::time::{Instant, sleep};

use super::Pod;
use super::voters::{Others, query_others};
use crate::config::pod_ordinal;
use crate::raft::membership::MembershipStatus;
use crate::raft::peer_service::PeerInfo;
use crate::raft::replica::Replica;

/// The mean time between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The part of the grace period that is left for the shutdown itself.
const SHUTDOWN_TIME: Duration = Duration::from_secs(5);
/// Kubernetes's default.
const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// A scale-down waits for other pods, so it needs more time by default.
const DEFAULT_SCALE_DOWN_GRACE_PERIOD: Duration = Duration::from_secs(105);
/// An API server that is starting may refuse requests briefly. A longer refusal means that an uninstall has
/// deleted the role or the service account.
const REFUSAL_LIMIT: Duration = Duration::from_secs(15);
/// A read replica is not needed for the quorum. It waits only to record the removal in its volume.
const READ_REPLICA_LIMIT: Duration = Duration::from_secs(10);

/// Why Kubernetes terminates the pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// The store was scaled to zero or uninstalled, or all its volumes are being deleted. If the pods waited
    /// for each other then, they would copy the discarded data to the new volumes.
    Stop,
    ScaleDown,
    /// The pod will return.
    Restart,
    /// A restart or a scale-down.
    Unknown,
}

/// Returns when a terminating pod should shut down. A removal ends the wait through its own trigger.
pub async fn delay_shutdown(pod: &Pod, replica: &Replica, me: &PeerInfo) {
    if replica.identity().cluster_id() == 0 {
        return;
    }
    let began = Instant::now();
    let mut logged = None;
    loop {
        let cause = find_cause(pod, began.elapsed()).await;
        let membership = replica.membership_status();
        let mut others = Others::default();
        if matches!(cause, Cause::Restart | Cause::Unknown) && !replica.is_read_replica() {
            me.is_leaving.store(true, Ordering::SeqCst);
            others = query_others(pod, replica, me, &membership).await;
        }
        let Some(reason) = reason_to_wait(cause, replica.identity().member_id(), &membership, &others) else {
            return;
        };
        if began.elapsed() >= limit(pod, cause, replica.is_read_replica()) {
            tracing::warn!(
                reason,
                "reached the end of the grace period: if the quorum is lost, start this pod again"
            );
            return;
        }
        me.is_leaving.store(false, Ordering::SeqCst);
        if logged.replace(reason) != Some(reason) {
            tracing::info!(reason, "delayed the shutdown");
        }
        sleep(RETRY_INTERVAL.mul_f64(rand::random_range(0.5..1.5))).await;
    }
}

/// Returns why member `me` must not shut down yet.
fn reason_to_wait(
    cause: Cause,
    me: u64,
    membership: &MembershipStatus,
    others: &Others,
) -> Option<&'static str> {
    match cause {
        Cause::Stop => return None,
        Cause::ScaleDown => return Some("the leader has not removed this member yet"),
        Cause::Restart | Cause::Unknown => {}
    }
    let all_others = BTreeSet::from_iter(membership.voters.iter().copied().filter(|id| *id != me));
    let with_me = &others.running | &BTreeSet::from([me]);
    let is_needed = membership.voters.contains(&me)
        && membership.is_quorum(&with_me)
        && !membership.is_quorum(&others.staying);
    // A cluster of one or two voters always needs all of them, so only a removal could end the wait.
    let can_end = membership.is_quorum(&all_others) || cause == Cause::Unknown;
    (is_needed && can_end).then_some("the quorum depends on this member")
}

fn limit(pod: &Pod, cause: Cause, is_read_replica: bool) -> Duration {
    let default = match cause {
        Cause::ScaleDown | Cause::Unknown => DEFAULT_SCALE_DOWN_GRACE_PERIOD,
        Cause::Stop | Cause::Restart => DEFAULT_GRACE_PERIOD,
    };
    let limit = pod
        .sets
        .grace_period
        .unwrap_or(default)
        .saturating_sub(SHUTDOWN_TIME);
    if is_read_replica {
        limit.min(READ_REPLICA_LIMIT)
    } else {
        limit
    }
}

async fn find_cause(pod: &Pod, waited: Duration) -> Cause {
    match pod.scales().await {
        Ok(scales) if scales.is_stopped() || pod.is_discarding_all_voters(&scales).await => Cause::Stop,
        Ok(scales) if scales.is_surplus(&pod.name) => Cause::ScaleDown,
        Ok(_) => Cause::Restart,
        Err(error) => match error.status {
            Some(StatusCode::NOT_FOUND) => Cause::Stop,
            Some(StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED) if waited >= REFUSAL_LIMIT => Cause::Stop,
            _ if pod_ordinal(&pod.name, &pod.sets.voters) == Some(0) => Cause::Restart,
            _ => Cause::Unknown,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voter_waits_only_if_that_can_keep_a_quorum() {
        // Member 1 terminates. The columns are the voters, the others that run, and those that stay.
        type Ids = &'static [u64];
        let cases: [(Cause, u64, Ids, Ids, bool); 11] = [
            (Cause::Restart, 3, &[2, 3], &[2, 3], false),
            (Cause::Restart, 3, &[2], &[2], true),
            (Cause::Restart, 3, &[2, 3], &[2], true),
            (Cause::Restart, 3, &[], &[], false),
            (Cause::Restart, 5, &[2, 3, 4], &[2, 3, 4], false),
            (Cause::Restart, 2, &[2], &[2], false),
            (Cause::Restart, 1, &[], &[], false),
            (Cause::Unknown, 2, &[2], &[2], true),
            (Cause::Unknown, 3, &[2, 3], &[2, 3], false),
            (Cause::ScaleDown, 3, &[2, 3], &[2, 3], true),
            (Cause::Stop, 3, &[2], &[2], false),
        ];
        for case @ (cause, voters, running, staying, waits) in cases {
            let membership = MembershipStatus {
                voters: (1..=voters).collect(),
                voter_sets: vec![(1..=voters).collect()],
                ..MembershipStatus::default()
            };
            let others = Others {
                running: running.iter().copied().collect(),
                staying: staying.iter().copied().collect(),
            };
            assert_eq!(
                reason_to_wait(cause, 1, &membership, &others).is_some(),
                waits,
                "{case:?}"
            );
        }
    }
}
