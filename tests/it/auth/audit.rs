//! The audit log of real members.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use futures::StreamExt;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::watch_request::RequestUnion;
use pontoon::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest, WatchRequest};
use pontoon::pb::pontoon::client::ListHistoryRequest;
use pontoon::pb::v3electionpb::LeaderRequest;
use pontoon::pb::{self, REFLECTION};
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor, MethodDescriptor};
use serde_json::{Value, json};

use crate::support::author::Author;
use crate::support::cli::pontoon;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http::post;
use crate::support::process::wait_for;
use crate::support::rpc::{channel, enable_auth, op};
use crate::support::small_disk::SmallDisk;
use crate::support::watcher::watch;

const KEY: &str = "secrets/db/1";

struct Audited {
    cluster: Cluster,
    file: PathBuf,
    url: String,
    root: Author,
}

impl Audited {
    async fn start() -> Audited {
        let mut cluster = Cluster::prepare(1, &[]).await;
        let file = cluster.dir().join("audit.log");
        let flag = format!("--audit-log-file={}", file.display());
        cluster.set_flags(&[
            "--bcrypt-cost=4",
            "--audit-reads=secrets/",
            "--log-level=error",
            &flag,
        ]);
        cluster.restart(0).await;
        let url = cluster.members[0].client_url.clone();
        enable_auth(&url, "word").await;
        let root = Author::log_in(&url, "root").await;
        root.write(KEY, Some("hunter2")).await;
        Audited {
            cluster,
            file,
            url,
            root,
        }
    }

    fn text(&self) -> String {
        std::fs::read_to_string(&self.file).unwrap()
    }

    /// The lines that have all of these fields.
    fn matching(&self, fields: &Value) -> Vec<Value> {
        let text = self.text();
        let complete = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let lines = complete.map(|line| serde_json::from_str::<Value>(line).unwrap());
        let fields = fields.as_object().unwrap();
        lines
            .filter(|line| fields.iter().all(|(name, value)| line[name] == *value))
            .collect()
    }

    async fn await_line(&self, fields: Value) -> Value {
        wait_for(PATIENCE, &fields.to_string(), || async {
            self.matching(&fields).pop()
        })
        .await
    }

    async fn fail_to_log_in(&self, name: &str) {
        let login = json!({"name": name, "password": "guessed"}).to_string();
        assert_ne!(post(&self.url, "/v3/auth/authenticate", &login).await.status, 200);
    }
}

#[test(multi_thread)]
async fn audit_log_shows_reads_failed_logins_and_grants() {
    let audited = Audited::start().await;
    let ann = audited.root.add_user("ann").await;
    ann.list("public/").await;
    ann.request("GET", &format!("/kv/{KEY}"), b"").await;
    audited.fail_to_log_in("ann").await;

    for (user, action, object, outcome) in [
        (
            "root",
            "Auth.UserGrantRole",
            json!({"user": "ann", "role": "root"}),
            "ok",
        ),
        ("ann", "KV.Range", json!({"prefix": "secrets/", "key": KEY}), "ok"),
        ("ann", "Auth.Authenticate", json!({}), "denied"),
    ] {
        let fields = json!({"user": user, "action": action, "object": object, "outcome": outcome});
        let line = audited.await_line(fields).await;
        assert_eq!(line["address"], "127.0.0.1");
        line["ts"].as_str().unwrap().parse::<jiff::Timestamp>().unwrap();
    }
    for omitted in ["hunter2", "\"word", "guessed", ann.token(), "public/"] {
        assert!(!audited.text().contains(omitted), "{omitted}");
    }
    assert_eq!(audited.file.metadata().unwrap().permissions().mode() & 0o137, 0);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn member_and_alarm_changes_are_audited() {
    let audited = Audited::start().await;
    let learner = json!({"peerURLs": ["http://127.0.0.1:1"], "isLearner": true});
    let added = audited.root.call("/v3/cluster/member/add", learner).await;
    let id = &added["member"]["ID"];
    audited
        .root
        .call("/v3/cluster/member/remove", json!({"ID": id}))
        .await;
    let alarm = json!({"action": "ACTIVATE", "memberID": added["header"]["member_id"], "alarm": "NOSPACE"});
    audited.root.call("/v3/maintenance/alarm", alarm).await;
    audited
        .cluster
        .pontoon(0, &["member", "token", "--user=root:word"])
        .await;
    audited.root.call("/v3/auth/disable", json!({})).await;
    for action in [
        "Cluster.MemberAdd",
        "Cluster.MemberRemove",
        "Maintenance.Alarm",
        "JoinTokens.Create",
        "Auth.AuthDisable",
    ] {
        audited
            .await_line(json!({"user": "root", "action": action, "outcome": "ok"}))
            .await;
    }
}

/// Whether a message can contain a key-value pair, or a part of a backup.
fn has_values(message: &MessageDescriptor, visited: &mut BTreeSet<String>) -> bool {
    if ["mvccpb.KeyValue", "etcdserverpb.SnapshotResponse"].contains(&message.full_name()) {
        return true;
    }
    let mut nested = message
        .fields()
        .filter_map(|field| field.kind().as_message().cloned());
    visited.insert(message.full_name().to_string()) && nested.any(|field| has_values(&field, visited))
}

/// For each method that returns values, a request that reads [`KEY`].
fn reading_requests() -> BTreeMap<&'static str, Vec<u8>> {
    let range = RangeRequest {
        key: KEY.into(),
        ..Default::default()
    };
    let put = PutRequest {
        key: KEY.into(),
        prev_kv: true,
        ..Default::default()
    };
    let delete = DeleteRangeRequest {
        key: KEY.into(),
        prev_kv: true,
        ..Default::default()
    };
    let inner = TxnRequest {
        success: vec![op(Op::RequestRange(range.clone()))],
        ..Default::default()
    };
    let txn = TxnRequest {
        success: vec![op(Op::RequestTxn(inner))],
        ..Default::default()
    };
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(watch("s", "t", 1))),
    };
    let leader = LeaderRequest {
        name: "secrets/db".into(),
    };
    let history = ListHistoryRequest {
        key: KEY.into(),
        ..Default::default()
    };
    BTreeMap::from([
        ("KV.Range", range.encode_to_vec()),
        ("KV.RangeStream", range.encode_to_vec()),
        ("KV.Put", put.encode_to_vec()),
        ("KV.DeleteRange", delete.encode_to_vec()),
        ("KV.Txn", txn.encode_to_vec()),
        ("Watch.Watch", create.encode_to_vec()),
        ("Election.Leader", leader.encode_to_vec()),
        ("Election.Observe", leader.encode_to_vec()),
        ("History.List", history.encode_to_vec()),
        ("History.Follow", Vec::new()),
        ("Maintenance.Snapshot", Vec::new()),
    ])
}

/// Waits for the first response.
async fn call(audited: &Audited, method: &MethodDescriptor, encoded: &[u8]) {
    let message = DynamicMessage::decode(method.input(), encoded).unwrap();
    let rest = futures::stream::pending().take(usize::from(method.is_client_streaming()));
    let mut request = tonic::Request::new(futures::stream::iter([message]).chain(rest));
    request
        .metadata_mut()
        .insert("token", audited.root.token().parse().unwrap());
    let mut client = tonic::client::Grpc::new(channel(&audited.url));
    client.ready().await.unwrap();
    let codec = tonic_prost::ProstCodec::<DynamicMessage, ()>::default();
    let responses = client
        .streaming(request, pb::path(method).parse().unwrap(), codec)
        .await;
    responses.unwrap().into_inner().message().await.unwrap();
}

/// The methods come from the descriptors, so a new one fails this test until it is audited.
#[test(multi_thread)]
async fn every_method_that_returns_values_is_audited() {
    let audited = Audited::start().await;
    let mut requests = reading_requests();
    for service in REFLECTION
        .services()
        .filter(|service| service.package_name() != "pontoon.peer")
    {
        for method in service
            .methods()
            .filter(|method| has_values(&method.output(), &mut BTreeSet::new()))
        {
            let action = format!("{}.{}", service.name(), method.name());
            let request = requests
                .remove(&action[..])
                .unwrap_or_else(|| panic!("add a request for {action}"));
            audited.root.write(KEY, Some("hunter2")).await;
            call(&audited, &method, &request).await;
            audited
                .await_line(json!({"user": "root", "action": action, "outcome": "ok"}))
                .await;
        }
    }
    assert_eq!(requests, BTreeMap::new());
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn flood_of_failed_logins_is_counted_and_hides_no_other_event() {
    let mut audited = Audited::start().await;
    for number in 0..300 {
        audited.fail_to_log_in(&format!("user-{number}")).await;
    }
    audited.fail_to_log_in("root").await;
    audited
        .await_line(json!({"user": "root", "outcome": "denied", "count": 1}))
        .await;

    assert!(audited.cluster.terminate(0).await.success());
    let failures = audited.matching(&json!({"action": "Auth.Authenticate", "outcome": "denied"}));
    let total: u64 = failures.iter().map(|line| line["count"].as_u64().unwrap()).sum();
    assert_eq!(total, 301);
    assert!(failures.len() < 100, "{} lines", failures.len());
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn doctor_warns_if_a_member_audits_other_prefixes() {
    let mut cluster = Cluster::start_with(2, &["--audit-reads=a/,b/"]).await;
    for (flag, differs) in [("--audit-reads=b/,a/", false), ("--audit-reads=", true)] {
        cluster.terminate(1).await;
        cluster.set_flags(&[flag]);
        cluster.restart(1).await;
        let report = pontoon(&["doctor", "--endpoints", &cluster.members[1].client_url]).stdout;
        let report = String::from_utf8(report).unwrap();
        assert_eq!(report.contains("--audit-reads differs"), differs, "{report}");
    }
}

#[test]
fn mistyped_prefixes_are_refused() {
    for prefixes in ["secrets/*", "a/ b/", "\"a/\",b/"] {
        let output = pontoon(&["serve", "--print-config", "--audit-reads", prefixes]);
        assert!(
            String::from_utf8(output.stderr)
                .unwrap()
                .starts_with("pontoon: --audit-reads"),
            "{prefixes}"
        );
    }
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn full_volume_leaves_whole_lines_and_a_record_of_the_gap() {
    let disk = SmallDisk::new("16k");
    let mut cluster = Cluster::prepare(1, &[]).await;
    let file = disk.path().join("audit.log");
    cluster.set_flags(&["--audit-reads=*", &format!("--audit-log-file={}", file.display())]);
    cluster.restart(0).await;
    for _ in 0..200 {
        cluster.client(0).get("a").await.unwrap();
    }
    cluster.await_logged(0, "failed to write the audit log").await;
    disk.grow("1m");
    cluster.client(0).get("a").await.unwrap();
    cluster.terminate(0).await;
    let text = std::fs::read_to_string(file).unwrap();
    let lines = Vec::from_iter(
        text.lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap()),
    );
    assert!(lines.iter().any(|line| line["action"] == "Audit.Gap"));
    assert!(
        lines
            .iter()
            .map(|line| line["count"].as_u64().unwrap())
            .sum::<u64>()
            > 200
    );
}
