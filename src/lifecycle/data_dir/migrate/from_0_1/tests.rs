//! Tests of each kind of 0.1.0 directory, with a crash after each step of its migration.

use std::fs;
use std::path::PathBuf;

use super::*;
use crate::lifecycle::data_dir::DataDir;

const FILES: [&str; 5] = [
    "wal/0000000000000001.wal",
    "snapshots/1.snapshot",
    "state/1/db",
    "archives.json",
    "restored.00000001.values",
];

/// Creates a member of cluster 77 at the top level of `root`. Each data file contains its own name.
fn create_member(root: &Path) {
    for name in FILES.into_iter().chain(["notes.txt"]) {
        fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
        fs::write(root.join(name), name).unwrap();
    }
    let mut member = MemberFile::new("n1", None);
    member.cluster_id = format!("{:x}", 77);
    member.has_log = true;
    member.write(root).unwrap();
}

/// `change` prepares the directory, and returns its `--wal-dir`. `remaining` is the expected top level.
fn assert_survives_each_crash(change: impl Fn(&Path) -> Option<PathBuf>, remaining: &[&str]) {
    for done in 0.. {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("data");
        create_member(&root);
        let wal_dir = change(&root);
        let names = plan(&root).unwrap();
        for name in &names[..done] {
            move_inside(&root, name, wal_dir.as_deref()).unwrap();
        }
        for _ in 0..2 {
            let member = DataDir::open(&root, "n1", wal_dir.as_deref()).unwrap();
            assert_eq!(member.path(), root.join(OWN_DIR));
            assert_eq!(member.cluster_id().unwrap(), 77, "crashed after {done} steps");
            for name in FILES {
                assert_eq!(fs::read_to_string(member.join(name)).unwrap(), name);
            }
        }
        let entries = fs::read_dir(&root).unwrap();
        let mut top_level = Vec::from_iter(entries.map(|entry| entry.unwrap().file_name()));
        top_level.sort();
        assert_eq!(top_level, remaining, "crashed after {done} steps");
        if done == names.len() {
            return;
        }
    }
}

#[test]
fn only_the_members_files_are_moved() {
    assert_survives_each_crash(|_| None, &["member", "notes.txt"]);
}

#[test]
fn wal_dir_at_the_top_level_stays() {
    assert_survives_each_crash(|root| Some(root.join("wal")), &["member", "notes.txt", "wal"]);
}

#[test]
fn links_keep_their_targets() {
    let change = |root: &Path| {
        for (name, target) in [("wal", "logs"), ("state", "../fast")] {
            fs::rename(root.join(name), root.join(target)).unwrap();
            symlink(target, root.join(name)).unwrap();
        }
        None
    };
    assert_survives_each_crash(change, &["logs", "member", "notes.txt"]);
}

#[test]
fn damaged_member_file_is_restored_from_its_copy() {
    let change = |root: &Path| {
        fs::write(root.join("member.toml"), "damaged").unwrap();
        None
    };
    assert_survives_each_crash(change, &["member", "notes.txt"]);
}

#[test]
fn log_on_an_unmounted_disk_stops_the_migration() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("data");
    create_member(&root);
    fs::rename(root.join("wal"), dir.path().join("unmounted")).unwrap();
    symlink("../disk", root.join("wal")).unwrap();
    let refusal = DataDir::open(&root, "n1", None).err().unwrap();
    assert!(refusal.to_string().contains("cannot move"), "{refusal}");

    fs::rename(dir.path().join("unmounted"), dir.path().join("disk")).unwrap();
    assert!(DataDir::open(&root, "n1", None).unwrap().join(FILES[0]).exists());
}

#[test]
fn directory_that_0_1_0_is_using_is_not_moved() {
    let dir = tempfile::tempdir().unwrap();
    create_member(dir.path());
    let mut lock = DirLock::new(dir.path());
    lock.add_lock_file(dir.path()).unwrap();
    let refusal = DataDir::open(dir.path(), "n1", None).err().unwrap();
    assert!(refusal.to_string().contains("in use"), "{refusal}");
    assert!(!dir.path().join("member").exists());
}

#[test]
fn unfinished_restore_still_blocks_the_directory() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(RESTORE_MARKER), "").unwrap();
    for _ in 0..2 {
        let refusal = DataDir::open(dir.path(), "n1", None).err().unwrap();
        assert!(
            refusal.to_string().contains("restore was interrupted"),
            "{refusal}"
        );
    }
}
