//! A member that is far behind catches up from a snapshot.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::files::{engines, files_below};
use crate::support::process::wait_for;
use crate::support::proxy::Link;

/// The election timeout is long enough for a slow link and a busy machine.
const FLAGS: [&str; 4] = ["--snapshot-count", "20", "--election-timeout", "2000"];

/// Writes more than the log retains, and waits until the leader has purged every earlier entry. Afterwards,
/// an unresponsive member that lacks any of those entries needs a snapshot.
pub async fn fill_log(cluster: &Cluster, leader: usize) {
    let earlier = write_90_mib(cluster, leader).await;
    wait_for(PATIENCE, "the log to be purged", || async {
        (cluster.figure(leader, "first").await? > earlier + 1).then_some(())
    })
    .await;
}

/// Returns the last index of the log before the writes.
async fn write_90_mib(cluster: &Cluster, leader: usize) -> u64 {
    let before = cluster.status(leader).await;
    let value = "v".repeat(1 << 20);
    for number in 0..90 {
        let key = format!("large/{number}");
        cluster.client(leader).put(&key, &value).await.unwrap();
    }
    before.raft_index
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

#[test(multi_thread)]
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
        let last = cluster.status(leader).await.raft_index;
        wait_for(PATIENCE, "another snapshot", || async {
            cluster.client(leader).put("small", "v").await.unwrap();
            (cluster.figure(leader, "snapshot").await? > last).then_some(())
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

/// A ping waits four seconds for the data ahead of it.
#[test(multi_thread)]
#[ignore = "slow"]
async fn snapshot_transfer_progresses_on_a_slow_link() {
    let (mut cluster, _, behind) = start_with_member_behind().await;
    cluster.set_link(behind, Link::Throttled(8));
    cluster.spawn(behind);
    let snapshots = cluster.members[behind].own_path("snapshots");
    wait_for(4 * PATIENCE, "16 MiB to arrive", || async {
        let mut files = files_below(&snapshots, "values").into_iter();
        files.find(|file| file.metadata().is_ok_and(|file| file.len() > 16 << 20))
    })
    .await;
    cluster.set_link(behind, Link::Up);
    cluster.await_serving(behind).await;
    let log = cluster.members[behind].log();
    assert!(!log.contains("was interrupted"), "the first attempt must succeed");
}

/// From the member's next start, verifying a received snapshot takes longer than a ping may, as it
/// does with gigabytes of data.
async fn slow_down_installs(cluster: &mut Cluster, leader: usize, member: usize) {
    let status = cluster.status(leader).await;
    let snapshots = cluster.members[member].own_path("snapshots");
    let mut script =
        "#!/bin/sh\nexec strace -Dfqq --seccomp-bpf -e trace=statx -e inject=statx:delay_enter=3s"
            .to_string();
    for index in status.raft_index - 40..status.raft_index + 20 {
        for temp in 0..3 {
            let name = format!("{:016x}-{index:016x}.snapshot.{temp}.new", status.raft_term);
            script += &format!(" -P '{}'", snapshots.join(name).display());
        }
    }
    let wrapper = cluster.dir().join("slow-pontoon");
    std::fs::write(&wrapper, format!("{script} '{BINARY}' \"$@\"\n")).unwrap();
    std::fs::set_permissions(&wrapper, PermissionsExt::from_mode(0o755)).unwrap();
    cluster.members[member].binary = wrapper;
}

/// Waits until the member has caught up, and returns the index of each snapshot that it received.
async fn received_snapshots(cluster: &Cluster, member: usize) -> Vec<u64> {
    wait_for(4 * PATIENCE, "the member to catch up", || async {
        cluster.client(member).get("large/89").await.ok()?
    })
    .await;
    let log = cluster.members[member].log();
    assert!(log.contains("(DELAYED)"), "{log}");
    let index = |line: &str| line.split_once("up to entry ")?.1.split_once(',')?.0.parse().ok();
    let received = log.lines().filter(|line| line.contains("received a snapshot"));
    received.map(|line| index(line).expect(line)).collect()
}

/// Meanwhile, the leader also sends snapshots for the wiped member's old ID to the same URL.
#[test(multi_thread)]
#[ignore = "needs strace"]
async fn slow_install_on_a_wiped_member_is_not_interrupted() {
    let (mut cluster, leader, behind) = start_with_member_behind().await;
    cluster.wipe(behind);
    slow_down_installs(&mut cluster, leader, behind).await;
    cluster.spawn(behind);
    assert_eq!(received_snapshots(&cluster, behind).await.len(), 1);
    let log = cluster.members[leader].log();
    let mut failures = log
        .lines()
        .filter(|line| line.contains("could not send a snapshot"));
    assert!(!failures.any(|line| line.contains("dispatch task")), "{log}");
}

#[test(multi_thread)]
#[ignore = "needs strace"]
async fn connection_reset_during_an_install_does_not_repeat_it() {
    let (mut cluster, leader, behind) = start_with_member_behind().await;
    slow_down_installs(&mut cluster, leader, behind).await;
    cluster.spawn(behind);
    cluster.await_logged(behind, "received a snapshot").await;
    cluster.set_link(behind, Link::Cut);
    wait_for(PATIENCE, "the connections to close", || async {
        (cluster.peer_connections(behind) == 0).then_some(())
    })
    .await;
    cluster.set_link(behind, Link::Up);
    match received_snapshots(&cluster, behind).await[..] {
        [_] => {}
        // The leader retries with its newest snapshot.
        [first, second] if first < second => {}
        ref received => panic!("received the snapshots {received:?}"),
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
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

#[test(multi_thread)]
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
            let first = cluster.figure(0, "first").await?;
            let has_upto = cluster.status(replica).await.raft_index;
            (first > has_upto + 10).then_some(())
        },
    )
    .await;

    cluster.set_link(replica, Link::Up);
    cluster.await_serving(replica).await;
    assert!(cluster.members[replica].log().contains("received a snapshot"));
}
