//! Checks for members that are running but unhealthy: which ones cannot serve, why, and why leadership moved.

use std::collections::BTreeMap;

use serde_json::Value;

use super::cluster_view::{ClusterView, MemberView};
use super::finding::Finding;

/// An entry of `problems` in a member's status.
pub struct Problem<'a> {
    /// The id of the affected member.
    pub member: &'a str,
    pub kind: &'a str,
    /// A sentence that names the member, the direction and the cause.
    pub message: &'a str,
}

/// The problems in these statuses. Every member reports on the whole cluster, so duplicates are removed.
pub fn reported_problems<'a>(statuses: impl Iterator<Item = &'a Value>) -> Vec<Problem<'a>> {
    let mut problems = BTreeMap::new();
    for entry in statuses
        .filter_map(|status| status["problems"].as_array())
        .flatten()
    {
        let [member, kind, message] =
            ["member", "problem", "says"].map(|field| entry[field].as_str().unwrap_or_default());
        problems.entry((member, kind)).or_insert(Problem {
            member,
            kind,
            message,
        });
    }
    problems.into_values().collect()
}

/// Why a running member cannot serve. None for plain learners, which never do.
fn cannot_serve(member: &MemberView) -> Option<String> {
    let read = member.read.as_ref()?;
    // etcd and older members report no reason, but their reads fail too.
    let reported = member
        .figures()
        .and_then(|figures| figures["unavailable"].as_str());
    let reason = reported.or(read.as_ref().err().map(String::as_str))?;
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
    if problems.is_empty() && statuses().any(|status| status["problems"].is_array()) {
        return vec![Finding::ok(
            "health",
            "no member reports a network, disk or apply problem",
        )];
    }
    let finding = |problem: &Problem| Finding::warn("health", problem.message, advice(problem.kind));
    problems.iter().map(finding).collect()
}

fn advice(kind: &str) -> &'static str {
    match kind {
        "inbound-blocked" => {
            "allow incoming connections to its peer port in the firewall, and check that its peer URL \
             (pontoon member list) points to its --listen-peer-urls"
        }
        "outbound-blocked" => {
            "allow outgoing connections from its machine to the other members' peer ports, and check its \
             routes, DNS and peer client certificate"
        }
        "partitioned" => {
            "check that it is running, then the network and firewalls between these members in both \
             directions"
        }
        "packet-loss" => "check its network interface and links for errors, congestion and MTU mismatches",
        "slow-log" => {
            "check the disk that holds its log for errors and competing I/O; pontoon doctor --data-dir DIR \
             on its machine measures the disk"
        }
        "slow-apply" => {
            "check its CPU, memory and data disk, and look for very large transactions or deletions"
        }
        _ => "check its log",
    }
}

/// Why leadership last moved.
pub fn last_election(cluster: &ClusterView) -> Option<Finding> {
    Some(Finding::ok("election", cluster.last_election.clone()?))
}
