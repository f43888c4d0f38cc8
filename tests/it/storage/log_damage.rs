//! A member finds damage in its log, and repairs itself without losing a vote or an entry.
//!
//! The cases that need no real process are in `src/simulation/plans/`.

use crate::support::cli;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::files::{files_below, flip_bit_of};
use crate::support::process::wait_for;

const KEYS: usize = 20;

fn value(number: usize) -> String {
    format!("value of entry number {number}")
}

/// Starts a cluster in which every member has applied all keys.
async fn start(size: usize) -> Cluster {
    let cluster = Cluster::start(size).await;
    for number in 0..KEYS {
        cluster
            .client(0)
            .put(&format!("k{number}"), &value(number))
            .await
            .unwrap();
        // A lagging member would write several entries at once, and lose them together.
        for member in 0..size {
            cluster.await_serving(member).await;
        }
    }
    assert_has_all_keys(&cluster, 0..size).await;
    cluster
}

async fn assert_has_all_keys(cluster: &Cluster, members: impl IntoIterator<Item = usize>) {
    for member in members {
        cluster.await_serving(member).await;
        for number in 0..KEYS {
            let found = cluster.client(member).get(&format!("k{number}")).await.unwrap();
            assert_eq!(found, Some(value(number)));
        }
    }
}

fn damage_entry(cluster: &Cluster, member: usize, number: usize) {
    let segments = files_below(&cluster.members[member].own_path("wal"), "wal");
    flip_bit_of(&segments, value(number).as_bytes()).unwrap();
}

/// Damages an entry, as if the member had been killed before it wrote another batch.
fn damage_last_entry(cluster: &Cluster, member: usize, number: usize) {
    const RECORD_HEADER_LEN: usize = 9;
    let find = |bytes: &[u8], needle: &[u8]| bytes.windows(needle.len()).position(|found| found == needle);
    let segment = cluster.members[member].own_path("wal/0000000000000001.wal");
    let mut bytes = std::fs::read(&segment).unwrap();
    let entry = find(&bytes, value(number).as_bytes()).unwrap();
    if let Some(sync_payload) = find(&bytes[entry..], b"\xf0durable") {
        bytes[entry + sync_payload - RECORD_HEADER_LEN..].fill(0);
    }
    std::fs::write(segment, bytes).unwrap();
    damage_entry(cluster, member, number);
}

/// The length of the `vote` file without the log's recorded end.
const VOTE_LEN: usize = 49;

/// Waits until the member has recorded where its log ends, kills it, and zeroes the log from an entry on.
async fn kill_and_zero_log(cluster: &mut Cluster, member: usize, number: usize) {
    let last = cluster.status(member).await.raft_index.to_le_bytes();
    let vote = cluster.members[member].own_path("wal/vote");
    wait_for(PATIENCE, "the recorded end of the log", || async {
        let bytes = std::fs::read(&vote).unwrap();
        bytes[VOTE_LEN + 16..].starts_with(&last).then_some(())
    })
    .await;
    cluster.kill(member);
    zero_log(cluster, member, number);
}

fn zero_log(cluster: &Cluster, member: usize, number: usize) {
    let segment = cluster.members[member].own_path("wal/0000000000000001.wal");
    let mut bytes = std::fs::read(&segment).unwrap();
    let lost = value(number);
    let at = bytes
        .windows(lost.len())
        .position(|window| window == lost.as_bytes());
    bytes[at.unwrap()..].fill(0);
    std::fs::write(segment, bytes).unwrap();
}

fn remove_state(cluster: &Cluster, member: usize) {
    std::fs::remove_dir_all(cluster.members[member].own_path("state")).unwrap();
}

fn remove_segments(cluster: &Cluster, member: usize) {
    for segment in files_below(&cluster.members[member].own_path("wal"), "wal") {
        std::fs::remove_file(segment).unwrap();
    }
}

/// Starts a member that must fail, and returns its error.
async fn failed_start(cluster: &mut Cluster, member: usize) -> String {
    cluster.spawn(member);
    assert!(!cluster.ends(member).await.success());
    cluster.members[member].log().lines().last().unwrap().to_string()
}

fn recover(cluster: &Cluster, flags: &[&str]) -> String {
    let output = cli::recover(&cluster.members[0].data_dir(), flags);
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn running_members_heal_their_logs_alone() {
    let mut cluster = start(3).await;
    damage_entry(&cluster, 0, 1);
    damage_entry(&cluster, 1, 4);
    remove_segments(&cluster, 2);
    for member in 0..3 {
        cluster
            .await_logged(member, "repaired damaged data from its own applied state")
            .await;
        assert!(!cluster.members[member].log().contains("restarting"));
    }
    for member in 0..3 {
        cluster.kill(member);
        remove_state(&cluster, member);
    }
    (0..3).for_each(|member| cluster.spawn(member));
    assert_has_all_keys(&cluster, 0..3).await;
    assert_eq!(cluster.metric(0, "pontoon_repaired").await, 0);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn stopped_members_with_different_damaged_entries_all_start() {
    let mut cluster = start(3).await;
    for member in 0..3 {
        assert!(cluster.terminate(member).await.success());
        damage_entry(&cluster, member, 2 * member);
    }
    (0..3).for_each(|member| cluster.spawn(member));
    assert_has_all_keys(&cluster, 0..3).await;
    cluster
        .await_logged(0, "repaired damaged data from its own applied state")
        .await;
}

/// Member 2 lacks a write that only the damaged member and a stopped one had. If the two formed a quorum,
/// that write would be lost.
#[test(multi_thread)]
#[ignore = "slow"]
async fn member_that_lost_the_end_of_its_log_waits_for_a_leader() {
    let mut cluster = start(3).await;
    cluster.kill(2);
    cluster.await_serving(0).await;
    cluster.client(0).put("acknowledged", "v").await.unwrap();
    cluster.kill(0);
    cluster.kill(1);
    remove_segments(&cluster, 1);
    remove_state(&cluster, 1);
    cluster.spawn(2);
    let error = failed_start(&mut cluster, 1).await;
    assert!(
        error.contains("must have a leader") && error.contains("Nothing was deleted"),
        "{error}"
    );

    cluster.spawn(0);
    cluster.spawn(1);
    assert_has_all_keys(&cluster, 0..3).await;
    assert!(cluster.client(1).get("acknowledged").await.unwrap().is_some());
}

/// As above, but the damage could be mistaken for a torn write.
#[test(multi_thread)]
#[ignore = "slow"]
async fn member_with_a_damaged_last_entry_waits_for_a_leader() {
    let mut cluster = start(3).await;
    cluster.kill(2);
    cluster.await_serving(0).await;
    cluster.client(0).put("acknowledged", &value(KEYS)).await.unwrap();
    cluster.kill(0);
    cluster.kill(1);
    damage_last_entry(&cluster, 1, KEYS);
    cluster.spawn(2);
    let error = failed_start(&mut cluster, 1).await;
    assert!(error.contains("must have a leader"), "{error}");

    cluster.spawn(0);
    cluster.spawn(1);
    assert_has_all_keys(&cluster, 0..3).await;
    assert!(cluster.client(1).get("acknowledged").await.unwrap().is_some());
}

#[test]
#[ignore = "gate"]
async fn single_member_with_a_damaged_last_entry_starts_only_after_recover() {
    let mut cluster = start(1).await;
    cluster.client(0).put("acknowledged", &value(KEYS)).await.unwrap();
    cluster.kill(0);
    damage_last_entry(&cluster, 0, KEYS);
    remove_state(&cluster, 0);
    let error = failed_start(&mut cluster, 0).await;
    assert!(error.contains("pontoon recover"), "{error}");

    let report = recover(&cluster, &[]);
    assert!(report.contains("destroyed:    any entries from "), "{report}");
    cluster.spawn(0);
    assert_has_all_keys(&cluster, [0]).await;
}

#[test]
#[ignore = "gate"]
async fn recover_salvages_the_applied_state_when_the_vote_is_lost() {
    let mut cluster = start(1).await;
    assert!(cluster.terminate(0).await.success());
    remove_segments(&cluster, 0);
    std::fs::remove_file(cluster.members[0].own_path("wal/vote")).unwrap();
    let error = failed_start(&mut cluster, 0).await;
    assert!(
        error.contains("vote are lost") && error.contains("pontoon recover"),
        "{error}"
    );

    let report = recover(&cluster, &[]);
    assert!(report.contains("destroyed:    any entries from "), "{report}");
    cluster.spawn(0);
    assert_has_all_keys(&cluster, [0]).await;
}

#[test]
#[ignore = "slow"]
async fn recover_keeps_the_entries_before_the_damage_and_names_the_rest() {
    let mut cluster = start(1).await;
    let last = cluster.status(0).await.raft_index;
    assert!(cluster.terminate(0).await.success());
    damage_entry(&cluster, 0, KEYS - 3);
    std::fs::write(cluster.members[0].own_path("running"), "another boot").unwrap();
    assert!(failed_start(&mut cluster, 0).await.contains("no healthy copy"));

    let loss = format!("destroyed:    entries {} to {last}", last - 2);
    for flags in [&["--dry-run"][..], &[]] {
        let report = recover(&cluster, flags);
        assert!(report.contains(&loss), "{report}");
    }
    assert_eq!(
        files_below(&cluster.members[0].own_path("wal"), "damaged").len(),
        1
    );
    cluster.restart(0).await;
    assert!(cluster.members[0].own_path("state.damaged").exists());
    for number in 0..KEYS {
        let found = cluster.client(0).get(&format!("k{number}")).await.unwrap();
        assert_eq!(found.is_some(), number < KEYS - 3, "k{number}");
    }
}

#[test]
#[ignore = "slow"]
async fn single_member_with_a_damaged_entry_and_a_damaged_value_loses_only_that_value() {
    let mut cluster = start(1).await;
    cluster
        .client(0)
        .put("large", &"large value".repeat(100))
        .await
        .unwrap();
    assert!(cluster.terminate(0).await.success());
    damage_entry(&cluster, 0, 5);
    flip_bit_of(
        &files_below(&cluster.members[0].own_path("state"), "values"),
        b"large value",
    )
    .unwrap();
    cluster.spawn(0);
    assert_has_all_keys(&cluster, [0]).await;
    cluster.await_metric(0, "pontoon_damaged_versions", 1).await;
    assert!(!files_below(&cluster.members[0].own_path("wal"), "damaged").is_empty());
}

#[test]
#[ignore = "slow"]
async fn applied_state_replaces_the_end_of_the_log_after_a_crash() {
    let mut cluster = start(1).await;
    // The files of a member that was killed after it had persisted its state.
    assert!(cluster.terminate(0).await.success());
    std::fs::remove_file(cluster.members[0].own_path("wal/closed")).unwrap();
    zero_log(&cluster, 0, KEYS - 5);
    cluster.spawn(0);
    assert_has_all_keys(&cluster, [0]).await;

    cluster.kill(0);
    remove_state(&cluster, 0);
    cluster.spawn(0);
    assert_has_all_keys(&cluster, [0]).await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn vote_survives_the_loss_of_the_end_of_the_log() {
    let mut cluster = Cluster::start(1).await;
    cluster.kill(0);
    let segment = cluster.members[0].own_path("wal/0000000000000001.wal");
    let earlier = std::fs::read(&segment).unwrap();
    cluster.restart(0).await;
    let term = cluster.term(0).await;
    cluster.kill(0);
    std::fs::write(segment, earlier).unwrap();
    // As if the member had been killed before it recorded the new end of its log.
    let vote = cluster.members[0].own_path("wal/vote");
    std::fs::write(&vote, &std::fs::read(&vote).unwrap()[..VOTE_LEN]).unwrap();
    std::fs::remove_dir_all(cluster.members[0].own_path("state")).unwrap();
    cluster.restart(0).await;
    assert!(cluster.term(0).await > term);
}

#[test]
async fn single_member_with_a_zeroed_log_end_starts_only_after_recover() {
    let mut cluster = start(1).await;
    kill_and_zero_log(&mut cluster, 0, KEYS - 5).await;
    std::fs::write(cluster.members[0].own_path("running"), "another boot").unwrap();
    for _ in 0..2 {
        let error = failed_start(&mut cluster, 0).await;
        assert!(
            error.contains("which was on disk") && error.contains("pontoon recover"),
            "{error}"
        );
    }

    let report = recover(&cluster, &[]);
    assert!(report.contains("destroyed: "), "{report}");
    for _ in 0..2 {
        cluster.restart(0).await;
        assert_eq!(cluster.client(0).get("k0").await.unwrap(), Some(value(0)));
        cluster.kill(0);
    }
}

/// Member 2 lacks a write that only the damaged member and a stopped one have.
#[test(multi_thread)]
#[ignore = "slow"]
async fn member_with_a_zeroed_log_end_waits_for_a_leader() {
    let mut cluster = start(3).await;
    cluster.kill(2);
    cluster.await_serving(0).await;
    cluster.client(1).put("acknowledged", &value(KEYS)).await.unwrap();
    kill_and_zero_log(&mut cluster, 1, KEYS).await;
    cluster.kill(0);
    remove_state(&cluster, 1);
    cluster.spawn(2);
    let error = failed_start(&mut cluster, 1).await;
    assert!(error.contains("must have a leader"), "{error}");

    cluster.spawn(0);
    cluster.spawn(1);
    assert_has_all_keys(&cluster, 0..3).await;
    assert!(cluster.client(1).get("acknowledged").await.unwrap().is_some());
}
