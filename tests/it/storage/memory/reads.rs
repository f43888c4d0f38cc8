//! Reads of small values stay within the memory limit, and streams respond when memory is exhausted.

use std::ops::Range;

use futures::future::join_all;
use pontoon::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::response_op::Response;
use pontoon::pb::etcdserverpb::{DeleteRangeRequest, RangeRequest, TxnRequest};
use pontoon::pb::pontoon::client::FollowRequest;
use pontoon::pb::pontoon::client::history_client::HistoryClient;
use tokio::time::timeout;

use super::{Keys, SMALL, kv};
use crate::overload::connection::Dialer;
use crate::overload::dataset::Dataset;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;
use crate::support::rpc::{channel, op};

const LIMIT_MIB: u64 = 64;
/// Few enough for a response that is built in a single pass.
const PAGE_KEYS: usize = 9500;
const PAGES: usize = 4;

/// A value that retained the block from which it was read would take a hundred times its size.
async fn member_with_uncached_small_values() -> (Cluster, Dataset) {
    let mut cluster = Cluster::start_with(1, &[SMALL]).await;
    let data = Dataset::new("data/", PAGES * PAGE_KEYS, 50);
    let connection = Dialer::new(&cluster.members[0].client_url).connect().await;
    data.store(&connection.unwrap()).await.unwrap();
    assert!(cluster.terminate(0).await.success());
    cluster.restart(0).await;
    (cluster, data)
}

fn pages() -> impl Iterator<Item = Range<usize>> {
    (0..PAGES).map(|page| page * PAGE_KEYS..(page + 1) * PAGE_KEYS)
}

#[track_caller]
fn assert_within_limit(cluster: &Cluster) {
    let peak = cluster.members[0].peak_anonymous_bytes().unwrap() >> 20;
    println!("the member peaked at {peak} of {LIMIT_MIB} MiB");
    assert!(peak < LIMIT_MIB);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn sort_of_small_values_stays_within_the_memory_limit() {
    let (cluster, data) = member_with_uncached_small_values().await;
    let request = RangeRequest {
        sort_target: SortTarget::Value.into(),
        sort_order: SortOrder::Ascend.into(),
        limit: 1,
        ..data.all()
    };
    let response = kv(&cluster, 0).range(request).await;
    assert_within_limit(&cluster);
    let smallest = (0..data.keys).min_by_key(|number| data.value(*number)).unwrap();
    data.assert_pairs(smallest..smallest + 1, &response.unwrap().get_ref().kvs);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn transactions_that_read_small_values_stay_within_the_memory_limit() {
    let (cluster, data) = member_with_uncached_small_values().await;
    let read = async |page: Range<usize>| {
        let txn = TxnRequest {
            success: vec![op(Op::RequestRange(data.range(page)))],
            ..TxnRequest::default()
        };
        kv(&cluster, 0).txn(txn).await
    };
    let responses = join_all(pages().map(read)).await;
    assert_within_limit(&cluster);
    for (page, response) in pages().zip(responses) {
        match &response.unwrap().get_ref().responses[0].response {
            Some(Response::ResponseRange(range)) => data.assert_pairs(page, &range.kvs),
            _ => panic!("the response is not a range"),
        }
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn deletes_that_return_small_values_stay_within_the_memory_limit() {
    let (cluster, data) = member_with_uncached_small_values().await;
    let delete = async |page: Range<usize>| {
        let RangeRequest { key, range_end, .. } = data.range(page);
        let request = DeleteRangeRequest {
            key,
            range_end,
            prev_kv: true,
        };
        kv(&cluster, 0).delete_range(request).await
    };
    let responses = join_all(pages().map(delete)).await;
    assert_within_limit(&cluster);
    for (page, response) in pages().zip(responses) {
        data.assert_pairs(page, &response.unwrap().get_ref().prev_kvs);
    }
}

/// The index alone fills the member's memory, so the pool stays at its minimum. Also returns the last
/// revision, which wrote the key `small`.
async fn member_with_exhausted_memory() -> (Cluster, i64) {
    let mut cluster = Cluster::start(1).await;
    let keys = Keys {
        suffix_bytes: 100_000,
        ..Keys::default()
    };
    keys.put(&mut kv(&cluster, 0), 0..600).await.unwrap();
    let revision = cluster.client(0).put("small", "v").await.unwrap();
    assert!(cluster.terminate(0).await.success());
    cluster.set_flags(&[SMALL]);
    cluster.restart(0).await;
    wait_for(PATIENCE, "the memory pool to shrink", || async {
        let pool = cluster
            .metric(0, r#"pontoon_admission_limit{pool="memory"}"#)
            .await;
        // An exhausted pool has 4% of the limit, and a reserve of 6%.
        (pool <= (LIMIT_MIB << 20) / 10).then_some(())
    })
    .await;
    (cluster, revision)
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn range_stream_responds_when_memory_is_exhausted() {
    let (cluster, _) = member_with_exhausted_memory().await;
    let request = RangeRequest {
        key: "small".into(),
        ..RangeRequest::default()
    };
    let first_chunk = async {
        let mut chunks = kv(&cluster, 0).range_stream(request).await.unwrap().into_inner();
        chunks.message().await.unwrap().unwrap()
    };
    let chunk = timeout(PATIENCE, first_chunk)
        .await
        .expect("RangeStream did not respond");
    assert_eq!(chunk.range_response.unwrap().kvs[0].value, "v");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn archive_stream_responds_when_memory_is_exhausted() {
    let (cluster, revision) = member_with_exhausted_memory().await;
    let request = tokio_stream::once(FollowRequest {
        from_revision: revision,
        ..FollowRequest::default()
    });
    let first_changes = async {
        let mut client = HistoryClient::new(channel(&cluster.members[0].client_url));
        let mut responses = client.follow(request).await.unwrap().into_inner();
        loop {
            let response = responses.message().await.unwrap().unwrap();
            if !response.changes.is_empty() {
                return response;
            }
        }
    };
    let response = timeout(PATIENCE, first_changes)
        .await
        .expect("Follow sent no change");
    assert_eq!((response.revision, response.changes.len()), (revision, 1));
}
