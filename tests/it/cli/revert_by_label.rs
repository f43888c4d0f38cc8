//! Labels, and the undos that they make exact.

use std::process::Command;

use serde_json::{Value, json};

use super::history::{Cli, assert_has, put_all};
use super::revert::{LEASE, PausedRevert, long_keys, read, suggested};
use crate::archive::Archive;
use crate::support::author::Author;
use crate::support::cluster::Cluster;
use crate::support::http::ask;
use crate::support::leases::Leases;
use crate::support::rpc::enable_auth;

fn json(cli: &Cli, line: &str) -> Value {
    serde_json::from_str(&cli.ok(&format!("{line} -w json")).out).unwrap()
}

#[test]
async fn every_interface_labels_its_writes() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let url = &cli.endpoint;
    cli.ok("put k/none v");
    cli.ok("put k/flag v --write-label flag");
    let from_variable = cli
        .command("del k/flag")
        .env("PONTOONCTL_WRITE_LABEL", "variable")
        .status();
    assert!(from_variable.unwrap().success());
    let client: pontoon::client::Client = url.parse().unwrap();
    let labeled = client.with_label(&"client".parse().unwrap());
    labeled.set("k/client", "v").await.unwrap();
    ask(
        url,
        "PUT",
        "/kv/k/http",
        &[("Pontoon-Label", "<b>http</b>")],
        b"v",
    )
    .await;
    let put = json!({"key": "ay9nYXRld2F5"}).to_string();
    ask(
        url,
        "POST",
        "/v3/kv/put",
        &[("Pontoon-Label", "flag")],
        put.as_bytes(),
    )
    .await;
    for invalid in [&"x".repeat(65), "a\tb"] {
        let refused = ask(url, "PUT", "/kv/k/refused", &[("Pontoon-Label", invalid)], b"v").await;
        assert_eq!(refused.status, 400);
        assert_has(&refused.text(), "1 to 64 printable ASCII characters");
    }

    let labels = |line| {
        let changes = json(&cli, line)["changes"].as_array().unwrap().clone();
        Value::from_iter(changes.iter().map(|change| change["stamp"]["label"].clone()))
    };
    assert_eq!(
        labels("history k/ --prefix"),
        json!(["flag", "<b>http</b>", "client", "variable", "flag", null])
    );
    assert_eq!(
        labels("history k/ --prefix --label flag"),
        json!(["flag", "flag"])
    );
    assert_eq!(
        labels("history k/ --prefix --label client --label flag --limit 2"),
        json!(["flag", "client"])
    );
    assert_has(
        &cli.ok("history k/ --prefix --summary").out,
        "127.0.0.1  variable     k/flag deleted",
    );
    assert!(!cli.ok("history k/none").out.contains("LABEL"));
    let newest = &json(&cli, "history k/ --prefix --by-label")["labels"][0];
    assert_eq!(
        [
            &newest["first_revision"],
            &newest["last_revision"],
            &newest["puts"]
        ],
        [3, 7, 2]
    );
}

/// The other client has the operator's address, and writes between the batches.
#[test]
#[ignore = "gate"]
async fn undo_of_a_revert_keeps_writes_from_the_same_address() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    put_all(
        &mut client,
        &Vec::from_iter((0..2000).map(|key| format!("k/{key}"))),
        b"old",
    )
    .await;
    cli.ok("del k/ --prefix");
    let mut command = cli.command("revert k/ --prefix --rev 21 --keep-after 22 --in-batches --yes");
    let reverting = tokio::task::spawn_blocking(move || command.output().unwrap());
    let mut theirs = 0;
    while !reverting.is_finished() {
        client.put(&format!("k/theirs/{theirs}"), "v").await.unwrap();
        theirs += 1;
    }
    let stderr = String::from_utf8(reverting.await.unwrap().stderr).unwrap();
    assert_has(suggested(&stderr), "--label=undo-21-");
    cli.ok(&format!("{} --in-batches --yes", suggested(&stderr)));
    assert_eq!(read(&mut client, 0).await.len(), theirs);
}

#[test]
#[ignore = "gate"]
async fn undos_stack_although_the_operator_is_the_author() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    for line in [
        "put k/1 good",
        "put k/2 good",
        "del k/1",
        "put k/1 bad --write-label v2",
        "put k/2 bad --write-label v2",
    ] {
        cli.ok(line);
    }
    cli.ok("revert k/ --prefix --rev 3 --label v2 --yes");
    let undone = cli.ok("revert k/ --prefix --rev 3 --author 127.0.0.1 --yes");
    assert_has(&undone.err, "--author does not select undos");
    assert_eq!(cli.ok("get k/ --prefix --print-value-only").out, "good\ngood\n");
}

#[test]
#[ignore = "gate"]
async fn interrupted_undo_of_a_rename_keeps_every_record_and_can_be_taken_back() {
    let cluster = Cluster::start_with(1, &["--max-txn-ops=100", "--max-request-bytes=1MiB"]).await;
    let cli = Cli::of(&cluster);
    let mut client = cluster.client(0);
    let names = |name: &str| Vec::from_iter(long_keys(60).iter().map(|key| key.replace("k/", name)));
    put_all(&mut client, &names("k/old/"), b"v").await;
    // This pair sorts last, and fits into a request only without the guard that repeats its key.
    client
        .put(&names("k/old/z")[0], &"v".repeat(1_044_000))
        .await
        .unwrap();
    put_all(&mut client, &names("k/new/"), b"v").await;
    cli.ok("del k/old/ --prefix");
    let renamed = Vec::from_iter(read(&mut client, 0).await.into_keys());

    let stopped = PausedRevert::start(&cli, "revert k/ --prefix --rev 3 --in-batches --yes").fails();
    assert_has(&stopped, "The revert stopped after 60 of 121 keys. To resume:");
    assert_eq!(read(&mut client, 0).await.len(), 120);
    assert_eq!(stopped.matches("To take it back instead").count(), 2, "{stopped}");
    cli.ok(&format!("{} --yes", suggested(&stopped)));
    assert_eq!(Vec::from_iter(read(&mut client, 0).await.into_keys()), renamed);

    // The keys that were taken back have not been changed by another client, so they must not be skipped.
    let resume = stopped
        .lines()
        .find(|line| line.starts_with("To resume"))
        .unwrap();
    assert_has(
        &cli.fails(suggested(resume)),
        "The revert stopped after 60 of 121 keys",
    );
}

#[test]
#[ignore = "gate"]
async fn undo_from_the_archive_keeps_other_writes_and_refuses_a_gap() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    let archive = Archive::of(&cluster);
    let archiver = archive.start(&[]);
    for line in ["put k/host good", "put k/gone good", "put k/kept old"] {
        cli.ok(line);
    }
    archive.await_revision(4).await;
    let time = cli.time_of("k/kept").await;
    for line in ["put k/host bad", "del k/gone", "put k/kept bad"] {
        cli.ok(&format!("{line} --write-label v2"));
    }
    cli.ok("put k/new theirs");
    archive.await_revision(8).await;
    drop(archiver);
    cli.ok("compact 8");
    cli.ok("put k/kept theirs");

    let location = &archive.location;
    assert_has(
        &cli.fails("revert k/ --prefix --rev 4 --label v2"),
        "add --archive",
    );
    assert_has(
        &cli.ok(&format!("history k/ --prefix --by-label --archive {location}"))
            .out,
        "v2     2     1",
    );
    let everyone = cli.ok(&format!("revert k/ --prefix --rev 4 --archive {location}"));
    assert_has(
        &everyone.err,
        "It discards changes to 3 keys by 127.0.0.1 with the label v2.",
    );
    let plan = cli.ok(&format!(
        "revert k/ --prefix --at {time} --label v2 --archive {location}"
    ));
    cli.skips(suggested(&plan.err));
    assert_eq!(
        cli.ok("get k/ --prefix --print-value-only").out,
        "good\ngood\ntheirs\ntheirs\n"
    );

    cli.ok("compact 10");
    assert_has(
        &cli.fails(suggested(&plan.err)),
        "after revision 8 are missing from the archive",
    );
}

#[test]
#[ignore = "gate"]
async fn selection_that_matches_nothing_fails_and_a_plan_names_hidden_writers() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let cli = Cli::of(&cluster);
    for line in [
        "role add app",
        "role grant-permission app readwrite k/ --prefix",
        "user add ann:a",
        "user grant-role ann app",
    ] {
        cli.ok(line);
    }
    cli.ok("put k/1 good");
    enable_auth(&cli.endpoint, "word").await;
    let deploy = Author::log_in(&cli.endpoint, "root")
        .await
        .add_user("deploy")
        .await;
    deploy.labeled("v2").write("k/1", Some("bad")).await;

    for options in [
        "k/ --prefix --author deploy --user ann:a",
        "k/ --prefix --author Deploy --user root:word",
        "k/ --prefix --author deploy --author Deploy --user root:word",
        "k/ --prefix --author deploy --label v1 --user root:word",
        "k/ --author deploy --user root:word",
    ] {
        assert_has(
            &cli.fails(&format!("revert {options} --rev 2 --yes")),
            "was found after revision 2",
        );
    }
    let plan = cli.ok("revert k/ --prefix --rev 2 --user ann:a");
    assert_has(
        &plan.out,
        "k/1  bad -> good  (changed by another user with the label v2)",
    );
    assert_has(
        &cli.ok("revert k/ --prefix --rev 2 --label v2 --yes --user ann:a")
            .out,
        "Reverted 1 key",
    );
}

#[test]
#[ignore = "gate"]
async fn name_of_both_a_user_and_a_client_is_refused() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let cli = Cli::of(&cluster);
    enable_auth(&cli.endpoint, "word").await;
    let root = Author::log_in(&cli.endpoint, "root").await;
    root.write("k/root", Some("v")).await;
    root.add_user("127.0.0.1").await.write("k/user", Some("v")).await;
    let undo = |name| format!("revert k/ --prefix --rev 1 --author {name} --yes --user root:word");
    assert_has(
        &cli.fails(&undo("127.0.0.1")),
        "write 127.0.0.1@ to select the user",
    );
    cli.ok(&undo("127.0.0.1@"));
    assert_eq!(root.list("k/").await, "k/root\tv\n");
}

#[test]
#[ignore = "gate"]
async fn plan_that_would_lose_a_record_must_be_reviewed() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    Leases::new(&cli.endpoint).grant(LEASE, 600).await.unwrap();
    cli.ok("put reload/1 good");
    cli.ok(&format!("put rename/old record --lease {LEASE}"));
    for line in [
        "del reload/1",
        "put reload/1 bad",
        "put rename/new record",
        "del rename/old",
    ] {
        cli.ok(&format!("{line} --write-label v2"));
    }
    for (prefix, warning, skips) in [
        ("reload/", "deleted keys here at revision 4", false),
        ("rename/", "neither name", true),
    ] {
        let refused = cli.fails(&format!("revert {prefix} --prefix --rev 4 --label v2 --yes"));
        assert_has(&refused, warning);
        let confirm = if skips { Cli::skips } else { Cli::ok };
        assert_has(&confirm(&cli, suggested(&refused)).out, "Reverted 1 key");
    }
}

#[test]
#[ignore = "gate"]
async fn archive_of_a_discarded_history_is_refused() {
    let mut cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    cli.ok("put k good");
    cluster.terminate(0).await;
    let (data, copy) = (cluster.members[0].data_dir(), cluster.dir().join("copy"));
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([&data, &copy])
            .status()
            .unwrap()
            .success()
    );
    cluster.restart(0).await;
    let archive = Archive::of(&cluster);
    let archiver = archive.start(&[]);
    cli.ok("put k bad --write-label v2");
    archive.await_revision(3).await;
    drop(archiver);
    cluster.terminate(0).await;
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&copy, &data).unwrap();
    cluster.restart(0).await;
    cli.ok("put k theirs");

    let undo = format!("revert k --rev 2 --label v2 --archive {} --yes", archive.location);
    assert_has(&cli.fails(&undo), "no change with the label v2");
    cli.ok("compact 3");
    assert_has(
        &cli.fails(&undo),
        "the archive differs from the cluster at revision 3",
    );
}
