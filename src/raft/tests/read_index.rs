//! The guarantee of [`crate::raft::read_index`]: a deposed leader never confirms a read index older than what
//! its successor has acknowledged.

use std::time::Duration;

use openraft::ReadPolicy;
use openraft::raft::TransferLeaderRequest;

use super::cluster::{Cluster, until};
use crate::raft::read_index::ReadIndexError;
use crate::raft::{LogId, Vote};

const ELECTION: Duration = Duration::from_millis(500);

/// Member 1 is elected by member 2 and acknowledges a write. Member 0 does not notice.
async fn replace_0_by_1(cluster: &Cluster) -> LogId {
    for other in [1, 2] {
        cluster.network.link(0, other, false);
    }
    cluster.elect(1).await;
    let new = cluster.must_put(1, "new").await;
    assert!(cluster.is_leader(0), "member 0 has not detected the new leader");
    new
}

fn assert_not_older(result: Result<LogId, ReadIndexError>, acknowledged: &LogId) {
    if let Ok(at) = result {
        assert!(
            at.index >= acknowledged.index,
            "read at {at}, but {acknowledged} was acknowledged"
        );
    }
}

#[test(multi_thread)]
async fn leader_is_confirmed_while_all_disks_stall() {
    let (cluster, _) = Cluster::warm(ELECTION).await;
    let acknowledged = cluster.must_put(0, "acknowledged").await;
    for member in &cluster.members {
        member.disk.stall(true);
    }
    let read = cluster.members[0].read_indexes.read_index().await;
    assert!(read.is_ok_and(|at| at.index >= acknowledged.index));
    for member in &cluster.members {
        member.disk.stall(false);
    }
}

#[test(multi_thread)]
async fn partitioned_and_replaced_leader_is_not_confirmed() {
    let (cluster, _) = Cluster::warm(ELECTION).await;
    let new = replace_0_by_1(&cluster).await;
    assert!(cluster.members[0].read_indexes.read_index().await.is_err());
    // Now vote requests pass, but nothing else.
    cluster.network.let_vote_requests_pass(true);
    assert_eq!(
        cluster.members[0].read_indexes.read_index().await,
        Err(ReadIndexError::NoQuorum),
        "the other members have voted for another leader"
    );
    let read = cluster.members[1].read_indexes.read_index().await;
    assert!(
        read.is_ok_and(|at| at.index >= new.index),
        "the new leader is confirmed"
    );
}

/// Either follower may be unreachable. After the first round, only the responsive one is queried.
#[test(multi_thread)]
async fn leader_is_confirmed_by_any_majority() {
    for away in [1, 2] {
        let (cluster, _) = Cluster::warm(4 * ELECTION).await;
        cluster.network.link(0, away, false);
        let batcher = &cluster.members[0].read_indexes;
        assert!(batcher.read_index().await.is_ok());
        let before = *cluster.network.vote_requests.borrow();
        for _ in 0..20 {
            assert!(batcher.read_index().await.is_ok());
        }
        let requests = *cluster.network.vote_requests.borrow() - before;
        assert!(
            requests < 40,
            "both followers were queried in each round: {requests} requests"
        );
    }
}

/// A follower's request carries its vote. With the leader's own vote that is a majority of three.
#[test(multi_thread)]
async fn follower_request_confirms_the_leader() {
    let (cluster, _) = Cluster::warm(ELECTION).await;
    let acknowledged = cluster.must_put(0, "acknowledged").await;
    // No other member could respond.
    cluster.network.hold_vote_responses(true);
    let index = read_index_for(&cluster, 0, 1).await;
    assert!(index.is_ok_and(|at| at.index >= acknowledged.index));
    assert_eq!(*cluster.network.vote_requests.borrow(), 0);
    // The vote of a non-member does not count.
    cluster.network.hold_vote_responses(false);
    let vote = saved_vote(&cluster, 1);
    let index = cluster.members[0].read_indexes.read_index_for(7, vote).await;
    assert!(index.is_ok_and(|at| at.index >= acknowledged.index));
    assert!(*cluster.network.vote_requests.borrow() > 0);
}

#[test(multi_thread)]
async fn follower_with_a_later_vote_does_not_confirm_the_former_leader() {
    let (cluster, _) = Cluster::warm(ELECTION).await;
    let new = replace_0_by_1(&cluster).await;
    for other in [1, 2] {
        let index = read_index_for(&cluster, 0, other).await;
        assert!(index.is_err());
    }
    let index = read_index_for(&cluster, 1, 2).await;
    assert!(index.is_ok_and(|at| at.index >= new.index));
}

async fn read_index_for(cluster: &Cluster, leader: usize, follower: u64) -> Result<LogId, ReadIndexError> {
    let batcher = &cluster.members[leader].read_indexes;
    batcher
        .read_index_for(follower, saved_vote(cluster, follower))
        .await
}

/// A member's vote, as its request would carry it.
fn saved_vote(cluster: &Cluster, id: u64) -> Option<Vote> {
    cluster.members[id as usize].log.vote().unwrap()
}

/// The leader is replaced after it has read its state and before the responses arrive.
#[test(multi_thread)]
async fn leader_replaced_during_its_round_is_not_confirmed() {
    let (cluster, _) = Cluster::warm(ELECTION).await;
    cluster.network.hold_vote_responses(true);
    let batcher = cluster.members[0].read_indexes.clone();
    let round = tokio::spawn(async move { batcher.read_index().await });
    until("the round to begin", || {
        *cluster.network.vote_requests.borrow() == 2
    })
    .await;
    let new = replace_0_by_1(&cluster).await;
    // A read that begins after that write must not share the round.
    let batcher = cluster.members[0].read_indexes.clone();
    let late = tokio::spawn(async move { batcher.read_index().await });
    cluster.network.let_vote_requests_pass(true);
    cluster.network.hold_vote_responses(false);
    assert_not_older(round.await.unwrap(), &new);
    assert_not_older(late.await.unwrap(), &new);
}

#[test(multi_thread)]
async fn overlapping_round_takes_its_own_commit_index() {
    let (cluster, _) = Cluster::warm(4 * ELECTION).await;
    cluster.network.hold_vote_responses(true);
    let mut reads = Vec::new();
    for round in 1..=3 {
        let acknowledged = cluster.must_put(0, "key").await;
        let batcher = cluster.members[0].read_indexes.clone();
        reads.push((
            acknowledged,
            tokio::spawn(async move { batcher.read_index().await }),
        ));
        until("the round to begin", || {
            *cluster.network.vote_requests.borrow() == 2 * round
        })
        .await;
    }
    cluster.network.hold_vote_responses(false);
    for (acknowledged, read) in reads {
        assert_eq!(read.await.unwrap(), Ok(acknowledged));
    }
}

/// The target of a transfer is elected while the old leader still trusts its lease. A lease read would be
/// stale, but a read index is refused.
#[test(multi_thread)]
async fn leader_lease_does_not_confirm_reads_after_a_transfer() {
    for attempt in 0..10 {
        let (cluster, _) = Cluster::warm(16 * ELECTION).await;
        cluster.network.link(0, 2, false);
        cluster.network.link(0, 1, false);
        let request = TransferLeaderRequest::new(saved_vote(&cluster, 2).unwrap(), 2, None);
        cluster.members[2]
            .raft
            .handle_transfer_leader(request)
            .await
            .unwrap()
            .unwrap();
        until("the new leader", || cluster.is_leader(2)).await;
        let new = cluster.must_put(2, "new").await;
        let by_lease = cluster.members[0]
            .raft
            .get_read_linearizer(ReadPolicy::LeaseRead)
            .await;
        let Ok(by_lease) = by_lease else {
            println!("attempt {attempt} was too slow: the lease expired");
            continue;
        };
        assert!(
            by_lease.read_log_id().log_id().index < new.index,
            "a lease read is stale"
        );
        cluster.network.let_vote_requests_pass(true);
        assert!(cluster.members[0].read_indexes.read_index().await.is_err());
        return;
    }
    panic!("every attempt was too slow");
}

/// Its log holds its vote for itself, but it does not resume leadership.
#[test(multi_thread)]
async fn restarted_leader_is_not_confirmed() {
    let (mut cluster, _) = Cluster::warm(ELECTION).await;
    cluster.lose_power(0, |_| false).await;
    assert_eq!(
        cluster.members[0].read_indexes.read_index().await,
        Err(ReadIndexError::NotLeader)
    );
}
