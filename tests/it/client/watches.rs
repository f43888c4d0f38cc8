//! Watches share a stream, and do not block each other.

use futures::future::try_join_all;
use pontoon::client::{Client, Options, StreamExt};

use super::{calls, client_with, expect, write_and_compact};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::etcd::Etcd;
use crate::support::process::wait_for;
use crate::support::programs::etcd_3_5;

const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total";

#[test(multi_thread)]
#[ignore = "gate"]
async fn idle_watches_share_one_stream() {
    let cluster = Cluster::start(1).await;
    let client = client_with(&cluster, Options::default());
    let mut watches = try_join_all((0..200).map(|number| client.watch_key(number.to_string())))
        .await
        .unwrap();
    client.set("7", "").await.unwrap();
    assert_eq!(
        expect("an event", watches[7].next())
            .await
            .unwrap()
            .unwrap()
            .kv
            .key,
        "7"
    );
    assert_eq!(calls(&cluster, 0, "Watch").await, 1);
    watches.truncate(1);
    cluster.await_metric(0, WATCHERS, 1).await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn unread_watches_block_nothing_and_lose_nothing() {
    let cluster = Cluster::start(1).await;
    let client = client_with(&cluster, Options::default());
    let mut unread = try_join_all((0..4).map(|_| client.watch_key("job")))
        .await
        .unwrap();
    let mut other = client.watch_key("other").await.unwrap();
    for round in 0..2 {
        for _ in 0..50 {
            client.set("job", vec![0; 100_000]).await.unwrap();
        }
        client.set("other", "").await.unwrap();
        expect("the other watch", other.next()).await.unwrap().unwrap();
        // The watches move to their own streams in the first round, and fill those in the second.
        for watch in &mut unread {
            for version in 50 * round + 1..=50 * round + 50 {
                assert_eq!(
                    expect("an event", watch.next())
                        .await
                        .unwrap()
                        .unwrap()
                        .kv
                        .version,
                    version
                );
            }
        }
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn unread_watch_buffers_beyond_its_queue_before_a_compaction() {
    let cluster = Cluster::start(1).await;
    let client = client_with(&cluster, Options::default());
    let mut watch = client.watch_key("job").await.unwrap();
    for _ in 0..150 {
        client.set("job", vec![0; 10_000]).await.unwrap();
    }
    wait_for(PATIENCE, "a stream of its own", || async {
        let is_synced = cluster.metric(0, "etcd_debugging_mvcc_slow_watcher_total").await == 0;
        (calls(&cluster, 0, "Watch").await == 2 && is_synced).then_some(())
    })
    .await;
    write_and_compact(&client).await;
    for version in 1..=150 {
        let event = expect("an event", watch.next()).await.unwrap().unwrap();
        assert_eq!(event.kv.version, version);
    }
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn locks_and_caches_do_not_hold_up_the_progress_of_etcds_stream() {
    let etcd = Etcd::start(&etcd_3_5().join("etcd")).await;
    let client: Client = etcd.endpoint.parse().unwrap();
    let first = client.cache("first/").await.unwrap();
    let _guard = client.mutex("lock").lock().await.unwrap();
    // Both of these watch from the next revision, which a quiet store never reaches.
    let _second = client.cache("second/").await.unwrap();
    let now = std::time::Instant::now();
    wait_for(PATIENCE, "progress", || async {
        (first.current_at() > now).then_some(())
    })
    .await;
}
