//! With authentication enabled, every HTTP route refuses a client without credentials, unless it is listed here.
//!
//! The paths come from the server's routing table, so a new route fails this test until it requires credentials or
//! is added to [`PUBLIC`].

use std::collections::BTreeSet;

use futures::{SinkExt, StreamExt};
use pontoon::internals::http_paths;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::Message;

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http::{Http, ask, post};
use crate::support::process::free_port;
use crate::support::rpc::enable_auth;

/// The routes that need no credentials. `*` stands for any text, and `/v3/` also for `/v3beta/`.
const PUBLIC: &[&str] = &[
    // Probes and collectors have no user, and must work while the cluster cannot verify one.
    "GET /health",
    "GET /livez*",
    "GET /readyz*",
    "GET /version",
    "GET /metrics",
    "GET /debug/vars",
    // The files of the web page, which has the login dialog.
    "GET /",
    "GET /ui/*.js",
    "GET /ui/*.css",
    "GET /ui/icon.svg",
    // The members' state without keys, for diagnosing a cluster that has no leader.
    "GET /ui/state",
    "GET /ui/journal",
    "GET /ui/events",
    "GET /ui/charts",
    // A client finds out that it needs a token, and gets one.
    "POST /v3/auth/status",
    "POST /v3/auth/authenticate",
];

const KEY: &str = "hidden";
const VALUE: &str = "secret";
/// The key and the value in base64.
const ENCODED: [&str; 2] = ["aGlkZGVu", "c2VjcmV0"];
const LEASE: i64 = 7;

const REFUSALS: [&str; 2] = ["etcdserver: user name is empty", "etcdserver: permission denied"];
const NO_ROUTE: [&str; 2] = ["404 page not found\n", "Method Not Allowed\n"];

/// The parameters with which `/kv/` takes another path through the code.
fn queries(method: &str, path: &str) -> &'static [&'static str] {
    match method {
        _ if !path.starts_with("/kv/") => &[""],
        "GET" => &[
            "",
            "?prefix",
            "?serializable",
            "?watch",
            "?history",
            "?at=2020-01-01T00:00:00Z",
        ],
        "PUT" | "POST" => &["", "?ttl=60"],
        _ => &["", "?prefix"],
    }
}

/// A valid request for every method, so that none fails before its permission check. The gateway ignores the
/// fields of other methods.
fn body() -> Value {
    let key = ENCODED[0];
    json!({
        "key": key,
        "name": key,
        "user": "root",
        "role": "root",
        "password": "word",
        "perm": {"key": key},
        "ID": LEASE,
        "lease": LEASE,
        "TTL": 60,
        "revision": 1,
        "time_ms": 1,
        "success": [{"request_range": {"key": key}}],
        "create_request": {"key": key},
        "leader": {"name": key, "key": key, "rev": 1, "lease": LEASE},
    })
}

fn matches(pattern: &str, route: &str) -> bool {
    let route = route.replace("/v3beta/", "/v3/");
    match pattern.split_once('*') {
        Some((start, end)) => route.starts_with(start) && route.ends_with(end),
        None => route == pattern,
    }
}

/// The body of the response, or the start of a stream.
async fn call(url: &str, method: &str, target: &str) -> String {
    let mut http = Http::connect(url).await;
    let body = body().to_string();
    http.ask(method, target, &[("connection", "close")], body.as_bytes())
        .await;
    let head = http.head().await.expect(target);
    let body = match head.header("transfer-encoding") {
        Some(_) => http.chunk().await.unwrap_or_default(),
        None => http.rest().await,
    };
    String::from_utf8_lossy(&body).into_owned()
}

/// The first message, or `None` if the path accepts no WebSocket.
async fn call_websocket(url: &str, path: &str) -> Option<String> {
    let address = url.trim_start_matches("http://");
    let stream = TcpStream::connect(address).await.unwrap();
    let (mut socket, _) = client_async(format!("ws://{address}{path}"), stream).await.ok()?;
    socket.send(Message::text(body().to_string())).await.unwrap();
    let message = tokio::time::timeout(PATIENCE, socket.next()).await.expect(path);
    Some(message.expect(path).unwrap().to_text().unwrap().to_string())
}

/// Calls a path in every way. Returns the route and the response of each call that reached a handler.
async fn call_all(url: &str, path: &str) -> Vec<(String, String)> {
    let mut responses = Vec::new();
    for method in ["GET", "POST", "PUT", "PATCH", "DELETE"] {
        for query in queries(method, path) {
            let target = format!("{path}{query}");
            responses.push((format!("{method} {target}"), call(url, method, &target).await));
        }
    }
    // A WebSocket carries the same requests as a POST.
    responses.extend(
        call_websocket(url, path)
            .await
            .map(|text| (format!("POST {path}"), text)),
    );
    responses.retain(|(_, text)| !NO_ROUTE.contains(&text.as_str()));
    responses
}

#[test(multi_thread)]
async fn only_listed_routes_are_served_without_credentials() {
    let metrics = format!("http://127.0.0.1:{}", free_port());
    let cluster = Cluster::start_with(1, &["--bcrypt-cost=4", "--listen-metrics-urls", &metrics]).await;
    let clients = &cluster.members[0].client_url;
    let lease = json!({"ID": LEASE, "TTL": 600}).to_string();
    assert_eq!(post(clients, "/v3/lease/grant", &lease).await.status, 200);
    let put = format!("/kv/{KEY}?lease={LEASE}");
    assert_eq!(ask(clients, "PUT", &put, &[], VALUE.as_bytes()).await.status, 200);
    enable_auth(clients, "word").await;

    let mut unused = BTreeSet::from_iter(PUBLIC);
    let mut open = Vec::new();
    for path in http_paths(KEY).unwrap() {
        let mut responses = call_all(clients, &path).await;
        assert!(!responses.is_empty(), "no call reached {path}");
        responses.extend(call_all(&metrics, &path).await);
        for (route, text) in responses {
            // The page's files use these words too, but they are constants.
            let has_data = [KEY, VALUE]
                .iter()
                .chain(&ENCODED)
                .any(|word| text.contains(word));
            assert!(!has_data || is_page_file(&path), "{route} returned data: {text}");
            match PUBLIC.iter().find(|pattern| matches(pattern, &route)) {
                Some(pattern) => _ = unused.remove(pattern),
                None if REFUSALS.iter().any(|refusal| text.contains(refusal)) => {}
                None => open.push(format!("{route}: {text}")),
            }
        }
    }
    assert!(open.is_empty(), "not refused for lack of credentials: {open:#?}");
    assert!(unused.is_empty(), "listed, but not served: {unused:?}");
}

fn is_page_file(path: &str) -> bool {
    path == "/" || path.contains('.')
}
