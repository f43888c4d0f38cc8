//! `export`, `apply` and `diff --file`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;
use pontoon::pb::etcdserverpb::PutRequest;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::history::{Cli, Printed, assert_has, put_all};
use super::revert::{LEASE, PausedRevert, long_keys, read};
use crate::support::cluster::Cluster;
use crate::support::leases::{Leases, attach};
use crate::support::rpc::{Client, Request};
use crate::support::{from_env, stressed};

/// A member, and the file `app.yaml` in its directory.
struct Site {
    cluster: Cluster,
    cli: Cli,
    client: Client,
    file: PathBuf,
}

impl Site {
    async fn start(flags: &[&str]) -> Site {
        let cluster = Cluster::start_with(1, flags).await;
        Site {
            cli: Cli::of(&cluster),
            client: cluster.client(0),
            file: cluster.dir().join("app.yaml"),
            cluster,
        }
    }

    /// Saves the file, and returns the command that applies it.
    fn save(&self, text: &str) -> String {
        std::fs::write(&self.file, text).unwrap();
        format!("apply {}", self.file.display())
    }

    fn save_keys(&self, keys: &[String], value: &str) -> String {
        let entries = String::from_iter(keys.iter().map(|key| format!("  ? {key}\n  : {value}\n")));
        self.save(&format!("prefix: k/\nkeys:\n{entries}"))
    }

    /// The exit code and the output of `diff --file`.
    fn diff(&self, options: &str) -> (i32, Printed) {
        let line = format!("diff --file {}{options}", self.file.display());
        let output = self.cli.command(&line).output().unwrap();
        (output.status.code().unwrap(), Printed::of(&output))
    }

    async fn values(&mut self) -> BTreeMap<Bytes, Bytes> {
        let pairs = read(&mut self.client, 0).await.into_iter();
        pairs.map(|(key, pair)| (key, pair.value)).collect()
    }
}

/// The arguments of the command that follows `introduction`.
fn command_after<'a>(text: &'a str, introduction: &str) -> &'a str {
    let (_, rest) = text.split_once(&format!("{introduction}: pontoon ")).expect(text);
    rest.lines().next().unwrap()
}

fn arbitrary_bytes(random: &mut StdRng) -> Vec<u8> {
    let pieces = [
        "db",
        "/",
        "no",
        "010",
        " ",
        "\n",
        "\r\n",
        ": ",
        " #",
        "'",
        "\"",
        "\\",
        "é",
        "\0",
        "!!binary ",
        "k8s\0",
        "---",
    ];
    let length = random.random_range(0..6);
    match random.random_range(0..4) {
        0 => (0..length).map(|_| random.random()).collect(),
        _ => String::from_iter((0..length).map(|_| *pieces.choose(random).unwrap())).into(),
    }
}

#[test]
async fn arbitrary_keys_and_values_survive_export_and_apply() {
    let [mut source, mut target] = [Site::start(&[]).await, Site::start(&[]).await];
    let first_seed = from_env("PONTOON_SEED", 0);
    for seed in first_seed..first_seed + stressed(4) {
        println!("PONTOON_SEED={seed}");
        let random = &mut StdRng::seed_from_u64(seed);
        source.cli.ok("del app --prefix");
        for _ in 0..150 {
            let put = PutRequest {
                key: [&b"app"[..], &arbitrary_bytes(random)].concat().into(),
                value: arbitrary_bytes(random).into(),
                ..PutRequest::default()
            };
            source.client.call(Request::Put(put)).await.unwrap();
        }
        let export = format!("export app -w {}", ["simple", "json"][seed as usize % 2]);
        let text = source.cli.ok(&export).out;
        // From the second seed on, the target has other keys and values.
        let apply = target.save(&text);
        target.cli.ok(&format!("{apply} --prune --in-batches --yes"));
        assert_eq!(target.values().await, source.values().await);
        assert_eq!(target.cli.ok(&export).out, text);
        assert_eq!(target.diff("").0, 0);
    }
}

#[test]
async fn deployment_is_one_revision_that_spares_leases_and_one_command_undoes_it() {
    let mut site = Site::start(&[]).await;
    for key in ["app/db", "app/db/host", "app/old", "apple"] {
        site.client.put(key, "1").await.unwrap();
    }
    Leases::new(&site.cli.endpoint).grant(LEASE, 600).await.unwrap();
    for key in ["app/worker", "app/lock/7"] {
        site.client.call(Request::Put(attach(key, LEASE))).await.unwrap();
    }
    let before = site.values().await;
    let exported = site.cli.ok("export app/");
    assert_eq!(
        exported.out,
        "prefix: app/\nkeys:\n  app/db: \"1\"\n  app/db/host: \"1\"\n  app/old: \"1\"\n"
    );
    assert_has(&exported.err, "left out 2 keys with a lease");
    let with_leases = site.cli.ok("export app/ --with-leases").out;
    assert!(
        with_leases.contains("app/worker") && !with_leases.contains("app/lock"),
        "{with_leases}"
    );
    site.save(&with_leases);
    assert_eq!(site.diff("").0, 0);

    let apply = site.save(
        "\u{feff}# v2\r\nprefix: app/\r\nkeys:\r\n  app/db: 1\r\n  app/db/host: 1.10\r\n  app/new: no\r\n",
    );
    let (code, diff) = site.diff("");
    assert_eq!(code, 1);
    assert_has(&diff.out, "+++ app/db/host\tfile\n@@ -1 +1 @@\n-1\n+1.10\n");
    assert!(diff.out.contains("app/old") && !site.diff(" --ignore-extra").1.out.contains("app/old"));
    assert_has(&site.cli.ok(&apply).out, "0 to delete");
    let plan = site.cli.ok(&format!("{apply} --prune"));
    let expected = "\
update  app/db/host  1 -> 1.10
create  app/new  no
delete  app/old  1
Plan to apply the file to revision 7: 1 to create, 1 to update, 1 to delete, 0 skipped
";
    assert_eq!(plan.out, expected);
    assert_eq!(site.values().await, before);

    let applied = site.cli.ok(command_after(&plan.err, "To apply this plan"));
    assert_has(&applied.out, "Applied 3 keys at revision 8");
    assert_eq!(site.diff("").0, 0);
    assert_has(
        &site.cli.ok(&format!("{apply} --prune --yes")).err,
        "Nothing to apply",
    );
    site.client.put("app/later", "kept").await.unwrap();
    site.cli
        .ok(command_after(&applied.err, "To undo this deployment"));
    let mut expected = before;
    expected.insert("app/later".into(), "kept".into());
    assert_eq!(site.values().await, expected);

    let leased = site.save("prefix: app/\nkeys:\n  app/worker: other\n");
    assert_has(&site.cli.skips(&format!("{leased} --yes")).out, "has a lease");
    site.cluster.kill(0);
    assert_eq!(site.diff(" --command-timeout=100ms").0, 2);
}

#[test]
async fn undo_of_a_label_that_is_used_again_covers_only_its_own_deployment() {
    let mut site = Site::start(&[]).await;
    let undos = ["a", "b", "c"].map(|key| {
        let apply = site.save(&format!("prefix: k/\nkeys:\n  k/{key}: v\n"));
        site.cli.ok(&format!("{apply} --write-label=deploy --yes")).err
    });
    site.cli.ok(command_after(&undos[1], "To undo this deployment"));
    assert_eq!(Vec::from_iter(site.values().await.into_keys()), ["k/a", "k/c"]);
}

#[test]
async fn undo_of_a_reviewed_plan_spares_an_earlier_deployment_with_its_label() {
    let mut site = Site::start(&[]).await;
    let reviewed = "prefix: k/\nkeys:\n  k/mine: v\n";
    let apply = format!("{} --write-label=deploy", site.save(reviewed));
    let plan = site.cli.ok(&apply).err;
    site.save("prefix: k/\nkeys:\n  k/theirs: v\n");
    site.cli.ok(&format!("{apply} --yes"));

    site.save(reviewed);
    let applied = site.cli.ok(command_after(&plan, "To apply this plan"));
    site.cli
        .ok(command_after(&applied.err, "To undo this deployment"));
    assert_eq!(Vec::from_iter(site.values().await.into_keys()), ["k/theirs"]);
}

#[test]
async fn mistaken_files_are_refused_and_write_nothing() {
    let mut site = Site::start(&[]).await;
    for key in ["app/a", "apple"] {
        site.client.put(key, "1").await.unwrap();
    }
    let before = site.values().await;
    for (text, cause) in [
        ("", "app.yaml: the file is empty"),
        (
            "prefix: app/\nkeys:\n",
            "has no keys, so --prune would delete all",
        ),
        (
            "prefix: app/\nkeys:\n  app/b: 1\n  app/b: 2\n",
            "line 4: duplicate key",
        ),
        (
            "prefix: app/\nkeys:\n  app/b: 1\n  other: 2\n",
            "outside the prefix",
        ),
        (
            "prefix: app\nkeys:\n  app/b: 1\n",
            "also selects the key \"apple\"",
        ),
    ] {
        assert_has(
            &site.cli.fails(&format!("{} --prune --yes", site.save(text))),
            cause,
        );
    }
    let too_many = site.save_keys(&long_keys(129), "v");
    assert_has(
        &site.cli.fails(&format!("{too_many} --yes")),
        "--in-batches --yes",
    );
    site.save("");
    assert_eq!(site.diff("").0, 3);
    assert_eq!(site.values().await, before);
}

#[test]
async fn concurrent_change_is_never_overwritten() {
    let mut site = Site::start(&[]).await;
    let keys = long_keys(100);
    put_all(&mut site.client, &keys, b"old").await;
    let apply = site.save_keys(&keys, "new");
    let count =
        |values: BTreeMap<Bytes, Bytes>, wanted: &str| values.values().filter(|it| *it == wanted).count();

    let paused = PausedRevert::start(&site.cli, &format!("{apply} --yes"));
    site.client.put(&keys[7], "theirs").await.unwrap();
    assert_has(&paused.fails(), "changed concurrently, so nothing was written");
    assert_eq!(count(site.values().await, "new"), 0);

    let reviewed = site.cli.ok(&format!("{apply} --in-batches")).err;
    site.client.put(&keys[8], "theirs").await.unwrap();
    let paused = PausedRevert::start(&site.cli, command_after(&reviewed, "To apply this plan"));
    site.client.put(&keys[9], "theirs").await.unwrap();
    assert_has(
        &paused.skips().err,
        "the deployment is incomplete: it skipped 2 keys",
    );
    assert_eq!(count(site.values().await, "new"), 98);
    assert_eq!(count(site.values().await, "theirs"), 2);
}

#[test]
async fn one_undo_covers_an_interrupted_apply_and_its_repetition() {
    let mut site = Site::start(&["--max-request-bytes=200000"]).await;
    let keys = Vec::from_iter((0..300).map(|number| format!("k/{number:03}")));
    site.cli
        .ok(&format!("{} --in-batches --yes", site.save_keys(&keys, "old")));
    let before = site.values().await;
    // The last key stops the first run, after all others.
    let apply = site.save_keys(&keys, "new");
    let text = std::fs::read_to_string(&site.file).unwrap();
    site.save(&format!("{text}  k/last: {}\n", "v".repeat(300_000)));
    let line = format!("{apply} --in-batches --yes");
    assert_has(
        &site.cli.fails(&line),
        "The deployment stopped after 300 of 301 keys",
    );
    site.cluster.kill(0);
    site.cluster.set_flags(&[]);
    site.cluster.restart(0).await;
    site.client = site.cluster.client(0);
    site.client.put(&keys[1], "theirs").await.unwrap();

    let repeated = site.cli.ok(&line);
    assert_has(&repeated.err, "which wrote 300 of 301 keys");
    assert_eq!(site.diff("").0, 0);
    site.cli
        .ok(command_after(&repeated.err, "To undo this deployment"));
    let mut expected = before;
    expected.insert(keys[1].clone().into(), "theirs".into());
    assert_eq!(site.values().await, expected);
}

#[test]
async fn undo_does_not_cover_an_incomplete_deployment_of_another_file() {
    let mut site = Site::start(&[]).await;
    let keys = long_keys(100);
    let paused = PausedRevert::start(
        &site.cli,
        &format!("{} --in-batches --yes", site.save_keys(&keys, "v")),
    );
    site.client.put(&keys[99], "hotfix").await.unwrap();
    paused.skips();
    let before = site.values().await;

    let apply = site.save(&(site.cli.ok("export k/").out + "  k/feature: on\n"));
    let applied = site.cli.ok(&format!("{apply} --in-batches --yes"));
    site.cli
        .ok(command_after(&applied.err, "To undo this deployment"));
    assert_eq!(site.values().await, before);
}

#[test]
async fn undo_of_a_repair_does_not_cover_a_finished_deployment_that_skipped_a_key() {
    let mut site = Site::start(&[]).await;
    let keys = long_keys(100);
    let apply = format!("{} --in-batches --yes", site.save_keys(&keys, "v"));
    let paused = PausedRevert::start(&site.cli, &apply);
    site.client.put(&keys[99], "v").await.unwrap();
    paused.skips();
    site.cli.ok(&format!("del {}", keys[0]));
    let before = site.values().await;

    let repaired = site.cli.ok(&apply);
    site.cli
        .ok(command_after(&repaired.err, "To undo this deployment"));
    assert!(site.values().await == before);
}

#[test]
async fn printed_commands_apply_only_the_reviewed_file_and_undo_a_large_prune() {
    let mut site = Site::start(&[]).await;
    for key in ["k/1", "k/2", "k/3", "other/1"] {
        site.client.put(key, &"v".repeat(700_000)).await.unwrap();
    }
    let before = site.values().await;
    let apply = site.save("prefix: k/\nkeys:\n  k/a: v\n");
    let plan = site.cli.ok(&format!("{apply} --prune")).err;
    let reviewed = command_after(&plan, "To apply this plan");
    site.save("prefix: other/\nkeys:\n  other/a: v\n");
    assert_has(
        &site.cli.fails(reviewed),
        "has changed since the plan was printed",
    );

    site.save(r#"{"prefix": "k/", "keys": {"k/a": "v"}}"#);
    let applied = site.cli.ok(reviewed);
    site.cli
        .ok(command_after(&applied.err, "To undo this deployment"));
    assert!(site.values().await == before);
}

#[test]
async fn export_at_a_compacted_revision_prints_nothing() {
    let mut site = Site::start(&[]).await;
    for value in ["a", "b"] {
        site.client.put("k", value).await.unwrap();
    }
    assert_has(&site.cli.ok("export k --rev 2").out, "k: a");
    site.cli.ok("compaction --keep 0s");
    let output = site.cli.command("export k --rev 2").output().unwrap();
    assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
}
