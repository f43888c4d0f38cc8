//! Whether the cluster serves, and how many more failures it can tolerate.

use std::collections::BTreeMap;

use super::causes::{self, cannot_serve};
use super::{Check, ClusterHealth, Finding, Reports, Verdict, names};
use crate::status::event::ProblemKind::{InboundBlocked, OutboundBlocked, Partitioned};
use crate::status::event::{Id, Problem};
use crate::status::member::{MemberStatus, reported_problems};
use crate::status::member_snapshot::MemberSnapshot;

pub(super) fn check(reports: Reports<'_>, health: &mut ClusterHealth) {
    let voters = Voters::of(reports);
    health.spare = voters.spare();
    let mut causes = causes::find(reports, voters.leader.map(|(id, _)| id));
    let Some(spare) = health.spare else {
        // Everything else would be a consequence.
        return health.findings.push(voters.no_quorum(&causes));
    };
    causes.extend(voters.other_leaders());
    let passed = |check, found: String| {
        let has_passed = causes.iter().all(|cause| cause.check != check);
        has_passed.then(|| Finding::ok(check, found))
    };
    // etcd has no health reports, and no run ID.
    let has_reports = reports.statuses().any(|status| status.run != 0);
    let has_problems = !reported_problems(reports.statuses()).is_empty();
    let passed = [
        passed(
            Check::Reach,
            format!("all {} members are reachable", reports.0.len()),
        ),
        voters
            .describe_leader()
            .and_then(|found| passed(Check::Leader, found)),
        voters.election_timeout(),
        passed(
            Check::Serving,
            "every reachable voter can serve reads and writes".into(),
        ),
        passed(
            Check::Health,
            "no member reports a network, disk or apply problem".into(),
        )
        .filter(|_| has_reports && !has_problems),
    ];
    let quorum = voters.quorum(spare);
    let is_of_voter = |cause: &&mut Finding| {
        !reports
            .0
            .iter()
            .any(|it| Some(it.id) == cause.member && !it.voter)
    };
    match causes.iter_mut().find(is_of_voter) {
        Some(cause) if quorum.verdict != Verdict::Ok => cause.found += &format!("; {}", quorum.found),
        _ => health.findings.push(quorum),
    }
    health.findings.extend(causes);
    health.findings.extend(passed.into_iter().flatten());
    health.findings.extend(read_replicas(reports));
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

    fn reachable(&self) -> String {
        format!("{} of {} voters are reachable", self.running.len(), self.count)
    }

    fn quorum(&self, spare: usize) -> Finding {
        let reachable = self.reachable();
        match spare {
            0 if self.count == 1 => Finding::ok(
                Check::Quorum,
                format!("{reachable}; a single member cannot tolerate a failure"),
            ),
            0 => Finding::warn(
                Check::Quorum,
                format!("{reachable}, and one more failure loses quorum"),
                "grow the cluster to an odd size of at least three",
            ),
            spare => Finding::ok(
                Check::Quorum,
                format!("{reachable}, reads are served; fault tolerance: {spare}"),
            ),
        }
    }

    /// The only finding on availability while no reachable voter can serve.
    fn no_quorum(&self, causes: &[Finding]) -> Finding {
        let found = format!("{}, and none can serve", self.reachable());
        let fail = |cause: &str, next: &str| Finding::fail(Check::Quorum, format!("{found}; {cause}"), next);
        let unseen = self
            .reports
            .0
            .iter()
            .filter(|it| it.voter && it.running().is_none());
        let reported = causes.iter().find(|cause| cause.check == Check::Health);
        let missing = self.majority().saturating_sub(self.running.len());
        if missing > 0 {
            let unseen = names(unseen);
            let state = if self.count - self.running.len() >= self.majority() {
                "may be down, or serving behind a network partition"
            } else {
                "may be down"
            };
            let next = format!(
                "start at least {missing} of {unseen}. If they are running, repair the network. If their disks \
                 are permanently lost, see pontoon recover --help"
            );
            return fail(&format!("{unseen} {state}"), &next);
        }
        let (joining, joined): (Vec<_>, Vec<_>) = self.running.iter().partition(|(_, it)| it.is_joining());
        if joined.len() < self.majority()
            && let Some(cause) = joining.iter().find_map(|&&(member, _)| cannot_serve(member))
        {
            let next = "start a majority of the voters with their data. If their disks are permanently lost, \
                        see pontoon recover --help";
            return fail(&cause, next);
        }
        if self.reports.has_alarm("CORRUPT") {
            return fail("the CORRUPT alarm blocks all reads", "see the alarms check");
        }
        // The leader's finding includes its problem, whereas the followers have only symptoms of that.
        let of_leader = self
            .leader
            .and_then(|(id, _)| causes.iter().find(|cause| cause.member == Some(id)));
        match reported.or(of_leader).or(causes.first()) {
            Some(cause) => fail(&cause.found, &cause.next),
            None => fail(
                "there is no leader",
                "an election takes a few seconds at most. If this persists, check the members' logs, and that \
                 they can reach each other's peer URLs",
            ),
        }
    }

    fn name(&self, id: Id) -> String {
        let member = self.reports.0.iter().find(|member| member.id == id);
        member.map_or_else(|| format!("{id:?}"), MemberSnapshot::label)
    }

    fn describe_leader(&self) -> Option<String> {
        let (leader, term) = self.leader?;
        Some(format!("{} is the leader in term {term}", self.name(leader)))
    }

    /// A finding if a voter still follows an earlier leader, and has not noticed that yet.
    fn other_leaders(&self) -> Option<Finding> {
        let followers = self
            .running
            .iter()
            .filter(|(member, _)| cannot_serve(member).is_none());
        followers.clone().find(|(_, status)| !self.follows(status))?;
        let seen = followers
            .filter_map(|(member, it)| Some(format!("{}: {}", member.label(), self.name(it.leader?))));
        Some(Finding::warn(
            Check::Leader,
            format!(
                "members report different leaders: {}",
                Vec::from_iter(seen).join(", ")
            ),
            "retry in a few seconds; if this persists, check for a network partition",
        ))
    }

    /// Voters with the same timeout and reason are listed together.
    fn election_timeout(&self) -> Option<Finding> {
        let mut groups: BTreeMap<_, Vec<&MemberSnapshot>> = BTreeMap::new();
        for (member, status) in &self.running {
            // A voter of an earlier release waits longer, and the election may need it.
            let group = groups.entry((
                status.election_timeout_ms?,
                status.election_timeout_reason.as_ref(),
            ));
            group.or_default().push(member);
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
