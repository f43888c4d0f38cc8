//! Which requests a learner rejects and serves, and its promotion to voter and leader through the JSON
//! gateway.

use pontoon::client::Client;
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon::pb::etcdserverpb::{PutRequest, SnapshotRequest, WatchCreateRequest};
use serde_json::{Value, json};
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::docs::reference::{call_method, methods};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http::{get, post};
use crate::support::process::wait_for;
use crate::support::rpc::{Request, Response, channel, everything};

const REFUSAL: (Code, &str) = (
    Code::FailedPrecondition,
    "etcdserver: rpc not supported for learner",
);
const LEARNER: usize = 1;

/// Sends a gateway request that must succeed, and returns the response.
async fn call(cluster: &Cluster, member: usize, path: &str, body: Value) -> Value {
    let answer = post(&cluster.members[member].client_url, path, &body.to_string()).await;
    assert_eq!(answer.status, 200, "{path} {body}: {}", answer.text());
    answer.json()
}

#[test(multi_thread)]
async fn learner_rejects_voter_only_requests_until_promoted() {
    let mut cluster = Cluster::start(1).await;
    cluster.client(0).put("key", "value").await.unwrap();
    assert_eq!(cluster.one_more().await, LEARNER);
    let url = cluster.members[LEARNER].peer_url.clone();
    let added = call(
        &cluster,
        0,
        "/v3/cluster/member/add",
        json!({"peerURLs": [url], "isLearner": true}),
    )
    .await;
    let id = added["member"]["ID"].clone();
    assert_eq!(added["member"]["isLearner"], true, "{added}");
    let all = cluster.initial_cluster();
    cluster.set_bootstrap_flags(
        LEARNER,
        &["--initial-cluster", &all, "--initial-cluster-state", "existing"],
    );
    cluster.spawn(LEARNER);
    check_serializable_reads(&cluster).await;
    check_other_methods_are_rejected(&cluster).await;
    check_error_code_by_client_version(&cluster).await;
    check_client_fails_over_to_a_voter(&cluster).await;
    check_maintenance_endpoints(&cluster).await;
    check_promotion_to_leader(&mut cluster, &id).await;
}

/// A learner serves serializable reads, but not linearizable ones.
async fn check_serializable_reads(cluster: &Cluster) {
    let mut request = everything();
    request.serializable = true;
    wait_for(PATIENCE, "the learner to catch up", || async {
        let mut client = cluster.client(LEARNER);
        match client.call(Request::Range(request.clone())).await.ok()? {
            Response::Range(range) => (range.count == 1).then_some(()),
            _ => None,
        }
    })
    .await;
    let refused = cluster.client(LEARNER).get("key").await.unwrap_err();
    assert_eq!((refused.code(), refused.message()), REFUSAL);
    let url = &cluster.members[LEARNER].client_url;
    let answer = post(url, "/v3/kv/put", r#"{"key":"YQ=="}"#).await;
    assert_eq!((answer.status, &answer.json()["error"]), (400, &json!(REFUSAL.1)));
}

async fn check_other_methods_are_rejected(cluster: &Cluster) {
    let mut served = Vec::new();
    for (method, path) in methods() {
        match call_method(cluster, LEARNER, &method, &path).await {
            Err(status) if (status.code(), status.message()) == REFUSAL => {}
            _ => served.push(method),
        }
    }
    // An empty range is rejected too, but for a different reason.
    let range = post(&cluster.members[LEARNER].client_url, "/v3/kv/range", "{}").await;
    assert_eq!(range.status, 400);
    assert_eq!(served, ["Maintenance/Snapshot", "Maintenance/Status"]);
}

async fn check_error_code_by_client_version(cluster: &Cluster) {
    fn from<T>(version: &str, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request
            .metadata_mut()
            .insert("client-api-version", version.parse().unwrap());
        request
    }
    let mut client = KvClient::new(channel(&cluster.members[LEARNER].client_url));
    for (version, code) in [
        ("3.4", Code::Unavailable),
        ("3.5", Code::Unavailable),
        ("3.6", Code::FailedPrecondition),
        ("3.10", Code::FailedPrecondition),
        ("unknown", Code::FailedPrecondition),
    ] {
        let put = client.put(from(version, PutRequest::default())).await.map(drop);
        let range = client.range(from(version, everything())).await.map(drop);
        for refused in [put, range].map(|result| result.unwrap_err()) {
            assert_eq!(
                (refused.code(), refused.message()),
                (code, REFUSAL.1),
                "{version}"
            );
        }
    }
}

async fn check_client_fails_over_to_a_voter(cluster: &Cluster) {
    let endpoints = [LEARNER, 0].map(|member| cluster.members[member].client_url.clone());
    let client = || Client::new(&endpoints, PATIENCE, PATIENCE).unwrap();
    let put = PutRequest {
        key: "key".into(),
        ..PutRequest::default()
    };
    client().put(put).await.unwrap();
    let watch = WatchCreateRequest {
        key: "key".into(),
        ..WatchCreateRequest::default()
    };
    client().watch(watch).await.unwrap();
}

async fn check_maintenance_endpoints(cluster: &Cluster) {
    let url = &cluster.members[LEARNER].client_url;
    assert!(cluster.status(LEARNER).await.is_learner);
    let mut client = MaintenanceClient::new(channel(url));
    let snapshot = client.snapshot(SnapshotRequest {}).await.unwrap();
    let mut snapshot = snapshot.into_inner();
    let mut bytes = 0;
    while let Some(piece) = snapshot.message().await.unwrap() {
        bytes += piece.blob.len();
    }
    assert_eq!(bytes % 512, 32, "a database and its checksum");
    let check = HealthClient::new(channel(url))
        .check(HealthCheckRequest::default())
        .await;
    assert!(check.is_ok(), "{check:?}");
    assert_eq!(get(url, "/livez").await.status, 200);
    let ready = get(url, "/readyz").await;
    assert_eq!(ready.status, 503, "a learner must not be ready for clients");
    assert!(ready.text().contains("[-]non_learner"), "{}", ready.text());
}

async fn check_promotion_to_leader(cluster: &mut Cluster, id: &Value) {
    let promoted = wait_for(PATIENCE, "the learner to be promoted", || async {
        let url = &cluster.members[0].client_url;
        let answer = post(url, "/v3/cluster/member/promote", &json!({"ID": id}).to_string()).await;
        (answer.status == 200).then(|| answer.json())
    })
    .await;
    let members = promoted["members"].as_array().unwrap().clone();
    assert!(
        members.iter().all(|member| member.get("isLearner").is_none()),
        "{members:?}"
    );
    cluster.await_serving(LEARNER).await;
    wait_for(PATIENCE, "the leadership transfer", || async {
        let url = &cluster.members[0].client_url;
        let body = json!({"targetID": id}).to_string();
        let answer = post(url, "/v3/maintenance/transfer-leadership", &body).await;
        (answer.status == 200).then(|| assert!(answer.json()["header"].is_object()))
    })
    .await;
    assert_eq!(cluster.leader().await, LEARNER);
    let first = members.iter().find(|member| member["ID"] != *id).unwrap();
    let body = json!({"ID": first["ID"]});
    let left = call(cluster, LEARNER, "/v3/cluster/member/remove", body).await;
    assert_eq!(left["members"].as_array().map(Vec::len), Some(1), "{left}");
    assert_eq!(cluster.ends(0).await.code(), Some(6));
    cluster.client(LEARNER).put("key", "alone").await.unwrap();
}
