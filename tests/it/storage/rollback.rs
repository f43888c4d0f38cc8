//! A member that is started from an older copy of its data directory must not resume. No other member may
//! stop for that reason, except a non-voter whose voters were restored.

use std::path::PathBuf;
use std::process::Command;

use crate::cluster::upgrade::previous_release;
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::http::get;
use crate::support::process::wait_for;

fn copy_stopped(cluster: &Cluster, member: usize) -> PathBuf {
    let copy = cluster.dir().join(format!("copy-{member}"));
    let mut cp = Command::new("cp");
    cp.arg("-a").arg(cluster.members[member].data_dir()).arg(&copy);
    assert!(cp.status().unwrap().success());
    copy
}

async fn take_copy(cluster: &mut Cluster, member: usize) -> PathBuf {
    assert!(cluster.terminate(member).await.success());
    let copy = copy_stopped(cluster, member);
    cluster.restart(member).await;
    copy
}

fn restore(cluster: &Cluster, member: usize, copy: PathBuf) {
    cluster.wipe(member);
    std::fs::rename(copy, cluster.members[member].data_dir()).unwrap();
}

/// Waits for a member to fail, and returns its error.
async fn exit_error(cluster: &mut Cluster, member: usize) -> String {
    assert!(!cluster.ends(member).await.success());
    let log = cluster.members[member].log();
    let error = log.lines().rfind(|line| line.starts_with("pontoon: "));
    error.unwrap().to_string()
}

async fn assert_refuses_to_run(cluster: &mut Cluster, member: usize) -> String {
    cluster.spawn(member);
    let error = exit_error(cluster, member).await;
    assert!(
        error.contains("is an older copy") && error.contains("move the directory aside"),
        "{error}"
    );
    error
}

/// Waits until a member has received new replies to its probes from the peer with this index.
async fn await_probes(cluster: &Cluster, member: usize, peer: usize) {
    let status = cluster.status(peer).await;
    let id = status.header.unwrap().member_id;
    let name = format!("etcd_network_peer_round_trip_time_seconds_count{{To=\"{id:x}\"}} ");
    let replies = || async {
        let metrics = get(&cluster.members[member].client_url, "/metrics").await;
        let text = metrics.text();
        text.lines()
            .find_map(|line| line.strip_prefix(&name)?.parse::<u64>().ok())
    };
    let before = wait_for(PATIENCE, "the number of probes", replies).await;
    wait_for(PATIENCE, "more probes", || async {
        replies().await.filter(|now| *now >= before + 3)
    })
    .await;
}

/// Restarts three voters, and returns the copies that were taken while all of them were stopped.
async fn copy_voters(cluster: &mut Cluster) -> [PathBuf; 3] {
    (0..3).for_each(|voter| cluster.kill(voter));
    let copies = [0, 1, 2].map(|voter| copy_stopped(cluster, voter));
    (0..3).for_each(|voter| cluster.spawn(voter));
    cluster.await_ready().await;
    copies
}

/// Writes through a replica, and restores the voters while that replica keeps running.
async fn restore_voters_behind(cluster: &mut Cluster, replica: usize, copies: [PathBuf; 3]) {
    cluster.client(replica).put("k", "mistake").await.unwrap();
    for voter in 0..3 {
        await_probes(cluster, replica, voter).await;
    }
    (0..3).for_each(|voter| cluster.kill(voter));
    for (voter, copy) in copies.into_iter().enumerate() {
        restore(cluster, voter, copy);
        cluster.spawn(voter);
    }
}

/// Checks that the replica exits, and that the advice in its error works.
async fn assert_replica_stops_and_rejoins(cluster: &mut Cluster, replica: usize) {
    let error = exit_error(cluster, replica).await;
    assert!(
        error.contains("has writes that the voters have lost") && error.contains("according to n"),
        "{error}"
    );
    assert_refuses_to_run(cluster, replica).await;
    cluster.await_ready().await;
    let dir = cluster.members[replica].data_dir();
    std::fs::rename(&dir, dir.with_extension("old")).unwrap();
    cluster.restart(replica).await;
    assert_eq!(cluster.client(replica).get("k").await.unwrap(), None);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn restored_member_refuses_to_run_until_wiped() {
    let mut cluster = Cluster::start(3).await;
    let member = cluster.follower().await;
    let copy = take_copy(&mut cluster, member).await;
    for value in ["one", "two", "three"] {
        cluster.client(member).put("k", value).await.unwrap();
    }
    cluster.kill(member);
    restore(&cluster, member, copy);
    let error = assert_refuses_to_run(&mut cluster, member).await;
    let others = [(member + 1) % 3, (member + 2) % 3];
    let is_named = |other: usize| error.contains(&format!("according to {} (", cluster.members[other].name));
    assert!(others.into_iter().any(is_named), "{error}");

    // It still refuses after the other members have restarted and lost track of its log.
    others.into_iter().for_each(|other| cluster.kill(other));
    others.into_iter().for_each(|other| cluster.spawn(other));
    cluster.await_ready().await;
    assert_refuses_to_run(&mut cluster, member).await;

    cluster.wipe(member);
    cluster.restart(member).await;
    let found = cluster.client(member).get("k").await.unwrap();
    assert_eq!(found.as_deref(), Some("three"));
}

/// An operator who undoes an upgrade may put back the directory along with the binary.
#[test(multi_thread)]
#[ignore = "needs the previous release"]
async fn previous_release_and_this_one_detect_each_others_rollback() {
    let previous = previous_release();
    for [witnesses, restored] in [[BINARY, &previous], [&previous, BINARY]] {
        let mut cluster = Cluster::prepare(3, &[]).await;
        for (member, binary) in [witnesses, witnesses, restored].into_iter().enumerate() {
            cluster.members[member].binary = binary.into();
            cluster.spawn(member);
        }
        cluster.await_ready().await;
        let copy = take_copy(&mut cluster, 2).await;
        // The write needs the acknowledgment of the member.
        let other = (cluster.leader().await + 1) % 2;
        cluster.kill(other);
        cluster.client(2).put("k", "acknowledged").await.unwrap();
        cluster.kill(2);
        restore(&cluster, 2, copy);
        cluster.spawn(2);
        let error = exit_error(&mut cluster, 2).await;
        assert!(error.contains("is an older copy"), "{error}");
    }
}

/// The new leader has no replication state for the member, so without this check it would catch up like any
/// other.
#[test(multi_thread)]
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

#[test(multi_thread)]
#[ignore = "slow"]
async fn running_replica_stops_itself_instead_of_restored_voters() {
    let mut cluster = Cluster::start(3).await;
    let replica = cluster.add_read_replica(&[]).await;
    let copies = copy_voters(&mut cluster).await;
    restore_voters_behind(&mut cluster, replica, copies).await;
    assert_replica_stops_and_rejoins(&mut cluster, replica).await;
}

/// The restored voters send nothing to a replica that is not in their membership.
#[test(multi_thread)]
#[ignore = "slow"]
async fn replica_that_joined_after_the_copy_stops_itself() {
    let mut cluster = Cluster::start(3).await;
    let copies = copy_voters(&mut cluster).await;
    let replica = cluster.add_read_replica(&[]).await;
    restore_voters_behind(&mut cluster, replica, copies).await;
    assert_replica_stops_and_rejoins(&mut cluster, replica).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn restarted_replica_stops_itself_if_the_leader_lacks_a_committed_entry() {
    let mut cluster = Cluster::start(1).await;
    let replica = cluster.add_read_replica(&[]).await;
    let copy = take_copy(&mut cluster, 0).await;
    cluster.await_ready().await;
    for _ in 0..5 {
        cluster.client(replica).put("k", "mistake").await.unwrap();
    }
    assert!(cluster.terminate(replica).await.success());
    cluster.kill(0);
    restore(&cluster, 0, copy);
    // The second start begins a term that the replica has not seen.
    cluster.restart(0).await;
    cluster.kill(0);
    cluster.restart(0).await;
    cluster.spawn(replica);
    assert_replica_stops_and_rejoins(&mut cluster, replica).await;
}

/// A rejection would hand the voter its own vote of a term that it has lost.
#[test(multi_thread)]
#[ignore = "slow"]
async fn restarted_replica_stops_itself_if_the_leader_is_in_an_earlier_term() {
    let mut cluster = Cluster::start(1).await;
    let replica = cluster.add_read_replica(&[]).await;
    let copy = take_copy(&mut cluster, 0).await;
    cluster.kill(0);
    cluster.restart(0).await;
    cluster.await_ready().await;
    cluster.client(replica).put("k", "mistake").await.unwrap();
    assert!(cluster.terminate(replica).await.success());
    cluster.kill(0);
    restore(&cluster, 0, copy);
    cluster.restart(0).await;
    cluster.spawn(replica);
    assert_replica_stops_and_rejoins(&mut cluster, replica).await;
}

/// The offset of the last sync record's payload, if no vote or entry follows that record.
fn final_sync_record(segment: &[u8]) -> Option<usize> {
    const PAYLOAD: usize = 52;
    const COMMITTED: u8 = 6;
    let end = segment.windows(128).position(|bytes| bytes == [0; 128])?;
    let at = segment[..end]
        .windows(8)
        .rposition(|bytes| bytes == b"\xf0durable")?;
    matches!(segment[at + PAYLOAD + 8], 0 | COMMITTED).then_some(at)
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn flipped_bit_in_the_final_sync_record_does_not_stop_the_member() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let member = (leader + 1) % 3;
    cluster.client(member).put("k", "v").await.unwrap();
    let wal = cluster.members[member].data_dir().join("member/pontoon/wal");
    let segment = wal.join("0000000000000001.wal");
    wait_for(PATIENCE, "the log to become idle", || async {
        final_sync_record(&std::fs::read(&segment).unwrap())
    })
    .await;
    await_probes(&cluster, leader, member).await;
    cluster.kill(member);
    let mut bytes = std::fs::read(&segment).unwrap();
    let at = final_sync_record(&bytes).unwrap();
    bytes[at + 20] ^= 1;
    std::fs::write(&segment, bytes).unwrap();

    cluster.restart(member).await;
    cluster.client(member).put("k", "w").await.unwrap();
    assert!(cluster.members[member].log().contains("truncating the torn end"));
}

/// The sole voter starts the same term twice, so none of its log ids conflicts with the replica's.
#[test(multi_thread)]
#[ignore = "gate"]
async fn restarted_replica_does_not_serve_writes_that_were_rolled_back() {
    let mut cluster = Cluster::start(1).await;
    let replica = cluster.add_read_replica(&[]).await;
    let copy = take_copy(&mut cluster, 0).await;
    cluster.await_serving(replica).await;
    for _ in 0..20 {
        cluster.client(replica).put("k", "mistake").await.unwrap();
    }
    assert!(cluster.terminate(replica).await.success());
    cluster.kill(0);
    restore(&cluster, 0, copy);
    cluster.restart(0).await;
    cluster.spawn(replica);
    assert_replica_stops_and_rejoins(&mut cluster, replica).await;
}
