//! Undo by incident in the web page, while other clients write.

use std::cell::Cell;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flate2::Compression;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::{PutRequest, TxnRequest};
use serde_json::{Value, json};

use super::page_driver::Page;
use crate::cli::kubernetes::{PASSWORD, compressed, delete_namespace};
use crate::support::author::Author;
use crate::support::browser::Browser;
use crate::support::cluster::{Cluster, machine};
use crate::support::leases::Leases;
use crate::support::rpc::{Request, op, put_request};
use crate::support::undo_model::{self, Coverage, Selection, Undoer};
use crate::support::{from_env, stressed};

const LEASE: i64 = 7;
/// The prefix of each incident, and its row on the Overview.
const INCIDENTS: [(&str, &str); 4] = [
    ("app/payments/", "300 keys deleted under app/payments/ by admin"),
    ("app/users/", "300 keys deleted under app/users/ by script"),
    (
        "app/nodes/",
        "300 keys deleted under app/nodes/ (lease revoked) by admin",
    ),
    ("app/config/", "300 keys written under app/config/ by deploy"),
];

fn numbered(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{number:05}")).collect()
}

/// Writes numbered keys, each with its name as its value.
async fn fill(cluster: &Cluster, prefix: &str, count: usize, lease: i64) {
    let mut client = cluster.client(0);
    for keys in numbered(prefix, count).chunks(128) {
        let put = |key: &String| PutRequest {
            lease,
            ..put_request(key.as_bytes(), key.as_bytes())
        };
        let txn = TxnRequest {
            success: keys.iter().map(put).map(Op::RequestPut).map(op).collect(),
            ..TxnRequest::default()
        };
        client.call(Request::Txn(txn)).await.unwrap();
    }
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn four_incidents_are_undone_from_the_overview_under_load() {
    let _machine = machine().await;
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    Leases::new(&cluster.members[0].client_url)
        .grant(LEASE, 3600)
        .await
        .unwrap();
    for (prefix, _) in INCIDENTS {
        fill(
            &cluster,
            prefix,
            300,
            if prefix == "app/nodes/" { LEASE } else { 0 },
        )
        .await;
    }
    fill(&cluster, "app/web/", 98_800, 0).await;
    let page = Page::start(&cluster, &[]).await;
    let root = Author::log_in(&page.url, "root").await;
    let app = root.add_user("app").await;

    let is_resolved = Cell::new(false);
    let operator = async {
        cause_incidents(&root).await;
        for (prefix, _) in INCIDENTS {
            app.write(&format!("{prefix}00007"), Some("theirs")).await;
        }
        page.browser.go(&page.url).await;
        page.log_in().await;
        page.shows("#p99", "s").await;
        for (prefix, row) in INCIDENTS {
            undo_from_the_overview(&page, prefix, row).await;
        }
        is_resolved.set(true);
    };
    let ((), written) = tokio::join!(operator, write_until(&app, &is_resolved));

    for (prefix, _) in INCIDENTS {
        let restored = numbered(prefix, 300).into_iter().map(|key| {
            let value = if key.ends_with("00007") { "theirs" } else { &key };
            format!("{key}\t{value}\n")
        });
        let theirs = written.iter().filter(|key| key.starts_with(prefix));
        let mut lines = Vec::from_iter(restored.chain(theirs.map(|key| format!("{key}\ttheirs\n"))));
        lines.sort();
        assert_eq!(root.list(prefix).await, lines.concat());
    }
    let replacement = &root.call("/v3/lease/leases", json!({})).await["leases"][0]["ID"];
    assert_ne!(*replacement, LEASE.to_string());
    let lease = root
        .call("/v3/lease/timetolive", json!({"ID": replacement, "keys": true}))
        .await;
    assert_eq!(lease["keys"].as_array().unwrap().len(), 299);
    page.assert_no_script_errors().await;
}

async fn cause_incidents(root: &Author) {
    let admin = root.add_user("admin").await;
    admin.write("app/payments/?prefix", None).await;
    let script = root.add_user("script").await;
    for key in numbered("app/users/", 300) {
        script.write(&key, None).await;
    }
    admin.call("/v3/lease/revoke", json!({"ID": LEASE})).await;
    let deploy = root.add_user("deploy").await;
    for keys in numbered("app/config/", 300).chunks(100) {
        let put = |key| json!({"request_put": {"key": BASE64_STANDARD.encode(key)}});
        let puts = Vec::from_iter(keys.iter().map(put));
        deploy.call("/v3/kv/txn", json!({"success": puts})).await;
    }
}

/// Makes routine puts and deletes, and creates keys among those of the incidents. Returns the created keys.
async fn write_until(app: &Author, is_done: &Cell<bool>) -> Vec<String> {
    let mut pace = tokio::time::interval(Duration::from_millis(100));
    let mut written = Vec::new();
    while !is_done.get() {
        pace.tick().await;
        // The range delete would include new keys under its prefix.
        let (prefix, _) = INCIDENTS[1 + written.len() % 3];
        let key = format!("{prefix}00150-{}", written.len());
        app.write(&key, Some("theirs")).await;
        written.push(key);
        app.write("jobs/current", Some("running")).await;
        app.write("jobs/current", None).await;
    }
    written
}

async fn undo_from_the_overview(page: &Page, prefix: &str, row: &str) {
    page.open_row(row).await;
    page.shows("#diffs del", prefix).await;
    page.click("#undo").await;
    if row.contains("lease revoked") {
        page.click("#with-leases").await;
    }
    page.shows("#confirm[open]", "Revert 299 keys").await;
    page.click("#confirm-ok").await;
    page.shows("#revision-says", "Reverted 299 keys in 3 transactions")
        .await;
    page.shows("#revert-result", &format!("{prefix}00007changed since by app"))
        .await;
    if row.contains("lease revoked") {
        page.shows("#revision-says", "expire at").await;
    }
    page.click("#tab-overview").await;
    page.shows("#recent .settled", row).await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn undos_stack_in_the_page_whatever_the_browsers_clock_shows() {
    let _machine = machine().await;
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    fill(&cluster, "app/", 300, 0).await;
    let page = Page::start(&cluster, &[]).await;
    let root = Author::log_in(&page.url, "root").await;
    let before = root.list("app/").await;
    root.add_user("admin").await.write("app/?prefix", None).await;
    let deploy = root.add_user("deploy").await;
    for key in numbered("app/", 290) {
        deploy.write(&key, Some("bad")).await;
    }
    root.write(&"long".repeat(500), Some("v")).await;
    page.visit("overview").await;
    page.browser
        .run("const now = Date.now; Date.now = () => now() + 7_200_000")
        .await;
    page.log_in().await;
    page.shows("#recent", "longlong…longlong").await;

    for (row, count) in [
        ("290 keys written under app/ by deploy", 290),
        ("300 keys deleted", 300),
    ] {
        page.open_row(row).await;
        assert!(page.open_plan().await);
        page.click("#confirm-ok").await;
        page.shows("#revision-says", &format!("Reverted {count} keys"))
            .await;
        page.click("#tab-overview").await;
    }
    assert_eq!(root.list("app/").await, before);
    page.shows("#recent .settled", "300 keys deleted").await;
    page.pictures("stacked-undos").await;
    page.assert_no_script_errors().await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn reload_is_one_row_with_a_label_and_otherwise_one_filter() {
    let _machine = machine().await;
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    fill(&cluster, "app/", 200, 0).await;
    let page = Page::start(&cluster, &[]).await;
    let root = Author::log_in(&page.url, "root").await;
    let before = root.list("app/").await;
    let reload = async |author: Author| {
        author.write("app/?prefix", None).await;
        for key in numbered("app/", 200) {
            author.write(&key, Some("bad")).await;
        }
    };
    let apply = async || {
        assert!(page.open_plan().await);
        page.click("#confirm-ok").await;
        page.shows("#revision-says", "Reverted 200 keys").await;
        assert_eq!(root.list("app/").await, before);
    };
    reload(root.labeled("<b>v2</b>")).await;
    page.visit("overview").await;
    page.log_in().await;
    page.open_row("200 keys written and 200 deleted under app/ by root")
        .await;
    page.shows("#revision-author", "with the label <b>v2</b>").await;
    apply().await;

    reload(root.add_user("deploy").await).await;
    page.visit("changes?author=deploy").await;
    page.has("#changes a", 2).await;
    page.click("#changes a").await;
    page.shows("#h-revision", "200 keys written under").await;
    page.click("#undo").await;
    page.shows("#confirm-details", "deleted keys here just before")
        .await;
    page.pictures("reload-warning").await;
    page.click("#confirm-cancel").await;
    page.click("#undo-matches").await;
    page.shows("#h-revision", "200 keys written and 200 deleted")
        .await;
    page.pictures("filter").await;
    apply().await;
    page.assert_no_script_errors().await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn page_keeps_its_users_later_writes() {
    let _machine = machine().await;
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let page = Page::start(&cluster, &[]).await;
    let root = Author::log_in(&page.url, "root").await;
    let deploy = root.add_user("deploy").await;
    let keys = numbered("app/", 30);
    for key in &keys {
        deploy.write(key, Some("on")).await;
    }
    for (key, value) in [(0, "on"), (1, "off"), (1, "on")] {
        root.write(&keys[key], Some(value)).await;
    }
    page.visit("overview").await;
    page.log_in().await;
    page.open_row("30 keys written under app/ by deploy").await;
    assert!(page.open_plan().await);
    page.click("#confirm-ok").await;
    page.shows("#revision-says", "Reverted 28 keys").await;
    assert_eq!(
        root.list("app/").await,
        format!("{}\ton\n{}\ton\n", keys[0], keys[1])
    );
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn page_restores_leased_keys_on_request_and_never_a_lock() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let page = Page::start(&cluster, &[]).await;
    page.call("/v3/lease/grant", json!({"ID": 26, "TTL": 600})).await;
    for key in ["app/lock/1a", "app/node"] {
        page.put(&format!("{key}?lease=1a"), "v").await;
    }
    page.call("/v3/lease/revoke", json!({"ID": 26})).await;
    page.visit("overview").await;
    page.log_in().await;
    page.open_row("lease revoked").await;
    assert!(!page.open_plan().await);
    page.click("#undo").await;
    page.click("#with-leases").await;
    page.shows("#confirm-details", "app/lock/1awas a lock").await;
    page.pictures("leases").await;
    page.click("#confirm-ok").await;
    page.shows("#revision-says", "expire at").await;
    assert_eq!(page.value("app/?prefix").await, b"app/node\tv\n");
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn page_refuses_a_plan_whose_later_history_is_compacted() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    fill(&cluster, "jobs/", 3, 0).await;
    let page = Page::start(&cluster, &[]).await;
    let root = Author::log_in(&page.url, "root").await;
    root.add_user("admin").await.write("jobs/?prefix", None).await;
    page.visit("overview").await;
    page.log_in().await;
    page.open_row("3 keys deleted").await;
    assert!(page.open_plan().await);

    root.write("jobs/00001", Some("again")).await;
    root.write("jobs/00001", None).await;
    let revision = root.write("other", Some("v")).await;
    root.call("/v3/kv/compaction", json!({"revision": revision}))
        .await;
    page.click("#confirm-ok").await;
    page.shows("#revision-says", "is compacted").await;
    assert_eq!(root.list("jobs/").await, "");
}

/// Groups one author's changes, which are given oldest first as a second, `+` or `-`, and a key.
/// Returns the number of changes in each row, newest first.
async fn rows(browser: &Browser, changes: &str) -> Value {
    let script = format!(
        "return import('/ui/change-groups.js').then(({{Grouping}}) => {{
            const grouping = new Grouping();
            for (const [second, kind, key] of {}.reverse().map((change) => change.split(' '))) {{
                grouping.addOlder({{
                    author: 'ann', stamp: {{}}, time: 1000 * second, puts: +(kind === '+'), deletes: +(kind === '-'),
                    firstKey: key, lastKey: key, prefix: key.slice(0, key.lastIndexOf('/') + 1),
                }});
            }}
            return grouping.groups.map((group) => group.revisions);
        }})",
        json!(Vec::from_iter(changes.split(", ")))
    );
    browser.run(&script).await
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn row_groups_one_activity_and_covers_no_other_change() {
    let cluster = Cluster::start(1).await;
    let browser = Browser::open(1200, 800).await;
    browser.go(&cluster.members[0].client_url).await;
    for (changes, expected) in [
        ("0 + a, 1 + m/1, 1 + m/2, 2 + z", json!([1, 2, 1])),
        ("0 + k/a, 1 - k/m, 2 + k/z", json!([1, 1, 1])),
        ("0 - k/1, 0 + k/1, 1 - k/2, 1 + k/2", json!([4])),
        ("0 - k/1, 0 - k/2, 1 + k/1, 1 + k/2", json!([2, 2])),
        ("0 + tenant1/conf, 1 + jobs/1, 1 + tenant2/conf", json!([2, 1])),
        ("0 + k/beat, 8 + k/beat, 16 + k/beat, 24 + k/beat", json!([4])),
        (
            "0 + k/1, 0 + k/2, 6 + k/beat, 12 + k/beat, 18 + k/beat, 24 + k/1, 24 + k/2",
            json!([4, 3]),
        ),
    ] {
        assert_eq!(rows(&browser, changes).await, expected, "{changes}");
    }
}

impl Page {
    /// One script finds and clicks a row of the Overview, because a refresh can replace it.
    async fn open_row(&self, row: &str) {
        let click = format!(
            "const row = [...document.querySelectorAll('#recent a')].find((a) => a.textContent.includes({})); \
             row?.click(); return Boolean(row)",
            json!(row)
        );
        self.browser.wait(row, &click).await;
        self.shows("#h-revision", row.split(" by ").next().unwrap()).await;
    }

    /// Opens the plan for the shown changes, and closes it again unless it has writes.
    async fn open_plan(&self) -> bool {
        self.click("#undo").await;
        self.has("#confirm[open]", 1).await;
        let has_action = self
            .browser
            .run("return !document.getElementById('confirm-ok').hidden")
            .await
            == true;
        if !has_action {
            self.click("#confirm-cancel").await;
        }
        has_action
    }
}

impl Undoer for Page {
    async fn await_archived(&self, _: i64) -> bool {
        false
    }

    async fn plan(&mut self, selection: &Selection) -> bool {
        let Selection {
            prefix, first, last, ..
        } = selection;
        let [authors, labels] = [&selection.authors, &selection.labels].map(|names| names.join(","));
        // The previous selection has the same prefix in its heading.
        self.visit("changes").await;
        self.has("#revision[hidden]", 1).await;
        if selection.is_whole {
            self.visit(&format!(
                "changes?prefix={prefix}&author={authors}&label={labels}"
            ))
            .await;
            self.click("#undo-matches").await;
        } else {
            self.visit(&format!(
                "changes?rev={last}&from={first}&by={authors}&with={labels}&under={prefix}"
            ))
            .await;
        }
        self.shows("#h-revision", prefix).await;
        self.open_plan().await
    }

    async fn plan_undo(&mut self) -> bool {
        self.click("#revert-result a").await;
        self.has("#revision-says:empty", 1).await;
        self.open_plan().await
    }

    async fn apply(&mut self) {
        // WebDriver's own click can return after the last batch.
        self.browser
            .run("document.getElementById('confirm-ok').click()")
            .await;
    }

    async fn interrupt(&mut self) {
        let stop = "if (document.querySelector('#confirm[open] progress')) document.getElementById('confirm-cancel').click()";
        self.browser.run(stop).await;
    }

    async fn finish(&mut self) {
        loop {
            let script = "return document.querySelector('#revision-says:is(.good, .bad)')?.textContent";
            let result = self.browser.wait("the result", script).await.to_string();
            // A plan of one transaction fails as a whole.
            let is_incomplete = result.contains("Nothing was written") || result.contains("was stopped");
            if !is_incomplete || !self.open_plan().await {
                return;
            }
            self.click("#confirm-ok").await;
        }
    }
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn undo_in_the_page_matches_the_model() {
    let _machine = machine().await;
    let cluster = Cluster::start_with(1, &undo_model::FLAGS).await;
    let mut page = Page::start(&cluster, &[]).await;
    page.visit("changes").await;
    page.log_in().await;
    let first = from_env("PONTOON_SEED", 1);
    let seeds = first..first + from_env("PONTOON_SEEDS", stressed(15));
    let mut coverage = Coverage::default();
    undo_model::check(
        &cluster.members[0].client_url,
        &mut page,
        seeds.clone(),
        &mut coverage,
    )
    .await;
    println!("{coverage:?}");
    assert!(coverage.undos >= seeds.end - first, "{coverage:?}");
    page.assert_no_script_errors().await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn deleted_namespace_is_one_row_with_a_command() {
    let _machine = machine().await;
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    delete_namespace(&cluster).await;
    let page = Page::start(&cluster, &[]).await;
    let hides_secret = async || {
        let shown = "return document.body.textContent + document.querySelector('#value').value";
        assert!(!page.browser.run(shown).await.to_string().contains(PASSWORD));
    };
    page.visit("").await;
    page.log_in().await;
    page.shows("#recent li:first-child", "Namespace shop deleted")
        .await;
    page.visit("changes?kind=deletes").await;
    // The other row is the volume.
    page.has("#changes li", 2).await;
    page.click("#changes li:last-child a").await;
    page.shows("#revert-result code", "pontoon restore-namespace shop --rev 9 ")
        .await;
    page.shows("#diffs", "Secret shop/db").await;
    hides_secret().await;
    page.pictures("namespace").await;

    page.visit("changes?rev=18").await;
    page.click("#undo").await;
    page.shows(".plan", "had a deletionTimestamp").await;
    page.visit("changes?rev=12").await;
    page.reload().await;
    page.click("#restore-prefix").await;
    page.shows(".plan", "Service shop/web").await;
    page.visit("changes?rev=12&prefix=/registry/").await;
    page.reload().await;
    page.click("#restore-prefix").await;
    page.shows("#confirm-says", "Each Kubernetes object needs its own revision")
        .await;

    // A ConfigMap as protobuf.
    page.put(
        "map",
        b"k8s\0\n\x0f\n\x02v1\x12\tConfigMap\x12\x0a\n\x08\n\x01a\x1a\x01b8\x01",
    )
    .await;
    page.visit("keys?key=map").await;
    page.reload().await;
    page.shows("#value", "ConfigMap b/a").await;
    page.visit("keys?key=/registry/secrets/shop/db").await;
    page.shows("#versions", "Secret shop/db").await;
    hides_secret().await;
    page.assert_no_script_errors().await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn page_decodes_compressed_objects_and_hides_undecodable_values() {
    let _machine = machine().await;
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let page = Page::start(&cluster, &[]).await;
    let object = |kind: &str, uid: &str, data: &str| {
        let metadata = json!({"name": "db", "namespace": "shop", "uid": uid});
        json!({"apiVersion": "v1", "kind": kind, "metadata": metadata, "data": data}).to_string()
    };
    let open = async |route: &str| {
        page.visit(route).await;
        page.reload().await;
    };
    page.visit("").await;
    page.log_in().await;

    // These levels and sizes produce all three types of DEFLATE block.
    let key = "/registry/configmaps/shop/db";
    for (level, words) in [(None, 1), (Some(0), 2), (Some(6), 3), (Some(6), 5000)] {
        let value = object("ConfigMap", "c", &numbered("word", words).concat());
        page.put(key, compressed(&value, level.map(Compression::new)))
            .await;
        open(&format!("keys?key={key}")).await;
        page.shows("#value", &value).await;
        page.shows("#key-facts", "read-only: compressed").await;
    }
    page.shows("#diff", "word00002").await;
    page.pictures("compressed").await;

    let key = "/registry/secrets/shop/db";
    let secret = |uid| compressed(&object("Secret", uid, PASSWORD), Some(Compression::fast()));
    let mut damaged = secret("new");
    damaged[5] ^= 1;
    for (value, title, reason) in [
        (secret("new"), "Secret shop/db", "has another UID now"),
        (damaged, "damaged", "damaged"),
        (PASSWORD.into(), "unknown format", "unknown format"),
    ] {
        page.put(key, secret("old")).await;
        page.put(key, value).await;
        open(&format!("keys?key={key}")).await;
        page.shows("#value", title).await;
        page.shows("#versions", title).await;
        let shown = "return document.body.textContent + document.querySelector('#value').value";
        assert!(!page.browser.run(shown).await.to_string().contains(PASSWORD));

        let read = page
            .call("/v3/kv/range", json!({"key": BASE64_STANDARD.encode(key)}))
            .await;
        open(&format!(
            "changes?rev={}",
            read["kvs"][0]["mod_revision"].as_str().unwrap()
        ))
        .await;
        page.click("#undo").await;
        page.shows(".plan", reason).await;
    }
    page.assert_no_script_errors().await;
}
