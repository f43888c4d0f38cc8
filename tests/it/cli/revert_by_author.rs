//! `revert --author` and `--regrant-leases`, and undos that build on each other.

use serde_json::Value;

use super::history::{Cli, assert_has, put_all};
use super::revert::{LEASE, PausedRevert, long_keys, read, suggested};
use crate::support::author::Author;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::leases::{Leases, attach};
use crate::support::process::wait_for;
use crate::support::rpc::{Request, enable_auth};
use crate::support::workload::delete;

#[test]
async fn revert_by_author_keeps_other_authors_writes() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let cli = Cli::of(&cluster);
    enable_auth(&cli.endpoint, "word").await;
    let root = Author::log_in(&cli.endpoint, "root").await;
    let script = root.add_user("script").await;
    for (author, key, value) in [
        (&root, "k/deleted", Some("theirs")),
        (&script, "k/deleted", None),
        (&script, "k/fixed", Some("bad")),
        (&root, "k/fixed", Some("theirs")),
        (&script, "k/own", Some("bad")),
        (&root, "k/unrelated", Some("theirs")),
    ] {
        author.write(key, value).await;
    }

    let expected = "\
create  k/deleted  theirs
skip    k/fixed  changed by another author  (root@127.0.0.1)
delete  k/own  bad
Plan to undo the changes by script after revision 1: 1 to create, 0 to update, 1 to delete, 1 skipped
Reverted 2 keys at revision 8
";
    let applied = cli.skips("revert k/ --prefix --rev 1 --author script\t --yes --user root:word");
    assert_eq!(applied.out, expected);
    assert_has(suggested(&applied.err), "--rev 7 --label=undo-2-7-");
}

/// The former owner's renewals must keep failing, or it would not notice that it has lost its locks.
async fn assert_replaced(leases: &mut Leases, ttl: i64) {
    assert_eq!(leases.keep_alive(&[LEASE]).await.unwrap()[0].ttl, 0);
    let [replacement] = &leases.list().await.unwrap().leases[..] else {
        panic!("expected one lease")
    };
    let lease = leases.times(replacement.id, true).await.unwrap();
    assert_eq!((lease.granted_ttl, lease.keys.len()), (ttl, 1));
}

#[test]
#[ignore = "gate"]
async fn keys_of_a_revoked_lease_are_restored_and_removed_again() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    let mut leases = Leases::new(&cli.endpoint);
    leases.grant(LEASE, 600).await.unwrap();
    client.call(Request::Put(attach("k", LEASE))).await.unwrap();
    leases.revoke(LEASE).await.unwrap();

    let advice = cli.ok("revert k --rev 2").err;
    assert!(
        advice.contains("add --regrant-leases") && !advice.contains("--with-leases"),
        "{advice}"
    );
    let plan = cli.ok("revert k --rev 2 --regrant-leases 900");
    assert!(leases.list().await.unwrap().leases.is_empty());
    let applied = cli.ok(suggested(&plan.err));
    assert_has(&applied.err, "Their keys expire at");
    assert_replaced(&mut leases, 900).await;

    cli.ok(&format!("{} --yes", suggested(&applied.err)));
    assert_eq!(client.get("k").await.unwrap(), None);
}

#[test]
#[ignore = "gate"]
async fn key_created_and_deleted_after_the_plan_stays_deleted() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    let keys = long_keys(60);
    put_all(&mut client, &keys, b"old").await;
    cli.ok("del k/ --prefix");

    let at_once = PausedRevert::start(&cli, "revert k/ --prefix --rev 2 --yes");
    let in_batches = PausedRevert::start(&cli, "revert k/ --prefix --rev 2 --in-batches --yes");
    client.put(&keys[5], "theirs").await.unwrap();
    client.call(delete(&keys[5])).await.unwrap();
    assert_has(&at_once.fails(), "nothing was written");
    assert_has(&in_batches.skips().out, "Reverted 59 keys");
    assert_eq!(client.get(&keys[5]).await.unwrap(), None);
}

#[test]
#[ignore = "gate"]
async fn undos_stack_unless_another_author_returned_the_key() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let cli = Cli::of(&cluster);
    enable_auth(&cli.endpoint, "word").await;
    let root = Author::log_in(&cli.endpoint, "root").await;
    let (script, deploy) = (root.add_user("script").await, root.add_user("deploy").await);
    let app = root.add_user("app").await;
    for (author, value) in [(&app, Some("good")), (&script, None), (&deploy, Some("bad"))] {
        for key in ["k/finished", "k/stacked"] {
            author.write(key, value).await;
        }
    }
    app.write("k/finished", None).await;
    let undo = |author| format!("revert k/ --prefix --rev 3 --author {author} --yes --user root:word");

    assert_has(&cli.fails(&undo("script")), "Nothing was written: skipped 2 keys");
    cli.ok(&undo("deploy"));
    assert_has(
        &cli.skips(&undo("script")).out,
        "k/finished  changed by another author",
    );
    assert_eq!(root.list("k/").await, "k/stacked\tgood\n");
}

#[test]
#[ignore = "gate"]
async fn callers_later_writes_are_not_taken_for_undos() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let cli = Cli::of(&cluster);
    enable_auth(&cli.endpoint, "word").await;
    let root = Author::log_in(&cli.endpoint, "root").await;
    let (deploy, app) = (root.add_user("deploy").await, root.add_user("app").await);
    for key in ["k/confirmed", "k/repeated", "k/toggled"] {
        deploy.write(key, Some("on")).await;
    }
    app.write("k/confirmed", Some("off")).await;
    root.write("k/toggled", Some("off")).await;
    for key in ["k/confirmed", "k/confirmed", "k/repeated", "k/toggled"] {
        root.write(key, Some("on")).await;
    }
    let undo = "revert k/ --prefix --rev 1 --author deploy --yes --user root:word";
    assert_has(&cli.fails(undo), "Nothing was written: skipped 3 keys");
    assert_eq!(root.list("k/").await.lines().count(), 3);
}

#[test]
#[ignore = "gate"]
async fn repeated_delete_by_the_caller_is_not_taken_for_an_undo() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let cli = Cli::of(&cluster);
    enable_auth(&cli.endpoint, "word").await;
    let root = Author::log_in(&cli.endpoint, "root").await;
    let app = root.add_user("app").await;
    for value in ["old", "new"] {
        app.write("k", Some(value)).await;
        root.write("k", None).await;
    }
    let undo = "revert k --rev 2 --keep-after 3 --author root --yes --user root:word";
    assert_has(&cli.fails(undo), "Nothing was written: skipped 1 key");
    assert_eq!(root.list("k").await, "");
}

#[test]
#[ignore = "gate"]
async fn undo_by_author_keeps_the_authors_lock() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    Leases::new(&cli.endpoint).grant(LEASE, 600).await.unwrap();
    for key in ["k/node", "k/lock/7"] {
        client.call(Request::Put(attach(key, LEASE))).await.unwrap();
    }
    let undone = cli.skips("revert k/ --prefix --rev 1 --author 127.0.0.1 --with-leases --yes");
    assert_has(&undone.out, "k/lock/7  is a lock");
    assert_eq!(
        Vec::from_iter(read(&mut client, 0).await.into_keys()),
        ["k/lock/7"]
    );
}

#[test]
#[ignore = "timing"]
async fn short_regranted_lease_is_reported_and_its_expiry_is_no_author() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    let mut leases = Leases::new(&cli.endpoint);
    leases.grant(LEASE, 600).await.unwrap();
    for key in ["k/node", "k/lock/7"] {
        client.call(Request::Put(attach(key, LEASE))).await.unwrap();
    }
    leases.revoke(LEASE).await.unwrap();
    let undo =
        |ttl| format!("revert k/ --prefix --rev 3 --keep-after 4 --author 127.0.0.1 --regrant-leases {ttl}");

    assert_has(
        &cli.skips(&format!("{} --yes", undo(5))).out,
        "k/lock/7  was a lock",
    );
    assert_has(
        &cli.ok(&undo(900)).err,
        " is still alive, so it keeps its TTL of 5 s",
    );
    let has_expired = || async {
        cluster
            .client(0)
            .get("k/node")
            .await
            .unwrap()
            .is_none()
            .then_some(())
    };
    wait_for(PATIENCE, "the lease to expire", has_expired).await;
    assert_has(&cli.skips(&format!("{} --yes", undo(900))).out, "Reverted 1 key");
    assert_replaced(&mut leases, 900).await;
}

#[test]
#[ignore = "gate"]
async fn advice_at_the_quota_warns_that_compaction_ends_an_undo() {
    let cluster = Cluster::start_with(1, &["--quota-backend-bytes=4MiB"]).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    let value = "v".repeat(200_000);
    client.put("k", &value).await.unwrap();
    cli.ok("del k");
    while client.put("filler", &value).await.is_ok() {}

    assert_has(
        &cli.fails("revert k --rev 2 --yes"),
        "Do not compact past revision 2",
    );
    assert_has(&cli.ok("explain no-space").out, "undo");
    let findings: Vec<Value> =
        serde_json::from_slice(&cli.command("doctor -w json").output().unwrap().stdout).unwrap();
    let advice = findings.iter().map(|finding| finding["next"].as_str().unwrap());
    let compactions = Vec::from_iter(advice.filter(|next| next.contains("pontoon compaction")));
    assert!(!compactions.is_empty(), "{findings:?}");
    for next in compactions {
        assert_has(next, "history that an undo needs");
    }
}
