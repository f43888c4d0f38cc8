//! An operator can find the clients that load the store, and the keys that fill it.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use super::page_driver::{ENTER, Page};
use crate::faults::failover::move_leader;
use crate::support::cluster::{Cluster, PATIENCE, machine};
use crate::support::http::{self, Http};
use crate::support::process::wait_for;
use crate::support::rpc::enable_auth;
use crate::support::watcher::{WatchStream, watch};

const FAST_LOGINS: &str = "--bcrypt-cost=4";

async fn run(cluster: &Cluster, command: &str) -> Result<String, String> {
    cluster.try_pontoon(0, &Vec::from_iter(command.split(' '))).await
}

async fn run_json(cluster: &Cluster, command: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("{command} -w json")).await.unwrap()).unwrap()
}

/// Adds some keys, and the user `ann`, who may read `app/a/` and `name`.
async fn add_limited_user(cluster: &Cluster) {
    for command in [
        "put app/a/1 one",
        "put app/a/1 three",
        "put app/a/2 x",
        "del app/a/2",
        "put app/secret hidden",
        "put name v",
        "user add ann:word",
        "role add reader",
        "role grant-permission reader read app/a/ --prefix",
        "role grant-permission reader read name",
        "role grant-permission reader write app/ --prefix",
        "user grant-role ann reader",
    ] {
        run(cluster, command).await.unwrap();
    }
}

/// Rewrites `app/jobs/status` until the quota is full.
async fn fill_quota(cluster: &Cluster) {
    let mut client = cluster.client(0);
    for key in ["app/jobs/queue", "app/name", "other"] {
        client.put(key, &"v".repeat(200_000)).await.unwrap();
    }
    while client.put("app/jobs/status", &"v".repeat(100_000)).await.is_ok() {}
}

#[test]
async fn du_counts_only_readable_keys_and_only_root_sees_clients() {
    let cluster = Cluster::start_with(1, &[FAST_LOGINS]).await;
    add_limited_user(&cluster).await;
    enable_auth(&cluster.members[0].client_url, "word").await;
    let du = async |arguments: &str| -> Vec<String> {
        let output = run(&cluster, &format!("du {arguments}")).await.unwrap();
        output
            .lines()
            .skip(1)
            .map(|line| Vec::from_iter(line.split_whitespace()).join(" "))
            .collect()
    };
    assert_eq!(
        du("app/ --user=root:word").await,
        [
            "37 B 4 12 B 1 app/a/",
            "16 B 1 16 B 1 app/secret",
            "53 B 5 28 B 2 (total)"
        ]
    );
    assert_eq!(
        du("--user=ann:word").await,
        ["37 B 4 12 B 1 app/", "5 B 1 5 B 1 name", "42 B 5 17 B 2 (total)"]
    );
    assert_eq!(
        du("name --hex --user=ann:word").await[0],
        r"5 B 1 5 B 1 \x6e\x61\x6d\x65"
    );
    for (command, error) in [
        ("du app/s --user=ann:word", "permission denied"),
        ("top -w json --user=ann:word", "permission denied"),
        ("du", "user name is empty"),
        ("top -w json", "user name is empty"),
    ] {
        let refused = run(&cluster, command).await.unwrap_err();
        assert!(refused.contains(error), "{command}: {refused}");
    }
}

/// The lines of `doctor`'s findings, without their advice.
async fn doctor(cluster: &Cluster) -> Vec<String> {
    let mut command = tokio::process::Command::new(crate::support::cluster::BINARY);
    command.args(["doctor", "--endpoints", &cluster.members[0].client_url]);
    let output = String::from_utf8(command.output().await.unwrap().stdout).unwrap();
    output
        .lines()
        .filter(|line| !line.starts_with(' '))
        .map(String::from)
        .collect()
}

#[test]
#[ignore = "slow"]
async fn full_store_is_one_finding_that_names_the_key_and_its_advice_works() {
    let cluster = Cluster::start_with(3, &["--quota-backend-bytes=8MiB"]).await;
    fill_quota(&cluster).await;
    let mut problems = doctor(&cluster).await;
    // The test's disk may be slow.
    problems.retain(|line| !line.starts_with("ok") && !line.starts_with("warn  syncs"));
    let [problem] = &problems[..] else {
        panic!("{problems:#?}")
    };
    for part in [
        "NOSPACE",
        "of the quota is used",
        "compaction is off",
        "app/jobs/status retains",
    ] {
        assert!(problem.contains(part), "{problem}");
    }

    let compacted = run(&cluster, "compaction --keep 1h").await.unwrap();
    assert!(compacted.starts_with("nothing to compact"), "{compacted}");
    run(&cluster, "compaction --keep 0s").await.unwrap();
    wait_for(2 * PATIENCE, "writes to resume", || async {
        cluster.client(0).put("k", "v").await.ok()
    })
    .await;
}

#[test]
#[ignore = "slow"]
async fn doctor_forecasts_the_full_quota_and_names_the_growing_prefix_instead_of_the_largest() {
    let cluster = Cluster::start_with(1, &["--quota-backend-bytes=128MiB"]).await;
    let mut client = cluster.client(0);
    for number in 0..40 {
        client
            .put(&format!("static/{number}"), &"v".repeat(1 << 20))
            .await
            .unwrap();
    }
    let write = async {
        for number in 0..u64::MAX {
            client
                .put(&format!("logs/web/{number:x}"), &"v".repeat(20_000))
                .await
                .unwrap();
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    let forecast = wait_for(3 * PATIENCE, "the forecast", || async {
        let is_forecast = |line: &String| line.contains("will be full in") && line.contains("logs/web/");
        doctor(&cluster).await.into_iter().find(is_forecast)
    });
    tokio::select! {
        () = write => {}
        line = forecast => assert!(line.starts_with("warn  space") && line.contains("has grown by"), "{line}"),
    }
}

#[test]
#[ignore = "gate"]
async fn top_names_a_hot_key_a_repeated_list_and_a_wrong_password_with_their_clients() {
    let cluster = Cluster::start_with(1, &[FAST_LOGINS]).await;
    let url = &cluster.members[0].client_url;
    for number in 0..20 {
        cluster
            .client(0)
            .put(&format!("jobs/{number}"), &"v".repeat(20_000))
            .await
            .unwrap();
    }
    for user in ["web", "batch", "stale"] {
        run(&cluster, &format!("user add {user}:word")).await.unwrap();
        run(&cluster, &format!("user grant-role {user} root"))
            .await
            .unwrap();
    }
    enable_auth(url, "word").await;
    for (credentials, path, status, times) in [
        ("web:word", "/kv/app/flags/checkout", 404, 60),
        ("batch:word", "/kv/jobs/?prefix", 200, 10),
        ("stale:old", "/kv/x", 401, 5),
        ("my-password:x", "/kv/x", 401, 1),
    ] {
        let basic = format!("Basic {}", BASE64_STANDARD.encode(credentials));
        for _ in 0..times {
            assert_eq!(
                http::ask(url, "GET", path, &[("authorization", &basic)], b"")
                    .await
                    .status,
                status
            );
        }
    }
    run(&cluster, "get x --user=stale:old").await.unwrap_err();

    let failed = "errors: Auth.Authenticate as stale: authentication failed, invalid user ID or password (6)";
    let report = wait_for(PATIENCE, "the last failure to be counted", || async {
        run(&cluster, "top --user=root:word")
            .await
            .ok()
            .filter(|report| report.contains(failed))
    })
    .await;
    let after = |start: &str| {
        report
            .lines()
            .skip_while(|line| !line.starts_with(start))
            .nth(1)
            .expect(&report)
    };
    assert!(
        after("web 127.0.0.1").starts_with("  keys: app/flags/checkout (60); methods: Range (60)"),
        "{report}"
    );
    assert!(
        after("batch 127.0.0.1").starts_with("  keys: jobs/* (10);"),
        "{report}"
    );
    assert!(after("hottest keys").starts_with("jobs/* "), "{report}");
    assert!(!report.contains("my-password"), "{report}");
    let public = http::get(url, "/ui/state").await.text() + &http::get(url, "/ui/charts").await.text();
    assert!(
        !public.contains("checkout") && !public.contains("jobs/"),
        "{public}"
    );
}

#[test]
#[ignore = "slow"]
async fn clients_and_charts_cover_all_members_and_closed_connections() {
    let mut cluster = Cluster::start(3).await;
    cluster.client(0).put("key", &"v".repeat(100_000)).await.unwrap();
    let _watch = WatchStream::open_and_create(&cluster.members[2].client_url, watch("key", "", 0))
        .await
        .unwrap();
    for member in (0..60).map(|number| 1 + number % 2) {
        http::get(&cluster.members[member].client_url, "/kv/key").await;
    }
    let heaviest = wait_for(PATIENCE, "all reads to be counted", || async {
        let heaviest = run_json(&cluster, "top").await["clients"][0].clone();
        (heaviest["sent_bytes"].as_u64()? > 6_000_000).then_some(heaviest)
    })
    .await;
    assert_eq!(heaviest["address"], "127.0.0.1");
    assert_eq!(heaviest["watches"], 1);
    assert!(
        heaviest["requests"].as_u64() > Some(60) && heaviest["sent_bytes"].as_u64() < Some(6_500_000),
        "{heaviest}"
    );

    let points = http::get(&cluster.members[0].client_url, "/ui/charts")
        .await
        .json();
    let last = points.as_array().unwrap().last().unwrap();
    assert!(
        last["keys"] == 1 && last["memory"].as_u64() > Some(1 << 20),
        "{points}"
    );

    cluster.kill(1);
    cluster.kill(2);
    assert_eq!(
        run_json(&cluster, "top").await["missing_members"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn state_never_shows_a_commit_without_a_majority() {
    let cluster = Cluster::start(3).await;
    let mut writer = cluster.client(cluster.leader().await);
    let write = async {
        loop {
            writer.put("key", "value").await.unwrap();
        }
    };
    let check = async |url: &str| {
        let mut stream = Http::connect(url).await;
        stream.ask("GET", "/ui/events", &[], b"").await;
        stream.head().await.unwrap();
        let mut commits = std::collections::BTreeSet::new();
        while commits.len() < 20 {
            let chunk = String::from_utf8(stream.chunk().await.unwrap()).unwrap();
            let (_, data) = chunk.split_once("event: members\ndata: ").unwrap();
            let state: Value = serde_json::from_str(data.lines().next().unwrap()).unwrap();
            let sorted = |field: &str| {
                let mut indexes = [0, 1, 2].map(|member| state["members"][member]["figures"][field].as_u64());
                indexes.sort_unstable();
                indexes
            };
            assert!(sorted("committed")[2] <= sorted("last")[1], "{state}");
            commits.insert(sorted("committed")[2]);
        }
    };
    tokio::select! {
        () = write => {}
        _ = futures::future::join_all(cluster.members.iter().map(|member| check(&member.client_url))) => {}
    }
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn overview_leads_to_a_flooding_reader_and_to_the_key_that_fills_the_quota() {
    let cluster = Cluster::start_with(1, &["--quota-backend-bytes=8MiB", FAST_LOGINS]).await;
    fill_quota(&cluster).await;
    let mut page = Page::start(&cluster, &["crawler"]).await;
    page.act_as("crawler").await;
    for _ in 0..200 {
        page.value("other").await;
    }
    page.visit("overview").await;
    page.shows("#clients-says", "root role").await;
    page.log_in().await;
    page.shows("#client-rows tr:first-child", "crawler 127.0.0.1")
        .await;
    page.shows("#client-rows .calls", "Keys: other (").await;
    page.shows("#hot-key-rows tr:first-child", "other").await;
    page.shows("#findings", "app/jobs/status retains").await;
    page.has("#findings li", 1).await;
    page.shows("#size", "MiB").await;
    page.shows("#count", "4").await;
    page.shows("#mebibytes", "MiB").await;
    page.pictures("clients").await;

    page.click("#largest").await;
    for name in ["app/", "jobs/", "status"] {
        page.shows("#size-rows tr:first-child a", name).await;
        page.pictures("sizes").await;
        page.click("#size-rows tr:first-child a").await;
    }
    page.shows("#key", "app/jobs/status").await;
    page.shows("#versions", "127.0.0.1").await;
    page.assert_no_script_errors().await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn limited_user_starts_at_a_readable_prefix_and_logs_out() {
    let cluster = Cluster::start_with(1, &[FAST_LOGINS]).await;
    add_limited_user(&cluster).await;
    let page = Page::start(&cluster, &[]).await;
    let location = cluster.dir().join("private-location").display().to_string();
    let mut archiver = tokio::process::Command::new(crate::support::cluster::BINARY);
    archiver.args([
        "archive",
        "run",
        &location,
        "--user=root:word",
        "--endpoints",
        &page.url,
    ]);
    let _archiver = archiver.kill_on_drop(true).spawn().unwrap();

    page.visit("overview").await;
    page.shows("#archive", "archive-").await;
    for path in ["/ui/state", "/ui/journal", "/metrics", "/debug/vars"] {
        assert!(
            !http::get(&page.url, path)
                .await
                .text()
                .contains("private-location"),
            "{path}"
        );
    }
    assert!(
        run(&cluster, "doctor --user=root:word")
            .await
            .unwrap()
            .contains(&location)
    );

    page.click("#login-now").await;
    page.browser.fill("#user", "ann").await;
    page.browser.fill("#password", &format!("word{ENTER}")).await;
    page.shows("#archive", &location).await;
    page.has("#readable a", 2).await;
    page.click("#tab-changes").await;
    page.shows("#changes", "app/a/").await;
    page.shows("#changes", "app/a/2 changed 2 times by other users")
        .await;
    page.click("#changes a").await;
    page.has("#diffs li", 2).await;
    page.has("#undo[hidden]", 1).await;
    page.pictures("hidden-authors").await;
    page.click("#tab-keys").await;
    page.shows("#keys", "app/a/1").await;
    page.pictures("limited-user").await;
    page.click("#readable a:last-child").await;
    page.shows("#value", "v").await;
    assert_eq!(
        page.browser
            .run("return document.body.textContent.includes('denied')")
            .await,
        json!(false)
    );

    page.click("#logout").await;
    page.shows("#login-open", "Log in").await;
    page.has("#keys li, #readable a", 0).await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn raft_view_keeps_applied_entries_without_a_quorum() {
    const ROWS: usize = 12;
    let _machine = machine().await;
    let mut cluster = Cluster::start_with(3, &[FAST_LOGINS]).await;
    // A leader would have the others' positions from its match indexes.
    move_leader(&cluster, 1).await;
    // The first member polls the others only while it serves such a request.
    http::get(&cluster.members[0].client_url, "/ui/state").await;
    // One more poll can follow the request. Whenever it runs, this member has none of the entries below.
    cluster.kill(2);
    for _ in 0..20 {
        cluster.client(0).put(&"key/".repeat(20), "v").await.unwrap();
    }
    let page = Page::start(&cluster, &[]).await;
    cluster.kill(1);
    page.visit("raft").await;
    page.shows("#head-leader", "none").await;
    page.click("#fold-log summary").await;
    page.has("#log td:nth-child(3) .m3", ROWS).await;
    page.has("#log td:nth-child(5) .unknown", ROWS).await;

    // The former leader's entries are unknown after the last one that it reported as applied.
    let state = http::get(&page.url, "/ui/state").await.json();
    let applied = |member: usize| {
        let mut members = state["members"].as_array().unwrap().iter();
        let reported = members.find(|one| one["name"] == cluster.members[member].name.as_str());
        reported.unwrap()["figures"]["applied"].as_u64().unwrap() as usize
    };
    let unknown = ROWS.min(applied(0) - applied(1));
    page.has("#log td:nth-child(4) .unknown", unknown).await;
    page.has("#log td:nth-child(4) .m3", ROWS - unknown).await;
    page.pictures("no-quorum").await;
    page.browser.resize(400, 2000).await;
    let fits = "return [...document.querySelectorAll('#view-raft :is(section, .scroll, .member)')] \
                .every((box) => box.scrollWidth <= box.clientWidth)";
    page.browser.wait("nothing to be clipped", fits).await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn many_tabs_and_visits_leave_connections_for_requests() {
    let _machine = machine().await;
    let cluster = Cluster::start_with(1, &[FAST_LOGINS]).await;
    let page = Page::start(&cluster, &[]).await;
    for visit in 0..7 {
        page.browser.go(&format!("{}/?{visit}", page.url)).await;
        page.shows("#count", "0").await;
    }
    for _ in 0..7 {
        page.browser.run("(window.tabs ??= []).push(open('/'))").await;
        let has_charts = "return tabs.at(-1).document.getElementById('count')?.textContent === '0'";
        page.browser.wait("the new tab's charts", has_charts).await;
    }
    page.shows("#status", "Paused").await;
    page.browser.run("for (const tab of tabs) tab.close()").await;
    page.shows("#status", "Healthy").await;
}
