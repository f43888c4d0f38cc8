//! Damaged and missing files, wrong keys and gaps are reported, and never yield a backup.

use super::*;
use crate::support::files::flip_bit;

async fn assert_reported(archive: &Archive, expected: &str) {
    for error in [
        archive.extract_fails(&[]).await,
        fails(archive.command("verify", &[])).await,
    ] {
        assert!(error.contains(expected), "expected {expected:?} in: {error}");
    }
}

/// Returns an archive with one base, and one segment for each of revisions 2 to 4.
async fn three_segments() -> (Cluster, Archive) {
    let (cluster, archive, archiver) = archived_member(&[]).await;
    for value in ["1", "2", "3"] {
        archive
            .await_revision(cluster.client(0).put("k", value).await.unwrap())
            .await;
    }
    archiver.terminate().await;
    (cluster, archive)
}

#[test]
#[ignore = "gate"]
async fn damaged_file_is_reported_by_name() {
    let (_cluster, archive) = three_segments().await;
    for file in archive.files("base").iter().chain(&archive.files("changes")[1..]) {
        let intact = std::fs::read(file).unwrap();
        let expected = format!("{} is damaged", name(file));
        flip_bit(file, intact.len() as u64 / 2);
        assert_reported(&archive, &expected).await;
        std::fs::write(file, &intact[..intact.len() - 1]).unwrap();
        assert_reported(&archive, &expected).await;
        std::fs::write(file, intact).unwrap();
    }
    succeeds(archive.command("verify", &[])).await;
}

#[test]
#[ignore = "gate"]
async fn missing_file_is_reported_by_name() {
    let (_cluster, archive) = three_segments().await;
    let aside = archive.dir.join("aside");
    let segments = archive.files("changes");
    let (newest, earlier) = segments.split_last().unwrap();
    for file in archive.files("base").iter().chain(&earlier[1..]) {
        std::fs::rename(file, &aside).unwrap();
        assert_reported(&archive, &format!("{} is missing", name(file))).await;
        std::fs::rename(&aside, file).unwrap();
    }
    // A copy of a live archive can lack the newest segment, so an extraction only warns of that.
    std::fs::rename(newest, &aside).unwrap();
    assert!(fails(archive.command("verify", &[])).await.contains(name(newest)));
    std::fs::rename(&aside, newest).unwrap();
    // Earlier revisions are unaffected, and the next archiver makes later ones restorable.
    std::fs::remove_file(&segments[2]).unwrap();
    assert_eq!(pairs_in(&archive.extract(&["--rev", "2"]).await)[0].value, "1");
    archive.start(&[]).await_logged("stored a base").await;
    assert_eq!(pairs_in(&archive.extract(&[]).await)[0].value, "3");
}

#[test]
#[ignore = "gate"]
async fn extract_falls_back_to_an_earlier_base() {
    let (cluster, archive, archiver) = archived_member(&["--base-interval", "1h"]).await;
    cluster.client(0).put("k", "v").await.unwrap();
    archiver.terminate().await;
    let archiver = archive.start(&["--base-interval", "1ms"]);
    archiver.await_logged("stored a base").await;
    archiver.terminate().await;
    let newest_part = &archive.files("base")[2];
    flip_bit(newest_part, 100);
    let file = archive.dir.join("then.db");
    let output = succeeds(archive.command("extract", &[text(&file)])).await;
    assert!(
        output.contains(&format!("{} is damaged", name(newest_part))),
        "{output}"
    );
    assert_eq!(pairs_in(&file)[0].value, "v");

    std::fs::remove_file(newest_part).unwrap();
    std::fs::create_dir(newest_part).unwrap();
    assert_eq!(pairs_in(&archive.extract(&[]).await)[0].value, "v");
}

#[test]
#[ignore = "gate"]
async fn unreadable_file_is_not_reported_as_damage() {
    let (_cluster, archive) = three_segments().await;
    let segment = &archive.files("changes")[1];
    std::fs::remove_file(segment).unwrap();
    std::fs::create_dir(segment).unwrap();
    let output = run(archive.command("verify", &["-w", "json"])).await;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(6));
    assert_eq!(report["problems"][0]["kind"], "unreadable");
}

#[test]
#[ignore = "gate"]
async fn extract_replaces_only_a_snapshot() {
    let (_cluster, archive) = three_segments().await;
    let file = archive.extract(&[]).await;
    archive.extract(&["--rev", "2"]).await;
    std::fs::write(&file, "a key of thirty-two bytes, or so").unwrap();
    let error = fails(archive.command("extract", &[text(&file)])).await;
    assert!(error.contains("is not a snapshot"), "{error}");
    assert_eq!(std::fs::read(&file).unwrap().len(), 32);
}

#[test]
#[ignore = "gate"]
async fn compaction_during_downtime_leaves_a_gap_and_a_new_base() {
    let (cluster, archive) = three_segments().await;
    let mut client = cluster.client(0);
    for value in ["4", "5", "6"] {
        client.put("k", value).await.unwrap();
    }
    client.put("k", "7").await.unwrap();
    client.compact(7).await.unwrap();
    let _archiver = archive.start(&[]);
    archive.await_revision(8).await;
    let status = succeeds(archive.command("status", &[])).await;
    assert!(status.contains("gap         revisions 5 to 6"), "{status}");
    for error in [
        archive.extract_fails(&["--rev", "5"]).await,
        fails(archive.command("verify", &[])).await,
    ] {
        assert!(error.contains("gap between revision 4"), "{error}");
    }
    assert_eq!(pairs_in(&archive.extract(&["--rev", "4"]).await)[0].value, "3");
    // The new base also serves the revisions before it that were not compacted.
    assert_eq!(pairs_in(&archive.extract(&["--rev", "7"]).await)[0].value, "6");
    assert_eq!(pairs_in(&archive.extract(&[]).await)[0].value, "7");
}

#[test]
async fn encrypted_archive_needs_its_key() {
    let cluster = Cluster::start(1).await;
    let without_key = Archive::of(&cluster);
    let archive = without_key.with_key('a');
    let archiver = archive.start(&[]);
    archiver.await_logged("stored a base").await;
    cluster.client(0).put("k", "v").await.unwrap();
    archiver.terminate().await;
    assert_eq!(pairs_in(&archive.extract(&[]).await)[0].value, "v");
    for file in [archive.files("base"), archive.files("changes")].concat() {
        let gzip_header = [0x1f, 0x8b, 8, 0];
        assert!(
            !std::fs::read(file)
                .unwrap()
                .windows(4)
                .any(|bytes| bytes == gzip_header)
        );
    }
    for (wrong, expected) in [
        (without_key.with_key('b'), "wrong key"),
        (without_key, "is encrypted"),
    ] {
        assert_reported(&wrong, expected).await;
        assert_eq!(run(wrong.command("verify", &[])).await.status.code(), Some(6));
        assert!(fails(wrong.command("run", &[])).await.contains(expected));
    }
}

#[test]
#[ignore = "gate"]
async fn file_with_another_key_is_not_mistaken_for_a_wrong_key() {
    let cluster = Cluster::start(1).await;
    let without_key = Archive::of(&cluster);
    let store = async |archive: &Archive| {
        let archiver = archive.start(&[]);
        archiver.await_logged("stored a base").await;
        archiver.terminate().await;
        archive.files("base")
    };
    let foreign = store(&without_key).await;
    let foreign = Vec::from_iter(foreign.iter().map(|file| (file, std::fs::read(file).unwrap())));
    std::fs::remove_dir_all(&without_key.location).unwrap();
    succeeds(without_key.command("retire", &[])).await;
    let archive = without_key.with_key('a');
    store(&archive).await;
    for (file, contents) in foreign {
        std::fs::write(file, contents).unwrap();
    }
    let output = run(archive.command("verify", &[])).await;
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("is not encrypted"),
        "{output:?}"
    );
}

#[test]
#[ignore = "gate"]
async fn damaged_mark_does_not_hide_a_missing_end() {
    let (_cluster, archive) = three_segments().await;
    std::fs::remove_file(archive.files("changes").pop().unwrap()).unwrap();
    let mark = &archive.files("records")[0];
    flip_bit(mark, std::fs::metadata(mark).unwrap().len() / 2);
    let error = archive.extract_fails(&[]).await;
    assert!(
        error.contains("mark-1 is damaged") && error.contains("--rev 3"),
        "{error}"
    );
    assert_eq!(pairs_in(&archive.extract(&["--rev", "3"]).await)[0].value, "2");
}
