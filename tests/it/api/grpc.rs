//! General gRPC server behavior: health, reflection, deadlines, unlimited response size, and request limits.

use futures::future::join_all;
use futures::stream;
use pontoon::pb::etcdserverpb::RangeRequest;
use prost::Message;
use serde_json::{Value, json};
use tonic::Code;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_reflection::pb::{v1, v1alpha};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::etcd::Etcd;
use crate::support::http::{Http, ask, post};
use crate::support::process::wait_for;
use crate::support::rpc::{Request, Response, channel, everything, put_request};

#[test(multi_thread)]
async fn health_reflection_and_large_responses_work() {
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    check_health(url).await;
    check_reflection(url).await;
    check_large_response(&cluster).await;
    check_health_on_shutdown(cluster).await;
}

async fn check_health(url: &str) {
    let mut health = HealthClient::new(channel(url));
    let of = |service: &str| HealthCheckRequest {
        service: service.to_string(),
    };
    let serving = HealthCheckResponse {
        status: ServingStatus::Serving as i32,
    };
    let answer = health.check(of("")).await.unwrap().into_inner();
    assert_eq!(answer, serving);
    let refused = health.check(of("etcdserverpb.KV")).await.unwrap_err();
    assert_eq!(refused.code(), Code::NotFound);
    let mut updates = health.watch(of("")).await.unwrap().into_inner();
    assert_eq!(updates.message().await.unwrap(), Some(serving));
}

/// Checks the service list and the descriptors, over reflection v1 and the v1alpha that older tools
/// use.
async fn check_reflection(url: &str) {
    const SERVICES: [&str; 16] = [
        "etcdserverpb.Auth",
        "etcdserverpb.Cluster",
        "etcdserverpb.KV",
        "etcdserverpb.Lease",
        "etcdserverpb.Maintenance",
        "etcdserverpb.Watch",
        "grpc.health.v1.Health",
        "grpc.reflection.v1.ServerReflection",
        "grpc.reflection.v1alpha.ServerReflection",
        "pontoon.client.Diagnostics",
        "pontoon.client.Discovery",
        "pontoon.client.History",
        "pontoon.client.JoinTokens",
        "pontoon.client.UserKeys",
        "v3electionpb.Election",
        "v3lockpb.Lock",
    ];
    macro_rules! reflect {
        ($version:ident, $ask:ident, $of:expr) => {{
            use $version::server_reflection_client::ServerReflectionClient;
            use $version::server_reflection_request::MessageRequest::$ask;
            use $version::server_reflection_response::MessageResponse;
            let request = $version::ServerReflectionRequest {
                host: String::new(),
                message_request: Some($ask($of.to_string())),
            };
            let mut client = ServerReflectionClient::new(channel(url));
            let answers = client.server_reflection_info(stream::iter([request])).await;
            let answer = answers.unwrap().into_inner().message().await;
            match answer.unwrap().unwrap().message_response {
                Some(MessageResponse::ListServicesResponse(list)) => list
                    .service
                    .into_iter()
                    .map(|service| service.name)
                    .collect::<Vec<String>>(),
                Some(MessageResponse::FileDescriptorResponse(files)) => files
                    .file_descriptor_proto
                    .iter()
                    .map(|file| {
                        let file = prost_reflect::prost_types::FileDescriptorProto::decode(&file[..]);
                        file.unwrap().name().to_string()
                    })
                    .collect::<Vec<String>>(),
                other => panic!("{other:?}"),
            }
        }};
    }
    for mut services in [
        reflect!(v1, ListServices, ""),
        reflect!(v1alpha, ListServices, ""),
    ] {
        services.sort();
        assert_eq!(services, SERVICES);
    }
    for service in SERVICES {
        let files = reflect!(v1, FileContainingSymbol, service);
        assert!(!files.is_empty(), "{service}");
    }
    let file = reflect!(v1, FileContainingSymbol, "etcdserverpb.KV.Range");
    assert!(file.iter().any(|name| name.ends_with("rpc.proto")), "{file:?}");
    assert_eq!(
        file,
        reflect!(v1alpha, FileContainingSymbol, "etcdserverpb.KV.Range")
    );
}

async fn check_large_response(cluster: &Cluster) {
    const VALUES: usize = 70;
    const VALUE: usize = 1_500_000;
    let mut client = cluster.client(0);
    for number in 0..VALUES {
        let put = put_request(format!("large/{number}").as_bytes(), &vec![b'v'; VALUE]);
        client.call(Request::Put(put)).await.unwrap();
    }
    let Response::Range(range) = client.call(Request::Range(everything())).await.unwrap() else {
        panic!("expected a range response");
    };
    let bytes: usize = range.kvs.iter().map(|kv| kv.value.len()).sum();
    assert_eq!((range.count, bytes), (VALUES as i64, VALUES * VALUE));
}

/// A health watch ends when the member shuts down, and does not delay the shutdown.
async fn check_health_on_shutdown(mut cluster: Cluster) {
    let mut health = HealthClient::new(channel(&cluster.members[0].client_url));
    let updates = health.watch(HealthCheckRequest::default()).await;
    let mut updates = updates.unwrap().into_inner();
    assert!(updates.message().await.unwrap().is_some());
    assert!(cluster.terminate(0).await.success());
    let last = updates.message().await.unwrap().unwrap();
    assert_eq!(last.status(), ServingStatus::NotServing);
    assert_eq!(updates.message().await.unwrap(), None);
    let log = cluster.members[0].log();
    assert!(!log.contains("aborted the requests"), "{log}");
}

/// Makes blocking calls with a client deadline, and returns the response to each.
async fn exceed_deadlines(endpoint: &str) -> Vec<String> {
    for id in [7, 8] {
        let grant = json!({"ID": id, "TTL": 600}).to_string();
        assert_eq!(post(endpoint, "/v3/lease/grant", &grant).await.status, 200);
    }
    let held = post(endpoint, "/v3/lock/lock", r#"{"name":"bG9jaw==","lease":7}"#).await;
    assert_eq!(held.status, 200);
    let mut responses = Vec::new();
    for (path, body) in [
        ("/v3/lock/lock", r#"{"name":"bG9jaw==","lease":8}"#),
        ("/v3/watch", r#"{"create_request":{"key":"YQ=="}}"#),
    ] {
        let answer = ask(
            endpoint,
            "POST",
            path,
            &[("Grpc-Timeout", "300m")],
            body.as_bytes(),
        )
        .await;
        let last = answer.text().lines().last().unwrap_or_default().to_string();
        let mut last: Value = serde_json::from_str(&last).unwrap();
        last.sort_all_objects();
        responses.push(format!("{path}: {} {last}", answer.status));
    }
    // A waiter that timed out is removed from the queue.
    wait_for(PATIENCE, "the waiter to leave the queue", || async {
        let waiter = post(endpoint, "/v3/kv/range", r#"{"key":"bG9jay84"}"#).await;
        waiter.json().get("kvs").is_none().then_some(())
    })
    .await;
    responses
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn server_enforces_client_deadlines() {
    let cluster = Cluster::start(1).await;
    let expected = [
        r#"/v3/lock/lock: 504 {"code":4,"error":"context deadline exceeded","message":"context deadline exceeded"}"#,
        r#"/v3/watch: 200 {"error":{"grpc_code":4,"http_code":504,"http_status":"Gateway Timeout","message":"context deadline exceeded"}}"#,
    ];
    assert_eq!(exceed_deadlines(&cluster.members[0].client_url).await, expected);
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn etcd_also_enforces_client_deadlines() {
    let etcd = Etcd::start(&Etcd::binary()).await;
    // In etcd, whether the status code is preserved depends on a race.
    for response in exceed_deadlines(&etcd.endpoint).await {
        assert!(
            response.contains("context deadline exceeded"),
            "etcd {}: {response}",
            etcd.version
        );
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn writes_over_the_in_flight_limit_are_rejected_and_not_applied() {
    let cluster = Cluster::start_with(1, &["--max-in-flight", "1"]).await;
    let client = cluster.client(0);
    let mut applied = 0;
    let mut refused = 0;
    let mut round = 0;
    // On an idle machine, the first round is enough.
    while applied == 0 || refused == 0 {
        let puts = (0..100).map(|number| {
            let mut client = client.clone();
            let key = format!("{round}/{number}");
            async move { client.put(&key, "v").await }
        });
        for answer in join_all(puts).await {
            match answer {
                Ok(_) => applied += 1,
                Err(status) => {
                    let error = (status.code(), status.message());
                    assert_eq!(error, (Code::ResourceExhausted, "etcdserver: too many requests"));
                    refused += 1;
                }
            }
        }
        round += 1;
        assert!(round < 1000, "the limit was never reached after {applied} puts");
    }
    let count = RangeRequest {
        count_only: true,
        ..everything()
    };
    let Ok(Response::Range(range)) = client.clone().call(Request::Range(count)).await else {
        panic!("the limit must not apply to reads");
    };
    assert_eq!(range.count, applied, "{refused} were refused");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn unsupported_http_paths_return_404() {
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    for path in ["/debug/pprof/", "/config/local/log", "/v2/keys/a"] {
        let mut http = Http::connect(url).await;
        http.ask("GET", path, &[], b"").await;
        let answer = http.answer().await.unwrap();
        assert_eq!(
            (answer.status, answer.text().as_str()),
            (404, "404 page not found\n"),
            "{path}"
        );
    }
}
