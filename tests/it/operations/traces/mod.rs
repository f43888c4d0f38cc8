//! Distributed tracing: span trees, sampling, secrets, and collectors that fail.

mod collector;
mod environment;

use std::time::{Duration, Instant};

use futures::future::join_all;
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::pb::etcdserverpb::{AuthenticateRequest, RangeRequest};
use tonic::transport::Channel;
use tonic::{Code, Request};

use self::collector::{Collector, Span};
use super::slow_requests::lines;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http;
use crate::support::process::wait_for;
use crate::support::proxy::Link;
use crate::support::rpc::{channel, enable_auth, everything, put_request};

/// The ID of the caller's span.
const CALLER: &str = "00000000000000c1";
const TRACE_ALL: &str = "--distributed-tracing-sampling-rate=1000000";

async fn start(size: usize, collector: &Collector, flags: &[&str]) -> Cluster {
    let address = format!(
        "--distributed-tracing-address=127.0.0.1:{}",
        collector.proxy.port()
    );
    Cluster::start_with(
        size,
        &[&["--enable-distributed-tracing", &address], flags].concat(),
    )
    .await
}

fn kv(cluster: &Cluster, member: usize) -> KvClient<Channel> {
    KvClient::new(channel(&cluster.members[member].client_url))
}

fn trace_id(trace: u32) -> String {
    format!("{trace:032x}")
}

/// The context of a caller that has sampled this trace.
fn sampled(trace: u32) -> String {
    format!("00-{}-{CALLER}-01", trace_id(trace))
}

fn request<T>(metadata: &[(&'static str, &str)], message: T) -> Request<T> {
    let mut request = Request::new(message);
    for (name, value) in metadata {
        request.metadata_mut().insert(*name, value.parse().unwrap());
    }
    request
}

/// Formats the spans under `parent` in the order of their start, as in `root@n1(child child)`. A span names
/// its member if it is a request.
fn tree(spans: &[Span], parent: &str) -> String {
    let mut children: Vec<&Span> = spans.iter().filter(|span| span.parent == parent).collect();
    children.sort_by_key(|span| (span.start, span.end));
    let describe = |span: &Span| {
        let mut text = span.name.clone();
        if span.attributes.contains_key("rpc.method") {
            text += &format!("@{}", span.attributes["service.instance.id"]);
        }
        match tree(spans, &span.id) {
            children if children.is_empty() => text,
            children => format!("{text}({children})"),
        }
    };
    children.into_iter().map(describe).collect::<Vec<_>>().join(" ")
}

/// Waits until a trace has this tree under the caller's span, and returns its spans.
async fn await_tree(collector: &Collector, trace: u32, expected: &str) -> Vec<Span> {
    let started = Instant::now();
    loop {
        let mut spans = collector.spans().await;
        spans.retain(|span| span.trace == trace_id(trace));
        // Whether a read has to wait for apply depends on timing.
        let found = tree(&spans, CALLER).replace("read_index apply", "read_index");
        if found == expected || started.elapsed() > PATIENCE {
            assert_eq!(found, expected);
            return spans;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn named<'a>(spans: &'a [Span], name: &str) -> &'a Span {
    spans.iter().find(|span| span.name == name).expect(name)
}

async fn check_span_trees(collector: Collector) {
    let flags = [
        "--distributed-tracing-service-name=store",
        "--log-level=off",
        "--bcrypt-cost=4",
    ];
    let cluster = start(3, &collector, &flags).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let [on_leader, on_follower] = [leader, follower].map(|member| &cluster.members[member].name);
    let mut auth = enable_auth(&cluster.members[leader].client_url, "secret-password").await;
    let login = AuthenticateRequest {
        name: "root".to_string(),
        password: "secret-password".to_string(),
    };
    let login = auth.authenticate(request(&[("traceparent", &sampled(1))], login));
    let token = login.await.unwrap().into_inner().token;
    let expected = format!("etcdserverpb.Auth/Authenticate@{on_leader}(auth commit apply)");
    await_tree(&collector, 1, &expected).await;

    let put = async |member, trace| {
        let metadata = [
            ("traceparent", &*sampled(trace)),
            ("tracestate", "vendor=7"),
            ("token", &token),
        ];
        let put = put_request(b"secret-key", b"secret-value");
        kv(&cluster, member).put(request(&metadata, put)).await.unwrap();
    };
    put(leader, 2).await;
    let expected = format!("etcdserverpb.KV/Put@{on_leader}(auth commit apply)");
    let spans = await_tree(&collector, 2, &expected).await;
    let root = named(&spans, "etcdserverpb.KV/Put");
    let attributes: Vec<String> = root
        .attributes
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let expected = format!(
        "rpc.grpc.status_code=0 rpc.method=Put rpc.service=etcdserverpb.KV rpc.system=grpc \
         service.instance.id={on_leader} service.name=store service.version={}",
        env!("CARGO_PKG_VERSION")
    );
    assert_eq!(attributes.join(" "), expected);
    assert!(root.text.contains("vendor=7"), "{}", root.text);
    assert_eq!(named(&spans, "commit").end, named(&spans, "apply").start);
    assert!(
        spans
            .iter()
            .all(|span| root.start <= span.start && span.end <= root.end)
    );

    put(follower, 3).await;
    let expected = format!(
        "etcdserverpb.KV/Put@{on_follower}(auth forward(pontoon.peer.Peer/Forward@{on_leader}(commit apply)) \
         apply)"
    );
    await_tree(&collector, 3, &expected).await;

    for (member, name, trace) in [(leader, on_leader, 4), (follower, on_follower, 5)] {
        let get = request(
            &[("traceparent", &sampled(trace)), ("token", &token)],
            everything(),
        );
        kv(&cluster, member).range(get).await.unwrap();
        let expected = format!("etcdserverpb.KV/Range@{name}(read_index auth read)");
        await_tree(&collector, trace, &expected).await;
    }

    let url = &cluster.members[leader].client_url;
    let body = br#"{"key": "c2VjcmV0LWtleQ==", "value": "c2VjcmV0LXZhbHVl"}"#;
    for (method, path, trace) in [("POST", "/v3/kv/put", 6), ("PUT", "/kv/secret-key", 7)] {
        let headers = [("Traceparent", &*sampled(trace)), ("Authorization", &token)];
        assert!(http::ask(url, method, path, &headers, body).await.status < 300);
        let expected = format!("etcdserverpb.KV/Put@{on_leader}(auth commit apply)");
        await_tree(&collector, trace, &expected).await;
    }

    let get = request(
        &[("traceparent", &sampled(8)), ("token", "secret-token.1")],
        everything(),
    );
    let refused = kv(&cluster, leader).range(get).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);
    let expected = format!("etcdserverpb.KV/Range@{on_leader}(read_index auth)");
    let spans = await_tree(&collector, 8, &expected).await;
    let root = named(&spans, "etcdserverpb.KV/Range");
    assert_eq!(root.attributes["rpc.grpc.status_code"], "16");
    assert!(!root.is_error, "the client's fault");

    for span in collector.spans().await {
        assert!(
            (1..=8).any(|trace| span.trace == trace_id(trace)),
            "not sampled: {span:?}"
        );
        for secret in ["secret-", "c2VjcmV0", "root", &token] {
            assert!(!span.text.contains(secret), "{secret} in {}", span.text);
        }
    }
}

/// Each of eight clients sends `reads` reads, of three spans each, while every export hangs.
async fn check_collector_failures(collector: Collector, reads: usize) {
    collector.proxy.set(Link::Cut);
    let mut cluster = start(1, &collector, &[TRACE_ALL]).await;
    cluster.await_logged(0, "dropped spans").await;
    assert!(cluster.metric(0, "pontoon_trace_dropped_spans_total").await > 0);

    collector.proxy.set(Link::Hold);
    let client = kv(&cluster, 0);
    let clients = (0..8).map(|_| async {
        let mut client = client.clone();
        for _ in 0..reads {
            let read = tokio::time::timeout(Duration::from_secs(4), client.range(everything()));
            read.await.expect("a read waited for the collector").unwrap();
        }
    });
    join_all(clients).await;

    collector.proxy.set(Link::Up);
    wait_for(PATIENCE, "the export to resume", || async {
        let put = request(&[("traceparent", &sampled(1))], put_request(b"key", b"value"));
        client.clone().put(put).await.unwrap();
        let spans = collector.spans().await;
        spans.iter().any(|span| span.trace == trace_id(1)).then_some(())
    })
    .await;

    collector.proxy.set(Link::Hold);
    cluster.client(0).put("key", "value").await.unwrap();
    drop(client);
    assert!(cluster.terminate(0).await.success());
    // The member logs this only if it abandons an export. A shutdown that waited until the export timed out
    // would not.
    let abandoned = "dropped the last spans: the trace collector did not respond before shutdown";
    assert_eq!(lines(&cluster, 0, abandoned).len(), 1);
    assert!(
        lines(&cluster, 0, "dropped spans").len() <= 2,
        "one line per minute"
    );
}

#[test]
async fn spans_continue_the_callers_trace_without_secrets() {
    check_span_trees(Collector::in_process().await).await;
}

#[test]
#[ignore = "needs ddapm-test-agent"]
async fn real_collector_receives_span_trees() {
    check_span_trees(Collector::agent().await).await;
}

#[test]
#[ignore = "timing"]
async fn failing_collector_delays_neither_requests_nor_shutdown() {
    // More spans than the queue holds.
    check_collector_failures(Collector::in_process().await, 450).await;
}

#[test]
#[ignore = "needs ddapm-test-agent"]
async fn real_collector_may_fail_and_recover() {
    // The agent decodes all its spans for each query, and receives none meanwhile, so send only a few.
    check_collector_failures(Collector::agent().await, 10).await;
}

#[test]
#[ignore = "gate"]
async fn sampling_follows_the_caller_or_the_rate_and_shutdown_flushes() {
    let collector = Collector::in_process().await;
    let flags = [
        "--distributed-tracing-sampling-rate=250000",
        "--distributed-tracing-instance-id=first",
    ];
    let mut cluster = start(1, &collector, &flags).await;
    let mut client = kv(&cluster, 0);
    let unsampled = format!("00-{}-{CALLER}-00", trace_id(1));
    let contexts = [
        &[][..],
        &[("traceparent", "malformed")],
        &[("traceparent", &unsampled)],
    ];
    for metadata in contexts.iter().cycle().take(600) {
        client
            .put(request(metadata, put_request(b"key", b"")))
            .await
            .unwrap();
    }
    let last = request(&[("traceparent", &sampled(2))], put_request(b"key", b""));
    client.put(last).await.unwrap();
    drop(client);
    assert!(cluster.terminate(0).await.success());

    let mut spans = collector.spans().await;
    assert_eq!(tree(&spans, CALLER), "etcdserverpb.KV/Put@first(commit apply)");
    spans.retain(|span| span.name == "etcdserverpb.KV/Put" && span.parent.is_empty());
    // A quarter of 400, with six standard deviations to either side.
    assert!((48..=152).contains(&spans.len()), "{} traces", spans.len());
}

#[test]
#[ignore = "gate"]
async fn failed_request_ends_its_open_phase_with_an_error() {
    let collector = Collector::in_process().await;
    let cluster = start(2, &collector, &[]).await;
    cluster.pause(1);
    let headers = [("Traceparent", &*sampled(1)), ("Grpc-Timeout", "200m")];
    let url = &cluster.members[0].client_url;
    http::ask(url, "POST", "/v3/kv/range", &headers, br#"{"key": "AA=="}"#).await;
    let spans = await_tree(&collector, 1, "etcdserverpb.KV/Range@n1(read_index)").await;
    let root = named(&spans, "etcdserverpb.KV/Range");
    assert!(root.is_error);
    assert_eq!(root.attributes["rpc.grpc.status_code"], "4");
}

#[test]
#[ignore = "gate"]
async fn spans_and_log_lines_stay_apart() {
    let collector = Collector::in_process().await;
    let cluster = start(
        1,
        &collector,
        &["--log-level=pontoon=trace", "--log-format=pretty"],
    )
    .await;
    let read = RangeRequest {
        serializable: true,
        ..everything()
    };
    let read = request(&[("traceparent", &sampled(1))], read);
    kv(&cluster, 0).range(read).await.unwrap();
    await_tree(&collector, 1, "etcdserverpb.KV/Range@n1(read)").await;
    let log = cluster.members[0].log();
    assert!(
        !log.contains("rpc.method") && !log.contains(&trace_id(1)),
        "{log}"
    );
}
