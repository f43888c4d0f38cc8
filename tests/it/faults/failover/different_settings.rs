//! Settings can be changed one member at a time, under load.

use std::time::Duration;

use super::load::Load;
use super::{await_links, move_leader};
use crate::support::cluster::Cluster;

/// Longer than every timeout that a member with other settings could miss.
const OBSERVATION: Duration = Duration::from_secs(4);

/// Restarts each member with `flags`. Then it leads, and so does the next one, with the earlier settings.
async fn change_one_at_a_time(flags: &[&str]) {
    let mut cluster = Cluster::start(3).await;
    cluster.set_flags(flags);
    for changed in 0..3 {
        let [next, other] = [(changed + 1) % 3, (changed + 2) % 3];
        let loads = [next, other].map(|member| Load::start(&cluster, member));
        assert!(cluster.terminate(changed).await.success());
        cluster.restart(changed).await;
        await_links(&cluster).await;
        let own_load = Load::start(&cluster, changed);
        for leader in [next, changed] {
            move_leader(&cluster, leader).await;
            assert_keeps_leader(&cluster, leader, flags).await;
        }
        for load in loads.into_iter().chain([own_load]) {
            load.finish().await;
        }
        // Without writes, only heartbeats reach the followers.
        assert_keeps_leader(&cluster, changed, flags).await;
    }
}

async fn assert_keeps_leader(cluster: &Cluster, leader: usize, flags: &[&str]) {
    let before = cluster.term(leader).await;
    tokio::time::sleep(OBSERVATION).await;
    let after = (cluster.leader().await, cluster.term(leader).await);
    assert_eq!(after, (leader, before), "an election with {flags:?}");
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn changing_timers_causes_no_election_and_fails_no_request() {
    change_one_at_a_time(&["--heartbeat-interval=500", "--election-timeout=5000"]).await;
    change_one_at_a_time(&["--heartbeat-interval=2000", "--election-timeout=20000"]).await;
    change_one_at_a_time(&["--heartbeat-interval=30", "--election-timeout=400"]).await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn changing_limits_causes_no_election_and_fails_no_request() {
    change_one_at_a_time(&[
        "--max-request-bytes=65536",
        "--max-txn-ops=16",
        "--max-in-flight=64",
        "--max-concurrent-streams=64",
        "--quota-backend-bytes=256MiB",
        "--disk-reserve-bytes=0",
        "--memory-limit=256MiB",
        "--cache-bytes=1MiB",
        "--snapshot-count=100",
        "--lease-checkpoint-interval=1s",
        "--grpc-keepalive-interval=1s",
        "--grpc-keepalive-timeout=5s",
    ])
    .await;
}
