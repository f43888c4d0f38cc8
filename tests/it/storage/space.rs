//! Small quotas and volumes work, and space is reclaimed after they fill up.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::future::join_all;
use pontoon::internals::free_bytes;
use pontoon::pb::etcdserverpb::alarm_request::AlarmAction;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon::pb::etcdserverpb::{
    AlarmMember, AlarmRequest, CompactionRequest, DeleteRangeRequest, SnapshotRequest,
};
use tokio::task::JoinSet;
use tonic::Code;

use super::reclaim::await_writes;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;
use crate::support::rpc::{Request, channel};
use crate::support::small_disk::SmallDisk;

async fn disarm(cluster: &Cluster) {
    let mut maintenance = MaintenanceClient::new(channel(&cluster.members[0].client_url));
    for AlarmMember { member_id, alarm } in cluster.alarms(0).await {
        let action = AlarmAction::Deactivate as i32;
        let request = AlarmRequest {
            action,
            member_id,
            alarm,
        };
        maintenance.alarm(request).await.unwrap();
    }
}

/// Returns the revision of the delete.
async fn delete(cluster: &Cluster, key: &str, range_end: &str) -> i64 {
    let request = DeleteRangeRequest {
        key: key.to_string().into(),
        range_end: range_end.to_string().into(),
        prev_kv: false,
    };
    let deleted = cluster.client(0).call(Request::Delete(request)).await;
    deleted.unwrap().revision()
}

/// Overwrites five keys with `mebibytes` MiB in total, and compacts after each MiB.
async fn overwrite(cluster: &Cluster, mebibytes: usize) {
    let value = "v".repeat((1 << 20) / 10);
    let mut client = cluster.client(0);
    for number in 1..=10 * mebibytes {
        let put = client.put(&format!("key/{}", number % 5), &value).await;
        let revision = put.unwrap_or_else(|error| panic!("put {number}: {error}"));
        if number % 10 == 0 {
            client.compact(revision).await.unwrap();
        }
    }
    assert_eq!(cluster.alarms(0).await, []);
}

async fn make_first_member_leader(cluster: &Cluster) {
    let name = &cluster.members[0].name;
    cluster.pontoon(0, &["move-leader", name]).await;
}

/// Starts members on their own volumes. The cluster must be dropped before the volumes.
async fn start_on_volumes(members: usize, size: &str) -> (Vec<SmallDisk>, Cluster) {
    start_on_volumes_with(members, size, &[]).await
}

async fn start_on_volumes_with(members: usize, size: &str, flags: &[&str]) -> (Vec<SmallDisk>, Cluster) {
    let mut cluster = Cluster::prepare(members, flags).await;
    let disks = cluster
        .members
        .iter()
        .map(|member| SmallDisk::at(&member.data_dir(), size))
        .collect();
    cluster.start_all().await;
    (disks, cluster)
}

#[test]
#[ignore = "slow"]
async fn small_quota_is_not_used_up_by_garbage() {
    for quota in [32, 8] {
        let bytes = (quota << 20).to_string();
        let cluster = Cluster::start_with(1, &["--quota-backend-bytes", &bytes]).await;
        overwrite(&cluster, 2 * quota).await;
    }
}

#[test]
#[ignore = "needs root"]
async fn small_volume_accepts_more_writes_than_its_size() {
    let (_disks, cluster) = start_on_volumes(1, "64m").await;
    overwrite(&cluster, 100).await;
}

/// With this flag, a snapshot covers the compaction before its garbage is collected, and no entry follows.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn idle_member_frees_the_garbage_that_its_snapshot_retains() {
    const VOLUME_MIB: u64 = 256;
    let size = format!("{VOLUME_MIB}m");
    let (disks, cluster) = start_on_volumes_with(1, &size, &["--snapshot-count=1"]).await;
    let used_mib = || VOLUME_MIB - (free_bytes(disks[0].path()).unwrap() >> 20);
    let value = "v".repeat(2000);
    let writers = (0..64).map(|writer| {
        let mut client = cluster.client(0);
        let value = &value;
        async move {
            for number in 0..500 {
                client
                    .put(&format!("key/{writer}/{number}"), value)
                    .await
                    .unwrap();
            }
        }
    });
    join_all(writers).await;
    assert!(used_mib() > 60);
    let revision = delete(&cluster, "key/", "key0").await;
    let compact = CompactionRequest {
        revision,
        physical: false,
    };
    cluster.client(0).call(Request::Compact(compact)).await.unwrap();
    wait_for(3 * PATIENCE, "the space to be freed", || async {
        (used_mib() < 45).then_some(())
    })
    .await;
}

#[test]
#[ignore = "needs root"]
async fn doctor_warns_when_a_volume_cannot_receive_a_snapshot() {
    let (_disks, cluster) = start_on_volumes(2, "96m").await;
    let warns = || async {
        cluster
            .pontoon(0, &["doctor"])
            .await
            .contains("to receive a snapshot")
    };
    assert!(!warns().await);
    let value = "v".repeat(100_000);
    for number in 0..450 {
        cluster.client(0).put(&number.to_string(), &value).await.unwrap();
    }
    wait_for(PATIENCE, "the warning", || async { warns().await.then_some(()) }).await;
}

#[test]
#[ignore = "needs root"]
async fn concurrent_backups_succeed_on_a_full_volume() {
    let (_disks, cluster) = start_on_volumes(1, "96m").await;
    let value = "v".repeat(500_000);
    let mut stored = 0;
    while cluster.client(0).put(&stored.to_string(), &value).await.is_ok() {
        stored += 1;
    }
    assert!(stored > 100, "{stored}");
    let backups = (0..4).map(|_| async {
        let mut client = MaintenanceClient::new(channel(&cluster.members[0].client_url));
        let mut stream = client.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
        let mut bytes = 0;
        while let Some(message) = stream.message().await.unwrap() {
            bytes += message.blob.len();
        }
        assert!(bytes > stored * value.len());
    });
    join_all(backups).await;
}

/// The old snapshot links all files of the old engine. The second round has no entry to take a new snapshot
/// of.
#[test]
#[ignore = "gate"]
async fn defragmentation_frees_its_space_before_it_returns() {
    let cluster = Cluster::start_with(1, &["--snapshot-count=10", "--scrub-bytes-per-second=1000"]).await;
    for number in 0..15 {
        cluster
            .client(0)
            .put(&number.to_string(), &"v".repeat(100_000))
            .await
            .unwrap();
    }
    let links = || {
        let files = std::fs::read_dir(cluster.members[0].own_path("snapshots"))
            .unwrap()
            .flatten();
        let values = files.filter(|file| file.path().extension().is_some_and(|it| it == "values"));
        Vec::from_iter(values.filter_map(|file| Some(file.metadata().ok()?.nlink())))
    };
    wait_for(PATIENCE, "a snapshot", || async {
        cluster.client(0).put("small", "v").await.unwrap();
        let count = cluster
            .metric(0, "etcd_debugging_snap_save_total_duration_seconds_count")
            .await;
        (count > 0 && !links().is_empty()).then_some(())
    })
    .await;
    cluster.client(0).put("small", "v").await.unwrap();
    let descriptors = format!("/proc/{}/fd", cluster.members[0].process_id().unwrap());
    let open_files = || {
        let links = std::fs::read_dir(&descriptors).unwrap().flatten();
        Vec::from_iter(
            links.filter_map(|link| Some(std::fs::read_link(link.path()).ok()?.display().to_string())),
        )
    };
    for _ in 0..2 {
        wait_for(PATIENCE, "the scrubber to open the snapshot", || async {
            open_files()
                .iter()
                .any(|file| file.ends_with(".snapshot"))
                .then_some(())
        })
        .await;
        cluster.pontoon(0, &["defrag"]).await;
        let open = open_files();
        assert!(
            !open.iter().any(|file| file.ends_with(".values (deleted)")),
            "{open:?}"
        );
        assert_eq!(
            links(),
            [2],
            "the snapshot shares its only value file with the state"
        );
    }
}

/// Grows a file until at most this many MiB are free on a volume.
fn fill_volume(disk: &SmallDisk, free_mib: u64) -> PathBuf {
    let filler = disk.path().join("filler");
    let excess = free_bytes(disk.path()).unwrap().saturating_sub(free_mib << 20);
    let mut file = File::options().create(true).append(true).open(&filler).unwrap();
    file.write_all(&vec![0; excess as usize]).unwrap();
    filler
}

/// The entries that the full member lacks would take the low disk to the level at which it refuses data.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn follower_with_a_low_disk_keeps_up_while_another_is_full() {
    // The quota keeps the value files small, so that only the log takes space.
    let (disks, cluster) = start_on_volumes_with(5, "128m", &["--quota-backend-bytes=16MiB"]).await;
    make_first_member_leader(&cluster).await;
    let [low, full] = [3, 4];
    fill_volume(&disks[low], 15);
    fill_volume(&disks[full], 4);
    cluster.await_logged(low, "the disk is nearly full").await;
    cluster.await_logged(full, "the disk is full").await;
    // Small steps, because a member that lags far behind the leader gets a snapshot.
    for _ in 0..10 {
        overwrite(&cluster, 1).await;
        let last = cluster.figure(0, "last").await.unwrap();
        wait_for(PATIENCE, "the follower to catch up", || async {
            (cluster.status(low).await.raft_applied_index >= last).then_some(())
        })
        .await;
    }
}

/// The member's disk fills up after it has applied its own alarm.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn member_with_a_full_disk_clears_its_alarm_when_the_others_are_back() {
    const FULL: usize = 2;
    let (disks, mut cluster) = start_on_volumes(3, "128m").await;
    make_first_member_leader(&cluster).await;
    cluster.await_serving(FULL).await;
    fill_volume(&disks[FULL], 12);
    cluster.await_logged(FULL, "started eager garbage").await;
    cluster.terminate(1).await;
    cluster.await_logged(FULL, "raised its NOSPACE alarm").await;
    fill_volume(&disks[FULL], 1);
    cluster.await_logged(FULL, "the disk is full").await;

    cluster.restart(1).await;
    delete(&cluster, "entry that the member cannot apply", "").await;
    assert_eq!(cluster.alarms(0).await.len(), 1);
    await_writes(&cluster, 0).await;
    cluster.await_logged(FULL, "cleared its NOSPACE alarm").await;
}

/// It could not log the alarm's entry, which would then wait in the leader's log.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn needed_follower_with_a_full_disk_raises_no_alarm() {
    const FULL: usize = 2;
    let (disks, mut cluster) = start_on_volumes(3, "128m").await;
    make_first_member_leader(&cluster).await;
    cluster.await_serving(FULL).await;
    fill_volume(&disks[FULL], 1);
    cluster.await_logged(FULL, "the disk is full").await;
    cluster.terminate(1).await;
    // The leader admits writes until the stopped member's report has expired.
    wait_for(2 * PATIENCE, "a refusal for lack of space", || async {
        let refused = cluster.client(0).put("refused", "v").await.unwrap_err();
        (refused.code() == Code::ResourceExhausted).then_some(())
    })
    .await;
    let log = cluster.members[FULL].log();
    assert!(!log.contains("NOSPACE"), "{log}");
}

/// The entries that it lacks may replace the stopped member, or raise an operator's alarm.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn member_that_lags_on_a_full_disk_raises_no_alarm() {
    const FULL: usize = 2;
    let (disks, mut cluster) = start_on_volumes(3, "128m").await;
    make_first_member_leader(&cluster).await;
    fill_volume(&disks[FULL], 1);
    cluster.await_logged(FULL, "the disk is full").await;
    cluster.client(0).put("missed", "v").await.unwrap();
    let failed_attempts = async |cluster: &Cluster| {
        cluster
            .metric(FULL, "etcd_server_read_indexes_failed_total")
            .await
    };
    cluster.terminate(1).await;
    let before = failed_attempts(&cluster).await;
    wait_for(2 * PATIENCE, "attempts to catch up", || async {
        let log = cluster.members[FULL].log();
        assert!(!log.contains("NOSPACE"), "{log}");
        (failed_attempts(&cluster).await >= before + 2).then_some(())
    })
    .await;
    cluster.restart(1).await;
    assert_eq!(cluster.alarms(0).await, []);
}

/// Starts three members with 24 MiB of data. The last one has a small disk, and an alarm for its small quota.
async fn start_with_alarm_for_the_quota() -> (SmallDisk, Cluster) {
    const FULL: usize = 2;
    let mut cluster = Cluster::prepare(3, &["--snapshot-count=20"]).await;
    let disk = SmallDisk::at(&cluster.members[FULL].data_dir(), "128m");
    cluster.start_all().await;
    let value = "v".repeat(1 << 20);
    for number in 0..24 {
        cluster
            .client(0)
            .put(&format!("key/{number}"), &value)
            .await
            .unwrap();
    }
    cluster.terminate(FULL).await;
    cluster.set_flags(&["--quota-backend-bytes=8MiB"]);
    cluster.restart(FULL).await;
    cluster.await_logged(FULL, "raised its NOSPACE alarm").await;
    (disk, cluster)
}

/// The member has more than its reserve.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn member_without_room_for_a_snapshot_clears_its_alarm() {
    const FULL: usize = 2;
    let (disk, mut cluster) = start_with_alarm_for_the_quota().await;
    // Otherwise it could make room for the snapshot later, by purging the puts from its log.
    wait_for(PATIENCE, "the member to purge its log", || async {
        delete(&cluster, "entry that leads to a snapshot", "").await;
        (free_bytes(disk.path()).unwrap() > 88 << 20).then_some(())
    })
    .await;
    cluster.terminate(FULL).await;
    let leader = cluster.leader().await;
    let missed = cluster.figure(leader, "last").await.unwrap() + 10;
    while cluster.figure(leader, "first").await.unwrap() < missed {
        delete(&cluster, &"x".repeat(1 << 20), "").await;
    }
    fill_volume(&disk, 3);
    cluster.set_flags(&["--quota-backend-bytes=8MiB", "--disk-reserve-bytes=1MiB"]);
    cluster.spawn(FULL);
    cluster.await_logged(FULL, "no room for a snapshot").await;
    wait_for(PATIENCE, "writes to resume", || async {
        // With the space that it frees meanwhile, it could discard its state and load the snapshot.
        fill_volume(&disk, 2);
        cluster.client(0).put("small", "v").await.ok()
    })
    .await;
    let log = cluster.members[FULL].log();
    assert!(!log.contains("received a snapshot"), "{log}");
}

/// The deletes that would free the member's disk are only in the snapshot, for which that disk has no room.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn member_with_a_full_disk_replaces_its_obsolete_state() {
    const FULL: usize = 2;
    let mut cluster = Cluster::prepare(3, &["--snapshot-count=20"]).await;
    let _disk = SmallDisk::at(&cluster.members[FULL].data_dir(), "128m");
    cluster.start_all().await;
    let value = "v".repeat(1 << 20);
    let mut client = cluster.client(0);
    for number in 0..80 {
        client.put(&format!("old/{number}"), &value).await.unwrap();
    }
    cluster.await_serving(FULL).await;
    cluster.terminate(FULL).await;
    for number in 0..50 {
        client.put(&format!("new/{number}"), &value).await.unwrap();
    }
    let revision = delete(&cluster, "old/", "old0").await;
    client.compact(revision).await.unwrap();
    for member in 0..2 {
        let missed = cluster.figure(member, "last").await.unwrap() + 10;
        while cluster.figure(member, "first").await.unwrap() < missed {
            delete(&cluster, &"x".repeat(1 << 20), "").await;
        }
    }

    cluster.spawn(FULL);
    let found = wait_for(4 * PATIENCE, "the member to catch up", || async {
        cluster.client(FULL).get("new/49").await.ok()
    });
    assert_eq!(found.await, Some(value));
    assert_eq!(cluster.client(FULL).get("old/0").await.unwrap(), None);
    assert!(cluster.members[FULL].log().contains("obsolete state"));
    assert!(!cluster.members[FULL].own_path("obsolete").exists());
}

/// The member refuses the puts that precede the delete, and the leader would retain them for it forever.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn running_member_with_a_full_disk_catches_up_after_a_delete_and_a_compaction() {
    const FULL: usize = 2;
    let mut cluster = Cluster::prepare(3, &[]).await;
    let _disk = SmallDisk::at(&cluster.members[FULL].data_dir(), "128m");
    cluster.start_all().await;
    make_first_member_leader(&cluster).await;
    let value = "v".repeat(1 << 20);
    let mut client = cluster.client(0);
    for (prefix, count) in [("old", 130), ("new", 50)] {
        for number in 0..count {
            client.put(&format!("{prefix}/{number}"), &value).await.unwrap();
        }
    }
    let revision = delete(&cluster, "old/", "old0").await;
    client.compact(revision).await.unwrap();

    let found = wait_for(4 * PATIENCE, "the member to catch up", || async {
        cluster.client(FULL).get("new/49").await.ok()
    });
    assert_eq!(found.await, Some(value));
}

/// The member cannot apply the deletes that would take it below its quota.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn member_that_lags_on_a_full_disk_clears_its_alarm_for_the_quota() {
    let (disk, cluster) = start_with_alarm_for_the_quota().await;
    wait_for(2 * PATIENCE, "writes to resume", || async {
        // The member frees some space by itself.
        fill_volume(&disk, 1);
        delete(&cluster, "entry that the member cannot apply", "").await;
        cluster.client(0).put("small", "v").await.ok()
    })
    .await;
}

/// Without a quorum, entries reach the follower's log, and are all applied later.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn follower_keeps_space_for_its_unapplied_entries() {
    const VALUE_BYTES: u64 = 512 << 10;
    let (disks, mut cluster) = start_on_volumes_with(
        4,
        "128m",
        &["--election-timeout=50000", "--disk-reserve-bytes=4MiB"],
    )
    .await;
    let leader = cluster.leader().await;
    let [follower, paused @ ..] = [1, 2, 3].map(|offset| (leader + offset) % 4);
    // The space must run out before the leader's write window is full.
    let filler = fill_volume(&disks[follower], 7);
    // A member measures its disk when it starts.
    cluster.terminate(follower).await;
    cluster.restart(follower).await;
    let leader_id = cluster.status(leader).await.leader;
    let received_bytes = format!("etcd_network_peer_received_bytes_total{{From=\"{leader_id:x}\"}}");
    let received_values = async || cluster.metric(follower, &received_bytes).await / VALUE_BYTES;
    let last = cluster.figure(leader, "last").await.unwrap();

    paused.into_iter().for_each(|member| cluster.pause(member));
    let mut puts = JoinSet::new();
    let mut accepted = 0;
    loop {
        let received = received_values().await;
        let sent_at = Instant::now();
        let mut client = cluster.client(leader);
        puts.spawn(async move {
            client
                .put(&accepted.to_string(), &"v".repeat(VALUE_BYTES as usize))
                .await
        });
        let is_accepted = wait_for(PATIENCE, "the follower to accept or refuse a put", || async {
            if cluster.figure(follower, "last").await? > last + accepted {
                return Some(true);
            }
            // The leader resends a refused entry. The refusal must outlast several measurements of the disk.
            let attempts = received_values().await - received;
            (attempts > 3 && sent_at.elapsed() > Duration::from_secs(1)).then_some(false)
        });
        if !is_accepted.await {
            break;
        }
        accepted += 1;
    }
    let room = free_bytes(disks[follower].path()).unwrap() / VALUE_BYTES;
    assert!(
        (1..=room).contains(&accepted),
        "{accepted} values were accepted, and {room} can be applied"
    );

    paused.into_iter().for_each(|member| cluster.resume(member));
    puts.join_all().await;
    wait_for(PATIENCE, "the follower to apply the accepted entries", || async {
        (cluster.status(follower).await.raft_applied_index >= last + accepted).then_some(())
    })
    .await;
    std::fs::remove_file(filler).unwrap();
    wait_for(PATIENCE, "the follower to apply the refused entry", || async {
        (cluster.status(follower).await.raft_applied_index > last + accepted).then_some(())
    })
    .await;
    // A graceful shutdown persists the applied state.
    assert!(cluster.terminate(follower).await.success());
}

/// The followers cannot even log an alarm.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn writes_are_refused_while_no_quorum_has_space() {
    let (disks, cluster) = start_on_volumes(3, "128m").await;
    let leader = cluster.leader().await;
    let followers = [1, 2].map(|offset| (leader + offset) % 3);
    let fillers = followers.map(|member| fill_volume(&disks[member], 1));
    for member in followers {
        cluster.await_logged(member, "the disk is full").await;
    }
    wait_for(PATIENCE, "doctor to name the cause", || async {
        let output = cluster.try_pontoon(leader, &["doctor"]).await.err()?;
        output.contains("no majority has disk space").then_some(())
    })
    .await;
    for member in 0..3 {
        wait_for(2 * PATIENCE, "a refusal for lack of space", || async {
            let refused = cluster.client(member).put("refused", "v").await.unwrap_err();
            (refused.code() == Code::ResourceExhausted).then_some(())
        })
        .await;
    }
    fillers
        .iter()
        .for_each(|filler| std::fs::remove_file(filler).unwrap());
    await_writes(&cluster, leader).await;
    assert_eq!(cluster.client(leader).get("refused").await.unwrap(), None);
}

/// The tombstones are as large as the keys, and far larger than the reserve.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn volume_full_of_long_keys_has_room_to_delete_them() {
    let (_disks, cluster) = start_on_volumes(1, "128m").await;
    let mut client = cluster.client(0);
    let mut written = 0;
    let refused = loop {
        match client.put(&format!("key/{written:030000}"), "").await {
            Ok(_) => written += 1,
            Err(error) => break error,
        }
    };
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    assert!(written > 1000, "only {written} keys fit");
    let revision = delete(&cluster, "key/", "key0").await;
    client.compact(revision).await.unwrap();
    await_writes(&cluster, 0).await;
}

#[test(multi_thread)]
async fn requests_that_add_no_data_are_served_when_all_disks_are_low() {
    let mut cluster = Cluster::start(3).await;
    cluster.client(0).put("k", "v").await.unwrap();
    for member in 0..3 {
        cluster.kill(member);
    }
    cluster.set_flags(&["--disk-reserve-bytes", "9000000000000000"]);
    cluster.start_all().await;

    let refused = cluster.client(0).put("k", "w").await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    let revision = delete(&cluster, "k", "").await;
    cluster.client(0).compact(revision).await.unwrap();
    assert_ne!(cluster.alarms(0).await, []);
}

/// Two thirds of the keys are deleted, so garbage collection has to copy the rest on disks that are nearly
/// full.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn space_is_reclaimed_after_all_volumes_fill_up() {
    let (_disks, cluster) = start_on_volumes(3, "96m").await;
    let value = "v".repeat(100_000);
    let key = |number: usize| format!("{}/{number}", ["kept", "lost", "lost"][number % 3]);
    let mut written = 0;
    let refused = loop {
        match cluster.client(0).put(&key(written), &value).await {
            Ok(_) => written += 1,
            // The leader's disk ran low first, and it is transferring leadership.
            Err(error) if error.code() == Code::Unavailable => {}
            Err(error) => break error,
        }
    };
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    assert!(written > 500, "only {written} values fit");

    let revision = delete(&cluster, "lost/", "lost0").await;
    cluster.client(0).compact(revision).await.unwrap();
    let mut added = 0;
    while added < written / 4 {
        wait_for(PATIENCE, "space to come back", || async {
            disarm(&cluster).await;
            cluster.client(0).put(&format!("new/{added}"), &value).await.ok()
        })
        .await;
        added += 1;
    }
    for member in 0..3 {
        cluster.await_serving(member).await;
        assert_eq!(
            cluster.client(member).get(&key(0)).await.unwrap().as_ref(),
            Some(&value)
        );
    }
}
