//! A volume of 0.3.0 opens whole, including its redundant files and the data that was set aside.
//!
//! c1a475f wrote `tests/fixtures/data-dir-0.3.0.tar.gz` as the pod `db-0`. Its cluster had the contents of
//! the [other fixtures](crate::cluster::upgrade) and `key` = `old`, lost its majority, and was recovered from
//! another pod. `db-0` set its data aside, rejoined, became the only voter, wrote `key` = `new`, and shut
//! down gracefully.

use std::fs;
use std::path::PathBuf;

use super::lost_volumes::recover_as_advised;
use super::*;
use crate::cluster::upgrade::assert_fixture_contents;
use crate::storage::fixtures::unpack;
use crate::support::files::{all_files_below, flip_bit};

const MEMBER_ID: &str = "83f2354af028a532";
/// A byte of the last vote record in the log.
const LAST_VOTE_OFFSET: u64 = 124_163;

async fn prepare_volume() -> (Cluster, ApiServer) {
    let (mut cluster, api) = prepare().await;
    cluster.token = "fixture".to_string();
    unpack("data-dir-0.3.0.tar.gz", &cluster.members[0].data_dir());
    (cluster, api)
}

fn set_aside_files(cluster: &Cluster) -> Vec<(Vec<u8>, PathBuf)> {
    let paths = all_files_below(&cluster.members[0].data_dir().join("member/pontoon.old-1"));
    assert!(!paths.is_empty());
    paths
        .into_iter()
        .map(|path| (fs::read(&path).unwrap(), path))
        .collect()
}

async fn assert_starts_intact(cluster: &mut Cluster, api: &ApiServer) {
    let set_aside = set_aside_files(cluster);
    grow(cluster, api, 0..1).await;
    assert_eq!(member_id(cluster, 0).await, MEMBER_ID);
    assert_fixture_contents(cluster).await;
    assert_has_value(cluster, 0, "new").await;
    cluster.client(0).put("key", "newer").await.unwrap();
    cluster.await_logged(0, "kept old data").await;
    assert!(set_aside_files(cluster) == set_aside, "the old data changed");
}

#[test(multi_thread)]
async fn volume_of_0_3_0_opens_with_and_without_its_applied_state() {
    for is_state_deleted in [false, true] {
        let (mut cluster, api) = prepare_volume().await;
        if is_state_deleted {
            fs::remove_dir_all(cluster.members[0].own_path("state")).unwrap();
        }
        assert_starts_intact(&mut cluster, &api).await;
    }
}

#[test(multi_thread)]
async fn member_copy_of_0_3_0_replaces_a_damaged_member_file() {
    let (mut cluster, api) = prepare_volume().await;
    fs::write(cluster.members[0].own_path("member.toml"), "damaged").unwrap();
    assert_starts_intact(&mut cluster, &api).await;
}

/// A member that cannot read its vote refuses to start.
#[test(multi_thread)]
async fn vote_file_of_0_3_0_replaces_a_damaged_vote_record() {
    let (mut cluster, api) = prepare_volume().await;
    let segment = cluster.members[0].own_path("wal/0000000000000001.wal");
    flip_bit(&segment, LAST_VOTE_OFFSET);
    assert_starts_intact(&mut cluster, &api).await;
    cluster.await_logged(0, "repaired damaged data").await;
}

#[test(multi_thread)]
async fn set_aside_data_of_0_3_0_can_be_recovered() {
    let (mut cluster, api) = prepare_volume().await;
    fs::remove_dir_all(cluster.members[0].data_dir().join("member/pontoon")).unwrap();
    api.set_scale("db", 1, 1);
    start(&mut cluster, &api, [0]);
    recover_as_advised(&mut cluster, &api, 0).await;
    // A recovery compacts the history, so only the current values remain.
    for (key, value) in [("key/001", "second 1"), ("key/058", "first 58")] {
        assert_eq!(cluster.client(0).get(key).await.unwrap().unwrap(), value);
    }
    assert_has_value(&cluster, 0, "old").await;
}
