//! An operator can find the clients that load the store, and the keys that fill it.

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

#[test]
#[ignore = "slow"]
async fn doctor_names_the_key_that_fills_the_quota() {
    let cluster = Cluster::start_with(1, &["--quota-backend-bytes=8MiB"]).await;
    let doctor = async || {
        let mut command = tokio::process::Command::new(crate::support::cluster::BINARY);
        let output = command
            .args(["doctor", "--endpoints", &cluster.members[0].client_url])
            .output();
        String::from_utf8(output.await.unwrap().stdout).unwrap()
    };
    assert!(!doctor().await.contains("largest"));
    fill_quota(&cluster).await;
    let output = doctor().await;
    assert!(output.contains("largest   app/jobs/status retains"), "{output}");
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
