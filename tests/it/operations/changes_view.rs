//! The web page's Changes view in a real browser: finding a change, and undoing it.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use pontoon::pb::etcdserverpb::TxnRequest;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use serde_json::json;

use super::page_driver::{ENTER, Page};
use crate::support::browser::Browser;
use crate::support::cluster::{BINARY, Cluster, machine};
use crate::support::http::ask;
use crate::support::process::remove_settings;
use crate::support::rpc::{Request, op, put_request};

/// Writes numbered keys, each with its name as its value.
async fn fill(cluster: &Cluster, prefix: &str, count: usize) {
    let mut client = cluster.client(0);
    let keys: Vec<_> = (0..count).map(|number| format!("{prefix}{number:05}")).collect();
    for keys in keys.chunks(128) {
        let put = |key: &String| op(Op::RequestPut(put_request(key.as_bytes(), key.as_bytes())));
        let txn = TxnRequest {
            success: keys.iter().map(put).collect(),
            ..TxnRequest::default()
        };
        client.call(Request::Txn(txn)).await.unwrap();
    }
}

/// Runs the command that the page shows in a shell, and returns its stdout.
async fn run_shown_command(page: &Page) -> String {
    page.click("#confirm[open] .command button").await;
    let copied = page.browser.run("return getSelection().toString()").await;
    let mut shell = Command::new("/bin/sh");
    remove_settings(&mut shell);
    shell
        .args(["-c", copied.as_str().unwrap()])
        .env("PATH", Path::new(BINARY).parent().unwrap())
        .env("PONTOONCTL_PASSWORD", "word");
    let output = tokio::process::Command::from(shell).output().await.unwrap();
    assert!(output.status.success(), "{copied}: {output:?}");
    page.click("#confirm-cancel").await;
    String::from_utf8(output.stdout).unwrap()
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn mass_delete_is_found_from_the_overview_and_undone_under_load() {
    let _machine = machine().await;
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    tokio::join!(
        fill(&cluster, "services/payments/", 300),
        fill(&cluster, "services/web/", 49_700),
        fill(&cluster, "users/", 50_000)
    );
    let mut page = Page::start(&cluster, &["deploy", "app"]).await;
    let before = page.value("services/payments/?prefix").await;
    page.act_as("deploy").await;
    let deploy = page.token.clone();
    page.act_as("app").await;

    let load = async {
        let mut pace = tokio::time::interval(Duration::from_millis(10));
        loop {
            pace.tick().await;
            page.put("services/web/heartbeat", "alive").await;
        }
    };
    let incident = async {
        let deleted = ask(
            &page.url,
            "DELETE",
            "/kv/services/payments/?prefix",
            &[("authorization", &deploy)],
            b"",
        )
        .await;
        assert_eq!(deleted.text(), "300\n");
        // More newer deletes than a page of changes holds.
        for _ in 0..60 {
            page.put("jobs/current", "running").await;
            page.request("DELETE", "/kv/jobs/current", b"").await;
        }

        page.browser.go(&page.url).await;
        page.log_in().await;
        page.shows("#p99", "s").await;
        page.shows(
            "#deletes li:first-child",
            "300 keys deleted under services/payments/ by deploy",
        )
        .await;
        page.click("#deletes a").await;
        page.shows("#diffs del", "services/payments/00299").await;
        page.click("#undo").await;
        page.shows("#confirm-says", "Plan: 300 to create.").await;
        run_shown_command(&page).await
    };
    let printed = tokio::select! {
        printed = incident => printed,
        never = load => never,
    };

    assert!(printed.contains("Reverted 300 keys"), "{printed}");
    assert!(page.value("services/payments/?prefix").await == before);
    assert_eq!(page.value("services/web/heartbeat").await, b"alive");
    page.assert_no_script_errors().await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn changes_are_filtered_and_reverted_with_guards() {
    let _machine = machine().await;
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4", "--max-txn-ops", "5"]).await;
    let mut page = Page::start(&cluster, &["<i>eve</i>"]).await;
    page.call("/v3/lease/grant", json!({"ID": "10", "TTL": "1000"}))
        .await;
    for key in ["%3Cb%3E", "gone", "lock?lease=a", "plain", "raced", "rewritten"] {
        page.put(&format!("app/{key}"), "old").await;
    }
    page.act_as("<i>eve</i>").await;
    page.request("DELETE", "/kv/app/?prefix", b"").await;
    page.act_as("root").await;
    for key in ["app/rewritten", "app/gone", "app/new", "other"] {
        page.put(key, "new").await;
    }
    page.request("DELETE", "/kv/app/gone", b"").await;

    filters_and_revision_are_in_the_url(&page).await;
    undo_keeps_later_changes(&page).await;

    page.click("#restore-prefix").await;
    page.shows(
        "#confirm-says",
        "1 to create, 2 to update, 1 to delete, 1 skipped",
    )
    .await;
    page.click("#confirm-ok").await;
    page.shows("#revision-says", "Reverted 4 keys").await;
    assert_eq!(
        page.value("?prefix").await,
        b"app/<b>\told\napp/gone\told\napp/plain\told\napp/raced\told\napp/rewritten\told\nother\tnew\n"
    );

    command_quotes_the_prefix(&page).await;
    undo_without_a_folder_stays_within_its_keys(&page).await;
    page.browser.resize(400, 800).await;
    for view in ["overview", "changes"] {
        page.visit(view).await;
        page.shows(&format!("#view-{view}:not([hidden]) .revisions"), "deleted")
            .await;
        let width = page
            .browser
            .run("return document.documentElement.scrollWidth")
            .await;
        assert_eq!(width, 400, "{view}");
    }
    page.assert_no_script_errors().await;
}

async fn filters_and_revision_are_in_the_url(page: &Page) {
    page.visit("changes").await;
    page.log_in().await;
    page.has("#changes li", 12).await;
    for (filter, rows) in [
        ("since=2999-01-01", 0),
        ("prefix=app/&since=2001-01-01", 11),
        ("until=2001-01-01", 0),
        ("kind=puts&until=2999-01-01", 10),
        ("kind=deletes", 2),
    ] {
        page.visit(&format!("changes?{filter}")).await;
        if rows == 0 {
            page.shows("#changes-says", "No changes match").await;
        }
        page.has("#changes li", rows).await;
    }
    page.browser
        .fill("[name=author]", &format!("<i>eve</i>{ENTER}"))
        .await;
    page.has("#changes li", 1).await;
    page.browser.type_into("#changes a", ENTER).await;
    page.has("#diffs li", 6).await;
    page.reload().await;
    page.has("#changes li", 1).await;
    page.shows("#revision-author", "by <i>eve</i>").await;
    page.shows("#revision-author", " UTC").await;
    page.shows("#diffs", "app/<b>").await;
}

async fn undo_keeps_later_changes(page: &Page) {
    page.click("#undo").await;
    page.shows("#confirm-says", "3 to create, 3 skipped").await;
    page.has("b, i", 0).await;
    page.put("app/raced", "new").await;
    page.click("#confirm-ok").await;
    page.shows("#revision-says", "Nothing was written").await;

    page.click("#undo").await;
    page.shows("#confirm-says", "2 to create, 4 skipped").await;
    page.click("#confirm-ok").await;
    page.shows("#revision-says", "Reverted 2 keys").await;
    assert_eq!(
        page.value("app/?prefix").await,
        b"app/<b>\told\napp/new\tnew\napp/plain\told\napp/raced\tnew\napp/rewritten\tnew\n"
    );
}

async fn command_quotes_the_prefix(page: &Page) {
    let prefix = "-it's%20$HOME%ff/";
    for number in 0..6 {
        page.put(&format!("{prefix}{number}"), "old").await;
    }
    let deleted = page.request("DELETE", &format!("/kv/{prefix}?prefix"), b"").await;
    let revision = deleted.header("pontoon-revision").unwrap();
    page.visit(&format!("changes?rev={revision}")).await;
    page.shows("#h-revision", "under -it's $HOME").await;
    page.click("#undo").await;
    run_shown_command(page).await;
    assert_eq!(page.value(&format!("{prefix}5")).await, b"old");
}

async fn undo_without_a_folder_stays_within_its_keys(page: &Page) {
    for number in 0..6 {
        page.put(&format!("svc-{number}"), "old").await;
    }
    let deleted = page.request("DELETE", "/kv/svc-?prefix", b"").await;
    let revision = deleted.header("pontoon-revision").unwrap();
    // This also closes the previous dialog.
    page.visit("overview").await;
    page.shows("#deletes", &format!("rev {revision}")).await;
    page.visit(&format!("changes?rev={revision}")).await;
    page.shows("#restore-prefix", "keys starting with svc-").await;
    page.click("#undo").await;
    page.shows("#confirm-details", "revert svc- --prefix").await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn page_neither_shows_nor_changes_another_cluster_at_its_address() {
    let mut cluster = Cluster::start(1).await;
    let browser = Browser::open(1200, 800).await;
    browser.go(&cluster.members[0].client_url).await;
    let has_text =
        |id, text| format!("return document.getElementById('{id}').textContent.includes('{text}')");
    browser
        .wait("the cluster's ID", &has_text("about", "cluster"))
        .await;
    cluster.kill(0);
    cluster.wipe(0);
    cluster.restart(0).await;
    browser
        .wait("the refusal", &has_text("banner", "belongs to another cluster"))
        .await;

    let put = "return import('/ui/connection.js')
        .then(({gateway}) => gateway.call('/v3/kv/put', {key: btoa('k')}))
        .catch((error) => error.message)";
    assert_eq!(browser.run(put).await, "this address belongs to another cluster");
    assert_eq!(cluster.client(0).get("k").await.unwrap(), None);
}
