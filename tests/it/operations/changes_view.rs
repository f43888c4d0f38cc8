//! The web page's Changes view in a real browser: finding a change, and undoing it.

use std::path::Path;
use std::process::Command;

use serde_json::json;

use super::page_driver::{ENTER, Page};
use crate::support::browser::Browser;
use crate::support::cluster::{BINARY, Cluster, machine};
use crate::support::process::remove_settings;

/// Runs the command that the page shows in a shell.
async fn run_shown_command(page: &Page) {
    page.click("#confirm[open] summary").await;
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
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn changes_are_filtered_and_reverted_with_guards() {
    let _machine = machine().await;
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4", "--max-txn-ops", "5"]).await;
    let mut page = Page::start(&cluster, &["<i>eve</i>", "worker"]).await;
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
    page.act_as("worker").await;
    page.request("DELETE", "/kv/app/gone", b"").await;
    page.act_as("root").await;

    filters_and_revision_are_in_the_url(&page).await;
    undo_keeps_later_changes(&page).await;

    page.click("#restore-prefix").await;
    page.shows(
        "#confirm-says",
        "1 to create, 2 to update, 1 to delete, 1 skipped",
    )
    .await;
    page.shows("#confirm-details", "app/newnew (changed by root@127.0.0.1)")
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
    page.shows("#changes", "9 changes to 7 keys under app/ by root")
        .await;
    page.click("[name=grouped]").await;
    page.has("#changes li", 12).await;
    for (filter, rows) in [
        ("since=2999-01-01", 0),
        ("prefix=app/&since=2001-01-01", 11),
        ("until=2001-01-01", 0),
        ("kind=puts&until=2999-01-01", 10),
        ("kind=deletes", 2),
    ] {
        page.visit(&format!("changes?ungrouped=1&{filter}")).await;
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
    page.has(":is(#view-changes, #confirm) :is(b, i)", 0).await;
    page.put("app/raced", "new").await;
    page.request("DELETE", "/kv/app/raced", b"").await;
    page.click("#confirm-ok").await;
    page.shows("#revision-says", "Nothing was written").await;
    page.put("app/raced", "new").await;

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
    page.shows("#recent", &format!("rev {revision}")).await;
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
