//! Responses that are larger than a member's memory, alone or together.

use futures::future::try_join_all;
use pontoon::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use pontoon::pb::etcdserverpb::{RangeRequest, WatchCreateRequest};
use tonic::Code;

use super::connection::Dialer;
use super::dataset::Dataset;
use super::flood::on_own_runtime;
use super::list::Api;
use super::site::{Site, delete};
use crate::support::watcher::{WatchStream, watch};

const MEMORY_MIB: u64 = 256;
const VALUE_BYTES: usize = 128 << 10;

/// Starts members that store `data`.
async fn site_with(size: usize, data: &Dataset) -> Site {
    let stored_mib = (data.keys * data.value_bytes) as u64 >> 20;
    let site = Site::with_memory(size, MEMORY_MIB, 2048, 512 + 3 * stored_mib).await;
    let connection = Dialer::new(site.url(0)).connect().await.unwrap();
    data.store(&connection).await.unwrap();
    site
}

fn dataset_of_mib(mib: usize) -> Dataset {
    Dataset::new("data/", (mib << 20) / VALUE_BYTES, VALUE_BYTES)
}

/// Asserts that `count` concurrent lists, each on its own connection, all return the whole dataset.
async fn assert_lists_succeed(site: &Site, api: Api, data: &Dataset, count: usize) {
    let data = data.clone();
    let dialer = Dialer {
        source: Some([127, 0, 0, 2].into()),
        ..Dialer::new(site.url(0))
    };
    let lists = on_own_runtime(async move || {
        let list = async |_| api.list(&data, &dialer, &dialer.connect().await?).await;
        try_join_all((0..count).map(&list)).await
    });
    if let Err(error) = site.withstand(lists).await {
        panic!("a list with {api:?} failed: {error:#}");
    }
    site.await_permits_returned().await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn list_of_four_times_the_memory_succeeds() {
    let data = dataset_of_mib(1024);
    let site = site_with(1, &data).await;
    assert_lists_succeed(&site, Api::Range, &data, 1).await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn concurrent_lists_all_succeed() {
    let data = Dataset::new("data/", 1000, 10_000);
    let site = site_with(3, &data).await;
    assert_lists_succeed(&site, Api::Range, &data, 300).await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn transactions_and_http_lists_larger_than_memory_succeed() {
    let data = dataset_of_mib(260);
    let site = site_with(1, &data).await;
    for api in [Api::Txn, Api::GatewayRange, Api::GatewayTxn, Api::Keys] {
        assert_lists_succeed(&site, api, &data, 1).await;
    }
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn sort_by_value_larger_than_memory_is_refused() {
    let data = dataset_of_mib(260);
    let site = site_with(1, &data).await;
    let sorted = RangeRequest {
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Value.into(),
        ..data.all()
    };
    let mut kv = Dialer::new(site.url(0)).connect().await.unwrap().kv();
    let refusal = site.withstand(kv.range(sorted)).await.map(drop).unwrap_err();
    assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal:?}");
    assert!(refusal.message().contains("memory"), "{refusal:?}");
    site.await_permits_returned().await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn watch_receives_a_revision_larger_than_memory() {
    let data = dataset_of_mib(300);
    let site = site_with(1, &data).await;
    let revision = delete(&mut site.cluster.client(0), &data.prefix).await.unwrap();
    for fragment in [true, false] {
        let request = WatchCreateRequest {
            prev_kv: true,
            fragment,
            ..watch("data/", "data0", revision)
        };
        let receive = async {
            let mut stream = WatchStream::open(site.url(0)).await.unwrap();
            assert!(!stream.create(request).await.canceled);
            stream.events(data.keys).await
        };
        let events = site.withstand(receive).await;
        let deleted: Vec<_> = events.into_iter().filter_map(|event| event.prev_kv).collect();
        data.assert_pairs(0..data.keys, &deleted);
    }
    site.await_permits_returned().await;
}
