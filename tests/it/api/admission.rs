//! Requests wait for memory, or are refused. `overload` checks the members' actual memory under floods.

use futures::future::join_all;
use pontoon::pb::authpb::Permission;
use pontoon::pb::etcdserverpb::auth_client::AuthClient;
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGrantPermissionRequest, DeleteRangeRequest, RangeRequest, TxnRequest,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http::{self, Http};
use crate::support::process::{free_port, wait_for};
use crate::support::rpc::{channel, everything, op, put_request};

const MIB: usize = 1 << 20;
const SMALL_MEMORY: &[&str] = &["--memory-limit=128MiB", "--cache-bytes=64MiB"];
const USED: &str = r#"pontoon_admission_used{pool="memory"}"#;
const WAITS: &str = r#"pontoon_admission_waits_total{pool="memory"}"#;
const EVICTIONS: &str = "pontoon_admission_evictions_total";

/// A member with about 25 MiB for requests, and this many values of 1 MiB.
async fn small_member(values: usize) -> Cluster {
    let cluster = Cluster::start_with(1, SMALL_MEMORY).await;
    fill(&cluster, values).await;
    cluster
}

async fn fill(cluster: &Cluster, values: usize) {
    for number in 0..values {
        cluster
            .client(0)
            .put(&format!("k{number}"), &"v".repeat(MIB))
            .await
            .unwrap();
    }
}

fn kv(cluster: &Cluster) -> KvClient<Channel> {
    KvClient::new(channel(&cluster.members[0].client_url)).max_decoding_message_size(usize::MAX)
}

/// Reads up to `limit` keys on a new connection, and returns their number.
async fn list(cluster: &Cluster, limit: i64) -> Result<usize, Status> {
    let response = kv(cluster)
        .range(RangeRequest {
            limit,
            ..everything()
        })
        .await?;
    Ok(response.into_inner().kvs.len())
}

async fn await_used(cluster: &Cluster, is_expected: impl Fn(usize) -> bool) {
    wait_for(PATIENCE, "the memory in use to change", || async {
        is_expected(cluster.metric(0, USED).await as usize).then_some(())
    })
    .await;
}

#[test(multi_thread)]
async fn response_that_exceeds_the_memory_is_refused_on_every_api() {
    let cluster = small_member(30).await;
    let refused = list(&cluster, 0).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert!(refused.message().contains("--memory-limit"), "{refused}");

    let txn = TxnRequest {
        success: vec![op(Op::RequestRange(everything()))],
        ..TxnRequest::default()
    };
    assert_eq!(
        kv(&cluster).txn(txn).await.map(drop).unwrap_err().message(),
        refused.message()
    );
    let url = &cluster.members[0].client_url;
    for response in [
        http::get(url, "/kv/k?prefix").await,
        http::post(url, "/v3/kv/range", r#"{"key":"AA==","range_end":"AA=="}"#).await,
    ] {
        assert_eq!(response.status, 429);
        assert!(response.text().contains(refused.message()));
    }
    assert_eq!(list(&cluster, 20).await.unwrap(), 20);

    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: true,
    };
    let dropped = kv(&cluster).delete_range(delete).await.map(drop).unwrap_err();
    assert!(dropped.message().contains("the write was applied"), "{dropped}");
    assert_eq!(list(&cluster, 0).await.unwrap(), 0);
    await_used(&cluster, |used| used < MIB).await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn concurrent_lists_wait_for_memory_and_succeed() {
    let cluster = small_member(10).await;
    for listed in join_all((0..30).map(|_| list(&cluster, 0))).await {
        assert_eq!(listed.unwrap(), 10);
    }
    assert!(cluster.metric(0, WAITS).await > 0);
    await_used(&cluster, |used| used < MIB).await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn unread_response_is_evicted_when_its_memory_is_needed() {
    let cluster = small_member(10).await;
    let mut stalled = Http::connect(&cluster.members[0].client_url).await;
    stalled.ask("GET", "/kv/k?prefix", &[], b"").await;
    assert_eq!(stalled.head().await.unwrap().status, 200);

    cluster.client(0).put("small", "v").await.unwrap();
    assert_eq!(cluster.metric(0, EVICTIONS).await, 0);
    assert_eq!(list(&cluster, 10).await.unwrap(), 10);
    assert_eq!(cluster.metric(0, EVICTIONS).await, 1);
    cluster.await_logged(0, "closed a client connection").await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn half_sent_requests_are_evicted_when_their_memory_is_needed() {
    let cluster = small_member(10).await;
    let mut stalled = Vec::new();
    for _ in 0..10 {
        let mut client = Http::connect(&cluster.members[0].client_url).await;
        client
            .send(format!(
                "PUT /kv/x HTTP/1.1\r\nHost: localhost\r\nContent-Length: {MIB}\r\n\r\nv"
            ))
            .await;
        stalled.push(client);
    }
    await_used(&cluster, |used| used > 20 * MIB).await;
    assert_eq!(list(&cluster, 0).await.unwrap(), 10);
    assert!(cluster.metric(0, EVICTIONS).await > 0);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn half_sent_chunked_bodies_are_evicted_when_their_memory_is_needed() {
    let cluster = small_member(10).await;
    let mut stalled = Vec::new();
    for _ in 0..10 {
        let mut client = Http::connect(&cluster.members[0].client_url).await;
        let head = "PUT /kv/x HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n";
        client
            .send(format!("{head}{MIB:x}\r\n{}", "v".repeat(MIB - 1)))
            .await;
        stalled.push(client);
    }
    await_used(&cluster, |used| used > 20 * MIB).await;
    assert_eq!(list(&cluster, 0).await.unwrap(), 10);
    assert!(cluster.metric(0, EVICTIONS).await > 0);
}

/// A transaction that puts a value under `written`, and then gets `key` several times.
fn put_and_get(bytes: usize, key: &'static str, revision: i64, times: usize) -> TxnRequest {
    let get = RangeRequest {
        key: key.into(),
        revision,
        ..RangeRequest::default()
    };
    let mut success = vec![op(Op::RequestPut(put_request(b"written", &vec![0; bytes])))];
    success.resize(1 + times, op(Op::RequestRange(get)));
    TxnRequest {
        success,
        ..TxnRequest::default()
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn write_reserves_the_values_that_it_returns() {
    let cluster = small_member(2).await;
    cluster.client(0).put("k0", "small").await.unwrap();
    for txn in [put_and_get(MIB, "written", 0, 50), put_and_get(1, "k0", 2, 50)] {
        let refused = kv(&cluster).txn(txn).await.map(drop).unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    }
    assert_eq!(cluster.client(0).get("written").await.unwrap(), None);

    let client = kv(&cluster);
    let write = |_| async { client.clone().txn(put_and_get(1, "k1", 0, 1)).await.map(drop) };
    join_all((0..100).map(write))
        .await
        .into_iter()
        .for_each(Result::unwrap);
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn roles_cannot_outgrow_the_memory() {
    let cluster = small_member(0).await;
    let mut auth = AuthClient::new(channel(&cluster.members[0].client_url));
    for name in (0..30).map(|number| number.to_string()) {
        auth.role_add(AuthRoleAddRequest { name: name.clone() })
            .await
            .unwrap();
        let perm = Some(Permission {
            key: vec![b'k'; MIB].into(),
            ..Permission::default()
        });
        if let Err(refused) = auth
            .role_grant_permission(AuthRoleGrantPermissionRequest { name, perm })
            .await
        {
            return assert_eq!(refused.message(), "etcdserver: mvcc: database space exceeded");
        }
    }
    panic!("no role was refused");
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn http_watchers_all_get_an_event_that_does_not_fit_for_all_at_once() {
    let cluster = small_member(0).await;
    let mut watchers = Vec::new();
    for _ in 0..100 {
        let mut watcher = Http::connect(&cluster.members[0].client_url).await;
        watcher.ask("GET", "/kv/k?watch", &[], b"").await;
        watcher.head().await.unwrap();
        watchers.push(watcher);
    }
    cluster.client(0).put("k", &"v".repeat(MIB / 3)).await.unwrap();
    for line in join_all(watchers.iter_mut().map(Http::chunk)).await {
        assert!(line.unwrap().len() > MIB / 3);
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn watch_ends_when_its_client_disconnects_in_the_middle_of_the_body() {
    let cluster = small_member(0).await;
    let mut client = Http::connect(&cluster.members[0].client_url).await;
    client
        .send("POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2000000\r\n\r\n")
        .await;
    client.send(r#"{"create_request":{"key":"YQ=="}}"#).await;
    client.head().await.unwrap();
    client.chunk().await.unwrap();
    await_used(&cluster, |used| used > MIB).await;
    drop(client);
    await_used(&cluster, |used| used < MIB).await;
}

#[test(multi_thread)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn member_runs_with_a_short_purge_delay() {
    let cluster = Cluster::start(1).await;
    let process = cluster.members[0].process_id().unwrap();
    let environment = std::fs::read(format!("/proc/{process}/environ")).unwrap();
    let mut variables = environment.split(|byte| *byte == 0);
    assert!(variables.any(|variable| variable == b"MIMALLOC_PURGE_DELAY=100"));
}

const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;

/// Opens an HTTP/2 connection, and sends these frames together with its preface.
async fn send_frames(cluster: &Cluster, frames: &[u8]) -> TcpStream {
    send_frames_to(
        cluster.members[0].client_url.trim_start_matches("http://"),
        frames,
    )
    .await
}

async fn send_frames_to(address: &str, frames: &[u8]) -> TcpStream {
    let mut socket = TcpStream::connect(address).await.unwrap();
    let sent = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        &frame(SETTINGS, 0, 0, &[])[..],
        frames,
    ];
    socket.write_all(&sent.concat()).await.unwrap();
    socket
}

/// An HTTP/2 frame (RFC 9113, section 4.1).
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn canceled_requests_do_not_close_their_connection() {
    const LAST: u32 = 2001;
    let cluster = Cluster::start(1).await;
    // A complete `GET /`, in HPACK.
    let get = |stream| frame(HEADERS, 5, stream, b"\x82\x86\x84\x01\x09localhost");
    let mut sent = Vec::new();
    for stream in (1..LAST).step_by(2) {
        sent.extend(get(stream));
        sent.extend(frame(RESET, 0, stream, &[0, 0, 0, 8]));
    }
    sent.extend(get(LAST));
    let mut socket = send_frames(&cluster, &sent).await;
    loop {
        let length_and_kind = socket.read_u32().await.unwrap();
        let mut rest = vec![0; 5 + (length_and_kind >> 8) as usize];
        socket.read_exact(&mut rest).await.unwrap();
        assert_ne!(length_and_kind as u8, GOAWAY, "{}", rest.escape_ascii());
        if length_and_kind as u8 == HEADERS && rest[1..5] == LAST.to_be_bytes() {
            return;
        }
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn unfinished_metadata_is_charged_and_evicted() {
    let cluster = small_member(10).await;
    // In HPACK, a field `x` with a value of 16,383 bytes.
    let field = [&b"\x00\x01x\x7f\x80\x7f"[..], &[b'v'; 16_383]].concat();
    let mut frames = frame(HEADERS, 0, 1, b"\x82\x86\x84");
    for part in field.repeat(50).chunks(16_384) {
        frames.extend(frame(CONTINUATION, 0, 1, part));
    }
    let _stalled = join_all((0..7).map(|_| send_frames(&cluster, &frames))).await;
    await_used(&cluster, |used| used > 20 * MIB).await;
    assert_eq!(list(&cluster, 0).await.unwrap(), 10);
    assert!(cluster.metric(0, EVICTIONS).await > 0);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn unfinished_http1_heads_are_charged() {
    let cluster = small_member(0).await;
    let mut stalled = Vec::new();
    for _ in 0..100 {
        let mut client = Http::connect(&cluster.members[0].client_url).await;
        client.send(format!("GET /kv/{}", "k".repeat(60_000))).await;
        stalled.push(client);
    }
    await_used(&cluster, |used| used > 10 * MIB).await;
    drop(stalled);
    await_used(&cluster, |used| used < MIB).await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn unfinished_tls_handshakes_are_charged_and_evicted() {
    let address = format!("127.0.0.1:{}", free_port());
    let mut cluster = Cluster::prepare(1, &[]).await;
    let urls = format!(
        "--listen-client-urls={},https://{address}",
        cluster.members[0].client_url
    );
    cluster.set_flags(&[SMALL_MEMORY, &[&urls, "--auto-tls"]].concat());
    cluster.spawn(0);
    cluster.await_ready().await;
    fill(&cluster, 10).await;
    let mut stalled = Vec::new();
    for _ in 0..180 {
        let mut client = TcpStream::connect(&address).await.unwrap();
        // The start of a record with a ClientHello.
        client.write_all(b"\x16\x03\x01\x10\x00\x01").await.unwrap();
        stalled.push(client);
    }
    await_used(&cluster, |used| used > 20 * MIB).await;
    assert_eq!(list(&cluster, 0).await.unwrap(), 10);
    assert!(cluster.metric(0, EVICTIONS).await > 0);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn metrics_port_bounds_unread_scrapes_and_keeps_no_idle_connections() {
    let address = format!("127.0.0.1:{}", free_port());
    let url = format!("http://{address}");
    let cluster = Cluster::start_with(1, &["--listen-metrics-urls", &url]).await;
    let mut idle = Vec::new();
    for _ in 0..100 {
        let mut client = Http::connect(&url).await;
        client.ask("GET", "/livez", &[], b"").await;
        assert_eq!(client.head().await.unwrap().status, 200);
        idle.push(client);
    }

    // `GET /metrics`, in HPACK.
    let scrape = |stream| frame(HEADERS, 5, stream, b"\x82\x86\x04\x08/metrics\x01\x09localhost");
    let frames = Vec::from_iter((1..2000).step_by(2).flat_map(scrape));
    let _unread = send_frames_to(&address, &frames).await;
    cluster.await_logged(0, "closed a client connection").await;
    assert_eq!(http::get(&url, "/metrics").await.status, 200);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn json_with_too_many_values_is_refused_before_it_is_parsed() {
    let cluster = small_member(0).await;
    let txn = format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(500_000));
    let refused = http::post(&cluster.members[0].client_url, "/v3/kv/txn", &txn).await;
    assert!(
        refused.text().contains("request is too large"),
        "{}",
        refused.text()
    );
}
