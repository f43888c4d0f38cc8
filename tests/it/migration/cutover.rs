//! `pontoon import` copies a live cluster and follows it until the clients switch over.

use std::process::Command;

use pontoon::pb::etcdserverpb::lease_client::LeaseClient;
use pontoon::pb::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, PutRequest};
use pontoon::pb::mvccpb::KeyValue;

use crate::storage::backup::{all, call, fails, fill, lease_ids, leases, pontoon_as_etcd, succeeds};
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::etcd::Etcd;
use crate::support::process::{await_exit, kill_and_reap, signal, spawn_logged, tail, wait_for};
use crate::support::rpc::{Client, Request, channel, put_request};

/// Asserts that both clusters have the same keys, values and leases, which is all that an import copies.
async fn assert_same_keys(source: &str, target: &str) {
    let pairs = |kvs: Vec<KeyValue>| -> Vec<(Vec<u8>, Vec<u8>, i64)> {
        kvs.into_iter()
            .map(|kv| (kv.key.to_vec(), kv.value.to_vec(), kv.lease))
            .collect()
    };
    let theirs = all(&mut Client::new(source), 0).await.unwrap().0;
    let ours = all(&mut Client::new(target), 0).await.unwrap().0;
    assert_eq!(pairs(theirs), pairs(ours));
    assert_eq!(leases(source).await, leases(target).await);
}

async fn check_import_until_cutover(source: Etcd) {
    let cluster = Cluster::start(1).await;
    let from = &source.endpoint;
    let to = &cluster.members[0].client_url;
    fill(from).await;
    let import = ["import", "--from", from, "--to", to, "--until-caught-up"];
    let output = succeeds(&import);
    assert!(
        output.starts_with("imported ") && output.contains("2 leases"),
        "{output}"
    );
    assert_same_keys(from, to).await;

    // An accidental second import is rejected. `--resume` applies the changes made since the first.
    let output = fails(&import);
    assert!(output.contains("into an empty cluster"), "{output}");
    let output = fails(&["import", "--from", to, "--to", to]);
    assert!(output.contains("are the same cluster"), "{output}");
    let mut writer = source.client();
    writer.put("key 0", "changed").await.unwrap();
    let gone = DeleteRangeRequest {
        key: b"large".to_vec().into(),
        ..Default::default()
    };
    call(&mut writer, Request::Delete(gone)).await;
    succeeds(&[&import[..], &["--resume"]].concat());
    assert_same_keys(from, to).await;

    // The import follows the source until it is interrupted.
    let log = cluster.dir().join("import.log");
    let mut command = Command::new(BINARY);
    command.args(["import", "--from", from, "--to", to, "--resume"]);
    let mut following = spawn_logged(&mut command, &log);
    wait_for(PATIENCE, "the import to catch up", || {
        let found = tail(&log).contains("caught up");
        async move { found.then_some(()) }
    })
    .await;
    for number in 0..200 {
        let key = format!("more/{}", number % 60);
        writer.put(&key, &number.to_string()).await.unwrap();
    }
    let mut lessor = LeaseClient::new(channel(from));
    lessor
        .lease_grant(LeaseGrantRequest { id: 79, ttl: 7000 })
        .await
        .unwrap();
    let leased = PutRequest {
        lease: 79,
        ..put_request(b"leased/late", b"v")
    };
    call(&mut writer, Request::Put(leased)).await;
    lessor
        .lease_revoke(pontoon::pb::etcdserverpb::LeaseRevokeRequest { id: 77 })
        .await
        .unwrap();
    wait_for(PATIENCE, "the revoked lease to be removed", || async {
        (lease_ids(to).await == lease_ids(from).await).then_some(())
    })
    .await;
    signal(&following, "INT");
    let status = tokio::time::timeout(PATIENCE, await_exit(&mut following)).await;
    kill_and_reap(&mut following);
    assert!(status.unwrap().success(), "{}", tail(&log));
    assert!(tail(&log).contains("clients can now switch"), "{}", tail(&log));
    assert_same_keys(from, to).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn import_copies_and_follows_a_live_pontoon_until_cutover() {
    check_import_until_cutover(pontoon_as_etcd().await).await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn import_copies_and_follows_a_live_etcd_until_cutover() {
    check_import_until_cutover(Etcd::start(&Etcd::binary()).await).await;
}

/// Pauses one of the target cluster's members during the import.
async fn check_import_failover(source: Etcd) {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let paused = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    fill(&source.endpoint).await;
    // List the member to be paused first, so that the import uses it.
    let targets = [paused, other, leader].map(|member| &*cluster.members[member].client_url);
    let log = cluster.dir().join("import.log");
    let mut command = Command::new(BINARY);
    command.args([
        "import",
        "--command-timeout",
        "2s",
        "--from",
        &source.endpoint,
        "--to",
        &targets.join(","),
    ]);
    let mut importing = spawn_logged(&mut command, &log);
    wait_for(PATIENCE, "the import to catch up", || {
        let found = tail(&log).contains("caught up");
        async move { found.then_some(()) }
    })
    .await;
    cluster.pause(paused);
    let mut writer = source.client();
    for number in 0..20 {
        writer.put(&format!("late {number}"), "x").await.unwrap();
    }
    wait_for(PATIENCE, "the late writes to be imported", || async {
        cluster.client(other).get("late 19").await.ok()?.map(drop)
    })
    .await;
    signal(&importing, "INT");
    let status = tokio::time::timeout(PATIENCE, await_exit(&mut importing)).await;
    kill_and_reap(&mut importing);
    cluster.resume(paused);
    assert!(status.unwrap().success(), "{}", tail(&log));
    assert_same_keys(&source.endpoint, &cluster.members[other].client_url).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn import_from_pontoon_fails_over_to_another_member() {
    check_import_failover(pontoon_as_etcd().await).await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn import_from_etcd_fails_over_to_another_member() {
    check_import_failover(Etcd::start(&Etcd::binary()).await).await;
}
