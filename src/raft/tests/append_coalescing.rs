//! A follower advances its commit index from the leader's responses to its own requests
//! ([`crate::raft::network::append_coalescing`]). In these tests, appends carry no commit index.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;

use super::cluster::{Cluster, until};
use crate::raft::LogId;
use crate::raft::network::append_coalescing::advance_commit_index;

const ELECTION: Duration = Duration::from_millis(500);

/// A cluster led by member 0, whose appends carry no commit index.
async fn without_commit_index() -> Cluster {
    let (cluster, _) = Cluster::warm(ELECTION).await;
    cluster.network.hide_commit_index(true);
    cluster
}

fn last_index(cluster: &Cluster, id: u64) -> Option<u64> {
    let metrics = cluster.members[id as usize].raft.metrics();
    metrics.borrow_watched().last_log_index
}

async fn applies(cluster: &Cluster, id: u64, entry: LogId) {
    until("the entry to be applied", || cluster.applied(id) >= Some(entry)).await;
}

#[test(multi_thread)]
async fn entries_up_to_the_commit_index_are_applied() {
    let cluster = without_commit_index().await;
    let first = cluster.must_put(0, "first").await;
    let second = cluster.must_put(0, "second").await;
    until("the entries to arrive", || {
        last_index(&cluster, 2) == Some(second.index)
    })
    .await;
    assert!(
        cluster.applied(2) < Some(first),
        "the follower does not have the commit index yet"
    );
    advance_commit_index(&cluster.members[2].raft, first);
    applies(&cluster, 2, first).await;
    assert_eq!(cluster.applied(2), Some(first), "the next entry has not arrived");
    assert_eq!(last_index(&cluster, 2), Some(second.index));
    advance_commit_index(&cluster.members[2].raft, second);
    applies(&cluster, 2, second).await;
}

#[test(multi_thread)]
async fn committed_entry_is_applied_when_it_arrives() {
    let cluster = without_commit_index().await;
    cluster.network.link(0, 2, false);
    let entry = cluster.must_put(0, "entry").await;
    advance_commit_index(&cluster.members[2].raft, entry);
    cluster.network.link(0, 2, true);
    applies(&cluster, 2, entry).await;
}

#[test(multi_thread)]
async fn late_response_from_former_leader_is_ignored() {
    let cluster = without_commit_index().await;
    let former = cluster.must_put(0, "former").await;
    cluster.network.hide_commit_index(false);
    // Without the entry it could never be elected.
    until("the entry to arrive", || {
        last_index(&cluster, 1) == Some(former.index)
    })
    .await;
    cluster.elect(1).await;
    let new = cluster.must_put(1, "new").await;
    cluster.all_applied(new.index).await;
    let vote = || cluster.members[2].raft.server_metrics().borrow_watched().vote;
    let before = vote();
    advance_commit_index(&cluster.members[2].raft, former);
    let last = cluster.must_put(1, "last").await;
    cluster.all_applied(last.index).await;
    assert_eq!(vote(), before);
    assert!(["former", "new", "last"].iter().all(|key| cluster.holds(2, key)));
}
