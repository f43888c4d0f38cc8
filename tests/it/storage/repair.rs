//! A member finds damage in its value files or its snapshot, and repairs itself.
//!
//! The cases that need no real process are in `src/simulation/plans/`.

use std::path::PathBuf;
use std::process::Command;

use crate::support::cli::recover;
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::files::{files_below, flip_bit_of};
use crate::support::process::wait_for;

const NEEDLE: &str = "this is about to be damaged";
const FLAGS: [&str; 2] = ["--snapshot-count", "20"];

/// Large enough to be stored in a value file.
fn value() -> String {
    format!("{NEEDLE}{}", "v".repeat(2000))
}

pub(super) fn value_files(cluster: &Cluster, member: usize, dir: &str) -> Vec<PathBuf> {
    let own = cluster.members[member].data_dir().join("member/pontoon");
    files_below(&own.join(dir), "values")
}

/// Starts a cluster in which no member can rebuild its state from its log alone.
pub(super) async fn start_with_purged_logs(size: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::start_with(size, &[&FLAGS, flags].concat()).await;
    cluster.client(0).put("first", "purged value").await.unwrap();
    cluster.client(0).put("second", "v").await.unwrap();
    for member in 0..size {
        // The repair of a log purges it.
        cluster.await_serving(member).await;
        assert!(cluster.terminate(member).await.success());
        let segments = files_below(&cluster.members[member].own_path("wal"), "wal");
        flip_bit_of(&segments, b"purged value").unwrap();
        cluster.restart(member).await;
    }
    cluster
}

/// Starts a cluster in which only the state and the snapshot of each member have the value of `precious`.
pub(super) async fn start_with_snapshot(size: usize, flags: &[&str]) -> Cluster {
    let mut cluster = start_with_purged_logs(size, flags).await;
    cluster.client(0).put("precious", &value()).await.unwrap();
    leave_only_on_disk(&mut cluster, NEEDLE).await;
    cluster
}

/// Waits until every snapshot links the value that contains `needle`, and no member has it in memory.
pub(super) async fn leave_only_on_disk(cluster: &mut Cluster, needle: &str) {
    for member in 0..cluster.members.len() {
        cluster.await_serving(member).await;
        assert!(cluster.terminate(member).await.success());
        cluster.restart(member).await;
    }
    let cluster = &*cluster;
    let applied = cluster.status(cluster.leader().await).await.raft_index;
    for member in 0..cluster.members.len() {
        wait_for(PATIENCE, "a snapshot that links the value", || async {
            cluster.client(0).put("filler", "v").await.unwrap();
            let holds_value = |path: PathBuf| {
                let bytes = std::fs::read(path).unwrap_or_default();
                String::from_utf8_lossy(&bytes).contains(needle)
            };
            let is_linked = value_files(cluster, member, "snapshots")
                .into_iter()
                .any(holds_value);
            let is_writing = !files_below(&cluster.members[member].data_dir(), "new").is_empty();
            // An earlier snapshot may link the file, but not the value.
            let snapshots = files_below(&cluster.members[member].own_path("snapshots"), "snapshot");
            let (_, index) = snapshots.first()?.file_stem()?.to_str()?.split_once('-')?;
            let is_new = u64::from_str_radix(index, 16).unwrap() > applied;
            (is_linked && is_new && !is_writing).then_some(())
        })
        .await;
    }
}

/// Damages the value in the file that the state and the snapshot share.
fn damage_value(cluster: &Cluster, member: usize) -> PathBuf {
    flip_bit_of(&value_files(cluster, member, "state"), NEEDLE.as_bytes()).unwrap()
}

pub(super) async fn assert_serves_value(cluster: &Cluster, member: usize) {
    cluster.await_serving(member).await;
    let found = cluster.client(member).get("precious").await.unwrap();
    assert_eq!(found, Some(value()));
}

pub(super) async fn await_output(cluster: &Cluster, member: usize, subcommand: &str, expected: &str) {
    let what = format!("{subcommand} to print {expected:?}");
    wait_for(PATIENCE, &what, || async {
        let mut command = Command::new(BINARY);
        command.args([subcommand, "--endpoints", &cluster.members[member].client_url]);
        let output = tokio::process::Command::from(command).output().await.unwrap();
        String::from_utf8_lossy(&output.stdout)
            .contains(expected)
            .then_some(())
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn scrubber_finds_damage_and_member_repairs_itself_from_a_peer() {
    let cluster = start_with_snapshot(3, &[]).await;
    let damaged = cluster.follower().await;
    let id = cluster.member_id(damaged).await;
    damage_value(&cluster, damaged);

    cluster
        .await_logged(damaged, "repaired damaged data from n")
        .await;
    assert_serves_value(&cluster, damaged).await;
    assert_eq!(cluster.member_id(damaged).await, id);
    assert!(!cluster.members[damaged].log().contains("restarting"));
    let other = (damaged + 1) % 3;
    await_output(&cluster, other, "events", "repaired damaged data from n").await;
    let finding = format!(
        "warn  repair    {}: repaired from n",
        cluster.members[damaged].name
    );
    await_output(&cluster, other, "doctor", &finding).await;
}

#[test]
async fn damage_after_the_snapshot_is_repaired_from_the_log() {
    let mut cluster = Cluster::start(1).await;
    cluster.client(0).put("precious", &value()).await.unwrap();
    assert!(cluster.terminate(0).await.success());
    let small_files = value_files(&cluster, 0, "state");
    cluster.restart(0).await;
    // The member copies the value in the background. Damage to the old copy would be deleted with its file.
    wait_for(PATIENCE, "the small files to be merged", || async {
        small_files.iter().all(|file| !file.exists()).then_some(())
    })
    .await;
    damage_value(&cluster, 0);
    cluster
        .await_logged(0, "repaired damaged data from its own snapshot and log")
        .await;
    assert_serves_value(&cluster, 0).await;
}

#[test]
#[ignore = "slow"]
async fn member_that_has_lost_a_key_does_not_start_and_keeps_its_files() {
    let mut cluster = start_with_snapshot(1, &[]).await;
    assert!(cluster.terminate(0).await.success());
    let damaged = flip_bit_of(&value_files(&cluster, 0, "snapshots"), b"precious").unwrap();
    cluster.spawn(0);
    assert!(!cluster.ends(0).await.success());

    let log = cluster.members[0].log();
    let error = log.lines().last().unwrap();
    let linked = value_files(&cluster, 0, "snapshots");
    let is_named = |path: &PathBuf| error.contains(&*path.file_name().unwrap().to_string_lossy());
    assert!(linked.iter().any(is_named), "{error}");
    assert!(
        error.contains("no healthy copy") && error.contains("pontoon snapshot restore"),
        "{error}"
    );
    let dir = cluster.members[0].data_dir();
    let refusal = recover(&dir, &[]);
    assert!(
        String::from_utf8_lossy(&refusal.stderr).contains("could not start alone"),
        "{refusal:?}"
    );
    assert!(damaged.exists());
}

#[test]
#[ignore = "slow"]
async fn running_member_replaces_its_missing_snapshot_directory() {
    let mut cluster = start_with_snapshot(1, &[]).await;
    std::fs::remove_dir_all(cluster.members[0].own_path("snapshots")).unwrap();
    wait_for(PATIENCE, "a new snapshot", || async {
        files_below(&cluster.members[0].own_path("snapshots"), "snapshot").pop()
    })
    .await;
    cluster.kill(0);
    std::fs::remove_dir_all(cluster.members[0].own_path("state")).unwrap();
    cluster.spawn(0);
    assert_serves_value(&cluster, 0).await;
}
