//! Watches share a stream, and do not block each other.

use futures::future::try_join_all;
use pontoon::client::{Options, StreamExt};

use super::{calls, client_with, expect};
use crate::support::cluster::Cluster;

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
