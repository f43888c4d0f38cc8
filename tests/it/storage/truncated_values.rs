//! A value file of a single member loses its last 4 KiB, which costs only the versions in that part.

use std::fs::File;

use super::memory::count;
use super::repair::{leave_only_on_disk, start_with_purged_logs, value_files};
use crate::support::cli::recover;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;

const LOST_BYTES: usize = 4096;
/// These make the file too large to be merged into the next one.
const LARGE_VALUES: usize = 5;
const NEEDLE: &str = "in the truncated file";
const DAMAGED: &str = "pontoon_damaged_versions";

fn value(bytes: usize) -> String {
    format!("{NEEDLE}{}", "v".repeat(bytes))
}

/// Starts a member whose snapshot and state share a value file that ends with the keys `last/0`, `last/1`, ...
async fn start(keys: usize, value_bytes: usize) -> Cluster {
    let mut cluster = start_with_purged_logs(1, &["--scrub-bytes-per-second=0"]).await;
    let mut client = cluster.client(0);
    for number in 0..LARGE_VALUES {
        client
            .put(&format!("large/{number}"), &"v".repeat(1 << 20))
            .await
            .unwrap();
    }
    for number in 0..keys {
        client
            .put(&format!("last/{number}"), &value(value_bytes))
            .await
            .unwrap();
    }
    leave_only_on_disk(&mut cluster, NEEDLE).await;
    cluster
}

fn truncate(cluster: &Cluster) {
    let found = value_files(cluster, 0, "state").into_iter().find_map(|path| {
        let bytes = std::fs::read(&path).ok()?;
        let has_needle = String::from_utf8_lossy(&bytes).contains(NEEDLE);
        has_needle.then_some((path, bytes.len()))
    });
    let (path, length) = found.unwrap();
    let file = File::options().write(true).open(path).unwrap();
    file.set_len((length - LOST_BYTES) as u64).unwrap();
}

async fn assert_only_the_last_value_is_lost(cluster: &Cluster) {
    cluster.await_metric(0, DAMAGED, 1).await;
    assert_eq!(
        cluster.client(0).get("last/0").await.unwrap(),
        Some(value(20_000))
    );
    let error = cluster.client(0).get("last/1").await.unwrap_err();
    assert!(error.message().contains("damaged"), "{error}");
    cluster.client(0).put("new", "v").await.unwrap();
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn member_keeps_serving_when_a_snapshot_finds_a_truncated_file() {
    let mut cluster = start(2, 20_000).await;
    truncate(&cluster);
    wait_for(PATIENCE, "a snapshot to find the damage", || async {
        cluster.client(0).put("filler", "v").await.unwrap();
        cluster.members[0].log().contains("found no copy").then_some(())
    })
    .await;
    assert_only_the_last_value_is_lost(&cluster).await;
    assert!(!cluster.members[0].log().contains("restarting"));

    cluster.kill(0);
    std::fs::remove_dir_all(cluster.members[0].own_path("state")).unwrap();
    cluster.restart(0).await;
    assert_only_the_last_value_is_lost(&cluster).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn member_starts_and_is_recovered_with_a_truncated_value() {
    for is_recovered in [false, true] {
        let mut cluster = start(2, 20_000).await;
        cluster.terminate(0).await;
        truncate(&cluster);
        if is_recovered {
            let output = recover(&cluster.members[0].data_dir(), &[]);
            assert!(output.status.success(), "{output:?}");
        }
        cluster.restart(0).await;
        assert_only_the_last_value_is_lost(&cluster).await;
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn truncated_keys_are_omitted_only_by_recover_with_skip_damaged() {
    const VALUE_BYTES: usize = 200;
    let mut cluster = start(100, VALUE_BYTES).await;
    let keys = count(&cluster, 0).await;
    cluster.terminate(0).await;
    truncate(&cluster);
    cluster.spawn(0);
    assert!(!cluster.ends(0).await.success());

    let data_dir = cluster.members[0].data_dir();
    let refusal = String::from_utf8(recover(&data_dir, &[]).stderr).unwrap();
    assert!(refusal.contains("recover --skip-damaged"), "{refusal}");
    let output = recover(&data_dir, &["--skip-damaged"]);
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("damaged versions in revisions"), "{output:?}");

    cluster.restart(0).await;
    let lost = (keys - count(&cluster, 0).await) as usize;
    assert!((1..=LOST_BYTES / VALUE_BYTES).contains(&lost), "{lost}");
    // The last key that exists may have lost only its value.
    for number in (0..100).filter(|number| number + lost != 99) {
        let found = cluster.client(0).get(&format!("last/{number}")).await.unwrap();
        assert_eq!(found, (number < 100 - lost).then(|| value(VALUE_BYTES)));
    }
}
