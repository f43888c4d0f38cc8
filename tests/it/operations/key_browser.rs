//! The web page's key browser in a real browser: the tree, history, diffs, and restoring a version.

use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::page_driver::{ENTER, Page};
use crate::support::cluster::{Cluster, machine};
use crate::support::http::get;

const CONFIG: &str = "host: db-1.internal\nport: 5432\npool:\n  min: 2\n  max: 20\ntimeout: 5s";
/// WebDriver's codes for keys.
const ESCAPE: &str = "\u{e00c}";
const RIGHT: &str = "\u{e014}";
const DOWN: &str = "\u{e015}";

impl Page {
    async fn filter(&self, prefix: &str) {
        self.browser.fill("#prefix", &format!("{prefix}{ENTER}")).await;
        self.shows("#folder-changes", &format!("under {prefix}")).await;
    }

    /// Opens a key by its URL, and waits for its versions.
    async fn open(&self, name: &str, versions: usize) {
        let prefix = self
            .browser
            .run("return document.getElementById('prefix').value")
            .await;
        self.visit(&format!("keys?prefix={}&key={name}", prefix.as_str().unwrap()))
            .await;
        self.shows("#key", name).await;
        self.has("#versions tr", versions).await;
    }

    /// Presses Restore in a row of the history, counted from 1.
    async fn restore(&self, row: usize) {
        self.click(&format!("#versions tr:nth-child({row}) button")).await;
        self.has("#confirm[open]", 1).await;
    }
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn key_browser_shows_history_and_restores_versions() {
    let _machine = machine().await;
    let cluster = Cluster::start(1).await;
    let mut page = Page::start(&cluster, &["alice", "deploy", "<i>eve</i>"]).await;
    write_keys(&mut page).await;
    assert_ne!(get(&page.url, "/kv/app/?prefix&history").await.status, 200);
    page.visit("keys").await;
    page.log_in().await;

    tree_is_lazy_and_history_has_diffs(&page).await;
    deleted_key_is_restored(&page).await;
    concurrent_change_is_not_overwritten(&page).await;
    overwrite_and_delete_need_confirmation(&page).await;
    leases_are_not_restored(&page).await;
    markup_stays_text(&mut page).await;
    binary_and_large_values_are_preserved(&page).await;
    status_line_does_not_move_the_tree(&page).await;
    folder_is_paged_and_searched(&page).await;

    let status = page.call("/v3/maintenance/status", json!({})).await;
    let revision = &status["header"]["revision"];
    page.call("/v3/kv/compaction", json!({"revision": revision}))
        .await;
    page.filter("app/db/").await;
    page.open("app/db/config", 1).await;
    page.shows("#history-says", "is compacted").await;

    page.browser.resize(380, 900).await;
    let fits = "return innerWidth === 380 && document.documentElement.scrollWidth <= innerWidth";
    page.browser.wait("the page to fit a narrow window", fits).await;
    page.assert_no_script_errors().await;
}

async fn write_keys(page: &mut Page) {
    page.act_as("deploy").await;
    // More keys than one read of the tree returns, with another folder after them.
    for batch in 0..3 {
        let put = |n| json!({"request_put": {"key": BASE64_STANDARD.encode(format!("jobs/{batch}{n:02}"))}});
        let puts: Vec<Value> = (0..80).map(put).collect();
        page.call("/v3/kv/txn", json!({"success": puts})).await;
    }
    page.put("services/web", "10.0.0.7").await;
    page.put("app/features/search", "on").await;
    page.put("app/db/config", CONFIG).await;
    page.put("app/db/replica", "db-3.internal").await;
    page.put("app/db/user", "shop").await;
    page.act_as("alice").await;
    let tuned = CONFIG.replace("max: 20", "max: 50");
    page.put("app/db/config", &tuned).await;
    page.request("DELETE", "/kv/app/db/replica", b"").await;
    page.act_as("deploy").await;
    page.put(
        "app/db/config",
        tuned.replace("db-1", "db-2") + "\nsslmode: require",
    )
    .await;
}

async fn tree_is_lazy_and_history_has_diffs(page: &Page) {
    page.shows("#keys", "app/3jobs/240services/1").await;
    page.has("#keys li", 3).await;
    page.browser.type_into("#keys [title='app/']", RIGHT).await;
    page.shows("#keys", "app/3db/2features/1jobs/").await;
    page.browser
        .type_into("#keys [title='app/']", &format!("{DOWN}{ENTER}"))
        .await;
    page.click("#keys [title='app/db/config']").await;
    page.shows("#key-facts", "version 3").await;
    page.has("#versions tr", 3).await;
    page.shows("#versions tr:nth-child(2)", "alice127.0.0.1put").await;
    page.shows("#diff del", "- host: db-1.internal").await;
    page.has("#diff ins", 2).await;
    page.click("#versions tr:nth-child(3) input[name=from]").await;
    page.shows("#diff ins", "+   max: 50").await;
    page.has("#diff ins", 3).await;
    if let Some(dir) = std::env::var_os("PONTOON_PICTURES") {
        page.browser.prefer_dark(false).await;
        page.browser.run("document.activeElement.blur()").await;
        let picture = page.browser.picture_of("#view-keys").await;
        std::fs::write(Path::new(&dir).join("keys-light.png"), picture).unwrap();
    }
}

async fn deleted_key_is_restored(page: &Page) {
    page.open("app/db/replica", 2).await;
    page.shows("#key-facts", "does not exist").await;
    page.restore(2).await;
    page.shows("#confirm-details ins", "db-3.internal").await;
    page.click("#confirm-ok").await;
    page.shows("#edit-says", "restored revision").await;
    assert_eq!(page.value("app/db/replica").await, b"db-3.internal");
    page.has("#keys [title='app/db/replica']", 1).await;
}

async fn concurrent_change_is_not_overwritten(page: &Page) {
    page.open("app/db/config", 3).await;
    // Escape cancels, also after an earlier confirmation. A write would show up as an extra version below.
    page.restore(3).await;
    page.browser.type_into("#confirm-cancel", ESCAPE).await;
    page.restore(3).await;
    page.put("app/db/config", "concurrent").await;
    page.click("#confirm-ok").await;
    page.shows("#edit-says", "Nothing was written").await;
    page.has("#versions tr", 4).await;
    assert_eq!(page.value("app/db/config").await, b"concurrent");

    // A refused edit keeps the draft.
    page.browser.fill("#value", "draft").await;
    page.put("app/db/config", "again").await;
    page.click("#put").await;
    page.has("#versions tr", 5).await;
    page.shows("#edit-says", "Nothing was written").await;
    page.shows("#confirm[open] del", "again").await;
    page.click("#confirm-cancel").await;
    assert_eq!(page.value("app/db/config").await, b"again");

    // Selecting another key discards the draft only after a confirmation.
    page.click("#keys [title='app/db/user']").await;
    page.shows("#confirm[open]", "Discard the draft?").await;
    page.click("#confirm-cancel").await;
    page.click("#tab-overview").await;
    page.click("#tab-keys").await;
    page.shows("#value", "draft").await;
    page.click("#new-key").await;
    page.click("#confirm-ok").await;
    page.has("#draft[hidden]", 1).await;
}

async fn overwrite_and_delete_need_confirmation(page: &Page) {
    page.browser.fill("#key", "app/db/user").await;
    page.browser
        .fill("#value", r#"{"id":12345678901234567890,"1":["a, b",{}]}"#)
        .await;
    page.click("#format").await;
    page.click("#put").await;
    page.shows("#confirm[open] del", "shop").await;
    assert_eq!(page.value("app/db/user").await, b"shop");
    page.click("#confirm-ok").await;
    page.shows("#edit-says", "put at revision").await;

    page.reload().await;
    page.has("#keys [aria-selected=true][title='app/db/user']", 1)
        .await;
    page.click("#delete").await;
    page.shows("#confirm[open]", "Delete app/db/user?").await;
    let formatted = b"{\n  \"id\": 12345678901234567890,\n  \"1\": [\n    \"a, b\",\n    {}\n  ]\n}";
    assert_eq!(page.value("app/db/user").await, formatted);
    page.click("#confirm-ok").await;
    page.shows("#edit-says", "deleted at revision").await;
}

async fn leases_are_not_restored(page: &Page) {
    page.put("lock", "free").await;
    page.call("/v3/lease/grant", json!({"ID": "10", "TTL": "1000"}))
        .await;
    page.put("lock?lease=a", "held").await;
    page.filter("lock").await;
    page.open("lock", 2).await;
    page.restore(2).await;
    page.shows("#confirm-says", "is now attached to a lease").await;
    page.has("#confirm-ok[hidden]", 1).await;
    page.click("#confirm-cancel").await;

    page.call("/v3/lease/revoke", json!({"ID": "10"})).await;
    page.click("#search button").await;
    page.shows("#versions tr:first-child", "lease revoked").await;
    page.restore(2).await;
    page.shows("#confirm-says", "was attached to a lease").await;
    page.has("#confirm-ok[hidden]", 1).await;
    page.click("#confirm-cancel").await;
}

async fn markup_stays_text(page: &mut Page) {
    page.act_as("<i>eve</i>").await;
    page.put("x%3Cb%3Ekey", "<img src=x>").await;
    page.put("x%3Cb%3Ekey", "<b>bold</b>").await;
    page.filter("x").await;
    page.open("x<b>key", 2).await;
    page.restore(2).await;
    page.shows("#keys", "x<b>key").await;
    page.shows("#versions", "<i>eve</i>").await;
    page.shows("#diff", "<b>bold</b>").await;
    page.shows("#confirm-details", "<img src=x>").await;
    page.has(":is(#view-keys, #confirm) :is(b, i, img)", 0).await;
    page.click("#confirm-cancel").await;
}

async fn binary_and_large_values_are_preserved(page: &Page) {
    page.put("raw/%ff", b"\xff\x00\r\n").await;
    page.put("raw/%ff", b"\xfe").await;
    let lines = |word: &str| format!("{word}\n").repeat(60_000);
    page.put("raw/large", lines("old")).await;
    page.put("raw/large", lines("new")).await;
    page.filter("raw/").await;
    page.has("#keys li", 2).await;
    page.click("#keys li:last-child").await;
    page.shows("#diff", "Binary data").await;
    page.has("#put:disabled", 1).await;
    page.restore(2).await;
    page.click("#confirm-ok").await;
    page.shows("#edit-says", "restored revision").await;
    page.shows("#value", "ff 00 0d 0a").await;
    assert_eq!(page.value("raw/%ff").await, b"\xff\x00\r\n");

    page.open("raw/large", 2).await;
    page.shows("#key-facts", "too large to edit").await;
    page.shows("#diff", "more lines are not shown").await;
    page.restore(2).await;
    page.click("#confirm-ok").await;
    page.shows("#edit-says", "restored revision").await;
    assert!(page.value("raw/large").await == lines("old").as_bytes());
}

/// The line is filled after the tree is drawn, when the user may be about to click a row.
async fn status_line_does_not_move_the_tree(page: &Page) {
    let script = "const top = (text) => { \
            document.getElementById('keys-says').textContent = text; \
            return document.getElementById('keys').getBoundingClientRect().top; \
        }; \
        return Math.abs(top('') - top('2 keys'))";
    let moved = page.browser.run(script).await.as_f64().unwrap();
    assert!(moved < 1.0, "the tree moved by {moved} pixels");
}

async fn folder_is_paged_and_searched(page: &Page) {
    page.filter("jobs/").await;
    for shown in [100, 200] {
        page.has("#keys .key", shown).await;
        page.click("#keys .more").await;
    }
    page.has("#keys .key", 240).await;
    page.has("#keys .more", 0).await;
    page.browser.fill("#query", &format!("79{ENTER}")).await;
    page.shows("#keys", "jobs/079jobs/179jobs/279").await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn editor_warns_before_it_breaks_json_and_shows_the_remaining_time_of_a_lease() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
    let page = Page::start(&cluster, &[]).await;
    page.request("PUT", "/kv/flags?ttl=7200", br#"{"enabled": true}"#)
        .await;
    page.visit("keys?key=flags").await;
    page.log_in().await;
    page.shows("#key-facts", "1 h 59 min left of 2 h 0 min").await;

    let broken = r#"{"enabled": tru"#;
    page.browser.fill("#value", broken).await;
    page.click("#put").await;
    page.shows("#confirm[open]", "Replace valid JSON with invalid JSON?")
        .await;
    page.pictures("broken-json").await;
    page.click("#confirm-cancel").await;
    assert_eq!(page.value("flags").await, br#"{"enabled": true}"#);
    page.click("#put").await;
    page.click("#confirm-ok").await;
    page.shows("#edit-says", "put at revision").await;
    assert_eq!(page.value("flags").await, broken.as_bytes());
    page.assert_no_script_errors().await;
}
