//! Responses that are larger than the member's memory for requests.

use std::assert_matches;
use std::os::unix::fs::FileExt;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use http_body_util::{BodyExt, Empty};
use hyper_util::rt::TokioIo;
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::response_op::Response;
use pontoon::pb::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, RangeRequest, RangeResponse, TxnRequest,
    WatchCreateRequest,
};
use pontoon::pb::mvccpb::KeyValue;
use serde_json::Value;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio_tungstenite::tungstenite::Message;
use tonic::codec::CompressionEncoding;
use tonic::transport::Channel;
use tonic::{Code, Streaming};
use tonic_prost::ProstCodec;

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::files::{files_below, flip_bit_of};
use crate::support::http::{self, Http};
use crate::support::process::wait_for;
use crate::support::programs::etcd_3_5;
use crate::support::rpc::{channel, op, put_request};
use crate::support::watcher::{WatchStream, watch};

const VALUE_BYTES: usize = 400_000;
/// Together, these exceed what a member with 64 MiB can reserve.
const MANY: usize = 120;
/// These exceed one pass.
const FEW: usize = 10;
const USED: &str = r#"pontoon_admission_used{pool="memory"}"#;
/// The keys from `k` to `l`.
const JSON_RANGE: &str = r#"{"key":"aw==","range_end":"bA=="}"#;

/// The values descend as the keys ascend.
fn pair(number: usize) -> (String, String) {
    let value = format!("{:04}", 9999 - number).repeat(VALUE_BYTES / 4);
    (format!("k{number:03}"), value)
}

async fn member_with(keys: usize) -> Cluster {
    let cluster = Cluster::start_with(1, &["--memory-limit=64MiB"]).await;
    put_pairs(&cluster, keys).await;
    cluster
}

async fn put_pairs(cluster: &Cluster, keys: usize) {
    let mut client = cluster.client(0);
    for (key, value) in (0..keys).map(pair) {
        client.put(&key, &value).await.unwrap();
    }
}

fn kv(cluster: &Cluster) -> KvClient<Channel> {
    KvClient::new(channel(&cluster.members[0].client_url)).max_decoding_message_size(usize::MAX)
}

fn all() -> RangeRequest {
    RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    }
}

fn delete_all() -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: true,
    }
}

fn txn(ops: impl IntoIterator<Item = Op>) -> TxnRequest {
    TxnRequest {
        success: ops.into_iter().map(op).collect(),
        ..TxnRequest::default()
    }
}

#[track_caller]
fn assert_pairs<'a>(kvs: impl IntoIterator<Item = &'a KeyValue>, numbers: impl Iterator<Item = usize>) {
    let found = kvs.into_iter().map(|kv| (kv.key.clone(), kv.value.clone()));
    assert!(found.eq(numbers.map(pair).map(|(key, value)| (key.into(), value.into()))));
}

fn json_pair(kv: &Value) -> KeyValue {
    let field = |name: &str| BASE64_STANDARD.decode(kv[name].as_str().unwrap()).unwrap().into();
    KeyValue {
        key: field("key"),
        value: field("value"),
        ..KeyValue::default()
    }
}

#[test(multi_thread)]
async fn range_watch_and_delete_return_more_than_the_member_can_hold() {
    let cluster = member_with(MANY).await;
    let listed = kv(&cluster).range(all()).await.unwrap().into_inner();
    assert_pairs(&listed.kvs, 0..MANY);
    assert_eq!((listed.count, listed.more), (MANY as i64, false));

    let by_value = RangeRequest {
        sort_target: SortTarget::Value.into(),
        ..all()
    };
    let refused = kv(&cluster).range(by_value).await.map(drop).unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert!(refused.message().contains("--memory-limit"), "{refused}");

    let deleted = kv(&cluster)
        .delete_range(delete_all())
        .await
        .unwrap()
        .into_inner();
    assert_pairs(&deleted.prev_kvs, 0..MANY);
    cluster.client(0).put("k", "later").await.unwrap();
    for fragment in [false, true] {
        let mut stream = WatchStream::open(&cluster.members[0].client_url).await.unwrap();
        let request = WatchCreateRequest {
            prev_kv: true,
            fragment,
            ..watch("k", "l", deleted.header.unwrap().revision)
        };
        stream.create(request).await;
        let events = stream.events(MANY + 1).await;
        assert_pairs(events.iter().filter_map(|event| event.prev_kv.as_ref()), 0..MANY);
        assert_eq!(events[MANY].kv.as_ref().unwrap().value, "later");
    }
}

#[test(multi_thread)]
async fn streamed_ranges_of_a_transaction_see_its_earlier_operations_only() {
    let cluster = member_with(FEW).await;
    let sorted = |target: SortTarget, order: SortOrder| RangeRequest {
        sort_target: target.into(),
        sort_order: order.into(),
        limit: 7,
        ..all()
    };
    let reads = [
        all(),
        sorted(SortTarget::Key, SortOrder::Descend),
        sorted(SortTarget::Value, SortOrder::Ascend),
    ];
    let reads = reads.map(Op::RequestRange);
    let writes = [
        Op::RequestTxn(txn([Op::RequestDeleteRange(delete_all())])),
        Op::RequestRange(all()),
    ];
    let mut client = kv(&cluster)
        .send_compressed(CompressionEncoding::Gzip)
        .accept_compressed(CompressionEncoding::Gzip);
    for ops in [reads.to_vec(), [&reads[..], &writes].concat()] {
        let response = client.txn(txn(ops.clone())).await.unwrap().into_inner();
        assert!(response.succeeded && response.responses.len() == ops.len());
        for (at, response) in response.responses.into_iter().enumerate() {
            match (at, response.response.unwrap()) {
                (0, Response::ResponseRange(range)) => assert_pairs(&range.kvs, 0..FEW),
                (1 | 2, Response::ResponseRange(range)) => {
                    assert_pairs(&range.kvs, (FEW - 7..FEW).rev());
                    assert_eq!((range.count, range.more), (FEW as i64, true));
                }
                (3, Response::ResponseTxn(mut nested)) => match nested.responses.remove(0).response {
                    Some(Response::ResponseDeleteRange(delete)) => assert_pairs(&delete.prev_kvs, 0..FEW),
                    _ => panic!("the nested response is not a delete"),
                },
                (4, Response::ResponseRange(range)) => assert_eq!((range.count, range.kvs.len()), (0, 0)),
                _ => panic!("response {at} has the wrong type"),
            }
        }
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn write_returns_one_value_more_often_than_it_fits() {
    let cluster = member_with(0).await;
    let (key, value) = pair(0);
    let get = Op::RequestRange(RangeRequest {
        key: key.clone().into(),
        ..RangeRequest::default()
    });
    let put = Op::RequestPut(put_request(key.as_bytes(), value.as_bytes()));
    let response = kv(&cluster).txn(txn([vec![put], vec![get; 127]].concat())).await;
    let responses = response.unwrap().into_inner().responses;
    let kvs = responses.iter().flat_map(|op| match &op.response {
        Some(Response::ResponseRange(range)) => &range.kvs[..],
        _ => &[],
    });
    assert_pairs(kvs, std::iter::repeat_n(0, 127));
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn sorts_of_one_transaction_share_their_memory() {
    let cluster = member_with(0).await;
    let put = |number: usize| Op::RequestPut(put_request(format!("k{number:05}").as_bytes(), b""));
    for first in (0..12_000).step_by(120) {
        kv(&cluster)
            .txn(txn((first..first + 120).map(put)))
            .await
            .unwrap();
    }
    let newest = Op::RequestRange(RangeRequest {
        sort_target: SortTarget::Mod.into(),
        sort_order: SortOrder::Descend.into(),
        limit: 1,
        ..all()
    });
    let response = kv(&cluster)
        .txn(txn([vec![put(5)], vec![newest; 70]].concat()))
        .await;
    for op in &response.unwrap().get_ref().responses[1..] {
        assert_matches!(&op.response, Some(Response::ResponseRange(range)) if range.kvs[0].key == "k00005");
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn http_routes_convert_a_streamed_response() {
    const KEYS: usize = 40;
    let cluster = member_with(KEYS).await;
    let url = &cluster.members[0].client_url;
    let listed = http::get(url, "/kv/k?prefix&limit=39").await;
    let lines = (0..KEYS - 1)
        .map(pair)
        .map(|(key, value)| format!("{key}\t{value}\n"));
    assert!(listed.text() == lines.collect::<String>());
    assert_eq!(listed.header("pontoon-more"), Some("true"));
    assert_eq!(listed.header("pontoon-revision"), Some("41"));

    let text = http::post(url, "/v3/kv/range", JSON_RANGE).await.text();
    assert!(text.starts_with(r#"{"header":"#) && text.ends_with(r#"],"count":"40"}"#));
    let range: Value = serde_json::from_str(&text).unwrap();
    assert_pairs(
        &Vec::from_iter(range["kvs"].as_array().unwrap().iter().map(json_pair)),
        0..KEYS,
    );

    let address = url.trim_start_matches("http://");
    let stream = TcpStream::connect(address).await.unwrap();
    let (mut socket, _) = tokio_tungstenite::client_async(format!("ws://{address}/v3/kv/range"), stream)
        .await
        .unwrap();
    socket.send(Message::text(JSON_RANGE)).await.unwrap();
    assert!(socket.next().await.unwrap().unwrap().into_text().unwrap() == text);

    let mut watcher = Http::connect(url).await;
    let create = r#"{"create_request":{"key":"aw==","range_end":"bA==","prev_kv":true}}"#;
    watcher.ask("POST", "/v3/watch", &[], create.as_bytes()).await;
    watcher.head().await.unwrap();
    watcher.json_chunk().await.unwrap();
    http::ask(url, "DELETE", "/kv/k?prefix", &[], b"").await;
    let mut line = Vec::new();
    while !line.ends_with(b"\n") {
        line.extend(watcher.chunk().await.unwrap());
    }
    let line: Value = serde_json::from_slice(&line).unwrap();
    let events = line["result"]["events"].as_array().unwrap().iter();
    assert_pairs(
        &Vec::from_iter(events.map(|event| json_pair(&event["prev_kv"]))),
        0..KEYS,
    );
}

/// Starts a unary call of the KV service, and reads nothing of its response.
async fn stalled_call<Q, R>(cluster: &Cluster, method: &str, request: tonic::Request<Q>) -> Streaming<R>
where
    Q: prost::Message + 'static,
    R: prost::Message + Default + 'static,
{
    let channel = channel(&cluster.members[0].client_url);
    let mut client = tonic::client::Grpc::new(channel).max_decoding_message_size(usize::MAX);
    client.ready().await.unwrap();
    let path = format!("/etcdserverpb.KV/{method}").parse().unwrap();
    let call = client.server_streaming(request, path, ProstCodec::default());
    call.await.unwrap().into_inner()
}

async fn stalled_list(cluster: &Cluster) -> Streaming<RangeResponse> {
    stalled_call(cluster, "Range", tonic::Request::new(all())).await
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn paused_list_holds_little_memory_and_outlives_a_physical_compaction() {
    let cluster = member_with(4 * FEW).await;
    let mut list = stalled_list(&cluster).await;
    let delete = DeleteRangeRequest {
        prev_kv: false,
        ..delete_all()
    };
    kv(&cluster).delete_range(delete).await.unwrap();
    let revision = cluster.client(0).put("other", "").await.unwrap();
    let physical = true;
    kv(&cluster)
        .compact(CompactionRequest { revision, physical })
        .await
        .unwrap();
    let used = cluster.metric(0, USED).await;
    assert!((VALUE_BYTES as u64..1_500_000).contains(&used), "{used}");
    assert_pairs(&list.message().await.unwrap().unwrap().kvs, 0..4 * FEW);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn damage_after_the_first_byte_fails_the_call() {
    let mut cluster = member_with(MANY).await;
    cluster.terminate(0).await;
    cluster.restart(0).await;
    let mut list = stalled_list(&cluster).await;
    let address = cluster.members[0].client_url.trim_start_matches("http://");
    let stream = TokioIo::new(TcpStream::connect(address).await.unwrap());
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let request = ::http::Request::get("/kv/k?prefix").header("host", "localhost");
    let lines = sender
        .send_request(request.body(Empty::<Bytes>::new()).unwrap())
        .await
        .unwrap();
    assert_eq!(lines.status(), 200);

    for path in files_below(&cluster.members[0].data_dir(), "values") {
        let file = std::fs::File::options().write(true).open(path).unwrap();
        for offset in (1000..file.metadata().unwrap().len()).step_by(VALUE_BYTES / 2) {
            file.write_all_at(b"x", offset).unwrap();
        }
    }
    assert!(list.message().await.is_err());
    assert!(lines.into_body().collect().await.is_err());
}

/// A Go client cannot read an error in the middle of a message, so it would not retry.
#[test(multi_thread)]
#[ignore = "gate"]
async fn list_waits_for_the_repair_of_damage_after_its_first_byte() {
    const KEYS: usize = 6 * FEW;
    let flags = [
        "--cache-bytes=1MiB",
        "--scrub-bytes-per-second=0",
        "--election-timeout=5000",
    ];
    let mut cluster = Cluster::start_with(3, &flags).await;
    put_pairs(&cluster, KEYS).await;
    assert!(cluster.terminate(0).await.success());
    cluster.restart(0).await;
    let member = &cluster.members[0];

    // The relay serves only one connection, and pauses the response while the last value is damaged.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut etcdctl = tokio::process::Command::new(etcd_3_5().join("etcdctl"));
    etcdctl.arg(format!("--endpoints={}", listener.local_addr().unwrap()));
    etcdctl.args([
        "get",
        "k",
        "--prefix",
        "--dial-timeout=20s",
        "--command-timeout=120s",
    ]);
    let relay = async {
        let (mut client, _) = listener.accept().await.unwrap();
        let address = member.client_url.trim_start_matches("http://");
        let mut server = TcpStream::connect(address).await.unwrap();
        let (mut from_client, mut to_client) = client.split();
        let (mut from_server, mut to_server) = server.split();
        let respond = async {
            tokio::io::copy(&mut (&mut from_server).take(100_000), &mut to_client).await?;
            let files = files_below(&member.own_path("state"), "values");
            flip_bit_of(&files, &pair(KEYS - 1).1.as_bytes()[..100]).unwrap();
            tokio::io::copy(&mut from_server, &mut to_client).await
        };
        let _ = tokio::join!(tokio::io::copy(&mut from_client, &mut to_server), respond);
        std::future::pending().await
    };
    let output = tokio::select! {
        output = etcdctl.env_clear().kill_on_drop(true).output() => output.unwrap(),
        never = relay => never,
    };
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let lines = (0..KEYS)
        .map(pair)
        .map(|(key, value)| format!("{key}\n{value}\n"));
    assert!(output.stdout == lines.collect::<String>().as_bytes());
    cluster.await_logged(0, "repaired damaged data from n").await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn list_does_not_delay_the_restart_that_repairs_its_value() {
    let mut cluster = Cluster::start_with(1, &["--scrub-bytes-per-second=0"]).await;
    put_pairs(&cluster, 6 * FEW).await;
    assert!(cluster.terminate(0).await.success());
    cluster.restart(0).await;
    let files = files_below(&cluster.members[0].own_path("state"), "values");
    flip_bit_of(&files, &pair(3 * FEW).1.as_bytes()[..100]).unwrap();
    assert!(kv(&cluster).range(all()).await.is_err());
    wait_for(PATIENCE, "the repair", || async {
        kv(&cluster).range(all()).await.ok()
    })
    .await;
    assert!(!cluster.members[0].log().contains("aborted the requests"));
}

/// `no leader` means that a write was not applied, so the client would repeat it.
#[test(multi_thread)]
#[ignore = "gate"]
async fn applied_write_completes_its_response_after_the_leader_is_lost() {
    const KEYS: usize = 4 * FEW;
    let mut cluster = Cluster::start(3).await;
    put_pairs(&cluster, KEYS).await;
    let url = &cluster.members[0].client_url;
    let mut stream = WatchStream::open_with(url, &[("hasleader", "true")])
        .await
        .unwrap();
    stream.create(watch("other", "", 0)).await;
    let mut request = tonic::Request::new(delete_all());
    request
        .metadata_mut()
        .insert("hasleader", "true".parse().unwrap());
    let mut delete: Streaming<DeleteRangeResponse> = stalled_call(&cluster, "DeleteRange", request).await;

    cluster.kill(1);
    cluster.kill(2);
    assert_eq!(
        stream.next().await.unwrap_err().message(),
        "etcdserver: no leader"
    );
    assert_pairs(&delete.message().await.unwrap().unwrap().prev_kvs, 0..KEYS);
    assert!(delete.message().await.unwrap().is_none());
}
