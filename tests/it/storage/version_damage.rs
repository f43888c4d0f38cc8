//! Members restore single damaged versions from each other, and keep serving without those that have no copy.
//!
//! The cases that need no real process are in `src/simulation/plans/`.

use pontoon::pb::etcdserverpb::compare::{CompareResult, CompareTarget};
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::pb::etcdserverpb::request_op::Request;
use pontoon::pb::etcdserverpb::watch_client::WatchClient;
use pontoon::pb::etcdserverpb::watch_request::RequestUnion;
use pontoon::pb::etcdserverpb::{Compare, TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use tokio_stream::StreamExt;

use super::fixtures::unpack;
use super::repair::{await_output, leave_only_on_disk, start_with_purged_logs, value_files};
use crate::cluster::upgrade::assert_fixture_contents;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::files::{files_below, flip_bit_of};
use crate::support::process::wait_for;
use crate::support::proxy::Link;
use crate::support::rpc::{channel, op, put_request};

const NO_SCRUBBER: [&str; 2] = ["--scrub-bytes-per-second", "0"];
const LOST: &str = "a required version is damaged";
/// The revision of `key-0`. The other keys follow it.
const FIRST_REVISION: usize = 4;

fn key(number: usize) -> String {
    format!("key-{number}")
}

fn value(number: usize) -> String {
    format!("value number {number} {}", "v".repeat(600))
}

/// Three keys, which usually share one block.
async fn start(size: usize, flags: &[&str]) -> Cluster {
    let mut cluster = start_with_purged_logs(size, flags).await;
    for number in 0..3 {
        let revision = cluster.client(0).put(&key(number), &value(number)).await.unwrap();
        assert_eq!(revision as usize, FIRST_REVISION + number);
    }
    leave_only_on_disk(&mut cluster, &value(2)).await;
    cluster
}

/// Damages every copy on a member's disk.
fn damage(cluster: &Cluster, member: usize, needle: &str) {
    let files = ["state", "snapshots"]
        .map(|dir| value_files(cluster, member, dir))
        .concat();
    assert!(std::iter::from_fn(|| flip_bit_of(&files, needle.as_bytes())).count() > 0);
}

/// Kills a member, and removes what it could not trust after a power cut.
fn cut_power(cluster: &mut Cluster, member: usize) {
    cluster.kill(member);
    std::fs::remove_dir_all(cluster.members[member].own_path("state")).unwrap();
}

/// Three members, none of which can read the returned key.
pub async fn cluster_with_a_lost_value() -> (Cluster, String) {
    let mut cluster = start(3, &[]).await;
    for member in 0..3 {
        cut_power(&mut cluster, member);
        damage(&cluster, member, &value(1));
    }
    cluster.start_all().await;
    (cluster, key(1))
}

async fn assert_serves(cluster: &Cluster, member: usize, numbers: &[usize]) {
    cluster.await_serving(member).await;
    for number in numbers {
        assert_eq!(
            cluster.client(member).get(&key(*number)).await.unwrap(),
            Some(value(*number))
        );
    }
}

/// The first response after the watch has been created.
async fn watch_from_start(cluster: &Cluster, member: usize, number: usize) -> WatchResponse {
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: key(number).into(),
            start_revision: 2,
            ..Default::default()
        })),
    };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut client = WatchClient::new(channel(&cluster.members[member].client_url));
    let mut responses = client.watch(requests).await.unwrap().into_inner().skip(1);
    tokio::time::timeout(PATIENCE, responses.next())
        .await
        .unwrap()
        .unwrap()
        .unwrap()
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn running_members_restore_different_versions_from_each_other() {
    let mut cluster = start(3, &NO_SCRUBBER).await;
    (0..3).for_each(|member| damage(&cluster, member, &value(member)));

    // A read, a watch, and a command that another member has proposed each find the damage.
    let refused = cluster.client(0).get(&key(0)).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::Unavailable);
    let watched = watch_from_start(&cluster, 1, 1).await;
    assert_eq!(watched.events[0].kv.as_ref().unwrap().value, value(1));
    assert_eq!(
        cluster.pontoon(1, &["put", &key(2), "--ignore-value"]).await,
        "OK\n"
    );
    for member in 0..3 {
        cluster.await_logged(member, "repaired damaged data from n").await;
        assert_serves(&cluster, member, &[0, 1, 2]).await;
        assert!(!cluster.members[member].log().contains("restarting"));
    }

    // The snapshots are healthy too.
    (0..3).for_each(|member| cut_power(&mut cluster, member));
    (0..3).for_each(|member| cluster.spawn(member));
    for member in 0..3 {
        assert_serves(&cluster, member, &[0, 1, 2]).await;
        assert_eq!(cluster.metric(member, "pontoon_repaired").await, 0);
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn version_without_a_copy_fails_only_its_own_reads_until_it_is_compacted() {
    let mut cluster = start(1, &[]).await;
    cut_power(&mut cluster, 0);
    damage(&cluster, 0, &value(1));
    cluster.restart(0).await;
    let name = format!("\"key-1\" at revision {}", FIRST_REVISION + 1);
    cluster.await_logged(0, r#""key":"key-1""#).await;
    await_output(&cluster, 0, "doctor", &name).await;
    assert_eq!(cluster.metric(0, "pontoon_damaged_versions").await, 1);

    assert_serves(&cluster, 0, &[0, 2]).await;
    assert_eq!(watch_from_start(&cluster, 0, 2).await.events.len(), 1);
    assert!(
        watch_from_start(&cluster, 0, 1)
            .await
            .cancel_reason
            .contains(LOST)
    );
    assert!(cluster.pontoon(0, &["defrag"]).await.contains("Finished"));
    let backup = cluster.dir().join("backup.db");
    let backup = backup.to_str().unwrap();
    for args in [
        &["get", "key-1"][..],
        &["get", "key-", "--prefix"],
        &["put", "key-1", "--ignore-value"],
        &["snapshot", "save", backup],
    ] {
        let output = cluster.try_pontoon(0, args).await.unwrap_err();
        assert!(
            output.contains(LOST) && !output.contains("number"),
            "{args:?}: {output}"
        );
    }
    let saved = cluster
        .pontoon(0, &["snapshot", "save", "--skip-damaged", backup])
        .await;
    assert!(
        saved.contains("Snapshot saved") && saved.contains(&name),
        "{saved}"
    );

    let output = cluster
        .try_pontoon(0, &["put", "key-1", "new", "--prev-kv"])
        .await
        .unwrap_err();
    assert!(output.contains("the write was applied"), "{output}");
    assert_eq!(cluster.client(0).get("key-1").await.unwrap().unwrap(), "new");
    let revision = cluster.client(0).put("last", "v").await.unwrap();
    cluster.client(0).compact(revision).await.unwrap();
    cluster.await_metric(0, "pontoon_damaged_versions", 0).await;

    let plan = cluster
        .pontoon(0, &["revert", "key-", "--prefix", "--from", backup])
        .await;
    assert!(plan.contains("0 to create, 0 to update, 1 to delete"), "{plan}");
    assert!(
        cluster
            .pontoon(0, &["snapshot", "save", backup])
            .await
            .contains("Snapshot saved")
    );
}

/// The small blocks that 0.5.0 has written are in the snapshot file itself.
#[test(multi_thread)]
#[ignore = "slow"]
async fn member_restores_a_small_version_of_its_snapshot_from_the_others() {
    let mut cluster = Cluster::prepare(1, &NO_SCRUBBER).await;
    unpack("data-dir-0.5.0.tar.gz", &cluster.members[0].data_dir());
    cluster.restart(0).await;
    let url = cluster.members[0].client_url.clone();
    for _ in 0..2 {
        let member = cluster.one_more().await;
        cluster.set_bootstrap_flags(member, &["--join", &url]);
        cluster.restart(member).await;
    }
    cut_power(&mut cluster, 0);
    let segments = files_below(&cluster.members[0].own_path("wal"), "wal");
    flip_bit_of(&segments, b"first 50").unwrap();
    let mut snapshots = files_below(&cluster.members[0].own_path("snapshots"), "snapshot");
    snapshots.reverse();
    flip_bit_of(&snapshots, b"key/050").unwrap();
    cluster.restart(0).await;
    assert_fixture_contents(&cluster).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn compare_that_finds_damage_in_a_range_is_not_proposed() {
    let cluster = start(1, &NO_SCRUBBER).await;
    damage(&cluster, 0, &value(1));
    let txn = TxnRequest {
        compare: vec![Compare {
            key: "key-".into(),
            range_end: "key.".into(),
            target: CompareTarget::Value.into(),
            result: CompareResult::NotEqual.into(),
            target_union: None,
        }],
        success: vec![op(Request::RequestPut(put_request(b"k", b"v")))],
        failure: Vec::new(),
    };
    let refused = KvClient::new(channel(&cluster.members[0].client_url))
        .txn(txn)
        .await
        .unwrap_err();
    assert!(refused.message().contains("damaged"), "{refused}");
    assert_eq!(cluster.client(0).get("k").await.unwrap(), None);
}

/// The copy takes eight seconds.
#[test(multi_thread)]
#[ignore = "slow"]
async fn large_version_is_restored_over_a_slow_link() {
    let mut cluster = start_with_purged_logs(3, &NO_SCRUBBER).await;
    let large = value(0) + &"v".repeat(1_000_000);
    cluster.client(0).put(&key(0), &large).await.unwrap();
    leave_only_on_disk(&mut cluster, &value(0)).await;
    damage(&cluster, 0, &value(0));
    (1..3).for_each(|member| cluster.set_link(member, Link::Throttled(1)));
    let read = wait_for(PATIENCE, "the repair", || async {
        cluster.client(0).get(&key(0)).await.ok()?
    });
    assert!(read.await == large);
}
