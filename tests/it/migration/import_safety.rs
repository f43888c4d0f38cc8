//! `pontoon import` never undoes a write of the target's clients, and never exposes protected keys.

use crate::cli::history::{Cli, assert_has};
use crate::storage::backup::pontoon_as_etcd;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::etcd::Etcd;
use crate::support::process::{await_exit, kill_and_reap, signal, spawn_logged, tail, wait_for};

const FOREIGN: &str = "was not last changed by an import of this source";

/// The command lines of the source and of the target, and the command that imports once.
fn sides(source: &Etcd, target: &Cluster) -> (Cli, Cli, String) {
    let endpoint = source.endpoint.clone();
    let import = format!("import --from {endpoint} --until-caught-up");
    let source = Cli { endpoint };
    source.ok("put a 1");
    source.ok("put b 1");
    (source, Cli::of(target), import)
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn resumed_import_keeps_the_writes_of_the_targets_clients() {
    let (old, unrelated) = (pontoon_as_etcd().await, pontoon_as_etcd().await);
    let cluster = Cluster::start(1).await;
    let (source, target, import) = sides(&old, &cluster);
    let resume = format!("{import} --resume");
    target.ok(&import);

    // A compaction of the import, a test write that is gone and a lease without keys do not prevent a resume.
    target.ok("compact 2");
    target.ok("put test 1");
    target.ok("del test");
    target.ok("lease grant 600");
    source.ok("del b");
    source.ok("put c 1");
    assert_has(&target.ok(&resume).out, "clients can now switch");
    assert_eq!(target.ok("get a --from-key").out, "a\n1\nc\n1\n");
    assert_has(&target.ok("lease list").out, "found 1 leases");

    let other_source = format!("import --from {} --until-caught-up --resume", unrelated.endpoint);
    assert_has(&target.fails(&other_source), FOREIGN);
    for write in ["del c", "put c 2", "put d 2"] {
        target.ok(write);
        let before = target.ok("get a --from-key").out;
        assert_has(&target.fails(&resume), FOREIGN);
        assert_eq!(target.ok("get a --from-key").out, before, "{write}");
    }

    source.ok("del a");
    target.ok(&format!("{import} --force"));
    assert_eq!(target.ok("get a --from-key").out, "a\n1\nc\n1\nd\n2\n");
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn resumed_import_neither_empties_the_target_nor_undoes_a_compacted_delete() {
    let old = pontoon_as_etcd().await;
    let cluster = Cluster::start(1).await;
    let (source, target, import) = sides(&old, &cluster);
    let resume = format!("{import} --resume");
    target.ok(&import);

    source.ok("del a --from-key");
    source.ok("put other 1");
    assert_has(&target.fails(&resume), "the source has none of the imported keys");
    assert_eq!(target.ok("get a --from-key").out, "a\n1\nb\n1\n");

    source.ok("put a 1");
    source.ok("put b 1");
    target.ok("del b");
    target.ok("put later 1");
    target.ok("del later");
    target.ok("compact 5");
    assert_has(&target.fails(&resume), "the target has compacted changes");
    assert_eq!(target.ok("get a --from-key").out, "a\n1\n");
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn running_import_stops_when_a_client_has_switched() {
    let (old, cluster) = (pontoon_as_etcd().await, Cluster::start(1).await);
    let (source, target, _) = sides(&old, &cluster);
    let log = cluster.dir().join("import.log");
    let line = format!("import --from {} --to {}", source.endpoint, target.endpoint);
    let mut import = spawn_logged(&mut target.command(&line), &log);
    wait_for(PATIENCE, "the import to catch up", || async {
        tail(&log).contains("caught up").then_some(())
    })
    .await;
    target.ok("put a newer");
    source.ok("del a");
    let status = tokio::time::timeout(PATIENCE, await_exit(&mut import)).await;
    kill_and_reap(&mut import);
    assert_eq!(status.unwrap().code(), Some(1));
    assert_has(&tail(&log), FOREIGN);
    assert_eq!(target.ok("get a").out, "a\nnewer\n");
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn end_of_a_lease_at_the_source_deletes_no_key_of_the_targets_clients() {
    let (old, cluster) = (pontoon_as_etcd().await, Cluster::start(1).await);
    let (source, target, _) = sides(&old, &cluster);
    let grant = || {
        source
            .ok("lease grant 600")
            .out
            .split(' ')
            .nth(1)
            .unwrap()
            .to_string()
    };
    let [used, unused] = [grant(), grant()];
    let log = cluster.dir().join("import.log");
    let line = format!("import --from {} --force", source.endpoint);
    let mut import = spawn_logged(&mut target.command(&line), &log);
    let await_leases = async |text| {
        wait_for(PATIENCE, text, || async {
            target.ok("lease list").out.contains(text).then_some(())
        })
        .await;
    };
    await_leases("found 2 leases").await;
    target.ok(&format!("put mine v --lease {used}"));
    source.ok(&format!("lease revoke {used}"));
    source.ok(&format!("lease revoke {unused}"));
    await_leases("found 1 leases").await;
    signal(&import, "INT");
    let status = tokio::time::timeout(PATIENCE, await_exit(&mut import)).await;
    kill_and_reap(&mut import);
    assert!(status.unwrap().success(), "{}", tail(&log));
    assert_eq!(target.ok("get mine").out, "mine\nv\n");
}

async fn check_authentication_is_required(old: Etcd) {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
    let (source, target, import) = sides(&old, &cluster);
    for line in [
        "user add root:old",
        "user add reader:old",
        "role add reader",
        "role grant-permission reader read  --prefix",
        "user grant-role reader reader",
        "auth enable",
    ] {
        source.ok(line);
    }
    for options in ["root:old", "root:old --force", "root:old --resume", "reader:old"] {
        let error = target.fails(&format!("{import} --from-user {options}"));
        assert_has(&error, "run `pontoon auth enable` there");
    }
    assert_eq!(target.ok("get a --from-key").out, "");
    target.ok("user add root:new");
    target.ok("auth enable");
    target.ok(&format!("{import} --from-user root:old --user root:new"));
    assert_eq!(target.ok("get a --user root:new").out, "a\n1\n");
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn import_from_pontoon_with_authentication_needs_it_at_the_target() {
    check_authentication_is_required(pontoon_as_etcd().await).await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn import_from_etcd_with_authentication_needs_it_at_the_target() {
    check_authentication_is_required(Etcd::start(&Etcd::binary()).await).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn resumed_import_ends_no_lease_that_a_client_may_renew() {
    let (old, cluster) = (pontoon_as_etcd().await, Cluster::start(1).await);
    let (source, target, import) = sides(&old, &cluster);
    let [early, alive, late, keyless] = [600, 600, 20, 20].map(|ttl| {
        let granted = source.ok(&format!("lease grant {ttl}")).out;
        granted.split(' ').nth(1).unwrap().to_string()
    });
    for (key, lease) in [("early", &early), ("late", &late), ("x", &alive), ("y", &alive)] {
        source.ok(&format!("put {key} v --lease {lease}"));
    }
    target.ok(&import);

    // One lease ends before the resume, and two expire while it follows. An ordinary delete is still copied.
    source.ok(&format!("lease revoke {early}"));
    source.ok("del x");
    let log = cluster.dir().join("import.log");
    let line = format!("import --from {} --resume", source.endpoint);
    let mut import = spawn_logged(&mut target.command(&line), &log);
    wait_for(PATIENCE, "the import to catch up", || async {
        tail(&log).contains("caught up").then_some(())
    })
    .await;
    wait_for(PATIENCE, "the leases to expire at the source", || async {
        let listed = source.ok("lease list").out;
        (!listed.contains(&late) && !listed.contains(&keyless)).then_some(())
    })
    .await;
    source.ok("del y");
    signal(&import, "INT");
    let status = tokio::time::timeout(PATIENCE, await_exit(&mut import)).await;
    kill_and_reap(&mut import);
    assert!(status.unwrap().success(), "{}", tail(&log));
    assert_eq!(target.ok("get c --from-key").out, "early\nv\nlate\nv\n");
    assert_has(&target.ok("lease list").out, "found 4 leases");
    assert_has(&tail(&log), "kept 2 keys");
}
