//! Maintenance on real members: the quota and recovery from it, defragmentation, and hashes.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use pontoon::pb::etcdserverpb::alarm_request::AlarmAction;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon::pb::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, DefragmentRequest, DeleteRangeRequest, HashKvRequest,
    HashKvResponse, HashRequest, PutRequest,
};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::files::engines;
use crate::support::http;
use crate::support::process::wait_for;
use crate::support::programs::require;
use crate::support::rpc::{Client, Request, channel, everything, put_request};

const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
/// Small enough to fill quickly, but larger than an empty engine.
const QUOTA: &str = "16777216";
/// The size of a value: many fit in the quota, and the engine does not give one its own file.
const VALUE: usize = 64 << 10;

/// More than ten values, and far less than the quota.
const LEFT: i64 = 2 << 20;

fn maintenance(cluster: &Cluster, member: usize) -> MaintenanceClient<Channel> {
    MaintenanceClient::new(channel(&cluster.members[member].client_url))
}

async fn disarm(cluster: &Cluster, member: usize) {
    for alarm in cluster.alarms(member).await {
        let request = AlarmRequest {
            action: AlarmAction::Deactivate as i32,
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        let cleared = maintenance(cluster, member).alarm(request).await.unwrap();
        assert_eq!(cleared.into_inner().alarms, [alarm]);
    }
}

async fn defragment(cluster: &Cluster, member: usize) {
    let mut client = maintenance(cluster, member);
    let response = client.defragment(DefragmentRequest::default());
    let response = tokio::time::timeout(PATIENCE, response).await.unwrap();
    assert!(response.unwrap().into_inner().header.is_some());
}

async fn hash_kv(cluster: &Cluster, member: usize, revision: i64) -> Result<HashKvResponse, Status> {
    let response = maintenance(cluster, member)
        .hash_kv(HashKvRequest { revision })
        .await?;
    Ok(response.into_inner())
}

fn big_put(key: &str) -> PutRequest {
    put_request(key.as_bytes(), &[b'v'; VALUE])
}

/// Overwrites a few keys until the quota is exceeded, so most of the data is history. Returns the number of
/// successful puts.
async fn fill(client: &mut Client) -> usize {
    for count in 0..5000 {
        match client
            .call(Request::Put(big_put(&format!("k{}", count % 10))))
            .await
        {
            Ok(_) => {}
            Err(refused) => {
                assert_eq!(
                    (refused.code(), refused.message()),
                    (Code::ResourceExhausted, NO_SPACE)
                );
                return count;
            }
        }
    }
    panic!("the quota was never exceeded");
}

/// Compacts all history and waits until every member has reclaimed it, leaving little more than the ten keys.
async fn compact(cluster: &Cluster) {
    let revision = cluster.status(0).await.header.unwrap().revision;
    let request = CompactionRequest {
        revision,
        physical: true,
    };
    cluster.client(0).call(Request::Compact(request)).await.unwrap();
    let in_use = cluster.status(0).await.db_size_in_use;
    assert!(
        in_use < LEFT,
        "{in_use} bytes are in use after a physical compaction"
    );
    for member in 1..cluster.members.len() {
        wait_for(PATIENCE, "the others to reclaim", || async move {
            (cluster.status(member).await.db_size_in_use < LEFT).then_some(())
        })
        .await;
    }
}

fn delete(key: &str) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key.as_bytes().to_vec().into(),
        ..Default::default()
    }
}

/// Returns the total size of all files under `dir`.
fn bytes_below(dir: &Path) -> u64 {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let metadata = entry.metadata().unwrap();
        bytes += if metadata.is_dir() {
            bytes_below(&entry.path())
        } else {
            metadata.len()
        };
    }
    bytes
}

fn state_bytes(cluster: &Cluster, member: usize) -> u64 {
    bytes_below(&cluster.members[member].data_dir().join("member/pontoon/state"))
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn quota_alarm_blocks_all_members_until_compact_defrag_and_disarm() {
    let mut cluster =
        Cluster::start_with(3, &["--quota-backend-bytes", QUOTA, "--auto-recover-space=false"]).await;
    let mut client = cluster.client(0);
    let written = fill(&mut client).await;
    println!("full after {written} puts of {VALUE} bytes");
    assert!(written > 20, "the quota was exceeded too early");
    let raised = cluster.alarms(0).await;
    assert!(!raised.is_empty() && raised.iter().all(|alarm| alarm.alarm() == AlarmType::Nospace));
    for member in 0..3 {
        let mut client = cluster.client(member);
        let what = format!("member {member} to refuse");
        wait_for(PATIENCE, &what, || {
            let mut client = client.clone();
            async move { client.put("small", "v").await.err() }
        })
        .await;
        let refused = client.put("small", "v").await.unwrap_err();
        assert_eq!(
            (refused.code(), refused.message()),
            (Code::ResourceExhausted, NO_SPACE)
        );
        assert!(
            client
                .get("k1")
                .await
                .expect("reads are served during the alarm")
                .is_some()
        );
        let status = cluster.status(member).await;
        let line = format!("memberID:{} alarm:NOSPACE ", raised[0].member_id);
        assert!(status.errors.contains(&line), "{:?}", status.errors);
        assert_eq!(status.db_size_quota.to_string(), QUOTA);
    }
    client
        .call(Request::Delete(delete("k1")))
        .await
        .expect("deletes are served during the alarm");
    // Alarms are part of the applied state, so they survive a restart.
    cluster.kill(2);
    cluster.restart(2).await;
    assert!(cluster.client(2).put("small", "v").await.is_err());

    // Garbage collection may free most of the space before the defragmentation does.
    let full = [0, 1, 2].map(|member| state_bytes(&cluster, member));
    compact(&cluster).await;
    for (member, before) in full.into_iter().enumerate() {
        defragment(&cluster, member).await;
        let after = state_bytes(&cluster, member);
        println!("member {member}: {before} to {after} bytes");
        assert!(after < before / 8, "member {member}: {before} to {after} bytes");
    }
    disarm(&cluster, 1).await;
    for member in 0..3 {
        let client = cluster.client(member);
        wait_for(PATIENCE, "writes to resume", || {
            let mut client = client.clone();
            async move { client.put("small", "v").await.ok() }
        })
        .await;
    }
    assert_eq!(cluster.alarms(0).await, []);
}

#[test(multi_thread)]
#[ignore = "needs etcdctl"]
async fn etcdctl_recovers_from_an_exceeded_quota() {
    let etcdctl = require("etcdctl");
    let cluster = Cluster::start_with(1, &["--quota-backend-bytes", QUOTA]).await;
    fill(&mut cluster.client(0)).await;
    let run = |arguments: &[&str]| {
        let mut command = Command::new(&etcdctl);
        command
            .env("ETCDCTL_API", "3")
            .args(["--endpoints", &cluster.members[0].client_url])
            .args(arguments);
        let output = command.stdin(Stdio::null()).output().unwrap();
        let text = [output.stdout, output.stderr].concat();
        (
            output.status.success(),
            String::from_utf8_lossy(&text).into_owned(),
        )
    };
    let (succeeded, output) = run(&["put", "a", "b"]);
    assert!(!succeeded && output.contains(NO_SPACE), "{output}");
    let (_, output) = run(&["alarm", "list"]);
    assert!(output.contains("alarm:NOSPACE"), "{output}");
    let revision = cluster.status(0).await.header.unwrap().revision.to_string();
    for arguments in [
        &["compact", &revision, "--physical"][..],
        &["defrag"],
        &["alarm", "disarm"],
        &["put", "a", "b"],
    ] {
        let (succeeded, output) = run(arguments);
        assert!(succeeded, "{arguments:?}: {output}");
    }
    let (_, output) = run(&["alarm", "list"]);
    assert_eq!(output, "");
    let (succeeded, output) = run(&["endpoint", "hashkv"]);
    assert!(succeeded, "{output}");
}

/// Writes until `stop` is set. For every `n` below `acknowledged`, key `n` has the value `n`.
async fn write_until_stopped(mut client: Client, stop: Arc<AtomicBool>, acknowledged: Arc<AtomicUsize>) {
    while !stop.load(Ordering::Relaxed) {
        let number = acknowledged.load(Ordering::Relaxed);
        match client
            .put(&format!("count {number:06}"), &number.to_string())
            .await
        {
            Ok(_) => drop(acknowledged.fetch_add(1, Ordering::Relaxed)),
            // The outcome is unknown, but the put is safe to retry.
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

async fn assert_nothing_is_lost(client: &mut Client, acknowledged: usize) {
    for number in 0..acknowledged {
        let found = client.get(&format!("count {number:06}")).await.unwrap();
        assert_eq!(found, Some(number.to_string()));
    }
}

/// Leaves a state whose files are mostly free space.
async fn fragment(cluster: &Cluster, rounds: usize) {
    let mut client = cluster.client(0);
    for count in 0..rounds {
        client
            .call(Request::Put(big_put(&format!("k{}", count % 10))))
            .await
            .unwrap();
    }
    compact(cluster).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn defragmentation_under_load_shrinks_files_and_loses_nothing() {
    let mut cluster = Cluster::start(1).await;
    fragment(&cluster, 400).await;
    let stop = Arc::new(AtomicBool::new(false));
    let acknowledged = Arc::new(AtomicUsize::new(0));
    let writer = tokio::spawn(write_until_stopped(
        cluster.client(0),
        stop.clone(),
        acknowledged.clone(),
    ));
    let before = state_bytes(&cluster, 0);
    for _ in 0..3 {
        defragment(&cluster, 0).await;
    }
    let after = state_bytes(&cluster, 0);
    println!(
        "{before} to {after} bytes while {} puts succeeded",
        acknowledged.load(Ordering::Relaxed)
    );
    assert!(after < before / 2, "{before} to {after}");
    stop.store(true, Ordering::Relaxed);
    writer.await.unwrap();
    let count = acknowledged.load(Ordering::Relaxed);
    let hash = hash_kv(&cluster, 0, 0).await.unwrap();
    assert_nothing_is_lost(&mut cluster.client(0), count).await;
    // The data on disk is intact too.
    assert!(cluster.terminate(0).await.success());
    cluster.restart(0).await;
    assert_nothing_is_lost(&mut cluster.client(0), count).await;
    let again = hash_kv(&cluster, 0, hash.hash_revision).await.unwrap();
    assert_eq!(
        (hash.hash, hash.compact_revision),
        (again.hash, again.compact_revision)
    );
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn kill_during_defragmentation_loses_nothing() {
    let mut cluster = Cluster::start(1).await;
    fragment(&cluster, 200).await;
    for number in 0..100 {
        let key = format!("big {number}");
        cluster.client(0).call(Request::Put(big_put(&key))).await.unwrap();
    }
    let mut halfway = 0;
    for round in 0..6 {
        let hash = hash_kv(&cluster, 0, 0).await.unwrap();
        let mut client = maintenance(&cluster, 0);
        let request = tokio::spawn(async move { client.defragment(DefragmentRequest::default()).await });
        let state = cluster.members[0].data_dir().join("member/pontoon/state");
        wait_for(PATIENCE, "the copy to begin or to end", || {
            let seen = engines(&state).len() > 1 || request.is_finished();
            async move { seen.then_some(()) }
        })
        .await;
        tokio::time::sleep(Duration::from_millis(30 * round)).await;
        cluster.kill(0);
        halfway += usize::from(engines(&state).len() > 1);
        let _ = request.await;
        cluster.restart(0).await;
        assert_eq!(engines(&state).len(), 1, "the unused engine must be removed");
        let again = hash_kv(&cluster, 0, hash.hash_revision).await.unwrap();
        assert_eq!(hash.hash, again.hash, "round {round}");
    }
    println!("{halfway} of 6 kills interrupted a copy");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn hashes_match_on_all_members_and_report_their_revisions() {
    let cluster = Cluster::start(3).await;
    let mut client = cluster.client(0);
    for number in 0..50 {
        client
            .put(&format!("k{}", number % 7), &number.to_string())
            .await
            .unwrap();
    }
    client.call(Request::Delete(delete("k3"))).await.unwrap();
    let latest = client
        .call(Request::Range(everything()))
        .await
        .unwrap()
        .revision();
    let fresh = hash_kv(&cluster, 0, 0).await.unwrap();
    assert_eq!((fresh.hash_revision, fresh.compact_revision), (latest, -1));
    let all_equal = async |revision: i64| {
        let first = hash_kv(&cluster, 0, revision).await.unwrap();
        for member in 1..3 {
            // A linearizable read ensures that the member has caught up.
            cluster.client(member).get("k1").await.unwrap();
            let other = hash_kv(&cluster, member, revision).await.unwrap();
            assert_eq!(
                (first.hash, first.compact_revision, first.hash_revision),
                (other.hash, other.compact_revision, other.hash_revision)
            );
        }
        first
    };
    let old = all_equal(latest - 10).await;
    assert_ne!(old.hash, all_equal(latest).await.hash);
    let request = CompactionRequest {
        revision: latest - 5,
        physical: true,
    };
    client.call(Request::Compact(request)).await.unwrap();
    let compacted = all_equal(latest).await;
    assert_eq!(compacted.compact_revision, latest - 5);
    assert_ne!(compacted.hash, fresh.hash);
    for (revision, text) in [
        (latest + 1, "a future revision"),
        (latest - 6, "has been compacted"),
    ] {
        let refused = hash_kv(&cluster, 1, revision).await.unwrap_err();
        assert_eq!(refused.code(), Code::OutOfRange);
        assert!(refused.message().ends_with(text), "{refused}");
    }
    let mut hashes = Vec::new();
    for member in 0..3 {
        let response = maintenance(&cluster, member)
            .hash(HashRequest::default())
            .await
            .unwrap();
        hashes.push(response.into_inner().hash);
    }
    assert!(
        hashes[0] != 0 && hashes.iter().all(|hash| *hash == hashes[0]),
        "{hashes:?}"
    );
}

async fn compacted(cluster: &Cluster, member: usize) -> i64 {
    hash_kv(cluster, member, 0)
        .await
        .map_or(-1, |response| response.compact_revision)
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn periodic_auto_compaction_discards_old_revisions() {
    let cluster = Cluster::start_with(1, &["--auto-compaction-retention", "1s"]).await;
    let mut client = cluster.client(0);
    let first = client.put("k", "old").await.unwrap();
    let last = client.put("k", "new").await.unwrap();
    wait_for(PATIENCE, "the compaction", || async {
        (compacted(&cluster, 0).await == last).then_some(())
    })
    .await;
    let mut request = everything();
    request.revision = first;
    let refused = client.call(Request::Range(request)).await.unwrap_err();
    assert_eq!(
        refused.message(),
        "etcdserver: mvcc: required revision has been compacted"
    );
    assert_eq!(client.get("k").await.unwrap().as_deref(), Some("new"));
}

#[test(multi_thread)]
async fn revision_auto_compaction_keeps_the_newest_on_every_member() {
    let flags = [
        ["--auto-compaction-mode", "revision"],
        ["--auto-compaction-retention", "10"],
        ["--auto-compaction-interval", "200ms"],
    ];
    let cluster = Cluster::start_with(3, flags.as_flattened()).await;
    let mut last = 0;
    for number in 0..30 {
        last = cluster.client(1).put("k", &number.to_string()).await.unwrap();
    }
    for member in 0..3 {
        wait_for(PATIENCE, "the compaction", || async {
            (compacted(&cluster, member).await == last - 10).then_some(())
        })
        .await;
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn configured_etcd_version_is_reported_everywhere() {
    let cluster = Cluster::start_with(1, &["--reported-etcd-version", "3.6.5"]).await;
    assert_eq!(cluster.status(0).await.version, "3.6.5");
    let url = &cluster.members[0].client_url;
    let version = http::get(url, "/version").await.json();
    assert_eq!(
        [&version["etcdserver"], &version["etcdcluster"]],
        ["3.6.5", "3.6.0"]
    );
    let metrics = http::get(url, "/metrics").await.text();
    assert!(metrics.contains(r#"server_version="3.6.5""#) && metrics.contains(r#"cluster_version="3.6""#));
    let printed = cluster
        .command(0)
        .arg("--version")
        .stdout(Stdio::piped())
        .output()
        .unwrap();
    assert!(
        printed.stdout.starts_with(b"etcd Version: 3.6.5\n"),
        "{printed:?}"
    );
}
