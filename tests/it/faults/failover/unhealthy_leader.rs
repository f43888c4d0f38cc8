//! Leadership moves away from a leader that runs but cannot serve, and to a preferred member.

use std::time::Duration;

use pontoon::client::Client;
use pontoon::pb::etcdserverpb::watch_client::WatchClient;
use pontoon::pb::etcdserverpb::watch_request::RequestUnion;
use pontoon::pb::etcdserverpb::{WatchCreateRequest, WatchRequest};
use tokio_stream::StreamExt;
use tonic::Code;

use super::{await_status, grant_lease, library_client, move_leader, put_through_each};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http;
use crate::support::leases::Leases;
use crate::support::process::wait_for;
use crate::support::proxy::Link;
use crate::support::rpc::{channel, put_request};

#[test(multi_thread)]
#[ignore = "slow"]
async fn leader_with_a_blocked_peer_port_transfers_leadership_and_fails_requests() {
    for link in [Link::Hold, Link::Cut] {
        let cluster = Cluster::start(3).await;
        put_through_each(&cluster).await;
        let faulty = cluster.leader().await;
        let url = &cluster.members[faulty].client_url;
        cluster.set_link(faulty, link);
        for healthy in [(faulty + 1) % 3, (faulty + 2) % 3] {
            cluster.client(healthy).put("key", "value").await.unwrap();
            cluster.client(healthy).get("key").await.unwrap();
        }
        cluster
            .await_logged(faulty, "the successor is connected to more voters")
            .await;
        let problem = format!("{} receives no connections from", cluster.members[faulty].name);
        cluster.await_logged((faulty + 1) % 3, &problem).await;

        await_status(&cluster, faulty, "unavailable", |status| {
            status["unavailable"].is_string()
        })
        .await;
        let ready = http::get(url, "/readyz").await;
        assert_eq!(ready.status, 503);
        assert!(
            ready
                .text()
                .contains("this member cannot serve: it is not connected"),
            "{}",
            ready.text()
        );
        // Not "request timed out", which would come after seven seconds.
        let put = cluster.client(faulty).put("key", "other").await.unwrap_err();
        let get = cluster.client(faulty).get("key").await.unwrap_err();
        for refusal in [put, get] {
            assert_eq!(
                (refusal.code(), refusal.message()),
                (Code::Unavailable, "etcdserver: no leader")
            );
        }
        let endpoints = [url.clone(), cluster.members[(faulty + 1) % 3].client_url.clone()];
        let client = Client::new(&endpoints, PATIENCE, PATIENCE).unwrap();
        client.put(put_request(b"key", b"other")).await.unwrap();

        let leader = cluster.leader().await;
        cluster.set_link(faulty, Link::Up);
        cluster.await_logged(faulty, "can serve requests again").await;
        cluster.await_serving(faulty).await;
        assert_eq!(cluster.leader().await, leader, "leadership does not move back");
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn leadership_moves_to_the_highest_priority() {
    let mut cluster = Cluster::start(3).await;
    let preferred = cluster.follower().await;
    cluster.set_flags(&["--leader-priority=1"]);
    cluster.kill(preferred);
    cluster.restart(preferred).await;
    wait_for(PATIENCE, "the preferred member to be the leader", || async {
        (cluster.leader_now().await == Some(preferred)).then_some(())
    })
    .await;
    let logs: String = cluster.members.iter().map(|member| member.log()).collect();
    assert!(
        logs.contains("the successor has a higher --leader-priority"),
        "{logs}"
    );
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn outage_of_the_quorum_does_not_count_against_a_lease() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let client = library_client(&cluster, leader);
    let lease = grant_lease(&cluster, leader, 4).await;
    followers.iter().for_each(|member| cluster.pause(*member));
    // The duration of the fault, which is longer than the TTL.
    tokio::time::sleep(Duration::from_secs(5)).await;
    followers.iter().for_each(|member| cluster.resume(*member));
    let renewal = wait_for(PATIENCE, "a renewal", || async {
        client.lease_keep_alive_once(lease).await.ok()
    });
    assert_eq!(renewal.await.ttl, 4);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn watch_that_requires_a_leader_survives_a_pause_of_its_member() {
    let cluster = Cluster::start(3).await;
    let paused = cluster.leader().await;
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "key".into(),
            ..WatchCreateRequest::default()
        })),
    };
    let mut request = tonic::Request::new(tokio_stream::once(create).chain(tokio_stream::pending()));
    request
        .metadata_mut()
        .insert("hasleader", "true".parse().unwrap());
    let mut client = WatchClient::new(channel(&cluster.members[paused].client_url));
    let mut responses = client.watch(request).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);

    cluster.pause(paused);
    // The duration of the fault. Streams are closed after four seconds without contact with a leader.
    tokio::time::sleep(Duration::from_secs(5)).await;
    cluster
        .client((paused + 1) % 3)
        .put("key", "value")
        .await
        .unwrap();
    cluster.resume(paused);
    let response = responses.message().await.unwrap().unwrap();
    assert_eq!(response.events.len(), 1);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn leadership_transfer_carries_the_remaining_ttl() {
    let cluster = Cluster::start(3).await;
    let successor = cluster.follower().await;
    let lease = grant_lease(&cluster, successor, 100).await;
    let leases = || Leases::new(&cluster.members[successor].client_url);
    let remaining = async || leases().times(lease, false).await.unwrap().ttl;
    // A transfer rounds the TTL up, and adds an election timeout.
    wait_for(PATIENCE, "the lease to age", || async {
        (remaining().await < 98).then_some(())
    })
    .await;
    move_leader(&cluster, successor).await;
    assert!(remaining().await < 99);
    assert_eq!(leases().keep_alive(&[lease]).await.unwrap()[0].ttl, 100);
}
