//! The JSON gateway over WebSockets, which browsers and some clients use for streams.

use futures::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{WebSocketStream, client_async};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http::get;
use crate::support::process::wait_for;
use crate::support::rpc::enable_auth;

struct Socket(WebSocketStream<TcpStream>);

impl Socket {
    /// Opens a path with these headers.
    async fn open(url: &str, path: &str, headers: &[(&'static str, &str)]) -> Result<Socket, Error> {
        let address = url.strip_prefix("http://").unwrap();
        let mut request = format!("ws://{address}{path}").into_client_request()?;
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }
        let stream = TcpStream::connect(address).await.unwrap();
        client_async(request, stream)
            .await
            .map(|(socket, _)| Socket(socket))
    }

    async fn send(&mut self, message: Value) {
        self.0.send(Message::text(message.to_string())).await.unwrap();
    }

    async fn next(&mut self) -> Value {
        let message = tokio::time::timeout(PATIENCE, self.0.next()).await;
        let message = message
            .expect("timed out waiting for a response")
            .unwrap()
            .unwrap();
        serde_json::from_str(message.to_text().unwrap()).unwrap()
    }
}

#[test(multi_thread)]
async fn watch_sends_events_until_the_socket_is_closed() {
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    let mut socket = Socket::open(url, "/v3/watch", &[]).await.unwrap();
    socket.send(json!({"create_request": {"key": "Zm9v"}})).await;
    assert_eq!(socket.next().await["result"]["created"], true);
    cluster.client(0).put("foo", "bar").await.unwrap();
    assert_eq!(socket.next().await["result"]["events"][0]["kv"]["value"], "YmFy");
    // A second watch on the same socket.
    socket.send(json!({"create_request": {"key": "YQ=="}})).await;
    assert_eq!(socket.next().await["result"]["watch_id"], "1");

    socket.0.close(None).await.unwrap();
    wait_for(PATIENCE, "the watches to end", || async {
        let metrics = get(url, "/metrics").await.text();
        metrics
            .contains("\netcd_debugging_mvcc_watcher_total 0\n")
            .then_some(())
    })
    .await;

    let mut wrong = Socket::open(url, "/v3/watch", &[]).await.unwrap();
    wrong.send(json!({"create_request": {"key": 7}})).await;
    let refusal = wrong.next().await["error"]["message"].to_string();
    assert!(refusal.contains("create_request.key"), "{refusal}");
}

#[test(multi_thread)]
async fn oversized_message_gets_an_error() {
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    let mut socket = Socket::open(url, "/v3/kv/put", &[]).await.unwrap();
    socket
        .send(json!({"key": "Zm9v", "value": "YmFy".repeat(4 << 20)}))
        .await;
    let refusal = socket.next().await["error"]["message"].to_string();
    assert!(refusal.contains("received message larger than max"), "{refusal}");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn fragments_are_charged_despite_pings_between_them() {
    const FRAGMENT_BYTES: usize = 4000;
    const FRAGMENTS: usize = 250;
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    let mut socket = Socket::open(url, "/v3/kv/put", &[]).await.unwrap();
    for number in 0..FRAGMENTS {
        let kind = if number == 0 { Data::Text } else { Data::Continue };
        let fragment = Frame::message(vec![b' '; FRAGMENT_BYTES], OpCode::Data(kind), false);
        socket.0.send(Message::Frame(fragment)).await.unwrap();
        socket.0.send(Message::Ping("".into())).await.unwrap();
        assert!(socket.0.next().await.unwrap().unwrap().is_pong());
    }
    let used = cluster
        .metric(0, r#"pontoon_admission_used{pool="memory"}"#)
        .await;
    assert!(used as usize > FRAGMENTS * FRAGMENT_BYTES, "{used}");

    let last = Frame::message(
        r#"{"key":"Zm9v","value":"YmFy"}"#,
        OpCode::Data(Data::Continue),
        true,
    );
    socket.0.send(Message::Frame(last)).await.unwrap();
    assert_eq!(socket.next().await["header"]["revision"], "2");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn websocket_accepts_a_token_and_rejects_foreign_origins() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4", "--cors", "http://known.example"]).await;
    let url = &cluster.members[0].client_url;
    enable_auth(url, "r").await;
    let mut login = Socket::open(url, "/v3/auth/authenticate", &[]).await.unwrap();
    login.send(json!({"name": "root", "password": "r"})).await;
    let token = login.next().await["token"].as_str().unwrap().to_string();

    let put = json!({"key": "Zm9v", "value": "YmFy"});
    let mut anonymous = Socket::open(url, "/v3/kv/put", &[]).await.unwrap();
    anonymous.send(put.clone()).await;
    assert_eq!(
        anonymous.next().await["message"],
        "etcdserver: user name is empty"
    );
    let protocol = format!("Bearer, {token}");
    let token = [("sec-websocket-protocol", protocol.as_str())];
    let mut root = Socket::open(url, "/v3/kv/put", &token).await.unwrap();
    root.send(put).await;
    assert!(root.next().await["header"]["revision"].is_string());

    let foreign = [("origin", "http://elsewhere.example")];
    for (path, headers, status) in [("/v3/kv/put", &foreign[..], 403), ("/v3/nothing", &[], 404)] {
        match Socket::open(url, path, headers).await {
            Err(Error::Http(response)) => assert_eq!(response.status().as_u16(), status),
            other => panic!("{path} was opened: {:?}", other.map(|_| ())),
        }
    }
}
