//! Unless `--election-timeout` is set, followers give up on a silent leader early, and learn from stalls.

use std::time::Duration;

use super::load::Load;
use super::{await_links, await_status, put_somewhere};
use crate::support::cluster::Cluster;

const STALL: Duration = Duration::from_millis(500);

async fn stall_leader(cluster: &Cluster) -> usize {
    let leader = cluster.leader().await;
    cluster.pause(leader);
    tokio::time::sleep(STALL).await;
    cluster.resume(leader);
    put_somewhere(cluster, "key", "value").await;
    leader
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn stalling_leader_is_replaced_early_but_not_repeatedly() {
    let cluster = Cluster::start(3).await;
    await_links(&cluster).await;
    for member in 0..3 {
        await_status(&cluster, member, "the shortest timeout", |status| {
            status["election_timeout_ms"] == 250
        })
        .await;
    }
    let first_term = cluster.term(0).await;
    let stalled = stall_leader(&cluster).await;
    let follower = (stalled + 1) % 3;
    assert!(
        cluster.term(follower).await > first_term,
        "the leader was not replaced"
    );
    await_status(&cluster, follower, "a longer timeout", |status| {
        status["election_timeout_ms"].as_u64() > Some(STALL.as_millis() as u64)
    })
    .await;
    let report = cluster.try_pontoon(follower, &["doctor"]).await;
    let report = report.unwrap_or_else(|report| report);
    assert!(
        report.contains("because a leader or its link stalled for"),
        "{report}"
    );

    for _ in 0..5 {
        stall_leader(&cluster).await;
    }
    assert!(cluster.term(follower).await <= first_term + 2);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn election_timeout_that_is_set_is_not_shortened() {
    let cluster = Cluster::start_with(3, &["--election-timeout=1000"]).await;
    await_links(&cluster).await;
    let first_term = cluster.term(0).await;
    let stalled = stall_leader(&cluster).await;
    assert_eq!(cluster.term((stalled + 1) % 3).await, first_term);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn stall_of_the_leader_fails_no_request_on_any_member() {
    for _ in 0..3 {
        let cluster = Cluster::start(3).await;
        await_links(&cluster).await;
        let first_term = cluster.term(0).await;
        let loads = [0, 1, 2].map(|member| Load::start(&cluster, member));
        put_somewhere(&cluster, "key", "value").await;
        let stalled = stall_leader(&cluster).await;
        for load in loads {
            load.finish().await;
        }
        assert!(
            cluster.term(stalled).await > first_term,
            "the leader was not replaced"
        );
    }
}
