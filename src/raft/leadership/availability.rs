//! The published state: whether there is a leader, and whether this member can serve.

use std::time::Duration;

use tokio::time::Instant;

use super::cluster::Cluster;
use super::{Machine, Timeout};
use crate::journal::event::{LeaderLossReason, Problem};
use crate::raft::entry::LeaderId;

/// Whether this member has a leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Leader {
    /// This member is in contact with the leader, or with a quorum if it is the leader.
    Established(LeaderId),
    /// The leader is being replaced, and the last contact is less than an election timeout ago.
    Changing,
    /// There was no contact for an election timeout, or the leader has lost its quorum.
    #[default]
    Absent,
    /// The leader has been absent for longer than an ordinary election takes.
    Lost,
}

/// The conclusions of the [`Machine`].
#[derive(Debug, Clone, Default)]
pub struct State {
    pub leader: Leader,
    /// Why the last established leader was lost.
    pub loss_reason: Option<LeaderLossReason>,
    /// The last contact with a leader, or with a quorum if this member was the leader.
    pub contact_at: Option<Instant>,
    /// Whether the leader is about to be replaced for an urgent reason.
    pub is_leader_unfit: bool,
    /// Why this member cannot serve writes and linearizable reads. An ordinary election is not a reason.
    pub unavailable: Option<&'static str>,
    /// Whether this member is more than a second behind, while a majority of the voters is not.
    pub is_lagging: bool,
    /// The round-trip time to the leader, or to the nearest quorum on the leader. Zero if it is unknown.
    pub round_trip: Duration,
    /// How long this member waits for a silent leader.
    pub election_timeout: Timeout,
    /// The lasting problems of all members.
    pub problems: Vec<Problem>,
}

impl Machine {
    /// Whether there was contact within an election timeout, with a leader that has a quorum.
    pub(super) fn has_contact(&self, now: Instant) -> bool {
        self.contact.is_some_and(|(leader, at)| {
            let report = self.peer_report(now, leader.node_id);
            now < at + self.timing.election && !report.is_some_and(|report| report.has_lost_quorum)
        })
    }

    pub(super) fn update_state(&mut self, now: Instant) {
        let patience = self.timing.patience();
        if self.has_contact(now) {
            self.led_at = now;
        }
        if self.is_connected(now) {
            self.connected_at = now;
        }
        let leader = match self.local.leader {
            // etcd also waits three election timeouts before it ends the streams that require a leader.
            _ if now - self.led_at >= 3 * patience => Leader::Lost,
            _ if !self.has_contact(now) => Leader::Absent,
            Some(leader) if self.support(now).until > now => Leader::Established(leader),
            _ => Leader::Changing,
        };
        let loss_reason = match self.state.leader {
            Leader::Established(last) if leader != self.state.leader => Some(self.loss_reason(now, last)),
            _ => self.state.loss_reason,
        };
        let cluster = self.cluster(now);
        let deposal = (self.local.leader).and_then(|leader| self.placement.deposal(leader, self.timing));
        let round_trip = self.round_trip();
        let mut state = State {
            leader,
            loss_reason,
            contact_at: self.contact.map(|(_, at)| at),
            is_leader_unfit: deposal.is_some(),
            unavailable: self.unavailable(now, &cluster),
            is_lagging: cluster.lags(self.me, patience),
            round_trip,
            election_timeout: self.timeout(now, round_trip),
            problems: cluster.problems(),
        };
        self.retain_lasting(now, &mut state.problems);
        self.state = state;
    }

    /// Drops the problems that are too recent, so that a short stall is not reported.
    fn retain_lasting(&mut self, now: Instant, problems: &mut Vec<Problem>) {
        let patience = self.timing.patience();
        let key = |problem: &Problem| (problem.member, problem.problem);
        let since = &mut self.problems_since;
        since.retain(|known, _| problems.iter().any(|problem| key(problem) == *known));
        problems.retain(|problem| now - *since.entry(key(problem)).or_insert(now) >= patience);
    }

    /// Whether this member can send requests to a leader, or is part of a majority that is electing one.
    fn is_connected(&self, now: Instant) -> bool {
        let responds = |id| id == self.me || self.link(id).is_some_and(|link| link.can_forward(now));
        if self.has_contact(now) && self.contact.is_some_and(|(leader, _)| responds(leader.node_id)) {
            return true;
        }
        // If another voter has a leader, only this member has lost contact, and no election will follow.
        let cluster = self.cluster(now);
        let mut others = cluster.reports.iter().filter(|(id, _)| **id != self.me);
        cluster.is_connected(self.me) && !others.any(|(id, it)| self.local.is_voter(*id) && it.has_leader)
    }

    fn unavailable(&self, now: Instant, cluster: &Cluster) -> Option<&'static str> {
        let patience = self.timing.patience();
        let is_disconnected = now - self.connected_at >= patience * 3 / 2;
        let (log_lag, apply_lag) = (self.local.log_lag, self.lags.apply);
        let commit_wait = self.local.leader.map(|it| cluster.commit_wait(it.node_id));
        // A client gains nothing by moving to a member that is just as slow, so lags are compared with those
        // of the majority. Only a very long log lag counts on its own.
        if log_lag >= 5 * patience || (log_lag >= 2 * patience && cluster.is_outlier(log_lag)) {
            Some("writes to its log do not complete")
        } else if is_disconnected && !cluster.is_connected(self.me) {
            Some("it is not connected to a majority of the voters")
        } else if is_disconnected {
            Some("it is not connected to the leader")
        } else if commit_wait.is_some_and(|wait| wait >= 4 * patience) {
            Some("the leader cannot commit")
        } else if apply_lag >= 5 * patience && cluster.is_outlier(apply_lag) {
            Some("it is far behind in applying the log")
        } else {
            None
        }
    }

    fn loss_reason(&self, now: Instant, leader: LeaderId) -> LeaderLossReason {
        let is_current = self.local.leader == Some(leader);
        let report = self.peer_report(now, leader.node_id);
        let support = self.support_for(now, leader, now);
        let early = (self.link(leader.node_id)).and_then(|link| self.silent_early_at(now, link));
        let is_silent = !self.has_contact(now) || early.is_some_and(|at| at <= now);
        match support.reason {
            _ if leader.node_id == self.me && is_current => LeaderLossReason::NoMajority,
            _ if leader.node_id == self.me => LeaderLossReason::SteppedDown,
            _ if report.is_some_and(|report| report.has_lost_quorum) => LeaderLossReason::NoMajority,
            LeaderLossReason::Silent if is_silent => LeaderLossReason::Silent,
            reason if reason != LeaderLossReason::Silent && support.until <= now => reason,
            // Support for that leader would have lasted, so a later vote has ended it.
            _ => LeaderLossReason::Superseded,
        }
    }
}
