//! Tests of ids, the format version, and when the applied state is trusted.

use super::running_marker::last_run;
use super::*;

fn open(root: &Path, name: &str) -> anyhow::Result<DataDir> {
    DataDir::open(root, name, None)
}

#[test]
fn state_is_untrusted_after_crash_while_opening() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path(), "n1").unwrap());
    let again = open(dir.path(), "n1").unwrap();
    assert!(again.previous_exit() == PreviousExit::Killed && !again.trust_state());
    again.mark_opened().unwrap();
    drop(again);
    assert!(open(dir.path(), "n1").unwrap().trust_state());
}

fn refusal(result: anyhow::Result<DataDir>) -> String {
    format!("{:#}", result.err().unwrap())
}

#[test]
fn ids_persist_and_directory_lock_is_exclusive() {
    let dir = tempfile::tempdir().unwrap();
    let first = open(dir.path(), "n1").unwrap();
    let id = first.member_id().unwrap();
    assert!(first.previous_exit() == PreviousExit::First && first.trust_state());
    assert!(refusal(open(dir.path(), "n1")).contains("in use by another process"));
    first.persist_cluster_id()(77).unwrap();
    drop(first);
    let again = open(dir.path(), "n2").unwrap();
    assert_eq!(again.member().name, "n2");
    assert_eq!(
        (again.member_id().unwrap(), again.cluster_id().unwrap()),
        (id, 77)
    );
}

#[test]
fn assigned_id_and_removal_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let first = open(dir.path(), "n1").unwrap();
    std::fs::create_dir(first.join("wal")).unwrap();
    first.mark_opened().unwrap();
    assert!(first.has_log());
    first.assign_member_id(5, 77).unwrap();
    assert!(!first.join("wal").exists() && !first.has_log());
    assert!(!first.is_removed());
    first.mark_removed().unwrap();
    drop(first);
    let again = open(dir.path(), "n1").unwrap();
    assert_eq!((again.member_id().unwrap(), again.cluster_id().unwrap()), (5, 77));
    assert!(again.is_removed());
}

#[test]
fn an_invalidated_state_is_not_trusted_and_the_directory_is_private() {
    use std::os::unix::fs::PermissionsExt;

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("n1");
    let first = open(&path, "n1").unwrap();
    let mode = std::fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
    first.mark_opened().unwrap();
    drop(first);
    let killed = open(&path, "n1").unwrap();
    assert!(killed.trust_state());
    killed.invalidate_state();
    drop(killed);
    assert!(!open(&path, "n1").unwrap().trust_state());
}

#[test]
fn newer_directory_format_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path(), "n1").unwrap());
    let file = dir.path().join("member/pontoon/member.toml");
    std::fs::write(&file, "format = 9").unwrap();
    assert!(refusal(open(dir.path(), "n1")).contains("has format 9"));
}

#[test]
fn damaged_or_missing_member_file_is_restored_from_its_copy() {
    let dir = tempfile::tempdir().unwrap();
    let first = open(dir.path(), "n1").unwrap();
    std::fs::create_dir(first.join("wal")).unwrap();
    first.mark_opened().unwrap();
    let file = first.join("member.toml");
    drop(first);
    let original = std::fs::read(&file).unwrap();
    let assert_restored = || {
        drop(open(dir.path(), "n1").unwrap());
        assert_eq!(std::fs::read(&file).unwrap(), original);
    };
    for at in 0..original.len() {
        let mut flipped = original.clone();
        flipped[at] ^= 1 << (at % 8);
        for damaged in [&flipped, &original[..at]] {
            std::fs::write(&file, damaged).unwrap();
            assert_restored();
        }
    }
    std::fs::remove_file(&file).unwrap();
    assert_restored();
}

#[test]
fn state_is_trusted_after_shutdown_or_kill_but_not_reboot() {
    let dir = tempfile::tempdir().unwrap();
    let first = open(dir.path(), "n1").unwrap();
    first.mark_opened().unwrap();
    drop(first); // killed: `running` stays
    let killed = open(dir.path(), "n1").unwrap();
    assert!(killed.trust_state());
    killed.mark_clean().unwrap();
    drop(killed);
    assert!(last_run(&dir.path().join(own_files::OWN_DIR)) == (PreviousExit::Clean, true));
    let marker = dir.path().join(own_files::OWN_DIR).join("running");
    std::fs::write(marker, "another boot").unwrap();
    // A start that exits before the state is rebuilt does not hide the loss.
    for _ in 0..2 {
        assert!(!open(dir.path(), "n1").unwrap().trust_state());
    }
    let rebuilt = open(dir.path(), "n1").unwrap();
    rebuilt.mark_opened().unwrap();
    drop(rebuilt);
    assert!(open(dir.path(), "n1").unwrap().trust_state());
}

#[test]
fn wal_dir_holds_the_log_of_one_member() {
    let [dir, other, disk] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    // mkfs creates this directory.
    std::fs::create_dir(disk.path().join("lost+found")).unwrap();
    drop(DataDir::open(dir.path(), "n1", Some(disk.path())).unwrap());
    let segment = dir.path().join("member/pontoon/wal/0000000000000001.wal");
    std::fs::write(&segment, "").unwrap();
    assert!(disk.path().join("0000000000000001.wal").exists());
    assert!(refusal(DataDir::open(dir.path(), "n1", Some(other.path()))).contains("this member's log is in"));

    // The log is deleted with the old id, but its directory is kept.
    let member = DataDir::open(dir.path(), "n1", Some(disk.path())).unwrap();
    member.assign_member_id(5, 77).unwrap();
    assert!(!segment.exists() && disk.path().join("lost+found").exists());
    std::fs::write(&segment, "").unwrap();
    let refused = refusal(DataDir::open(other.path(), "n2", Some(disk.path())));
    assert!(refused.contains("the log of another member"), "{refused}");
}

#[test]
fn wal_dir_inside_the_data_directory_moves_with_it() {
    for inside in ["wal", "member/wal", "member/pontoon/wal", "logs/raft"] {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        let member = DataDir::open(&old, "n1", Some(&old.join(inside))).expect(inside);
        std::fs::write(member.join("wal/0000000000000001.wal"), "").unwrap();
        drop(member);
        std::fs::rename(&old, &new).unwrap();
        let member = DataDir::open(&new, "n1", Some(&new.join(inside))).expect(inside);
        assert!(wal_dir::has_log(&member.join("wal")) && wal_dir::has_log(&new.join(inside)));
    }
    let dir = tempfile::tempdir().unwrap();
    assert!(refusal(DataDir::open(dir.path(), "n1", Some(dir.path()))).contains("choose a subdirectory"));
}

/// The rebuilt state belongs to the log that replaced the original one.
#[test]
fn interrupted_rebuild_is_not_trusted_with_the_original_log() {
    let dir = tempfile::tempdir().unwrap();
    let member = open(dir.path(), "n1").unwrap();
    member.mark_opened().unwrap();
    let [log, aside] = ["wal", "aside"].map(|name| member.join(name));
    drop(member);
    std::fs::rename(&log, &aside).unwrap();
    assert!(!open(dir.path(), "n1").unwrap().trust_state());
    std::fs::rename(&aside, &log).unwrap();
    assert!(!open(dir.path(), "n1").unwrap().trust_state());
}

#[test]
fn crash_while_a_duplicate_log_is_replaced_keeps_the_log() {
    for (is_linked, has_setting) in [(false, false), (false, true), (true, false), (true, true)] {
        let [dir, disk] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let own = open(dir.path(), "n1").unwrap().path().to_path_buf();
        let duplicate = own.join("wal.duplicate");
        std::fs::create_dir(&duplicate).unwrap();
        for log in [&duplicate, disk.path()] {
            std::fs::write(log.join("0000000000000001.wal"), "entries").unwrap();
        }
        if is_linked {
            std::os::unix::fs::symlink(disk.path(), own.join("wal")).unwrap();
        }
        DataDir::open(dir.path(), "n1", has_setting.then_some(disk.path())).unwrap();
        assert!(wal_dir::has_log(&own.join("wal")) && !duplicate.exists());
        assert_eq!(own.join("wal").is_symlink(), is_linked || has_setting);
    }
}
