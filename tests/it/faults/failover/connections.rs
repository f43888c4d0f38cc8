//! Faults that affect only some connections or some packets.

use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::{SLOW_TIMERS, await_links, move_leader, put_through_each};
use crate::support::cli::pontoon;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http;
use crate::support::process::wait_for;
use crate::support::proxy::Link;
use crate::support::rpc::channel;

/// Starts a put that is too large for [`Link::SmallMtu`].
fn put_large_value(cluster: &Cluster, member: usize) {
    let mut client = cluster.client(member);
    tokio::spawn(async move { client.put("large", &"x".repeat(3000)).await });
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn leader_changes_need_no_new_connection() {
    let mut cluster = Cluster::start_with(3, &SLOW_TIMERS).await;
    await_links(&cluster).await;
    for member in 0..3 {
        wait_for(PATIENCE, "all connections but that for snapshots", || async {
            (cluster.peer_connections(member) >= 8).then_some(())
        })
        .await;
        cluster.set_link(member, Link::RefuseNew);
    }
    let leader = cluster.follower().await;
    move_leader(&cluster, leader).await;
    put_through_each(&cluster).await;
    cluster.kill(leader);
    for survivor in [(leader + 1) % 3, (leader + 2) % 3] {
        cluster.client(survivor).put("key", "value").await.unwrap();
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn stalled_connections_are_replaced() {
    let cluster = Cluster::start(3).await;
    put_through_each(&cluster).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    cluster.set_link(leader, Link::HoldOld);
    cluster
        .await_logged(follower, "replaced stalled connections")
        .await;
    cluster.client(follower).put("key", "value").await.unwrap();
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn leader_whose_entries_are_dropped_is_replaced() {
    let cluster = Cluster::start(3).await;
    put_through_each(&cluster).await;
    let faulty = cluster.leader().await;
    let followers = [(faulty + 1) % 3, (faulty + 2) % 3];
    followers
        .iter()
        .for_each(|it| cluster.set_link(*it, Link::SmallMtu));
    put_large_value(&cluster, faulty);
    for follower in followers {
        cluster
            .await_logged(follower, "its entries reach no majority")
            .await;
        cluster.client(follower).put("key", "value").await.unwrap();
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn leader_that_receives_no_large_packets_is_replaced() {
    let cluster = Cluster::start(3).await;
    put_through_each(&cluster).await;
    let faulty = cluster.leader().await;
    let followers = [(faulty + 1) % 3, (faulty + 2) % 3];
    cluster.set_link(faulty, Link::SmallMtu);
    wait_for(PATIENCE, "another leader", || async {
        followers.iter().for_each(|it| put_large_value(&cluster, *it));
        cluster.leader_now().await.filter(|leader| *leader != faulty)
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn health_checks_fail_while_nothing_commits() {
    let mut cluster = Cluster::start(3).await;
    put_through_each(&cluster).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    // No other voter can be elected.
    cluster.kill((leader + 2) % 3);
    cluster.set_link(follower, Link::SmallMtu);
    put_large_value(&cluster, leader);
    let await_grpc_health = async |url: &str, expected| {
        wait_for(PATIENCE, "the gRPC health status", || async {
            let response = HealthClient::new(channel(url))
                .check(HealthCheckRequest::default())
                .await;
            (response.ok()?.into_inner().status() == expected).then_some(())
        })
        .await;
    };
    let urls = [leader, follower].map(|member| cluster.members[member].client_url.as_str());
    for url in urls {
        await_grpc_health(url, ServingStatus::NotServing).await;
        let ready = http::get(url, "/readyz").await;
        assert_eq!(ready.status, 503);
        assert!(
            ready.text().contains("the leader cannot commit"),
            "{}",
            ready.text()
        );
    }
    let doctor = pontoon(&["doctor", "--endpoints", urls[1]]);
    let report = String::from_utf8_lossy(&doctor.stdout);
    assert!(
        !doctor.status.success() && report.contains("has committed nothing"),
        "{report}"
    );

    cluster.set_link(follower, Link::Up);
    for url in urls {
        await_grpc_health(url, ServingStatus::Serving).await;
    }
}
