//! Checks for members that are running but unhealthy: which ones cannot serve, why, and why leadership moved.

use pontoon_proto::status::event::ProblemKind;
use pontoon_proto::status::member::{DescribedProblem, reported_problems};

use super::cluster_view::{ClusterView, MemberView};
use super::finding::Finding;

/// Why a running member cannot serve.
fn cannot_serve(member: &MemberView) -> Option<String> {
    // etcd and older members report no reason, but their reads fail too.
    let reported = member.figures().and_then(|status| status.unavailable.as_ref());
    let reason = reported.or_else(|| Some(&member.read.as_ref()?.as_ref().err()?.message))?;
    Some(format!("{} cannot serve: {reason}", member.name))
}

/// Fails if a running voter cannot serve writes.
pub fn serving(cluster: &ClusterView) -> Option<Finding> {
    let voters = cluster.members.iter().filter(|member| member.is_voter);
    let mut reasons: Vec<String> = voters.filter_map(cannot_serve).collect();
    reasons.extend(cluster.starting().into_iter().map(str::to_string));
    Some(if reasons.is_empty() {
        Finding::ok("serving", "every reachable voter can serve reads and writes")
    } else {
        Finding::fail(
            "serving",
            reasons.join("; "),
            "send clients to the other members (/readyz fails on these), and fix the cause that the other \
             checks report",
        )
    })
}

/// Lists the read replicas, or warns of those that do not serve. None if there are none.
pub fn read_replicas(cluster: &ClusterView) -> Option<Finding> {
    let replicas = || cluster.members.iter().filter(|member| member.is_read_replica);
    replicas().next()?;
    let problem = |member: &MemberView| match member.status {
        Ok(_) => cannot_serve(member),
        Err(_) => Some(format!("{} is unreachable", member.name)),
    };
    let problems: Vec<String> = replicas().filter_map(problem).collect();
    Some(if problems.is_empty() {
        let names: Vec<&str> = replicas().map(|member| member.name.as_str()).collect();
        Finding::ok(
            "replicas",
            format!("read replicas are serving: {}", names.join(", ")),
        )
    } else {
        Finding::warn(
            "replicas",
            format!("read replica {}", problems.join("; read replica ")),
            "the voters are not affected; restart the replica or remove it with pontoon member remove, because \
             the feature level does not rise after an upgrade while any member is down",
        )
    })
}

/// One finding for each problem. None if no member reports on health.
pub fn problems(cluster: &ClusterView) -> Vec<Finding> {
    let statuses = || cluster.members.iter().filter_map(MemberView::figures);
    let problems = reported_problems(statuses());
    if problems.is_empty() && statuses().next().is_some() {
        return vec![Finding::ok(
            "health",
            "no member reports a network, disk or apply problem",
        )];
    }
    let finding = |found: &DescribedProblem| match found.problem.problem {
        kind @ ProblemKind::CannotCommit => Finding::fail("health", &found.says, advice(kind)),
        kind => Finding::warn("health", &found.says, advice(kind)),
    };
    problems.into_iter().map(finding).collect()
}

fn advice(kind: ProblemKind) -> &'static str {
    match kind {
        ProblemKind::InboundBlocked => {
            "allow incoming connections to its peer port in the firewall, and check that its peer URL \
             (pontoon member list) points to its --listen-peer-urls"
        }
        ProblemKind::OutboundBlocked => {
            "allow outgoing connections from its machine to the other members' peer ports, and check its \
             routes, DNS and peer client certificate"
        }
        ProblemKind::Partitioned => {
            "check that it is running, then the network and firewalls between these members in both \
             directions"
        }
        ProblemKind::PacketLoss => {
            "check its network interface and links for errors, congestion and MTU mismatches"
        }
        ProblemKind::SlowLog => {
            "check the disk that holds its log for errors and competing I/O; pontoon doctor --data-dir DIR \
             on its machine measures the disk"
        }
        ProblemKind::SlowApply => {
            "check its CPU, memory and data disk, and look for very large transactions or deletions"
        }
        ProblemKind::CannotCommit => {
            "check the followers' disks, and that large packets reach them: a wrong MTU passes only heartbeats"
        }
        ProblemKind::Unknown => "check its log",
    }
}

/// Why leadership last moved.
pub fn last_election(cluster: &ClusterView) -> Option<Finding> {
    Some(Finding::ok("election", cluster.last_election.clone()?))
}
