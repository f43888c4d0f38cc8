//! Backups are interchangeable with etcd's, and a restore preserves every key at every revision.

mod etcd;
mod nightly;
mod pipeline;
mod restore;
mod revisions;
mod save;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use pontoon::pb::etcdserverpb::lease_client::LeaseClient;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest, LeaseLeasesRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, TxnRequest,
};
use pontoon::pb::mvccpb::KeyValue;
use tokio::task::JoinHandle;

use crate::support::cli::pontoon;
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::etcd::Etcd;
use crate::support::memory::memory_dir;
use crate::support::process::wait_for;
use crate::support::rpc::{Client, Request, Response, channel, everything, op, put_request};

/// Starts Pontoon under the name `etcd`, so that a test written for an etcd source also runs without etcd.
pub async fn pontoon_as_etcd() -> Etcd {
    let dir = memory_dir();
    let link = dir.path().join("etcd");
    std::os::unix::fs::symlink(BINARY, &link).unwrap();
    let source = Etcd::start_in(&link, dir).await;
    wait_for(PATIENCE, "the source to serve", || async {
        source.client().get("k").await.ok()
    })
    .await;
    source
}

/// Runs a command that must succeed and returns its stdout.
pub fn succeeds(args: &[&str]) -> String {
    let output = pontoon(args);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "pontoon {args:?}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a command that must fail and returns its stderr.
pub fn fails(args: &[&str]) -> String {
    let output = pontoon(args);
    assert!(!output.status.success(), "pontoon {args:?} should have failed");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn save(endpoint: &str, file: &Path) {
    succeeds(&["snapshot", "save", text(file), "--endpoints", endpoint]);
}

fn status(file: &Path) -> serde_json::Value {
    serde_json::from_str(&succeeds(&["snapshot", "status", text(file), "-w", "json"])).unwrap()
}

/// Restores the backup into the given members of a prepared cluster.
fn restore(cluster: &Cluster, members: impl IntoIterator<Item = usize>, file: &Path, flags: &[&str]) {
    for member in members {
        let member = &cluster.members[member];
        let dir = member.data_dir();
        let args = [
            "snapshot",
            "restore",
            text(file),
            "--name",
            &member.name,
            "--data-dir",
            text(&dir),
        ];
        succeeds(&[&args, flags].concat());
    }
}

/// The flags with which a restore keeps the backup's revision and history.
const UNCHANGED: &[&str] = &["--bump-revision", "0"];

/// Starts a cluster in which every member is restored from `file`.
async fn restored(size: usize, file: &Path, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(size, &[]).await;
    restore(&cluster, 0..size, file, flags);
    cluster.start_all().await;
    cluster
}

pub async fn call(client: &mut Client, request: Request) -> Response {
    client.call(request).await.unwrap()
}

/// Returns all key-value pairs at `revision` (0 for the latest), and the current revision.
pub async fn all(client: &mut Client, revision: i64) -> Result<(Vec<KeyValue>, i64), tonic::Status> {
    let request = RangeRequest {
        revision,
        ..everything()
    };
    match client.call(Request::Range(request)).await? {
        Response::Range(range) => Ok((range.kvs, range.header.map_or(0, |header| header.revision))),
        other => panic!("a range returned {other:?}"),
    }
}

/// Asserts that both stores return the same pairs for a sample of the readable revisions up to `last`.
async fn compare(one: &mut Client, other: &mut Client, compacted: i64, last: i64) {
    let step = ((last - compacted) / 25).max(1) as usize;
    let revisions = (compacted.max(1)..=last).rev().step_by(step);
    for revision in revisions.chain([compacted.max(1)]) {
        let (mine, _) = all(one, revision).await.unwrap();
        let (theirs, _) = all(other, revision).await.unwrap();
        assert_eq!(mine, theirs, "at revision {revision}");
    }
}

/// Writes a varied history: deletes, multi-key revisions, a lease with keys and a compaction. Returns the
/// compacted revision.
pub async fn fill(endpoint: &str) -> i64 {
    let mut client = Client::new(endpoint);
    let mut leases = LeaseClient::new(channel(endpoint));
    for (id, ttl) in [(77, 5000), (78, 6000)] {
        leases.lease_grant(LeaseGrantRequest { id, ttl }).await.unwrap();
    }
    for round in 0..20 {
        for key in 0..10usize {
            let value = vec![b'a' + round; 10 + 300 * key];
            let put = put_request(format!("key {key}").as_bytes(), &value);
            call(&mut client, Request::Put(put)).await;
        }
        let leased = PutRequest {
            lease: 77,
            ..put_request(format!("leased {}", round % 3).as_bytes(), b"v")
        };
        let delete = DeleteRangeRequest {
            key: b"key 2".to_vec().into(),
            range_end: b"key 5".to_vec().into(),
            ..Default::default()
        };
        let several = TxnRequest {
            success: vec![
                op(Op::RequestPut(put_request(b"txn/a", &[round]))),
                op(Op::RequestPut(leased)),
                op(Op::RequestDeleteRange(delete)),
            ],
            ..Default::default()
        };
        call(&mut client, Request::Txn(several)).await;
    }
    // Larger than a page of the backup file, and than the message size limit of many clients.
    call(
        &mut client,
        Request::Put(put_request(b"large", &vec![b'l'; 700_000])),
    )
    .await;
    let revision = 60;
    let compact = CompactionRequest {
        revision,
        physical: true,
    };
    call(&mut client, Request::Compact(compact)).await;
    let gone = DeleteRangeRequest {
        key: b"key 9".to_vec().into(),
        ..Default::default()
    };
    call(&mut client, Request::Delete(gone)).await;
    revision
}

/// Returns the ID and granted TTL, in seconds, of each lease. No lease may expire during the call.
pub async fn leases(endpoint: &str) -> Vec<(i64, i64)> {
    let mut client = LeaseClient::new(channel(endpoint));
    let mut leases = Vec::new();
    for id in lease_ids(endpoint).await {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let answer = client.lease_time_to_live(request).await.unwrap().into_inner();
        assert!(answer.ttl > 0, "lease {id} has expired");
        leases.push((id, answer.granted_ttl));
    }
    leases
}

pub async fn lease_ids(endpoint: &str) -> Vec<i64> {
    let mut client = LeaseClient::new(channel(endpoint));
    let list = client.lease_leases(LeaseLeasesRequest {}).await.unwrap();
    let mut ids: Vec<i64> = list.into_inner().leases.iter().map(|lease| lease.id).collect();
    ids.sort_unstable();
    ids
}

async fn hash(endpoint: &str, revision: i64) -> u32 {
    let mut client = MaintenanceClient::new(channel(endpoint));
    let hash = client.hash_kv(HashKvRequest { revision }).await.unwrap();
    hash.into_inner().hash
}

/// Spawns clients that write until `stop` is set.
fn load(cluster: &Cluster, stop: &Arc<AtomicBool>) -> Vec<JoinHandle<()>> {
    let write = |member: usize| {
        let mut client = cluster.client(member);
        let stop = stop.clone();
        tokio::spawn(async move {
            let mut number = 0u64;
            while !stop.load(Ordering::Relaxed) {
                number += 1;
                let key = format!("load/{member}/{}", number % 500);
                // Failed writes don't matter here.
                let _ = client.put(&key, &number.to_string()).await;
            }
        })
    };
    (0..cluster.members.len()).map(write).collect()
}

/// Saves a backup from a follower under load, and checks it against the follower's hash. Returns the
/// follower's index and the compacted revision.
async fn save_under_load(cluster: &Cluster, file: &Path) -> (usize, i64) {
    let compacted = fill(&cluster.members[0].client_url).await;
    let stop = Arc::new(AtomicBool::new(false));
    let load = load(cluster, &stop);
    let follower = cluster.follower().await;
    let endpoint = &cluster.members[follower].client_url;
    let mut own = cluster.client(follower);
    let before = all(&mut own, 0).await.unwrap().1;
    save(endpoint, file);
    stop.store(true, Ordering::Relaxed);
    for task in load {
        task.await.unwrap();
    }
    let status = status(file);
    let revision = status["revision"].as_i64().unwrap();
    assert!(
        revision >= before,
        "the backup at {revision} lacks writes up to {before}"
    );
    let hashed = succeeds(&["snapshot", "hashkv", text(file), "-w", "json"]);
    let hashed: serde_json::Value = serde_json::from_str(&hashed).unwrap();
    let of_member = hash(endpoint, revision).await;
    assert_eq!(
        (&hashed["hash"], &hashed["hashRevision"]),
        (&of_member.into(), &status["revision"])
    );
    (follower, compacted)
}
