//! Recovery from permanent quorum loss: one survivor becomes a new cluster with its data, then grows again.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Output;

use pontoon::pb::etcdserverpb::MemberRemoveRequest;
use pontoon::pb::etcdserverpb::cluster_client::ClusterClient;
use rustix::fs::{FallocateFlags, fallocate};

use crate::support::cli::recover;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::files::files_below;
use crate::support::memory::memory_dir;
use crate::support::process::wait_for;
use crate::support::rpc::{Request, Response, channel, everything};
use crate::support::workload::get;

fn text(output: &Output) -> String {
    let both = [&output.stdout[..], &output.stderr[..]].concat();
    String::from_utf8(both).unwrap()
}

/// Returns the path and contents of every file under `dir`.
fn contents(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(contents(&path))
        } else {
            let bytes = std::fs::read(&path).unwrap();
            found.insert(path.to_string_lossy().into_owned(), bytes);
        }
    }
    found
}

/// Starts three members, writes `keys` keys, waits until `survivor` has them all, and kills the other two.
async fn lose_two(keys: usize, survivor: usize) -> Cluster {
    let mut cluster = Cluster::start_with(3, &["--snapshot-count", "100"]).await;
    let mut client = cluster.client(0);
    for number in 0..keys {
        client
            .put(&format!("key {number:03}"), "acknowledged")
            .await
            .unwrap();
    }
    let last = format!("key {:03}", keys - 1);
    wait_for(PATIENCE, "the survivor to have all keys", || async {
        match cluster.client(survivor).call(get(&last, true)).await {
            Ok(Response::Range(range)) => range.kvs.first().map(|_| ()),
            _ => None,
        }
    })
    .await;
    for member in (0..3).filter(|member| *member != survivor) {
        cluster.kill(member);
    }
    cluster
}

async fn assert_has_keys(cluster: &Cluster, member: usize, keys: usize) {
    let answer = cluster.client(member).call(Request::Range(everything())).await;
    let Ok(Response::Range(range)) = answer else {
        panic!("{answer:?}")
    };
    let acknowledged = range.kvs.iter().filter(|kv| kv.key.starts_with(b"key "));
    assert_eq!(acknowledged.count(), keys);
}

async fn cluster_id(cluster: &Cluster, member: usize) -> u64 {
    let status = cluster.status(member).await;
    status.header.unwrap().cluster_id
}

async fn names(cluster: &Cluster, member: usize) -> Vec<String> {
    let list = cluster.member_list(member).await.unwrap();
    let mut names: Vec<String> = list.members.into_iter().map(|member| member.name).collect();
    names.sort();
    names
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn survivor_recovers_with_all_data_and_grows_again() {
    const KEYS: usize = 250;
    let mut cluster = lose_two(KEYS, 2).await;
    let old = cluster_id(&cluster, 2).await;
    let dir = cluster.members[2].data_dir();
    let running = recover(&dir, &[]);
    assert!(
        !running.status.success() && text(&running).contains("in use"),
        "{}",
        text(&running)
    );
    cluster.terminate(2).await;

    let before = contents(&dir);
    let dry_run = recover(&dir, &["--dry-run"]);
    assert!(dry_run.status.success(), "{}", text(&dry_run));
    for part in [
        "n3",
        "left behind:  n1",
        "last entry:   term",
        "nothing was changed",
    ] {
        assert!(text(&dry_run).contains(part), "{part} in {}", text(&dry_run));
    }
    assert!(contents(&dir) == before, "a dry run changes nothing");

    let done = recover(&dir, &[]);
    assert!(done.status.success(), "{}", text(&done));
    cluster.restart(2).await;
    assert_has_keys(&cluster, 2, KEYS).await;
    assert_eq!(names(&cluster, 2).await, ["n3"]);
    assert_ne!(cluster_id(&cluster, 2).await, old);
    let mut client = cluster.client(2);
    client.put("key after", "x").await.unwrap();

    // An old member restarts. It belongs to the old cluster and does not disrupt the new one.
    let term = cluster.term(2).await;
    cluster.spawn(0);
    cluster.status(0).await;
    assert_eq!(cluster_id(&cluster, 0).await, old);
    // Pre-votes are retried, but only the first failure is logged, which may be a closed connection.
    cluster.await_logged(0, "no vote from n3").await;
    cluster.await_logged(0, "request for").await;
    cluster.await_logged(0, "found another cluster").await;
    client.put("key at last", "x").await.unwrap();
    assert_eq!(cluster.term(2).await, term);
    cluster.kill(0);

    let url = cluster.members[2].client_url.clone();
    for member in [0, 1] {
        cluster.wipe(member);
        cluster.set_bootstrap_flags(member, &["--join", &url]);
        cluster.restart(member).await;
        assert_has_keys(&cluster, member, KEYS + 2).await;
    }
    assert_eq!(names(&cluster, 0).await, ["n1", "n2", "n3"]);
    cluster.kill(2);
    let again = cluster.client(0);
    wait_for(PATIENCE, "the remaining two members to accept a write", || {
        let mut client = again.clone();
        async move { client.put("key in three", "x").await.ok() }
    })
    .await;
}

#[test(multi_thread)]
async fn force_new_cluster_applies_only_once() {
    const KEYS: usize = 30;
    let mut cluster = lose_two(KEYS, 0).await;
    cluster.kill(0);
    let all = cluster.initial_cluster();
    cluster.set_bootstrap_flags(0, &["--initial-cluster", &all, "--force-new-cluster"]);
    cluster.restart(0).await;
    assert_has_keys(&cluster, 0, KEYS).await;
    assert_eq!(names(&cluster, 0).await, ["n1"]);
    let id = cluster_id(&cluster, 0).await;
    let new = cluster.one_more().await;
    let url = cluster.members[0].peer_url.clone();
    cluster.set_bootstrap_flags(new, &["--join", &url]);
    cluster.restart(new).await;
    // Restart with the flag still set.
    cluster.kill(0);
    cluster.restart(0).await;
    assert_eq!(names(&cluster, 0).await, ["n1", "n4"]);
    assert_eq!(cluster_id(&cluster, 0).await, id);
    assert_has_keys(&cluster, new, KEYS).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn removed_member_can_be_recovered_as_a_last_resort() {
    let mut cluster = Cluster::start(2).await;
    cluster.client(0).put("key 000", "x").await.unwrap();
    let status = cluster.status(1).await;
    let id = status.header.unwrap().member_id;
    let mut client = ClusterClient::new(channel(&cluster.members[0].client_url));
    client.member_remove(MemberRemoveRequest { id }).await.unwrap();
    cluster.ends(1).await;
    cluster.kill(0);
    cluster.wipe(0);

    let done = recover(&cluster.members[1].data_dir(), &[]);
    assert!(
        done.status.success() && text(&done).contains("was removed from its cluster"),
        "{}",
        text(&done)
    );
    cluster.restart(1).await;
    assert_has_keys(&cluster, 1, 1).await;
    let url = cluster.members[1].client_url.clone();
    cluster.set_bootstrap_flags(0, &["--join", &url]);
    cluster.restart(0).await;
    cluster.kill(1);
    cluster.restart(1).await;
    assert_eq!(names(&cluster, 1).await, ["n1", "n2"]);
    assert_has_keys(&cluster, 0, 1).await;
}

#[test]
#[ignore = "gate"]
fn recover_rejects_a_directory_without_a_member() {
    let dir = memory_dir();
    let output = recover(dir.path(), &[]);
    assert!(
        !output.status.success() && text(&output).contains("holds no member"),
        "{}",
        text(&output)
    );
    assert!(contents(dir.path()).is_empty());
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn recovery_needs_no_second_copy_on_a_nearly_full_volume() {
    let mut cluster = Cluster::prepare(1, &[]).await;
    // These values stay below the size at which this volume gets a snapshot, so all of them are replayed.
    cluster.limit_disk(0, 1024);
    cluster.restart(0).await;
    let value = "v".repeat(1 << 20);
    for number in 0..24 {
        cluster
            .client(0)
            .put(&format!("key {number}"), &value)
            .await
            .unwrap();
    }
    wait_for(PATIENCE, "the applied state to be on disk", || async {
        let files = files_below(&cluster.members[0].own_path("state"), "values");
        let sizes = files.iter().filter_map(|file| Some(file.metadata().ok()?.len()));
        (sizes.sum::<u64>() >= 24 << 20).then_some(())
    })
    .await;
    assert!(cluster.terminate(0).await.success());
    let dir = cluster.members[0].data_dir();
    let free = pontoon::internals::free_bytes(&dir).unwrap();
    let filler = std::fs::File::create(dir.join("filler")).unwrap();
    fallocate(filler, FallocateFlags::empty(), 0, free - (16 << 20)).unwrap();

    let backup = cluster.dir().join("history.db");
    let done = recover(&dir, &["--backup", backup.to_str().unwrap()]);
    assert!(done.status.success(), "{}", text(&done));
    std::fs::remove_file(dir.join("filler")).unwrap();
    cluster.restart(0).await;
    assert_eq!(cluster.client(0).get("key 23").await.unwrap(), Some(value));
}
