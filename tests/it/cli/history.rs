//! `history`, `get --at` and `diff`, and the helpers that the tests of `revert` share with them.

use std::process::{Command, Output, Stdio};
use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::{TimeZone, offset};
use pontoon::pb::etcdserverpb::TxnRequest;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::pontoon::client::history_client::HistoryClient;
use pontoon::pb::pontoon::client::{ListHistoryResponse, SummarizeRequest};
use prost::Message;
use serde_json::Value;

use crate::storage::fixtures::unpack;
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::etcd::Etcd;
use crate::support::leases::{Leases, attach};
use crate::support::process::{remove_settings, wait_for};
use crate::support::rpc::{Client, Request, channel, op, put_request};

/// Runs `pontoon` against one endpoint. Arguments are given as a line, and split at spaces.
pub struct Cli {
    pub endpoint: String,
}

pub struct Printed {
    pub out: String,
    pub err: String,
}

impl Printed {
    pub fn of(output: &Output) -> Printed {
        Printed {
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

impl Cli {
    pub fn of(cluster: &Cluster) -> Cli {
        Cli {
            endpoint: cluster.members[0].client_url.clone(),
        }
    }

    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(BINARY);
        remove_settings(&mut command);
        command
            .env("PONTOONCTL_ENDPOINTS", &self.endpoint)
            .args(line.split(' '))
            .stdin(Stdio::null());
        command
    }

    #[track_caller]
    pub fn ok(&self, line: &str) -> Printed {
        let output = self.command(line).output().unwrap();
        let printed = Printed::of(&output);
        assert!(output.status.success(), "{line}: {}", printed.err);
        printed
    }

    /// Returns stderr.
    #[track_caller]
    pub fn fails(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        let printed = Printed::of(&output);
        assert!(!output.status.success(), "{line}: {}", printed.out);
        printed.err
    }

    /// Runs a revert that must report skipped keys.
    #[track_caller]
    pub fn skips(&self, line: &str) -> Printed {
        let output = self.command(line).output().unwrap();
        let printed = Printed::of(&output);
        assert_eq!(output.status.code(), Some(1), "{line}: {}", printed.out);
        assert_has(&printed.err, "skipped");
        printed
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} -w json")).out).unwrap()
    }

    /// Returns the time of a key's last change, once the clock has moved past it.
    pub async fn time_of(&self, key: &str) -> Timestamp {
        let history = self.json(&format!("history {key}"));
        let time = history["changes"][0]["stamp"]["time"].as_str().unwrap();
        let time: Timestamp = time.parse().unwrap();
        let has_passed = || async { (Timestamp::now() > time + Duration::from_millis(2)).then_some(()) };
        wait_for(PATIENCE, "the clock to advance", has_passed).await;
        time
    }
}

#[track_caller]
pub fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}

/// Puts keys, 100 per revision, and returns the last revision.
pub async fn put_all(client: &mut Client, keys: &[String], value: &[u8]) -> i64 {
    let mut revision = 0;
    for keys in keys.chunks(100) {
        let puts = keys
            .iter()
            .map(|key| op(Op::RequestPut(put_request(key.as_bytes(), value))));
        let txn = TxnRequest {
            success: puts.collect(),
            ..TxnRequest::default()
        };
        revision = client.call(Request::Txn(txn)).await.unwrap().revision();
    }
    revision
}

/// The rows of `history`, without the heading and the times.
fn rows(text: &str) -> Vec<String> {
    let without_time = |line: &str| {
        let mut words: Vec<_> = line.split_whitespace().collect();
        words.remove(1);
        words.join(" ")
    };
    text.lines().skip(1).map(without_time).collect()
}

#[test]
#[ignore = "gate"]
async fn history_is_filtered_and_summarized_by_revision() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    let keys: Vec<_> = (0..150).map(|number| format!("app/web/{number:03}")).collect();
    put_all(&mut client, &keys, b"v").await;
    let written = cli.time_of("app/web/149").await;
    cli.ok("del app/web/ --prefix");
    cli.ok("put app/name shop");
    let history = |options: &str| rows(&cli.ok(&format!("history app/ --prefix {options}")).out);

    let all = [
        "5 - 127.0.0.1 app/name written",
        "4 - 127.0.0.1 150 keys deleted under app/web/",
        "3 - 127.0.0.1 50 keys written under app/web/",
        "2 - 127.0.0.1 100 keys written under app/web/",
    ];
    assert_eq!(history("--summary"), all);
    assert_eq!(history("--summary --limit 2 --author 127.0.0.1"), all[..2]);
    assert_eq!(history("--summary --deletes"), all[1..2]);
    assert_eq!(history(&format!("--summary --until {written}")), all[2..]);
    assert!(history("--author nobody").is_empty());
    assert_eq!(history("--deletes --limit 999").len(), 150);
    assert_eq!(
        history("--deletes --limit 1"),
        ["4 - 127.0.0.1 app/web/149 delete"]
    );
    assert_eq!(
        history(&format!("--until {written} --limit 1")),
        ["3 - 127.0.0.1 app/web/149 put v"]
    );
    let part = cli.json("history app/web/01 --prefix --summary --limit 1");
    assert_eq!(part["summaries"][0]["deletes"], 10);
    assert_eq!(part["next_before_revision"], 3);
    assert_has(&cli.fails("history k --since 1m --until 2m"), "is after --until");
}

#[test]
#[ignore = "gate"]
async fn summaries_continue_after_a_page_of_large_values() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    for _ in 0..10 {
        client.put("large", &"x".repeat(1 << 20)).await.unwrap();
    }
    let mut history = HistoryClient::new(channel(&cluster.members[0].client_url));
    let request = SummarizeRequest {
        key: "large".into(),
        ..SummarizeRequest::default()
    };
    let first_page = history.summarize(request).await.unwrap().into_inner();
    assert!(first_page.summaries.len() < 10, "there is no second page");

    let expected: Vec<_> = (2..=11)
        .rev()
        .map(|revision| format!("{revision} - 127.0.0.1 large written"))
        .collect();
    assert_eq!(
        rows(&Cli::of(&cluster).ok("history large --summary").out),
        expected
    );
}

#[test]
async fn history_shows_every_change_in_every_format() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    let mut leases = Leases::new(&cli.endpoint);
    client.put("app/host", "db-1").await.unwrap();
    client.put("app/host", "two\nlines").await.unwrap();
    cli.ok("del app/host");
    leases.grant(7, 60).await.unwrap();
    client.call(Request::Put(attach("app/lock", 7))).await.unwrap();
    leases.revoke(7).await.unwrap();
    client.put("app/\x1b[2J", "\0\x01").await.unwrap();
    client.put("other", "x").await.unwrap();

    assert_eq!(
        rows(&cli.ok("history app/ --prefix").out),
        [
            r#"7 - 127.0.0.1 "app/\x1b[2J" put (binary, 2 bytes)"#,
            "6 - 127.0.0.1 app/lock delete (lease revoked)",
            r#"5 - 127.0.0.1 app/lock put "" (lease 0000000000000007)"#,
            "4 - 127.0.0.1 app/host delete",
            r#"3 - 127.0.0.1 app/host put "two\nlines""#,
            "2 - 127.0.0.1 app/host put db-1",
        ]
    );
    let json = cli.json("history app/host");
    assert_eq!(json["changes"][0]["deleted"], true);
    assert_eq!(json["changes"][2]["kv"]["value"], "ZGItMQ==");
    assert_eq!(json["changes"][2]["stamp"]["cause"], "REQUEST");
    assert_has(
        &cli.ok("history app/lock -w fields").out,
        "\"Cause\" : \"LEASE_REVOKED\"\n",
    );
    assert_has(
        &cli.ok("history other -w table").out,
        "| 127.0.0.1 | other |  put x |",
    );
    let encoded = cli
        .command("history app/host -w protobuf")
        .output()
        .unwrap()
        .stdout;
    assert_eq!(
        ListHistoryResponse::decode(&encoded[..]).unwrap().changes.len(),
        3
    );

    let missing = cli.ok("history missing");
    assert_eq!(missing.out, "");
    assert_has(&missing.err, "no changes found\nKEY selects a single key");
    assert_has(&cli.ok("history app/").err, "add --prefix");
    assert_has(&cli.fails("history other --key-file key"), "require --archive");
}

#[test]
#[ignore = "gate"]
async fn history_pages_up_to_the_limit() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    // The first page of 1,000 changes ends within a revision.
    let keys: Vec<_> = (0..1050).map(|number| format!("k{number:04}")).collect();
    put_all(&mut cluster.client(0), &keys, b"v").await;

    let all = cli.ok("history k --prefix --limit 1050");
    let listed = all
        .out
        .lines()
        .skip(1)
        .map(|line| line.split_whitespace().nth(4).unwrap());
    assert!(listed.eq(keys.iter().rev()));
    assert_eq!(all.err, "");
    let some = cli.ok("history k --prefix --limit 1049");
    assert_eq!(rows(&some.out).len(), 1049);
    assert_has(&some.err, "raise --limit");
}

#[test]
#[ignore = "gate"]
async fn times_resolve_to_a_revision_in_the_local_time_zone() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    cli.ok("put k old");
    let time = cli.time_of("k").await;
    cli.ok("put k new");
    // In this zone it is about noon, so the date does not change during the test.
    let hours = 12 - time.to_zoned_datetime(TimeZone::UTC).hour();
    let local = offset(hours).to_datetime(time);
    let get_at = |time: &str| {
        let mut command = cli.command("get k --print-value-only --at");
        Printed::of(
            &command
                .arg(time)
                .env("TZ", format!("TEST{}", -hours))
                .output()
                .unwrap(),
        )
    };

    for form in [
        time.to_string(),
        time.display_with_offset(offset(-7)).to_string(),
        local.to_string(),
        format!("{} {}", local.date(), local.time()),
        local.time().to_string(),
    ] {
        let printed = get_at(&form);
        assert_eq!(printed.out, "old\n", "{form}: {}", printed.err);
        assert_eq!(
            printed.err,
            format!("{time:.3} is revision 2, written at {time:.3}\n")
        );
    }
    for form in [
        "1h",
        "15m ago",
        "9:14",
        &local.date().to_string(),
        "2020-01-01 09:14",
    ] {
        assert_has(&get_at(form).err, "is revision 1, the empty store");
    }
    assert_eq!(get_at("now").out, "new\n");
    assert_has(&get_at("23:00").err, "is in the future");
    assert_has(&get_at("17").err, "expected a duration ago");
    assert_has(&cli.fails("get k --at 1h --rev 2"), "cannot be used with");

    let newest = cli.time_of("k").await;
    let since = cli.ok(&format!("history k --since {newest}"));
    assert_eq!(rows(&since.out), ["3 - 127.0.0.1 put new"]);
    assert_has(&since.err, "is after revision 2");
}

#[test]
#[ignore = "gate"]
async fn mistyped_time_reverts_nothing() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    cli.ok("put k v");
    assert_has(&cli.fails("revert k --at 15M --yes"), "the unit M is ambiguous");
    assert_has(
        &cli.fails("revert k --at 15months --yes"),
        "before the first write",
    );
    let mut command = cli.command("revert k --at 00:00 --yes");
    let output = command.env("TZ", "Europe/Berlinn").output().unwrap();
    assert_has(
        &String::from_utf8_lossy(&output.stderr),
        "is not a known time zone",
    );
    assert_eq!(cli.ok("get k").out, "k\nv\n");
}

#[test]
#[ignore = "gate"]
async fn compacted_time_points_to_the_archive() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    cli.ok("put k/before 1");
    cli.time_of("k/before").await;
    cli.ok("put k/kept 1");
    let time = cli.time_of("k/kept").await;
    cli.ok("put k/deleted 1");
    // The compacted revision is a deletion, which must still have a time.
    cli.ok("del k/deleted");
    cli.ok("put k/after 1");
    cluster.client(0).compact(5).await.unwrap();

    for command in ["get k --at", "diff k --since", "revert k --at"] {
        let error = cli.fails(&format!("{command} {time}"));
        assert_has(&error, "compacted up to revision 5");
        assert_has(&error, "pontoon archive extract");
    }
    assert_has(&cli.fails("revert k --rev 3"), "pontoon archive extract");
    let history = cli.ok(&format!("history k/ --prefix --since {time}"));
    assert_has(&history.out, "k/after");
    assert_has(&history.out, "k/kept");
    assert!(!history.out.contains("k/before"), "{}", history.out);
    assert_has(&history.err, "history before revision 5 is compacted");
}

#[test]
#[ignore = "gate"]
async fn versions_from_before_the_upgrade_have_no_time() {
    let mut cluster = Cluster::prepare(1, &[]).await;
    unpack("data-dir-1-clean.tar.gz", &cluster.members[0].data_dir());
    cluster.restart(0).await;
    let cli = Cli::of(&cluster);

    let history = cli.ok("history key/ --prefix --limit 1").out;
    let row: Vec<_> = history.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[1..4], ["-", "-", "-"]);
    assert_has(&cli.fails("get key/ --prefix --at 1h"), "use --rev 214");
    assert_has(
        &cli.ok("history key/ --prefix --since 1h").err,
        "begin after revision 214",
    );
}

#[test]
#[ignore = "gate"]
async fn diff_is_unified_for_text_and_a_summary_for_binary_values() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    for (key, value) in [
        ("a/binary", "\0"),
        ("a/gone", "x"),
        ("a/same", "1"),
        ("a/text", "1\n2\n3\n"),
    ] {
        client.put(key, value).await.unwrap();
    }
    let time = cli.time_of("a/text").await;
    for (key, value) in [
        ("a/binary", "\0\0"),
        ("a/new", "y"),
        ("a/same", "1"),
        ("a/text", "1\ntwo\n3"),
    ] {
        client.put(key, value).await.unwrap();
    }
    cli.ok("del a/gone");

    let expected = "\
Binary value a/binary differs: 1 bytes -> 2 bytes
--- a/gone\trevision 3
+++ a/gone\tabsent
@@ -1 +0,0 @@
-x
--- a/new\tabsent
+++ a/new\trevision 7
@@ -0,0 +1 @@
+y
--- a/text\trevision 5
+++ a/text\trevision 9
@@ -1,3 +1,3 @@
 1
-2
-3
+two
+3
\\ No newline at end of file
";
    assert_eq!(cli.ok("diff a/ --prefix --rev 5").out, expected);
    let since = cli.ok(&format!("diff a/ --prefix --since {time}"));
    assert_eq!(since.out, expected);
    assert_has(&since.err, "4 keys changed between revisions 5 and 10");
    let json = cli.json("diff a/gone --rev 5");
    assert_eq!(
        (&json["then"]["value"], &json["now"]),
        (&"eA==".into(), &Value::Null)
    );
    assert_has(&cli.fails("diff a/ --prefix"), "--since");
    assert_has(&cli.fails("diff a/ --rev 99"), "future revision");
}

#[test]
#[ignore = "gate"]
async fn user_sees_only_readable_keys_and_own_authorship() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let cli = Cli::of(&cluster);
    for line in [
        "user add root:pw",
        "user grant-role root root",
        "user add alice:pw",
        "role add app",
        "role grant-permission app readwrite app/ --prefix",
        "role grant-permission app read shared",
        "user grant-role alice app",
        "auth enable",
        "put secret hunter2 --user root:pw",
        "put shared 1 --user root:pw",
        "put app/a 1 --user root:pw",
        "put app/a 2 --user alice:pw",
    ] {
        cli.ok(line);
    }

    let as_root = cli.ok("history app/a --user root:pw");
    assert_eq!(
        rows(&as_root.out),
        ["5 alice 127.0.0.1 put 2", "4 root 127.0.0.1 put 1"]
    );
    let as_alice = cli.ok("history app/a --user alice:pw");
    assert_eq!(
        rows(&as_alice.out),
        ["5 alice 127.0.0.1 put 2", "4 (hidden) (hidden) put 1"]
    );
    assert_has(&as_alice.err, "some authors are hidden");
    let history = |options: &str| rows(&cli.ok(&format!("history app/a {options}")).out);
    assert_eq!(
        history("--author root --user root:pw"),
        ["4 root 127.0.0.1 put 1"]
    );
    assert_eq!(
        history("--summary --user alice:pw")[1],
        "4 (hidden) (hidden) app/a written"
    );
    // A filter must not confirm a guess of a hidden author.
    assert!(history("--author root --user alice:pw").is_empty());
    assert_eq!(
        history("--author 127.0.0.1 --user alice:pw"),
        ["5 alice 127.0.0.1 put 2"]
    );
    for line in [
        "history secret",
        "history s --prefix --summary",
        "history missing",
        "history s --prefix",
        "get secret --at now",
        "diff secret --rev 1",
        "revert secret --rev 1",
        "revert shared --rev 1 --yes",
    ] {
        let output = cli.command(&format!("{line} --user alice:pw")).output().unwrap();
        let printed = Printed::of(&output);
        assert_has(&printed.err, "permission denied");
        assert!(!printed.out.contains("secret"), "{line}: {}", printed.out);
    }
    // The suggested command repeats the user, but not the password.
    let plan = cli.ok("revert app/ --prefix --rev 4 --user alice:pw");
    assert_has(&plan.err, "--yes --user=alice --cluster-id=");
    cli.ok("revert app/ --prefix --rev 4 --yes --user alice:pw");
}

#[test]
#[ignore = "needs etcd"]
async fn etcd_supports_revisions_but_not_times() {
    let etcd = Etcd::start(&Etcd::binary()).await;
    let cli = Cli {
        endpoint: etcd.endpoint.clone(),
    };
    let keys: Vec<_> = (0..200).map(|number| format!("k{number:03}")).collect();
    let revision = put_all(&mut etcd.client(), &keys, b"v").await;
    cli.ok("del k --prefix");
    cli.ok("put other 1");

    for line in [
        "history k",
        "get k --at 1m",
        "diff k --since 1m",
        "revert k --at 1m",
    ] {
        assert_has(&cli.fails(line), "does not record history");
    }
    assert_has(&cli.fails("history k --deletes"), "does not record history");
    assert_has(&cli.ok(&format!("diff k000 --rev {revision}")).out, "\n-v\n");
    let revert = format!(
        "revert k --prefix --rev {revision} --keep-after {} --yes",
        revision + 1
    );
    assert_has(&cli.fails(&revert), "--in-batches");
    cli.ok(&format!("{revert} --in-batches"));
    assert_eq!(cli.ok("get k --prefix --count-only").out, "200\n");
}

#[test]
#[ignore = "timing"]
async fn compaction_keeps_the_history_of_a_period() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    client.put("k", "oldest").await.unwrap();
    client.put("k", "old").await.unwrap();
    let written = cli.time_of("k").await;
    assert_has(&cli.ok("compaction --keep 1h").out, "nothing to compact");
    assert_has(&cli.fails("compaction --keep 1M"), "ambiguous");
    assert_has(&cli.fails("compaction --keep 1000"), "expected a duration");

    let is_old = || async { (Timestamp::now() > written + Duration::from_secs(2)).then_some(()) };
    wait_for(PATIENCE, "the versions to age", is_old).await;
    client.put("k", "new").await.unwrap();
    assert_eq!(cli.ok("compaction --keep 2s").out, "compacted revision 3\n");
    assert_eq!(cli.ok("get k --rev 3").out, "k\nold\n");
    assert_has(&cli.fails("get k --rev 2"), "compacted");
    assert_has(&cli.ok("compaction --keep 1h").out, "nothing to compact");
}
