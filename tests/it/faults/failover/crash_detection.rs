//! A crashed leader is replaced immediately, but a mere connection reset does not depose a leader.
//!
//! The election timeout here is longer than any wait, so every failover in these tests comes from crash
//! detection.

use std::time::Duration;

use super::{SLOW_TIMERS, await_links, grant_lease, library_client, put_through_each};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::proxy::Link;

/// Kills the leader. A write, a read and a lease renewal on each survivor must then succeed without a retry.
async fn kill_leader(cluster: &mut Cluster) -> usize {
    await_links(cluster).await;
    let leader = cluster.leader().await;
    let lease = grant_lease(cluster, leader, 600).await;
    cluster.kill(leader);
    let survivors = (0..cluster.members.len()).filter(|member| *member != leader);
    let requests = survivors.map(|member| {
        let mut writer = cluster.client(member);
        let mut reader = cluster.client(member);
        let holder = library_client(cluster, member);
        async move {
            let (put, get, renewal) = tokio::join!(
                writer.put("key", "value"),
                reader.get("key"),
                holder.lease_keep_alive_once(lease)
            );
            put.unwrap();
            get.unwrap();
            assert_eq!(renewal.unwrap().ttl, 600);
        }
    });
    let served = tokio::time::timeout(PATIENCE, futures::future::join_all(requests));
    served
        .await
        .expect("the survivors waited for the election timeout");
    leader
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn crashed_leader_is_replaced_without_a_timeout() {
    for size in [3, 5] {
        let mut cluster = Cluster::start_with(size, &SLOW_TIMERS).await;
        for _ in 0..3 {
            let killed = kill_leader(&mut cluster).await;
            let log = cluster.members[cluster.leader().await].log();
            assert!(log.contains("is unreachable: its connections closed"), "{log}");
            cluster.restart(killed).await;
        }
    }
}

/// Starts a cluster with the advertised and listen peer URLs that `urls` returns.
async fn start_at(flags: &[&str], urls: impl Fn(&Cluster, usize) -> (String, String)) -> Cluster {
    let mut cluster = Cluster::prepare(3, &[&SLOW_TIMERS[..], flags].concat()).await;
    for number in 0..3 {
        let (advertised, listened) = urls(&cluster, number);
        cluster.members[number].peer_url = advertised;
        cluster.members[number].listen_peer_url = listened;
    }
    let all = cluster.initial_cluster();
    for member in 0..3 {
        cluster.set_bootstrap_flags(member, &["--initial-cluster", &all]);
        cluster.spawn(member);
    }
    cluster.await_ready().await;
    cluster
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn crash_is_detected_over_tls_with_host_names() {
    let mut cluster = start_at(&["--peer-auto-tls"], |cluster, member| {
        let url = &cluster.members[member].listen_peer_url;
        (
            url.replace("http://127.0.0.1", "https://localhost"),
            url.replace("http:", "https:"),
        )
    })
    .await;
    kill_leader(&mut cluster).await;
}

#[test(multi_thread)]
async fn crash_is_detected_over_unix_sockets() {
    let mut cluster = start_at(&[], |cluster, member| {
        let url = format!("unix://{}/peer{member}.sock", cluster.dir().display());
        (url.clone(), url)
    })
    .await;
    kill_leader(&mut cluster).await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn most_up_to_date_survivor_wins_in_one_round() {
    let mut cluster = Cluster::start_with(3, &SLOW_TIMERS).await;
    for offset in [1, 2] {
        await_links(&cluster).await;
        let leader = cluster.leader().await;
        let before = cluster.term(leader).await;
        let behind = (leader + offset) % 3;
        let ahead = (leader + 3 - offset) % 3;
        cluster.set_link(behind, Link::Late(Duration::from_millis(300)));
        cluster.client(leader).put("key", "value").await.unwrap();
        cluster.kill(leader);
        cluster.set_link(behind, Link::Up);
        cluster.client(behind).put("key", "value").await.unwrap();
        assert_eq!(cluster.term(ahead).await, before + 1);
        cluster.restart(leader).await;
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn reset_connections_do_not_depose_the_leader() {
    let cluster = Cluster::start_with(3, &SLOW_TIMERS).await;
    let leader = cluster.leader().await;
    let before = cluster.term(leader).await;
    let follower = (leader + 1) % 3;
    // Cutting both the leader's proxy and a follower's disconnects the two in both directions.
    for members in [&[follower][..], &[leader, follower], &[0, 1, 2]] {
        for outage in [1, 30, 300].map(Duration::from_millis) {
            await_links(&cluster).await;
            members
                .iter()
                .for_each(|member| cluster.set_link(*member, Link::Cut));
            // The duration of the fault. The proxies refuse connections during this time.
            tokio::time::sleep(outage).await;
            members
                .iter()
                .for_each(|member| cluster.set_link(*member, Link::Up));
            put_through_each(&cluster).await;
            assert_eq!(cluster.term(leader).await, before, "{members:?} for {outage:?}");
        }
    }
}
