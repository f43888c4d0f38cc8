//! Copies of a data directory: they start, and parts of two copies never yield a state that did not exist.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::backup::succeeds;
use super::fixtures::unpack;
use crate::support::cli::recover;
use crate::support::cluster::Cluster;
use crate::support::small_disk::SmallDisk;

const DIRECTORY_OF_0_1_0: &str = "data-dir-1-clean.tar.gz";
const DIRECTORY_OF_0_2_0: &str = "data-dir-0.2.0.tar.gz";

fn cp(flags: &str, from: &Path, to: &Path) {
    let output = Command::new("cp").arg(flags).args([from, to]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn replace(path: &Path, with: &Path) {
    fs::remove_dir_all(path).unwrap();
    cp("-a", with, path);
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let mut names: Vec<String> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

/// Returns a stopped member with the fixture's data, or without any data.
async fn prepare(fixture: Option<&str>) -> Cluster {
    let cluster = Cluster::prepare(1, &[]).await;
    if let Some(fixture) = fixture {
        unpack(fixture, &cluster.members[0].data_dir());
    }
    cluster
}

/// Runs the member for one write.
async fn write(cluster: &mut Cluster, value: &str) {
    cluster.restart(0).await;
    cluster.client(0).put("key", value).await.unwrap();
    assert!(cluster.terminate(0).await.success());
}

/// Runs the member for one read.
async fn read(cluster: &mut Cluster, key: &str) -> String {
    cluster.restart(0).await;
    let value = cluster.client(0).get(key).await.unwrap();
    assert!(cluster.terminate(0).await.success());
    value.unwrap_or_default()
}

async fn assert_refused(cluster: &mut Cluster, reason: &str) {
    cluster.spawn(0);
    assert!(!cluster.ends(0).await.success());
    let log = cluster.members[0].log();
    assert!(log.lines().last().unwrap().contains(reason), "{log}");
}

/// Replaces the data directory with a copy that `cp` makes with these flags.
fn replace_with_copy(cluster: &Cluster, flags: &str) {
    let data_dir = cluster.members[0].data_dir();
    let copy = cluster.dir().join("copy");
    cp(flags, &data_dir, &copy);
    cluster.wipe(0);
    fs::rename(copy, data_dir).unwrap();
}

/// Creates two histories that end at the same term and index. The data directory has `key=kept`, and the
/// directory `other` has `key=other`.
async fn fork(cluster: &mut Cluster) {
    let data_dir = cluster.members[0].data_dir();
    let common = cluster.dir().join("common");
    write(cluster, "common").await;
    cp("-a", &data_dir, &common);
    write(cluster, "other").await;
    cp("-a", &data_dir, &cluster.dir().join("other"));
    replace(&data_dir, &common);
    write(cluster, "kept").await;
}

/// Takes one part of the data directory from the other history, and returns the value that is then served.
async fn read_after_mixing(cluster: &mut Cluster, part: &str) -> String {
    fork(cluster).await;
    let other = cluster.dir().join("other");
    replace(&cluster.members[0].data_dir().join(part), &other.join(part));
    read(cluster, "key").await
}

#[test]
async fn new_directory_contains_only_member_and_reuses_its_state() {
    let mut cluster = prepare(None).await;
    write(&mut cluster, "value").await;
    cluster.restart(0).await;
    assert_eq!(names(&cluster.members[0].data_dir()), ["member"]);
    cluster.kill(0);
    assert_eq!(read(&mut cluster, "key").await, "value");
    assert!(!cluster.members[0].log().contains("rebuilding"));
}

#[test]
#[ignore = "gate"]
async fn restored_member_dir_serves_its_own_history() {
    for fixture in [None, Some(DIRECTORY_OF_0_2_0)] {
        let mut cluster = prepare(fixture).await;
        assert_eq!(read_after_mixing(&mut cluster, "member").await, "other");
    }
}

#[test]
#[ignore = "slow"]
async fn state_of_another_history_is_rebuilt_from_the_log() {
    for (fixture, part, expected) in [
        (None, "member/pontoon/wal", "other"),
        (None, "member/pontoon/state", "kept"),
        (Some(DIRECTORY_OF_0_1_0), "member/pontoon/state", "kept"),
    ] {
        let mut cluster = prepare(fixture).await;
        assert_eq!(read_after_mixing(&mut cluster, part).await, expected, "{part}");
    }
}

#[test]
#[ignore = "gate"]
async fn state_is_tied_to_the_log_in_wal_dir() {
    let mut cluster = prepare(None).await;
    let wal_dir = cluster.members[0].data_dir().join("log");
    cluster.set_flags(&["--wal-dir", wal_dir.to_str().unwrap()]);
    assert_eq!(read_after_mixing(&mut cluster, "member").await, "kept");
}

/// The copy does not overwrite the engine with the highest number, which a defragmentation created.
#[test]
#[ignore = "gate"]
async fn copy_over_another_history_serves_its_own_history() {
    let mut cluster = prepare(None).await;
    fork(&mut cluster).await;
    let data_dir = cluster.members[0].data_dir();
    let state = data_dir.join("member/pontoon/state");
    fs::rename(state.join("1"), state.join("2")).unwrap();
    cp("-a", &cluster.dir().join("other/."), &data_dir);
    assert_eq!(read(&mut cluster, "key").await, "other");
}

/// `-rL` gives the same result as `zip -r`. `-rLl` stores duplicates as hard links, as `tar -h` does.
#[test]
#[ignore = "gate"]
async fn copy_that_follows_links_starts() {
    for flags in ["-rL", "-rLl"] {
        let mut cluster = prepare(Some(DIRECTORY_OF_0_2_0)).await;
        for _ in 0..2 {
            replace_with_copy(&cluster, flags);
            assert_eq!(read(&mut cluster, "key/001").await, "second 1");
            assert_eq!(names(&cluster.members[0].data_dir()), ["member"]);
        }
    }
}

#[test]
#[ignore = "gate"]
async fn copy_that_follows_the_link_to_wal_dir_starts() {
    let mut cluster = prepare(None).await;
    let data_dir = cluster.members[0].data_dir();
    let wal_dir = data_dir.join("wal");
    cluster.set_flags(&["--wal-dir", wal_dir.to_str().unwrap()]);
    write(&mut cluster, "old").await;
    let old = cluster.dir().join("old");
    cp("-rL", &data_dir.join("member"), &old);
    replace_with_copy(&cluster, "-rL");
    assert_eq!(read(&mut cluster, "key").await, "old");

    write(&mut cluster, "new").await;
    replace(&data_dir.join("member"), &old);
    assert_refused(&mut cluster, "hold different logs").await;
    cluster.set_flags(&[]);
    assert_eq!(read(&mut cluster, "key").await, "old");
}

#[test]
#[ignore = "gate"]
async fn copy_that_follows_links_can_be_recovered() {
    let mut cluster = prepare(Some(DIRECTORY_OF_0_2_0)).await;
    replace_with_copy(&cluster, "-rL");
    let data_dir = cluster.members[0].data_dir();
    let recover = ["recover", "--data-dir", data_dir.to_str().unwrap()];
    let before = names(&data_dir);
    succeeds(&[&recover[..], &["--dry-run"]].concat());
    assert_eq!(names(&data_dir), before);
    succeeds(&recover);
    assert_eq!(read(&mut cluster, "key/001").await, "second 1");
}

/// Both have the same member ID, but `member/` has a write that the top level lacks.
#[test]
#[ignore = "gate"]
async fn copies_that_differ_are_refused_and_both_kept() {
    let mut cluster = prepare(Some(DIRECTORY_OF_0_2_0)).await;
    let data_dir = cluster.members[0].data_dir();
    let [mixed, newer] = ["mixed", "newer"].map(|name| cluster.dir().join(name));
    cp("-rL", &data_dir, &mixed);
    write(&mut cluster, "newer").await;
    replace(&mixed.join("member"), &data_dir.join("member"));
    replace(&data_dir, &mixed);
    assert_refused(&mut cluster, "holds two members").await;

    fs::create_dir(&newer).unwrap();
    fs::rename(data_dir.join("member"), newer.join("member")).unwrap();
    assert_eq!(read(&mut cluster, "key/001").await, "second 1");
    assert_eq!(read(&mut cluster, "key").await, "");
    replace(&data_dir, &newer);
    assert_eq!(read(&mut cluster, "key").await, "newer");
}

#[test]
#[ignore = "gate"]
async fn removing_member_wipes_a_directory_of_0_2_0() {
    let mut cluster = prepare(Some(DIRECTORY_OF_0_2_0)).await;
    let data_dir = cluster.members[0].data_dir();
    fs::remove_dir_all(data_dir.join("member")).unwrap();
    assert_eq!(read(&mut cluster, "key/001").await, "");
    assert_eq!(names(&data_dir), ["member"]);
}

/// A script that copies only the paths of 0.1.0 misses `member/` and `state.id`.
#[test]
#[ignore = "gate"]
async fn copy_of_the_links_without_their_targets_is_refused() {
    let mut cluster = prepare(Some(DIRECTORY_OF_0_2_0)).await;
    let data_dir = cluster.members[0].data_dir();
    let member = cluster.dir().join("member");
    fs::rename(data_dir.join("member"), &member).unwrap();
    fs::remove_file(data_dir.join("state.id")).unwrap();
    assert_refused(&mut cluster, "is an incomplete copy").await;
    fs::rename(member, data_dir.join("member")).unwrap();
    assert_eq!(read(&mut cluster, "key/001").await, "second 1");
}

#[test]
#[ignore = "needs root"]
async fn recover_dry_run_works_on_a_read_only_mount() {
    let disk = SmallDisk::new("64m");
    let data_dir = disk.path().join("data");
    unpack(DIRECTORY_OF_0_2_0, &data_dir);
    let mut remount = Command::new("mount");
    remount.args(["-o", "remount,ro"]).arg(disk.path());
    assert!(remount.status().unwrap().success());
    let output = recover(&data_dir, &["--dry-run"]);
    assert!(output.status.success(), "{output:?}");
}
