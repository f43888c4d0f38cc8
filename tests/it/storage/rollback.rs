//! A member that is started from an older copy of its data directory must not resume.

use std::path::PathBuf;
use std::process::Command;

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;

async fn take_copy(cluster: &mut Cluster, member: usize) -> PathBuf {
    assert!(cluster.terminate(member).await.success());
    let copy = cluster.dir().join(format!("copy-{member}"));
    let mut cp = Command::new("cp");
    cp.arg("-a").arg(cluster.members[member].data_dir()).arg(&copy);
    assert!(cp.status().unwrap().success());
    cluster.restart(member).await;
    copy
}

fn restore(cluster: &Cluster, member: usize, copy: PathBuf) {
    cluster.wipe(member);
    std::fs::rename(copy, cluster.members[member].data_dir()).unwrap();
}

async fn assert_refuses_to_run(cluster: &mut Cluster, member: usize) {
    cluster.spawn(member);
    assert!(!cluster.ends(member).await.success());
    let log = cluster.members[member].log();
    let error = log.lines().last().unwrap();
    assert!(
        error.contains("is an older copy") && error.contains("Empty the directory"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_member_refuses_to_run_until_wiped() {
    let mut cluster = Cluster::start(3).await;
    let member = cluster.follower().await;
    let copy = take_copy(&mut cluster, member).await;
    for value in ["one", "two", "three"] {
        cluster.client(member).put("k", value).await.unwrap();
    }
    cluster.kill(member);
    restore(&cluster, member, copy);
    assert_refuses_to_run(&mut cluster, member).await;

    // It still refuses after the other members have restarted and lost track of its log.
    let others = [(member + 1) % 3, (member + 2) % 3];
    others.into_iter().for_each(|other| cluster.kill(other));
    others.into_iter().for_each(|other| cluster.spawn(other));
    cluster.await_ready().await;
    assert_refuses_to_run(&mut cluster, member).await;

    cluster.wipe(member);
    cluster.restart(member).await;
    let found = cluster.client(member).get("k").await.unwrap();
    assert_eq!(found.as_deref(), Some("three"));
}

/// The new leader has no replication state for the member, so without this check it would catch up like any
/// other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn restored_member_is_detected_after_a_leader_change() {
    let mut cluster = Cluster::start(3).await;
    let member = cluster.follower().await;
    let copy = take_copy(&mut cluster, member).await;
    cluster.client(member).put("k", "v").await.unwrap();
    let leader = cluster.leader().await;
    assert_ne!(leader, member);
    // The other follower learns the member's log position from the votes in this election, or as the new
    // leader.
    assert!(cluster.terminate(leader).await.success());
    wait_for(PATIENCE, "a write", || async {
        cluster.client(member).put("k", "w").await.ok()
    })
    .await;
    cluster.restart(leader).await;
    cluster.kill(member);
    restore(&cluster, member, copy);
    assert_refuses_to_run(&mut cluster, member).await;
}
