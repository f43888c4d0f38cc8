//! A small member applies a long backlog within its memory, whether it arrives from the leader or from its own
//! log.

use super::site::{Site, fill};
use crate::support::cluster::PATIENCE;
use crate::support::process::wait_for;

const MEMORY_MIB: u64 = 128;
/// Each entry has about a megabyte.
const VALUE_BYTES: usize = 10_000;
const BACKLOG_KEYS: usize = 20_000;

/// Waits until a member has applied a revision. Fails if it is killed for its memory, or comes close.
async fn assert_catches_up(site: &Site, member: usize, revision: i64) {
    let process = &site.cluster.members[member];
    let sample = async {
        loop {
            let used = process.anonymous_bytes().expect("the member died") >> 20;
            assert!(used < MEMORY_MIB * 9 / 10, "the member uses {used} MiB");
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    let applied = wait_for(4 * PATIENCE, "the member to catch up", || async {
        let status = site.cluster.try_status(member).await?;
        (status.header?.revision >= revision).then_some(())
    });
    tokio::select! {
        () = applied => {}
        never = sample => never,
    }
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn small_follower_catches_up_and_replays_within_its_limit() {
    let mut site = Site::with_memory(3, MEMORY_MIB, 2048, 4096).await;
    let (leader, follower) = (site.cluster.leader().await, site.cluster.follower().await);
    site.cluster.kill(follower);
    fill(&site.cluster.client(leader), "data/", BACKLOG_KEYS, VALUE_BYTES).await;
    let revision = site.cluster.status(leader).await.header.unwrap().revision;
    site.cluster.spawn(follower);
    assert_catches_up(&site, follower, revision).await;

    // Without its applied state, the member replays its log.
    site.cluster.kill(follower);
    std::fs::remove_dir_all(site.cluster.members[follower].own_path("state")).unwrap();
    site.cluster.spawn(follower);
    assert_catches_up(&site, follower, revision).await;
}
