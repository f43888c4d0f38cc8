//! The health of the whole cluster, as pure functions of the members' reports: which member has which
//! problem, and whether another voter is better placed than the leader.
//!
//! Slowness is relative. A member is slow only if a majority is several times faster, so nothing happens when
//! all members are equally slow.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pontoon_proto::pb::pontoon::peer::{HealthReport, LinkReport};

use crate::journal::Id;
use crate::journal::event::{Problem, ProblemKind, TransferReason};
use crate::raft::Timing;
use crate::raft::quorum::is_quorum;

/// A slow member lags at least this many times as much as a majority does.
const SLOW_FACTOR: u32 = 4;
/// A link with this much packet loss is lossy.
const LOSSY_PERCENT: u32 = 9;
/// A link with at most this much is clean. The gap between the two is hysteresis.
const CLEAN_PERCENT: u32 = 3;

/// The current reports of this member and of all members that it has contact with.
pub struct Cluster<'a> {
    pub timing: Timing,
    /// One set, or two during a membership change.
    pub voters: &'a [BTreeSet<u64>],
    pub reports: BTreeMap<u64, &'a HealthReport>,
}

/// A voter that is better placed than the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Successor {
    pub id: u64,
    pub reason: TransferReason,
    /// Whether the leader cannot commit the writes of a majority.
    pub is_urgent: bool,
    /// Whether clients have already waited for the [adaptive timeout](super::timeout).
    pub is_overdue: bool,
}

fn is_up(link: &LinkReport) -> bool {
    link.outbound && link.inbound
}

fn lag(report: &HealthReport) -> Duration {
    Duration::from_millis(report.log_lag_ms.max(report.apply_lag_ms))
}

impl Cluster<'_> {
    /// The best successor for `leader`, if any voter is clearly better placed.
    pub fn better_placed(&self, leader: u64) -> Option<Successor> {
        // Without the leader's report there is nothing to compare, and `advantage` indexes it.
        self.reports.get(&leader)?;
        let voters = self.reports.keys().copied();
        let successors = voters.filter(|id| *id != leader && self.can_lead(*id));
        let successors = successors.filter_map(|id| {
            let failure = self.failure(leader, id);
            let reason = failure.or_else(|| self.advantage(id, leader))?;
            let is_urgent = failure.is_some();
            Some(Successor {
                id,
                reason,
                is_urgent,
                is_overdue: is_urgent && (self.is_unresponsive(leader) || self.is_blocked(leader)),
            })
        });
        successors.max_by_key(|successor| (successor.is_urgent, self.rank(successor.id), successor.id))
    }

    /// Orders members by how well they would lead, best last.
    pub fn rank(&self, id: u64) -> impl Ord + use<> {
        let report = self.reports.get(&id);
        (
            self.can_lead(id),
            self.reach(id, is_up).len(),
            !self.is_slow(id),
            self.has_quorum(id, |link| self.loss_percent(id, link) < LOSSY_PERCENT),
            report.map_or(0, |report| report.priority),
        )
    }

    /// Whether `id` and the voters that it is connected to form a quorum.
    pub fn is_connected(&self, id: u64) -> bool {
        self.has_quorum(id, |_| true)
    }

    /// Whether this lag is far above that of a majority.
    pub fn is_outlier(&self, outlier: Duration) -> bool {
        self.is_quorum(|_, report| SLOW_FACTOR * lag(report) <= outlier)
    }

    /// How long the oldest uncommitted entry of `leader` has waited.
    pub fn commit_wait(&self, leader: u64) -> Duration {
        Duration::from_millis(self.reports.get(&leader).map_or(0, |it| it.commit_wait_ms))
    }

    fn is_quorum(&self, matches: impl Fn(u64, &HealthReport) -> bool) -> bool {
        let members = self.reports.iter().filter(|(id, report)| matches(**id, report));
        is_quorum(self.voters, &members.map(|(id, _)| *id).collect())
    }

    fn can_lead(&self, id: u64) -> bool {
        let keeps_up = |report: &&HealthReport| !report.disk_is_low && lag(report) < self.stall_limit();
        // The successor must remain a voter, however a membership change ends.
        self.voters.iter().all(|set| set.contains(&id))
            && self.reports.get(&id).is_some_and(keeps_up)
            && self.has_quorum(id, |link| !link.cannot_connect)
    }

    /// Why `leader` cannot commit, if that can be fixed by making `successor` the leader.
    fn failure(&self, leader: u64, successor: u64) -> Option<TransferReason> {
        let wait = self.commit_wait(leader);
        // The followers may be the cause.
        let could_commit = |id, report: &HealthReport| {
            let log_lag = Duration::from_millis(report.log_lag_ms);
            id != leader && !report.disk_is_low && SLOW_FACTOR * log_lag <= wait
        };
        // A follower that cannot connect to the leader cannot forward the writes of its clients.
        let can_forward =
            |link: &LinkReport| self.link(link.peer, leader).is_none_or(|it| !it.cannot_connect);
        let is_stalled = self.lags(leader, self.stall_limit()) || self.is_blocked(leader);
        if !self.has_quorum(leader, can_forward) || self.is_unresponsive(leader) {
            Some(TransferReason::Connectivity)
        } else if is_stalled && self.reaches(leader, successor) {
            Some(TransferReason::Stalled)
        } else if wait >= self.stall_limit() && self.is_quorum(could_commit) {
            Some(TransferReason::CannotCommit)
        } else {
            None
        }
    }

    /// Whether a majority receives the messages of `leader`, but no responses.
    fn is_unresponsive(&self, leader: u64) -> bool {
        self.is_quorum(|id, _| self.link(id, leader).is_some_and(|link| link.is_overdue))
    }

    /// Whether writes wait for the disk of `leader`, while the disks of a majority keep up.
    fn is_blocked(&self, leader: u64) -> bool {
        (self.reports.get(&leader)).is_some_and(|report| report.is_blocked && self.is_outlier(lag(report)))
    }

    /// Why `id` is better placed than a leader that can commit. The criteria are in order of importance, and
    /// the first one that differs decides. So no two members are each better than the other.
    fn advantage(&self, id: u64, leader: u64) -> Option<TransferReason> {
        // The leader must be able to send its log, and the transfer request.
        if !self.reaches(leader, id) {
            return None;
        }
        // After a partition heals, the links return one by one. So a link is an advantage only once it is
        // stable.
        let leader_reach = self.reach(leader, is_up).len();
        if self.reach(id, |link| is_up(link) && link.is_stable).len() > leader_reach {
            return Some(TransferReason::Connectivity);
        }
        if self.reach(id, is_up).len() < leader_reach {
            return None;
        }
        match self.is_slow(leader).cmp(&self.is_slow(id)) {
            Ordering::Greater => return Some(TransferReason::Slow),
            Ordering::Less => return None,
            Ordering::Equal => {}
        }
        if !self.has_quorum(id, |link| self.loss_percent(id, link) <= CLEAN_PERCENT) {
            return None;
        }
        if !self.has_quorum(leader, |link| self.loss_percent(leader, link) < LOSSY_PERCENT) {
            return Some(TransferReason::PacketLoss);
        }
        (self.reports[&id].priority > self.reports[&leader].priority).then_some(TransferReason::Priority)
    }

    /// The problems of all members.
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (id, report) in &self.reports {
            let problem = |problem, peers, lag_ms| Problem {
                member: Id(*id),
                problem,
                peers,
                lag_ms,
                why: Some(&report.connect_error)
                    .filter(|why| problem == ProblemKind::OutboundBlocked && !why.is_empty())
                    .cloned(),
            };
            if self.commit_wait(*id) >= self.stall_limit() {
                let wait = Some(report.commit_wait_ms);
                problems.push(problem(ProblemKind::CannotCommit, Vec::new(), wait));
            }
            let impaired = self.impaired_links(*id);
            let mut by_kind: BTreeMap<ProblemKind, Vec<Id>> = BTreeMap::new();
            // A bad link has two ends. The end with more bad links is the likely cause.
            for (peer, kind) in &impaired {
                if self.impaired_links(*peer).len() <= impaired.len() {
                    by_kind.entry(*kind).or_default().push(Id(*peer));
                }
            }
            problems.extend(
                by_kind
                    .into_iter()
                    .map(|(kind, peers)| problem(kind, peers, None)),
            );
            if !self.is_slow(*id) {
                continue;
            }
            // Apply waits for the log and for the network, so it is named only without another cause.
            if Duration::from_millis(report.log_lag_ms) >= self.slow_limit() {
                problems.push(problem(ProblemKind::SlowLog, Vec::new(), Some(report.log_lag_ms)));
            } else if impaired.is_empty() {
                problems.push(problem(
                    ProblemKind::SlowApply,
                    Vec::new(),
                    Some(report.apply_lag_ms),
                ));
            }
        }
        problems
    }

    /// The bad links of `id` to members that are running.
    fn impaired_links(&self, id: u64) -> Vec<(u64, ProblemKind)> {
        let is_running = |peer: u64| {
            let mut links = self.reports.values().flat_map(|report| &report.links);
            self.reports.contains_key(&peer) || links.any(|link| link.peer == peer && is_up(link))
        };
        let impairment = |link: &LinkReport| {
            // A member that is joining sends no probes until it has received the membership.
            if self.reports.contains_key(&link.peer) && self.link(link.peer, id).is_none() {
                return None;
            }
            let kind = match (link.outbound, link.inbound) {
                (true, true) if link.cannot_connect => ProblemKind::OutboundBlocked,
                (true, true) if self.loss_percent(id, link) >= LOSSY_PERCENT => ProblemKind::PacketLoss,
                (true, false) => ProblemKind::InboundBlocked,
                (false, true) => ProblemKind::OutboundBlocked,
                (false, false) if is_running(link.peer) => ProblemKind::Partitioned,
                _ => return None,
            };
            Some((link.peer, kind))
        };
        self.links(id).iter().filter_map(impairment).collect()
    }

    fn slow_limit(&self) -> Duration {
        self.timing.patience() / 4
    }

    fn stall_limit(&self) -> Duration {
        self.timing.patience() * 3 / 2
    }

    fn is_slow(&self, id: u64) -> bool {
        self.lags(id, self.slow_limit())
    }

    /// Whether `id` lags by at least `limit`, and far more than a majority does.
    pub fn lags(&self, id: u64, limit: Duration) -> bool {
        let lag = self.reports.get(&id).map(|report| lag(report));
        lag.is_some_and(|lag| lag >= limit && self.is_outlier(lag))
    }

    fn links(&self, id: u64) -> &[LinkReport] {
        self.reports.get(&id).map_or(&[], |report| &report.links)
    }

    fn reaches(&self, from: u64, to: u64) -> bool {
        self.link(from, to).is_some_and(|link| link.outbound)
    }

    fn link(&self, from: u64, to: u64) -> Option<&LinkReport> {
        self.links(from).iter().find(|link| link.peer == to)
    }

    /// The higher of the estimates at the two ends.
    fn loss_percent(&self, id: u64, link: &LinkReport) -> u32 {
        let reverse = self.link(link.peer, id).map_or(0, |reverse| reverse.loss_percent);
        link.loss_percent.max(reverse)
    }

    /// The voters among `id` and the peers of those of its links that match.
    fn reach(&self, id: u64, matches: impl Fn(&LinkReport) -> bool) -> BTreeSet<u64> {
        let peers = self.links(id).iter().filter(|link| matches(link));
        let reached = peers.map(|link| link.peer).chain([id]);
        let is_voter = |id: &u64| self.voters.iter().any(|set| set.contains(id));
        reached.filter(is_voter).collect()
    }

    fn has_quorum(&self, id: u64, matches: impl Fn(&LinkReport) -> bool) -> bool {
        is_quorum(self.voters, &self.reach(id, |link| is_up(link) && matches(link)))
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::raft::tests::TIMING;

    /// Members 1 to `count`, all healthy.
    fn healthy(count: u64) -> Reports {
        let link = |peer| LinkReport {
            peer,
            outbound: true,
            inbound: true,
            is_stable: true,
            ..LinkReport::default()
        };
        let report = |id| HealthReport {
            links: (1..=count).filter(|peer| *peer != id).map(link).collect(),
            ..HealthReport::default()
        };
        Reports {
            voters: [(1..=count).collect()],
            reports: (1..=count).map(|id| (id, report(id))).collect(),
        }
    }

    struct Reports {
        voters: [BTreeSet<u64>; 1],
        reports: BTreeMap<u64, HealthReport>,
    }

    impl Reports {
        fn cluster(&self) -> Cluster<'_> {
            Cluster {
                timing: TIMING,
                voters: &self.voters,
                reports: self.reports.iter().map(|(id, report)| (*id, report)).collect(),
            }
        }

        fn report(&mut self, id: u64) -> &mut HealthReport {
            self.reports.get_mut(&id).unwrap()
        }

        fn link_mut(&mut self, from: u64, to: u64) -> &mut LinkReport {
            let mut links = self.report(from).links.iter_mut();
            links.find(|link| link.peer == to).unwrap()
        }

        fn block(&mut self, from: u64, to: u64) {
            self.link_mut(from, to).outbound = false;
            self.link_mut(to, from).inbound = false;
        }

        /// The successor of member 1.
        fn verdict(&self) -> Option<(u64, TransferReason)> {
            let successor = self.cluster().better_placed(1);
            successor.map(|successor| (successor.id, successor.reason))
        }

        fn diagnosis(&self) -> Vec<(u64, ProblemKind)> {
            let problems = self.cluster().problems().into_iter();
            problems.map(|found| (found.member.0, found.problem)).collect()
        }
    }

    #[test]
    fn healthy_cluster_keeps_its_leader() {
        assert_eq!(healthy(3).verdict(), None);
        assert_eq!(healthy(3).diagnosis(), []);
    }

    #[test]
    fn firewall_is_attributed_to_its_member_with_the_direction() {
        let mut inbound = healthy(3);
        let mut outbound = healthy(3);
        for peer in [2, 3] {
            inbound.block(peer, 1);
            outbound.block(1, peer);
        }
        assert_eq!(inbound.diagnosis(), [(1, ProblemKind::InboundBlocked)]);
        assert_eq!(outbound.diagnosis(), [(1, ProblemKind::OutboundBlocked)]);
        assert_eq!(inbound.verdict(), Some((3, TransferReason::Connectivity)));
        assert_eq!(outbound.verdict(), Some((3, TransferReason::Connectivity)));
    }

    #[test]
    fn partial_partition_moves_leadership_to_the_member_that_reaches_all() {
        let mut cluster = healthy(3);
        cluster.block(1, 3);
        cluster.block(3, 1);
        assert_eq!(cluster.verdict(), Some((2, TransferReason::Connectivity)));
        let partitioned = ProblemKind::Partitioned;
        assert_eq!(cluster.diagnosis(), [(1, partitioned), (3, partitioned)]);
        cluster.link_mut(2, 3).is_stable = false;
        assert_eq!(cluster.verdict(), None, "member 3 may be reconnecting");
    }

    #[test]
    fn dead_member_is_not_a_problem_of_the_others() {
        let mut cluster = healthy(3);
        for peer in [1, 2] {
            cluster.block(peer, 3);
            cluster.block(3, peer);
        }
        cluster.reports.remove(&3);
        assert_eq!(cluster.verdict(), None);
        assert_eq!(cluster.diagnosis(), []);
    }

    #[test]
    fn joining_member_is_not_a_problem_of_the_others() {
        let mut cluster = healthy(3);
        cluster.block(3, 1);
        cluster.block(3, 2);
        cluster.report(3).links.clear();
        assert_eq!(cluster.diagnosis(), []);
    }

    #[test]
    fn slowness_is_relative_to_the_majority() {
        let mut cluster = healthy(3);
        cluster.report(1).log_lag_ms = 800;
        assert_eq!(cluster.verdict(), Some((3, TransferReason::Slow)));
        assert_eq!(cluster.diagnosis(), [(1, ProblemKind::SlowLog)]);
        cluster.report(2).log_lag_ms = 400;
        cluster.report(3).log_lag_ms = 400;
        assert_eq!(cluster.verdict(), None);
        assert_eq!(cluster.diagnosis(), []);
        cluster.report(1).apply_lag_ms = 2000;
        assert_eq!(cluster.verdict(), Some((3, TransferReason::Stalled)));
    }

    #[test]
    fn packet_loss_moves_leadership_only_to_a_clean_member() {
        let mut cluster = healthy(3);
        cluster.link_mut(2, 1).loss_percent = 20;
        assert_eq!(cluster.verdict(), None, "members 1 and 3 commit without loss");
        cluster.link_mut(1, 3).loss_percent = 20;
        assert_eq!(cluster.verdict(), Some((3, TransferReason::PacketLoss)));
        assert_eq!(cluster.diagnosis(), [(1, ProblemKind::PacketLoss)]);
        cluster.link_mut(2, 3).loss_percent = 6;
        assert_eq!(cluster.verdict(), None);
    }

    #[test]
    fn priority_breaks_ties_among_healthy_members_only() {
        let mut cluster = healthy(3);
        cluster.report(2).priority = 1;
        assert_eq!(cluster.verdict(), Some((2, TransferReason::Priority)));
        cluster.report(2).disk_is_low = true;
        assert_eq!(cluster.verdict(), None);
        cluster.report(2).disk_is_low = false;
        cluster.report(2).log_lag_ms = 300;
        assert_eq!(cluster.verdict(), None);
    }

    #[test]
    fn transfers_reach_a_stable_leader_under_any_fixed_faults() {
        for seed in 0..2000 {
            let rng = &mut StdRng::seed_from_u64(seed);
            let count = if rng.random() { 3 } else { 5 };
            let mut cluster = healthy(count);
            for _ in 0..rng.random_range(1..8) {
                let one = rng.random_range(1..=count);
                let other = 1 + (one - 1 + rng.random_range(1..count)) % count;
                match rng.random_range(0..4) {
                    0 => cluster.block(one, other),
                    1 => cluster.link_mut(one, other).loss_percent = rng.random_range(0..20),
                    2 => cluster.report(one).log_lag_ms = rng.random_range(0..3000),
                    _ => cluster.report(one).priority = rng.random_range(-2..=2),
                }
            }
            let mut leaders = vec![1];
            while let Some(next) = cluster.cluster().better_placed(leaders[leaders.len() - 1]) {
                assert!(
                    !leaders.contains(&next.id),
                    "seed {seed}: {leaders:?}, then {next:?}"
                );
                leaders.push(next.id);
            }
        }
    }
}
