//! Tests of each kind of 0.1.0 directory, with a crash after each step of its migration.

use std::fs;

use super::*;
use crate::lifecycle::data_dir::DataDir;

const DATA: [&str; 5] = [
    "wal/0000000000000001.wal",
    "snapshots/1.snapshot",
    "state/1/db",
    "archives.json",
    "restored.snapshot",
];

/// Creates a member of cluster 77 at the top level of `root`. Each data file contains its own name.
fn create_member(root: &Path) {
    for name in DATA.into_iter().chain(["prod.values"]) {
        fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
        fs::write(root.join(name), name).unwrap();
    }
    let mut member = MemberFile::new("n1", None);
    member.cluster_id = format!("{:x}", 77);
    member.has_log = true;
    member.write(root).unwrap();
}

/// `change` prepares the directory, and returns its `--wal-dir`. `remaining` is the top level after a migration
/// without a crash.
fn assert_survives_each_crash(change: impl Fn(&Path) -> Option<PathBuf>, remaining: &[&str]) {
    for done in 0.. {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("data");
        create_member(&root);
        let wal_dir = change(&root);
        prepare(&root).unwrap();
        let steps = plan(&root, wal_dir.as_deref()).unwrap();
        for step in &steps[..done] {
            step.run(&root).unwrap();
        }
        // 0.6.0 uses the top level for as long as it has `member.toml`.
        if MemberFile::exists(&root) {
            assert!(
                DATA.iter().all(|name| root.join(name).exists()),
                "after {done} steps"
            );
        }
        for _ in 0..2 {
            let member = DataDir::open(&root, "n1", wal_dir.as_deref()).unwrap();
            assert_eq!(member.path(), root.join(OWN_DIR));
            assert_eq!(member.cluster_id().unwrap(), 77, "crashed after {done} steps");
            for name in DATA {
                assert_eq!(fs::read_to_string(member.join(name)).unwrap(), name);
            }
        }
        if done == 0 {
            let entries = fs::read_dir(&root).unwrap();
            let mut top_level = Vec::from_iter(entries.map(|entry| entry.unwrap().file_name()));
            top_level.sort();
            assert_eq!(top_level, remaining);
        }
        if done == steps.len() {
            return;
        }
    }
}

#[test]
fn only_the_members_files_are_moved() {
    assert_survives_each_crash(|_| None, &["member", "prod.values"]);
}

#[test]
fn wal_dir_at_the_top_level_stays() {
    assert_survives_each_crash(|root| Some(root.join("wal")), &["member", "prod.values", "wal"]);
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
    assert_survives_each_crash(change, &["logs", "member", "prod.values", "state", "wal"]);
}

#[test]
fn damaged_member_file_is_restored_from_its_copy() {
    let change = |root: &Path| {
        fs::write(root.join("member.toml"), "damaged").unwrap();
        None
    };
    assert_survives_each_crash(change, &["member", "prod.values"]);
}

#[test]
fn member_directory_may_be_a_link() {
    let change = |root: &Path| {
        fs::create_dir(root.with_file_name("elsewhere")).unwrap();
        symlink("../elsewhere", root.join("member")).unwrap();
        None
    };
    assert_survives_each_crash(change, &["member", "prod.values"]);
}

#[test]
fn log_is_found_once_its_volume_is_mounted() {
    for has_mount_point in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let [root, volume] = ["data", "volume"].map(|name| dir.path().join(name));
        create_member(&root);
        fs::rename(root.join("wal"), &volume).unwrap();
        if has_mount_point {
            fs::create_dir(root.join("wal")).unwrap();
        }
        drop(DataDir::open(&root, "n1", None).unwrap());
        fs::rename(&volume, root.join("wal")).unwrap();
        assert!(DataDir::open(&root, "n1", None).unwrap().join(DATA[0]).exists());
    }
}

#[test]
fn member_with_a_linked_log_can_be_set_aside() {
    let dir = tempfile::tempdir().unwrap();
    create_member(dir.path());
    let member = DataDir::open(dir.path(), "n1", Some(&dir.path().join("wal"))).unwrap();
    assert!(member.set_aside().unwrap().join(DATA[0]).exists());
    let new = DataDir::open(dir.path(), "n1", None).unwrap();
    assert!(new.cluster_id().unwrap() == 0 && !new.join(DATA[0]).exists());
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
