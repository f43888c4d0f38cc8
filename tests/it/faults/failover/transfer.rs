//! A leadership transfer to a member that cannot take over does not stop writes.

use pontoon::pb::etcdserverpb::MoveLeaderRequest;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::task::JoinHandle;
use tonic::Status;

use super::{SLOW_TIMERS, await_links, put_through_each};
use crate::support::cluster::Cluster;
use crate::support::proxy::Link;
use crate::support::rpc::channel;

async fn start_transfer(cluster: &Cluster, leader: usize, target: usize) -> JoinHandle<Result<(), Status>> {
    let target_id = cluster.member_id(target).await;
    let mut client = MaintenanceClient::new(channel(&cluster.members[leader].client_url));
    tokio::spawn(async move {
        client
            .move_leader(MoveLeaderRequest { target_id })
            .await
            .map(drop)
    })
}

/// With these timers, a write fails if it has to wait for the transfer.
#[test(multi_thread)]
#[ignore = "gate"]
async fn writes_continue_while_the_target_catches_up() {
    let cluster = Cluster::start_with(3, &SLOW_TIMERS).await;
    put_through_each(&cluster).await;
    let leader = cluster.leader().await;
    let [target, other] = [(leader + 1) % 3, (leader + 2) % 3];
    cluster.set_link(target, Link::Hold);
    cluster.client(leader).put("missed", "value").await.unwrap();
    let transfer = start_transfer(&cluster, leader, target).await;
    for member in [leader, other].repeat(20) {
        cluster.client(member).put("key", "value").await.unwrap();
    }
    assert!(!transfer.is_finished());

    cluster.set_link(target, Link::Up);
    transfer.await.unwrap().unwrap();
    assert_eq!(cluster.leader().await, target);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn leader_resumes_writes_if_the_target_does_not_campaign() {
    let cluster = Cluster::start_with(3, &["--election-timeout=3000"]).await;
    await_links(&cluster).await;
    put_through_each(&cluster).await;
    let leader = cluster.leader().await;
    let target = (leader + 1) % 3;
    let before = cluster.term(leader).await;
    // The target's acknowledgment is the only one that can commit this write.
    cluster.set_link((leader + 2) % 3, Link::Hold);
    cluster.client(leader).put("matched", "value").await.unwrap();
    cluster.set_link((leader + 2) % 3, Link::Up);

    cluster.set_link(target, Link::Hold);
    let error = start_transfer(&cluster, leader, target)
        .await
        .await
        .unwrap()
        .unwrap_err();
    assert!(
        error.message().contains("leader transfer took too long"),
        "{error}"
    );
    cluster.client(leader).put("key", "value").await.unwrap();
    assert_eq!(cluster.term(leader).await, before);
    cluster
        .await_logged(leader, "the target was not elected in time")
        .await;
}
