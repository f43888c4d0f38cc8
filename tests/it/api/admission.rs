//! Requests wait for memory, or are refused. `overload` checks the members' actual memory under floods.

use futures::future::join_all;
use pontoon::pb::authpb::Permission;
use pontoon::pb::etcdserverpb::auth_client::AuthClient;
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    PutRequest, RequestOp, TxnRequest,
};
use prost::Message;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http::{self, Http};
use crate::support::http2::{
    CONNECTION, CONTINUATION, GOAWAY, HEADERS, PREFACE, RST_STREAM, SETTINGS, frame,
};
use crate::support::leases::Leases;
use crate::support::process::{free_port, wait_for};
use crate::support::rpc::{channel, everything, op, put_request};
use crate::support::watcher::{WatchStream, watch};

const MIB: usize = 1 << 20;
const SMALL_MEMORY: &[&str] = &["--memory-limit=64MiB"];
const USED: &str = r#"pontoon_admission_used{pool="memory"}"#;
const WAITING: &str = r#"pontoon_admission_waiting{pool="memory"}"#;
const REFUSALS: &str = r#"pontoon_admission_refusals_total{pool="memory"}"#;
const WAITS: &str = r#"pontoon_admission_waits_total{pool="memory"}"#;
const EVICTIONS: &str = "pontoon_admission_evictions_total";

/// A member with about 25 MiB for requests, and this many values of 1 MiB.
async fn small_member(values: usize) -> Cluster {
    let cluster = Cluster::start_with(1, SMALL_MEMORY).await;
    for number in 0..values {
        cluster
            .client(0)
            .put(&format!("k{number}"), &"v".repeat(MIB))
            .await
            .unwrap();
    }
    cluster
}

fn kv(cluster: &Cluster) -> KvClient<Channel> {
    KvClient::new(channel(&cluster.members[0].client_url)).max_decoding_message_size(usize::MAX)
}

/// Reads all keys on a new connection, and returns their number.
async fn list(cluster: &Cluster) -> Result<usize, Status> {
    Ok(kv(cluster).range(everything()).await?.into_inner().kvs.len())
}

/// Adds watches, which must all succeed, until they have taken the memory of a stalled connection.
async fn await_eviction(cluster: &Cluster) {
    let key = "k".repeat(20_000);
    // They stay open, because a single watch fits into the headroom that uploads leave.
    let mut streams = Vec::new();
    while cluster.metric(0, EVICTIONS).await == 0 {
        let mut stream = WatchStream::open(&cluster.members[0].client_url).await.unwrap();
        assert!(!stream.create(watch(&key, "", 0)).await.canceled);
        streams.push(stream);
    }
    cluster.await_logged(0, "other connections need its memory").await;
}

fn assert_peak_within_limit(cluster: &Cluster) {
    let bytes = |field: &str| cluster.members[0].status_bytes(field).unwrap();
    let peak = bytes("VmHWM:") - bytes("RssFile:");
    assert!(peak < 64 << 20, "the member peaked at {} MiB", peak >> 20);
}

async fn await_used(cluster: &Cluster, is_expected: impl Fn(usize) -> bool) {
    wait_for(PATIENCE, "the memory in use to change", || async {
        is_expected(cluster.metric(0, USED).await as usize).then_some(())
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn concurrent_lists_wait_for_memory_and_succeed() {
    let cluster = small_member(10).await;
    for listed in join_all((0..60).map(|_| list(&cluster))).await {
        assert_eq!(listed.unwrap(), 10);
    }
    assert!(cluster.metric(0, WAITS).await > 0);
    await_used(&cluster, |used| used < MIB).await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn unread_responses_are_evicted_when_their_memory_is_needed() {
    let cluster = small_member(10).await;
    let address = cluster.members[0].client_url.trim_start_matches("http://");
    let request = async |_| {
        let socket = TcpSocket::new_v4().unwrap();
        // With loopback's large segments, the kernel buffers about 3 MiB of each response. The connections
        // take turns, so none would stall until the member had encoded that much for all of them.
        SockRef::from(&socket).set_tcp_mss(1460).unwrap();
        let mut stream = socket.connect(address.parse().unwrap()).await.unwrap();
        let list = b"GET /kv/k?prefix HTTP/1.1\r\nHost: localhost\r\n\r\n";
        stream.write_all(list).await.unwrap();
        stream
    };
    let _stalled = join_all((0..60).map(request)).await;
    await_eviction(&cluster).await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn concurrent_gateway_gets_of_a_large_value_stay_within_memory() {
    let cluster = small_member(1).await;
    let url = &cluster.members[0].client_url;
    let get = async |_| {
        let response = http::post(url, "/v3/kv/range", r#"{"key":"azA="}"#).await;
        assert!(response.body.len() > MIB, "{}", response.text());
    };
    join_all((0..100).map(get)).await;
    assert_peak_within_limit(&cluster);
}

/// Sends the same bytes on many connections at once, and reads nothing.
async fn send_on_many(cluster: &Cluster, request: &str) -> Vec<Http> {
    let send = |_| async {
        let mut client = Http::connect(&cluster.members[0].client_url).await;
        client.send(request).await;
        client
    };
    join_all((0..30).map(send)).await
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn uploads_without_a_length_wait_for_memory_and_succeed() {
    let cluster = small_member(0).await;
    let chunk = |len: usize| format!("{len:x}\r\n{}\r\n", "v".repeat(len));
    let head = "PUT /kv/x HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n";
    // All uploads are past their first steps before any can finish.
    let uploads = send_on_many(&cluster, &format!("{head}{}", chunk(100_000))).await;
    await_used(&cluster, |used| used > 30 * 200_000).await;
    let uploads = join_all(uploads.into_iter().map(async |mut upload| {
        upload.send(chunk(900_000)).await;
        upload
    }));
    let is_short = wait_for(PATIENCE, "the memory to be short", || async {
        (cluster.metric(0, WAITING).await + cluster.metric(0, REFUSALS).await > 0).then_some(())
    });
    let (uploads, ()) = tokio::join!(uploads, is_short);
    let statuses = join_all(uploads.into_iter().map(async |mut upload| {
        upload.send(chunk(0)).await;
        upload.answer().await.map(|answer| answer.status)
    }));
    assert_eq!(statuses.await, [Some(200); 30]);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn half_sent_requests_are_evicted_when_their_memory_is_needed() {
    let length = format!("Content-Length: {MIB}\r\n\r\nv");
    let chunked = format!(
        "Transfer-Encoding: chunked\r\n\r\n{MIB:x}\r\n{}",
        "v".repeat(MIB - 1)
    );
    for rest in [length, chunked] {
        let cluster = small_member(0).await;
        let request = format!("PUT /kv/x HTTP/1.1\r\nHost: localhost\r\n{rest}");
        let _stalled = send_on_many(&cluster, &request).await;
        await_eviction(&cluster).await;
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn full_member_serves_its_clients_and_probes_but_refuses_new_watches() {
    let cluster = small_member(0).await;
    let url = &cluster.members[0].client_url;
    let mut client = cluster.client(0);
    client.put("large", &"v".repeat(100_000)).await.unwrap();
    let lease = Leases::new(url).grant(0, 300).await.unwrap().id;
    let mut watches = WatchStream::open(url).await.unwrap();
    while !watches.create(watch(&"k".repeat(20_000), "", 0)).await.canceled {}

    client.put("small", "v").await.unwrap();
    assert_eq!(client.get("large").await.unwrap().unwrap().len(), 100_000);
    let mut renewals = Leases::new(url).open().await.unwrap();
    assert_eq!(renewals.renew(lease).await.unwrap().ttl, 300);
    assert_eq!(http::get(url, "/health").await.status, 200);
    assert_eq!(cluster.metric(0, EVICTIONS).await, 0);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn write_reserves_the_previous_values_that_it_returns() {
    let cluster = small_member(45).await;
    let replace = |numbers: std::ops::Range<usize>| TxnRequest {
        success: Vec::from_iter(numbers.map(|number| {
            op(Op::RequestPut(PutRequest {
                prev_kv: true,
                ..put_request(format!("k{number}").as_bytes(), b"small")
            }))
        })),
        ..TxnRequest::default()
    };
    let refused = kv(&cluster).txn(replace(0..45)).await.map(drop).unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");

    let write = async |number| kv(&cluster).txn(replace(number..number + 1)).await;
    for response in join_all((0..45).map(write)).await {
        assert!(response.unwrap().get_ref().encoded_len() > MIB);
    }
}

#[test(multi_thread)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn transaction_with_a_million_operations_is_rejected_before_it_is_decoded() {
    let cluster = small_member(0).await;
    let flat = TxnRequest {
        success: vec![RequestOp::default(); 1_000_000],
        ..TxnRequest::default()
    };
    let nested = TxnRequest {
        success: vec![op(Op::RequestTxn(flat.clone()))],
        ..TxnRequest::default()
    };
    for (txn, error) in [(flat, "too many operations"), (nested, "request is too large")] {
        let refused = kv(&cluster).txn(txn).await.map(drop).unwrap_err();
        assert!(refused.message().contains(error), "{refused}");
    }
    assert_peak_within_limit(&cluster);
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

/// The copies that a conversion of the whole response would need exceed the member's memory.
#[test(multi_thread)]
#[ignore = "slow"]
async fn large_list_of_roles_is_converted_to_json_in_slices() {
    let cluster = Cluster::start_with(1, &["--memory-limit=128MiB"]).await;
    let url = &cluster.members[0].client_url;
    let mut auth = AuthClient::new(channel(url));
    let mut added = 0;
    for number in 0..300 {
        let name = format!("{number}{}", "r".repeat(30_000));
        added += usize::from(auth.role_add(AuthRoleAddRequest { name }).await.is_ok());
    }
    assert!(added >= 250, "only {added} roles fit");
    let listed = crate::support::http::post(url, "/v3/auth/role/list", "{}").await;
    assert_eq!(listed.json()["roles"].as_array().map(Vec::len), Some(added));
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn shared_role_takes_no_memory_for_each_user() {
    let mut cluster = small_member(0).await;
    let mut auth = AuthClient::new(channel(&cluster.members[0].client_url));
    let shared = || "shared".to_string();
    auth.role_add(AuthRoleAddRequest { name: shared() })
        .await
        .unwrap();
    for name in (0..1000).map(|number| number.to_string()) {
        auth.role_add(AuthRoleAddRequest { name: name.clone() })
            .await
            .unwrap();
        let add = AuthUserAddRequest {
            name: name.clone(),
            ..AuthUserAddRequest::default()
        };
        auth.user_add(add).await.unwrap();
        // No two users have the same roles.
        for role in [name.clone(), shared()] {
            let user = name.clone();
            auth.user_grant_role(AuthUserGrantRoleRequest { user, role })
                .await
                .unwrap();
        }
    }
    for number in 0..500 {
        let perm = Some(Permission {
            key: format!("key {number}").into(),
            ..Permission::default()
        });
        let grant = AuthRoleGrantPermissionRequest { name: shared(), perm };
        auth.role_grant_permission(grant).await.unwrap();
    }
    assert_peak_within_limit(&cluster);
    cluster.kill(0);
    cluster.restart(0).await;
    assert_peak_within_limit(&cluster);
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
    let sent = [PREFACE, &frame(SETTINGS, 0, CONNECTION, &[]), frames];
    socket.write_all(&sent.concat()).await.unwrap();
    socket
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
        sent.extend(frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]));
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
    let cluster = small_member(0).await;
    // In HPACK, a field `x` with a value of 16,383 bytes.
    let field = [&b"\x00\x01x\x7f\x80\x7f"[..], &[b'v'; 16_383]].concat();
    let mut frames = frame(HEADERS, 0, 1, b"\x82\x86\x84");
    for part in field.repeat(50).chunks(16_384) {
        frames.extend(frame(CONTINUATION, 0, 1, part));
    }
    let _stalled = join_all((0..60).map(|_| send_frames(&cluster, &frames))).await;
    await_eviction(&cluster).await;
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
    let mut stalled = Vec::new();
    for _ in 0..400 {
        let mut client = TcpStream::connect(&address).await.unwrap();
        // The start of a record with a ClientHello.
        client.write_all(b"\x16\x03\x01\x10\x00\x01").await.unwrap();
        stalled.push(client);
    }
    await_eviction(&cluster).await;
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
    cluster.await_logged(0, "refused a request").await;
    assert_eq!(http::get(&url, "/metrics").await.status, 200);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn json_with_too_many_operations_is_refused_within_memory() {
    let cluster = small_member(0).await;
    // Each list would take at least 50 MiB as a tree.
    for (op, count) in [
        ("{},", 500_000),
        (r#"{"request_put":{"key":"aw==","value":"dg=="}},"#, 30_000),
        (r#"{"request_txn":{"success":[{}]}},"#, 32_000),
    ] {
        let txn = format!(r#"{{"success":[{}{{}}]}}"#, op.repeat(count));
        let refused = http::post(&cluster.members[0].client_url, "/v3/kv/txn", &txn).await;
        assert!(
            refused.text().contains("too many operations"),
            "{op} {}",
            refused.text()
        );
    }
    assert_peak_within_limit(&cluster);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn request_that_can_never_fit_is_refused_without_a_wait() {
    let flags = ["--max-request-bytes=32MiB", "--max-txn-ops=1000000"];
    let cluster = Cluster::start_with(1, &[SMALL_MEMORY, &flags].concat()).await;
    cluster.await_logged(0, "below 128 MiB is not supported").await;
    let refused = cluster
        .client(0)
        .put("k", &"v".repeat(20 * MIB))
        .await
        .unwrap_err();
    assert_eq!(refused.message(), "etcdserver: request is too large");
    // These need more than an idle member has free, but less than its limit.
    let txn = format!(
        r#"{{"success":[{}{{}}]}}"#,
        "{},".repeat(10 * MIB / size_of::<RequestOp>())
    );
    let refused = http::post(&cluster.members[0].client_url, "/v3/kv/txn", &txn).await;
    assert!(
        refused.text().contains("request is too large"),
        "{}",
        refused.text()
    );
    assert_eq!(cluster.metric(0, WAITS).await, 0);
}
