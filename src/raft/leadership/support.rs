//! For how long this member supports its leader, or the candidate that it voted for.
//!
//! While it does, it starts no election and refuses pre-votes, so a member that merely lost its own
//! connection cannot depose a healthy leader (Raft thesis §9.6). Support for a leader ends at the first of
//! these:
//!
//! * the leader is silent for an election timeout, which is usually [adaptive](super::timeout);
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

/// The progress of a leadership transfer, which determines how long its target is supported.
#[derive(Debug, Clone, Copy)]
pub enum TransferStage {
    /// This member has started the transfer, and expects the target's vote request by this time.
    Started(Instant),
    /// The target has requested a vote.
    VoteRequested,
    /// The target has requested a vote, but its log is shorter than this member's.
    Outdated,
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
            (Some((at, took)), None) => until_silent(self.candidate_deadline(&write, at, took), None),
        }
    }

    /// Whether this member refuses a vote in `term` because it supports its leader.
    ///
    /// Support can return between a pre-vote and the vote, while the candidate saves its new term. But that
    /// term deposes the leader in any case. A refusal would only waste the election, and an unhealthy leader
    /// could win the next one with its longer log. So a granted pre-vote is binding.
    pub fn refuses_vote(&self, now: Instant, term: u64) -> bool {
        let support = self.support(now);
        support.leader.is_some() && support.until > now && self.pre_voted_term != Some(term)
    }

    /// The support for `leader`. The fixed election timeout does not end it before `at_least`.
    pub(super) fn support_for(&self, now: Instant, leader: LeaderId, at_least: Instant) -> Support {
        let timing = self.timing;
        let link = self.links.get(&leader.node_id);
        let contact = self.contact.filter(|(from, _)| *from == leader).map(|(_, at)| at);
        let fixed = contact.map_or(at_least, |at| at_least.max(at + timing.election));
        let silent_at = self.silent_at(now, link, fixed);

        // A report may be a little older than a heartbeat that arrived before it.
        let is_later = |at| contact.is_some_and(|contact| at > contact + 2 * timing.heartbeat);
        let denial = link.and_then(|link| link.peer_report(now));
        let denial = denial.filter(|(at, report)| !report.is_leader && is_later(*at));
        let early_ends = [
            link.and_then(Link::crashed_at)
                .map(|at| (at, LeaderLossReason::Crashed)),
            // A leader has no link to itself, so only its followers depose it.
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

    /// When the leader at the end of `link` counts as silent. The fixed timeout ends at `fixed`.
    fn silent_at(&self, now: Instant, link: Option<&Link>, fixed: Instant) -> Instant {
        let early = link.and_then(|link| self.silent_early_at(now, link));
        let due = early.map_or(fixed, |early| early.min(fixed));
        // After a pause of this process, the leader's messages may be waiting in a socket.
        let resumed_at = self.is_resuming(now).then_some(now).or(self.resumed_at);
        resumed_at.map_or(due, |at| due.max(at + 2 * self.timing.heartbeat))
    }

    /// By when a candidate must win, once the vote for it is on disk. It needs further syncs, which probably
    /// take as long as this one did, and some round trips. The time doubles with each failed election.
    fn candidate_deadline(&self, write: &VoteWrite, synced_at: Instant, sync_time: Duration) -> Instant {
        let candidate = write.vote.leader_id;
        let round_trip = self
            .link(candidate.node_id)
            .map(Link::round_trip)
            .unwrap_or_default();
        let earliest = synced_at + 3 * sync_time + 4 * round_trip;
        let doubled = self.timing.heartbeat * 2u32.pow(write.elections.saturating_sub(1).min(8));
        let usual = earliest + doubled.min(self.timing.election);
        match self.successor.filter(|(target, _)| *target == candidate) {
            None => usual,
            Some((_, TransferStage::Started(deadline))) => usual.max(deadline),
            // The leader has chosen it, even if the others would be quicker.
            Some((_, TransferStage::VoteRequested)) => earliest + self.timing.election,
            Some((_, TransferStage::Outdated)) => synced_at,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Vote;
    use crate::raft::leadership::Event;
    use crate::raft::tests::TIMING;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn support_for_the_target_of_a_transfer_depends_on_its_stage() {
        let now = Instant::now();
        let mut machine = Machine::new(1, TIMING, now);
        let vote = Vote::new(5, 2);
        machine.local.vote_write = Some(VoteWrite {
            vote,
            synced: Some((now, 10 * MS)),
            elections: 1,
        });
        let other = Vote::new(4, 2).leader_id;
        for (candidate, stage, millis) in [
            (other, TransferStage::Outdated, 130),
            (vote.leader_id, TransferStage::Started(now), 130),
            (vote.leader_id, TransferStage::Started(now + 800 * MS), 800),
            (vote.leader_id, TransferStage::VoteRequested, 1030),
            (vote.leader_id, TransferStage::Outdated, 0),
        ] {
            machine.handle(now, Event::Transfer(candidate, stage));
            assert_eq!(machine.support(now).until - now, millis * MS, "{stage:?}");
        }
    }
}
