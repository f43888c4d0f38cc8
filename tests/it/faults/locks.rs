//! Locks and elections while members are paused, partitioned, killed and gracefully restarted.
//!
//! The participants are the Lock and Election services through Pontoon's client library, `pontoon lock`, and
//! optionally etcdctl and a Python library. `support/locks.rs` checks the invariants.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use pontoon::client::{Client, Options};
use pontoon::pb::etcdserverpb::WatchCreateRequest;
use pontoon::pb::mvccpb::{Event, KeyValue};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::compat::clients::python;
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::locks::{LockHistory, client, take_part};
use crate::support::process::kill_and_reap;
use crate::support::programs::require;
use crate::support::proxy::Link;
use crate::support::rpc::put_request;
use crate::support::{from_env, stressed};

const SECONDS: u64 = 20;
/// Marks the rolling restarts in the history. A waiter that retries late may then lose its position.
const IS_RESTARTING: &str = "restarting";
/// Writes while holding the lock, with each write fenced by the lock key.
const SCRIPT: &str = r#"for write in 1 2 3; do
printf 'c("%s") > "0"\n\nput log/job %s\n\n\n' "$ETCD_LOCK_KEY" "$ETCD_LOCK_KEY" |
  "$PONTOON" txn >/dev/null 2>&1
done; true"#;

/// Runs `program` in a loop, holding the lock while it runs [`SCRIPT`].
fn spawn_lock_loop(program: &Path, endpoints: &[String]) -> Child {
    let again = "while true; do \"$LOCKER\" lock job sh -c \"$SCRIPT\" >/dev/null 2>&1; done";
    let mut command = Command::new("sh");
    command
        .args(["-c", again])
        .env("LOCKER", program)
        .env("PONTOON", BINARY)
        .env("SCRIPT", SCRIPT)
        .env("ETCDCTL_API", "3")
        .env("ETCDCTL_ENDPOINTS", endpoints.join(","))
        .stdin(Stdio::null())
        .process_group(0);
    command.spawn().unwrap()
}

/// Kills a program and its process group.
fn stop(program: &mut Child) {
    // This fails if the program has already exited.
    let _ = kill_process_group(Pid::from_child(program), Signal::KILL);
    kill_and_reap(program);
}

/// Injects one fault and heals it. A quorum stays available throughout.
async fn inject_fault(cluster: &mut Cluster, rng: &mut StdRng) {
    let member = rng.random_range(0..3);
    let length = Duration::from_millis(rng.random_range(500..8000));
    match rng.random_range(0..4) {
        0 => {
            cluster.pause(member);
            tokio::time::sleep(length).await;
            cluster.resume(member);
        }
        1 => {
            cluster.set_link(member, Link::Hold);
            tokio::time::sleep(length).await;
            cluster.set_link(member, Link::Up);
        }
        2 => {
            cluster.kill(member);
            tokio::time::sleep(length / 4).await;
            cluster.restart(member).await;
        }
        _ => {
            cluster.client(0).put(IS_RESTARTING, "true").await.unwrap();
            for member in 0..3 {
                cluster.terminate(member).await;
                cluster.restart(member).await;
            }
            cluster.client(0).put(IS_RESTARTING, "false").await.unwrap();
        }
    }
    cluster.await_ready().await;
}

async fn history(client: &Client) -> LockHistory {
    let everything = WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: 1,
        ..WatchCreateRequest::default()
    };
    let end = put_request(b"end", b"end");
    client.put(end).await.unwrap();
    let mut watch = client.watch(everything).await.unwrap();
    let mut history = LockHistory::default();
    let mut is_restarting = false;
    loop {
        let response = tokio::time::timeout(PATIENCE, watch.next()).await.unwrap();
        for event in response.unwrap().events {
            match &event.kv {
                Some(kv) if kv.key == "end" => return history,
                Some(kv) if kv.key == IS_RESTARTING => is_restarting = kv.value == "true",
                _ if is_restarting => history.add_during_shutdown(&event),
                _ => history.add(&event),
            }
        }
    }
}

/// Checks mutual exclusion between Pontoon's clients and the processes that `start_others` returns.
async fn check_mutual_exclusion(start_others: impl FnOnce(&[String]) -> Vec<Child>) {
    let seed = from_env("PONTOON_SEED", 1);
    let seconds = stressed(SECONDS);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start(3).await;
    let endpoints = cluster.client_urls();
    let services: Vec<JoinHandle<()>> = (0..6)
        .map(|number| {
            take_part(
                client(&endpoints, number, Options::default()),
                number,
                Duration::ZERO,
            )
        })
        .collect();
    let mut others = start_others(&endpoints);
    others.push(spawn_lock_loop(Path::new(BINARY), &endpoints));
    let end = Instant::now() + Duration::from_secs(seconds);
    while Instant::now() < end {
        tokio::time::sleep(Duration::from_millis(rng.random_range(500..3000))).await;
        inject_fault(&mut cluster, &mut rng).await;
    }
    services.iter().for_each(JoinHandle::abort);
    others.iter_mut().for_each(stop);

    let history = history(&client(&endpoints, 0, Options::default())).await;
    let held = history.check().unwrap();
    println!("holders: {held:?}");
    assert!(held.len() >= 2, "the lock or the election never had a holder");
    assert!(
        held.values().all(|holders| *holders > 1),
        "the holder never changed"
    );
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn lock_has_one_holder_under_member_faults() {
    check_mutual_exclusion(|_| Vec::new()).await;
}

#[test(multi_thread)]
#[ignore = "needs etcdctl and Python"]
async fn lock_shared_with_etcd_clients_has_one_holder_under_member_faults() {
    let etcdctl = require("etcdctl");
    let mut python = Command::new(python());
    python
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/locks.py"))
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0);
    check_mutual_exclusion(|endpoints| {
        let library = python.arg(endpoints.join(",")).spawn().unwrap();
        vec![library, spawn_lock_loop(&etcdctl, endpoints)]
    })
    .await;
}

#[test]
fn checker_lets_a_waiter_join_again_only_after_a_shutdown() {
    let event = |kind: i32, version| Event {
        r#type: kind,
        kv: Some(KeyValue {
            key: "job/1".into(),
            version,
            ..KeyValue::default()
        }),
        ..Event::default()
    };
    for is_shutdown in [false, true] {
        let mut history = LockHistory::default();
        let delete = if is_shutdown {
            LockHistory::add_during_shutdown
        } else {
            LockHistory::add
        };
        history.add(&event(0, 1));
        delete(&mut history, &event(1, 0));
        history.add(&event(0, 1));
        assert_eq!(history.check().is_ok(), is_shutdown);
    }
}

#[test]
fn checker_rejects_a_key_that_is_created_twice_before_its_turn() {
    let check = |keys: [&'static str; 3]| {
        let mut history = LockHistory::default();
        for key in keys {
            let kv = KeyValue {
                key: key.into(),
                value: "job/1".into(),
                version: 1,
                ..KeyValue::default()
            };
            history.add(&Event {
                kv: Some(kv),
                ..Event::default()
            });
        }
        history.check().map(drop)
    };
    let lost = Err("job/1 lost its place in the queue".to_string());
    assert_eq!(check(["job/1", "job/1", "log/job"]), lost);
    assert_eq!(check(["job/1", "log/job", "job/1"]), Ok(()));
}
