//! Moves leadership to the best-placed voter.
//!
//! Every member evaluates the same [reports](crate::raft::replica::health). If another voter stays clearly
//! better placed for long enough, the leader transfers leadership to it. If the reason is urgent and the
//! leader has not changed one election timeout later, its followers stop supporting it and hold an election.
//!
//! | reason | must last, in election timeouts | urgent |
//! |---|---|---|
//! | the leader's log or apply loop is stalled | 0.5 | yes |
//! | the voter is connected to more voters | 1 | yes |
//! | the leader loses packets | 1 | no |
//! | the leader is slow | 2 | no |
//! | the voter has a higher `--leader-priority` | 10 | no |
//!
//! Leadership itself can make a member look slow, and a preferred member may crash whenever it is the leader.
//! So a member that has lost leadership enters a *cooldown*: it gets leadership back only for an urgent
//! reason. The cooldown gets longer each time.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::journal::event::TransferReason;
use crate::raft::entry::LeaderId;
use crate::raft::replica::Replica;
use crate::raft::replica::health::ClusterHealth;
use crate::testing::injected_bugs::{InjectedBug, is_injected};

/// The length of successive cooldowns, in election timeouts.
const COOLDOWNS: [u32; 5] = [10, 60, 120, 300, 900];
/// After this many election timeouts without a loss of leadership, the next cooldown is the shortest again.
const FORGET_AFTER: u32 = 1800;

/// A leader that urgently needs to be replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnhealthyLeader {
    pub leader: LeaderId,
    /// When its followers stop waiting for a transfer.
    pub deposed_at: Instant,
}

/// The state between two evaluations.
pub struct Placement {
    replica: Replica,
    leader: Option<LeaderId>,
    /// Why another voter is better placed than that leader, and since when.
    reason: Option<(TransferReason, Instant)>,
    /// Since when another voter has been better placed for a reason other than priority. Packet loss also
    /// interrupts links, so the reason may alternate.
    unhealthy_since: Option<Instant>,
    cooldowns: Cooldowns,
    transfer: JoinSet<bool>,
}

impl Placement {
    pub fn new(replica: Replica) -> Placement {
        Placement {
            cooldowns: Cooldowns::new(replica.timing().election),
            replica,
            leader: None,
            reason: None,
            unhealthy_since: None,
            transfer: JoinSet::new(),
        }
    }

    pub fn restart_observation(&mut self) {
        self.reason = None;
        self.unhealthy_since = None;
    }

    pub fn update(&mut self, now: Instant, cluster: &ClusterHealth) {
        if is_injected(InjectedBug::SickLeaderStays) {
            return;
        }
        let Some(leader) = self.replica.leader_id() else {
            return;
        };
        if let Some(previous) = self.leader.replace(leader).filter(|previous| *previous != leader) {
            self.restart_observation();
            if previous.node_id != leader.node_id {
                self.cooldowns.begin(now, previous.node_id);
            }
        }
        let successor = cluster.better_placed(leader.node_id, |id| self.cooldowns.is_cooling_down(now, id));
        self.reason = successor.map(|successor| {
            let ongoing = self.reason.filter(|(reason, _)| *reason == successor.reason);
            ongoing.unwrap_or((successor.reason, now))
        });
        let election = cluster.timing.election;
        let is_unhealthy = successor.is_some_and(|successor| successor.reason != TransferReason::Priority);
        self.unhealthy_since = is_unhealthy.then(|| self.unhealthy_since.unwrap_or(now));
        let due = self.reason.map(|(reason, since)| {
            let due = since + required_duration(reason, election);
            let unhealthy_due = self
                .unhealthy_since
                .map(|since| since + required_duration(TransferReason::Slow, election));
            (reason, unhealthy_due.map_or(due, |latest| latest.min(due)))
        });
        let unhealthy = due
            .filter(|(reason, _)| reason.is_urgent())
            .map(|(_, due)| UnhealthyLeader {
                leader,
                deposed_at: due + election,
            });
        let published = &self.replica.inner.leadership.unhealthy_leader;
        published.send_if_modified(|known| std::mem::replace(known, unhealthy) != unhealthy);

        while self.transfer.try_join_next().is_some() {}
        if let Some((successor, (reason, due))) = successor.zip(due)
            && now >= due
            && self.replica.is_leader()
            && self.transfer.is_empty()
        {
            let replica = self.replica.clone();
            let transfer = async move { replica.transfer_leader(successor.id, reason, 5 * election).await };
            self.transfer.spawn(transfer);
        }
    }
}

/// How long a reason must last before the leader acts on it.
fn required_duration(reason: TransferReason, election: Duration) -> Duration {
    match reason {
        TransferReason::Stalled => election / 2,
        TransferReason::Slow => 2 * election,
        TransferReason::Priority => 10 * election,
        _ => election,
    }
}

/// The members that have lost leadership recently.
struct Cooldowns {
    election: Duration,
    /// When each cooldown began, and its index in [`COOLDOWNS`].
    members: BTreeMap<u64, (Instant, usize)>,
}

impl Cooldowns {
    fn new(election: Duration) -> Cooldowns {
        Cooldowns {
            election,
            members: BTreeMap::new(),
        }
    }

    fn begin(&mut self, now: Instant, id: u64) {
        self.members
            .retain(|_, (began, _)| now - *began < FORGET_AFTER * self.election);
        let step = self.members.get(&id).map_or(0, |(_, step)| step + 1);
        self.members.insert(id, (now, step.min(COOLDOWNS.len() - 1)));
    }

    fn is_cooling_down(&self, now: Instant, id: u64) -> bool {
        let cooldown = self.members.get(&id);
        cooldown.is_some_and(|(began, step)| now - *began < COOLDOWNS[*step] * self.election)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cooldown_grows_with_each_loss_and_resets() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut cooldowns = Cooldowns::new(Duration::from_secs(1));
        cooldowns.begin(at(0), 1);
        assert!(cooldowns.is_cooling_down(at(9), 1) && !cooldowns.is_cooling_down(at(10), 1));
        assert!(!cooldowns.is_cooling_down(at(0), 2));
        cooldowns.begin(at(20), 1);
        assert!(cooldowns.is_cooling_down(at(79), 1) && !cooldowns.is_cooling_down(at(80), 1));
        cooldowns.begin(at(2000), 1);
        assert!(!cooldowns.is_cooling_down(at(2010), 1));
    }
}
