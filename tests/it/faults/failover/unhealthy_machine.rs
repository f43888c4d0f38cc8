//! Disk and firewall faults, injected through `pontoon cluster`. Each lasts until the test ends.

use pontoon::pb::etcdserverpb::PutRequest;
use serde_json::json;

use crate::support::cluster::{PATIENCE, machine};
use crate::support::http;
use crate::support::playground::Playground;
use crate::support::process::wait_for;
use crate::support::rpc::{Client, Request};

/// Returns the two other members. Members are numbered from 1.
fn others(member: u16) -> [u16; 2] {
    [member % 3 + 1, (member + 1) % 3 + 1]
}

/// Writes and reads through each of these members, with retries.
async fn await_service(playground: &Playground, members: [u16; 2]) {
    for member in members {
        wait_for(PATIENCE, "a put and a get", || async {
            let mut client = Client::new(&playground.url(member));
            client.put("key", "value").await.ok()?;
            client.get("key").await.ok()
        })
        .await;
    }
}

/// Writes until one of these members is the leader, and returns it.
async fn await_leader_among(playground: &Playground, members: [u16; 2]) -> u16 {
    wait_for(PATIENCE, "a healthy member to be the leader", || async {
        await_service(playground, members).await;
        for member in members {
            if playground.status(member).await["role"] == "leader" {
                return Some(member);
            }
        }
        None
    })
    .await
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn leader_that_cannot_dial_out_is_replaced_while_followers_read() {
    let _machine = machine().await;
    let playground = Playground::start();
    let faulty = playground.leader().await;
    let [behind, ahead] = others(faulty);
    let from = format!("node{faulty}");
    let to = format!("node{behind}");
    let link = |mode| json!({"act": "link", "from": from, "to": to, "mode": mode});
    playground.act(link("cut")).await;
    Client::new(&playground.url(ahead))
        .put("key", "old")
        .await
        .unwrap();
    playground.set(faulty, "firewall", "outbound").await;
    playground.act(link("up")).await;
    // Each read index from the leader refers to an entry that this member lacks.
    let mut reader = Client::new(&playground.url(behind));
    let reads = async {
        loop {
            let _ = tokio::time::timeout(std::time::Duration::from_millis(100), reader.get("key")).await;
        }
    };
    tokio::select! {
        () = reads => {}
        _ = await_leader_among(&playground, others(faulty)) => {}
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn partition_between_leader_and_follower_makes_the_third_member_the_leader() {
    let _machine = machine().await;
    let playground = Playground::start();
    let leader = playground.leader().await;
    let [partitioned, third] = others(leader);
    for (from, to) in [(leader, partitioned), (partitioned, leader)] {
        let cut =
            json!({"act": "link", "from": format!("node{from}"), "to": format!("node{to}"), "mode": "cut"});
        playground.act(cut).await;
    }
    await_service(&playground, [partitioned, leader]).await;
    assert_eq!(playground.status(third).await["role"], "leader");
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn leader_with_a_hung_disk_is_replaced_and_fails_requests() {
    let _machine = machine().await;
    let playground = Playground::start();
    let faulty = playground.leader().await;
    playground.set(faulty, "disk", "hung").await;
    // More than the log's backlog can hold.
    let mut client = Client::new(&playground.url(others(faulty)[0]));
    for number in 0..48 {
        let put = PutRequest {
            key: format!("large {number}").into(),
            value: vec![b'x'; 1 << 20].into(),
            ..PutRequest::default()
        };
        client.call_within(PATIENCE, Request::Put(put)).await.unwrap();
    }
    await_leader_among(&playground, others(faulty)).await;

    // Its reads fail as soon as it has stepped down, which can be before its disk counts as hung.
    wait_for(PATIENCE, "/readyz to name the disk", || async {
        let ready = http::get(&playground.url(faulty), "/readyz").await;
        (ready.status == 503 && ready.text().contains("writes to its log do not complete")).then_some(())
    })
    .await;
    let refusal = Client::new(&playground.url(faulty))
        .put("key", "other")
        .await
        .unwrap_err();
    assert_eq!(refusal.message(), "etcdserver: no leader");
    playground.set(faulty, "disk", "ok").await;
    await_service(&playground, [faulty, others(faulty)[0]]).await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn leader_with_a_slow_disk_transfers_leadership() {
    let _machine = machine().await;
    let playground = Playground::start();
    let faulty = playground.leader().await;
    playground.set(faulty, "disk", "slow").await;
    await_leader_among(&playground, others(faulty)).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn slow_disks_everywhere_elect_a_leader_that_stays() {
    let _machine = machine().await;
    let playground = Playground::start();
    let killed = playground.leader().await;
    for member in others(killed) {
        playground.set(member, "disk", "slow").await;
    }
    await_service(&playground, others(killed)).await;
    playground
        .act(json!({"act": "kill", "member": format!("node{killed}")}))
        .await;
    let leader = await_leader_among(&playground, others(killed)).await;
    let term = playground.status(leader).await["term"].clone();
    for _ in 0..3 {
        await_service(&playground, others(killed)).await;
    }
    assert_eq!(playground.status(leader).await["term"], term);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn transfer_to_a_distant_voter_is_not_overturned() {
    let _machine = machine().await;
    let playground = Playground::start();
    let leader = playground.leader().await;
    let [distant, near] = others(leader);
    for (from, to) in [
        (leader, distant),
        (distant, leader),
        (near, distant),
        (distant, near),
    ] {
        let from = format!("node{from}");
        let to = format!("node{to}");
        playground
            .act(json!({"act": "link", "from": from, "to": to, "mode": "slow", "ms": 100}))
            .await;
    }
    playground
        .act(json!({"act": "lead", "member": format!("node{distant}")}))
        .await;
    await_service(&playground, [leader, near]).await;
    assert_eq!(playground.leader().await, distant);
}
