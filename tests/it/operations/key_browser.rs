//! The web page's key browser in a real browser: the tree, history, diffs, and restoring a version.

use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use crate::support::browser::Browser;
use crate::support::cluster::{Cluster, machine};
use crate::support::http::{Answer, ask, get, post};
use crate::support::rpc::enable_auth;

const CONFIG: &str = "host: db-1.internal\nport: 5432\npool:\n  min: 2\n  max: 20\ntimeout: 5s";
/// WebDriver's codes for keys.
const ENTER: &str = "\u{e007}";
const ESCAPE: &str = "\u{e00c}";
const RIGHT: &str = "\u{e014}";
const DOWN: &str = "\u{e015}";

/// The page, and a second client of the same member.
struct Page {
    browser: Browser,
    url: String,
    token: String,
}

impl Page {
    async fn request(&self, method: &str, path: &str, body: &[u8]) -> Answer {
        let response = ask(&self.url, method, path, &[("authorization", &self.token)], body).await;
        assert_eq!(response.status, 200, "{path}: {}", response.text());
        response
    }

    async fn call(&self, path: &str, body: Value) -> Value {
        self.request("POST", path, body.to_string().as_bytes())
            .await
            .json()
    }

    async fn put(&self, key: &str, value: impl AsRef<[u8]>) {
        self.request("PUT", &format!("/kv/{key}"), value.as_ref()).await;
    }

    async fn value(&self, key: &str) -> Vec<u8> {
        self.request("GET", &format!("/kv/{key}"), b"").await.body
    }

    /// Makes the second client act as `name`.
    async fn act_as(&mut self, name: &str) {
        let login = json!({"name": name, "password": "word"}).to_string();
        let login = post(&self.url, "/v3/auth/authenticate", &login).await.json();
        self.token = login["token"].as_str().unwrap().to_string();
    }

    /// Waits until an element's text, or the value of a form field, includes `text`.
    async fn shows(&self, selector: &str, text: &str) {
        let script = format!(
            "return [...document.querySelectorAll({})] \
             .some((one) => (one.value || one.textContent).includes({}))",
            json!(selector),
            json!(text)
        );
        self.browser
            .wait(&format!("{text:?} in {selector}"), &script)
            .await;
    }

    async fn has(&self, selector: &str, count: usize) {
        let script = format!(
            "return document.querySelectorAll({}).length === {count}",
            json!(selector)
        );
        self.browser
            .wait(&format!("{count} of {selector}"), &script)
            .await;
    }

    async fn click(&self, selector: &str) {
        let script = format!(
            "return document.querySelector({})?.checkVisibility()",
            json!(selector)
        );
        self.browser.wait(selector, &script).await;
        self.browser.click(selector).await;
    }

    async fn filter(&self, prefix: &str) {
        self.browser.fill("#prefix", &format!("{prefix}{ENTER}")).await;
        self.shows("#h-changes", &format!("in {prefix}")).await;
    }

    /// Opens a key from the recent changes, and waits for its versions.
    async fn open(&self, name: &str, versions: usize) {
        self.click(&format!("#changes button[title='{name}']")).await;
        self.shows("#key", name).await;
        self.has("#versions tr", versions).await;
    }

    /// Presses Restore in a row of the history, counted from 1.
    async fn restore(&self, row: usize) {
        self.click(&format!("#versions tr:nth-child({row}) button")).await;
        self.has("#restore[open]", 1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium"]
async fn key_browser_shows_history_and_restores_versions() {
    let _machine = machine().await;
    let cluster = Cluster::start(1).await;
    let url = cluster.members[0].client_url.clone();
    enable_auth(&url, "word").await;
    let mut page = Page {
        browser: Browser::open(1200, 1000).await,
        url,
        token: String::new(),
    };
    write_keys(&mut page).await;
    assert_ne!(get(&page.url, "/kv/app/?prefix&history").await.status, 200);
    page.browser.go(&page.url).await;
    page.click("#login-open").await;
    page.browser.fill("#user", "root").await;
    page.browser.fill("#password", &format!("word{ENTER}")).await;

    tree_is_lazy_and_history_has_diffs(&page).await;
    deleted_key_is_restored(&page).await;
    concurrent_change_is_not_overwritten(&page).await;
    leases_are_not_restored(&page).await;
    markup_stays_text(&mut page).await;
    binary_and_large_values_are_preserved(&page).await;
    folder_is_paged(&page).await;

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
    assert_eq!(page.browser.complaints().await, Vec::<String>::new());
}

async fn write_keys(page: &mut Page) {
    page.act_as("root").await;
    for name in ["alice", "deploy", "<i>eve</i>"] {
        page.call("/v3/auth/user/add", json!({"name": name, "password": "word"}))
            .await;
        page.call("/v3/auth/user/grant", json!({"user": name, "role": "root"}))
            .await;
    }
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
    page.shows("#keys", "app/jobs/services/").await;
    page.has("#keys li", 3).await;
    page.browser.type_into("#keys [title='app/']", RIGHT).await;
    page.shows("#keys", "app/db/features/jobs/").await;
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
        page.browser
            .run("document.activeElement.blur(); scrollTo(0, document.body.scrollHeight)")
            .await;
        let picture = page.browser.picture_of("#browser").await;
        std::fs::write(Path::new(&dir).join("keys-light.png"), picture).unwrap();
    }
}

async fn deleted_key_is_restored(page: &Page) {
    page.open("app/db/replica", 2).await;
    page.shows("#key-facts", "does not exist").await;
    page.restore(2).await;
    page.shows("#restore-diff ins", "db-3.internal").await;
    page.click("#restore-ok").await;
    page.shows("#edit-says", "restored revision").await;
    assert_eq!(page.value("app/db/replica").await, b"db-3.internal");
    page.has("#keys [title='app/db/replica']", 1).await;
}

async fn concurrent_change_is_not_overwritten(page: &Page) {
    page.open("app/db/config", 3).await;
    // Escape cancels, also after an earlier confirmation. A write would show up as an extra version below.
    page.restore(3).await;
    page.browser.type_into("#restore-cancel", ESCAPE).await;
    page.restore(3).await;
    page.put("app/db/config", "concurrent").await;
    page.click("#restore-ok").await;
    page.shows("#edit-says", "Nothing was written").await;
    page.has("#versions tr", 4).await;
    assert_eq!(page.value("app/db/config").await, b"concurrent");

    // A refused edit keeps the draft.
    page.browser.fill("#value", "draft").await;
    page.put("app/db/config", "again").await;
    page.click("#put").await;
    page.has("#versions tr", 5).await;
    page.shows("#edit-says", "Nothing was written").await;
    page.shows("#value", "draft").await;
    assert_eq!(page.value("app/db/config").await, b"again");
}

async fn leases_are_not_restored(page: &Page) {
    page.put("lock", "free").await;
    page.call("/v3/lease/grant", json!({"ID": "10", "TTL": "1000"}))
        .await;
    page.put("lock?lease=a", "held").await;
    page.filter("lock").await;
    page.open("lock", 2).await;
    page.restore(2).await;
    page.shows("#restore-says", "is now attached to a lease").await;
    page.has("#restore-ok[hidden]", 1).await;
    page.click("#restore-cancel").await;

    page.call("/v3/lease/revoke", json!({"ID": "10"})).await;
    page.click("#search button").await;
    page.shows("#versions tr:first-child", "lease revoked").await;
    page.restore(2).await;
    page.shows("#restore-says", "was attached to a lease").await;
    page.has("#restore-ok[hidden]", 1).await;
    page.click("#restore-cancel").await;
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
    page.shows("#restore-diff", "<img src=x>").await;
    page.has(":is(#browser, #restore) :is(b, i, img)", 0).await;
    page.click("#restore-cancel").await;
}

async fn binary_and_large_values_are_preserved(page: &Page) {
    page.put("raw/%ff", b"\xff\x00\r\n").await;
    page.put("raw/%ff", b"\xfe").await;
    let lines = |word: &str| format!("{word}\n").repeat(60_000);
    page.put("raw/large", lines("old")).await;
    page.put("raw/large", lines("new")).await;
    page.filter("raw/").await;
    page.click("#keys li:last-child").await;
    page.shows("#diff", "Binary data").await;
    page.has("#put:disabled", 1).await;
    page.restore(2).await;
    page.click("#restore-ok").await;
    page.shows("#value", "ff 00 0d 0a").await;
    assert_eq!(page.value("raw/%ff").await, b"\xff\x00\r\n");

    page.open("raw/large", 2).await;
    page.shows("#key-facts", "too large to edit").await;
    page.shows("#diff", "more lines are not shown").await;
    page.restore(2).await;
    page.click("#restore-ok").await;
    page.shows("#edit-says", "restored revision").await;
    assert!(page.value("raw/large").await == lines("old").as_bytes());
}

async fn folder_is_paged(page: &Page) {
    page.filter("jobs/").await;
    for shown in [100, 200] {
        page.has("#keys .key", shown).await;
        page.click("#keys .more").await;
    }
    page.has("#keys .key", 240).await;
    page.has("#keys .more", 0).await;
    page.click("#changes-more").await;
    page.has("#changes li", 40).await;
}
