//! A member whose data differs from the majority's, with valid checksums, stops serving and repairs itself.

use pontoon::internals::{Batch, keys, open_engine};

use super::repair::await_output;
use crate::support::cli::recover;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::files::{edit_segment, engines, files_below, flip_bit_of};
use crate::support::process::wait_for;

const GOOD: &str = "balance=1000000";
const BAD: &str = "balance=9000000";
const OUTVOTED: &str = "found that this member's data differs from that of the majority";
const REPAIRED: &str = "repaired damaged data from n";

/// Starts a cluster in which every member has applied the key `account`.
async fn start(size: usize, flags: &[&str]) -> Cluster {
    let cluster = Cluster::start_with(size, flags).await;
    cluster.client(0).put("account", GOOD).await.unwrap();
    for member in 0..size {
        assert_serves_good_value(&cluster, member).await;
    }
    cluster
}

/// Stops a member, and changes one entry of its log as a memory fault would.
async fn edit_log(cluster: &mut Cluster, member: usize, from: &[u8], to: &[u8]) {
    assert!(cluster.terminate(member).await.success());
    let member = &cluster.members[member];
    edit_segment(&member.own_path("wal/0000000000000001.wal"), from, to);
    std::fs::remove_file(member.own_path("wal/closed")).unwrap();
    std::fs::remove_dir_all(member.own_path("state")).unwrap();
}

async fn edit_value(cluster: &mut Cluster, member: usize) {
    edit_log(cluster, member, GOOD.as_bytes(), BAD.as_bytes()).await;
}

/// Stops a member, and changes or removes the block of its state that has `GOOD`.
async fn edit_state(cluster: &mut Cluster, member: usize, to: Option<&str>) {
    assert!(cluster.terminate(member).await.success());
    let engine = open_engine(&engines(&cluster.members[member].own_path("state"))[0], 1 << 20).unwrap();
    let mut batch = Batch::default();
    for pair in engine.scan(keys::blocks()) {
        let (key, block) = pair.unwrap();
        let found = block
            .windows(GOOD.len())
            .position(|window| window == GOOD.as_bytes());
        match (found, to) {
            (None, _) => {}
            (Some(_), None) => batch.delete(key),
            (Some(at), Some(to)) => {
                batch.put(
                    key,
                    [&block[..at], to.as_bytes(), &block[at + to.len()..]]
                        .concat()
                        .into(),
                );
            }
        }
    }
    assert!(!batch.is_empty(), "the value is not in the files");
    engine.commit(batch).unwrap();
    engine.flush().unwrap();
}

/// Three members, of which the last one has another value and keeps serving.
pub async fn cluster_with_a_diverged_member() -> Cluster {
    let mut cluster = start(3, &["--on-divergence", "log"]).await;
    edit_value(&mut cluster, 2).await;
    cluster.restart(2).await;
    cluster
}

/// Fails if the member returns anything else first.
async fn assert_serves_good_value(cluster: &Cluster, member: usize) {
    let found = wait_for(PATIENCE, "a value", || async {
        cluster.client(member).get("account").await.ok()
    });
    assert_eq!(found.await.as_deref(), Some(GOOD));
}

async fn assert_no_alarm(cluster: &Cluster) {
    assert_eq!(cluster.pontoon(0, &["alarm", "list"]).await.trim(), "");
}

#[test(multi_thread)]
async fn outvoted_member_never_serves_the_wrong_value_and_repairs_itself() {
    let mut cluster = start(3, &[]).await;
    let id = cluster.member_id(2).await;
    edit_value(&mut cluster, 2).await;
    cluster.await_serving(0).await;
    cluster.spawn(2);
    let others = async {
        while !cluster.members[2].log().contains(REPAIRED) {
            cluster.client(0).put("other", "v").await.unwrap();
        }
    };
    tokio::join!(assert_serves_good_value(&cluster, 2), others);

    assert_eq!(cluster.member_id(2).await, id);
    assert!(cluster.members[2].own_path("diverged-state").exists());
    assert_eq!(cluster.metric(2, "pontoon_diverged").await, 1);
    assert_eq!(cluster.metric(0, "pontoon_diverged").await, 0);
    await_output(&cluster, 0, "doctor", "may have read wrong data").await;
    assert!(!cluster.members[2].log().contains("balance"));
    assert_no_alarm(&cluster).await;

    // The wrong entry is gone from the log.
    assert!(cluster.terminate(2).await.success());
    std::fs::remove_dir_all(cluster.members[2].own_path("state")).unwrap();
    cluster.restart(2).await;
    assert_eq!(cluster.metric(2, "pontoon_repaired").await, 0);
    let applied = cluster.status(2).await.raft_applied_index;
    wait_for(PATIENCE, "a confirmed digest", || async {
        (cluster.metric(2, "pontoon_digest_checked_index").await >= applied).then_some(())
    })
    .await;
}

#[derive(Debug, Clone, Copy)]
enum Bug {
    AlteredPut,
    SkippedDelete,
    DroppedLease,
    ChangedRole,
    CollectedLiveVersion,
}

const BUGS: [Bug; 5] = [
    Bug::AlteredPut,
    Bug::SkippedDelete,
    Bug::DroppedLease,
    Bug::ChangedRole,
    Bug::CollectedLiveVersion,
];

/// Leaves a member stopped, with the effect of a bug in its files.
async fn inject(cluster: &mut Cluster, member: usize, bug: Bug) {
    match bug {
        Bug::AlteredPut => edit_value(cluster, member).await,
        Bug::SkippedDelete => {
            cluster.client(member).put("doomed-1", "v").await.unwrap();
            cluster.pontoon(member, &["del", "doomed-0", "doomed-2"]).await;
            edit_log(cluster, member, b"doomed-2", b"doomed-1").await;
        }
        Bug::DroppedLease => {
            let granted = cluster.pontoon(member, &["lease", "grant", "600"]).await;
            let id = u64::from_str_radix(granted.split(' ').nth(1).unwrap(), 16).unwrap();
            let [from, to] = [id, id ^ 1].map(|id| {
                let mut varint = Vec::new();
                prost::encoding::encode_varint(id, &mut varint);
                varint
            });
            edit_log(cluster, member, &from, &to).await;
        }
        Bug::ChangedRole => {
            cluster.pontoon(member, &["role", "add", "readers"]).await;
            edit_log(cluster, member, b"readers", b"writers").await;
        }
        Bug::CollectedLiveVersion => {
            // A start reads the newest version, so that must be in another block.
            assert!(cluster.terminate(member).await.success());
            cluster.restart(member).await;
            cluster.client(member).put("newest", "v").await.unwrap();
            edit_state(cluster, member, None).await;
        }
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn every_kind_of_difference_is_repaired_on_a_follower() {
    for bug in BUGS {
        println!("{bug:?}");
        let mut cluster = start(3, &[]).await;
        inject(&mut cluster, 2, bug).await;
        cluster.spawn(2);
        cluster.await_logged(2, REPAIRED).await;
        assert_serves_good_value(&cluster, 2).await;
    }
}

/// With one voter down, the two others cannot determine which of them is wrong.
#[test(multi_thread)]
#[ignore = "slow"]
async fn every_kind_of_difference_is_repaired_on_the_leader_once_a_majority_exists() {
    for bug in BUGS {
        println!("{bug:?}");
        let mut cluster = start(3, &[]).await;
        inject(&mut cluster, 2, bug).await;
        cluster.await_serving(0).await;
        assert_serves_good_value(&cluster, 1).await;
        assert!(cluster.terminate(1).await.success());
        cluster.restart(2).await;
        let id = format!("{:x}", cluster.member_id(2).await);
        cluster
            .pontoon(cluster.leader().await, &["move-leader", &id])
            .await;
        for member in [0, 2] {
            cluster.await_logged(member, "no version has a majority").await;
            assert!(!cluster.members[member].log().contains(OUTVOTED));
        }
        await_output(&cluster, 0, "doctor", "no version has a majority").await;
        assert_eq!(cluster.leader().await, 2);

        cluster.spawn(1);
        cluster.await_logged(2, REPAIRED).await;
        assert_serves_good_value(&cluster, 2).await;
        cluster.await_metric(0, "pontoon_diverged", 0).await;
        assert_no_alarm(&cluster).await;
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn repair_resumes_after_a_kill_at_each_step() {
    let mut cluster = start(3, &["--on-divergence", "exit"]).await;
    edit_value(&mut cluster, 2).await;
    cluster.spawn(2);
    assert!(!cluster.ends(2).await.success());
    let [marker, state, kept] =
        ["diverged", "state", "diverged-state"].map(|name| cluster.members[2].own_path(name));
    let recorded = std::fs::read(&marker).unwrap();
    assert!(!kept.exists());
    let report = recover(&cluster.members[2].data_dir(), &["--dry-run"]);
    assert!(String::from_utf8_lossy(&report.stdout).contains("differs from that of the majority"));

    // Without its peers, the member does not serve.
    cluster.set_flags(&[]);
    (0..2).for_each(|member| cluster.kill(member));
    cluster.spawn(2);
    assert!(!cluster.ends(2).await.success());
    assert_eq!(cluster.members[2].log().matches("ready to serve").count(), 1);

    for member in 0..3 {
        cluster.spawn(member);
    }
    assert_serves_good_value(&cluster, 2).await;
    // The files after the snapshot was installed, and after the state was moved.
    for is_state_moved in [false, true] {
        cluster.kill(2);
        std::fs::write(&marker, &recorded).unwrap();
        std::fs::remove_dir_all(&state).unwrap();
        if !is_state_moved {
            std::fs::rename(&kept, &state).unwrap();
        }
        cluster.spawn(2);
        assert_serves_good_value(&cluster, 2).await;
        assert!(kept.exists() && !marker.exists());
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn outvoted_member_keeps_serving_if_it_only_logs() {
    let mut cluster = start(3, &["--on-divergence", "log"]).await;
    edit_value(&mut cluster, 2).await;
    cluster.restart(2).await;
    cluster.await_logged(2, OUTVOTED).await;
    cluster.client(2).put("other", "v").await.unwrap();
    assert_eq!(cluster.client(2).get("account").await.unwrap().unwrap(), BAD);
    assert_eq!(cluster.metric(2, "pontoon_diverged").await, 1);
    cluster.await_logged(0, "found that the data of n").await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn full_check_repairs_an_old_version_on_a_read_replica() {
    let mut cluster = start(1, &["--corrupt-check-time", "300ms"]).await;
    let replica = cluster.add_read_replica(&[]).await;
    let revision = cluster.client(replica).put("account", "new").await.unwrap() - 1;
    cluster.client(replica).get("account").await.unwrap();
    edit_state(&mut cluster, replica, Some(BAD)).await;
    cluster.spawn(replica);
    cluster.await_logged(replica, REPAIRED).await;
    assert!(cluster.members[replica].log().contains("checksums: "));
    cluster.await_serving(replica).await;
    let old = cluster
        .pontoon(replica, &["get", "account", "--rev", &revision.to_string()])
        .await;
    assert!(old.contains(GOOD), "{old}");
    assert_no_alarm(&cluster).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn lasting_mismatch_without_a_majority_raises_the_alarm() {
    let mut cluster = start(2, &[]).await;
    edit_value(&mut cluster, 1).await;
    cluster.restart(1).await;
    for member in 0..2 {
        let refused = wait_for(
            2 * PATIENCE + std::time::Duration::from_secs(60),
            "the alarm",
            || async { cluster.client(member).get("account").await.err() },
        )
        .await;
        assert_eq!(
            (refused.code(), refused.message()),
            (tonic::Code::DataLoss, "etcdserver: corrupt cluster")
        );
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn voter_that_needs_a_snapshot_settles_a_mismatch() {
    let mut cluster = start(3, &[]).await;
    assert!(cluster.terminate(1).await.success());
    cluster.await_serving(0).await;
    for value in ["purged", "last"] {
        cluster.client(0).put("other", value).await.unwrap();
    }
    // The repair of a log purges it.
    assert!(cluster.terminate(0).await.success());
    flip_bit_of(
        &files_below(&cluster.members[0].own_path("wal"), "wal"),
        b"purged",
    )
    .unwrap();
    edit_value(&mut cluster, 2).await;
    cluster.spawn(2);
    cluster.restart(0).await;
    cluster.await_logged(0, "no version has a majority").await;
    // Two transfers end any attempt to send a snapshot that began before the mismatch.
    for target in [2, 0] {
        let id = format!("{:x}", cluster.member_id(target).await);
        cluster
            .pontoon(cluster.leader().await, &["move-leader", &id])
            .await;
    }

    cluster.spawn(1);
    cluster.await_logged(2, REPAIRED).await;
    assert_serves_good_value(&cluster, 2).await;
    assert_no_alarm(&cluster).await;
}

/// Member 1 catches up from the wrong member while the healthy one is down, and restarts before that one returns.
#[test(multi_thread)]
#[ignore = "slow"]
async fn voter_that_copied_a_wrong_entry_does_not_outvote_the_healthy_member() {
    let mut cluster = Cluster::start(3).await;
    assert!(cluster.terminate(1).await.success());
    cluster.await_serving(0).await;
    cluster.client(0).put("account", GOOD).await.unwrap();
    assert_serves_good_value(&cluster, 2).await;
    assert!(cluster.terminate(0).await.success());
    edit_value(&mut cluster, 2).await;
    cluster.spawn(2);
    cluster.restart(1).await;
    assert_eq!(cluster.client(1).get("account").await.unwrap().unwrap(), BAD);
    assert!(cluster.terminate(1).await.success());
    cluster.restart(1).await;

    cluster.spawn(0);
    cluster.await_logged(0, "copied from n3").await;
    assert!(!cluster.members[0].log().contains(OUTVOTED));
    assert_serves_good_value(&cluster, 0).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn voter_that_repaired_its_log_with_a_wrong_entry_does_not_outvote_the_healthy_member() {
    let mut cluster = Cluster::start(3).await;
    cluster.client(0).put("account", GOOD).await.unwrap();
    cluster.client(0).put("later", "v").await.unwrap();
    for member in 0..3 {
        assert_serves_good_value(&cluster, member).await;
    }
    for member in 0..2 {
        assert!(cluster.terminate(member).await.success());
    }
    edit_value(&mut cluster, 2).await;
    let segments = crate::support::files::files_below(&cluster.members[1].own_path("wal"), "wal");
    let bytes = std::fs::read(&segments[0]).unwrap();
    let at = bytes
        .windows(GOOD.len())
        .position(|it| it == GOOD.as_bytes())
        .unwrap();
    let damaged = [&bytes[..at - 20], &[0; 40], &bytes[at + 20..]].concat();
    std::fs::write(&segments[0], damaged).unwrap();
    std::fs::remove_dir_all(cluster.members[1].own_path("state")).unwrap();
    cluster.spawn(2);
    cluster.restart(1).await;
    assert_eq!(cluster.client(1).get("account").await.unwrap().unwrap(), BAD);

    cluster.spawn(0);
    cluster.await_logged(0, "copied from n3").await;
    assert!(!cluster.members[0].log().contains(OUTVOTED));
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn voter_that_caught_up_counts_again_once_all_voters_have_agreed() {
    let mut cluster = Cluster::start(3).await;
    assert!(cluster.terminate(1).await.success());
    cluster.await_serving(0).await;
    cluster.client(0).put("account", GOOD).await.unwrap();
    assert_serves_good_value(&cluster, 2).await;
    assert!(cluster.terminate(2).await.success());
    cluster.restart(1).await;
    let wal = cluster.members[1].own_path("wal");
    let await_sources = async |count: usize| {
        wait_for(PATIENCE, "the stored sources", || async {
            (files_below(&wal, "source").len() == count).then_some(())
        })
        .await;
    };
    await_sources(1).await;
    cluster.restart(2).await;
    await_sources(0).await;

    edit_value(&mut cluster, 2).await;
    cluster.spawn(2);
    cluster.await_logged(2, REPAIRED).await;
    assert_serves_good_value(&cluster, 2).await;
}

/// Member 2 runs with a wrong entry, member 1 is stopped and has lost a later one, and member 0 is stopped.
async fn with_a_wrong_and_a_lost_entry() -> Cluster {
    let mut cluster = start(3, &[]).await;
    for value in ["before", "damaged entry", "after", "last"] {
        cluster.client(1).put("other", value).await.unwrap();
    }
    for member in [0, 2] {
        cluster.await_serving(member).await;
    }
    (0..2).for_each(|member| cluster.kill(member));
    edit_value(&mut cluster, 2).await;
    flip_bit_of(
        &files_below(&cluster.members[1].own_path("wal"), "wal"),
        b"damaged entry",
    )
    .unwrap();
    std::fs::remove_dir_all(cluster.members[1].own_path("state")).unwrap();
    cluster.spawn(2);
    cluster.status(2).await;
    cluster
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn member_with_a_lost_entry_settles_the_mismatch_of_the_others() {
    let mut cluster = with_a_wrong_and_a_lost_entry().await;
    cluster.spawn(0);
    for member in [0, 2] {
        cluster.await_logged(member, "no version has a majority").await;
    }
    cluster.spawn(1);
    cluster.await_logged(2, REPAIRED).await;
    assert_serves_good_value(&cluster, 2).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn log_repair_takes_only_the_lost_entries_from_a_diverged_member() {
    let mut cluster = with_a_wrong_and_a_lost_entry().await;
    cluster.spawn(1);
    assert_serves_good_value(&cluster, 1).await;
}
