//! The peer port refuses the requests that a web page can make a browser send.

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use pontoon::pb::pontoon::peer::JoinRequest;
use prost::Message;
use tower::ServiceExt;

use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::http::ask;
use crate::support::process::{free_listener, wait_for};
use crate::support::rpc::{Client, channel};

const JOIN: &str = "/pontoon.peer.Peer/Join";
const GRPC: (&str, &str) = ("content-type", "application/grpc");
const TEXT: (&str, &str) = ("content-type", "text/plain");
const GO: (&str, &str) = ("user-agent", "Go-http-client/1.1");
const ORIGIN: (&str, &str) = ("origin", "http://localhost:8080");

/// Sends a POST request over HTTP/2, and returns its status once the response has ended.
async fn post_http2(endpoint: &str, headers: &[(&str, &str)], body: &[u8]) -> u16 {
    let mut request = http::Request::post(JOIN);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let body = tonic::body::Body::new(Full::new(Bytes::copy_from_slice(body)));
    let response = channel(endpoint).oneshot(request.body(body).unwrap());
    let response = response.await.unwrap();
    let status = response.status().as_u16();
    // The server may reset a stream whose request it did not read.
    let _ = response.into_body().collect().await;
    status
}

#[test]
#[ignore = "gate"]
async fn only_grpc_without_an_origin_can_add_a_member() {
    let cluster = Cluster::start(1).await;
    let peer_url = &cluster.members[0].listen_peer_url;
    let outsider = free_listener();
    let join = JoinRequest {
        member_id: 42,
        name: "outsider".to_string(),
        peer_urls: vec![format!("http://{}", outsider.local_addr().unwrap())],
        read_replica: true,
        token: cluster.token.clone(),
        ..JoinRequest::default()
    };
    let length = u32::try_from(join.encoded_len()).unwrap().to_be_bytes();
    let body = [&[0], &length[..], &join.encode_to_vec()].concat();
    let members = async || cluster.member_list(0).await.unwrap().members.len();

    for (headers, status) in [(&[TEXT, ORIGIN][..], 403), (&[TEXT], 505), (&[GRPC], 505)] {
        let answer = ask(peer_url, "POST", JOIN, headers, &body).await;
        assert_eq!(members().await, 1, "HTTP/1.1 with {headers:?} added a member");
        assert_eq!(answer.status, status, "{headers:?}");
        assert!(answer.text().contains("use the client port"), "{answer:?}");
    }
    let grpc_web = ("content-type", "application/grpc-web");
    for (headers, status) in [
        (&[GRPC, ORIGIN][..], 403),
        (&[GRPC, ("origin", "null")], 403),
        (&[TEXT], 415),
        (&[grpc_web], 415),
        (&[], 415),
    ] {
        let actual = post_http2(peer_url, headers, &body).await;
        assert_eq!(members().await, 1, "HTTP/2 with {headers:?} added a member");
        assert_eq!(actual, status, "{headers:?}");
    }

    assert_eq!(post_http2(peer_url, &[GRPC], &body).await, 200);
    assert_eq!(members().await, 2, "the same message is valid as gRPC");
}

#[test]
async fn etcd_that_tries_to_join_is_logged_once() {
    let cluster = Cluster::start(1).await;
    let warnings = || cluster.members[0].log().matches("refused an etcd member").count();
    for (path, expected) in [("/", 0), ("/members", 1), ("/raft/stream/message/1", 1)] {
        ask(&cluster.members[0].listen_peer_url, "GET", path, &[GO], b"").await;
        wait_for(PATIENCE, path, || async {
            (warnings() == expected).then_some(())
        })
        .await;
    }
}

#[test]
#[ignore = "gate"]
async fn client_on_the_peer_port_is_directed_to_the_client_port() {
    let cluster = Cluster::start(1).await;
    let peer_url = &cluster.members[0].listen_peer_url;
    let refused = Client::new(peer_url).put("key", "value").await.unwrap_err();
    assert!(refused.message().contains("use the client port"), "{refused}");
    cluster.await_logged(0, "refused a client on the peer port").await;
    for command in [&["get", "key"][..], &["history", "key"], &["member", "list"]] {
        let mut pontoon = tokio::process::Command::new(BINARY);
        let output = pontoon.args(command).args(["--endpoints", peer_url]).output();
        let error = String::from_utf8(output.await.unwrap().stderr).unwrap();
        assert!(error.contains("use the client port"), "{command:?}: {error}");
    }
}
