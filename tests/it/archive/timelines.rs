//! Rollbacks and restores start new timelines, and commands follow the family tree.

use super::*;

pub(super) async fn newest_value(archive: &Archive, args: &[&str]) -> String {
    String::from_utf8_lossy(&pairs_in(&archive.extract(args).await)[0].value).into_owned()
}

/// Writes `k`, and archives it with an archiver that then shuts down.
pub(super) async fn put_and_archive(cluster: &Cluster, archive: &Archive, value: &str) -> i64 {
    let archiver = archive.start(&[]);
    archiver.await_logged("became the active archiver").await;
    let revision = cluster.client(0).put("k", value).await.unwrap();
    archive.await_revision(revision).await;
    archiver.terminate().await;
    revision
}

/// Restores the only member from the archive, as `extract` advises. Returns the advised bump.
async fn restore_with_bump(cluster: &mut Cluster, archive: &Archive, args: &[&str]) -> i64 {
    let file = archive.dir.join("then.db");
    let output = run(archive.command("extract", &[args, &["-w", "json", text(&file)]].concat())).await;
    let extracted: Value = serde_json::from_slice(&output.stdout).unwrap();
    let bump = extracted["bump_revision"].as_i64().unwrap();
    destroy(cluster);
    let member = &cluster.members[0];
    let mut command = archive.pontoon(&["snapshot", "restore", text(&file), "--name", &member.name]);
    command.args(["--data-dir", text(&member.data_dir()), "--mark-compacted"]);
    command.args(["--bump-revision", &bump.to_string()]);
    succeeds(command).await;
    cluster.restart(0).await;
    bump
}

#[test]
#[ignore = "gate"]
async fn rollback_starts_a_timeline_even_if_the_cluster_has_caught_up() {
    let mut cluster = Cluster::start(1).await;
    let archive = Archive::of(&cluster);
    let common = put_and_archive(&cluster, &archive, "common").await;
    cluster.kill(0);
    let (data_dir, copy) = (cluster.members[0].data_dir(), archive.dir.join("copy"));
    let mut command = Command::new("cp");
    command.args(["-a", text(&data_dir), text(&copy)]);
    succeeds(command).await;
    cluster.restart(0).await;
    let reused = put_and_archive(&cluster, &archive, "discarded").await;
    destroy(&mut cluster);
    std::fs::rename(copy, data_dir).unwrap();
    cluster.restart(0).await;
    assert_eq!(cluster.client(0).put("k", "kept").await.unwrap(), reused);
    let error = fails(archive.command("verify", &["--compare-cluster"])).await;
    assert!(error.contains("differs from the archive in 1 keys"), "{error}");

    put_and_archive(&cluster, &archive, "newest").await;
    let status = archive.status().await;
    assert_eq!(status["parent"]["cause"], "rollback");
    assert_eq!(status["parent"]["revision"], common);
    succeeds(archive.command("verify", &["--compare-cluster"])).await;
    let reused = reused.to_string();
    assert_eq!(newest_value(&archive, &["--rev", &reused]).await, "kept");
    let first = format!("{}.1", status["cluster_id"].as_str().unwrap());
    assert_eq!(
        newest_value(&archive, &["--rev", &reused, "--cluster", &first]).await,
        "discarded"
    );
}

#[test]
#[ignore = "gate"]
async fn commands_follow_restores_and_no_revision_is_reused() {
    let mut cluster = Cluster::start(1).await;
    let archive = Archive::of(&cluster);
    put_and_archive(&cluster, &archive, "first").await;
    put_and_archive(&cluster, &archive, "second").await;
    let original = archive.status().await;
    restore_with_bump(&mut cluster, &archive, &["--rev", "2"]).await;
    let seen = put_and_archive(&cluster, &archive, "restored").await;
    assert_eq!(archive.status().await["parent"]["timeline"], original["timeline"]);
    let end = original["complete_until"].as_str().unwrap();
    for (args, expected) in [
        (&[][..], "restored"),
        (&["--rev", "2"], "first"),
        (&["--rev", "3"], "second"),
        (&["--at", end], "second"),
    ] {
        assert_eq!(newest_value(&archive, args).await, expected, "{args:?}");
    }
    let history = succeeds(archive.pontoon(&["history", "k", "--archive", &archive.location])).await;
    assert!(
        history.contains("first") && !history.contains("second"),
        "{history}"
    );

    let id = original["cluster_id"].as_str().unwrap();
    restore_with_bump(&mut cluster, &archive, &["--cluster", id]).await;
    assert!(put_and_archive(&cluster, &archive, "again").await > seen);

    // Retention covers the earlier timelines too.
    let _archiver = archive.start(&["--keep", "1ms", "--base-interval", "1ms"]);
    wait_for(PATIENCE, "the earlier timelines to expire", || async {
        (std::fs::read_dir(&archive.location).unwrap().count() == 1).then_some(())
    })
    .await;
    assert_eq!(newest_value(&archive, &[]).await, "again");
}

#[test]
#[ignore = "gate"]
async fn unrelated_cluster_is_refused_unless_it_already_shares_the_location() {
    let (first, second) = (Cluster::start(1).await, Cluster::start(1).await);
    let archive = Archive::of(&first).with_key('a');
    put_and_archive(&first, &archive, "first").await;
    let status = archive.status().await;
    let mut other = Archive {
        location: archive.location.clone(),
        ..Archive::of(&second)
    };
    let error = fails(other.command("run", &[])).await;
    assert!(error.contains("is encrypted"), "{error}");
    other.flags = archive.flags.clone();
    let error = fails(other.command("run", &[])).await;
    assert!(error.contains("belongs to the unrelated cluster"), "{error}");

    // Releases before 0.4.0 let a second cluster write its timeline into the same location.
    let separate = Archive {
        flags: archive.flags.clone(),
        ..Archive::of(&second)
    };
    put_and_archive(&second, &separate, "second").await;
    let second_id = separate.status().await["cluster_id"]
        .as_str()
        .unwrap()
        .to_string();
    for timeline in std::fs::read_dir(&separate.location).unwrap().map(Result::unwrap) {
        std::fs::rename(
            timeline.path(),
            Path::new(&archive.location).join(timeline.file_name()),
        )
        .unwrap();
    }
    let archiver = other.start(&[]);
    archiver
        .await_logged("found another cluster in the location")
        .await;
    // The status lists unrelated clusters in the order of their random IDs.
    let mut selected = other.clone();
    selected.flags.extend(["--cluster".to_string(), second_id]);
    selected
        .await_revision(second.client(0).put("k", "upgraded").await.unwrap())
        .await;

    let (id, time) = (
        status["cluster_id"].as_str().unwrap(),
        status["complete_until"].as_str().unwrap(),
    );
    let error = archive.extract_fails(&["--at", time]).await;
    assert!(
        error.contains("unrelated clusters") && error.contains(id),
        "{error}"
    );
    let file = archive.extract(&["--at", time, "--cluster", id]).await;
    let plan = succeeds(other.pontoon(&["revert", "k", "--from", text(&file)])).await;
    assert!(
        plan.contains(&format!("the backup is from cluster {id}")),
        "{plan}"
    );
}

#[test]
#[ignore = "slow"]
async fn repeated_restore_of_an_old_point_needs_a_confirmation() {
    let mut cluster = Cluster::start(1).await;
    let archive = Archive::of(&cluster);
    put_and_archive(&cluster, &archive, "old").await;
    let time = archive.status().await["complete_until"]
        .as_str()
        .unwrap()
        .to_string();
    let flags = ["--restore-from", &archive.location, "--restore-at", &time];
    destroy(&mut cluster);
    cluster.set_flags(&flags);
    cluster.restart(0).await;
    put_and_archive(&cluster, &archive, "later").await;
    let restored = archive.status().await["cluster_id"].as_str().unwrap().to_string();

    destroy(&mut cluster);
    cluster.spawn(0);
    assert!(!cluster.ends(0).await.success());
    assert!(
        cluster.members[0]
            .log()
            .contains(&format!("--restore-discard {restored}"))
    );
    let confirmed = [&flags[..], &["--restore-discard", &restored]].concat();
    for (flags, expected) in [(&flags[..2], "later"), (&confirmed, "old")] {
        cluster.set_flags(flags);
        cluster.restart(0).await;
        assert_eq!(cluster.client(0).get("k").await.unwrap().unwrap(), expected);
        destroy(&mut cluster);
    }
}
