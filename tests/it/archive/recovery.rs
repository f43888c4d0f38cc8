//! Running the archiver on a directory, and recovering from its archive.

use pontoon::pb::etcdserverpb::lease_client::LeaseClient;
use pontoon::pb::etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest};

use super::*;
use crate::storage::backup::call;
use crate::support::etcd::Etcd;
use crate::support::http;
use crate::support::memory::memory_dir;
use crate::support::rpc::{Request, channel, enable_auth, put_request};

/// Writes puts, a deletion and a key on lease 7, and returns the last revision.
async fn write_history(cluster: &Cluster, archive: &Archive) -> i64 {
    let mut client = cluster.client(0);
    let mut leases = LeaseClient::new(channel(&cluster.members[0].client_url));
    leases
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 5000 })
        .await
        .unwrap();
    let leased = PutRequest {
        lease: 7,
        ..put_request(b"lock", b"held")
    };
    call(&mut client, Request::Put(leased)).await;
    for (key, value) in [("app/a", "first"), ("app/b", "kept"), ("app/a", "second")] {
        client.put(key, value).await.unwrap();
    }
    succeeds(archive.pontoon(&["del", "app/", "--prefix"])).await;
    client.put("app/a", "third").await.unwrap()
}

#[test]
async fn extract_equals_a_read_at_every_revision() {
    let (mut cluster, archive, _archiver) = archived_member(&[]).await;
    let last = write_history(&cluster, &archive).await;
    archive.await_revision(last).await;
    assert_eq!(archive.status().await["lag_revisions"], 0);
    wait_for(PATIENCE, "the metric", || async {
        let metrics = http::get(&cluster.members[0].client_url, "/metrics").await.text();
        metrics
            .contains(&format!("\npontoon_archived_revision {last}\n"))
            .then_some(())
    })
    .await;
    succeeds(archive.command("verify", &[])).await;
    for revision in 1..=last {
        let file = archive.extract(&["--rev", &revision.to_string()]).await;
        assert_eq!(
            pairs_in(&file),
            read_at(&cluster, revision).await,
            "at {revision}"
        );
    }
    let error = archive.extract_fails(&["--rev", "1000"]).await;
    assert!(error.contains(&format!("ends at revision {last}")), "{error}");

    let expected = read_at(&cluster, last).await;
    let history = succeeds(archive.pontoon(&["history", "lock"])).await;
    destroy(&mut cluster);
    restore(&mut cluster, &archive.extract(&[]).await).await;
    assert_eq!(read_at(&cluster, last).await, expected);
    let restored = succeeds(archive.pontoon(&["history", "lock"])).await;
    assert_eq!(restored.lines().nth(1), history.lines().nth(1));
    let mut leases = LeaseClient::new(channel(&cluster.members[0].client_url));
    let lease = leases
        .lease_time_to_live(LeaseTimeToLiveRequest { id: 7, keys: false })
        .await;
    assert_eq!(lease.unwrap().into_inner().granted_ttl, 5000);
}

#[test]
#[ignore = "gate"]
async fn time_resolves_to_the_revision_that_was_current() {
    let (cluster, archive, archiver) = archived_member(&[]).await;
    let before = cluster.client(0).put("k", "before").await.unwrap();
    let time = jiff::Timestamp::now().to_string();
    archive.await_revision(before).await;
    cluster.client(0).put("k", "after").await.unwrap();
    archiver.terminate().await;
    assert_eq!(
        pairs_in(&archive.extract(&["--at", &time]).await)[0].value,
        "before"
    );
    // The archiver has stopped, so later times are unknown.
    let complete = archive.status().await["complete_until"]
        .as_str()
        .unwrap()
        .to_string();
    assert_eq!(
        pairs_in(&archive.extract(&["--at", &complete]).await)[0].value,
        "after"
    );
    let error = archive.extract_fails(&["--at", "now"]).await;
    assert!(
        error.contains(&format!("complete only up to {complete}")),
        "{error}"
    );
    let error = archive.extract_fails(&["--at", "2099-01-01"]).await;
    assert!(error.contains("in the future"), "{error}");
    let error = archive.extract_fails(&["--at", "1h"]).await;
    assert!(error.contains("precedes the archive"), "{error}");
}

#[test]
#[ignore = "gate"]
async fn status_includes_the_times_before_the_first_base() {
    let cluster = Cluster::start(1).await;
    cluster.client(0).put("k", "first").await.unwrap();
    let before_base = jiff::Timestamp::now();
    let last = cluster.client(0).put("k", "second").await.unwrap();
    let archive = Archive::of(&cluster);
    let _archiver = archive.start(&[]);
    archive.await_revision(last).await;
    let status = archive.status().await;
    let first_time = status["periods"][0]["first_time"].as_str().unwrap();
    assert!(first_time.parse::<jiff::Timestamp>().unwrap() <= before_base);
    assert_eq!(pairs_in(&archive.extract(&["--at", first_time]).await).len(), 1);
}

#[test]
#[ignore = "gate"]
async fn compacted_keys_are_listed_and_reverted_from_the_archive() {
    let (cluster, archive, archiver) = archived_member(&[]).await;
    let last = write_history(&cluster, &archive).await;
    archiver.terminate().await;
    cluster.client(0).compact(last).await.unwrap();
    let history = ["history", "app/a", "--archive", &archive.location];
    let listed = succeeds(archive.pontoon(&history)).await;
    let positions = ["third", "second", "first"].map(|value| listed.find(value).expect(&listed));
    assert!(positions.is_sorted(), "{listed}");
    for (filter, is_found) in [
        ("--author=127.0.0.1", true),
        ("--author=nobody", false),
        ("--deletes", false),
        ("--until=1h", false),
    ] {
        let filtered = succeeds(archive.pontoon(&[&history[..], &[filter]].concat())).await;
        assert_eq!(filtered.contains("third"), is_found, "{filter}: {filtered}");
    }
    let limited = succeeds(archive.pontoon(&[&history[..], &["--limit", "1"]].concat())).await;
    assert!(
        limited.contains("third") && !limited.contains("second"),
        "{limited}"
    );

    let file = archive.extract(&["--rev", &(last - 2).to_string()]).await;
    succeeds(archive.pontoon(&["revert", "app/", "--prefix", "--from", text(&file), "--yes"])).await;
    assert_eq!(cluster.client(0).get("app/a").await.unwrap().unwrap(), "second");
    assert_eq!(cluster.client(0).get("app/b").await.unwrap().unwrap(), "kept");
}

#[test]
#[ignore = "gate"]
async fn standby_takes_over_after_a_shutdown_that_flushes() {
    let (cluster, archive, active) = archived_member(&["--interval", "1h"]).await;
    let standby = archive.start(&[]);
    standby.await_logged("became a standby").await;
    // Neither archiver has written a revision.
    assert_eq!(cluster.client(0).put("a", "1").await.unwrap(), 2);
    signal(&standby.child, "STOP");
    active.terminate().await;
    assert_eq!(archive.status().await["lag_revisions"], 0);
    signal(&standby.child, "CONT");
    archive
        .await_revision(cluster.client(0).put("b", "2").await.unwrap())
        .await;
    assert_eq!(archive.status().await["bases"], 1);
    succeeds(archive.command("verify", &[])).await;
}

#[test]
#[ignore = "timing"]
async fn old_files_expire_only_when_two_later_bases_exist() {
    let (cluster, archive, archiver) = archived_member(&["--keep", "50ms"]).await;
    let mut last = 0;
    for value in ["1", "2", "3"] {
        last = cluster.client(0).put("k", value).await.unwrap();
        archive.await_revision(last).await;
    }
    archiver.terminate().await;
    assert_eq!(archive.status().await["periods"][0]["first_revision"], 1);
    let archiver = archive.start(&["--keep", "50ms", "--base-interval", "50ms"]);
    archiver.await_logged("stored a base").await;
    cluster.client(0).put("k", "4").await.unwrap();
    archiver.await_logged("deleted expired files").await;
    archiver.terminate().await;
    let manifests = Vec::from_iter(
        archive
            .files("base")
            .into_iter()
            .filter(|file| name(file).ends_with(".done")),
    );
    assert_eq!(manifests.len(), 2);
    for oldest in [&manifests[0], &archive.files("changes")[0]] {
        assert!(name(oldest).starts_with(&format!("{last:019}")), "{oldest:?}");
    }
    succeeds(archive.command("verify", &[])).await;
    assert_eq!(pairs_in(&archive.extract(&[]).await)[0].value, "4");
}

#[test]
#[ignore = "gate"]
async fn users_are_restored_and_outdated_ones_cause_a_warning() {
    let (mut cluster, archive, archiver) = archived_member(&[]).await;
    archiver.terminate().await;
    cluster.client(0).put("k", "v").await.unwrap();
    enable_auth(&cluster.members[0].client_url, "secret").await;
    let error = fails(archive.command("run", &[])).await;
    assert!(error.contains("user name is empty"), "{error}");
    let archiver = archive.start(&["--user", "root:secret"]);
    archive.await_revision(2).await;
    archiver.terminate().await;
    let old = archive.dir.join("old.db");
    let output = succeeds(archive.command("extract", &["--rev", "1", text(&old)])).await;
    assert!(output.contains("users and roles may be older"), "{output}");

    destroy(&mut cluster);
    restore(&mut cluster, &archive.extract(&[]).await).await;
    wait_for(PATIENCE, "root to read the key", || async {
        let output = run(archive.pontoon(&["get", "k", "--user", "root:secret"])).await;
        (output.stdout == b"k\nv\n").then_some(())
    })
    .await;
    fails(archive.pontoon(&["get", "k"])).await;
}

#[test]
#[ignore = "gate"]
async fn user_deleted_during_an_outage_is_dated_by_its_change() {
    let (cluster, archive, archiver) = archived_member(&[]).await;
    wait_for(PATIENCE, "feature level 8", || async {
        let metrics = http::get(&cluster.members[0].client_url, "/metrics").await.text();
        metrics.contains("\npontoon_feature_level 8\n").then_some(())
    })
    .await;
    succeeds(archive.pontoon(&["user", "add", "former", "--no-password"])).await;
    archiver.terminate().await;
    let before = cluster.client(0).put("k", "1").await.unwrap();
    cluster.client(0).put("k", "2").await.unwrap();
    succeeds(archive.pontoon(&["user", "delete", "former"])).await;
    let after = cluster.client(0).put("k", "3").await.unwrap();
    let _archiver = archive.start(&[]);
    archive
        .await_revision(cluster.client(0).put("k", "4").await.unwrap())
        .await;
    for (revision, has_user) in [(before, true), (after, false)] {
        let file = archive.dir.join("then.db");
        let output =
            succeeds(archive.command("extract", &["--rev", &revision.to_string(), text(&file)])).await;
        let records = pontoon::internals::Backup::open(&file, false)
            .unwrap()
            .unversioned_records()
            .unwrap();
        assert_eq!(records.iter().any(|(key, _)| key == "Uformer"), has_user);
        assert_eq!(
            output.contains("users or roles changed later"),
            has_user,
            "{output}"
        );
    }
}

#[test]
#[ignore = "needs etcd"]
async fn etcd_restores_an_extract() {
    let (cluster, archive, archiver) = archived_member(&[]).await;
    // This revision is a deletion, so no live key has it.
    let revision = write_history(&cluster, &archive).await - 1;
    archiver.terminate().await;
    let file = archive.extract(&["--rev", &revision.to_string()]).await;
    let expected = read_at(&cluster, revision).await;
    let with_tool = |etcd: PathBuf| {
        let tools = ["etcdutl", "etcdctl"].map(|name| etcd.with_file_name(name));
        Some((tools.into_iter().find(|tool| tool.is_file())?, etcd))
    };
    let releases = Vec::from_iter(Etcd::binaries_by_version().into_values().filter_map(with_tool));
    assert!(
        !releases.is_empty(),
        "this test needs etcdutl or etcdctl in the same directory as etcd"
    );
    for (tool, etcd) in releases {
        println!("{}", tool.display());
        let dir = memory_dir();
        let mut command = Command::new(tool);
        command
            .env("ETCDCTL_API", "3")
            .args(["snapshot", "restore", text(&file), "--data-dir"]);
        command.arg(dir.path().join("data"));
        succeeds(command).await;
        let etcd = Etcd::start_in(&etcd, dir).await;
        assert_eq!(
            all(&mut etcd.client(), 0).await.unwrap(),
            (expected.clone(), revision)
        );
    }
}

fn listed(pairs: &[KeyValue]) -> String {
    let format = |kv: &KeyValue| format!("{}={}", kv.key.escape_ascii(), kv.value.escape_ascii());
    Vec::from_iter(pairs.iter().map(format)).join(" ")
}

/// The fixture is encrypted, and has a base at revision 3 followed by a put, a deletion and a leased key.
#[test]
async fn format_1_archive_stays_readable() {
    let cluster = Cluster::prepare(1, &[]).await;
    let archive = Archive::of(&cluster).with_key('a');
    crate::storage::fixtures::unpack("archive-1.tar.gz", Path::new(&archive.location));
    succeeds(archive.command("verify", &[])).await;
    for (revision, expected) in [("3", "a=1 b=1"), ("4", "a=2 b=1"), ("6", "a=2 leased=x")] {
        let pairs = pairs_in(&archive.extract(&["--rev", revision]).await);
        assert_eq!(listed(&pairs), expected);
    }
}

/// The fixture has a member's directory at revision 5 and its encrypted archive, both written by a7e4f08.
#[test]
async fn format_1_archive_continues_in_the_same_timeline() {
    let mut cluster = Cluster::prepare(1, &[]).await;
    let archive = Archive::of(&cluster).with_key('a');
    let fixture = cluster.dir().join("fixture");
    crate::storage::fixtures::unpack("archive-1-with-member.tar.gz", &fixture);
    std::fs::rename(fixture.join("archive"), &archive.location).unwrap();
    std::fs::rename(fixture.join("data"), cluster.members[0].data_dir()).unwrap();
    cluster.restart(0).await;

    let last = cluster.client(0).put("k", "new").await.unwrap();
    assert_eq!(last, 6);
    let archiver = archive.start(&["--base-interval", "100ms"]);
    archiver.await_logged("stored a base").await;
    archiver.terminate().await;
    assert_one_timeline_has_every_revision(&cluster, &archive, last).await;
}

async fn assert_one_timeline_has_every_revision(cluster: &Cluster, archive: &Archive, last: i64) {
    assert_eq!(std::fs::read_dir(&archive.location).unwrap().count(), 1);
    succeeds(archive.command("verify", &["--compare-cluster"])).await;
    for revision in 1..=last {
        let file = archive.extract(&["--rev", &revision.to_string()]).await;
        assert_eq!(pairs_in(&file), read_at(cluster, revision).await);
    }
}

/// The fixture is encrypted. Its first cluster wrote `k` = 1, 2 and `discarded`, was rolled back to revision
/// 3, and wrote 3. The second cluster was restored from that, and wrote 4.
#[test]
async fn format_2_archive_stays_readable() {
    let cluster = Cluster::prepare(1, &[]).await;
    let archive = Archive::of(&cluster).with_key('a');
    crate::storage::fixtures::unpack("archive-2.tar.gz", Path::new(&archive.location));
    succeeds(archive.command("verify", &[])).await;
    for (args, expected) in [(&["--rev", "2"][..], "1"), (&["--rev", "4"], "3"), (&[], "4")] {
        assert_eq!(pairs_in(&archive.extract(args).await)[0].value, expected);
    }
}

#[test]
async fn archive_of_0_3_0_verifies_and_restores() {
    assert_verifies_and_restores("archive-0.3.0.tar.gz").await;
}

#[test]
async fn archive_of_0_4_0_verifies_and_restores() {
    assert_verifies_and_restores("archive-0.4.0.tar.gz").await;
}

#[test]
async fn archive_of_0_5_0_verifies_and_restores() {
    assert_verifies_and_restores("archive-0.5.0.tar.gz").await;
}

#[test]
async fn archive_of_0_6_0_verifies_and_restores() {
    assert_verifies_and_restores("archive-0.6.0.tar.gz").await;
}

/// The release wrote the fixture without encryption, and a checkpoint of it. It has bases at revisions 3 and
/// 5. The leased key and the user `anna` were added after the second base.
async fn assert_verifies_and_restores(fixture: &str) {
    let mut cluster = Cluster::prepare(1, &[]).await;
    let archive = Archive::of(&cluster);
    crate::storage::fixtures::unpack(fixture, Path::new(&archive.location));
    let checkpoint = Path::new(&archive.location).join("checkpoint.json");
    assert!(checkpoint.exists());
    succeeds(archive.command("verify", &["--checkpoint", text(&checkpoint)])).await;
    for (revision, expected) in [("3", "a=1 b=1"), ("4", "a=2 b=1"), ("5", "a=2")] {
        assert_eq!(
            listed(&pairs_in(&archive.extract(&["--rev", revision]).await)),
            expected
        );
    }

    restore(&mut cluster, &archive.extract(&[]).await).await;
    assert_eq!(listed(&read_at(&cluster, 0).await), "a=2 leased=x");
    assert!(
        cluster
            .pontoon(0, &["lease", "list"])
            .await
            .contains("found 1 leases")
    );
    assert_eq!(cluster.pontoon(0, &["user", "list"]).await, "anna\n");
}

#[test]
#[ignore = "needs the previous release"]
async fn archive_of_the_previous_release_continues() {
    let cluster = Cluster::start(1).await;
    let archive = Archive::of(&cluster).with_key('a');
    let mut command = Command::new(std::env::var("PONTOON_PREVIOUS").expect("PONTOON_PREVIOUS is not set"));
    command.args(archive.command("run", &["--interval", "50ms"]).get_args());
    let log = archive.dir.join("previous.log");
    let previous = Archiver {
        child: spawn_logged(command.env_clear().envs(archive.env.clone()), &log),
        log,
    };
    previous.await_logged("stored a base").await;
    let standby = archive.start(&["--base-interval", "100ms"]);
    standby.await_logged("became a standby").await;
    write_history(&cluster, &archive).await;
    previous.terminate().await;
    let last = cluster.client(0).put("k", "new").await.unwrap();
    standby.await_logged("stored a base").await;
    standby.terminate().await;
    assert_one_timeline_has_every_revision(&cluster, &archive, last).await;
}

#[test]
#[ignore = "gate"]
async fn base_does_not_wait_for_the_interval() {
    let (cluster, archive, _archiver) =
        archived_member(&["--interval", "1h", "--base-interval", "1ms"]).await;
    archive
        .await_revision(cluster.client(0).put("k", "v").await.unwrap())
        .await;
}

/// The alarm forbids lease grants, so the archiver cannot take its lock.
#[test]
#[ignore = "gate"]
async fn archiver_starts_during_a_nospace_alarm() {
    let cluster = Cluster::start(1).await;
    cluster.client(0).put("k", "v").await.unwrap();
    let alarm = r#"{"action":"ACTIVATE","memberID":"1","alarm":"NOSPACE"}"#;
    let raised = http::post(&cluster.members[0].client_url, "/v3/maintenance/alarm", alarm).await;
    assert_eq!(raised.status, 200);
    let archive = Archive::of(&cluster);
    let archiver = archive.start(&[]);
    archiver.await_logged("stored a base").await;
    succeeds(archive.pontoon(&["del", "k"])).await;
    archive.await_revision(3).await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn restore_from_applies_only_to_a_new_cluster() {
    let mut cluster = Cluster::start(3).await;
    let archive = Archive::of(&cluster).with_key('a');
    let archiver = archive.start(&[]);
    let revision = cluster.client(0).put("key", "archived").await.unwrap();
    archive.await_revision(revision).await;
    archiver.terminate().await;
    destroy(&mut cluster);

    // Without the key, no empty cluster starts in its place.
    cluster.set_flags(&["--restore-from", &archive.location]);
    (0..3).for_each(|member| cluster.spawn(member));
    assert!(!cluster.ends(0).await.success());
    assert!(cluster.members[0].log().contains("--restore-from"));

    cluster.set_flags(&[
        "--restore-from",
        &archive.location,
        "--restore-key-file",
        &archive.flags[1],
    ]);
    cluster.spawn(0);
    cluster.await_ready().await;
    assert_eq!(cluster.client(2).get("key").await.unwrap().unwrap(), "archived");
    let seen = cluster.client(2).put("key", "unarchived").await.unwrap();
    assert!(seen > revision + 1_000_000);

    // The archive has no record of that cluster, whose revisions are skipped too.
    destroy(&mut cluster);
    cluster.start_all().await;
    assert!(cluster.client(2).put("key", "later").await.unwrap() > seen);

    // Neither a restart nor a lost disk needs the archive.
    std::fs::remove_dir_all(&archive.location).unwrap();
    for loses_disk in [false, true] {
        cluster.kill(0);
        if loses_disk {
            cluster.wipe(0);
        }
        cluster.restart(0).await;
        assert_eq!(cluster.client(0).get("key").await.unwrap().unwrap(), "later");
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn archive_is_restored_if_the_last_disk_is_lost_later_or_one_member_has_the_flag() {
    let mut cluster = Cluster::start(3).await;
    let archive = Archive::of(&cluster);
    let archiver = archive.start(&[]);
    let revision = cluster.client(0).put("key", "archived").await.unwrap();
    archive.await_revision(revision).await;
    archiver.terminate().await;

    (0..2).for_each(|member| cluster.kill(member));
    (0..2).for_each(|member| cluster.wipe(member));
    cluster.spawn(0);
    cluster.set_flags(&["--restore-from", &archive.location]);
    cluster.spawn(1);
    cluster.await_logged(1, "has no quorum").await;
    cluster.kill(2);
    cluster.wipe(2);
    cluster.set_flags(&[]);
    cluster.spawn(2);
    cluster.await_ready().await;
    assert_eq!(cluster.client(0).get("key").await.unwrap().unwrap(), "archived");
}
