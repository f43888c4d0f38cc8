//! A member that is far behind catches up from a snapshot.

use std::time::Duration;

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::files::{engines, files_below};
use crate::support::http;
use crate::support::process::wait_for;
use crate::support::proxy::Link;

/// The election timeout is long enough for a slow link and a busy machine.
const FLAGS: [&str; 4] = ["--snapshot-count", "20", "--election-timeout", "2000"];

/// Writes more than the log retains, and waits until the leader has purged every earlier entry. Afterwards,
/// an unresponsive member that lacks any of those entries needs a snapshot.
pub async fn fill_log(cluster: &Cluster, leader: usize) {
    let earlier = write_90_mib(cluster, leader).await;
    wait_for(PATIENCE, "the log to be purged", || async {
        (figure(cluster, leader, "first").await? > earlier + 1).then_some(())
    })
    .await;
}

/// Returns the last index of the log before the writes.
async fn write_90_mib(cluster: &Cluster, leader: usize) -> u64 {
    let before = wait_for(PATIENCE, "a status", || cluster.status(leader)).await;
    let value = "v".repeat(1 << 20);
    for number in 0..90 {
        let key = format!("large/{number}");
        cluster.client(leader).put(&key, &value).await.unwrap();
    }
    before.raft_index
}

/// Returns a numeric field of the member's status from `/ui/state`.
async fn figure(cluster: &Cluster, member: usize, name: &str) -> Option<u64> {
    let member = &cluster.members[member];
    let state = http::get(&member.client_url, "/ui/state").await.json();
    let members = state["members"].as_array()?;
    members.iter().find(|other| other["name"] == member.name)?["figures"][name].as_u64()
}

/// Returns a cluster, its leader, and a stopped member that needs a snapshot.
async fn start_with_member_behind() -> (Cluster, usize, usize) {
    let mut cluster = Cluster::start_with(3, &FLAGS).await;
    let leader = cluster.leader().await;
    let behind = (leader + 1) % 3;
    cluster.kill(behind);
    fill_log(&cluster, leader).await;
    (cluster, leader, behind)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn log_is_kept_while_a_snapshot_is_in_transit() {
    let (mut cluster, leader, behind) = start_with_member_behind().await;
    cluster.set_link(behind, Link::Late(Duration::from_millis(600)));
    cluster.spawn(behind);
    let snapshots = cluster.members[behind]
        .data_dir()
        .join("member/pontoon/snapshots");
    wait_for(PATIENCE, "the transfer to begin", || async {
        files_below(&snapshots, "new").pop()
    })
    .await;

    write_90_mib(&cluster, leader).await;
    // Each snapshot is followed by a purge.
    for _ in 0..2 {
        let last = wait_for(PATIENCE, "a status", || cluster.status(leader))
            .await
            .raft_index;
        wait_for(PATIENCE, "another snapshot", || async {
            cluster.client(leader).put("small", "v").await.unwrap();
            (figure(&cluster, leader, "snapshot").await? > last).then_some(())
        })
        .await;
    }
    cluster.set_link(behind, Link::Up);

    cluster.await_serving(behind).await;
    let received = cluster.members[behind]
        .log()
        .matches("received a snapshot")
        .count();
    assert_eq!(received, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_install_leaves_one_state_directory() {
    let (mut cluster, leader, behind) = start_with_member_behind().await;
    let state = cluster.members[behind].data_dir().join("member/pontoon/state");
    cluster.spawn(behind);
    cluster.await_logged(behind, "received a snapshot").await;
    cluster.kill(leader);
    cluster.spawn(leader);

    cluster.await_ready().await;
    wait_for(PATIENCE, "one state directory", || async {
        (engines(&state).len() == 1).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn slow_read_replica_does_not_hold_back_the_log() {
    let mut cluster = Cluster::start_with(1, &FLAGS).await;
    let replica = cluster.add_read_replica(&[]).await;
    // It still responds to heartbeats in time, so the log would be retained for a voter.
    cluster.set_link(replica, Link::Late(Duration::from_millis(800)));
    write_90_mib(&cluster, 0).await;
    write_90_mib(&cluster, 0).await;
    wait_for(
        PATIENCE,
        "entries to be purged that the replica lacks",
        || async {
            let first = figure(&cluster, 0, "first").await?;
            let has_upto = cluster.status(replica).await?.raft_index;
            (first > has_upto + 10).then_some(())
        },
    )
    .await;

    cluster.set_link(replica, Link::Up);
    cluster.await_serving(replica).await;
    assert!(cluster.members[replica].log().contains("received a snapshot"));
}
