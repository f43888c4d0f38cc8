//! Watches, caches and locks detect a cluster whose history was replaced by an older one.

use std::assert_matches;
use std::process::Command;

use pontoon::client::pb::etcdserverpb::WatchCreateRequest;
use pontoon::client::{ApiError, Client, Error, StreamExt};

use super::{await_queue, await_revision, expect, proxy_to};
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::proxy::Link;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Rollback {
    /// The cluster gets a new ID.
    Backup,
    /// The cluster keeps its ID, as etcd does after a restore.
    CopiedDirectory,
}

#[test]
#[ignore = "gate"]
async fn clients_detect_a_restore_whose_revision_has_overtaken_them() {
    check_rollback(Rollback::Backup, 10).await;
}

#[test]
#[ignore = "gate"]
async fn clients_detect_a_revision_that_went_backward() {
    check_rollback(Rollback::CopiedDirectory, 0).await;
}

/// The clients reconnect after the restored cluster has executed `later_writes`.
async fn check_rollback(rollback: Rollback, later_writes: usize) {
    let mut cluster = Cluster::start(1).await;
    let direct: Client = cluster.members[0].client_url.parse().unwrap();
    let (proxy, endpoint) = proxy_to(&cluster.members[0].client_url).await;
    let client: Client = endpoint.parse().unwrap();
    let data_dir = cluster.members[0].data_dir();
    // Both are in the backup, but only one of them writes.
    let [writing, idle] = ["w", "i"].map(|name| client.mutex(name).ttl(10 * PATIENCE));
    let (writing, idle) = (writing.lock().await.unwrap(), idle.lock().await.unwrap());
    let saved = cluster.dir().join("saved");

    direct.set("c/kept", "old").await.unwrap();
    let holder = direct.mutex("m").ttl(10 * PATIENCE).lock().await.unwrap();
    let session = client.session(10 * PATIENCE).await.unwrap();
    if rollback == Rollback::Backup {
        let save = ["snapshot", "save", saved.to_str().unwrap()];
        cluster.pontoon(0, &save).await;
    } else {
        cluster.terminate(0).await;
        run(Command::new("cp").arg("-a").args([&data_dir, &saved]));
        cluster.restart(0).await;
    }

    for key in ["c/kept", "c/lost", "c/lost"] {
        direct.set(key, "new").await.unwrap();
    }
    writing.set("guarded", "").await.unwrap();
    let mutex = client.mutex("m");
    let waiter = tokio::spawn(async move { mutex.lock_with(session).await });
    await_queue(&direct, "m", 2).await;
    let mut cache = client.cache("c/").await.unwrap();
    let mut watch = client.watch_prefix("c/").await.unwrap();

    proxy.set(Link::Cut);
    cluster.kill(0);
    cluster.wipe(0);
    if rollback == Rollback::Backup {
        let mut restore = Command::new(BINARY);
        restore.args(["snapshot", "restore", "--name", &cluster.members[0].name]);
        // As with etcd's tools, the restored cluster uses the lost revisions again.
        restore.arg("--bump-revision=0");
        run(restore.arg("--data-dir").args([&data_dir, &saved]));
    } else {
        std::fs::rename(&saved, &data_dir).unwrap();
    }
    cluster.restart(0).await;
    holder.unlock().await.unwrap();
    for _ in 0..later_writes {
        direct.set("unwatched", "").await.unwrap();
    }
    proxy.set(Link::Up);

    let guarded = writing.set("guarded", "").await;
    assert_matches!(guarded, Err(Error::LockLost));
    assert_eq!(direct.get("guarded").await.unwrap(), None);
    if rollback == Rollback::Backup {
        expect("the end of the idle guard", idle.lost()).await;
    }
    let snapshot = expect("the cache to be read again", cache.changed()).await;
    let restored = direct.get_prefix("c/").await.unwrap();
    assert!(snapshot.unwrap().iter().eq(&restored));
    let ended = expect("the end of the watch", watch.next()).await.unwrap();
    assert_matches!(ended, Err(Error::Rejected(ApiError::Compacted)));
    let waited = expect("the waiter to miss its key", waiter).await.unwrap();
    assert_matches!(waited, Err(Error::LockLost));
    await_revision(&mut cache, direct.set("c/next", "").await.unwrap()).await;
    assert!(cache.get("c/next").unwrap().is_some());
}

#[test]
#[ignore = "gate"]
async fn watch_of_a_future_revision_survives_a_restart() {
    let mut cluster = Cluster::start(1).await;
    let client: Client = cluster.members[0].client_url.parse().unwrap();
    let start_revision = client.set("a", "").await.unwrap() + 3;
    let request = WatchCreateRequest {
        key: "a".into(),
        start_revision,
        ..WatchCreateRequest::default()
    };
    let mut watch = client.watch(request).await.unwrap().into_stream();
    cluster.kill(0);
    cluster.restart(0).await;
    cluster
        .await_metric(0, "etcd_debugging_mvcc_watcher_total", 1)
        .await;
    for _ in 0..3 {
        client.set("a", "").await.unwrap();
    }
    let event = expect("an event", watch.next()).await.unwrap().unwrap();
    assert_eq!(event.kv.mod_revision, start_revision);
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}
