//! Starts elections. openraft's election timer is off: it knows neither that a leader crashed, nor that a
//! vote is waiting for a slow disk.
//!
//! When its [support](super::support) for the leader ends, a voter runs a pre-vote. It polls each voter until
//! a quorum would vote for it, and only then increases its term.
//!
//! **The best candidate goes first.** After a crash all survivors start at the same moment. The responses
//! show each of them how many others rank higher, by log, then priority, then id. It waits one heartbeat
//! interval for each of those. So the most up-to-date survivor campaigns alone, and wins in one round.
//!
//! **A proxy that resets all connections** makes a healthy leader look crashed to every follower. But it also
//! resets the connections between the followers, which a crash of the leader does not. So after a crash, only
//! voters whose connections stayed open count towards the quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{VoteRequest, VoteResponse};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::support::Support;
use crate::journal::event::LeaderLossReason;
use crate::raft::read_index::is_quorum;
use crate::raft::replica::{Replica, next_change};
use crate::raft::{Node, Types, Vote};

/// The first pause between two pre-vote requests to one voter, which may notice a crash a little later.
const FIRST_RETRY: Duration = Duration::from_millis(1);
/// Once a quorum has granted the pre-vote, the least time that the other voters get to respond.
const STRAGGLER_WAIT: Duration = Duration::from_millis(10);

/// The latest response of each voter; `None` if the request failed.
type Responses = BTreeMap<u64, Option<VoteResponse<Types>>>;

/// Runs until it is dropped.
pub async fn run(replica: Replica) {
    let mut links = replica.health().links_changed();
    let mut votes = replica.log().vote_writes();
    loop {
        let heartbeat = replica.timing().heartbeat;
        links.mark_unchanged();
        votes.mark_unchanged();
        let support = replica.support();
        if !support.has_ended() || !may_campaign(&replica) {
            let next_check = Instant::now() + heartbeat;
            let wake_at = if support.has_ended() {
                next_check
            } else {
                support.until.min(next_check)
            };
            tokio::select! {
                biased;
                _ = links.changed() => {}
                _ = votes.changed() => {}
                () = sleep_until(wake_at) => {}
            }
            continue;
        }
        let has_won = tokio::select! {
            biased;
            _ = votes.changed() => false,
            () = next_change(replica.raft().server_metrics()) => false,
            has_won = pre_vote(&replica) => has_won,
        };
        if has_won {
            // An error means that Raft has stopped.
            let _ = replica.raft().trigger().elect(false).await;
            let _ = timeout(heartbeat, votes.changed()).await;
        }
    }
}

/// A voter whose removal is not committed yet may have the only complete log, so it campaigns too.
fn may_campaign(replica: &Replica) -> bool {
    let me = replica.identity().member_id();
    let metrics = replica.raft().server_metrics();
    let metrics = metrics.borrow_watched();
    let memberships = [&metrics.membership_config, &metrics.committed_membership_config];
    !metrics.state.is_leader()
        && memberships
            .iter()
            .any(|stored| stored.voter_ids().any(|id| id == me))
}

/// Runs a pre-vote. Returns true when this member should campaign, and false if there is no reason to any
/// more.
async fn pre_vote(replica: &Replica) -> bool {
    match pre_vote_round(replica).await {
        None => false,
        Some(0) => true,
        Some(better) => {
            sleep(replica.timing().heartbeat * better).await;
            // The voters may have elected one of those meanwhile.
            pre_vote_round(replica).await.is_some()
        }
    }
}

/// Polls the voters until a quorum grants the pre-vote. Returns the number of better candidates, or `None` if
/// this member supports a leader again.
async fn pre_vote_round(replica: &Replica) -> Option<u32> {
    let me = replica.identity().member_id();
    let began = Instant::now();
    let stored = replica
        .raft()
        .server_metrics()
        .borrow_watched()
        .membership_config
        .clone();
    let membership = stored.membership();
    let others = membership.voter_ids().filter(|id| *id != me);
    let others: Vec<_> = others
        .filter_map(|id| Some((id, membership.get_node(&id)?)))
        .collect();
    let mut polls = stream::select_all(
        others
            .iter()
            .map(|(id, node)| Box::pin(poll_voter(replica, *id, node))),
    );

    let mut responses = Responses::new();
    let support = loop {
        let support = replica.support();
        if !support.has_ended() {
            return None;
        }
        if is_quorum(
            membership.get_joint_config(),
            &grants(replica, support, &responses),
        ) {
            break support;
        }
        let Some((voter, response)) = polls.next().await else {
            // There are no other voters, so only a change of the membership can help.
            return std::future::pending().await;
        };
        if let Some(response) = &response {
            adopt_later_vote(replica, response.vote).await;
        }
        responses.insert(voter, response);
    };

    let failed = support
        .of
        .map(|leader| leader.node_id)
        .filter(|_| support.is_elected);
    let stragglers = async {
        while others
            .iter()
            .any(|(id, _)| Some(*id) != failed && !responses.contains_key(id))
        {
            responses.extend(polls.next().await);
        }
    };
    let _ = timeout(
        began
            .elapsed()
            .clamp(STRAGGLER_WAIT, replica.timing().heartbeat.max(STRAGGLER_WAIT)),
        stragglers,
    )
    .await;
    responses.retain(|id, _| Some(*id) != failed);
    replica
        .support()
        .has_ended()
        .then(|| better_candidates(replica, &responses))
}

/// Repeats a pre-vote request to one voter, with exponential backoff.
fn poll_voter<'a>(
    replica: &'a Replica,
    voter: u64,
    node: &'a Node,
) -> impl Stream<Item = (u64, Option<VoteResponse<Types>>)> + 'a {
    stream::unfold(Duration::ZERO, move |pause| async move {
        if !pause.is_zero() {
            sleep(pause).await;
        }
        let timing = replica.timing();
        let request = async {
            let own = replica.vote_refusal()?;
            let vote = Vote::new(own.vote.leader_id.term + 1, replica.identity().member_id());
            let request = VoteRequest::new(vote, own.last_log_id);
            replica
                .peers()
                .request_vote(voter, node, &request, true, timing.election)
                .await
        };
        let response = request.await.ok();
        Some((
            (voter, response),
            (2 * pause).max(FIRST_RETRY).min(timing.heartbeat),
        ))
    })
}

/// This member, and the voters whose grant counts.
fn grants(replica: &Replica, support: Support, responses: &Responses) -> BTreeSet<u64> {
    let is_silent = replica
        .since_last_contact()
        .is_none_or(|silence| silence >= replica.timing().election);
    let is_crash = support.reason == LeaderLossReason::Crashed && !is_silent;
    let counts = |id: u64, response: &VoteResponse<Types>| {
        response.vote_granted && !(is_crash && replica.health().was_reset_since(id, support.until))
    };
    let granted = responses
        .iter()
        .filter(|(id, response)| response.as_ref().is_some_and(|it| counts(**id, it)));
    granted
        .map(|(id, _)| *id)
        .chain([replica.identity().member_id()])
        .collect()
}

/// The number of voters that responded and rank higher than this member.
fn better_candidates(replica: &Replica, responses: &Responses) -> u32 {
    let health = replica.health();
    let own_log = replica.log().last_log_id().unwrap_or_default();
    let own = (own_log, health.priority(), replica.identity().member_id());
    let responders = responses
        .iter()
        .filter_map(|(id, response)| Some((*id, response.as_ref()?)));
    let ranks = responders.map(|(id, response)| (response.last_log_id, health.priority_of(id), id));
    ranks.filter(|rank| *rank > own).count() as u32
}

/// A voter refuses pre-votes for terms that it has passed. Without adopting its term, a member with the
/// longest log and an old term could never be elected.
///
/// This saves a vote for the other candidate but grants it nothing: the response is dropped, and openraft
/// compares the logs before the votes if that candidate's own request arrives.
async fn adopt_later_vote(replica: &Replica, theirs: Vote) {
    let Ok(own) = replica.vote_refusal() else { return };
    let candidate = theirs.leader_id;
    if candidate > own.vote.leader_id && candidate.node_id != replica.identity().member_id() {
        let request = VoteRequest::new(Vote::new(candidate.term, candidate.node_id), own.last_log_id);
        // If it fails, the next response brings the vote again.
        let _ = replica.vote_despite_lease(request).await;
    }
}
