//! Starts elections. openraft's election timer is off: it detects neither that a leader crashed, nor that a
//! vote is waiting for a slow disk.
//!
//! When its [support](super::support) for the leader ends, a voter runs a pre-vote. It polls each voter until
//! a quorum would vote for it, and only then increases its term.
//!
//! **The best candidate goes first.** After a crash all survivors start at the same moment. The responses
//! show each of them how many others rank higher, by log, then priority, then id. It waits one heartbeat
//! interval for each of those. So the most up-to-date survivor campaigns alone, and wins in one round.
//!
//! After a restart, connections open one by one, so a voter may reach a candidate that cannot reach it yet.
//! Its own pre-vote request then shows its rank. The failed leader is ranked too, once it is a candidate.
//!
//! **A proxy that resets all connections** makes a healthy leader look crashed to every follower. But it also
//! resets the connections between the followers, which a crash of the leader does not. So after a crash, only
//! voters whose connections stayed open count towards the quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::raft::VoteResponse;
use tokio::time::Instant;

use super::support::Support;
use super::{Action, Machine};
use crate::journal::event::LeaderLossReason;
use crate::raft::entry::LeaderId;
use crate::raft::quorum::is_quorum;
use crate::raft::{LogId, Timing, Types};

/// The first pause between two pre-vote requests to one voter, which may notice a crash a little later.
const FIRST_RETRY: Duration = Duration::from_millis(1);
/// Once a quorum has granted the pre-vote, the least time that the other voters get to respond.
const STRAGGLER_WAIT: Duration = Duration::from_millis(10);

/// One round of the pre-vote.
pub struct PreVote {
    /// The round ends when this member's vote changes.
    voted_for: Option<LeaderId>,
    begins_at: Instant,
    /// Whether better candidates have had their turn.
    has_waited: bool,
    /// The latest response of each voter; `None` if the request failed.
    responses: BTreeMap<u64, Option<VoteResponse<Types>>>,
    /// When the next request to each voter is due, or `None` while one is in flight, and the last pause.
    retries: BTreeMap<u64, (Option<Instant>, Duration)>,
    /// Set once a quorum has granted the pre-vote.
    ends_at: Option<Instant>,
}

impl PreVote {
    fn new(voted_for: Option<LeaderId>, begins_at: Instant, has_waited: bool) -> PreVote {
        PreVote {
            voted_for,
            begins_at,
            has_waited,
            responses: BTreeMap::new(),
            retries: BTreeMap::new(),
            ends_at: None,
        }
    }

    /// Records a response, and schedules the next request with exponential backoff.
    pub fn record(
        &mut self,
        now: Instant,
        timing: Timing,
        voter: u64,
        response: Option<VoteResponse<Types>>,
    ) {
        if let Some((due, pause)) = self.retries.get_mut(&voter) {
            *pause = (2 * *pause).max(FIRST_RETRY).min(timing.heartbeat);
            *due = Some(now + *pause);
            self.responses.insert(voter, response);
        }
    }

    pub fn deadlines(&self) -> impl Iterator<Item = Instant> {
        let retries = self.retries.values().filter_map(|(due, _)| *due);
        retries.chain([self.begins_at]).chain(self.ends_at)
    }

    fn responders(&self) -> impl Iterator<Item = (u64, &VoteResponse<Types>)> {
        let responses = self.responses.iter();
        responses.filter_map(|(id, response)| Some((*id, response.as_ref()?)))
    }
}

impl Machine {
    pub(super) fn elect(&mut self, now: Instant, actions: &mut Vec<Action>) {
        let (support, voted_for) = (self.support(now), self.local.voted_for);
        let is_needed = support.until <= now && self.local.may_campaign;
        let is_over = |round: &mut PreVote| !is_needed || round.voted_for != voted_for;
        if self.pre_vote.take_if(is_over).is_some() {
            actions.push(Action::CancelPreVotes);
        }
        if !is_needed {
            return;
        }
        let round = self.pre_vote.take();
        let mut round = round.unwrap_or_else(|| PreVote::new(voted_for, now, false));
        if now >= round.begins_at
            && let Some(next) = self.advance(now, support, &mut round, actions)
        {
            actions.push(Action::CancelPreVotes);
            round = next;
        }
        self.pre_vote = Some(round);
    }

    /// Advances a round that has begun. If it ends, returns the round that follows unless the vote changes.
    fn advance(
        &self,
        now: Instant,
        support: Support,
        round: &mut PreVote,
        actions: &mut Vec<Action>,
    ) -> Option<PreVote> {
        let (heartbeat, voted_for) = (self.timing.heartbeat, self.local.voted_for);
        // A voter refuses pre-votes for terms that it has passed. Without adopting its term, a member with
        // the longest log and an old term could never be elected.
        if let Some(later) = self.later_vote(round) {
            actions.push(Action::AdoptVote(later));
            return Some(PreVote::new(voted_for, now + heartbeat, false));
        }

        // A quorum suffices to campaign (Raft dissertation, section 9.6). But the ranking needs the logs of
        // the other voters too, so they get about as long again to respond.
        if round.ends_at.is_none() && is_quorum(&self.local.voters, &self.grants(now, support, round)) {
            let wait = (now - round.begins_at).min(heartbeat).max(STRAGGLER_WAIT);
            round.ends_at = Some(now + wait);
        }
        let failed = support.leader.map(|leader| leader.node_id);
        let voters = self.local.voters.iter().flatten().copied();
        let voters: BTreeSet<u64> = voters.filter(|id| *id != self.me).collect();
        let has_all = (voters.iter()).all(|id| Some(*id) == failed || round.responses.contains_key(id));
        if round.ends_at.is_some_and(|at| has_all || now >= at) {
            // Better candidates get only one turn, because they may be unable to win.
            let better = self.better_candidates(now, round, support);
            if better > 0 && !round.has_waited {
                return Some(PreVote::new(voted_for, now + heartbeat * better, true));
            }
            actions.push(Action::Campaign);
            return Some(PreVote::new(voted_for, now + heartbeat, false));
        }

        // A voter that has refused may still support its leader, so the requests are repeated.
        for voter in voters {
            let (due, _) = round.retries.entry(voter).or_insert((Some(now), Duration::ZERO));
            if due.take_if(|due| *due <= now).is_some() {
                actions.push(Action::RequestPreVote(voter));
            }
        }
        None
    }

    /// The latest vote for another member among the responses, if it is later than this member's vote.
    fn later_vote(&self, round: &PreVote) -> Option<LeaderId> {
        let votes = round.responders().map(|(_, response)| response.vote.leader_id);
        let latest = votes.filter(|vote| vote.node_id != self.me).max();
        latest.filter(|latest| Some(*latest) > self.local.voted_for)
    }

    /// This member, and the voters whose grant counts.
    fn grants(&self, now: Instant, support: Support, round: &PreVote) -> BTreeSet<u64> {
        let is_recent = |(_, at)| now < at + self.timing.election;
        let is_crash = support.reason == LeaderLossReason::Crashed && self.contact.is_some_and(is_recent);
        // If the connection to a voter was reset too, the cause may be a proxy instead of a crash.
        let was_reset = |id| self.link(id).is_some_and(|it| it.was_reset_since(support.until));
        let granted = round.responders();
        let granted = granted.filter(|(id, it)| it.vote_granted && !(is_crash && was_reset(*id)));
        granted.map(|(id, _)| id).chain([self.me]).collect()
    }

    /// The number of other candidates that rank higher than this member.
    fn better_candidates(&self, now: Instant, round: &PreVote, support: Support) -> u32 {
        let is_failed_leader = |id| {
            support.leader.is_some_and(|leader| leader.node_id == id)
                && self.peer_report(now, id).is_none_or(|report| report.is_leader)
        };
        let responders = round.responders().filter(|(id, _)| !is_failed_leader(*id));
        let responders = responders.map(|(id, response)| (id, response.last_log_id));
        // A candidate repeats its requests at least once per heartbeat interval.
        let rivals = (self.rivals.iter()).filter(|(_, (at, _))| now < *at + 2 * self.timing.heartbeat);
        let rivals = rivals.map(|(id, (_, last_log_id))| (*id, *last_log_id));
        let candidates: BTreeMap<u64, Option<LogId>> = rivals.chain(responders).collect();

        // A candidate with the entries that reach no quorum would be stuck with them too.
        let prefers_shorter_log = support.reason == LeaderLossReason::CannotCommit;
        let own = (self.local.priority, self.me);
        let is_better = |(id, last_log_id): &(u64, Option<LogId>)| {
            let log = last_log_id.cmp(&self.local.last_log_id);
            let priority = self.peer_report(now, *id).map_or(0, |report| report.priority);
            let log = if prefers_shorter_log { log.reverse() } else { log };
            log.then((priority, *id).cmp(&own)).is_gt()
        };
        candidates.into_iter().filter(is_better).count() as u32
    }
}
