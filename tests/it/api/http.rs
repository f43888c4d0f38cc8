//! Plain HTTP alongside gRPC on the client port: health, metrics, the `/kv/` API for curl, and invalid
//! requests.

use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http::{Answer, Http, ask, get, post};
use crate::support::process::{free_port, wait_for};
use crate::support::rpc::{channel, enable_auth, everything, put_request};

#[test(multi_thread)]
#[ignore = "timing"]
async fn health_endpoints_report_why_a_member_is_unhealthy() {
    let mut cluster = Cluster::start(3).await;
    let member = cluster.follower().await;
    let url = cluster.members[member].client_url.clone();
    let response = get(&url, "/health").await;
    assert_eq!(
        (response.status, response.text().as_str()),
        (200, r#"{"health":"true","reason":""}"#)
    );
    assert_eq!(get(&url, "/readyz").await.text(), "ok\n");
    assert_eq!(get(&url, "/livez").await.text(), "ok\n");
    let verbose = get(&url, "/readyz?verbose&exclude=non_learner").await.text();
    assert!(
        verbose.contains("[+]linearizable_read ok\n") && verbose.contains("[+]non_learner excluded: ok\n"),
        "{verbose}"
    );
    let version = get(&url, "/version").await.json();
    assert_eq!(version["etcdcluster"], "3.5.0");

    for other in (0..3).filter(|other| *other != member) {
        cluster.kill(other);
    }
    let response = wait_for(PATIENCE, "the member to report that it has no leader", || async {
        let response = get(&url, "/health").await;
        (response.status == 503 && response.text().contains("RAFT NO LEADER")).then_some(response)
    })
    .await;
    assert_eq!(response.json()["health"], "false");
    let status = cluster.status(member).await;
    assert_eq!(
        (status.leader, &status.errors[..]),
        (0, &["etcdserver: no leader".to_string()][..])
    );
    // A member without a quorum is still live: local reads work, and a restart would not help.
    assert_eq!(get(&url, "/health?serializable=true").await.status, 200);
    assert_eq!(get(&url, "/livez").await.status, 200);
    let ready = get(&url, "/readyz").await;
    assert_eq!(ready.status, 503);
    assert!(
        ready.text().contains("[-]linearizable_read failed: etcdserver: "),
        "{}",
        ready.text()
    );
    assert!(
        ready.text().contains("[+]serializable_read ok\n"),
        "{}",
        ready.text()
    );
    assert_eq!(get(&url, "/readyz/serializable_read").await.status, 200);
    assert_eq!(get(&url, "/readyz?exclude=linearizable_read").await.status, 200);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn health_endpoints_name_the_peers_missing_for_bootstrap() {
    let mut cluster = Cluster::prepare(2, &[]).await;
    let port = free_port();
    let url = format!("http://127.0.0.1:{port}");
    cluster.set_flags(&["--listen-metrics-urls", &url]);
    cluster.spawn(0);
    wait_for(PATIENCE, "the member to listen", || async {
        TcpStream::connect(("127.0.0.1", port)).await.ok()
    })
    .await;
    let response = wait_for(PATIENCE, "the member to report its missing peer", || async {
        let response = get(&url, "/livez").await;
        response.text().contains("waiting for n2").then_some(response)
    })
    .await;
    assert_eq!(response.status, 503);
    assert!(
        response.text().starts_with("[-]in_a_cluster failed: not yet: "),
        "{}",
        response.text()
    );
    assert_eq!(get(&url, "/readyz/serializable_read").await.status, 503);
    assert_eq!(get(&url, "/metrics").await.status, 503);
    let health = get(&url, "/health").await;
    assert_eq!((health.status, &health.json()["health"]), (503, &"false".into()));
    assert_eq!(get(&url, "/version").await.status, 200);

    cluster.set_flags(&[]);
    cluster.spawn(1);
    cluster.await_ready().await;
    assert_eq!(get(&url, "/livez").await.text(), "ok\n");
    assert_eq!(get(&url, "/metrics").await.status, 200);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn double_slash_is_redirected_except_in_keys() {
    let mut cluster = Cluster::prepare(2, &[]).await;
    let metrics = format!("http://127.0.0.1:{}", free_port());
    let client = cluster.members[0].client_url.clone();
    let assert_redirects = async || {
        for (path, target) in [
            ("//health?serializable=true", "/health?serializable=true"),
            ("//version", "/version"),
            ("//metrics", "/metrics"),
            ("/a/.././livez", "/livez"),
        ] {
            for url in [&client, &metrics] {
                let response = get(url, path).await;
                assert_eq!(
                    (response.status, response.header("location")),
                    (301, Some(target))
                );
            }
        }
    };
    cluster.set_flags(&["--listen-metrics-urls", &metrics]);
    cluster.spawn(0);
    for url in [&metrics, &client] {
        wait_for(PATIENCE, "the member to listen", || async {
            TcpStream::connect(url.trim_start_matches("http://")).await.ok()
        })
        .await;
    }
    // The member is starting until its peer runs.
    assert_redirects().await;
    cluster.set_flags(&[]);
    cluster.spawn(1);
    cluster.await_ready().await;
    assert_redirects().await;

    let response = post(&client, "//v3/kv/range", "{}").await;
    assert_eq!(response.header("location"), Some("/v3/kv/range"));
    for path in ["//kv//a", "//localhost/", "//health/"] {
        assert_eq!(get(&client, path).await.status, 404, "{path}");
    }
    cluster.client(0).put("/../../health", "value").await.unwrap();
    assert_eq!(get(&client, "/kv//../../health").await.text(), "value");
}

/// The kubelet and Prometheus use a pod's IP address, which is not known in advance.
#[test(multi_thread)]
#[ignore = "gate"]
async fn host_whitelist_exempts_the_metrics_port() {
    let mut cluster = Cluster::prepare(2, &[]).await;
    let metrics = format!("http://127.0.0.1:{}", free_port());
    let client = cluster.members[0].client_url.clone();
    cluster.set_flags(&["--listen-metrics-urls", &metrics, "--host-whitelist=good.example"]);
    cluster.spawn(0);
    for url in [&metrics, &client] {
        wait_for(PATIENCE, "the member to listen", || async {
            TcpStream::connect(url.trim_start_matches("http://")).await.ok()
        })
        .await;
    }
    // The member is starting until its peer runs.
    assert_eq!(get(&metrics, "/version").await.status, 200);
    assert_eq!(get(&metrics, "/readyz").await.status, 503);
    assert_eq!(get(&client, "/version").await.status, 421);

    cluster.set_flags(&[]);
    cluster.spawn(1);
    cluster.await_ready().await;
    for path in ["/livez", "/readyz", "/health", "/metrics"] {
        assert_eq!(get(&metrics, path).await.status, 200, "{path}");
        assert_eq!(get(&client, path).await.status, 421, "{path}");
    }
}

#[test(multi_thread)]
async fn kv_endpoint_reads_and_writes_without_json() {
    let cluster = Cluster::start(3).await;
    let follower = cluster.follower().await;
    let url = &cluster.members[follower].client_url;
    let put = |path: &'static str, headers: &'static [(&str, &str)], value: &'static [u8]| {
        ask(url, "PUT", path, headers, value)
    };
    let summary = |response: &Answer| (response.status, response.text());
    let ok = (200, "OK\n".to_string());
    assert_eq!(summary(&put("/kv/colour", &[], b"blue").await), ok);
    assert_eq!(summary(&put("/kv//a%20b%00", &[], b"\xff\x00").await), ok);
    assert_eq!(summary(&put("/kv/colours", &[], b"red\tand\nwhite").await), ok);

    let colour = get(url, "/kv/colour").await;
    assert_eq!(summary(&colour), (200, "blue".to_string()));
    assert_eq!(colour.header("etag"), Some("\"2\""));
    assert_eq!(colour.header("pontoon-revision"), Some("4"));
    assert_eq!(colour.header("x-content-type-options"), Some("nosniff"));
    assert_eq!(get(url, "/kv//a%20b%00").await.body, b"\xff\x00");
    assert_eq!(
        summary(&get(url, "/kv/none").await),
        (404, "key not found\n".to_string())
    );
    assert_eq!(get(url, "/kv/").await.status, 400);
    let head = {
        let mut http = Http::connect(url).await;
        http.ask("HEAD", "/kv/colour", &[], b"").await;
        http.head().await.unwrap()
    };
    assert_eq!((head.status, head.header("content-length")), (200, Some("4")));

    let lines = "colour\tblue\ncolours\tred\\tand\\nwhite\n".to_string();
    assert_eq!(summary(&get(url, "/kv/col?prefix").await), (200, lines));
    assert_eq!(
        summary(&get(url, "/kv/?prefix&keys").await).1,
        "/a b\\x00\ncolour\ncolours\n"
    );
    let cut = get(url, "/kv/?prefix&keys&limit=1").await;
    assert_eq!(
        (cut.text().as_str(), cut.header("pontoon-more")),
        ("/a b\\x00\n", Some("true"))
    );

    assert_eq!(
        summary(&put("/kv/colour", &[("If-Match", "\"2\"")], b"green").await),
        ok
    );
    assert_eq!(
        put("/kv/colour", &[("If-Match", "\"2\"")], b"black").await.status,
        412
    );
    assert_eq!(
        put("/kv/colour", &[("If-None-Match", "*")], b"black")
            .await
            .status,
        412
    );
    assert_eq!(
        summary(&put("/kv/new", &[("If-None-Match", "*")], b"1").await),
        ok
    );
    assert_eq!(get(url, "/kv/colour").await.text(), "green");
    assert_eq!(get(url, "/kv/colour?rev=4").await.text(), "blue");
    assert_eq!(get(url, "/kv/colour?rev=99").await.status, 400);
    assert_eq!(
        get(url, "/kv/colour?rev=x").await.text(),
        "rev= must be a number\n"
    );
    assert_eq!(
        ask(url, "GET", "/kv/colour", &[("If-None-Match", "\"5\"")], b"")
            .await
            .status,
        304
    );

    assert_eq!(
        ask(url, "DELETE", "/kv/new", &[("If-Match", "\"2\"")], b"")
            .await
            .status,
        412
    );
    assert_eq!(
        summary(&ask(url, "DELETE", "/kv/new", &[], b"").await),
        (200, "1\n".to_string())
    );
    assert_eq!(ask(url, "DELETE", "/kv/new", &[], b"").await.status, 404);
    assert_eq!(
        summary(&ask(url, "DELETE", "/kv/col?prefix", &[], b"").await),
        (200, "2\n".to_string())
    );
    assert_eq!(get(url, "/kv/colour").await.status, 404);
}

/// The time of each line of a history response, and the lines without their times.
fn split_times(response: &Answer) -> (Vec<String>, Vec<String>) {
    assert_eq!(response.status, 200, "{}", response.text());
    let split = |line: &str| {
        let mut fields: Vec<&str> = line.split('\t').collect();
        (fields.remove(1).to_string(), fields.join("|"))
    };
    response.text().lines().map(split).unzip()
}

#[test(multi_thread)]
async fn kv_history_lists_changes_in_pages() {
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    ask(url, "PUT", "/kv/app/a", &[], b"one\ttwo\xff").await;
    ask(url, "PUT", "/kv/app/b%0a", &[], b"").await;
    ask(url, "DELETE", "/kv/app/?prefix", &[], b"").await;
    post(url, "/v3/lease/grant", r#"{"ID":"10","TTL":"1000"}"#).await;
    ask(url, "PUT", "/kv/app/lock?lease=a", &[], b"held").await;
    post(url, "/v3/lease/revoke", r#"{"ID":"10"}"#).await;
    ask(url, "PUT", "/kv/other", &[], b"x").await;
    let all = [
        "6|-|127.0.0.1|LEASE_REVOKED|app/lock",
        "5|-|127.0.0.1|PUT|app/lock|held",
        "4|-|127.0.0.1|DELETE|app/b\\n",
        "4|-|127.0.0.1|DELETE|app/a",
        "3|-|127.0.0.1|PUT|app/b\\n|",
        "2|-|127.0.0.1|PUT|app/a|one\\ttwo\\xff",
    ];
    let lines = async |path: &str| split_times(&get(url, path).await).1;
    assert_eq!(lines("/kv/app/?history&prefix").await, all);
    assert_eq!(lines("/kv/app/a?history").await, [all[3], all[5]]);
    assert_eq!(lines("/kv/app/?history&prefix&rev=5").await, all[..2]);
    assert_eq!(lines("/kv/app/?history&prefix&before=4").await, all[4..]);
    assert_eq!(
        lines("/kv/?history&prefix&keys&limit=1").await,
        ["7|-|127.0.0.1|PUT|other"]
    );
    assert!(lines("/kv/none?history").await.is_empty());

    // The first page ends in the middle of revision 4.
    let first = get(url, "/kv/app/?history&prefix&limit=3").await;
    assert_eq!(split_times(&first).1, all[..3]);
    assert_eq!(first.header("pontoon-more"), Some("true"));
    let next = first.header("pontoon-next").unwrap();
    let second = get(url, &format!("/kv/app/?history&prefix&limit=3&before={next}")).await;
    assert_eq!(split_times(&second).1, all[3..]);
    assert_eq!(second.header("pontoon-next"), None);

    for (query, error) in [
        ("history&before=x", "before= must be a revision"),
        ("history&watch", "cannot be combined"),
        ("before=4", "requires the parameter history"),
    ] {
        let response = get(url, &format!("/kv/app/a?{query}")).await;
        assert_eq!(response.status, 400, "{query}");
        assert!(response.text().contains(error), "{}", response.text());
    }

    post(url, "/v3/kv/compaction", r#"{"revision":"7"}"#).await;
    let compacted = get(url, "/kv/app/?history&prefix").await;
    assert_eq!(compacted.text(), "");
    assert_eq!(compacted.header("pontoon-compact-revision"), Some("7"));
    enable_auth(url, "secret").await;
    assert_ne!(get(url, "/kv/other?history").await.status, 200);
    let login = post(
        url,
        "/v3/auth/authenticate",
        r#"{"name":"root","password":"secret"}"#,
    )
    .await
    .json();
    let token = [("authorization", login["token"].as_str().unwrap())];
    ask(url, "DELETE", "/kv/other", &token, b"").await;
    let as_root = ask(url, "GET", "/kv/other?history&limit=1", &token, b"").await;
    assert_eq!(split_times(&as_root).1, ["8|root|127.0.0.1|DELETE|other"]);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn kv_read_at_a_time_names_its_revision() {
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    let mut times = Vec::new();
    for value in ["one", "two", "three"] {
        ask(url, "PUT", "/kv/a", &[], value.as_bytes()).await;
        let time = split_times(&get(url, "/kv/a?history").await).0.remove(0);
        let written = time.parse::<Timestamp>().unwrap().as_millisecond();
        wait_for(PATIENCE, "the next millisecond", || async {
            (Timestamp::now().as_millisecond() > written).then_some(())
        })
        .await;
        times.push(time);
    }
    let first = get(url, &format!("/kv/a?at={}", times[0])).await;
    assert_eq!(first.text(), "one");
    assert_eq!(first.header("pontoon-at-revision"), Some("2"));
    assert_eq!(first.header("pontoon-at-time"), Some(times[0].as_str()));
    let with_offset = times[1].replace('Z', "+00:00");
    let second = get(url, &format!("/kv/?prefix&at={with_offset}")).await;
    assert_eq!(second.text(), "a\ttwo\n");
    assert_eq!(second.header("pontoon-at-revision"), Some("3"));
    let empty = get(url, "/kv/a?at=2001-01-01T00:00:00Z").await;
    assert_eq!(
        (empty.status, empty.header("pontoon-at-revision")),
        (404, Some("1"))
    );

    post(url, "/v3/kv/compaction", r#"{"revision":"3"}"#).await;
    let compacted = format!("history before revision 3, written at {}, is compacted", times[1]);
    for (time, error) in [
        (times[0].as_str(), compacted.as_str()),
        ("yesterday", "at= must be an RFC 3339 time"),
        ("2001-01-01T00:00:00Z&rev=3", "cannot be combined"),
    ] {
        let response = get(url, &format!("/kv/a?at={time}")).await;
        assert_eq!(response.status, 400, "{time}");
        assert!(response.text().contains(error), "{}", response.text());
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn unlisted_origins_cannot_write() {
    let cluster = Cluster::start_with(1, &["--cors", "https://listed.example"]).await;
    let url = &cluster.members[0].client_url;
    let put = async |value: &str, origin: &str| {
        let headers = [("origin", origin)];
        ask(url, "PUT", "/kv/a", &headers, value.as_bytes()).await.status
    };
    assert_eq!(ask(url, "PUT", "/kv/a", &[], b"1").await.status, 200);
    assert_eq!(put("2", "https://listed.example").await, 200);
    assert_eq!(put("3", url).await, 200, "the member's own origin");
    assert_eq!(put("4", "https://other.example").await, 403);
    let delete = br#"{"key":"AA==","range_end":"AA=="}"#;
    let foreign = [("origin", "null"), ("content-type", "text/plain")];
    let response = ask(url, "POST", "/v3/kv/deleterange", &foreign, delete).await;
    assert_eq!(response.status, 403);
    assert_eq!(get(url, "/kv/a").await.text(), "3");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn malformed_http_requests_are_harmless() {
    let cluster = Cluster::start_with(1, &["--max-request-bytes", "10000"]).await;
    let url = &cluster.members[0].client_url;
    let mut held = Vec::new();
    for junk in [
        &b"\0\0\0\0"[..],
        b"PRI * HTTP/2.0\r\n",
        b"PRI * HTTP/2.0\r\n\r\nXX\r\n\r\n",
        b"GET",
        b"GET / HTTP/1.1\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\n{",
        b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nfffffffffffffffff\r\n",
        b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n{\r\n",
        &[b'A'; 100_000],
    ] {
        let mut http = Http::connect(url).await;
        http.send(junk).await;
        held.push(http);
    }
    // Valid requests, immediately followed by garbage.
    let mut http = Http::connect(url).await;
    let valid = "GET /version HTTP/1.1\r\nHost: x\r\n\r\n";
    http.send(format!("{valid}{valid}\x01\x02 garbage\r\n\r\n")).await;
    for _ in 0..2 {
        assert_eq!(http.answer().await.unwrap().status, 200);
    }
    assert!(http.is_closed().await);

    let long = "h".repeat(200_000);
    let mut http = Http::connect(url).await;
    http.ask("GET", "/version", &[("x-long", &long)], b"").await;
    assert!(http.head().await.is_none_or(|response| response.status == 431));
    let many: Vec<(String, String)> = (0..5000).map(|n| (format!("x-{n}"), "v".to_string())).collect();
    let many: Vec<(&str, &str)> = many
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();
    let mut http = Http::connect(url).await;
    http.ask("GET", "/version", &many, b"").await;
    assert!(http.head().await.is_none_or(|response| response.status == 431));

    // Bodies have the gRPC message limit: the flag plus 512 KiB, and a third more for JSON.
    let large = vec![b'v'; (10_000 + 512 * 1024) * 4 / 3 + 64 * 1024 + 1];
    for (method, path) in [("PUT", "/kv/a"), ("POST", "/v3/kv/put"), ("POST", "/v3/watch")] {
        let response = ask(url, method, path, &[], &large).await;
        assert!(
            [413, 429, 501].contains(&response.status),
            "{method} {path}: {} {}",
            response.status,
            response.text()
        );
    }
    let too_large = ask(url, "PUT", "/kv/a", &[], &large[..20_000]).await;
    assert_eq!(
        (too_large.status, too_large.text().as_str()),
        (413, "etcdserver: request is too large\n")
    );
    cluster.client(0).put("still", "here").await.unwrap();
    assert_eq!(get(url, "/kv/still").await.text(), "here");
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn member_shuts_down_with_open_connections() {
    let mut cluster = Cluster::start(1).await;
    let url = cluster.members[0].client_url.clone();
    let silent = Http::connect(&url).await;
    let mut idle = Http::connect(&url).await;
    idle.ask("GET", "/version", &[], b"").await;
    idle.answer().await.unwrap();
    let mut half = Http::connect(&url).await;
    half.send("GET /version HT").await;
    let began = std::time::Instant::now();
    let status = cluster.terminate(0).await;
    assert!(status.success(), "{status}");
    assert!(idle.is_closed().await && half.is_closed().await);
    drop(silent);
    assert!(began.elapsed() < Duration::from_secs(30));
}

#[test(multi_thread)]
async fn kv_endpoint_supports_watches_and_ttls() {
    let cluster = Cluster::start(3).await;
    let url = &cluster.members[cluster.follower().await].client_url;
    for value in ["one", "two"] {
        assert_eq!(
            ask(url, "PUT", "/kv/w%0a", &[], value.as_bytes()).await.status,
            200
        );
    }
    let mut http = Http::connect(url).await;
    http.ask("GET", "/kv/w?watch&prefix&rev=2", &[], b"").await;
    assert_eq!(http.head().await.unwrap().status, 200);
    let mut events = String::new();
    while events.lines().count() < 2 {
        events += &String::from_utf8(http.chunk().await.unwrap()).unwrap();
    }
    assert_eq!(events, "2\tPUT\tw\\n\tone\n3\tPUT\tw\\n\ttwo\n");
    assert_eq!(ask(url, "DELETE", "/kv/w%0a", &[], b"").await.status, 200);
    assert_eq!(http.chunk().await.unwrap(), b"4\tDELETE\tw\\n\n");

    assert_eq!(
        ask(url, "PUT", "/kv/short?ttl=1000", &[], b"lived").await.status,
        200
    );
    let lease = get(url, "/kv/short")
        .await
        .header("pontoon-lease")
        .unwrap()
        .to_string();
    let other = ask(url, "PUT", &format!("/kv/other?lease={lease}"), &[], b"").await;
    assert_eq!(other.status, 200, "{}", other.text());
    assert_eq!(
        get(url, "/kv/other").await.header("pontoon-lease"),
        Some(lease.as_str())
    );
    assert_eq!(ask(url, "PUT", "/kv/none?lease=123", &[], b"").await.status, 404);
    // A failed put leaves no lease behind, and a mistyped lease parameter is rejected rather than ignored.
    let leases = || async { post(url, "/v3/lease/leases", "{}").await.text() };
    let before = leases().await;
    let only_if_new = [("If-None-Match", "*")];
    assert_eq!(
        ask(url, "PUT", "/kv/short?ttl=1000", &only_if_new, b"")
            .await
            .status,
        412
    );
    assert_eq!(ask(url, "PUT", "/kv/?ttl=1000", &[], b"").await.status, 400);
    assert_eq!(leases().await, before);
    assert_eq!(ask(url, "PUT", "/kv/session?tll=60", &[], b"").await.status, 400);
    assert_eq!(ask(url, "PUT", "/kv/none?lease=xyz", &[], b"").await.status, 400);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn max_concurrent_streams_is_advertised_only_if_set() {
    // An empty HTTP/2 SETTINGS frame, and the identifier of SETTINGS_MAX_CONCURRENT_STREAMS.
    const EMPTY_SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];
    const MAX_CONCURRENT_STREAMS: u16 = 3;
    for (flags, expected) in [
        (&[][..], None),
        (&["--max-concurrent-streams", "7"], Some(7)),
        (&["--max-concurrent-streams", "0"], None),
    ] {
        let cluster = Cluster::start_with(1, flags).await;
        let address = cluster.members[0]
            .client_url
            .trim_start_matches("http://")
            .to_string();
        let mut stream = TcpStream::connect(address).await.unwrap();
        let preface = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", EMPTY_SETTINGS].concat();
        stream.write_all(&preface).await.unwrap();
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.unwrap();
        assert_eq!(head[3], 4, "the first frame has the settings");
        let mut settings = vec![0; usize::from(head[1]) << 8 | usize::from(head[2])];
        stream.read_exact(&mut settings).await.unwrap();
        let streams = settings.chunks(6).find_map(|setting| {
            let number = u16::from_be_bytes(setting[..2].try_into().unwrap());
            let value = u32::from_be_bytes(setting[2..].try_into().unwrap());
            (number == MAX_CONCURRENT_STREAMS).then_some(value)
        });
        assert_eq!(streams, expected, "{flags:?}");
    }
}

/// gRPC has no use for the `date` and `content-length` headers, so only plain HTTP responses have them.
#[test(multi_thread)]
#[ignore = "gate"]
async fn grpc_responses_omit_date_and_content_length() {
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    let mut client = KvClient::new(channel(url));
    let header = |response: &tonic::metadata::MetadataMap| {
        ["date", "content-length"].map(|name| response.get(name).is_some())
    };
    let put = client.put(put_request(b"key", b"value")).await.unwrap();
    assert_eq!(header(put.metadata()), [false, false]);
    let range = client.range(everything()).await.unwrap();
    assert_eq!(header(range.metadata()), [false, false]);
    let plain = get(url, "/kv/key").await;
    assert!(plain.header("date").is_some() && plain.header("content-length") == Some("5"));
}

/// After a failover, many clients reconnect at once. The kernel drops connections that exceed the listen
/// backlog, and their clients retry only a second later.
#[test(multi_thread)]
#[ignore = "timing"]
async fn burst_of_connections_fits_the_listen_backlog() {
    let kernel_limit = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
    let burst = kernel_limit.trim().parse::<usize>().unwrap().min(1000);
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    // A paused member accepts nothing, so even closed connections stay in the backlog.
    cluster.pause(0);
    for number in 0..burst {
        let connect = TcpStream::connect(url.trim_start_matches("http://"));
        let connected = tokio::time::timeout(PATIENCE, connect).await;
        connected
            .unwrap_or_else(|_| panic!("connection {number} was dropped"))
            .unwrap();
    }
    cluster.resume(0);
    assert_eq!(get(url, "/livez").await.status, 200);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn kv_watch_ends_after_its_error() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    client.put("w", "1").await.unwrap();
    let revision = client.put("w", "2").await.unwrap();
    client.compact(revision).await.unwrap();
    let mut http = Http::connect(&cluster.members[0].client_url).await;
    http.ask("GET", "/kv/w?watch&rev=2", &[], b"").await;
    let lines = http.answer().await.unwrap().text();
    assert_eq!(lines, "3\tERROR\thistory before revision 3 is compacted\n");
}

/// Starts a request with an open body.
async fn start_http2(
    client: &h2::client::SendRequest<Bytes>,
    request: http::request::Builder,
) -> (h2::client::ResponseFuture, h2::SendStream<Bytes>) {
    let mut client = client.clone().ready().await.unwrap();
    client.send_request(request.body(()).unwrap(), false).unwrap()
}

/// Puts a value on the same connection, and ends its body with trailers. Once it has been acknowledged, the
/// member has also read the small frames that were sent earlier.
async fn put_with_trailers(client: &h2::client::SendRequest<Bytes>, url: &str, value: &'static str) {
    let (response, mut body) = start_http2(client, http::Request::put(url)).await;
    body.send_data(value.into(), false).unwrap();
    body.send_trailers(http::HeaderMap::new()).unwrap();
    assert!(response.await.unwrap().status().is_success());
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn aborted_http2_upload_stores_nothing() {
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    let socket = TcpStream::connect(url.trim_start_matches("http://")).await;
    let (client, connection) = h2::client::handshake(socket.unwrap()).await.unwrap();
    tokio::spawn(connection);
    let other = format!("{url}/kv/other");
    put_with_trailers(&client, &format!("{url}/kv/k"), "old").await;

    let uploads = [
        ("PUT", "/kv/k", ""),
        ("PUT", "/kv/k", "partial"),
        ("POST", "/v3/kv/put", r#"{"key":"aw==","value":"bmV3"}"#),
    ];
    for (method, path, sent) in uploads {
        for reason in [h2::Reason::NO_ERROR, h2::Reason::CANCEL] {
            for length in [None, Some(100)] {
                let mut request = http::Request::builder()
                    .method(method)
                    .uri(format!("{url}{path}"));
                if let Some(length) = length {
                    request = request.header("content-length", length);
                }
                let (_response, mut body) = start_http2(&client, request).await;
                body.send_data(sent.into(), false).unwrap();
                put_with_trailers(&client, &other, "before the reset").await;
                body.send_reset(reason);
                put_with_trailers(&client, &other, "after the reset").await;
                let value = get(url, "/kv/k").await.text();
                assert_eq!(value, "old", "{path} {sent:?} {reason:?} {length:?}");
            }
        }
    }
}

#[test]
#[ignore = "gate"]
async fn half_closed_list_is_complete_or_has_no_response() {
    let cluster = Cluster::start(1).await;
    let list = async || {
        let mut http = Http::connect(&cluster.members[0].client_url).await;
        // The member must find the end of the input together with the request.
        cluster.pause(0);
        http.send("GET /kv/k?prefix HTTP/1.0\r\n\r\n").await;
        http.shut_down_writes().await;
        cluster.resume(0);
        http.answer().await.map(|answer| answer.text().lines().count())
    };
    for number in 1..=20 {
        let key = format!("k{number}");
        cluster
            .client(0)
            .put(&key, &"v".repeat(number * 20_000))
            .await
            .unwrap();
        let lines = list().await;
        assert!(
            lines == Some(number) || (number > 1 && lines.is_none()),
            "{lines:?} of {number}"
        );
    }
}

#[test]
async fn unusable_precondition_or_parameter_is_rejected() {
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    cluster.client(0).put("k", "old").await.unwrap();
    let current = ("If-Match", "\"2\"");
    let writes: [&[(&str, &str)]; 6] = [
        &[("If-Match", "\u{201c}2\u{201d}")],
        &[("If-None-Match", "\u{2217}")],
        &[current, ("If-Match", "\"1\"")],
        &[("If-Match", "*"), ("If-None-Match", "*")],
        &[("If-Unmodified-Since", "Sat, 01 Jan 2000 00:00:00 GMT")],
        &[("Content-Range", "bytes 0-0/3")],
    ];
    for headers in writes {
        for method in ["PUT", "DELETE"] {
            let status = ask(url, method, "/kv/k", headers, b"").await.status;
            assert_eq!(status, 400, "{method} {headers:?}");
        }
    }
    for (method, query) in [
        ("PUT", "ttl=0"),
        ("PUT", "ttl=-5"),
        ("PUT", "ttl=5&ttl=500"),
        ("PUT", "ttl=5&lease=0"),
        ("DELETE", "prefix&prefix=false"),
        ("GET", "rev=-1"),
        ("GET", "keys"),
        ("GET", "watch&prefix&limit=x"),
    ] {
        let status = ask(url, method, &format!("/kv/k?{query}"), &[], b"").await.status;
        assert_eq!(status, 400, "{method} {query}");
    }
    for (path, header, expected) in [
        ("/kv/k", current, 200),
        ("/kv/k", ("If-Match", "\"1\""), 412),
        ("/kv/k", ("If-None-Match", "\"1\", W/\"2\""), 304),
        ("/kv/k?prefix", current, 400),
        ("/kv/k?history", current, 400),
    ] {
        let status = ask(url, "GET", path, &[header], b"").await.status;
        assert_eq!(status, expected, "{path} {header:?}");
    }
    assert_eq!(get(url, "/kv/k").await.text(), "old");
}
