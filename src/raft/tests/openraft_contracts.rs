//! Pontoon passes openraft some messages that no peer has sent. Each test pins the behavior of openraft that
//! makes one kind safe, so that an upgrade cannot change it unnoticed.
//! [`append_coalescing`](super::append_coalescing) does the same for `advance_commit_index`.

use std::assert_matches;
use std::time::Duration;

use futures::StreamExt;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteRequest;
use tokio::sync::oneshot;

use super::cluster::{Cluster, put, until};
use super::sim_network::Invented;
use crate::raft::proposals::batcher::{Allowance, await_outcome};
use crate::raft::replica::votes::vote_despite_lease;
use crate::raft::{Entry, LogId, ProposeError, Vote};

const ELECTION: Duration = Duration::from_secs(1);

fn matched(cluster: &Cluster, leader: usize, follower: u64) -> Option<LogId> {
    let metrics = cluster.members[leader].raft.metrics();
    let metrics = metrics.borrow_watched();
    *metrics.replication.as_ref()?.get(&follower)?
}

fn last_entry(cluster: &Cluster, id: usize) -> Option<LogId> {
    cluster.members[id].log.last_log_id().unwrap()
}

/// Waits until a quorum has acknowledged several more requests of the leader.
async fn await_acknowledgments(cluster: &Cluster, leader: usize) {
    let acked = || {
        cluster.members[leader]
            .raft
            .metrics()
            .borrow_watched()
            .last_quorum_acked
    };
    for _ in 0..3 {
        let before = acked();
        until("an acknowledgment", || acked() > before).await;
    }
}

/// `network/heartbeats.rs` returns the response to another heartbeat, and `peer_service.rs` acknowledges a
/// heartbeat without checking the log while it saves a vote.
#[test(multi_thread)]
async fn heartbeat_response_is_not_replication_progress() {
    let (cluster, first) = Cluster::warm(ELECTION).await;
    until("member 2 to match", || matched(&cluster, 0, 2) == Some(first)).await;
    cluster.network.link(0, 2, false);
    let second = cluster.must_put(0, "second").await;
    cluster.network.invent(Some(Invented::Heartbeats));
    tokio::spawn(put(cluster.members[0].raft.clone(), "third".to_string()));
    until("the third entry", || last_entry(&cluster, 0) > Some(second)).await;
    await_acknowledgments(&cluster, 0).await;
    assert_eq!(matched(&cluster, 0, 2), Some(first));
    assert_eq!(matched(&cluster, 0, 1), Some(second));
    assert_eq!(cluster.applied(0), Some(second));
}

/// `network/voter_logs.rs` acknowledges entries of earlier terms on behalf of a voter.
#[test(multi_thread)]
async fn progress_on_entries_of_earlier_terms_commits_nothing() {
    let (cluster, first) = Cluster::warm(ELECTION).await;
    cluster.network.silence(1, 0);
    cluster.network.silence(2, 0);
    tokio::spawn(put(cluster.members[0].raft.clone(), "second".to_string()));
    let has_second = |id| last_entry(&cluster, id) > Some(first);
    until("the followers to have the entry", || {
        has_second(1) && has_second(2)
    })
    .await;
    let second = last_entry(&cluster, 1).unwrap();

    cluster.network.invent(Some(Invented::AppendsUpTo(second)));
    cluster.elect(1).await;
    until("member 2 to match", || matched(&cluster, 1, 2) == Some(second)).await;
    await_acknowledgments(&cluster, 1).await;
    assert_eq!(cluster.applied(1), Some(first));

    cluster.network.invent(None);
    cluster.network.restore();
    cluster.all_applied(second.index + 1).await;
}

/// `vote_despite_lease` marks every vote request as a leadership transfer.
#[test(multi_thread)]
async fn transfer_flag_skips_the_leader_lease_but_no_other_check() {
    let (cluster, last) = Cluster::warm(ELECTION).await;
    let (voter, term) = (&cluster.members[2].raft, last.leader_id.term);
    let is_granted = async |term, last| {
        let request = VoteRequest::new(Vote::new(term, 1), last);
        vote_despite_lease(voter, request).await.unwrap().vote_granted
    };
    assert!(!is_granted(term + 1, None).await, "the log is shorter");
    assert!(!is_granted(term - 1, Some(last)).await, "the term is earlier");
    assert!(is_granted(term + 1, Some(last)).await);
}

/// `adopt_vote` requests a vote for another candidate, with the log of the voter itself.
#[test(multi_thread)]
async fn adopted_vote_is_not_granted_to_a_candidate_with_a_shorter_log() {
    let (cluster, last) = Cluster::warm(ELECTION).await;
    let (voter, vote) = (&cluster.members[2], Vote::new(last.leader_id.term + 1, 1));
    vote_despite_lease(&voter.raft, VoteRequest::new(vote, Some(last)))
        .await
        .unwrap();
    assert_eq!(voter.log.vote().unwrap(), Some(vote));
    let response = vote_despite_lease(&voter.raft, VoteRequest::new(vote, None)).await;
    assert!(!response.unwrap().vote_granted);
}

/// A restarted follower renews the lease of its leader, and a restarted leader changes its vote in memory.
#[test(multi_thread)]
async fn transfer_flag_skips_the_leader_lease_after_a_restart() {
    for voter in [0, 2] {
        let (mut cluster, last) = Cluster::warm(ELECTION).await;
        cluster.lose_power(voter, |_| true).await;
        let request = VoteRequest::new(Vote::new(last.leader_id.term + 1, 1), Some(last));
        let response = vote_despite_lease(&cluster.members[voter as usize].raft, request).await;
        assert!(response.unwrap().vote_granted);
    }
}

/// Otherwise slow disks would cost a healthy leader its quorum.
#[test(multi_thread)]
async fn heartbeat_response_does_not_wait_for_earlier_appends() {
    let (cluster, first) = Cluster::warm(ELECTION).await;
    let followers = &cluster.members[1..];
    until("the first entry to be durable", || {
        followers.iter().all(|it| it.log.synced_entry() == Some(first))
    })
    .await;
    followers.iter().for_each(|member| member.disk.stall(true));
    tokio::spawn(put(cluster.members[0].raft.clone(), "second".to_string()));
    until("the followers to have the entry", || {
        (1..3).all(|id| last_entry(&cluster, id) > Some(first))
    })
    .await;
    await_acknowledgments(&cluster, 0).await;
    assert_eq!(cluster.applied(0), Some(first));
    followers.iter().for_each(|member| member.disk.stall(false));
}

/// Blocks a member's state machine until the result is dropped.
async fn block_state_machine(cluster: &Cluster, id: usize) -> oneshot::Receiver<()> {
    let (blocked_tx, blocked) = oneshot::channel();
    let (mut released, release) = oneshot::channel();
    let raft = cluster.members[id].raft.clone();
    let block = async move {
        blocked_tx.send(()).unwrap();
        released.closed().await;
    };
    tokio::spawn(async move { raft.with_state_machine(|_| Box::pin(block)).await });
    blocked.await.unwrap();
    release
}

/// Writes through `leader` until it has purged the entries that a partitioned member needs.
async fn write_and_purge(cluster: &Cluster, leader: u64) -> LogId {
    let needed = cluster.must_put(leader, "needed").await;
    let member = &cluster.members[leader as usize];
    let mut last = needed;
    while member.log.log_id_at(needed.index).unwrap().is_some() {
        last = cluster.must_put(leader, "later").await;
        member.raft.trigger().snapshot().await.unwrap();
    }
    last
}

/// `log/deferred.rs` reads an entry only when the state machine reaches it.
#[test(multi_thread)]
async fn entries_that_wait_to_be_applied_are_not_purged() {
    let (cluster, _) = Cluster::warm(ELECTION).await;
    let follower = &cluster.members[2];
    let blocked = block_state_machine(&cluster, 2).await;
    let waiting = cluster.must_put(0, "waiting").await;
    until("the commit", || {
        follower.log.committed().unwrap() == Some(waiting)
    })
    .await;
    follower.raft.trigger().snapshot().await.unwrap();
    follower.raft.trigger().purge_log(waiting.index).await.unwrap();

    cluster.network.link(0, 2, false);
    let last = write_and_purge(&cluster, 0).await;
    cluster.network.restore();
    let received = || {
        follower
            .raft
            .with_raft_state(|state| state.snapshot_meta.last_log_id)
    };
    while received().await.unwrap() <= Some(waiting) {
        tokio::task::yield_now().await;
    }
    await_acknowledgments(&cluster, 0).await;
    assert_eq!(
        follower
            .log
            .entries(waiting.index, waiting.index + 1)
            .unwrap()
            .len(),
        1
    );

    drop(blocked);
    cluster.all_applied(last.index).await;
    until("the purge", || {
        follower.log.log_id_at(waiting.index).unwrap().is_none()
    })
    .await;
    assert!(cluster.holds(2, "waiting"));
}

/// The entries after a snapshot can be applied before the log is purged. If a write that the snapshot covers
/// were still waiting then, openraft would look up its entry and panic.
#[test(multi_thread)]
async fn deposed_leader_ends_its_waiting_writes_before_it_installs_a_snapshot() {
    let (cluster, first) = Cluster::warm(ELECTION).await;
    let blocked = block_state_machine(&cluster, 0).await;
    cluster.network.link(0, 1, false);
    cluster.network.link(0, 2, false);
    let write = cluster.members[0]
        .proposals
        .enqueue(None, None, Default::default(), Allowance::Small)
        .await;
    until("the entry", || last_entry(&cluster, 0) > Some(first)).await;
    cluster.elect(1).await;
    let last = write_and_purge(&cluster, 1).await;
    cluster.network.restore();
    assert_matches!(await_outcome(write).await, Err(ProposeError::Unknown(_)));
    drop(blocked);
    cluster.all_applied(last.index).await;
}

/// Another task polls the requests, possibly after a successor has truncated the log. A stream that
/// continued would read a range that ends before it starts.
#[test(multi_thread)]
async fn requests_of_a_deposed_leader_end_after_its_log_is_truncated() {
    let (cluster, first) = Cluster::warm(ELECTION).await;
    until("the followers to match", || {
        (1..3).all(|id| matched(&cluster, 0, id) == Some(first))
    })
    .await;
    cluster.network.link(0, 1, false);
    cluster.network.link(0, 2, false);
    for _ in 0..5 {
        tokio::spawn(put(cluster.members[0].raft.clone(), "lost".to_string()));
    }
    let mut requests = cluster.network.intercept_session().await;
    let is_last = |entry: &Entry| entry.log_id.index == first.index + 5;
    while !requests.next().await.unwrap().entries.iter().any(is_last) {}

    cluster.elect(1).await;
    let last = cluster.must_put(1, "new").await;
    cluster.network.restore();
    cluster.all_applied(last.index).await;
    assert!(last.index < first.index + 5);
    assert!(requests.next().await.is_none());
}
