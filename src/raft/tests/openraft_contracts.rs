//! Pontoon passes openraft some messages that no peer has sent. Each test pins the behavior of openraft that
//! makes one kind safe, so that an upgrade cannot change it unnoticed.
//! [`append_coalescing`](super::append_coalescing) does the same for `advance_commit_index`.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteRequest;

use super::cluster::{Cluster, put, until};
use super::sim_network::Invented;
use crate::raft::replica::votes::vote_despite_lease;
use crate::raft::{LogId, Vote};

/// A cluster that member 0 leads, and its last entry.
async fn start() -> (Cluster, LogId) {
    let cluster = Cluster::start(Duration::from_secs(1), false, false).await;
    let last = cluster.must_put(0, "first").await;
    cluster.all_applied(last.index).await;
    (cluster, last)
}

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
/// heartbeat without checking the log.
#[test(multi_thread)]
async fn heartbeat_response_is_not_replication_progress() {
    let (cluster, first) = start().await;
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
    let (cluster, first) = start().await;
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
    let (cluster, last) = start().await;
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
    let (cluster, last) = start().await;
    let (voter, vote) = (&cluster.members[2], Vote::new(last.leader_id.term + 1, 1));
    vote_despite_lease(&voter.raft, VoteRequest::new(vote, Some(last)))
        .await
        .unwrap();
    assert_eq!(voter.log.vote().unwrap(), Some(vote));
    let response = vote_despite_lease(&voter.raft, VoteRequest::new(vote, None)).await;
    assert!(!response.unwrap().vote_granted);
}
