//! For how long this member supports its leader, or the candidate that it voted for.
//!
//! While it does, it starts no election and refuses pre-votes, so a member that merely lost its own
//! connection cannot depose a healthy leader (Raft thesis §9.6). Support for a leader ends at the first of
//! these:
//!
//! * the leader is silent for an election timeout;
//! * its connections close, and it does not accept a new one: it crashed;
//! * it cannot commit, and has not transferred leadership ([`placement`](super::placement));
//! * it reports that it is not the leader.
//!
//! Ending support early is always safe, because reads do not rely on a leader lease
//! ([`read_index`](crate::raft::read_index)).

use std::time::Duration;

use tokio::time::Instant;

use super::{Link, Machine};
use crate::journal::event::LeaderLossReason;
use crate::raft::entry::LeaderId;
use crate::raft::log::log_store::VoteWrite;

/// Support that ends at a known time, unless something renews it.
#[derive(Debug, Clone, Copy)]
pub struct Support {
    pub until: Instant,
    /// Why it ends then.
    pub reason: LeaderLossReason,
    /// The supported member, if it has won its election.
    pub leader: Option<LeaderId>,
}

impl Machine {
    /// This member's support for the member that it has voted for.
    pub fn support(&self, now: Instant) -> Support {
        let timing = self.timing;
        let until_silent = |until, leader| Support {
            until,
            reason: LeaderLossReason::Silent,
            leader,
        };
        let Some(write) = self.local.vote_write else {
            // The vote has not changed since the start. If there is a leader, a heartbeat arrives soon.
            return match self.local.leader {
                Some(leader) => self.support_for(now, leader, self.started_at + 2 * timing.heartbeat),
                None => until_silent(self.started_at, None),
            };
        };
        let leader = write.vote.committed.then_some(write.vote.leader_id);
        match (write.synced, leader) {
            // openraft does nothing else until the vote is on disk.
            (None, _) => until_silent(now + timing.heartbeat, leader),
            (Some((at, _)), Some(leader)) => self.support_for(now, leader, at + timing.election),
            (Some((at, took)), None) => until_silent(at + self.candidate_timeout(&write, took), None),
        }
    }

    /// The support for `leader`. Silence alone does not end it before `at_least`.
    pub(super) fn support_for(&self, now: Instant, leader: LeaderId, at_least: Instant) -> Support {
        let timing = self.timing;
        let contact = self.contact.filter(|(from, _)| *from == leader).map(|(_, at)| at);
        let resumed_at = self.is_resuming(now).then_some(now).or(self.resumed_at);
        let silent_at = [
            contact.map(|at| at + timing.election),
            resumed_at.map(|at| at + 2 * timing.heartbeat),
        ];
        let silent_at = silent_at.into_iter().flatten().fold(at_least, Instant::max);
        let link = self.links.get(&leader.node_id);
        // A report may be a little older than a heartbeat that arrived before it.
        let is_later = |at| contact.is_some_and(|contact| at > contact + 2 * timing.heartbeat);
        let denial = link.and_then(|link| link.peer_report(now));
        let denial = denial.filter(|(at, report)| !report.is_leader && is_later(*at));
        let early_ends = [
            link.and_then(Link::crashed_at)
                .map(|at| (at, LeaderLossReason::Crashed)),
            link.and(self.placement.deposal(leader, timing)),
            denial.map(|(at, _)| (at, LeaderLossReason::Superseded)),
        ];
        let ends = [(silent_at, LeaderLossReason::Silent)].into_iter();
        let first = ends.chain(early_ends.into_iter().flatten());
        let (until, reason) = first
            .min_by_key(|(at, _)| *at)
            .expect("silence always ends support");
        Support {
            until,
            reason,
            leader: Some(leader),
        }
    }

    /// How long a candidate gets to win after the vote for it is on disk. It needs further syncs, which
    /// probably take as long as this one did, and some round trips. The time doubles with each failed
    /// election.
    fn candidate_timeout(&self, write: &VoteWrite, sync_time: Duration) -> Duration {
        let candidate = write.vote.leader_id;
        let base = if self.successor == Some(candidate) {
            // The leader has chosen it, even if the others would be quicker.
            self.timing.election
        } else {
            let doubled = self.timing.heartbeat * 2u32.pow(write.elections.saturating_sub(1).min(8));
            doubled.min(self.timing.election)
        };
        let link = self.links.get(&candidate.node_id);
        base + 3 * sync_time + 4 * link.map(Link::round_trip).unwrap_or_default()
    }
}
