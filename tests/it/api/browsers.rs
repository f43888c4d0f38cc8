//! With the default settings, only the members' own pages can use the HTTP API from a browser.

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::browser::Browser;
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::http::{Http, ask, get, post};
use crate::support::playground::Playground;
use crate::support::process::{free_listener, wait_for};
use crate::support::proxy::Proxy;
use crate::support::rpc::enable_auth;

const DELETE_ALL: &str = r#"{"key":"AA==","range_end":"AA=="}"#;
const UPGRADE: [(&str, &str); 4] = [
    ("connection", "upgrade"),
    ("upgrade", "websocket"),
    ("sec-websocket-version", "13"),
    ("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA=="),
];
const REBOUND: (&str, &str) = ("host", "site.example:2379");

async fn store_secret(url: &str) {
    assert_eq!(
        ask(url, "PUT", "/kv/db-password", &[], b"hunter2").await.status,
        200
    );
}

async fn websocket_status(url: &str, headers: &[(&str, &str)]) -> u16 {
    let mut http = Http::connect(url).await;
    http.ask("GET", "/v3/watch", &[&UPGRADE, headers].concat(), b"")
        .await;
    http.head().await.unwrap().status
}

/// Asserts that everything a page can send with these headers gets `status`, and an error that names `setting`.
async fn assert_refused(url: &str, headers: &[(&str, &str)], status: u16, setting: &str) {
    for (method, path) in [
        ("GET", "/kv/db-password"),
        ("GET", "/ui/state"),
        ("GET", "/metrics"),
        ("OPTIONS", "/kv/db-password"),
        ("POST", "/kv/db-password"),
        ("DELETE", "/kv/db-password"),
        ("POST", "/v3/kv/deleterange"),
        ("POST", "/v3beta/kv/deleterange"),
    ] {
        let response = ask(url, method, path, headers, DELETE_ALL.as_bytes()).await;
        assert_eq!(response.status, status, "{method} {path}");
        assert!(response.text().contains(setting), "{}", response.text());
        assert_eq!(response.header("access-control-allow-origin"), None);
    }
    assert_eq!(websocket_status(url, headers).await, status);
    assert_eq!(get(url, "/kv/db-password").await.text(), "hunter2");
}

#[test(multi_thread)]
async fn other_sites_are_refused_under_every_program_name() {
    for name in ["pontoon", "etcd"] {
        let mut cluster = Cluster::prepare(1, &[]).await;
        cluster.members[0].binary = cluster.dir().join(name);
        std::os::unix::fs::symlink(BINARY, &cluster.members[0].binary).unwrap();
        cluster.spawn(0);
        cluster.await_ready().await;
        let url = &cluster.members[0].client_url;
        store_secret(url).await;
        for origin in ["https://site.example", "http://localhost:1", "null"] {
            assert_refused(url, &[("origin", origin)], 403, "--cors").await;
        }
        let rebound_page = [REBOUND, ("origin", "http://site.example:2379")];
        assert_refused(url, &rebound_page, 421, "--host-whitelist").await;
        assert_eq!(websocket_status(url, &[("origin", url)]).await, 101);
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn unknown_host_serves_programs_but_no_anonymous_get_of_keys() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
    let url = &cluster.members[0].client_url;
    store_secret(url).await;
    let with_token = async |path: &str, token: &str| {
        ask(url, "GET", path, &[REBOUND, ("authorization", token)], b"").await
    };
    for path in [
        "/kv/db-password",
        "/kv/?prefix&keys",
        "/kv/db?watch",
        "/kv/db-password?history",
    ] {
        let anonymous = ask(url, "GET", path, &[REBOUND], b"").await;
        for response in [anonymous, with_token(path, "invented").await] {
            assert_eq!(response.status, 421, "{path}");
            assert!(response.text().contains("--host-whitelist"));
        }
    }

    // The state has the keys of the latest log entries.
    for path in ["/ui/state", "/ui/events"] {
        for (host, has_keys) in [(("host", "localhost"), true), (REBOUND, false)] {
            let mut http = Http::connect(url).await;
            http.ask("GET", path, &[host, ("connection", "close")], b"").await;
            let state = match http.head().await.unwrap().header("transfer-encoding") {
                Some(_) => http.chunk().await.unwrap(),
                None => http.rest().await,
            };
            let state = String::from_utf8(state).unwrap();
            assert!(state.contains(r#""what":"put""#), "{state}");
            assert_eq!(state.contains("db-password"), has_keys, "{path}: {state}");
        }
    }

    for (method, path) in [
        ("GET", "/health"),
        ("GET", "/readyz"),
        ("GET", "/metrics"),
        ("GET", "/version"),
        ("POST", "/v3/kv/range"),
        ("PUT", "/kv/other"),
    ] {
        let response = ask(url, method, path, &[REBOUND], br#"{"key":"YQ=="}"#).await;
        assert_eq!(response.status, 200, "{path}");
    }
    assert_eq!(websocket_status(url, &[REBOUND]).await, 101);

    enable_auth(url, "word").await;
    let login = post(
        url,
        "/v3/auth/authenticate",
        r#"{"name":"root","password":"word"}"#,
    )
    .await;
    let read = with_token("/kv/db-password", login.json()["token"].as_str().unwrap()).await;
    assert_eq!(read.text(), "hunter2");
    assert_eq!(with_token("/kv/db-password", "invented").await.status, 401);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn open_page_outlives_the_removal_of_its_member() {
    let mut cluster = Cluster::start(3).await;
    let url = cluster.members[0].client_url.clone();
    let page = cluster.members[2].client_url.clone();
    let is_allowed = async || {
        let response = ask(&url, "GET", "/version", &[("origin", &page)], b"").await;
        response.status == 200 && response.header("access-control-allow-origin") == Some(page.as_str())
    };
    wait_for(PATIENCE, "the member's URL to be published", || async {
        is_allowed().await.then_some(())
    })
    .await;
    let name = cluster.members[2].name.clone();
    cluster.terminate(2).await;
    wait_for(PATIENCE, "the removal", || async {
        let _ = cluster.try_pontoon(0, &["member", "remove", &name]).await;
        (cluster.member_list(0).await.ok()?.members.len() == 2).then_some(())
    })
    .await;
    assert!(is_allowed().await);
}

/// Serves an empty page without a Content Security Policy, and returns its port.
fn serve_site() -> u16 {
    let listener = free_listener();
    listener.set_nonblocking(true).unwrap();
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let _request_len = stream.read(&mut [0; 4096]).await?;
                let page = "HTTP/1.1 200 OK\r\ncontent-type: text/html\r\nconnection: close\r\n\r\n<p>site";
                stream.write_all(page.as_bytes()).await
            });
        }
    });
    port
}

/// Tries every way to read from the member at `base`, then to delete all keys. Returns what each read yielded.
async fn try_everything(browser: &Browser, base: &str) -> Value {
    let script = format!(
        "const base = {};
         const read = (path, options) => fetch(base + path, options).then((it) => it.text(), () => 'failed');
         const outcome = (target, event) => new Promise((resolve) => {{
           target.addEventListener(event, () => resolve('succeeded'));
           target.addEventListener('error', () => resolve('failed'));
         }});
         return (async () => ({{
           value: await read('/kv/db-password'),
           range: await read('/v3/kv/range', {{method: 'POST', body: '{DELETE_ALL}'}}),
           state: await read('/ui/state'),
           socket: await outcome(new WebSocket(base.replace('http', 'ws') + '/v3/watch'), 'open'),
           deleted: await read('/v3/kv/deleterange', {{method: 'POST', mode: 'no-cors', body: '{DELETE_ALL}'}}),
           embedded: await read('/kv/db-password', {{mode: 'no-cors'}}),
         }}))()",
        json!(base)
    );
    browser.run(&script).await
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn site_in_a_real_browser_neither_reads_nor_deletes() {
    let mut cluster = Cluster::start(1).await;
    let url = cluster.members[0].client_url.clone();
    store_secret(&url).await;
    let browser = Browser::open(1200, 600).await;
    let site = format!("http://site.example:{}", serve_site());
    let rebound = url.replace("127.0.0.1", "rebound.example");

    browser.go(&site).await;
    let seen = try_everything(&browser, &url).await;
    for way in ["value", "range", "state", "socket", "embedded"] {
        assert_eq!(seen[way], "failed", "{seen}");
    }
    browser.go(&format!("{rebound}/version")).await;
    let seen = try_everything(&browser, &rebound).await;
    for secret in ["hunter2", "aHVudGVyMg", "db-password", "succeeded"] {
        assert!(!seen.to_string().contains(secret), "{seen}");
    }
    assert_eq!(get(&url, "/kv/db-password").await.text(), "hunter2");

    // An operator who uses such a name is shown the fix.
    browser.go(&rebound).await;
    let banner = "const it = document.getElementById('banner'); return !it.hidden && it.textContent";
    let banner = browser.wait("the banner", banner).await;
    assert!(banner.as_str().unwrap().contains("--host-whitelist"), "{banner}");

    // The same script succeeds once the settings allow it.
    cluster.kill(0);
    cluster.set_flags(&[
        "--cors",
        &site,
        "--host-whitelist=localhost,127.0.0.1,rebound.example",
    ]);
    cluster.restart(0).await;
    for (page, base) in [(site, &url), (format!("{rebound}/version"), &rebound)] {
        store_secret(&url).await;
        browser.go(&page).await;
        let seen = try_everything(&browser, base).await;
        assert!(
            seen["value"] == "hunter2" && seen["socket"] == "succeeded",
            "{seen}"
        );
        assert_eq!(get(&url, "/kv/db-password").await.status, 404);
    }
}

/// Writes through the page's own client, once that is connected to `base`. The label needs a preflight.
async fn assert_page_writes_through(browser: &Browser, base: &str) {
    let script = format!(
        "return import('/ui/connection.js').then(({{feed, gateway}}) => {{
           feed.switchTo({base});
           if (!feed.isConnected || feed.base !== {base}) return false;
           return gateway.call('/v3/kv/put', {{key: 'YQ=='}}, undefined, undefined, 'test').then(() => true, String);
         }})",
        base = json!(base)
    );
    assert_eq!(browser.wait(&format!("a write to {base}"), &script).await, true);
}

/// Under Compose, the members advertise `localhost`, and a user may open `127.0.0.1`. Here it is the reverse.
#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn page_uses_other_members_under_any_name_of_loopback() {
    let playground = Playground::start();
    let browser = Browser::open(1200, 600).await;
    for host in ["127.0.0.1", "localhost"] {
        browser.go(&playground.page().replace("127.0.0.1", host)).await;
        for member in 1..=3 {
            assert_page_writes_through(&browser, &playground.url(member)).await;
        }
    }
}

/// This is what `kubectl port-forward` and `ssh -L` do.
#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn page_works_through_a_forwarded_port() {
    let cluster = Cluster::start(1).await;
    let (_, port) = cluster.members[0].client_url.rsplit_once(':').unwrap();
    let tunnel = Proxy::start(port.parse().unwrap()).await;
    let browser = Browser::open(1200, 600).await;
    for host in ["127.0.0.1", "localhost"] {
        let url = format!("http://{host}:{}", tunnel.port());
        browser.go(&url).await;
        assert_page_writes_through(&browser, &url).await;
    }
}
