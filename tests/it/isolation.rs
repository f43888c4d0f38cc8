//! Whatever clients ask for, and however far or dead a member is: the leader keeps its place, and the others are served.

use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use pontoon::pb::etcdserverpb::range_request::SortTarget;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::response_op::Response as OpAnswer;
use pontoon::pb::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use tokio::net::TcpListener;
use tokio::time::Instant;

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http;
use crate::support::process::wait_for;
use crate::support::proxy::Link;
use crate::support::rpc::{Client, Request, Response, everything, op, put_request};

/// Enough keys that one worker thread would need several heartbeats to answer a range of them.
const KEYS: usize = 100_000;
const PUTS_PER_TXN: usize = 100;

async fn fill(client: &Client, keys: usize) {
    let mut writers = Vec::new();
    for first in (0..keys).step_by(keys / 8) {
        let mut client = client.clone();
        writers.push(tokio::spawn(async move {
            for from in (first..first + keys / 8).step_by(PUTS_PER_TXN) {
                let put = |number| {
                    op(Op::RequestPut(put_request(
                        format!("{number:07}").as_bytes(),
                        &[b'v'; 64],
                    )))
                };
                let txn = TxnRequest {
                    success: (from..from + PUTS_PER_TXN).map(put).collect(),
                    ..TxnRequest::default()
                };
                client.call(Request::Txn(txn)).await.expect("written");
            }
        }));
    }
    for writer in writers {
        writer.await.expect("it ends");
    }
}

async fn term(cluster: &Cluster) -> u64 {
    let status = wait_for(PATIENCE, "a status", || cluster.status(0)).await;
    status.raft_term
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_requests_cost_nobody_the_lead() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let (mut client, url) = (cluster.client(leader), &cluster.members[leader].client_url);
    fill(&client, KEYS).await;
    let before = term(&cluster).await;

    let range = r#"{"key":"AA==","range_end":"AA=="}"#;
    let (gateway, lines) = tokio::join!(
        http::post(url, "/v3/kv/range", range),
        http::get(url, "/kv/?prefix")
    );
    let found = gateway.json();
    assert_eq!(found["count"], KEYS.to_string());
    assert_eq!(found["kvs"].as_array().map(Vec::len), Some(KEYS));
    assert_eq!(lines.text().lines().count(), KEYS);

    let txn = TxnRequest {
        success: vec![
            op(Op::RequestPut(put_request(b"one", b"more"))),
            op(Op::RequestRange(everything())),
        ],
        ..TxnRequest::default()
    };
    client.call(Request::Txn(txn)).await.expect("written and read");
    let delete = DeleteRangeRequest {
        key: everything().key,
        range_end: everything().range_end,
        prev_kv: true,
    };
    client.call(Request::Delete(delete)).await.expect("deleted");
    assert_eq!(term(&cluster).await, before, "nobody campaigned meanwhile");
    assert_eq!(consensus_stalls(url).await, 0);
}

/// How often a member's consensus thread was held for longer than an election timeout.
async fn consensus_stalls(url: &str) -> u64 {
    let metrics = http::get(url, "/metrics").await;
    let bucket = |line: &str| -> Option<(f64, u64)> {
        let (bound, count) = line
            .strip_prefix("pontoon_consensus_delay_seconds_bucket{le=\"")?
            .split_once("\"} ")?;
        Some((bound.parse().ok()?, count.parse().ok()?))
    };
    let buckets: Vec<_> = metrics
        .text()
        .lines()
        .filter_map(bucket)
        .filter(|(bound, _)| *bound >= 1.0)
        .collect();
    assert!(
        buckets.len() > 1 && buckets[0].1 > 0,
        "delays are measured: {buckets:?}"
    );
    buckets[buckets.len() - 1].1 - buckets[0].1
}

/// By their keys they are a short read. It is made again as a long one, and then as a bulk read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_few_very_large_values_come_whole_through_every_door() {
    let cluster = Cluster::start(1).await;
    let (mut client, url) = (cluster.client(0), &cluster.members[0].client_url);
    let values: Vec<String> = ('a'..'u')
        .map(|letter| letter.to_string().repeat(1_000_000))
        .collect();
    for value in &values {
        client.put(&value[..1], value).await.expect("written");
    }
    let Ok(Response::Range(range)) = client.call(Request::Range(everything())).await else {
        panic!("the range is answered");
    };
    assert!(range.kvs.iter().map(|pair| &pair.value).eq(&values) && range.count == 20);

    let lines = values.iter().map(|value| format!("{}\t{value}", &value[..1]));
    assert!(http::get(url, "/kv/?prefix").await.text().lines().eq(lines));

    let txn = r#"{"success":[{"request_range":{"key":"AA==","range_end":"AA=="}}]}"#;
    let txn = http::post(url, "/v3/kv/txn", txn).await.json();
    let pairs = txn["responses"][0]["response_range"]["kvs"]
        .as_array()
        .expect("pairs");
    let encoded = values.iter().map(|value| BASE64_STANDARD.encode(value));
    assert!(pairs.iter().filter_map(|pair| pair["value"].as_str()).eq(encoded));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_read_ends_however_often_roles_change_meanwhile() {
    let cluster = Cluster::start(1).await;
    let (mut client, url) = (cluster.client(0), &cluster.members[0].client_url);
    fill(&client, 40_000).await;
    let change = async {
        for name in 0..u64::MAX {
            let added = http::post(url, "/v3/auth/role/add", &format!(r#"{{"name":"{name}"}}"#)).await;
            assert!(added.json()["header"].is_object());
        }
    };
    let read = async {
        for _ in 0..5 {
            let slow = RangeRequest {
                sort_target: SortTarget::Value.into(),
                ..everything()
            };
            client.call(Request::Range(slow)).await.expect("read");
        }
    };
    tokio::select! {
        () = change => {}
        () = read => {}
    }
}

/// Such ranges are read after the transaction, or in its place if they stand between its writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_ranges_of_a_transaction_see_the_writes_before_them_and_no_others() {
    const STORED: usize = 10_400;
    let cluster = Cluster::start(3).await;
    let mut client = cluster.client(cluster.follower().await);
    fill(&client, STORED).await;
    let earlier = client.put("a", "").await.expect("written") - 1;
    let all = |revision| {
        op(Op::RequestRange(RangeRequest {
            revision,
            ..everything()
        }))
    };
    let put = |key: &[u8]| op(Op::RequestPut(put_request(key, b"")));
    let delete = op(Op::RequestDeleteRange(DeleteRangeRequest {
        key: "a".into(),
        ..DeleteRangeRequest::default()
    }));
    let nested = op(Op::RequestTxn(TxnRequest {
        success: vec![delete, all(0), put(b"c")],
        ..TxnRequest::default()
    }));
    let txn = TxnRequest {
        success: vec![
            all(0),
            put(b"b"),
            all(0),
            nested,
            all(0),
            put(b"d"),
            all(0),
            all(earlier),
        ],
        failure: vec![all(1)],
        ..TxnRequest::default()
    };
    let Ok(Response::Txn(response)) = client.call(Request::Txn(txn)).await else {
        panic!("the transaction is answered");
    };
    let new_keys = ranges_of(response).into_iter().map(|range| {
        assert_eq!((range.count, range.more), (range.kvs.len() as i64, false));
        range.kvs[STORED..]
            .iter()
            .map(|pair| char::from(pair.key[0]))
            .collect::<String>()
    });
    assert_eq!(new_keys.collect::<Vec<_>>(), ["a", "ab", "b", "bc", "bcd", ""]);
}

fn ranges_of(txn: TxnResponse) -> Vec<RangeResponse> {
    let ranges = txn.responses.into_iter().flat_map(|op| match op.response {
        Some(OpAnswer::ResponseRange(range)) => vec![range],
        Some(OpAnswer::ResponseTxn(nested)) => ranges_of(nested),
        _ => Vec::new(),
    });
    ranges.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_gone_is_not_called_all_the_time() {
    let mut cluster = Cluster::start(3).await;
    let gone = cluster.follower().await;
    cluster.kill(gone);
    let mut client = cluster.client(cluster.leader().await);
    let address = cluster.members[gone]
        .listen_peer_url
        .trim_start_matches("http://")
        .to_string();
    let listener = wait_for(PATIENCE, "its port", || async {
        TcpListener::bind(&address).await.ok()
    })
    .await;
    let (mut calls, end) = (0, Instant::now() + Duration::from_secs(3));
    while Instant::now() < end {
        client.put("key", "value").await.expect("two are enough");
        // Whoever calls is hung up on.
        while let Ok(Ok(_)) = tokio::time::timeout(Duration::from_millis(5), listener.accept()).await {
            calls += 1;
        }
    }
    // Heartbeats, ten a second, and some from the other member.
    assert!((1..200).contains(&calls), "{calls} calls in 3 s");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_are_far_apart_keep_their_leader() {
    let cluster = Cluster::start_with(3, &["--election-timeout", "1000"]).await;
    let mut client = cluster.client(cluster.leader().await);
    client.put("key", "near").await.expect("written");
    let before = term(&cluster).await;
    for member in 0..3 {
        cluster.set_link(member, Link::Late(Duration::from_millis(400)));
    }
    // Ten times what a member without a leader waits before it campaigns.
    let end = Instant::now() + Duration::from_secs(10);
    while Instant::now() < end {
        client.put("key", "far").await.expect("written");
    }
    assert_eq!(client.get("key").await.expect("read").as_deref(), Some("far"));
    assert_eq!(term(&cluster).await, before, "nobody campaigned meanwhile");
}

fn size_of(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .filter_map(Result::ok);
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(found) if found.is_dir() => size_of(&entry.path()),
        Ok(found) => found.len(),
        Err(_) => 0,
    });
    sizes.sum()
}

/// 500 MB through three keys. What is compacted goes, from the log too, though it has few entries, and though one member
/// takes nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_disk_holds_what_is_stored_and_a_little_more() {
    let cluster = Cluster::start(3).await;
    let (leader, slow) = (cluster.leader().await, cluster.follower().await);
    let mut client = cluster.client(leader);
    cluster.set_link(slow, Link::Hold);
    let value = "v".repeat(1 << 20);
    for number in 0..500 {
        let revision = client
            .put(&format!("key {}", number % 3), &value)
            .await
            .expect("written");
        if number % 20 == 19 {
            let compact = CompactionRequest {
                revision,
                physical: false,
            };
            client.call(Request::Compact(compact)).await.expect("compacted");
        }
    }
    let data_dir = cluster.members[leader].data_dir();
    let bound = 3 * (3 << 20) + (512 << 20);
    wait_for(PATIENCE, "the data directory to shrink", || async {
        (size_of(&data_dir) < bound).then_some(())
    })
    .await;
    cluster.set_link(slow, Link::Up);
    let mut behind = cluster.client(slow);
    wait_for(2 * PATIENCE, "the slow member to catch up", || {
        let mut behind = behind.clone();
        async move { behind.get("key 1").await.ok().flatten() }
    })
    .await;
    assert_eq!(behind.get("key 1").await.expect("read"), Some(value));
}
