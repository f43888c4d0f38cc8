//! Metrics for this member's Raft state.

use super::text::MetricsText;
use crate::server::Server;

pub fn write(page: &mut MetricsText, server: &Server) {
    let status = server.replica().status();
    let metrics = server.metrics();
    // openraft keeps reporting a lost leader, and a leader without followers reports itself. etcd reports no
    // leader in both cases.
    let leader = status.leader.filter(|_| server.replica().health().has_leader());
    let is_leader = leader == Some(server.member_id());
    page.gauge(
        "etcd_server_has_leader",
        "Whether this member has a leader.",
        u8::from(leader.is_some()),
    );
    page.gauge(
        "etcd_server_is_leader",
        "Whether this member is the leader.",
        u8::from(is_leader),
    );
    page.gauge(
        "etcd_server_is_learner",
        "Whether this member is a learner.",
        u8::from(status.is_learner),
    );
    page.counter(
        "etcd_server_leader_changes_seen_total",
        "Leader changes seen by this member.",
        metrics.leader_changes.get(),
    );
    page.gauge(
        "etcd_server_proposals_committed_total",
        "Index of the last committed entry known to this member.",
        status.committed,
    );
    page.gauge(
        "etcd_server_proposals_applied_total",
        "Index of the last entry applied by this member.",
        status.applied,
    );
    page.gauge(
        "etcd_server_proposals_pending",
        "Proposals in progress on this member.",
        server.in_flight(),
    );
    page.counter(
        "etcd_server_proposals_failed_total",
        "Proposals that failed because of a missing leader, a timeout, or too many pending proposals.",
        metrics.proposals_failed.get(),
    );
    page.counter(
        "etcd_server_read_indexes_failed_total",
        "Linearizable reads that could not be served in time.",
        metrics.read_indexes_failed.get(),
    );
    page.counter(
        "etcd_server_slow_read_indexes_total",
        "Read index requests, made for linearizable reads, that had to be retried.",
        metrics.read_indexes_slow.get(),
    );
    page.counter(
        "etcd_server_heartbeat_send_failures_total",
        "Heartbeats sent by this member as leader that got no response in time.",
        metrics.heartbeats_failed.get(),
    );
    let name = "etcd_server_apply_duration_seconds";
    page.head("histogram", name, "Time taken to apply a batch of log entries.");
    let labels = [("op", "Batch"), ("success", "true"), ("version", "v3")];
    page.buckets(name, &labels, &metrics.applies);
    page.counter(
        "etcd_server_learner_promote_successes",
        "Learner promotion requests that succeeded.",
        metrics.promotions[0].get(),
    );
    let name = "etcd_server_learner_promote_failures";
    page.head("counter", name, "Learner promotion requests that were rejected.");
    page.sample(name, &[("Reason", "refused")], metrics.promotions[1].get());
    page.counter(
        "etcd_server_slow_apply_total",
        "Batches of log entries that took longer than `--warning-apply-duration` to apply.",
        metrics.applies_slow.get(),
    );
    page.histogram(
        "pontoon_consensus_delay_seconds",
        "Scheduling delay of consensus tasks, sampled 10 to 20 times a second. CPU starvation of the machine \
         increases it; client requests do not.",
        &metrics.consensus_delays,
    );
    page.gauge(
        "pontoon_feature_level",
        "The feature level: the set of commands that all members support.",
        server.reader().feature_level(),
    );
    page.gauge("pontoon_raft_term", "The current Raft term.", status.term);
    page.gauge(
        "pontoon_raft_last_index",
        "Index of the last entry in this member's log.",
        status.last_index,
    );
    let members = server.members();
    let voters = members.iter().filter(|member| !member.is_learner).count();
    page.gauge("pontoon_members", "Members of the cluster.", members.len());
    page.gauge("pontoon_voters", "Voting members of the cluster.", voters);
    page.gauge(
        "pontoon_is_read_replica",
        "Whether this member is a read replica, which also counts as a learner.",
        u8::from(server.replica().is_read_replica()),
    );
}
