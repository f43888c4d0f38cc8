//! `revert`: plans, guards against concurrent changes, leases, batches, and model tests.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStdout, Stdio};

use bytes::Bytes;
use pontoon::pb::etcdserverpb::{PutRequest, RangeRequest};
use pontoon::pb::mvccpb::KeyValue;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use super::history::{Cli, Printed, assert_has, put_all};
use crate::storage::backup::pontoon_as_etcd;
use crate::support::cluster::Cluster;
use crate::support::leases::{Leases, attach};
use crate::support::rpc::{Client, Request, Response, everything, put_request};
use crate::support::workload::delete;
use crate::support::{from_env, stressed};

pub(super) const LEASE: i64 = 7;

/// Returns the arguments of the last revert command that `text` suggests.
pub(super) fn suggested(text: &str) -> &str {
    let start = text.rfind(": pontoon revert ").expect(text) + ": pontoon ".len();
    text[start..].lines().next().unwrap()
}

/// Reads all keys at a revision, or at the current one if it is 0.
pub(super) async fn read(client: &mut Client, revision: i64) -> BTreeMap<Bytes, KeyValue> {
    let request = RangeRequest {
        revision,
        ..everything()
    };
    let Response::Range(range) = client.call(Request::Range(request)).await.unwrap() else {
        unreachable!("expected a range response")
    };
    range.kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect()
}

async fn values(client: &mut Client, revision: i64) -> BTreeMap<Bytes, Bytes> {
    let pairs = read(client, revision).await.into_iter();
    pairs.map(|(key, kv)| (key, kv.value)).collect()
}

/// Keys so long that a plan of 50 or more does not fit into a pipe.
pub(super) fn long_keys(count: usize) -> Vec<String> {
    let padding = "x".repeat(3000);
    (0..count)
        .map(|number| format!("k/{number:03}{padding}"))
        .collect()
}

/// A revert that has read the current state, but is blocked printing its plan and so has written nothing.
pub(super) struct PausedRevert {
    child: Child,
    stdout: BufReader<ChildStdout>,
}

impl PausedRevert {
    pub(super) fn start(cli: &Cli, line: &str) -> PausedRevert {
        let mut command = cli.command(line);
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdout = BufReader::new(child.stdout.take().unwrap());
        stdout.read_line(&mut String::new()).unwrap();
        PausedRevert { child, stdout }
    }

    /// Lets the revert continue, which must report skipped keys, and returns the rest of its output.
    pub(super) fn skips(self) -> Printed {
        let (is_success, printed) = self.ends();
        assert!(
            !is_success && printed.err.contains("is incomplete"),
            "{}",
            printed.err
        );
        printed
    }

    pub(super) fn ends(self) -> (bool, Printed) {
        let out = std::io::read_to_string(self.stdout).unwrap();
        let output = self.child.wait_with_output().unwrap();
        let err = Printed::of(&output).err;
        (output.status.success(), Printed { out, err })
    }

    /// Lets the revert continue, and returns the stderr of its failure.
    pub(super) fn fails(mut self) -> String {
        std::io::copy(&mut self.stdout, &mut std::io::sink()).unwrap();
        let output = self.child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{}", Printed::of(&output).err);
        Printed::of(&output).err
    }
}

#[test]
async fn revert_prints_a_plan_applies_it_and_can_be_undone() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    for key in ["app/deleted", "app/same", "app/updated"] {
        client.put(key, "old").await.unwrap();
    }
    let time = cli.time_of("app/updated").await;
    cli.ok("del app/deleted");
    for key in ["app/created", "app/updated", "other"] {
        client.put(key, "new").await.unwrap();
    }
    let before = values(&mut client, 0).await;

    let plan = cli.ok(&format!(
        "revert app/ --prefix --at {time} --endpoints {}",
        cli.endpoint
    ));
    let expected = "\
delete  app/created  new  (changed by 127.0.0.1)
create  app/deleted  old  (changed by 127.0.0.1)
update  app/updated  new -> old  (changed by 127.0.0.1)
Plan to restore revision 4: 1 to create, 1 to update, 1 to delete, 0 skipped
";
    assert_eq!(plan.out, expected);
    let apply = format!(
        "revert app/ --prefix --rev 4 --keep-after 8 --yes --endpoints={} --cluster-id={:x}",
        cli.endpoint,
        cluster.status(0).await.header.unwrap().cluster_id
    );
    assert_eq!(suggested(&plan.err), apply);
    assert_has(&cli.fails(&format!("{apply} -w table")), "not supported");
    assert_eq!(values(&mut client, 0).await, before);

    let applied = cli.ok(&apply);
    assert_eq!(applied.out, format!("{expected}Reverted 3 keys at revision 9\n"));
    let all = cli.ok("get a --from-key").out;
    assert_eq!(
        all,
        "app/deleted\nold\napp/same\nold\napp/updated\nold\nother\nnew\n"
    );
    assert_eq!(cli.ok(&apply).err, "Nothing to revert.\n");

    let undone = cli.ok(&format!("{} --yes -w json", suggested(&applied.err))).out;
    let lines: Vec<Value> = undone
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(lines[0]["action"], "create");
    assert_eq!(lines[3]["plan"]["target_revision"], 8);
    assert_eq!(lines[4]["applied"]["revision"], 10);
    assert_eq!(values(&mut client, 0).await, before);
}

#[test]
#[ignore = "gate"]
async fn revert_neither_resurrects_nor_removes_a_lock() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    Leases::new(&cli.endpoint).grant(LEASE, 600).await.unwrap();
    client
        .call(Request::Put(attach("lock/released", LEASE)))
        .await
        .unwrap();
    cli.ok("del lock/released");
    client
        .call(Request::Put(attach("lock/held", LEASE)))
        .await
        .unwrap();
    client.put("lock/plain", "1").await.unwrap();

    let expected = "\
skip    lock/held  has a lease
delete  lock/plain  1  (changed by 127.0.0.1)
skip    lock/released  had a lease
Plan to restore revision 2: 0 to create, 0 to update, 1 to delete, 2 skipped
Reverted 1 key at revision 6
";
    assert_eq!(cli.skips("revert lock/ --prefix --rev 2 --yes").out, expected);
    assert_eq!(cli.ok("ls lock/").out, "lock/held\n");
}

#[test]
#[ignore = "gate"]
async fn keys_with_a_live_lease_are_restored_on_request() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    let mut leases = Leases::new(&cli.endpoint);
    for (key, lease) in [("k/alive", 1), ("k/ended", 2), ("k/taken", 3)] {
        leases.grant(lease, 600).await.unwrap();
        client.call(Request::Put(attach(key, lease))).await.unwrap();
    }
    cli.ok("del k/ --prefix");
    leases.revoke(2).await.unwrap();
    client.call(Request::Put(attach("k/taken", 1))).await.unwrap();

    assert_has(
        &cli.skips("revert k/ --prefix --rev 4 --yes").err,
        "add --with-leases",
    );
    let plan = cli.ok("revert k/ --prefix --rev 4 --with-leases");
    assert_has(
        &plan.out,
        "k/ended  its lease has ended\nskip    k/taken  has a lease\n",
    );
    assert_has(&cli.skips(suggested(&plan.err)).out, "Reverted 1 key");
    assert_eq!(read(&mut client, 0).await[&b"k/alive"[..]].lease, 1);
}

#[test]
#[ignore = "gate"]
async fn large_plan_is_summarized_except_as_json() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let keys: Vec<_> = (0..300).map(|number| format!("k/{number}")).collect();
    let target = put_all(&mut cluster.client(0), &keys, b"old").await;
    cli.ok("del k/ --prefix");
    cli.ok("put k/new 1");

    let line = format!("revert k/ --prefix --rev {target}");
    let plan = cli.ok(&line).out;
    assert_eq!(plan.lines().count(), 53);
    assert_has(
        &plan,
        "delete  k/new  1  (changed by 127.0.0.1)\ncreate  ... and 250 more",
    );
    assert_eq!(cli.ok(&format!("{line} -w json")).out.lines().count(), 302);
}

#[test]
#[ignore = "gate"]
async fn concurrent_change_fails_the_whole_revert() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    Leases::new(&cli.endpoint).grant(LEASE, 600).await.unwrap();
    let keys = long_keys(60);
    let put = |key: &str| Request::Put(put_request(key.as_bytes(), b"theirs"));
    let attach_only = PutRequest {
        ignore_value: true,
        ..attach(&keys[3], LEASE)
    };

    for (key, change) in [
        (&keys[0], put(&keys[0])),
        (&keys[1], put(&keys[1])),
        (&keys[2], delete(&keys[2])),
        (&keys[3], Request::Put(attach_only)),
    ] {
        let target = put_all(&mut client, &keys, b"old").await;
        put_all(&mut client, &keys, b"new").await;
        client.call(delete(&keys[0])).await.unwrap();
        let revert = PausedRevert::start(&cli, &format!("revert k/ --prefix --rev {target} --yes"));
        client.call(change).await.unwrap();
        let before = read(&mut client, 0).await;
        let error = revert.fails();
        assert_has(&error, "changed concurrently, so nothing was written");
        assert!(read(&mut client, 0).await == before);

        let retried = cli.skips(suggested(&error)).out;
        assert_has(&retried, "1 skipped\nReverted 59 keys");
        assert!(read(&mut client, 0).await.get(key.as_bytes()) == before.get(key.as_bytes()));
    }
}

#[test]
#[ignore = "gate"]
async fn batches_keep_what_others_wrote_since_the_first_plan() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    let keys = long_keys(200);
    let target = put_all(&mut client, &keys, b"old").await;
    cli.ok("del k/ --prefix");
    let line = format!("revert k/ --prefix --rev {target}");
    assert_has(suggested(&cli.ok(&line).err), "--in-batches");
    let error = cli.fails(&format!("{line} --yes"));
    assert_has(&error, "too large for one transaction, so nothing was written");

    let revert = PausedRevert::start(&cli, suggested(&error));
    for key in [&keys[2], &keys[150]] {
        client.put(key, "theirs").await.unwrap();
    }
    let out = revert.skips().out;
    for key in [&keys[2], &keys[150]] {
        assert_has(&out, &format!("skip    {key}  changed concurrently\n"));
    }
    assert_has(&out, "Reverted 198 keys in 2 transactions");
    assert_has(&out, "skipped 2 that changed concurrently");
    // Repeating the command, as after an interruption, keeps later changes of restored keys too.
    client.put(&keys[0], "theirs").await.unwrap();
    client.call(delete(&keys[1])).await.unwrap();
    client.put("k/new", "theirs").await.unwrap();

    let resumed = cli.skips(suggested(&error));
    assert_has(&resumed.out, " 0 to create, 0 to update, 0 to delete, 4 skipped");
    assert_has(
        &resumed.err,
        "skipped 4 keys, and no other key differs.\nTo undo this revert",
    );
    let mut expected = values(&mut client, target).await;
    expected.remove(keys[1].as_bytes());
    for key in [&keys[0], &keys[2], &keys[150], "k/new"] {
        expected.insert(key.to_string().into(), "theirs".into());
    }
    assert!(values(&mut client, 0).await == expected);
}

#[test]
#[ignore = "gate"]
async fn transactions_follow_the_servers_limits() {
    let cluster = Cluster::start_with(1, &["--max-txn-ops", "150", "--max-request-bytes", "60000"]).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    let keys: Vec<_> = (0..150).map(|number| format!("small/{number}")).collect();
    let mut target = put_all(&mut client, &keys, b"old").await;
    for number in 0..20 {
        target = client
            .put(&format!("large/{number}"), &"x".repeat(40_000))
            .await
            .unwrap();
    }
    cli.ok("del a --from-key");

    let applied = cli.ok(&format!("revert small/ --prefix --rev {target} --yes"));
    assert_has(&applied.out, "Reverted 150 keys at revision");
    let error = cli.fails(&format!("revert large/ --prefix --rev {target} --yes"));
    assert_has(
        &cli.ok(suggested(&error)).out,
        "Reverted 20 keys in 20 transactions",
    );
    assert!(values(&mut client, 0).await == values(&mut client, target).await);
}

#[test]
#[ignore = "gate"]
async fn closed_stdout_is_not_reported_as_success() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    put_all(&mut cluster.client(0), &long_keys(60), b"v").await;
    let PausedRevert { child, stdout } = PausedRevert::start(&cli, "revert k/ --prefix --rev 1 --yes");
    drop(stdout);
    let output = child.wait_with_output().unwrap();
    assert!(!output.status.success());
    assert_has(&Printed::of(&output).err, "nothing was written");
}

#[test]
#[ignore = "gate"]
async fn revert_from_a_backup_restores_compacted_values() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let file = cluster.dir().join("then.db");
    let file = file.display();
    for line in [
        "put app/a 1",
        "put app/b 1",
        "put other 1",
        &format!("snapshot save {file}"),
    ] {
        cli.ok(line);
    }
    for line in ["del app/a", "put app/c 2", "put other 2", "compact 7"] {
        cli.ok(line);
    }

    let plan = cli.ok(&format!("revert app/ --prefix --from {file} --in-batches"));
    assert_has(&plan.out, "revision 4: 1 to create, 0 to update, 1 to delete");
    cli.ok(suggested(&plan.err));
    assert_eq!(cli.ok("get a --from-key").out, "app/a\n1\napp/b\n1\nother\n2\n");
}

#[test]
#[ignore = "gate"]
async fn backup_of_another_cluster_is_applied_only_with_the_cluster_id() {
    let (cluster, unrelated) = (Cluster::start(1).await, pontoon_as_etcd().await);
    let cli = Cli::of(&cluster);
    let file = cluster.dir().join("other.db").display().to_string();
    cli.ok(&format!("put app/a theirs --endpoints {}", unrelated.endpoint));
    cli.ok(&format!(
        "snapshot save {file} --endpoints {}",
        unrelated.endpoint
    ));
    cli.ok("put app/b ours");

    let revert = format!("revert app/ --prefix --from {file}");
    for line in [&revert, &format!("restore-namespace shop --from {file}")] {
        assert_has(
            &cli.fails(&format!("{line} --yes")),
            "confirm them with --cluster-id=",
        );
        assert_has(
            &cli.fails(&format!("{line} --yes --cluster-id=1")),
            "nothing was written",
        );
    }
    assert_eq!(cli.ok("get app/ --prefix").out, "app/b\nours\n");
    cli.ok(suggested(&cli.ok(&revert).err));
    assert_eq!(cli.ok("get app/ --prefix").out, "app/a\ntheirs\n");
}

/// Makes random writes, and returns the revision of the last one.
async fn write_randomly(client: &mut Client, rng: &mut StdRng) -> i64 {
    let mut revision = 0;
    for _ in 0..rng.random_range(1..30) {
        let key = format!(
            "{}/{}",
            ["k", "k", "k", "other"][rng.random_range(0..4)],
            rng.random_range(0..25)
        );
        let request = match rng.random_range(0..8) {
            0 => Request::Put(attach(&key, LEASE)),
            1 | 2 => delete(&key),
            _ => Request::Put(put_request(key.as_bytes(), &[rng.random_range(0..4)])),
        };
        revision = client.call(request).await.unwrap().revision();
    }
    revision
}

/// Reverts to random revisions. Every other revert is then undone, and the rest race with a writer.
async fn revert_randomly(rounds: u64) {
    let seed = from_env("PONTOON_SEED", 1);
    println!("PONTOON_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let cluster = Cluster::start_with(1, &["--max-txn-ops", "5"]).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    Leases::new(&cli.endpoint).grant(LEASE, 3600).await.unwrap();

    for round in 0..rounds {
        let last = write_randomly(&mut client, &mut rng).await;
        let target = rng.random_range(1..=last);
        let then = read(&mut client, target).await;
        let now = read(&mut client, last).await;
        let mut expected = values(&mut client, last).await;
        for key in then.keys().chain(now.keys()).filter(|key| key.starts_with(b"k/")) {
            match (then.get(key), now.get(key)) {
                (Some(kv), _) | (_, Some(kv)) if kv.lease != 0 => {}
                (Some(kv), _) => drop(expected.insert(key.clone(), kv.value.clone())),
                (None, _) => drop(expected.remove(key)),
            }
        }

        let line = format!("revert k/ --prefix --rev {target} --keep-after {last} --in-batches --yes");
        if round % 2 == 0 {
            let applied = assert_exit_code_matches_skips(&cli.command(&line).output().unwrap());
            assert_eq!(values(&mut client, 0).await, expected, "{line}");
            if applied.out.contains("Reverted") {
                cli.ok(&format!("{} --in-batches --yes", suggested(&applied.err)));
            }
            assert_eq!(
                values(&mut client, 0).await,
                values(&mut client, last).await,
                "undo of {line}"
            );
        } else {
            expected.extend(revert_during_writes(&cli, &mut client, &line, &mut rng).await);
            assert_eq!(values(&mut client, 0).await, expected, "{line}");
        }
    }
}

/// Runs a revert concurrently with puts, and returns what was put.
async fn revert_during_writes(
    cli: &Cli,
    client: &mut Client,
    line: &str,
    rng: &mut StdRng,
) -> BTreeMap<Bytes, Bytes> {
    let mut command = cli.command(line);
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut written = BTreeMap::new();
    // The puts begin once the revert has read the current state, so that they race with its transactions.
    let mut stdout = BufReader::new(child.stdout.take().unwrap());
    stdout.read_line(&mut String::new()).unwrap();
    for _ in 0..5 {
        let key = format!("k/{}", rng.random_range(0..25));
        client.put(&key, "theirs").await.unwrap();
        written.insert(key.into(), "theirs".into());
    }
    assert_exit_code_matches_skips(&child.wait_with_output().unwrap());
    written
}

#[track_caller]
fn assert_exit_code_matches_skips(output: &std::process::Output) -> Printed {
    let printed = Printed::of(output);
    let has_skipped = printed.err.contains("it skipped") || printed.err.contains("written: skipped");
    assert_eq!(output.status.code(), Some(has_skipped.into()), "{}", printed.err);
    assert!(has_skipped || !printed.out.contains("skip  "), "{}", printed.out);
    printed
}

#[test]
#[ignore = "gate"]
async fn random_reverts_match_the_model() {
    revert_randomly(6).await;
}

#[test]
#[ignore = "slow"]
async fn many_random_reverts_match_the_model() {
    revert_randomly(stressed(80)).await;
}

#[test]
#[ignore = "gate"]
async fn undo_of_batches_keeps_earlier_and_later_writes() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    cli.ok("put k/lost v");
    cli.ok("del k/lost");
    cli.ok("put k/earlier v");
    let applied = cli.skips("revert k/ --prefix --rev 2 --keep-after 3 --in-batches --yes");
    cli.ok("put k/later v");
    cli.ok(&format!("{} --yes", suggested(&applied.err)));
    assert_eq!(cli.ok("get k/ --prefix").out, "k/earlier\nv\nk/later\nv\n");
}

#[test]
#[ignore = "gate"]
async fn batches_count_keys_whose_lease_ends_after_the_plan() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let granted = cli.ok("lease grant 600").out;
    let lease = granted.split(' ').nth(1).unwrap();
    for key in long_keys(50) {
        cli.ok(&format!("put {key} v --lease {lease}"));
    }
    cli.ok("del k/ --prefix");
    let revert = PausedRevert::start(
        &cli,
        "revert k/ --prefix --rev 51 --with-leases --in-batches --yes",
    );
    cli.ok(&format!("lease revoke {lease}"));
    assert!(revert.skips().out.contains("Reverted no keys; skipped 50"));
}

#[test]
async fn printed_command_changes_no_other_cluster() {
    let (staging, production) = tokio::join!(Cluster::start(1), Cluster::start(1));
    for cluster in [&staging, &production] {
        cluster.client(0).put("k", "old").await.unwrap();
        cluster.client(0).put("k", "new").await.unwrap();
    }
    let plan = Cli::of(&staging).ok("revert k --rev 2");
    assert_has(
        &Cli::of(&production).fails(suggested(&plan.err)),
        "but the endpoints belong to cluster",
    );
    assert_eq!(production.client(0).get("k").await.unwrap().unwrap(), "new");
}
