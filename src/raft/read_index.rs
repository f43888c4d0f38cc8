//! The read index: the entry that must be applied before a linearizable read. It is confirmed without disk
//! I/O.
//!
//! A leader may serve a read at its commit index if no newer leader can have been elected before the read
//! began (Raft thesis §6.4). Standard Raft confirms this with a round of heartbeats, but a follower responds
//! to heartbeats in order with appends, after its fsync, so reads would queue behind writes. Instead, the
//! leader requests only *the vote that each voter holds in memory*.
//!
//! **Safety argument.** Let the leader hold the committed vote V. A round (1) takes the commit index, which
//! counts only if an entry of the leader's own term is committed; (2) requests every voter's vote; (3)
//! succeeds when a quorum holds V, of each voter set while membership is joint. Votes increase monotonically.
//! A leader with V' > V needs a quorum that held at least V' before it was elected. That quorum shares a
//! voter with ours, and that voter returned V after the round began. So no newer leader had been elected when
//! the round began, every write acknowledged before it was committed under V or earlier, and our read index
//! covers it. The argument does not depend on clocks. Restarts are safe: a vote is on disk before it is
//! granted, so a restarted voter holds no older one. For the same reason a voter responds from the log's copy
//! of its vote, without calling openraft ([`LogStore::vote`](super::log::log_store::LogStore)).
//!
//! **A follower's request carries its own vote**, taken after its reads began. With three voters, that and
//! the leader's own vote are a quorum, so the read index costs one round trip between the two.
//!
//! A newer leader under a membership that is not known locally yet must have been elected by a quorum of a
//! known membership, because joint consensus changes one step at a time. The argument applies to that first
//! leader.
//!
//! **There is no fallback.** If no quorum responds, the reader retries. openraft's heartbeats are not a
//! substitute: openraft matches an old response to any later append that ends with the same entry, so it
//! could confirm a deposed leader whose connection has just recovered.
//!
//! **Rounds overlap** ([`rounds`]). Each takes its own commit index, sends its own requests, and serves only
//! the reads that were queued before it began. So the argument holds for each round alone, in whatever order
//! they end. A read must not take the result of an earlier round, even one that ends after the read arrived:
//! that round's commit index may lack a write that was acknowledged in between.
//!
//! **Hedging.** A round first queries just enough voters for a quorum, preferring those that responded in the
//! previous round. It queries the others if one of them disagrees or is late.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use pontoon_proto::pb::pontoon::peer::ConfirmVoteRequest;
use pontoon_store::injected_bugs::{InjectedBug, is_injected};
use tokio::sync::{mpsc, oneshot};

use super::entry::from_wire_vote;
use super::network::{ChannelKind, Peers, with_timeout};
use super::quorum::is_quorum;
use super::{LogId, Node, Raft, Vote};
use crate::tasks::rounds;

/// Why this member cannot provide a read index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReadIndexError {
    /// It is not the leader.
    #[error("this member is not the leader")]
    NotLeader,
    /// It is in the leader state, but no quorum has confirmed it, or no entry of its own term is committed
    /// yet.
    #[error("no quorum confirmed the leader")]
    NoQuorum,
    /// It is shutting down.
    #[error("this member is stopping")]
    Stopped,
}

type Waiter = oneshot::Sender<Result<LogId, ReadIndexError>>;

/// How much longer than a round trip a round waits for the first voters before it queries the others. A
/// request whose response is not awaited is cancelled, and a voter closes the connection if most requests are
/// cancelled, so no voter is queried unnecessarily.
const HEDGE_DELAY: Duration = Duration::from_millis(10);

/// Requests the vote that a voter holds in memory.
pub trait VoteClient: Send + Sync + 'static {
    /// Returns the voter's vote, or `None` if it does not respond within `limit`.
    fn vote_of(&self, id: u64, node: &Node, limit: Duration) -> impl Future<Output = Option<Vote>> + Send;

    /// The round-trip time to the nearest quorum.
    fn round_trip(&self) -> Duration;
}

impl VoteClient for Peers {
    async fn vote_of(&self, id: u64, node: &Node, limit: Duration) -> Option<Vote> {
        let request = ConfirmVoteRequest {
            target: Some(self.target(id)),
            ..Default::default()
        };
        let mut client = self.client(id, node, ChannelKind::Control).ok()?;
        let reply = with_timeout(limit, client.confirm_vote(request)).await.ok()?;
        reply.vote.map(from_wire_vote)
    }

    fn round_trip(&self) -> Duration {
        self.health().round_trip()
    }
}

/// Serves read indexes, one round of requests for many reads. Cheap to clone.
#[derive(Clone)]
pub struct ReadIndexBatcher {
    raft: Raft,
    waiters: mpsc::Sender<Waiter>,
}

impl ReadIndexBatcher {
    /// Starts the task that runs the rounds. It exits when the last clone is dropped.
    pub fn start(raft: Raft, voters: Arc<impl VoteClient>, limit: Duration) -> Self {
        let confirmer = Arc::new(Confirmer {
            raft: raft.clone(),
            voters: voters.clone(),
            limit,
            recent: Mutex::default(),
        });
        let waiters = rounds::start(
            move || voters.round_trip(),
            move |waiters| confirmer.clone().serve(waiters),
        );
        ReadIndexBatcher { raft, waiters }
    }

    /// The log id that must be applied before a read that begins now.
    pub async fn read_index(&self) -> Result<LogId, ReadIndexError> {
        let (tx, rx) = oneshot::channel();
        self.waiters.send(tx).await.map_err(|_| ReadIndexError::Stopped)?;
        rx.await.map_err(|_| ReadIndexError::Stopped)?
    }

    /// Returns the read index for a follower, which sends the vote that it held after its reads began. With
    /// three voters that completes a quorum, so no other voter is queried.
    pub async fn read_index_for(&self, follower: u64, vote: Option<Vote>) -> Result<LogId, ReadIndexError> {
        let leader = leader_state(&self.raft).await?;
        let both = BTreeSet::from([*self.raft.node_id(), follower]);
        match leader.committed {
            Some(committed) if is_vote_for(vote, leader.vote) && is_quorum(&leader.voters, &both) => {
                Ok(committed)
            }
            _ => self.read_index().await,
        }
    }
}

/// The state that all rounds share.
struct Confirmer<V> {
    raft: Raft,
    voters: Arc<V>,
    limit: Duration,
    /// The quorum of the last successful round.
    recent: Mutex<BTreeSet<u64>>,
}

impl<V: VoteClient> Confirmer<V> {
    async fn serve(self: Arc<Self>, waiters: Vec<Waiter>) {
        let result = self.confirm().await;
        for waiter in waiters {
            // The request may have been cancelled.
            let _ = waiter.send(result);
        }
    }

    async fn confirm(&self) -> Result<LogId, ReadIndexError> {
        let leader = leader_state(&self.raft).await?;
        // The commit index is taken before any voter is queried. The safety argument depends on that order.
        let committed = leader.committed.ok_or(ReadIndexError::NoQuorum)?;
        if is_injected(InjectedBug::ReadWithoutQuorum) {
            return Ok(committed);
        }
        let recent = self.recent.lock().clone();
        let quorum =
            confirming_quorum(*self.raft.node_id(), &*self.voters, &leader, self.limit, &recent).await;
        *self.recent.lock() = quorum.ok_or(ReadIndexError::NoQuorum)?;
        Ok(committed)
    }
}

/// The leader's Raft state when a round begins.
struct LeaderState {
    vote: Vote,
    /// The commit index. `None` until an entry of this leader's own term is committed: earlier leaders'
    /// entries may be missing from it.
    committed: Option<LogId>,
    voters: Vec<BTreeSet<u64>>,
    nodes: Vec<(u64, Node)>,
}

async fn leader_state(raft: &Raft) -> Result<LeaderState, ReadIndexError> {
    let me = *raft.node_id();
    let (vote, committed, membership) = raft
        .with_raft_state(|state| {
            (
                *state.vote_ref(),
                state.cluster_committed().max(state.local_committed()).copied(),
                state.membership_state.effective().membership().clone(),
            )
        })
        .await
        .map_err(|_| ReadIndexError::Stopped)?;
    if !vote.committed || vote.leader_id.node_id != me {
        return Err(ReadIndexError::NotLeader);
    }
    let voters = membership.get_joint_config().clone();
    let is_voter = |id: &u64| voters.iter().any(|set| set.contains(id));
    let nodes = membership
        .nodes()
        .filter(|(id, _)| is_voter(id))
        .map(|(id, node)| (*id, node.clone()))
        .collect();
    Ok(LeaderState {
        committed: committed.filter(|committed| committed.leader_id == vote.leader_id),
        vote,
        voters,
        nodes,
    })
}

/// Queries voters until a quorum holds the leader's vote, and returns that quorum.
async fn confirming_quorum(
    me: u64,
    voters: &impl VoteClient,
    leader: &LeaderState,
    limit: Duration,
    recent: &BTreeSet<u64>,
) -> Option<BTreeSet<u64>> {
    let mut quorum = BTreeSet::from([me]);
    let (first, mut rest) = split_first_quorum(me, leader, recent);
    let request_vote = |(id, node)| async move { (id, voters.vote_of(id, node, limit).await) };
    let mut responses: FuturesUnordered<_> = first.into_iter().map(request_vote).collect();
    let mut hedge_delay = pin!(tokio::time::sleep(voters.round_trip() + HEDGE_DELAY));
    while !is_quorum(&leader.voters, &quorum) {
        // If all responses have arrived without a quorum, the round fails.
        let response = tokio::select! {
            response = responses.next() => Some(response?),
            () = &mut hedge_delay, if !rest.is_empty() => None,
        };
        match response {
            Some((id, vote)) if is_vote_for(vote, leader.vote) => {
                quorum.insert(id);
            }
            // A voter disagrees, has failed or is late, so the first voters may not form a quorum.
            _ => responses.extend(rest.drain(..).map(request_vote)),
        }
    }
    Some(quorum)
}

type Voters<'a> = Vec<(u64, &'a Node)>;

/// Splits the other voters into those queried first (just enough for a quorum, preferring recent responders)
/// and the rest.
fn split_first_quorum<'a>(
    me: u64,
    leader: &'a LeaderState,
    recent: &BTreeSet<u64>,
) -> (Voters<'a>, Voters<'a>) {
    let others = leader.nodes.iter().filter(|(id, _)| *id != me);
    let mut first: Voters<'a> = others.map(|(id, node)| (*id, node)).collect();
    first.sort_by_key(|(id, _)| !recent.contains(id));
    let mut queried = BTreeSet::from([me]);
    let mut needed = 0;
    while needed < first.len() && !is_quorum(&leader.voters, &queried) {
        queried.insert(first[needed].0);
        needed += 1;
    }
    let rest = first.split_off(needed);
    (first, rest)
}

/// Whether a voter's vote is for this leader. The voter may not know yet that the election was won, so only
/// the leader id is compared.
fn is_vote_for(vote: Option<Vote>, leaders: Vote) -> bool {
    vote.is_some_and(|vote| vote.leader_id == leaders.leader_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leader_state(voters: Vec<BTreeSet<u64>>) -> LeaderState {
        let all: BTreeSet<u64> = voters.iter().flatten().copied().collect();
        LeaderState {
            vote: Vote::new_committed(1, 1),
            committed: None,
            voters,
            nodes: all.into_iter().map(|id| (id, Node::default())).collect(),
        }
    }

    #[test]
    fn first_quorum_prefers_recent_responders() {
        let ids = |voters: Voters<'_>| voters.into_iter().map(|(id, _)| id).collect::<Vec<_>>();
        let split = |voters: &[&[u64]], recent: &[u64]| {
            let voters = voters.iter().map(|set| set.iter().copied().collect());
            let leader = leader_state(voters.collect());
            let (first, rest) = split_first_quorum(1, &leader, &recent.iter().copied().collect());
            (ids(first), ids(rest))
        };
        assert_eq!(split(&[&[1]], &[]), (vec![], vec![]));
        assert_eq!(split(&[&[1, 2]], &[]), (vec![2], vec![]));
        assert_eq!(split(&[&[1, 2, 3]], &[]), (vec![2], vec![3]));
        assert_eq!(split(&[&[1, 2, 3]], &[1, 3]), (vec![3], vec![2]));
        assert_eq!(split(&[&[1, 2, 3, 4, 5]], &[1, 4]), (vec![4, 2], vec![3, 5]));
        assert_eq!(split(&[&[1, 2, 3], &[1, 4, 5]], &[]), (vec![2, 3, 4], vec![5]));
        // A leader that is being removed.
        assert_eq!(split(&[&[2, 3, 4]], &[3, 4]), (vec![3, 4], vec![2]));
    }

    #[test]
    fn joint_membership_needs_a_quorum_of_both_voter_sets() {
        let both = [BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5])];
        assert!(!is_quorum(&both, &BTreeSet::from([1, 2, 3])));
        assert!(!is_quorum(&both, &BTreeSet::from([3, 4])));
        assert!(is_quorum(&both, &BTreeSet::from([2, 3, 4])));
        assert!(!is_quorum(&both[..1], &BTreeSet::from([1])));
        assert!(is_quorum(&both[..1], &BTreeSet::from([1, 3])));
    }
}
