//! Why members do not serve, with one finding for each cause.
//!
//! A fault shows in several reports: a broken link at both of its ends, and again as a member that does not
//! respond or cannot serve. Those are merged, so that the operator gets one next step.

use super::{Check, Finding, Reports};
use crate::status::event::ProblemKind::{CannotCommit, InboundBlocked, OutboundBlocked, Partitioned};
use crate::status::event::{Id, ProblemKind};
use crate::status::member::{DescribedProblem, reported_problems};
use crate::status::member_snapshot::MemberSnapshot;

/// A problem that a member has reported.
struct Reported {
    finding: Finding,
    /// The other ends of the links that it concerns.
    peers: Vec<Id>,
}

impl Reported {
    /// Whether this is the same single link as `other`, seen from its other end.
    fn mirrors(&self, other: &Reported) -> bool {
        let is_about = |report: &Reported, id: &Id| report.finding.member == Some(*id);
        matches!(&self.peers[..], [peer] if is_about(other, peer))
            && other.peers.iter().any(|id| is_about(self, id))
    }
}

/// The members that do not respond, the voters that cannot serve, and the remaining reported problems.
pub(super) fn find(reports: Reports<'_>, leader: Option<Id>) -> Vec<Finding> {
    let mut problems: Vec<Reported> = Vec::new();
    for problem in tls_errors(reports).chain(reported(reports, leader)) {
        if !problems.iter().any(|known| problem.mirrors(known)) {
            problems.push(problem);
        }
    }
    let mut findings = Vec::new();
    for member in reports.0 {
        let Some(mut finding) = symptom(member, leader.is_some()) else {
            continue;
        };
        let own = problems
            .iter()
            .position(|it| it.finding.member == Some(member.id));
        if let Some(at) = own.or_else(|| problems.iter().position(|it| it.peers.contains(&member.id))) {
            let cause = problems.remove(at).finding;
            finding.found += &format!("; {}", cause.found);
            finding.next = cause.next;
        }
        findings.push(finding);
    }
    findings.extend(problems.into_iter().map(|problem| problem.finding));
    findings
}

fn symptom(member: &MemberSnapshot, has_leader: bool) -> Option<Finding> {
    let name = member.label();
    let finding = if member.running().is_none() {
        let next = format!(
            "start {name}, after a look at its log. If it is running, repair its network. If it is permanently \
             lost, remove it with pontoon member remove"
        );
        Finding::warn(Check::Reach, format!("{name} is not responding"), next)
    } else {
        // Without any leader, no single member is at fault.
        let found = cannot_serve(member).filter(|_| member.voter && has_leader)?;
        let next = format!(
            "check the log of {name}, and its network to the other members. Until then, send clients to those"
        );
        Finding::fail(Check::Serving, found, next)
    };
    Some(finding.about(member.id))
}

pub(super) fn cannot_serve(member: &MemberSnapshot) -> Option<String> {
    let status = member.running()?;
    let no_leader = status.leader.is_none().then_some("it has no leader");
    let reason = status.unavailable.as_deref().or(no_leader)?;
    Some(format!("{} cannot serve: {reason}", member.label()))
}

fn reported(reports: Reports<'_>, leader: Option<Id>) -> impl Iterator<Item = Reported> {
    let problems = reported_problems(reports.statuses()).into_iter();
    problems.filter_map(move |DescribedProblem { problem, description }| {
        let finding = match problem.problem {
            // A leader that is partitioned keeps its last report.
            CannotCommit if leader != Some(problem.member) => return None,
            CannotCommit => Finding::fail(Check::Health, description, advice(CannotCommit)),
            kind => Finding::warn(Check::Health, description, advice(kind)),
        };
        Some(Reported {
            finding: finding.about(problem.member),
            peers: problem.peers.clone(),
        })
    })
}

/// One finding for each member, as its other links usually fail for the same reason.
fn tls_errors(reports: Reports<'_>) -> impl Iterator<Item = Reported> {
    reports.running().filter_map(move |(member, status)| {
        let mut peers = reports.0.iter();
        let (peer, error) =
            peers.find_map(|peer| Some((peer, status.links.get(&peer.id)?.tls_error.as_ref()?)))?;
        let found = format!("{} cannot connect to {}: {error}", member.label(), peer.label());
        let next =
            "check the peer certificates, CAs and allowed names of both members; see pontoon explain tls";
        Some(Reported {
            finding: Finding::warn(Check::Health, found, next).about(member.id),
            peers: vec![peer.id],
        })
    })
}

fn advice(kind: ProblemKind) -> &'static str {
    match kind {
        InboundBlocked => {
            "allow incoming connections to its peer port in the firewall, and check that its peer URL \
             (pontoon member list) points to its --listen-peer-urls"
        }
        OutboundBlocked => {
            "allow outgoing connections from its machine to the other members' peer ports, and check its \
             routes, DNS and peer client certificate"
        }
        Partitioned => "repair the network or the firewall between these members, in both directions",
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
        CannotCommit => {
            "check the followers' disks, and that large packets reach them: a wrong MTU passes only heartbeats"
        }
        ProblemKind::Unknown => "check its log",
    }
}
