//! Moves leadership to the best-placed voter, for one of three reasons.
//!
//! | reason | evidence | must last, in seconds |
//! |---|---|---|
//! | the leader cannot commit (urgent) | its log or apply loop is stalled | 0.5 |
//! | | its entries reach no quorum | 0.5, doubled for each recent move |
//! | | it is not connected to a quorum | 1 |
//! | | clients have waited for the [adaptive timeout](super::timeout) | 0 |
//! | the leader commits slowly | it loses packets; it is slow | 1; 2 |
//! | a voter cannot reach it | the successor is connected to more voters | 1 |
//! | priority | the successor has a higher `--leader-priority` | 10 |
//!
//! The leader transfers leadership. If the reason is urgent and the leader has not changed one election
//! timeout later, its followers stop supporting it. They do so at once if its entries reach no quorum,
//! because a successor would need those entries.
//!
//! All moves that are not urgent share one growing backoff, so that no intermittent fault makes leadership
//! flap. The reports carry it, so it belongs to the cluster and survives the restart of a member.

use std::time::Duration;

use pontoon_store::injected_bugs::{InjectedBug, is_injected};
use tokio::time::Instant;

use super::cluster::Successor;
use super::{Action, Machine};
use crate::journal::event::{LeaderLossReason, TransferReason};
use crate::raft::Timing;
use crate::raft::entry::LeaderId;

/// The backoff after each successive move, in units of [`Timing::patience`].
const BACKOFF: [u32; 4] = [15, 60, 300, 900];
/// After this long without a move, the backoff starts over.
const FORGET_AFTER: u32 = 1800;

#[derive(Default)]
pub struct Placement {
    leader: Option<LeaderId>,
    /// The voter that is better placed than that leader, and when leadership moves to it.
    pub pending: Option<(Successor, Instant)>,
    /// When this member, as that leader, last tried to give up leadership.
    acted_at: Option<Instant>,
    /// The number of recent moves, and the time of the last.
    moves: Option<(u32, Instant)>,
}

impl Placement {
    /// The number of recent moves, and the time since the last.
    pub fn backoff(&self, now: Instant) -> (u32, Duration) {
        self.moves
            .map_or((0, Duration::ZERO), |(count, at)| (count, now - at))
    }

    /// If `leader` must be replaced urgently: when and why its followers stop supporting it.
    pub fn deposal(&self, leader: LeaderId, timing: Timing) -> Option<(Instant, LeaderLossReason)> {
        let (successor, due) = self.pending.filter(|_| self.leader == Some(leader))?;
        match successor.reason {
            TransferReason::CannotCommit => Some((due, LeaderLossReason::CannotCommit)),
            _ if successor.is_urgent => Some((due + timing.election, LeaderLossReason::Unfit)),
            _ => None,
        }
    }

    /// Tracks the current best successor. Returns it if the move is due.
    fn observe(&mut self, now: Instant, patience: Duration, best: Option<Successor>) -> Option<Successor> {
        let (moves, since_move) = self.backoff(now);
        let backoff = BACKOFF.iter().take(moves as usize).next_back();
        // A move is counted at its first attempt, which must not delay the retry of a failed transfer.
        let is_backing_off = backoff.is_some_and(|units| since_move < patience * *units)
            && self.acted_at.is_none()
            && !is_injected(InjectedBug::MovesWithoutBackoff);
        let Some(best) = best.filter(|best| best.is_urgent || !is_backing_off) else {
            self.pending = None;
            return None;
        };
        let required = match best.reason {
            _ if best.is_overdue => Duration::ZERO,
            TransferReason::Stalled => patience / 2,
            // If the entries are too large for every member, another leader does no better.
            TransferReason::CannotCommit => patience / 2 * 2u32.pow(moves.min(3)),
            TransferReason::Slow => 2 * patience,
            TransferReason::Priority => 10 * patience,
            _ => patience,
        };
        // Packet loss also interrupts links, so reasons may alternate. The earliest time counts, but a leader
        // always gets its chance to transfer leadership before it is deposed.
        let due = match self.pending {
            None => now + required,
            Some((last, due)) if best.is_urgent && !last.is_urgent => due.clamp(now, now + required),
            Some((_, due)) => due.min(now + required),
        };
        self.pending = Some((best, due));
        (now >= due).then_some(best)
    }
}

impl Machine {
    pub(super) fn place_leader(&mut self, now: Instant, actions: &mut Vec<Action>) {
        let patience = self.timing.patience();
        self.update_backoff(now, patience * FORGET_AFTER);
        let leader = self.local.leader;
        let Some(leader) = leader.filter(|_| !is_injected(InjectedBug::SickLeaderStays)) else {
            return;
        };
        // Followers track the successor too, so that they can depose a leader that fails to act.
        let best = self.cluster(now).better_placed(leader.node_id);
        let placement = &mut self.placement;
        if placement.leader.replace(leader) != Some(leader) {
            // The evidence concerned the previous leader.
            placement.pending = None;
            placement.acted_at = None;
        }
        let due = placement.observe(now, patience, best);
        let retry_units: u32 = if is_injected(InjectedBug::MoveKeepsTarget) {
            5
        } else {
            2
        };
        let retry = patience * retry_units;
        let may_act = leader.node_id == self.me && placement.acted_at.is_none_or(|at| now >= at + retry);
        let Some(successor) = due.filter(|_| may_act) else {
            return;
        };
        // Retries belong to the same move, and must not increase the backoff.
        let is_first_attempt = placement.acted_at.replace(now).is_none();
        if is_first_attempt {
            placement.moves = Some((placement.backoff(now).0.saturating_add(1), now));
        }
        // A transfer would wait for the entries that reach no quorum, so the followers elect a new leader.
        if successor.reason != TransferReason::CannotCommit {
            actions.push(Action::Transfer(successor.id, successor.reason));
        }
    }

    /// Forgets old moves, and adopts a higher count from a peer.
    fn update_backoff(&mut self, now: Instant, forget_after: Duration) {
        let moves = &mut self.placement.moves;
        moves.take_if(|(_, at)| now - *at >= forget_after);
        for (at, report) in self.links.values().filter_map(|link| link.peer_report(now)) {
            let age = Duration::from_millis(report.since_move_ms);
            // A count that is about to be forgotten could otherwise circulate forever.
            if report.moves > moves.map_or(0, |(count, _)| count) && age < forget_after / 2 {
                *moves = Some((report.moves, at.checked_sub(age).unwrap_or(at)));
            }
        }
    }
}
