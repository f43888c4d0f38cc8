//! Tests of each kind of 0.2.0 directory, with a crash after each step of its migration.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use tempfile::TempDir;

use super::*;
use crate::lifecycle::data_dir::{DataDir, running_marker};

const SEGMENT: &str = "wal/0000000000000001.wal";
const SNAPSHOT: &str = "snapshots/1.snapshot";
const ENGINE: &str = "state/1/db";

/// Creates the directory of a killed 0.2.0 member. Each data file contains its own name.
fn directory_of_0_2_0() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("data");
    let own = root.join(OWN_DIR);
    DataDir::open(&root, "n1", None).unwrap().persist_cluster_id()(77).unwrap();
    fs::create_dir(root.join(STATE)).unwrap();
    symlink("../../state", own.join(STATE)).unwrap();
    for name in [SEGMENT, "wal/closed", SNAPSHOT, ENGINE] {
        fs::create_dir_all(own.join(name).parent().unwrap()).unwrap();
        fs::write(own.join(name), name).unwrap();
    }
    for name in LINKS {
        symlink(Path::new(OWN_DIR).join(name), root.join(name)).unwrap();
    }
    for dir in [&root, &own] {
        fs::write(dir.join(STATE_ID), "5 1").unwrap();
    }
    running_marker::write(&own).unwrap();
    (dir, root)
}

fn follow_links(root: &Path) {
    let copy = root.with_file_name("copy");
    let copied = Command::new("cp").arg("-rL").args([root, &copy]).status();
    assert!(copied.unwrap().success());
    fs::remove_dir_all(root).unwrap();
    fs::rename(copy, root).unwrap();
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let mut names: Vec<String> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

fn has(member: &DataDir, name: &str) -> bool {
    fs::read_to_string(member.join(name)).is_ok_and(|text| text == name)
}

/// Applies `change` to a directory of 0.2.0, interrupts its migration after each step in turn, and passes the
/// reopened directory to `check`.
fn after_each_crash(change: impl Fn(&Path), check: impl Fn(&DataDir)) {
    for done in 0.. {
        let (_dir, root) = directory_of_0_2_0();
        change(&root);
        let steps = plan(&root, None).unwrap();
        assert!(!steps.is_empty());
        for step in &steps[..done] {
            step.run(&root).unwrap();
        }
        let member = DataDir::open(&root, "n1", None).unwrap();
        println!("crashed after {done} steps");
        assert_eq!(names(&root), ["member"]);
        assert!(!member.join(STATE).is_symlink() && !member.join(STATE_ID).exists());
        check(&member);
        if done == steps.len() {
            return;
        }
    }
}

/// 0.2.0's `state.id` does not identify a history, so the state is kept but not trusted.
fn assert_complete(member: &DataDir) {
    assert!([SEGMENT, SNAPSHOT, ENGINE].iter().all(|name| has(member, name)));
    assert!(member.cluster_id().unwrap() == 77 && !member.trust_state());
}

#[test]
fn links_are_removed_and_the_state_is_moved() {
    after_each_crash(|_| (), assert_complete);
}

#[test]
fn duplicates_are_removed() {
    after_each_crash(follow_links, assert_complete);
}

#[test]
fn partly_removed_duplicates_are_removed() {
    let change = |root: &Path| {
        follow_links(root);
        fs::remove_file(root.join(SEGMENT)).unwrap();
        fs::remove_file(root.join(ENGINE)).unwrap();
    };
    after_each_crash(change, assert_complete);
}

#[test]
fn member_file_written_by_0_1_0_is_used() {
    let change = |root: &Path| {
        let mut member = MemberFile::read(root).unwrap();
        member.removed = true;
        member.write(root).unwrap();
    };
    after_each_crash(change, |member| {
        assert_complete(member);
        assert!(member.is_removed());
    });
}

#[test]
fn state_of_a_replaced_member_is_removed() {
    let change = |root: &Path| fs::write(root.join(STATE_ID), "6 1").unwrap();
    after_each_crash(change, |member| {
        assert!(has(member, SEGMENT) && !has(member, ENGINE))
    });
}

#[test]
fn state_of_a_wiped_member_is_removed() {
    let change = |root: &Path| fs::remove_dir_all(root.join("member")).unwrap();
    after_each_crash(change, |member| {
        assert!(member.cluster_id().unwrap() == 0 && !has(member, ENGINE));
    });
}

#[test]
fn copy_that_differs_in_any_file_is_kept() {
    for name in [SEGMENT, SNAPSHOT, "wal/0000000000000002.wal", MEMBER_FILE] {
        let (_dir, root) = directory_of_0_2_0();
        follow_links(&root);
        let old = fs::read_to_string(root.join(name)).unwrap_or_default();
        // Keep the length, so that only a comparison of the contents finds the change.
        fs::write(root.join(name), old.replace("1.", "2.")).unwrap();
        if name == MEMBER_FILE {
            MemberFile::read_for(&root, "n2").unwrap();
        }
        let before = names(&root);
        let refusal = DataDir::open(&root, "n1", None).err().expect(name);
        assert!(refusal.to_string().contains("holds two members"), "{refusal}");
        assert_eq!(names(&root), before);
    }
}

#[test]
fn wal_dir_at_the_top_level_is_kept() {
    for follows_links in [false, true] {
        let (_dir, root) = directory_of_0_2_0();
        let [wal_dir, link] = [&root, &root.join(OWN_DIR)].map(|dir| dir.join("wal"));
        fs::remove_file(&wal_dir).unwrap();
        fs::rename(&link, &wal_dir).unwrap();
        symlink("../../wal", &link).unwrap();
        if follows_links {
            follow_links(&root);
        }
        run(&root, follows_links.then_some(&wal_dir)).unwrap();
        assert_eq!(names(&root), ["member", "wal"]);
        assert!(root.join(SEGMENT).exists());
    }
}

#[test]
fn directory_that_0_1_0_is_using_is_not_migrated() {
    let (_dir, root) = directory_of_0_2_0();
    let mut lock = DirLock::new(&root);
    lock.add_lock_file(&root).unwrap();
    let before = names(&root);
    let refusal = DataDir::open(&root, "n1", None).err().unwrap();
    assert!(refusal.to_string().contains("in use"), "{refusal}");
    assert_eq!(names(&root), before);
}

#[test]
fn state_is_not_trusted_after_a_downgrade() {
    let dir = tempfile::tempdir().unwrap();
    let open = || DataDir::open(dir.path(), "n1", None).unwrap();
    open().mark_opened().unwrap();
    symlink("member/pontoon/member.toml", dir.path().join(MEMBER_FILE)).unwrap();
    assert!(!open().trust_state());
}
