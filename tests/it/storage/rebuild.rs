//! A member rebuilds its applied state from its snapshot and log, as it does after a power loss.
//!
//! `tests/fixtures/data-dir-1-stuck.tar.gz` is the data directory of a member `n1` on which 0.1.0 fails to
//! start with "live bytes were not moved". It was written by the steps of `rebuild_after_compaction_starts`.

use pontoon::pb::etcdserverpb::TxnRequest;
use pontoon::pb::etcdserverpb::request_op::Request as Op;

use super::fixtures::unpack;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::files::{files_below, flip_bit};
use crate::support::process::wait_for;
use crate::support::rpc::{Request, op, put_request};

const FLAGS: [&str; 2] = ["--snapshot-count", "20"];
const STATE: &str = "member/pontoon/state";

/// Large enough to be stored in a value file.
fn value(letter: &str) -> String {
    letter.repeat(1000)
}

async fn restart(cluster: &mut Cluster) {
    assert!(cluster.terminate(0).await.success());
    cluster.restart(0).await;
}

async fn take_snapshot(cluster: &Cluster) {
    for _ in 0..25 {
        cluster.client(0).put("small", "v").await.unwrap();
    }
    let snapshots = cluster.members[0].data_dir().join("member/pontoon/snapshots");
    wait_for(PATIENCE, "a snapshot", || async {
        files_below(&snapshots, "snapshot").pop()
    })
    .await;
}

/// Starts the member and waits until it has garbage-collected the value files that it started with.
async fn start_and_collect(cluster: &mut Cluster) {
    cluster.restart(0).await;
    let state = cluster.members[0].data_dir().join(STATE);
    wait_for(PATIENCE, "garbage collection", || async {
        (files_below(&state, "values").len() == 1).then_some(())
    })
    .await;
}

async fn assert_values(cluster: &Cluster, expected: &[(&str, &str)]) {
    for (key, letter) in expected {
        let found = cluster.client(0).get(key).await.unwrap();
        assert_eq!(found, Some(value(letter)), "{key}");
    }
}

/// Compaction removes the first version in a block, so the block has a different key after the rebuild.
#[test]
#[ignore = "gate"]
async fn rebuild_after_compaction_starts() {
    let mut cluster = Cluster::start_with(1, &FLAGS).await;
    let put = |key: &str| op(Op::RequestPut(put_request(key.as_bytes(), value(key).as_bytes())));
    let one_block = TxnRequest {
        success: ["a", "b", "c"].map(put).into(),
        ..TxnRequest::default()
    };
    let written = cluster.client(0).call(Request::Txn(one_block)).await;
    written.unwrap();
    restart(&mut cluster).await;
    let revision = cluster.client(0).put("a", &value("A")).await.unwrap();
    cluster.client(0).compact(revision).await.unwrap();
    take_snapshot(&cluster).await;
    assert!(cluster.terminate(0).await.success());
    std::fs::remove_dir_all(cluster.members[0].data_dir().join(STATE)).unwrap();

    start_and_collect(&mut cluster).await;
    assert_values(&cluster, &[("a", "A"), ("b", "b"), ("c", "c")]).await;
}

#[test]
async fn data_directory_stuck_under_0_1_0_starts() {
    let mut cluster = Cluster::prepare(1, &FLAGS).await;
    unpack("data-dir-1-stuck.tar.gz", &cluster.members[0].data_dir());
    start_and_collect(&mut cluster).await;
    assert_values(&cluster, &[("a", "A"), ("b", "b"), ("c", "c")]).await;
}

#[test]
#[ignore = "gate"]
async fn damaged_dead_record_is_ignored() {
    let mut cluster = Cluster::start_with(1, &FLAGS).await;
    cluster.client(0).put("k", &value("d")).await.unwrap();
    restart(&mut cluster).await;
    let revision = cluster.client(0).put("k", &value("l")).await.unwrap();
    cluster.client(0).compact(revision).await.unwrap();
    take_snapshot(&cluster).await;
    assert!(cluster.terminate(0).await.success());
    // Corrupt the value length in the first record of each file.
    for file in files_below(&cluster.members[0].data_dir().join(STATE), "values") {
        flip_bit(&file, 7);
    }

    start_and_collect(&mut cluster).await;
    assert_values(&cluster, &[("k", "l")]).await;
}
