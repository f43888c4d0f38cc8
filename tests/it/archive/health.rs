//! The archiver notices lost and damaged files, and `status`, the metrics and `doctor` report its state.

use super::*;
use crate::support::files::flip_bit;
use crate::support::http;

async fn await_metric(cluster: &Cluster, line: &str) {
    wait_for(PATIENCE, line, || async {
        let metrics = http::get(&cluster.members[0].client_url, "/metrics").await.text();
        metrics.contains(&format!("\n{line}\n")).then_some(())
    })
    .await;
}

#[test]
#[ignore = "gate"]
async fn damaged_base_is_found_and_replaced() {
    let (cluster, archive, archiver) = archived_member(&[]).await;
    let revision = cluster.client(0).put("k", "v").await.unwrap();
    archive.await_revision(revision).await;
    flip_bit(&archive.files("base")[0], 100);
    let location = &archive.location;
    await_metric(
        &cluster,
        &format!("pontoon_archive_damaged_files{{location=\"{location}\"}} 1"),
    )
    .await;
    wait_for(PATIENCE, "a new base", || async {
        let status = archive.status().await;
        (status["damaged"].as_array()?.len() == 1 && status["bases"] == 1).then_some(())
    })
    .await;
    assert!(archiver.has_logged("found a damaged file"));
    succeeds(archive.command("status", &[])).await;
    assert_eq!(pairs_in(&archive.extract(&[]).await)[0].value, "v");
    let doctor = archive.doctor().await;
    assert!(
        doctor.contains(&format!("warn  archive   {location}")),
        "{doctor}"
    );
}

#[test]
#[ignore = "gate"]
async fn archiver_does_not_start_over_below_a_lost_mount() {
    let (mut cluster, archive, archiver) = archived_member(&[]).await;
    let revision = cluster.client(0).put("k", "v").await.unwrap();
    let current = format!("pontoon_archived_revision {revision}");
    await_metric(&cluster, &current).await;
    let volume = archive.dir.join("unmounted");
    let unmount = || {
        std::fs::rename(&archive.location, &volume).unwrap();
        std::fs::create_dir(&archive.location).unwrap();
    };
    unmount();
    await_metric(&cluster, "pontoon_archived_revision 1").await;
    archiver.await_logged("has vanished").await;

    // The rename fails unless the mount point is still empty.
    std::fs::rename(&volume, &archive.location).unwrap();
    await_metric(&cluster, &current).await;

    // The machine reboots without the volume.
    drop(archiver);
    assert!(cluster.terminate(0).await.success());
    unmount();
    cluster.restart(0).await;
    let link = format!("{}-link", archive.location);
    std::os::unix::fs::symlink("archive", &link).unwrap();
    for location in [archive.location.clone(), format!("{}/", archive.location), link] {
        let error = fails(archive.pontoon(&["archive", "run", &location])).await;
        assert!(error.contains("has vanished"), "{error}");
    }
    assert_eq!(std::fs::read_dir(&archive.location).unwrap().count(), 0);

    succeeds(archive.command("retire", &[])).await;
    let _archiver = archive.start(&[]);
    archive.await_revision(revision).await;
}

#[test]
#[ignore = "timing"]
async fn idle_archive_stays_complete_while_its_archiver_runs() {
    let (cluster, archive, _archiver) = archived_member(&[]).await;
    archive
        .await_revision(cluster.client(0).put("k", "v").await.unwrap())
        .await;
    let time = jiff::Timestamp::now();
    wait_for(PATIENCE, "the mark to pass the time", || async {
        let complete: jiff::Timestamp = archive.status().await["complete_until"].as_str()?.parse().ok()?;
        (complete > time).then_some(())
    })
    .await;
    assert_eq!(
        pairs_in(&archive.extract(&["--at", &time.to_string()]).await)[0].value,
        "v"
    );
}

#[test]
#[ignore = "slow"]
async fn status_fails_once_the_archiver_has_stopped() {
    let (_cluster, archive, archiver) = archived_member(&[]).await;
    succeeds(archive.command("status", &[])).await;
    drop(archiver);
    let error = wait_for(2 * PATIENCE, "the status to fail", || async {
        let output = run(archive.command("status", &[])).await;
        (output.status.code() == Some(1)).then_some(output.stderr)
    });
    assert!(String::from_utf8_lossy(&error.await).contains("is complete only up to"));
}

#[test]
#[ignore = "gate"]
async fn status_fails_for_another_cluster_and_for_an_empty_base() {
    // A long interval keeps the mark current after the archiver has stopped.
    let (mut cluster, archive, archiver) = archived_member(&["--interval", "1m"]).await;
    wait_for(PATIENCE, "a current archive", || async {
        run(archive.command("status", &[]))
            .await
            .status
            .success()
            .then_some(())
    })
    .await;
    drop(archiver);
    cluster.kill(0);
    cluster.wipe(0);
    cluster.restart(0).await;
    let error = fails(archive.command("status", &[])).await;
    assert!(error.contains("which --endpoints belongs to"), "{error}");

    for path in archive.files("base") {
        if path.extension().is_some_and(|extension| extension != "done") {
            std::fs::write(path, "").unwrap();
        }
    }
    let error = fails(archive.command("status", &[])).await;
    assert!(error.contains("cannot be restored"), "{error}");
}

#[test]
#[ignore = "gate"]
async fn archiver_that_stored_nothing_is_reported_across_restarts_until_it_is_retired() {
    let mut cluster = Cluster::start(2).await;
    let archive = Archive::of(&cluster);
    std::fs::write(&archive.location, "not a directory").unwrap();
    fails(archive.command("run", &[])).await;
    let restart = async |cluster: &mut Cluster| {
        for member in 0..2 {
            assert!(cluster.terminate(member).await.success());
            cluster.restart(member).await;
        }
    };
    restart(&mut cluster).await;
    let location = &archive.location;
    assert!(
        archive
            .doctor()
            .await
            .contains(&format!("{location} has no working archiver"))
    );
    let series = format!("pontoon_archive_complete_timestamp_seconds{{location=\"{location}\"}} 0");
    await_metric(&cluster, &series).await;

    cluster.pontoon(0, &["archive", "retire", location]).await;
    restart(&mut cluster).await;
    assert!(!archive.doctor().await.contains(location));
    assert!(
        fails(archive.command("retire", &[]))
            .await
            .contains("no member lists")
    );
}

#[test]
#[ignore = "slow"]
async fn archiver_of_a_restored_cluster_does_not_start_over_below_a_lost_mount() {
    let (mut cluster, archive, archiver) = archived_member(&[]).await;
    let revision = cluster.client(0).put("k", "v").await.unwrap();
    await_metric(&cluster, &format!("pontoon_archived_revision {revision}")).await;
    archiver.terminate().await;
    let saved = archive.dir.join("saved.db");
    succeeds(archive.pontoon(&["snapshot", "save", text(&saved)])).await;
    let extracted = archive.extract(&[]).await;
    std::fs::rename(&archive.location, archive.dir.join("unmounted")).unwrap();
    for file in [saved, extracted] {
        destroy(&mut cluster);
        restore(&mut cluster, &file).await;
        cluster.await_ready().await;
        // A clone must not raise alerts for the archive of its original.
        assert!(!archive.doctor().await.contains(&archive.location));
        let error = fails(archive.command("run", &[])).await;
        assert!(error.contains("has vanished"), "{error}");
    }
    succeeds(archive.command("retire", &[])).await;
    let _archiver = archive.start(&[]);
    archive.await_revision(revision).await;
}
