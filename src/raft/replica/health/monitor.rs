//! The task that keeps this member's health report current, and acts on all reports twice per heartbeat
//! interval.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use tonic::Status;

use super::lag::{ApplyLag, RecentPeak};
use super::link::Link;
use super::{ClusterHealth, probe};
use crate::journal::event::{Problem, ProblemKind};
use crate::journal::{Event, Id};
use crate::raft::Timing;
use crate::raft::replica::leadership::placement::Placement;
use crate::raft::replica::{DiskSpace, Replica};

fn tick(timing: Timing) -> Duration {
    timing.heartbeat / 2
}

/// A longer time between two ticks means that this member's tasks run late.
pub(super) fn late_tick(timing: Timing) -> Duration {
    tick(timing) * 3 / 2
}

struct Monitor {
    replica: Replica,
    /// Owns the probe tasks.
    tasks: JoinSet<()>,
    probes: BTreeMap<u64, AbortHandle>,
    apply_lag: ApplyLag,
    log_peak: RecentPeak,
    apply_peak: RecentPeak,
    /// Since when each problem has existed.
    problems: BTreeMap<(Id, ProblemKind), Instant>,
    /// When this member last was connected to a leader, or to a majority that needs one.
    connected_at: Instant,
    placement: Placement,
}

/// The current lag of this member.
struct Lag {
    log: Duration,
    apply: Duration,
}

/// Runs until it is dropped.
pub async fn run(replica: Replica) {
    let mut monitor = Monitor {
        placement: Placement::new(replica.clone()),
        replica,
        tasks: JoinSet::new(),
        probes: BTreeMap::new(),
        apply_lag: ApplyLag::default(),
        log_peak: RecentPeak::default(),
        apply_peak: RecentPeak::default(),
        problems: BTreeMap::new(),
        connected_at: Instant::now(),
    };
    loop {
        let now = Instant::now();
        monitor.record_tick(now);
        monitor.replica.peers().set_voter(monitor.replica.is_voter());
        monitor.probe_members(now);
        let lag = monitor.update_report(now);
        let cluster = monitor.replica.cluster_health();
        monitor.update_problems(now, &cluster);
        monitor.update_availability(now, &cluster, &lag);
        monitor.placement.update(now, &cluster);
        tokio::time::sleep(tick(monitor.replica.timing())).await;
    }
}

impl Monitor {
    fn record_tick(&mut self, now: Instant) {
        let timing = self.replica.timing();
        let mut state = self.replica.health().lock();
        let elapsed = now - std::mem::replace(&mut state.ticked_at, now);
        if elapsed > late_tick(timing) {
            state.delayed_at = Some(now);
        }
        if elapsed > timing.link_timeout() {
            // After a pause all links look dead. Start every observation again.
            state.resumed_at = Some(now);
            self.connected_at += elapsed;
            self.placement.restart_observation();
        }
    }

    /// Keeps one link and one probe task for each other member.
    fn probe_members(&mut self, now: Instant) {
        let metrics = self.replica.raft().server_metrics();
        let membership = metrics.borrow_watched().membership_config.clone();
        let membership = membership.membership();
        let me = self.replica.identity().member_id();
        let mut state = self.replica.health().lock();
        state.links.retain(|id, _| membership.get_node(id).is_some());
        self.probes.retain(|id, task| {
            let is_member = state.links.contains_key(id);
            if !is_member {
                task.abort();
            }
            is_member
        });
        while self.tasks.try_join_next().is_some() {}
        for (id, node) in membership.nodes().filter(|(id, _)| **id != me) {
            self.probes.entry(*id).or_insert_with(|| {
                state.links.insert(*id, Link::new(self.replica.timing(), now));
                self.tasks
                    .spawn(probe::run(self.replica.clone(), *id, node.clone()))
            });
        }
    }

    fn update_report(&mut self, now: Instant) -> Lag {
        let replica = &self.replica;
        let window = replica.timing().election;
        let applied = *replica.inner.applied.borrow();
        let committed = replica.raft().data_metrics().borrow_watched().local_committed;
        let committed = committed.map_or(0, |log_id| log_id.index);
        let is_leader = replica.is_leader();
        let has_leader = replica.has_quorum_contact();
        let log = replica.log().backlog().lag();

        let mut state = replica.health().lock();
        let reports = state.links.values().filter_map(|link| link.peer_report(now));
        let highest = reports
            .map(|(_, report)| report.committed)
            .fold(committed, u64::max);
        let apply = self.apply_lag.update(now, highest, applied);
        let links = state.links.iter_mut().map(|(id, link)| link.assess(*id, now));
        state.report.links = links.collect();
        state.report.log_lag_ms = self.log_peak.update(now, log, window);
        state.report.apply_lag_ms = self.apply_peak.update(now, apply, window);
        state.report.committed = committed;
        state.report.disk_is_low = replica.disk_space() != DiskSpace::Enough;
        state.report.is_leader = is_leader;
        state.report.has_leader = has_leader;
        if state.resumed_at != Some(now) {
            for link in state.report.links.iter().filter(|link| !link.outbound) {
                record_silence(replica, link.peer, state.links[&link.peer].silent_since());
            }
        }
        Lag { log, apply }
    }

    /// Publishes and journals the problems that have lasted for an election timeout.
    fn update_problems(&mut self, now: Instant, cluster: &ClusterHealth) {
        let key = |problem: &Problem| (problem.member, problem.problem);
        let mut current = cluster.problems();
        self.problems
            .retain(|known, _| current.iter().any(|problem| key(problem) == *known));
        current.retain(|problem| {
            now - *self.problems.entry(key(problem)).or_insert(now) >= cluster.timing.election
        });
        let before = std::mem::replace(&mut self.replica.health().lock().problems, current.clone());
        let is_in = |list: &[Problem], problem: &Problem| list.iter().any(|other| key(other) == key(problem));
        let journal = &self.replica.metrics().journal;
        for problem in current.iter().filter(|problem| !is_in(&before, problem)) {
            journal.record(Event::Problem(problem.clone()));
        }
        for problem in before.iter().filter(|problem| !is_in(&current, problem)) {
            journal.record(Event::ProblemCleared(problem.clone()));
        }
    }

    fn update_availability(&mut self, now: Instant, cluster: &ClusterHealth, lag: &Lag) {
        let me = self.replica.identity().member_id();
        let election = cluster.timing.election;
        let can_dial = |leader| cluster.link(me, leader).is_some_and(|link| link.outbound);
        let is_connected = self.replica.has_quorum_contact()
            && (self.replica.is_leader() || self.replica.last_contacted_by().is_some_and(can_dial));
        let others_have_leader = cluster
            .reports
            .iter()
            .any(|(id, report)| *id != me && cluster.is_voter(*id) && report.has_leader);
        // A connected majority without a leader is holding an election.
        let is_electing = cluster.is_connected(me) && !others_have_leader;
        if is_connected || is_electing {
            self.connected_at = now;
        }
        let is_disconnected = now - self.connected_at >= election * 3 / 2;
        let is_outlier = |lag: Duration| cluster.is_outlier(lag.as_millis() as u64);

        let reason = if lag.log >= 5 * election || (lag.log >= 2 * election && is_outlier(lag.log)) {
            Some("writes to its log do not complete")
        } else if is_disconnected && !cluster.is_connected(me) {
            Some("it is not connected to a majority of the voters")
        } else if is_disconnected {
            Some("it is not connected to the leader")
        } else if lag.apply >= 5 * election && is_outlier(lag.apply) {
            Some("it is far behind in applying the log")
        } else {
            None
        };
        let unavailable = &self.replica.health().unavailable;
        if unavailable.send_if_modified(|known| std::mem::replace(known, reason) != reason) {
            self.replica.metrics().journal.record(match reason {
                Some(why) => Event::Unavailable { why },
                None => Event::Available {},
            });
        }
    }
}

/// Passes a silent link on to the journal and the metrics.
fn record_silence(replica: &Replica, peer: u64, since: Instant) {
    let silence = Status::unavailable("request timed out");
    replica.peers().record_response(peer, since, Err(&silence));
    if let Some(traffic) = replica.metrics().peer_traffic.peer(peer) {
        traffic.record_probe(None);
    }
}

impl Replica {
    /// Whether this member is more than an election timeout behind, while a majority of the voters is not.
    pub fn is_lagging(&self) -> bool {
        self.cluster_health()
            .lags(self.identity().member_id(), self.timing().election)
    }

    /// The current reports of this member and of the others.
    pub(in crate::raft::replica) fn cluster_health(&self) -> ClusterHealth {
        let now = Instant::now();
        let membership = self
            .raft()
            .server_metrics()
            .borrow_watched()
            .membership_config
            .clone();
        let state = self.health().lock();
        let others = state
            .links
            .iter()
            .filter_map(|(id, link)| Some((*id, link.peer_report(now)?.1.clone())));
        ClusterHealth {
            timing: self.timing(),
            voters: membership.membership().get_joint_config().clone(),
            reports: others
                .chain([(self.identity().member_id(), state.report.clone())])
                .collect(),
        }
    }
}
