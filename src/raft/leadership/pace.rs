//! How often a member polls and probes.
//!
//! An idle member spends most of its CPU time on waking up. While nothing is wrong, a member is therefore
//! *quiet*: the leader's heartbeat interval drives all periodic work, and a follower needs no timer.
//!
//! | | polls | probes |
//! |---|---|---|
//! | quiet leader | every heartbeat interval | at each poll, together with the heartbeats |
//! | quiet follower | when a probe of the leader arrives | at every second poll |
//! | any other member | twice per heartbeat interval, or more often | every heartbeat interval |
//!
//! The first sign of a fault in any report ends the quiet pace: a late reply, a late poll, an overdue probe or
//! a lag. Each of these appears well before the limit at which it changes a decision, so faults are confirmed
//! at the full pace.
//!
//! Each member judges its peers by its own settings. So a member sends at the shortest heartbeat interval that
//! any of its peers has, and the settings can be changed one member at a time.

use std::time::Duration;

use pontoon_proto::pb::pontoon::peer::{HealthReport, LinkReport};
use tokio::time::Instant;

use super::{Action, Leader, Link, Machine};
use crate::raft::Timing;

/// The longest time between two polls at the full pace.
pub(super) const MAX_TICK: Duration = Duration::from_millis(50);
/// The election timeout that the quiet pace needs, in heartbeat intervals. If the leader falls silent, a
/// follower's probes pause for up to three intervals, which must stay well below the link timeout.
const MIN_ELECTION_HEARTBEATS: u32 = 10;
/// A lag above the patience divided by this ends the quiet pace. It is a fifth of the lag of a slow member.
const QUIET_LAG_DIVISOR: u32 = 20;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Pace {
    #[default]
    Full,
    QuietLeader,
    /// Follows the probes of this leader.
    QuietFollower(u64),
}

impl Machine {
    /// The longest time between two polls.
    pub fn tick(&self) -> Duration {
        let heartbeat = self.fastest.heartbeat;
        match self.pace {
            Pace::Full => (heartbeat / 2).min(MAX_TICK),
            Pace::QuietLeader => heartbeat,
            Pace::QuietFollower(_) => 2 * heartbeat,
        }
    }

    /// Chooses the pace until the next poll, and sends the probes that are due.
    pub(super) fn update_pace(&mut self, now: Instant, actions: &mut Vec<Action>) {
        self.fastest = self.fastest_timing();
        let pace = match self.state.leader {
            _ if !self.is_all_well(now) => Pace::Full,
            Leader::Established(leader) if leader.node_id == self.me => Pace::QuietLeader,
            Leader::Established(leader) if self.is_on_time(now, leader.node_id) => {
                Pace::QuietFollower(leader.node_id)
            }
            _ => Pace::Full,
        };
        let before = std::mem::replace(&mut self.pace, pace);
        // A quiet leader sends heartbeats together with its probes, so openraft's timer would only add
        // wake-ups.
        if (before == Pace::QuietLeader) != (pace == Pace::QuietLeader) {
            actions.push(Action::SetHeartbeatTimer(pace != Pace::QuietLeader));
        }
        // A new pace probes at once, so that the peers get the report that caused it.
        if pace == before && now < self.probed_at + self.min_probe_interval() {
            return;
        }
        self.probed_at = now;
        self.links.values_mut().for_each(|link| link.begin_wait(now));
        // openraft's timer has this member's own interval.
        let is_timer_too_slow = self.is_leader() && self.fastest.heartbeat < self.timing.heartbeat;
        if pace == Pace::QuietLeader || is_timer_too_slow {
            actions.push(Action::Heartbeat);
        }
        actions.push(Action::Probe);
    }

    fn fastest_timing(&self) -> Timing {
        let peers = self.links.values().filter_map(Link::peer_timers);
        peers.fold(self.timing, |fastest, (heartbeat, election)| Timing {
            heartbeat: fastest.heartbeat.min(heartbeat),
            election: fastest.election.min(election),
            ..fastest
        })
    }

    /// Polls jitter, so each interval is between those of two consecutive polls.
    fn min_probe_interval(&self) -> Duration {
        let heartbeat = self.fastest.heartbeat;
        match self.pace {
            Pace::Full => heartbeat - self.tick() / 2,
            // An event may cause a poll just before the periodic one, which is then the only one to skip.
            Pace::QuietLeader => heartbeat / 4,
            Pace::QuietFollower(_) => heartbeat * 3 / 2,
        }
    }

    /// Whether the leader has missed no probe.
    fn is_on_time(&self, now: Instant, leader: u64) -> bool {
        let limit = self.fastest.heartbeat * 3 / 2;
        self.link(leader)
            .is_some_and(|link| link.was_probed_within(now, limit))
    }

    fn is_all_well(&self, now: Instant) -> bool {
        let timing = self.fastest;
        let max_lag_ms = (timing.patience() / QUIET_LAG_DIVISOR).as_millis() as u64;
        // A quiet follower probes every second interval.
        let overdue = 3 * timing.heartbeat;
        timing.election >= MIN_ELECTION_HEARTBEATS * timing.heartbeat
            && self.placement.pending.is_none()
            && !self.is_busy(now)
            && is_unremarkable(&self.report, max_lag_ms)
            && self.links.values().all(|link| {
                link.was_probed_within(now, overdue)
                    && link.has_responded_within(now, overdue)
                    && (link.peer_report(now)).is_some_and(|(_, it)| is_unremarkable(it, max_lag_ms))
            })
    }
}

fn is_unremarkable(report: &HealthReport, max_lag_ms: u64) -> bool {
    let is_clean = |link: &LinkReport| link.is_stable && link.loss_percent == 0 && !link.cannot_connect;
    let lag_ms = (report.log_lag_ms.max(report.apply_lag_ms)).max(report.commit_wait_ms);
    report.has_leader && !report.is_busy && lag_ms <= max_lag_ms && report.links.iter().all(is_clean)
}
