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

#[tokio::test]
async fn damaged_file_is_reported_by_name() {
    let (_cluster, archive) = three_segments().await;
    for file in archive.files("base").iter().chain(&archive.files("changes")[2..]) {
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

#[tokio::test]
async fn missing_file_is_reported_by_name() {
    let (_cluster, archive) = three_segments().await;
    let aside = archive.dir.join("aside");
    let segments = archive.files("changes");
    for file in archive.files("base").iter().chain(&segments[1..3]) {
        std::fs::rename(file, &aside).unwrap();
        assert_reported(&archive, &format!("{} is missing", name(file))).await;
        std::fs::rename(&aside, file).unwrap();
    }
    // Earlier revisions are unaffected, and the next archiver makes later ones restorable.
    std::fs::remove_file(&segments[2]).unwrap();
    assert_eq!(pairs_in(&archive.extract(&["--rev", "2"]).await)[0].value, "1");
    archive.start(&[]).await_logged("stored a base").await;
    assert_eq!(pairs_in(&archive.extract(&[]).await)[0].value, "3");
}

#[tokio::test]
async fn compaction_during_downtime_leaves_a_gap_and_a_new_base() {
    let (cluster, archive) = three_segments().await;
    let mut client = cluster.client(0);
    for value in ["4", "5", "6"] {
        client.put("k", value).await.unwrap();
    }
    client.compact(7).await.unwrap();
    let _archiver = archive.start(&[]);
    archive.await_revision(7).await;
    let status = succeeds(archive.command("status", &[])).await;
    assert!(status.contains("gap         revisions 5 to 6"), "{status}");
    for error in [
        archive.extract_fails(&["--rev", "5"]).await,
        fails(archive.command("verify", &[])).await,
    ] {
        assert!(error.contains("gap between revision 4"), "{error}");
    }
    assert_eq!(pairs_in(&archive.extract(&["--rev", "4"]).await)[0].value, "3");
    assert_eq!(pairs_in(&archive.extract(&[]).await)[0].value, "6");
}

#[tokio::test]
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
        assert!(fails(wrong.command("run", &[])).await.contains(expected));
    }
}
