//! Repairs, restores, recoveries and takeovers of a cluster with authentication.

use super::*;
use crate::storage::backup::succeeds;
use crate::support::cli::recover;
use crate::support::etcd::Etcd;
use crate::support::files::{files_below, flip_bit_of};
use crate::support::rpc::enable_auth;

#[test(multi_thread)]
#[ignore = "slow"]
async fn damaged_member_repairs_itself_at_startup_with_its_key_or_a_new_one() {
    let mut cluster = start(3).await;
    for (member, changes_key) in [(1, false), (2, true)] {
        let value = format!("the value that n{} loses", member + 1);
        root(&cluster, 0)
            .put(put_request(b"lost", value.as_bytes()))
            .await
            .unwrap();
        put_value(&cluster, member).await;
        assert!(cluster.terminate(member).await.success());
        let own = cluster.members[member].own_path("");
        flip_bit_of(&files_below(&own.join("wal"), "wal"), value.as_bytes()).unwrap();
        // Only another member has a copy now.
        std::fs::remove_dir_all(own.join("state")).unwrap();
        await_value(&cluster, 0).await;
        if changes_key {
            change_key(&cluster, 0).await;
        }
        cluster.spawn(member);
        await_protected(&cluster, member).await;
        assert_eq!(
            root(&cluster, member).get("lost").await.unwrap().unwrap().value,
            value
        );
        assert!(cluster.members[member].log().contains("repaired"));
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn restored_cluster_gets_its_own_key_before_its_data() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup.db");
    let backup = backup.to_str().unwrap();
    let old = {
        let source = start(1).await;
        as_root(&source, 0, &["snapshot", "save", backup]).await;
        stored_key(&source, 0)
    };
    let mut cluster = Cluster::prepare(3, &[]).await;
    let capture = Capture::install(&mut cluster);
    let data_dir = cluster.members[1].data_dir();
    succeeds(&[
        "snapshot",
        "restore",
        backup,
        "--name=n2",
        "--data-dir",
        data_dir.to_str().unwrap(),
    ]);
    (0..3).for_each(|member| cluster.spawn(member));
    for member in 0..3 {
        cluster.await_logged(member, "ready to serve").await;
        assert!(is_closed(&cluster, member).await);
        await_value(&cluster, member).await;
        assert!(!accepts_key(&cluster, member, &old).await);
    }
    assert!(!capture.contains(VALUE));
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn recovered_member_refuses_its_former_key() {
    let mut cluster = start(3).await;
    let old = stored_key(&cluster, 0);
    (0..3).for_each(|member| cluster.kill(member));
    let recovered = recover(&cluster.members[0].data_dir(), &[]);
    assert!(recovered.status.success(), "{recovered:?}");
    cluster.spawn(0);
    await_value(&cluster, 0).await;
    assert!(is_closed(&cluster, 0).await);
    assert!(!accepts_key(&cluster, 0, &old).await);
    let token = as_root(&cluster, 0, &["member", "token"]).await;
    let url = cluster.members[0].client_url.clone();
    cluster.wipe(1);
    cluster.set_bootstrap_flags(1, &["--join", &url, "--join-token", token.trim()]);
    cluster.spawn(1);
    await_protected(&cluster, 1).await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn takeover_from_etcd_with_authentication_closes_the_peer_port() {
    let mut cluster = Cluster::prepare(3, &[]).await;
    let pontoon = cluster.members[0].binary.clone();
    let capture = Capture::install(&mut cluster);
    for member in 0..3 {
        cluster.members[member].binary = Etcd::binary();
        cluster.spawn(member);
    }
    cluster.await_ready().await;
    enable_auth(&cluster.members[0].client_url, PASSWORD).await;
    put_value(&cluster, 0).await;
    for member in 0..3 {
        await_value(&cluster, member).await;
    }
    (0..3).for_each(|member| cluster.request_stop(member));
    for member in 0..3 {
        cluster.ends(member).await;
        cluster.members[member].binary = pontoon.clone();
    }
    assert!(capture.contains(VALUE), "etcd does not encrypt");
    capture.streams.lock().iter_mut().for_each(Vec::clear);
    (0..3).for_each(|member| cluster.spawn(member));
    for member in 0..3 {
        await_value(&cluster, member).await;
        assert!(is_closed(&cluster, member).await);
    }
    assert!(!capture.contains(VALUE));
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn damaged_member_repairs_itself_from_one_that_has_an_older_key() {
    let mut cluster = start(3).await;
    let value = b"the value that n1 loses";
    root(&cluster, 0).put(put_request(b"lost", value)).await.unwrap();
    put_value(&cluster, 2).await;
    assert!(cluster.terminate(2).await.success());
    await_value(&cluster, 0).await;
    change_key(&cluster, 0).await;
    (0..2).for_each(|member| cluster.kill(member));
    let own = cluster.members[0].own_path("");
    flip_bit_of(&files_below(&own.join("wal"), "wal"), value).unwrap();
    std::fs::remove_dir_all(own.join("state")).unwrap();

    cluster.spawn(2);
    cluster.spawn(0);
    await_protected(&cluster, 0).await;
    let found = root(&cluster, 0).get("lost").await.unwrap().unwrap();
    assert_eq!(found.value, &value[..]);
}
