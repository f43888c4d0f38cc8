//! Timeouts between members limit stalls, so a message may take as long as its link needs.

use super::{await_links, put_through_each};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;
use crate::support::proxy::Link;

fn large_value() -> String {
    "v".repeat(1_500_000)
}

async fn start() -> (Cluster, usize, [usize; 2]) {
    let cluster = Cluster::start(3).await;
    put_through_each(&cluster).await;
    await_links(&cluster).await;
    let leader = cluster.leader().await;
    (cluster, leader, [(leader + 1) % 3, (leader + 2) % 3])
}

/// Each put takes six seconds, just within the request timeout.
#[test(multi_thread)]
#[ignore = "timing"]
async fn large_puts_succeed_without_an_election() {
    let (cluster, leader, followers) = start().await;
    let before = cluster.term(leader).await;
    followers
        .iter()
        .for_each(|member| cluster.set_link(*member, Link::Throttled(2)));
    for _ in 0..2 {
        cluster.client(leader).put("large", &large_value()).await.unwrap();
    }
    assert_eq!(cluster.term(leader).await, before);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn large_put_is_forwarded_without_making_the_follower_unavailable() {
    let (cluster, leader, followers) = start().await;
    cluster.set_link(leader, Link::Throttled(2));
    cluster
        .client(followers[0])
        .put("large", &large_value())
        .await
        .unwrap();
    assert!(!cluster.members[followers[0]].log().contains("cannot serve"));
}

/// The entry would take twelve seconds, and block all writes for that long.
#[test(multi_thread)]
#[ignore = "timing"]
async fn leader_is_replaced_if_an_entry_outlasts_its_request() {
    let (cluster, leader, followers) = start().await;
    let before = cluster.term(leader).await;
    followers
        .iter()
        .for_each(|member| cluster.set_link(*member, Link::Throttled(1)));
    let put = cluster.client(leader).put("large", &large_value()).await;
    assert_eq!(put.unwrap_err().message(), "etcdserver: request timed out");
    let elected = format!("became leader in term {}", before + 1);
    cluster.await_logged(followers[0], &elected).await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn follower_catches_up_at_one_megabit() {
    let (mut cluster, leader, [behind, _]) = start().await;
    cluster.kill(behind);
    for key in ["a", "b"] {
        cluster.client(leader).put(key, &large_value()).await.unwrap();
    }
    cluster.set_link(behind, Link::Throttled(1));
    cluster.spawn(behind);
    wait_for(2 * PATIENCE, "the follower to catch up", || async {
        cluster.client(behind).get("a").await.ok()?
    })
    .await;
}
