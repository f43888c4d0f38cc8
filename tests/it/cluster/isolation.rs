//! Expensive requests and distant or dead members don't cause the leader to lose leadership or block other
//! clients.

use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use pontoon::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::pb::etcdserverpb::range_request::SortTarget;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::response_op::Response as OpResponse;
use pontoon::pb::etcdserverpb::{
    AuthenticateRequest, CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest,
    RangeResponse, TxnRequest, TxnResponse, WatchCreateRequest,
};
use tokio::net::TcpListener;
use tokio::time::Instant;

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http;
use crate::support::leases::{Leases, attach};
use crate::support::process::wait_for;
use crate::support::proxy::Link;
use crate::support::rpc::{Client, Request, Response, channel, enable_auth, everything, op, put_request};
use crate::support::watcher::{WatchStream, watch, watch_all};

/// Enough keys that a range over them would occupy a worker thread for several heartbeat intervals.
const KEYS: usize = 100_000;
const PUTS_PER_TXN: usize = 100;

async fn fill(client: &Client, keys: usize) {
    fill_with_lease(client, keys, 0).await;
}

async fn fill_with_lease(client: &Client, keys: usize, lease: i64) {
    let mut writers = Vec::new();
    for first in (0..keys).step_by(keys / 8) {
        let mut client = client.clone();
        writers.push(tokio::spawn(async move {
            for from in (first..first + keys / 8).step_by(PUTS_PER_TXN) {
                let put = |number| {
                    op(Op::RequestPut(PutRequest {
                        lease,
                        ..put_request(format!("{number:07}").as_bytes(), &[b'v'; 64])
                    }))
                };
                let txn = TxnRequest {
                    success: (from..from + PUTS_PER_TXN).map(put).collect(),
                    ..TxnRequest::default()
                };
                client.call(Request::Txn(txn)).await.unwrap();
            }
        }));
    }
    for writer in writers {
        writer.await.unwrap();
    }
}

async fn term(cluster: &Cluster) -> u64 {
    let status = wait_for(PATIENCE, "a status", || cluster.status(0)).await;
    status.raft_term
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn large_requests_do_not_trigger_an_election() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let mut client = cluster.client(leader);
    let url = &cluster.members[leader].client_url;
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
    client.call(Request::Txn(txn)).await.unwrap();
    client.call(delete_everything(true)).await.unwrap();
    assert_eq!(term(&cluster).await, before, "an election took place");
    assert_eq!(consensus_stalls(url).await, 0);
}

fn delete_everything(prev_kv: bool) -> Request {
    Request::Delete(DeleteRangeRequest {
        key: everything().key,
        range_end: everything().range_end,
        prev_kv,
    })
}

/// A field of a member's `/proc/PID/status`, in MiB.
fn memory_mib(cluster: &Cluster, member: usize, field: &str) -> u64 {
    let id = cluster.members[member].process_id().unwrap();
    let status = std::fs::read_to_string(format!("/proc/{id}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.and_then(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok());
    kib.unwrap() >> 10
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leader_does_not_build_the_response_to_a_forwarded_delete() {
    const MEGABYTES: usize = 250;
    let cluster = Cluster::start_with(3, &["--election-timeout", "3000"]).await;
    let leader = cluster.leader().await;
    let mut client = cluster.client(leader);
    let value = "v".repeat(1 << 20);
    for number in 0..MEGABYTES {
        client.put(&format!("{number:03}"), &value).await.unwrap();
    }
    let term_before = term(&cluster).await;
    let peak_before = memory_mib(&cluster, leader, "VmHWM");
    let deleted = cluster
        .client((leader + 1) % 3)
        .call(delete_everything(true))
        .await;
    let Ok(Response::Delete(deleted)) = deleted else {
        panic!("the delete failed: {:?}", deleted.err());
    };
    assert_eq!(deleted.prev_kvs.len(), MEGABYTES);
    assert!(deleted.prev_kvs.iter().all(|pair| pair.value == value));
    // The leader has handled the forwarded command once it has applied a later one.
    client.put("after", "").await.unwrap();
    let growth = memory_mib(&cluster, leader, "VmHWM") - peak_before;
    assert!(
        growth < MEGABYTES as u64 / 2,
        "the leader's peak memory grew by {growth} MiB"
    );
    assert_eq!(term(&cluster).await, term_before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_with_many_keys_does_not_stall_consensus() {
    const LEASE: i64 = 7;
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let url = &cluster.members[0].client_url;
    Leases::new(url).grant(LEASE, 3600).await.unwrap();
    fill_with_lease(&cluster.client(0), 40_000, LEASE).await;
    let login = AuthenticateRequest {
        name: "root".to_string(),
        password: "secret".to_string(),
    };
    let mut auth = enable_auth(url, &login.password).await;
    let token = auth.authenticate(login).await.unwrap().into_inner().token;
    let kv = KvClient::new(channel(url));
    let put = |number| {
        let mut request = tonic::Request::new(attach(&format!("more/{number}"), LEASE));
        request.metadata_mut().insert("token", token.parse().unwrap());
        let mut kv = kv.clone();
        async move { kv.put(request).await.unwrap() }
    };
    futures::future::join_all((0..200).map(put)).await;
    let revoke = format!(r#"{{"ID":{LEASE}}}"#);
    let headers = [("Authorization", token.as_str())];
    // On a busy machine the request may time out before it is applied.
    http::ask(url, "POST", "/v3/lease/revoke", &headers, revoke.as_bytes()).await;
    let count = br#"{"key":"AA==","range_end":"AA==","count_only":true}"#;
    wait_for(PATIENCE, "the keys to be deleted", || async {
        let left = http::ask(url, "POST", "/v3/kv/range", &headers, count)
            .await
            .json();
        (left["header"].is_object() && left["count"].is_null()).then_some(())
    })
    .await;
    assert_eq!(consensus_stalls(url).await, 0);
}

/// Cargo only warns if the patch in `crates/base2histogram` stops matching, which would add 26 MiB.
#[tokio::test]
async fn idle_member_allocates_little_memory() {
    let cluster = Cluster::start(1).await;
    cluster.client(0).put("key", "value").await.unwrap();
    let resident = memory_mib(&cluster, 0, "RssAnon");
    assert!(resident < 24, "{resident} MiB are resident");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_values_do_not_keep_large_log_entries_in_memory() {
    const MEGABYTES: u64 = 500;
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    client.put("config", "").await.unwrap();
    let compare = Compare {
        key: "config".into(),
        target: CompareTarget::Value.into(),
        result: CompareResult::NotEqual.into(),
        target_union: Some(TargetUnion::Value(vec![0; 1 << 20].into())),
        ..Compare::default()
    };
    for number in 0..MEGABYTES {
        let txn = TxnRequest {
            compare: vec![compare.clone()],
            success: vec![op(Op::RequestPut(put_request(&number.to_be_bytes(), b"x")))],
            ..TxnRequest::default()
        };
        let response = client.call(Request::Txn(txn)).await;
        assert!(matches!(response, Ok(Response::Txn(txn)) if txn.succeeded));
    }
    let resident = memory_mib(&cluster, 0, "RssAnon");
    assert!(resident < MEGABYTES / 2, "{resident} MiB are resident");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn watches_open_while_the_events_of_a_large_delete_are_prepared() {
    let mut cluster = Cluster::start(1).await;
    fill(&cluster.client(0), KEYS).await;
    // After a restart, the previous key-value pairs must be read from disk.
    cluster.terminate(0).await;
    cluster.restart(0).await;
    let url = &cluster.members[0].client_url;
    let mut large = WatchStream::open(url).await.unwrap();
    large
        .create(WatchCreateRequest {
            prev_kv: true,
            ..watch_all(0)
        })
        .await;
    cluster.client(0).call(delete_everything(false)).await.unwrap();

    let began = Instant::now();
    let mut longest_wait = Duration::ZERO;
    // The counter increases when the events are queued.
    let is_queued = async || {
        let metrics = http::get(url, "/metrics").await.text();
        !metrics
            .lines()
            .any(|line| line == "etcd_debugging_mvcc_events_total 0")
    };
    let mut rounds = 0;
    loop {
        let round_began = Instant::now();
        let mut other = WatchStream::open(url).await.unwrap();
        assert!(other.create(watch("other", "", 0)).await.created);
        let is_last = is_queued().await;
        (longest_wait, rounds) = (longest_wait.max(round_began.elapsed()), rounds + 1);
        if is_last {
            break;
        }
    }
    let total = began.elapsed();
    assert!(
        longest_wait < total / 2,
        "one of {rounds} watches waited {longest_wait:?} of {total:?}"
    );
    let events = large.events(KEYS).await;
    assert!(
        events
            .iter()
            .all(|event| event.prev_kv.as_ref().is_some_and(|pair| pair.value.len() == 64))
    );
}

/// Returns how often a member's consensus thread was blocked for longer than an election timeout.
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
        "no delays were measured: {buckets:?}"
    );
    buckets[buckets.len() - 1].1 - buckets[0].1
}

/// Judging by its few keys, the range is a short read. The server retries it as a long read, and then as a
/// bulk read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn few_large_values_are_returned_intact_by_every_api() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    let url = &cluster.members[0].client_url;
    let values: Vec<String> = ('a'..'u')
        .map(|letter| letter.to_string().repeat(1_000_000))
        .collect();
    for value in &values {
        client.put(&value[..1], value).await.unwrap();
    }
    let Ok(Response::Range(range)) = client.call(Request::Range(everything())).await else {
        panic!("the range failed");
    };
    assert!(range.kvs.iter().map(|pair| &pair.value).eq(&values) && range.count == 20);

    let lines = values.iter().map(|value| format!("{}\t{value}", &value[..1]));
    assert!(http::get(url, "/kv/?prefix").await.text().lines().eq(lines));

    let txn = r#"{"success":[{"request_range":{"key":"AA==","range_end":"AA=="}}]}"#;
    let txn = http::post(url, "/v3/kv/txn", txn).await.json();
    let pairs = txn["responses"][0]["response_range"]["kvs"].as_array().unwrap();
    let encoded = values.iter().map(|value| BASE64_STANDARD.encode(value));
    assert!(pairs.iter().filter_map(|pair| pair["value"].as_str()).eq(encoded));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_read_completes_while_roles_keep_changing() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    let url = &cluster.members[0].client_url;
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
            client.call(Request::Range(slow)).await.unwrap();
        }
    };
    tokio::select! {
        () = change => {}
        () = read => {}
    }
}

/// Bulk ranges are read after the transaction, or in place if they come between its writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_ranges_in_a_transaction_see_only_earlier_writes() {
    const STORED: usize = 10_400;
    let cluster = Cluster::start(3).await;
    let mut client = cluster.client(cluster.follower().await);
    fill(&client, STORED).await;
    let earlier = client.put("a", "").await.unwrap() - 1;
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
        panic!("the transaction failed");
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prev_kvs_of_deleted_ranges_reflect_earlier_operations_of_the_transaction() {
    let cluster = Cluster::start(3).await;
    let mut client = cluster.client(cluster.follower().await);
    for key in ["a", "b", "c", "d"] {
        client.put(key, "old").await.unwrap();
    }
    let delete = |key: &'static str, range_end: &'static str| {
        op(Op::RequestDeleteRange(DeleteRangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            prev_kv: true,
        }))
    };
    let put = op(Op::RequestPut(put_request(b"e", b"new")));
    let txn = TxnRequest {
        success: vec![
            delete("a", "c"),
            delete("a", "c"),
            delete("c", ""),
            put,
            delete("a", "\0"),
        ],
        ..TxnRequest::default()
    };
    let Ok(Response::Txn(response)) = client.call(Request::Txn(txn)).await else {
        panic!("the transaction failed");
    };
    let deleted = response.responses.into_iter().filter_map(|op| match op.response {
        Some(OpResponse::ResponseDeleteRange(delete)) => {
            let pairs = delete
                .prev_kvs
                .iter()
                .flat_map(|pair| [&pair.key[..], &pair.value[..]].concat());
            Some(pairs.map(char::from).collect::<String>())
        }
        _ => None,
    });
    assert_eq!(Vec::from_iter(deleted), ["aoldbold", "", "cold", "doldenew"]);
}

fn ranges_of(txn: TxnResponse) -> Vec<RangeResponse> {
    let ranges = txn.responses.into_iter().flat_map(|op| match op.response {
        Some(OpResponse::ResponseRange(range)) => vec![range],
        Some(OpResponse::ResponseTxn(nested)) => ranges_of(nested),
        _ => Vec::new(),
    });
    ranges.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_attempts_to_a_dead_member_are_rate_limited() {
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
    let mut calls = 0;
    let end = Instant::now() + Duration::from_secs(3);
    while Instant::now() < end {
        client.put("key", "value").await.unwrap();
        // Accept each connection and close it immediately.
        while let Ok(Ok(_)) = tokio::time::timeout(Duration::from_millis(5), listener.accept()).await {
            calls += 1;
        }
    }
    // Ten heartbeats per second, plus some attempts from the other member.
    assert!((1..200).contains(&calls), "{calls} calls in 3 s");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn high_latency_does_not_trigger_an_election() {
    let cluster = Cluster::start_with(3, &["--election-timeout", "1000"]).await;
    let mut client = cluster.client(cluster.leader().await);
    client.put("key", "near").await.unwrap();
    let before = term(&cluster).await;
    for member in 0..3 {
        cluster.set_link(member, Link::Late(Duration::from_millis(400)));
    }
    // Ten election timeouts.
    let end = Instant::now() + Duration::from_secs(10);
    while Instant::now() < end {
        client.put("key", "far").await.unwrap();
    }
    assert_eq!(client.get("key").await.unwrap().as_deref(), Some("far"));
    assert_eq!(term(&cluster).await, before, "an election took place");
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

/// Writes 500 MB to three keys. Compacted data is freed from the log too, even though the log has few entries
/// and one member is not receiving any.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn disk_usage_stays_close_to_the_stored_data() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let slow = cluster.follower().await;
    let mut client = cluster.client(leader);
    cluster.set_link(slow, Link::Hold);
    let value = "v".repeat(1 << 20);
    for number in 0..500 {
        let revision = client.put(&format!("key {}", number % 3), &value).await.unwrap();
        if number % 20 == 19 {
            let compact = CompactionRequest {
                revision,
                physical: false,
            };
            client.call(Request::Compact(compact)).await.unwrap();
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
    assert_eq!(behind.get("key 1").await.unwrap(), Some(value));
}
