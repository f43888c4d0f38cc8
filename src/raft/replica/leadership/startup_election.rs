//! Elects a first leader quickly when a whole cluster starts.
//!
//! By its timer alone, a member that starts would wait half an election timeout for a leader before it
//! campaigns. So meanwhile it polls the other members. If a majority is up and none of them knows a leader,
//! it campaigns at once:
//!
//! ```text
//! m1  ···starts····|poll|poll·············|poll| pause  campaigns ─► leads
//! m2  ···starts··········|poll|poll|   pause        votes
//! m3  ···starts··················                   (not up yet)
//! ```
//!
//! **It disturbs no running cluster.** A member that knows a leader says so, and does not count. And
//! the campaign begins with a pre-vote, which voters refuse while they hear from a leader (Raft thesis §9.6).
//!
//! **Members often start together,** and simultaneous candidates split the votes. So each one pauses before
//! it campaigns, for a random part of the heartbeat interval, which is about one message delay in the slowest
//! networks. Who has voted meanwhile gives that candidate time to win.
//!
//! **Two may campaign all the same,** and the later one's vote deposes the winner. The winner has appended an entry by
//! then, so that the other one can't win. So a leader stays ready to campaign again until all voters follow it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{sleep, timeout};

use crate::pb::pontoon::peer::ConfirmVoteRequest;
use crate::raft::network::{ChannelKind, with_timeout};
use crate::raft::read_index::is_quorum;
use crate::raft::replica::Replica;
use crate::raft::{Node, Vote};

/// Between two polls of the other members.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs until the election is settled, or until openraft's timer takes over.
pub async fn run(replica: Replica) {
    let _ = timeout(replica.timing().election, campaign_if_leaderless(&replica)).await;
}

async fn campaign_if_leaderless(replica: &Replica) {
    let heartbeat = replica.timing().heartbeat;
    let mut last_vote = current_vote(replica);
    while !is_settled(replica) {
        if !is_leaderless_follower(replica) || !is_leaderless(replica).await {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        sleep(heartbeat.mul_f64(rand::random())).await;
        let vote = current_vote(replica);
        if vote == last_vote && is_leaderless_follower(replica) {
            tracing::debug!("a majority is up and knows no leader: campaigning");
            // An error means that Raft has stopped.
            let _ = replica.raft().trigger().elect(true).await;
        }
        last_vote = vote;
        sleep(heartbeat).await;
    }
}

/// Includes a vote that is still on its way to the disk.
fn current_vote(replica: &Replica) -> Option<Vote> {
    replica.vote().ok().flatten()
}

/// Whether this member follows a leader, or leads and all voters have taken its entries.
fn is_settled(replica: &Replica) -> bool {
    match replica.leader_id() {
        None => false,
        Some(leader) if leader.node_id != replica.identity().member_id() => replica.knows_leader(),
        Some(_) => {
            let status = replica.membership_status();
            status.voters.iter().all(|id| status.matched.contains_key(id))
        }
    }
}

/// Whether this member knows no leader and is not campaigning already.
fn is_leaderless_follower(replica: &Replica) -> bool {
    let state = replica.raft().server_metrics().borrow_watched().state;
    state == ServerState::Follower && !replica.knows_leader()
}

/// Whether a majority of each voter set is up, including this member, and none of them knows a leader.
async fn is_leaderless(replica: &Replica) -> bool {
    let me = replica.identity().member_id();
    let metrics = replica.raft().server_metrics().borrow_watched().clone();
    let membership = metrics.membership_config.membership();
    let voters: Vec<BTreeSet<u64>> = membership.get_joint_config().to_vec();
    let is_voter = |id: &u64| voters.iter().any(|set| set.contains(id));
    if !is_voter(&me) {
        return false;
    }
    let others = membership.nodes().filter(|(id, _)| **id != me && is_voter(id));
    let requests = others.map(|(id, node)| async { (*id, knows_leader(replica, *id, node).await) });
    let mut requests: FuturesUnordered<_> = requests.collect();
    let mut up = BTreeSet::from([me]);
    while !is_quorum(&voters, &up) {
        match requests.next().await {
            Some((id, Some(false))) => drop(up.insert(id)),
            Some((_, Some(true) | None)) => {}
            None => return false,
        }
    }
    true
}

/// Whether another member knows a leader. None: it does not respond.
async fn knows_leader(replica: &Replica, id: u64, node: &Node) -> Option<bool> {
    let peers = replica.peers();
    let request = ConfirmVoteRequest {
        target: Some(peers.target(id)),
    };
    let mut client = peers.client(id, node, ChannelKind::Control).ok()?;
    let reply = with_timeout(replica.timing().heartbeat, client.confirm_vote(request))
        .await
        .ok()?;
    Some(reply.knows_leader)
}
