//! Whether the cluster serves, which members do not, and why.

use std::collections::BTreeMap;

use super::{Check, ClusterHealth, Finding, Reports, names};
use crate::status::cluster::MemberSnapshot;
use crate::status::event::ProblemKind::{InboundBlocked, OutboundBlocked, Partitioned};
use crate::status::event::{Id, Problem, ProblemKind};
use crate::status::member::{DescribedProblem, MemberStatus, reported_problems};

pub(super) fn check(reports: Reports<'_>, health: &mut ClusterHealth) {
    let voters = Voters::of(reports);
    health.spare = voters.spare();
    let findings = &mut health.findings;
    findings.push(voters.quorum());
    findings.extend(reach(reports));
    findings.extend(voters.leader());
    findings.extend(voters.election_timeout());
    findings.push(voters.serving());
    findings.extend(read_replicas(reports));
    findings.extend(problems(reports, voters.leader.map(|(id, _)| id)));
}

struct Voters<'a> {
    reports: Reports<'a>,
    count: usize,
    running: Vec<(&'a MemberSnapshot, &'a MemberStatus)>,
    /// The leader in the newest term that has one. A deposed leader may not have noticed yet.
    leader: Option<(Id, u64)>,
}

impl<'a> Voters<'a> {
    fn of(reports: Reports<'a>) -> Voters<'a> {
        let running = Vec::from_iter(reports.running().filter(|(member, _)| member.voter));
        let leaders = running.iter().filter_map(|(_, it)| Some((it.leader?, it.term)));
        Voters {
            reports,
            count: reports.0.iter().filter(|member| member.voter).count(),
            leader: leaders.max_by_key(|(_, term)| *term),
            running,
        }
    }

    fn majority(&self) -> usize {
        self.count / 2 + 1
    }

    fn follows(&self, status: &MemberStatus) -> bool {
        status.leader.is_some() && status.leader == self.leader.map(|(id, _)| id)
    }

    fn serves(&self, status: &MemberStatus) -> bool {
        self.follows(status) && status.unavailable.is_none()
    }

    /// One voter that serves is evidence of a quorum, even if too few others are reachable from here.
    fn spare(&self) -> Option<usize> {
        let serving = self.running.iter().filter(|(_, it)| self.serves(it)).count();
        (serving > 0).then(|| serving.saturating_sub(self.majority() + usize::from(self.has_broken_link())))
    }

    /// Two voters that serve but cannot reach each other may be unable to elect the next leader.
    fn has_broken_link(&self) -> bool {
        let serves = |id: &Id| {
            self.running
                .iter()
                .any(|(member, it)| member.id == *id && self.serves(it))
        };
        reported_problems(self.reports.statuses()).iter().any(|found| {
            let Problem {
                member,
                problem,
                peers,
                ..
            } = &found.problem;
            let is_broken = matches!(problem, Partitioned | InboundBlocked | OutboundBlocked);
            is_broken && serves(member) && peers.iter().any(serves)
        })
    }

    fn quorum(&self) -> Finding {
        let mut found = format!("{} of {} voters are reachable", self.running.len(), self.count);
        let Some(spare) = self.spare() else {
            return self.no_quorum(found);
        };
        let mut failing = self.running.iter().filter(|(_, it)| !self.serves(it)).peekable();
        if failing.peek().is_some() {
            found += &format!(", but {} cannot serve", names(failing.map(|(member, _)| *member)));
        } else if self.has_broken_link() {
            found += ", but not all links between them work";
        }
        match spare {
            0 if self.count == 1 => Finding::ok(
                Check::Quorum,
                format!("{found}; a single member cannot tolerate a failure"),
            ),
            0 => Finding::warn(
                Check::Quorum,
                format!("{found}; one more failure loses quorum"),
                if self.running.len() == self.count && self.count == 2 {
                    "grow the cluster to an odd size of at least three"
                } else {
                    "repair the voters and links that the other checks name, before you stop another voter"
                },
            ),
            spare => Finding::ok(
                Check::Quorum,
                format!("{found}, reads are served; fault tolerance: {spare}"),
            ),
        }
    }

    fn no_quorum(&self, reachable: String) -> Finding {
        let mut found = format!("{reachable}, and none can serve");
        let unseen = self
            .reports
            .0
            .iter()
            .filter(|it| it.voter && it.running().is_none());
        let missing = self.majority().saturating_sub(self.running.len());
        let next = if missing > 0 {
            if self.count - self.running.len() >= self.majority() {
                found += &format!(
                    "; {} may be down, or serving behind a network partition",
                    names(unseen)
                );
            }
            format!(
                "check whether the other voters are running. If they are, query them directly and repair the \
                 network. If not, start {missing} more; if their disks are permanently lost, see pontoon recover \
                 --help"
            )
        } else if self.reports.has_alarm("CORRUPT") {
            "the CORRUPT alarm blocks all reads: see the alarms check".to_string()
        } else {
            "an election takes a few seconds at most. If this persists, check the members' logs, and that they \
             can reach each other's peer URLs"
                .to_string()
        };
        Finding::fail(Check::Quorum, found, next)
    }

    fn leader(&self) -> Option<Finding> {
        let name = |id: Option<Id>| {
            let member = self.reports.0.iter().find(|member| Some(member.id) == id);
            let unlisted = || id.map_or("none".to_string(), |id| format!("{id:?}"));
            member.map_or_else(unlisted, MemberSnapshot::label)
        };
        let seen = self.running.iter();
        let seen = seen.map(|(member, status)| format!("{}: {}", member.label(), name(status.leader)));
        let seen = Vec::from_iter(seen).join(", ");
        if self.running.iter().any(|(_, status)| status.leader.is_none()) {
            return Some(Finding::fail(
                Check::Leader,
                format!("some members have no leader: {seen}"),
                "check that a majority is running and can reach each other's peer URLs (pontoon member list)",
            ));
        }
        let (leader, term) = self.leader?;
        Some(if self.running.iter().all(|(_, status)| self.follows(status)) {
            let found = format!("{} is the leader in term {term}", name(Some(leader)));
            Finding::ok(Check::Leader, found)
        } else {
            Finding::warn(
                Check::Leader,
                format!("members report different leaders: {seen}"),
                "retry in a few seconds; if this persists, check for a network partition",
            )
        })
    }

    /// Voters with the same timeout and reason are listed together.
    fn election_timeout(&self) -> Option<Finding> {
        let mut groups: BTreeMap<_, Vec<&MemberSnapshot>> = BTreeMap::new();
        for (member, status) in &self.running {
            if let Some(ms) = status.election_timeout_ms {
                let group = groups.entry((ms, status.election_timeout_reason.as_ref()));
                group.or_default().push(member);
            }
        }
        let texts = groups.into_iter().map(|((ms, reason), members)| {
            let mut text = format!("{ms} ms");
            if members.len() < self.running.len() {
                text += &format!(" on {}", names(members.into_iter()));
            }
            reason.map_or(text.clone(), |reason| format!("{text}, because {reason}"))
        });
        let texts = Vec::from_iter(texts).join("; ");
        let found = format!("the election timeout is {texts}");
        (self.count > 1 && !texts.is_empty()).then(|| Finding::ok(Check::Timeout, found))
    }

    fn serving(&self) -> Finding {
        let reasons = Vec::from_iter(self.running.iter().filter_map(|(member, _)| cannot_serve(member)));
        if reasons.is_empty() {
            return Finding::ok(Check::Serving, "every reachable voter can serve reads and writes");
        }
        Finding::fail(
            Check::Serving,
            reasons.join("; "),
            "send clients to the other members (/readyz fails on these), and fix the cause that the other checks \
             report",
        )
    }
}

fn cannot_serve(member: &MemberSnapshot) -> Option<String> {
    let status = member.running()?;
    let no_leader = status.leader.is_none().then_some("it has no leader");
    let reason = status.unavailable.as_deref().or(no_leader)?;
    Some(format!("{} cannot serve: {reason}", member.label()))
}

fn reach(reports: Reports<'_>) -> Vec<Finding> {
    let unreachable = |member: &MemberSnapshot| {
        let next = "check whether it is running. If it is, check the network; if not, see its log and start it. \
                    Remove a permanently lost member with pontoon member remove";
        Finding::warn(
            Check::Reach,
            format!("{} is not responding", member.label()),
            next,
        )
        .about(member.id)
    };
    let members = reports.0.iter().filter(|member| member.running().is_none());
    match Vec::from_iter(members.map(unreachable)) {
        none if none.is_empty() => {
            let found = format!("all {} members are reachable", reports.0.len());
            vec![Finding::ok(Check::Reach, found)]
        }
        findings => findings,
    }
}

fn read_replicas(reports: Reports<'_>) -> Option<Finding> {
    let replicas = || reports.0.iter().filter(|member| member.read_replica);
    replicas().next()?;
    let problem = |member: &MemberSnapshot| match member.running() {
        Some(_) => cannot_serve(member),
        None => Some(format!("{} is unreachable", member.label())),
    };
    let problems = Vec::from_iter(replicas().filter_map(problem));
    Some(if problems.is_empty() {
        let found = format!("read replicas are serving: {}", names(replicas()));
        Finding::ok(Check::Replicas, found)
    } else {
        Finding::warn(
            Check::Replicas,
            format!("read replica {}", problems.join("; read replica ")),
            "if the voters have a quorum, restart the replica or remove it with pontoon member remove, because \
             the feature level does not rise after an upgrade while any member is down",
        )
    })
}

fn problems(reports: Reports<'_>, leader: Option<Id>) -> Vec<Finding> {
    let mut findings = Vec::from_iter(tls_errors(reports));
    for DescribedProblem { problem, description } in reported_problems(reports.statuses()) {
        let finding = match problem.problem {
            // A leader that is partitioned keeps its last report.
            ProblemKind::CannotCommit if leader != Some(problem.member) => continue,
            kind @ ProblemKind::CannotCommit => Finding::fail(Check::Health, description, advice(kind)),
            kind => Finding::warn(Check::Health, description, advice(kind)),
        };
        findings.push(finding.about(problem.member));
    }
    // etcd has no such reports, and no run ID.
    if findings.is_empty() && reports.statuses().any(|status| status.run != 0) {
        findings.push(Finding::ok(
            Check::Health,
            "no member reports a network, disk or apply problem",
        ));
    }
    findings
}

/// One finding for each member, as its other links usually fail for the same reason.
fn tls_errors(reports: Reports<'_>) -> impl Iterator<Item = Finding> {
    reports.running().filter_map(move |(member, status)| {
        let mut peers = reports.0.iter();
        let (peer, error) =
            peers.find_map(|peer| Some((peer, status.links.get(&peer.id)?.tls_error.as_ref()?)))?;
        let found = format!("{} cannot connect to {}: {error}", member.label(), peer.label());
        let next =
            "check the peer certificates, CAs and allowed names of both members; see pontoon explain tls";
        Some(Finding::warn(Check::Health, found, next).about(member.id))
    })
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
