//! Expensive requests and distant or dead members don't cause the leader to lose leadership or block other
//! clients.

use std::assert_matches;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use pontoon::internals::free_bytes;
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
use crate::support::small_disk::SmallDisk;
use crate::support::watcher::{WatchStream, watch, watch_all};

/// Enough keys that a range over them would occupy a worker thread for several heartbeat intervals.
const KEYS: usize = 100_000;
const PUTS_PER_TXN: usize = 100;
/// Keeps a busy machine from causing elections and request timeouts.
const LONG_TIMEOUT: &str = "--election-timeout=10000";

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

#[test(multi_thread)]
#[ignore = "slow"]
async fn large_requests_do_not_trigger_an_election() {
    let cluster = Cluster::start_with(3, &[LONG_TIMEOUT]).await;
    let leader = cluster.leader().await;
    let mut client = cluster.client(leader);
    let url = &cluster.members[leader].client_url;
    fill(&client, KEYS).await;
    let before = cluster.term(0).await;

    let range = r#"{"key":"AA==","range_end":"AA=="}"#;
    let reads = futures::future::join(
        http::post(url, "/v3/kv/range", range),
        http::get(url, "/kv/?prefix"),
    );
    let (gateway, lines) = assert_no_consensus_stall(&cluster, reads).await;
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
    let writes = async {
        client.call(Request::Txn(txn)).await.unwrap();
        client.call(delete_everything(true)).await.unwrap();
        // The followers may still be applying the delete.
        cluster.await_ready().await;
    };
    assert_no_consensus_stall(&cluster, writes).await;
    assert_eq!(cluster.term(0).await, before, "an election took place");
}

fn delete_everything(prev_kv: bool) -> Request {
    Request::Delete(DeleteRangeRequest {
        key: everything().key,
        range_end: everything().range_end,
        prev_kv,
    })
}

/// A field of a member's `/proc/PID/status`, in MiB.
pub fn memory_mib(cluster: &Cluster, member: usize, field: &str) -> u64 {
    let bytes = cluster.members[member].status_bytes(&format!("{field}:"));
    bytes.unwrap() >> 20
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn leader_does_not_build_the_response_to_a_forwarded_delete() {
    const MEGABYTES: usize = 250;
    let cluster = Cluster::start_with(3, &[LONG_TIMEOUT]).await;
    let leader = cluster.leader().await;
    let mut client = cluster.client(leader);
    let value = "v".repeat(1 << 20);
    for number in 0..MEGABYTES {
        client.put(&format!("{number:03}"), &value).await.unwrap();
    }
    let term_before = cluster.term(0).await;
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
    assert_eq!(cluster.term(0).await, term_before);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn lease_with_many_keys_does_not_stall_consensus() {
    const LEASE: i64 = 7;
    let cluster = Cluster::start_with(1, &["--bcrypt-cost=4", LONG_TIMEOUT]).await;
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
    assert_no_consensus_stall(&cluster, futures::future::join_all((0..200).map(put))).await;
    let revoke = format!(r#"{{"ID":{LEASE}}}"#);
    let headers = [("Authorization", token.as_str())];
    let count = br#"{"key":"AA==","range_end":"AA==","count_only":true}"#;
    let revoke = async {
        // On a busy machine the request may time out before it is applied.
        http::ask(url, "POST", "/v3/lease/revoke", &headers, revoke.as_bytes()).await;
        wait_for(PATIENCE, "the keys to be deleted", || async {
            let left = http::ask(url, "POST", "/v3/kv/range", &headers, count)
                .await
                .json();
            (left["header"].is_object() && left["count"].is_null()).then_some(())
        })
        .await;
    };
    assert_no_consensus_stall(&cluster, revoke).await;
}

/// The unused histograms of openraft and sled would add tens of megabytes if a Cargo feature enabled them.
#[test]
#[ignore = "gate"]
async fn idle_member_allocates_little_memory() {
    let cluster = Cluster::start(1).await;
    cluster.client(0).put("key", "value").await.unwrap();
    let resident = memory_mib(&cluster, 0, "RssAnon");
    assert!(resident < 24, "{resident} MiB are resident");
}

#[test(multi_thread)]
#[ignore = "slow"]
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
        assert_matches!(response, Ok(Response::Txn(txn)) if txn.succeeded);
    }
    let resident = memory_mib(&cluster, 0, "RssAnon");
    assert!(resident < MEGABYTES / 2, "{resident} MiB are resident");
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn watches_open_while_the_events_of_a_large_delete_are_prepared() {
    let mut cluster = Cluster::start_with(1, &[LONG_TIMEOUT]).await;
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

    // The member's CPU time measures its progress with the events, however busy the machine is.
    let began = cpu_time(&cluster, 0);
    let mut longest_wait = Duration::ZERO;
    let mut is_queued = false;
    while !is_queued {
        let round_began = cpu_time(&cluster, 0);
        let mut other = WatchStream::open(url).await.unwrap();
        assert!(other.create(watch("other", "", 0)).await.created);
        is_queued = cluster.metric(0, "etcd_debugging_mvcc_events_total").await > 0;
        longest_wait = longest_wait.max(cpu_time(&cluster, 0) - round_began);
    }
    let total = cpu_time(&cluster, 0) - began;
    assert!(
        longest_wait < total / 2,
        "a watch waited for {longest_wait:?} of {total:?} of CPU time"
    );
    let events = large.events(KEYS).await;
    assert!(
        events
            .iter()
            .all(|event| event.prev_kv.as_ref().is_some_and(|pair| pair.value.len() == 64))
    );
}

/// The CPU time that all threads of a member have used.
fn cpu_time(cluster: &Cluster, member: usize) -> Duration {
    let id = cluster.members[member].process_id().unwrap();
    let stat = std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap();
    let (_, after_name) = stat.rsplit_once(") ").unwrap();
    // `utime` and `stime`, in hundredths of a second.
    let times = after_name.split(' ').skip(11).take(2);
    Duration::from_millis(times.map(|time| 10 * time.parse::<u64>().unwrap()).sum())
}

/// How often a member's consensus thread has gone to sleep. A timer wakes it every 50 ms, so the count stops
/// only while it is stalled. Unlike `/metrics`, this needs no response from the member.
fn consensus_sleeps(cluster: &Cluster, member: usize) -> u64 {
    let id = cluster.members[member].process_id().unwrap();
    let threads = std::fs::read_dir(format!("/proc/{id}/task")).unwrap();
    let sleeps = threads.filter_map(|thread| {
        let status = std::fs::read_to_string(thread.ok()?.path().join("status")).ok()?;
        let mut fields = status.strip_prefix("Name:\tconsensus\n")?.lines();
        let count = fields.find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
        count.trim().parse::<u64>().ok()
    });
    sleeps.reduce(|a, b| a + b).expect("a consensus thread")
}

/// Runs `work`, and asserts that no member's consensus thread stalls meanwhile.
///
/// A stall is measured in the member's CPU time. That time advances if the consensus thread does the work
/// itself or waits for another thread to do it, but not if the whole member waits for a busy machine.
async fn assert_no_consensus_stall<T>(cluster: &Cluster, work: impl Future<Output = T>) -> T {
    /// Half of the default election timeout.
    const MAX_STALL: Duration = Duration::from_millis(500);
    let monitor = async |member: usize| {
        let mut last_sleeps = consensus_sleeps(cluster, member);
        let mut unchanged_since = cpu_time(cluster, member);
        loop {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let stall = cpu_time(cluster, member) - unchanged_since;
            let sleeps = consensus_sleeps(cluster, member);
            if sleeps == last_sleeps {
                assert!(
                    stall < MAX_STALL,
                    "consensus on member {member} stalled for {stall:?} of CPU time"
                );
            } else {
                last_sleeps = sleeps;
                unchanged_since = cpu_time(cluster, member);
            }
        }
    };
    tokio::select! {
        output = work => output,
        _ = futures::future::join_all((0..cluster.members.len()).map(monitor)) => unreachable!(),
    }
}

/// Judging by its few keys, the range is a short read. The server retries it as a long read, and then as a
/// bulk read.
#[test(multi_thread)]
#[ignore = "slow"]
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

#[test(multi_thread)]
#[ignore = "timing"]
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
#[test(multi_thread)]
#[ignore = "gate"]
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

#[test(multi_thread)]
#[ignore = "gate"]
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

#[test(multi_thread)]
#[ignore = "timing"]
async fn connection_attempts_to_a_dead_member_are_rate_limited() {
    const ATTEMPTS: u32 = 60;
    /// The leader attempts ten heartbeats per second, and all other requests back off.
    const MIN_AVERAGE_INTERVAL: Duration = Duration::from_millis(15);
    let mut cluster = Cluster::start_with(3, &[LONG_TIMEOUT]).await;
    let gone = cluster.follower().await;
    cluster.kill(gone);
    let mut client = cluster.client(cluster.leader().await);
    let address = cluster.members[gone]
        .listen_peer_url
        .trim_start_matches("http://")
        .to_string();
    let began = Instant::now();
    let listener = wait_for(PATIENCE, "its port", || async {
        TcpListener::bind(&address).await.ok()
    })
    .await;
    let writes = async {
        loop {
            client.put("key", "value").await.unwrap();
        }
    };
    let attempts = async {
        for _ in 0..ATTEMPTS {
            drop(listener.accept().await.unwrap());
        }
    };
    tokio::select! {
        () = writes => {}
        result = tokio::time::timeout(PATIENCE, attempts) => result.expect("the attempts stopped"),
    }
    // This is a lower bound, so a busy machine cannot violate it.
    let took = began.elapsed();
    assert!(
        took > ATTEMPTS * MIN_AVERAGE_INTERVAL,
        "{ATTEMPTS} attempts in {took:?}"
    );
}

/// Returns how often the members' consensus timers fired more than 64 ms late.
async fn late_timers(cluster: &Cluster) -> u64 {
    let mut late = 0;
    for member in &cluster.members {
        let page = http::get(&member.client_url, "/metrics").await.text();
        let bucket = |bound: &str| -> u64 {
            let name = format!("pontoon_consensus_delay_seconds_bucket{{le=\"{bound}\"}} ");
            let count = page.lines().find_map(|line| line.strip_prefix(&name));
            count.unwrap().parse().unwrap()
        };
        late += bucket("+Inf") - bucket("0.064");
    }
    late
}

/// A round trip takes 80% of the election timeout, so a member that waits for a CPU is rightly presumed dead.
/// The members are nearly idle, so late timers indicate a busy machine. Only then is the attempt repeated.
#[test(multi_thread)]
#[ignore = "slow"]
async fn high_latency_does_not_trigger_an_election() {
    /// Their round trips add up to ten election timeouts.
    const WRITES: usize = 12;
    let cluster = Cluster::start_with(3, &["--election-timeout", "1000"]).await;
    wait_for(4 * PATIENCE, "an attempt without an election", || async {
        (0..3).for_each(|member| cluster.set_link(member, Link::Up));
        cluster.await_ready().await;
        let late_before = late_timers(&cluster).await;
        let mut client = cluster.client(cluster.leader().await);
        let term_before = cluster.term(0).await;
        (0..3).for_each(|member| cluster.set_link(member, Link::Late(Duration::from_millis(400))));
        let requests = async {
            for _ in 0..WRITES {
                client.put("key", "far").await?;
            }
            client.get("key").await
        };
        let read = requests.await.map_err(|status| status.to_string());
        let outcome = (read, cluster.term(0).await);
        let expected = (Ok(Some("far".to_string())), term_before);
        if outcome != expected && late_timers(&cluster).await > late_before {
            println!("repeating an attempt on a busy machine: {outcome:?}");
            return None;
        }
        assert_eq!(outcome, expected, "a request failed or an election took place");
        Some(())
    })
    .await;
}

/// Overwrites three keys. Compacted data is freed from the log too, even though the log has few entries and
/// one member is not receiving any.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn disk_usage_stays_close_to_the_stored_data() {
    /// The limits on the log and on garbage are proportional to the volume. It can hold every write twice
    /// without running low, which would free space by another mechanism.
    const VOLUME_MIB: u64 = 256;
    /// Each write goes to the log and to a value file, so either one exceeds the bound if it is never freed.
    const WRITES: u64 = 100;
    const MAX_USED_MIB: u64 = 64;
    let mut cluster = Cluster::prepare(3, &[LONG_TIMEOUT]).await;
    let size = format!("{VOLUME_MIB}m");
    let disks = Vec::from_iter(
        cluster
            .members
            .iter()
            .map(|member| SmallDisk::at(&member.data_dir(), &size)),
    );
    cluster.start_all().await;
    let leader = cluster.leader().await;
    let slow = cluster.follower().await;
    let mut client = cluster.client(leader);
    cluster.set_link(slow, Link::Hold);
    // Slightly less than 1 MiB, so that two entries fit into a log segment.
    let value = "v".repeat(1_000_000);
    for number in 0..WRITES {
        let revision = client.put(&format!("key {}", number % 3), &value).await.unwrap();
        if number % 5 == 4 {
            let compact = CompactionRequest {
                revision,
                physical: false,
            };
            client.call(Request::Compact(compact)).await.unwrap();
        }
    }
    let what = format!("the leader to use less than {MAX_USED_MIB} MiB");
    wait_for(2 * PATIENCE, &what, || async {
        let used_mib = VOLUME_MIB - (free_bytes(disks[leader].path()).unwrap() >> 20);
        (used_mib < MAX_USED_MIB).then_some(())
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
