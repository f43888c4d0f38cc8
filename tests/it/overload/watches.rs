//! Watches and revisions that are large compared with a member's memory.

use futures::future::join_all;
use pontoon::pb::etcdserverpb::WatchCreateRequest;

use super::call::Call;
use super::flood::{Behavior, Flood, NONE_ENDED};
use super::site::{Site, delete, fill, unconfined};
use crate::support::stressed;
use crate::support::watcher::{WatchStream, watch};

/// Writes and deletes keys, and returns a watch of the deletion.
async fn large_deletion(site: &Site, keys: usize, value_bytes: usize) -> WatchCreateRequest {
    let mut client = site.cluster.client(0);
    fill(&client, "data/", keys, value_bytes).await;
    let revision = delete(&mut client, "data/").await.unwrap();
    WatchCreateRequest {
        prev_kv: true,
        fragment: true,
        ..watch("data/", "data0", revision)
    }
}

/// Stalled watchers resume across a deletion, and then reading ones, which must receive all of it.
async fn resume_across(keys: usize, value_bytes: usize) {
    let site = Site::start(1, 1024, 2048).await;
    let request = large_deletion(&site, keys, value_bytes).await;
    // Distinct ranges, so that the watchers cannot share their events.
    let distinct = |number| WatchCreateRequest {
        range_end: format!("data0{number}").into(),
        ..request.clone()
    };
    let stalled = Flood {
        calls: (0..40).map(distinct).map(Call::watch).collect(),
        behavior: Behavior::Stall,
        ..Flood::of(40, Call::watch(request.clone()))
    };
    let read = |_| {
        let url = site.url(0).to_string();
        let request = request.clone();
        tokio::spawn(async move {
            let mut stream = WatchStream::open(&url).await.unwrap();
            stream.create(request).await;
            let events = stream.events(keys).await;
            assert!(
                events
                    .iter()
                    .all(|event| event.prev_kv.as_ref().unwrap().value.len() == value_bytes)
            );
        })
    };
    site.withstand(async {
        assert_eq!(stalled.run(site.url(0)).await, NONE_ENDED);
        join_all((0..5).map(read))
            .await
            .into_iter()
            .for_each(Result::unwrap);
    })
    .await;
    site.await_permits_returned().await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn watchers_resume_across_a_deletion_of_large_values() {
    resume_across(20_000, 4000).await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn watchers_resume_across_a_deletion_of_many_keys() {
    resume_across(stressed(150_000).min(450_000) as usize, 1).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn watchers_are_refused_only_when_they_fill_the_memory() {
    let cluster = unconfined(1, &["--memory-limit=256MiB"]).await;
    let mut stream = WatchStream::open(&cluster.members[0].client_url).await.unwrap();
    let request = watch(&"k".repeat(1 << 20), "", 0);
    let refused = loop {
        let response = stream.create(request.clone()).await;
        let used_percent = cluster.members[0].anonymous_bytes().unwrap() * 100 / (256 << 20);
        assert!(used_percent < 90, "the member uses {used_percent}% of its limit");
        if response.canceled {
            assert!(
                used_percent >= 50,
                "a watch was refused at {used_percent}% of the limit"
            );
            break response;
        }
    };
    assert!(refused.cancel_reason.ends_with("etcdserver: too many requests"));
    stream.cancel(0).await;
    assert!(stream.next().await.unwrap().canceled);
    assert!(!stream.create(request).await.canceled);
}
