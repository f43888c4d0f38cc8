//! One location has one writer, and a restore never passes off other data as the store's newest.

use super::timelines::{newest_value, put_and_archive};
use super::*;

#[test]
#[ignore = "gate"]
async fn drill_is_refused_also_after_production_is_lost() {
    let (mut production, archive, archiver) = archived_member(&[]).await;
    archive
        .await_revision(production.client(0).put("k", "production").await.unwrap())
        .await;
    let mut drill = Cluster::start_with(1, &["--restore-from", &archive.location]).await;
    drill.client(0).put("k", "drill").await.unwrap();
    let inherited = Archive {
        location: archive.location.clone(),
        ..Archive::of(&drill)
    };
    let error = fails(inherited.command("run", &[])).await;
    assert!(
        error.contains("went on after this cluster branched off"),
        "{error}"
    );
    assert!(inherited.doctor().await.contains("belongs to another cluster"));

    destroy(&mut production);
    drop(archiver);
    drill.kill(0);
    drill.restart(0).await;
    assert_eq!(fails(inherited.command("run", &[])).await, error);
    assert_eq!(std::fs::read_dir(&archive.location).unwrap().count(), 1);
    assert_eq!(newest_value(&archive, &[]).await, "production");
}

#[test]
#[ignore = "needs faketime"]
async fn restore_of_an_abandoned_location_warns_and_leaves_the_current_one_alone() {
    let mut faketime = Command::new(crate::support::programs::require("faketime"));
    faketime.args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"]);
    let mut cluster = Cluster::prepare(1, &[]).await;
    cluster.env = vec![
        ("LD_PRELOAD", succeeds(faketime).await.trim().to_string()),
        ("FAKETIME", "-30d".to_string()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_string()),
    ];
    cluster.restart(0).await;
    let old = Archive::of(&cluster);
    put_and_archive(&cluster, &old, "old").await;
    cluster.kill(0);
    cluster.env.clear();
    cluster.restart(0).await;
    let new = Archive {
        location: format!("{}-new", old.location),
        ..old.clone()
    };
    put_and_archive(&cluster, &new, "new").await;

    for (source, is_old) in [(&old, true), (&new, false)] {
        destroy(&mut cluster);
        cluster.set_flags(&["--restore-from", &source.location]);
        cluster.restart(0).await;
        assert_eq!(new.doctor().await.contains("30.0 days old"), is_old);
        if is_old {
            assert!(fails(new.command("run", &[])).await.contains("has newer data"));
        }
    }
    assert_eq!(cluster.members[0].log().matches("30.0 days old").count(), 1);
    assert_eq!(cluster.client(0).get("k").await.unwrap().unwrap(), "new");
}

#[test]
#[ignore = "gate"]
async fn archive_without_its_end_is_restored_only_to_a_given_point() {
    let (mut cluster, archive, archiver) = archived_member(&[]).await;
    archive
        .await_revision(cluster.client(0).put("k", "copied").await.unwrap())
        .await;
    let offsite = Archive {
        location: format!("{}-copy", archive.location),
        ..archive.clone()
    };
    cluster.client(0).put("k", "later").await.unwrap();
    archiver.terminate().await;
    copy(&archive.location, &offsite.location).await;
    std::fs::remove_file(offsite.files("changes").pop().unwrap()).unwrap();
    let status = offsite.status().await;
    let time = status["periods"][0]["last_time"].as_str().unwrap();
    assert_eq!(newest_value(&offsite, &["--at", time]).await, "copied");

    assert_eq!(newest_value(&offsite, &["--rev", "2"]).await, "copied");
    let error = offsite.extract_fails(&[]).await;
    assert!(
        error.contains("up to revision 3, are missing") && error.contains("--rev 2"),
        "{error}"
    );

    destroy(&mut cluster);
    cluster.set_flags(&["--restore-from", &offsite.location]);
    cluster.spawn(0);
    assert!(!cluster.ends(0).await.success());
    assert!(cluster.members[0].log().contains(&format!("--restore-at {time}")));
    cluster.set_flags(&["--restore-from", &offsite.location, "--restore-at", time]);
    cluster.restart(0).await;
    assert_eq!(cluster.client(0).get("k").await.unwrap().unwrap(), "copied");
    put_and_archive(&cluster, &offsite, "continued").await;
}

async fn recover(cluster: &mut Cluster) {
    let data_dir = cluster.members[0].data_dir();
    succeeds(Archive::of(cluster).pontoon(&["recover", "--data-dir", text(&data_dir)])).await;
    cluster.restart(0).await;
}

#[test]
#[ignore = "slow"]
async fn recovered_cluster_keeps_its_location_even_after_a_compaction() {
    let (mut cluster, archive, archiver) = archived_member(&[]).await;
    archive
        .await_revision(cluster.client(0).put("k", "original").await.unwrap())
        .await;
    cluster.kill(0);
    recover(&mut cluster).await;
    archive
        .await_revision(cluster.client(0).put("k", "first").await.unwrap())
        .await;
    archiver.terminate().await;
    let history = succeeds(archive.pontoon(&["history", "k", "--archive", &archive.location])).await;
    assert!(
        history.contains("original") && history.contains("first"),
        "{history}"
    );

    // The clusters in between are never archived.
    for _ in 0..3 {
        cluster.kill(0);
        recover(&mut cluster).await;
    }
    let revision = cluster.client(0).put("k", "compacted").await.unwrap();
    cluster.client(0).compact(revision).await.unwrap();
    put_and_archive(&cluster, &archive, "second").await;
    assert_eq!(newest_value(&archive, &[]).await, "second");
}

#[test]
#[ignore = "slow"]
async fn recovered_clone_stays_refused_after_a_restart() {
    let mut production = Cluster::start(1).await;
    let mut clone = Cluster::prepare(1, &[]).await;
    production.client(0).put("k", "v").await.unwrap();
    production.kill(0);
    copy(production.members[0].data_dir(), clone.members[0].data_dir()).await;
    recover(&mut clone).await;
    production.restart(0).await;
    let archive = Archive::of(&production);
    put_and_archive(&production, &archive, "production").await;
    let inherited = Archive {
        location: archive.location,
        ..Archive::of(&clone)
    };
    for reason in ["went on after", "as an earlier check found"] {
        assert!(fails(inherited.command("run", &[])).await.contains(reason));
        assert!(clone.terminate(0).await.success());
        clone.restart(0).await;
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn first_member_does_not_restore_alongside_its_stopped_peers() {
    let mut cluster = Cluster::start(1).await;
    let url = cluster.members[0].client_url.clone();
    for _ in 0..2 {
        let member = cluster.one_more().await;
        cluster.set_bootstrap_flags(member, &["--join", &url]);
        cluster.restart(member).await;
    }
    let archive = Archive::of(&cluster);
    put_and_archive(&cluster, &archive, "archived").await;
    let id = archive.status().await["cluster_id"].as_str().unwrap().to_string();
    (0..3).for_each(|member| cluster.kill(member));
    cluster.wipe(0);
    cluster.set_flags(&["--restore-from", &archive.location]);
    cluster.spawn(0);
    assert!(!cluster.ends(0).await.success());
    assert!(
        cluster.members[0]
            .log()
            .contains(&format!("--restore-discard {id}"))
    );

    cluster.set_flags(&["--restore-from", &archive.location, "--restore-discard", &id]);
    cluster.restart(0).await;
    assert_eq!(cluster.client(0).get("k").await.unwrap().unwrap(), "archived");
}
