//! The warnings about slow requests and slow applies, and the settings that they share with tracing.

use std::process::Command;
use std::time::{Duration, Instant};

use futures::future::join_all;
use pontoon::client::{Client, Options};
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::{DeleteRangeRequest, TxnRequest};
use pontoon::pb::v3lockpb::LockRequest;
use pontoon::pb::v3lockpb::lock_client::LockClient;
use serde_json::Value;

use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::memory::memory_dir;
use crate::support::process::wait_for;
use crate::support::proxy::Link;
use crate::support::rpc::{Request, channel, enable_auth, op, put_request};

const SLOW_REQUEST: &str = "unary request took too long";
const PUT: &str = "/etcdserverpb.KV/Put";

/// A member's log lines with this message.
pub fn lines(cluster: &Cluster, member: usize, message: &str) -> Vec<Value> {
    let log = cluster.members[member].log();
    let lines = log.lines().filter_map(|line| serde_json::from_str(line).ok());
    lines.filter(|line: &Value| line["msg"] == message).collect()
}

/// Repeats `request` until the member logs a slow request that matches. Returns that line.
async fn provoke<T>(
    cluster: &Cluster,
    member: usize,
    request: impl AsyncFn() -> T,
    is_match: impl Fn(&Value) -> bool,
) -> Value {
    wait_for(PATIENCE, "a slow request warning", || async {
        request().await;
        lines(cluster, member, SLOW_REQUEST).into_iter().find(&is_match)
    })
    .await
}

#[test]
#[ignore = "timing"]
async fn slow_requests_name_their_slowest_phase() {
    let cluster = Cluster::start_with(3, &["--warning-unary-request-duration=50ms"]).await;
    let leader = cluster.leader().await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    for member in 0..3 {
        cluster.set_link(member, Link::Late(Duration::from_millis(40)));
    }
    let put = async |member| cluster.client(member).put("key", "secret-value").await;
    let get = async |member| cluster.client(member).get("key").await;
    let is = |method, phase| move |line: &Value| line["method"] == method && line["phase"] == phase;
    let (commit, ..) = tokio::join!(
        provoke(&cluster, leader, async || put(leader).await, is(PUT, "commit")),
        provoke(
            &cluster,
            followers[0],
            async || put(followers[0]).await,
            is(PUT, "forward")
        ),
        provoke(
            &cluster,
            followers[1],
            async || get(followers[1]).await,
            is("/etcdserverpb.KV/Range", "read_index")
        ),
    );
    assert_eq!(commit["level"], "warn");
    assert_eq!(commit["code"], "OK");
    assert_eq!(commit["expected"], "50ms");
    assert!(commit["phases"].as_str().unwrap().contains("apply:"), "{commit}");
    for member in &cluster.members {
        assert!(!member.log().contains("secret-"));
    }
}

#[test]
#[ignore = "timing"]
async fn warning_names_the_client_and_the_escaped_key_but_no_value() {
    let cluster = Cluster::start_with(1, &["--warning-unary-request-duration=1ms"]).await;
    enable_auth(&cluster.members[0].client_url, "word").await;
    let key = format!("a\n\x1b{}", "k".repeat(500));
    let options = Options {
        login: Some(("root".into(), "word".into())),
        ..Options::default()
    };
    let client = Client::with(&[cluster.members[0].client_url.clone()], options).unwrap();
    let put = async || client.put(put_request(key.as_bytes(), b"secret-value")).await;
    let line = provoke(&cluster, 0, put, |line| line["method"] == PUT).await;
    assert_eq!([&line["address"], &line["user"]], ["127.0.0.1", "root"]);
    assert_eq!(line["key"], format!(r"a\n\x1b{}...", "k".repeat(125)));
    assert_eq!(line["request_bytes"], 525);
    assert!(line["response_bytes"].as_u64() > Some(5), "{line}");
    assert!(!cluster.members[0].log().contains("secret-"));
}

#[test]
#[ignore = "timing"]
async fn abandoned_requests_are_logged_once_per_second_with_their_phase() {
    let started = Instant::now();
    let flags = ["--warning-unary-request-duration=50ms", "--election-timeout=2s"];
    let cluster = Cluster::start_with(2, &flags).await;
    let leader = cluster.leader().await;
    cluster.pause(1 - leader);
    let client = cluster.client(leader);
    let put = || {
        let mut client = client.clone();
        let put = Request::Put(put_request(b"key", b"value"));
        async move { client.call_within(Duration::from_millis(150), put).await }
    };
    let burst = async || join_all((0..50).map(|_| put())).await;
    let line = provoke(&cluster, leader, burst, |line| {
        line["suppressed"].as_u64() >= Some(49)
    })
    .await;
    assert_eq!(line["code"], "Canceled", "{line}");
    assert!(
        line["phase"] == "commit" || line["phase"] == "wait_leader",
        "{line}"
    );
    let logged = lines(&cluster, leader, SLOW_REQUEST).len() as u64;
    assert!(logged <= 1 + started.elapsed().as_secs(), "{logged} lines");
}

#[test]
#[ignore = "timing"]
async fn waiting_for_a_lock_is_not_slow() {
    let cluster = Cluster::start_with(1, &["--warning-unary-request-duration=1s"]).await;
    let mut locks = LockClient::new(channel(&cluster.members[0].client_url));
    let request = LockRequest {
        name: "lock".into(),
        lease: 0,
    };
    locks.lock(request.clone()).await.unwrap();
    let mut waiting = tonic::Request::new(request);
    waiting.set_timeout(Duration::from_millis(1200));
    locks.lock(waiting).await.unwrap_err();
    cluster.client(0).put("key", "value").await.unwrap();
    let slow = lines(&cluster, 0, SLOW_REQUEST);
    assert!(
        slow.iter().all(|line| line["method"] != "/v3lockpb.Lock/Lock"),
        "{slow:?}"
    );
}

#[test]
#[ignore = "timing"]
async fn slow_apply_names_its_slowest_phase() {
    let flags = ["--experimental-warning-apply-duration=1ms", "--max-txn-ops=2000"];
    let cluster = Cluster::start_with(1, &flags).await;
    let put = |number| {
        op(Op::RequestPut(put_request(
            format!("key{number}").as_bytes(),
            b"value",
        )))
    };
    let fill = TxnRequest {
        success: (0..2000).map(put).collect(),
        ..TxnRequest::default()
    };
    let clear = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..DeleteRangeRequest::default()
    };
    let line = wait_for(PATIENCE, "a slow apply warning", || async {
        let mut client = cluster.client(0);
        client.call(Request::Txn(fill.clone())).await.unwrap();
        client.call(Request::Delete(clear.clone())).await.unwrap();
        let slow = lines(&cluster, 0, "apply request took too long");
        slow.into_iter().find(|line| line["phase"] == "execute")
    })
    .await;
    assert_eq!(line["expected"], "1ms");
    assert!(line["suppressed"].is_u64() && line["index"].is_u64(), "{line}");
}

#[test]
#[ignore = "gate"]
fn settings_are_read_from_flags_variables_and_files_in_both_spellings() {
    let settings = [
        ("enable-distributed-tracing", "true"),
        ("distributed-tracing-address", "127.0.0.1:1"),
        ("distributed-tracing-service-name", "store"),
        ("distributed-tracing-instance-id", "first"),
        ("distributed-tracing-sampling-rate", "250"),
        ("warning-apply-duration", "7ms"),
        ("warning-unary-request-duration", "2s"),
    ];
    let dir = memory_dir();
    let file = dir.path().join("etcd.yaml");
    for prefix in ["", "experimental-"] {
        let [mut flags, mut variables, mut from_file] = [(); 3].map(|()| {
            let mut command = Command::new(BINARY);
            command.env_clear().args(["serve", "--print-config"]);
            command
        });
        let mut yaml = String::new();
        for (name, value) in settings {
            let name = format!("{prefix}{name}");
            flags.arg(format!("--{name}={value}"));
            variables.env(format!("ETCD_{}", name.to_uppercase().replace('-', "_")), value);
            yaml += &format!("{name}: {value}\n");
        }
        std::fs::write(&file, yaml).unwrap();
        from_file.arg("--config-file").arg(&file);
        for mut command in [flags, variables, from_file] {
            let output = command.output().unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stderr), "", "{command:?}");
            let printed = String::from_utf8_lossy(&output.stdout);
            for (name, value) in settings {
                let is_set = |line: &str| line.starts_with(name) && line.contains(&format!("= {value:?}"));
                assert!(printed.lines().any(is_set), "{name} in {command:?}");
            }
        }
    }
}

#[cfg(not(feature = "otlp"))]
#[test]
async fn tracing_fails_startup_without_the_feature() {
    let mut cluster = Cluster::prepare(1, &["--enable-distributed-tracing"]).await;
    cluster.spawn(0);
    assert!(!cluster.ends(0).await.success());
    let expected = "--enable-distributed-tracing: this build does not support tracing";
    assert!(cluster.members[0].log().contains(expected));
}
