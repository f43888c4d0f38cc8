//! A cluster survives the loss of a member: killed, shut down gracefully, paused, partitioned or wiped.

mod adaptive_timeout;
mod connections;
mod crash_detection;
mod different_settings;
mod load;
mod pre_vote;
mod slow_links;
mod transfer;
mod unhealthy_leader;
mod unhealthy_machine;

use std::time::Duration;

use pontoon::pb::etcdserverpb::{LeaseGrantRequest, MoveLeaderRequest};
use tokio::task::{JoinHandle, JoinSet};
use tonic::Code;

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http::{self, Http};
use crate::support::process::wait_for;
use crate::support::proxy::Link;
use crate::support::rpc::{Request, Response, everything, put_request};
use crate::support::workload::get;

/// The number of keys written during a leader failure.
const KEYS: usize = 40;

/// Puts through any member that responds.
async fn put_somewhere(cluster: &Cluster, key: &str, value: &str) {
    wait_for(PATIENCE, "a put to be acknowledged", || async {
        for member in 0..cluster.members.len() {
            let put = async { cluster.client(member).put(key, value).await };
            if cluster.members[member].is_running()
                && let Ok(Ok(_)) = tokio::time::timeout(Duration::from_secs(3), put).await
            {
                return Some(());
            }
        }
        None
    })
    .await;
}

/// Waits until a member's own status in `/ui/state` meets a condition.
async fn await_status(
    cluster: &Cluster,
    member: usize,
    what: &str,
    is_met: impl Fn(&serde_json::Value) -> bool,
) {
    wait_for(PATIENCE, what, || async {
        let state = http::get(&cluster.members[member].client_url, "/ui/state")
            .await
            .json();
        let own = state["members"]
            .as_array()?
            .iter()
            .find(|member| member["here"] == true)?;
        is_met(&own["figures"]).then_some(())
    })
    .await;
}

/// Waits until every member has exchanged probes with every other one.
async fn await_links(cluster: &Cluster) {
    for member in 0..cluster.members.len() {
        await_status(cluster, member, "links in both directions", |status| {
            let links = status["links"].as_object().unwrap();
            let is_up = |link: &serde_json::Value| link["up"] == true && link["inbound"] == true;
            links.len() == cluster.members.len() - 1 && links.values().all(is_up)
        })
        .await;
    }
}

async fn grant_lease(cluster: &Cluster, member: usize, ttl: i64) -> i64 {
    let request = LeaseGrantRequest { ttl, id: 0 };
    library_client(cluster, member)
        .lease_grant(request)
        .await
        .unwrap()
        .id
}

pub async fn move_leader(cluster: &Cluster, to: usize) {
    let target_id = cluster.member_id(to).await;
    let client = library_client(cluster, cluster.leader().await);
    client.move_leader(MoveLeaderRequest { target_id }).await.unwrap();
}

fn library_client(cluster: &Cluster, member: usize) -> pontoon::client::Client {
    let endpoint = [cluster.members[member].client_url.clone()];
    pontoon::client::Client::new(&endpoint, PATIENCE, PATIENCE).unwrap()
}

/// Reads the member's local state with a serializable get.
async fn local(cluster: &Cluster, member: usize, key: &str) -> Option<String> {
    let answer = cluster.client(member).call(get(key, true)).await;
    let Ok(Response::Range(range)) = answer else {
        return None;
    };
    range
        .kvs
        .first()
        .map(|kv| String::from_utf8_lossy(&kv.value).into_owned())
}

/// Waits until the member's local state has the value.
async fn await_local(cluster: &Cluster, member: usize, key: &str, value: &str) {
    let what = format!("{} to hold {key}={value}", cluster.members[member].name);
    wait_for(PATIENCE, &what, || async {
        local(cluster, member, key).await.filter(|held| held == value)
    })
    .await;
}

#[test(multi_thread)]
async fn every_member_serves_writes_and_reads() {
    let cluster = Cluster::start(3).await;
    for writer in 0..3 {
        let value = format!("by member {writer}");
        let revision = cluster.client(writer).put("key", &value).await.unwrap();
        assert_eq!(revision, 2 + writer as i64);
        for reader in 0..3 {
            // Reads are linearizable, so every member returns the new value immediately.
            let found = cluster.client(reader).get("key").await.unwrap();
            assert_eq!(
                found.as_deref(),
                Some(value.as_str()),
                "written by {writer}, read by {reader}"
            );
        }
    }
}

/// As in etcd, a member responds to a write only after it has applied the write itself.
#[test(multi_thread)]
#[ignore = "slow"]
async fn serializable_read_sees_writes_made_through_the_same_member() {
    let cluster = Cluster::start(3).await;
    for member in 0..3 {
        let mut client = cluster.client(member);
        for number in 0..300 {
            let value = number.to_string();
            client.put("key", &value).await.unwrap();
            let answer = client.call(get("key", true)).await;
            let Ok(Response::Range(range)) = answer else {
                panic!("no range: {answer:?}");
            };
            assert_eq!(range.kvs[0].value, value, "member {member}");
        }
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn members_agree_on_the_member_list() {
    let cluster = Cluster::start(3).await;
    let lists = futures::future::join_all((0..3).map(|member| cluster.member_list(member))).await;
    let mut ids = Vec::new();
    for list in lists {
        let list = list.unwrap();
        let cluster_id = list.header.unwrap().cluster_id;
        let mut members: Vec<_> = list
            .members
            .iter()
            .map(|m| (m.name.clone(), m.id, m.client_ur_ls.clone(), m.is_learner))
            .collect();
        members.sort();
        ids.push((cluster_id, members));
    }
    assert!(ids.windows(2).all(|pair| pair[0] == pair[1]), "{ids:#?}");
    let names: Vec<&str> = ids[0].1.iter().map(|member| member.0.as_str()).collect();
    assert_eq!(names, ["n1", "n2", "n3"]);
    for (member, (_, _, urls, learner)) in cluster.members.iter().zip(&ids[0].1) {
        assert_eq!(urls, std::slice::from_ref(&member.client_url));
        assert!(!learner);
    }
}

/// The slowest timers allowed. The election timeout exceeds `PATIENCE`, so a test fails if it has to wait
/// for that timeout, and a busy machine cannot cause an election.
const SLOW_TIMERS: [&str; 2] = ["--election-timeout=50000", "--heartbeat-interval=100"];

#[test(multi_thread)]
#[ignore = "slow"]
async fn restarted_cluster_does_not_wait_for_the_election_timeout() {
    for (size, starts) in [(1, 1), (3, 8)] {
        let mut cluster = Cluster::start_with(size, &SLOW_TIMERS).await;
        put_somewhere(&cluster, "before", "1").await;
        // Repeat, because two members campaign simultaneously only in some starts.
        for _ in 0..starts {
            (0..size).for_each(|member| cluster.kill(member));
            (0..size).for_each(|member| cluster.spawn(member));
            put_somewhere(&cluster, "after", "2").await;
        }
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn restarted_follower_does_not_depose_the_leader() {
    let mut cluster = Cluster::start_with(3, &SLOW_TIMERS).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let term = cluster.term(leader).await;
    for _ in 0..3 {
        cluster.kill(follower);
        put_somewhere(&cluster, "while it is gone", "1").await;
        cluster.restart(follower).await;
        await_local(&cluster, follower, "while it is gone", "1").await;
        let now = cluster.status(leader).await;
        assert_eq!((now.leader, now.raft_term), (now.header.unwrap().member_id, term));
    }
}

#[test(multi_thread)]
async fn killed_leader_is_replaced_and_catches_up() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    put_somewhere(&cluster, "before", "1").await;
    cluster.kill(leader);
    put_somewhere(&cluster, "while it is gone", "2").await;
    assert_ne!(cluster.leader().await, leader);
    cluster.restart(leader).await;
    await_local(&cluster, leader, "while it is gone", "2").await;
    assert_eq!(local(&cluster, leader, "before").await.as_deref(), Some("1"));
}

#[test(multi_thread)]
async fn leader_transfers_leadership_on_graceful_shutdown() {
    let mut cluster = Cluster::start_with(3, &SLOW_TIMERS).await;
    put_through_each(&cluster).await;
    let leader = cluster.leader().await;
    let logged = Vec::from_iter(cluster.members.iter().map(|member| member.log().len()));
    let status = cluster.terminate(leader).await;
    assert_eq!(status.code(), Some(0), "a graceful shutdown must exit with 0");
    put_somewhere(&cluster, "after", "2").await;

    let successor = cluster.leader().await;
    let new_log = |member: usize| cluster.members[member].log().split_off(logged[member]);
    let name = &cluster.members[successor].name;
    let transfer = format!("started leadership transfer to {name}: this member is shutting down");
    assert!(
        new_log(leader).contains(&transfer),
        "the leader did not log {transfer:?}"
    );
    // Only the target of a transfer skips the pre-vote.
    let log = new_log(successor);
    let (before_election, _) = log.split_once("started election").expect("an election");
    assert!(
        !before_election.contains("started pre-vote"),
        "{name} was elected without the transfer"
    );
    cluster.restart(leader).await;
    await_local(&cluster, leader, "after", "2").await;
}

#[test(multi_thread)]
async fn killing_all_members_at_once_loses_nothing() {
    let mut cluster = Cluster::start(3).await;
    let mut client = cluster.client(0);
    for number in 0..200 {
        client
            .put(&format!("key {number}"), &format!("value {number}"))
            .await
            .unwrap();
    }
    for member in 0..3 {
        cluster.kill(member);
    }
    cluster.start_all().await;
    for member in 0..3 {
        let answer = cluster
            .client(member)
            .call(Request::Range(everything()))
            .await
            .unwrap();
        let Response::Range(range) = answer else {
            unreachable!("not a range response")
        };
        assert_eq!(range.count, 200);
        assert_eq!(range.header.unwrap().revision, 201);
        for kv in &range.kvs {
            let number = String::from_utf8_lossy(&kv.key).replace("key ", "");
            assert_eq!(kv.value, format!("value {number}").as_bytes());
        }
    }
}

#[test(multi_thread)]
async fn minority_rejects_writes_and_linearizable_reads() {
    let mut cluster = Cluster::start(3).await;
    put_somewhere(&cluster, "key", "1").await;
    cluster.kill(1);
    cluster.kill(2);
    let mut client = cluster.client(0);
    let put = tokio::time::timeout(Duration::from_secs(3), client.put("key", "2")).await;
    assert!(
        !matches!(put, Ok(Ok(_))),
        "a minority acknowledged a write: {put:?}"
    );
    let read = tokio::time::timeout(Duration::from_secs(3), client.get("key")).await;
    assert!(
        !matches!(read, Ok(Ok(_))),
        "a minority served a linearizable read: {read:?}"
    );
    assert!(
        local(&cluster, 0, "key").await.is_some(),
        "a serializable read needs no quorum"
    );
    cluster.spawn(1);
    cluster.await_serving(0).await;
}

#[test(multi_thread)]
async fn paused_leader_serves_no_stale_read() {
    let cluster = Cluster::start(3).await;
    put_somewhere(&cluster, "key", "old").await;
    let leader = cluster.leader().await;
    let mut connection = Http::connect(&cluster.members[leader].client_url).await;
    let range = br#"{"key":"a2V5"}"#;
    connection.ask("POST", "/v3/kv/range", &[], range).await;
    assert_eq!(connection.answer().await.unwrap().status, 200);

    cluster.pause(leader);
    cluster.set_link(leader, Link::Hold);
    wait_for(PATIENCE, "the others to acknowledge a put", || async {
        cluster.client((leader + 1) % 3).put("key", "new").await.ok()
    })
    .await;
    // Otherwise a message with the new term could overtake the read, and hide a missing quorum check.
    (0..3).for_each(|member| cluster.set_link(member, Link::Hold));
    // The read begins after the put was acknowledged, and waits in the paused process's socket buffer.
    connection.ask("POST", "/v3/kv/range", &[], range).await;
    cluster.resume(leader);
    let response = connection.answer().await.unwrap();
    assert_eq!(
        response.json()["code"],
        Code::Unavailable as i32,
        "the deposed leader must reject the read: {}",
        response.text()
    );

    (0..3).for_each(|member| cluster.set_link(member, Link::Up));
    let found = wait_for(PATIENCE, "the old leader to serve a read", || async {
        cluster.client(leader).get("key").await.ok()
    });
    assert_eq!(found.await.as_deref(), Some("new"));
}

/// Puts through every member, so that all are connected and have a leader.
async fn put_through_each(cluster: &Cluster) {
    for member in 0..3 {
        cluster.client(member).put("warm", "1").await.unwrap();
    }
}

/// Puts `count` keys concurrently through both followers, without retries.
fn put_through_followers(cluster: &Cluster, leader: usize, count: usize) -> JoinHandle<()> {
    let puts = (0..count).map(|number| {
        let mut client = cluster.client((leader + 1 + number % 2) % 3);
        async move {
            let put = put_request(format!("key {number}").as_bytes(), b"once");
            let answer = client.call_within(PATIENCE, Request::Put(put)).await;
            answer.unwrap();
        }
    });
    let puts: Vec<_> = puts.collect();
    tokio::spawn(async {
        futures::future::join_all(puts).await;
    })
}

/// Asserts that every key exists and was put exactly once.
async fn assert_put_once(cluster: &Cluster, count: usize) {
    for member in 0..3 {
        let all = Request::Range(everything());
        let answer = cluster.client(member).call_within(PATIENCE, all).await;
        let Ok(Response::Range(range)) = answer else {
            panic!("no range: {answer:?}")
        };
        let keys = range.kvs.iter().filter(|kv| kv.key.starts_with(b"key "));
        let versions: Vec<i64> = keys.map(|kv| kv.version).collect();
        assert_eq!(versions, vec![1; count]);
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn writes_forwarded_to_a_paused_leader_apply_once() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    put_through_each(&cluster).await;
    cluster.pause(leader);
    let puts = put_through_followers(&cluster, leader, KEYS);
    puts.await.unwrap();
    // The old leader resumes with all the forwarded writes in its socket buffers.
    cluster.resume(leader);
    await_local(&cluster, leader, "key 0", "once").await;
    assert_put_once(&cluster, KEYS).await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn writes_forwarded_to_a_killed_leader_apply_once() {
    let mut cluster = Cluster::start_with(3, &SLOW_TIMERS).await;
    await_links(&cluster).await;
    let leader = cluster.leader().await;
    put_through_each(&cluster).await;
    cluster.pause(leader);
    let puts = put_through_followers(&cluster, leader, KEYS);
    // The writes have reached the leader's sockets, or are about to.
    cluster
        .await_metric((leader + 1) % 3, "etcd_server_proposals_pending", KEYS as u64 / 2)
        .await;
    cluster.kill(leader);
    puts.await.unwrap();
    cluster.restart(leader).await;
    await_local(&cluster, leader, "key 0", "once").await;
    assert_put_once(&cluster, KEYS).await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn wiped_member_rejoins_under_a_new_id() {
    let mut cluster = Cluster::start_with(3, &["--snapshot-count", "200"]).await;
    let mut client = cluster.client(0);
    for number in 0..600 {
        client
            .put(&format!("key {}", number % 50), &number.to_string())
            .await
            .unwrap();
    }
    let wiped = 2;
    let id_before = cluster.member_id(wiped).await;
    cluster.kill(wiped);
    cluster.wipe(wiped);
    cluster.restart(wiped).await;
    await_local(&cluster, wiped, "key 49", "599").await;
    let id = cluster.member_id(wiped).await;
    assert_ne!(
        id, id_before,
        "a member that lost its votes must not reuse its ID"
    );
    // The member already serves requests during the two steps in which it replaces its old ID.
    wait_for(PATIENCE, "the old member to leave the list", || async {
        let list = cluster.member_list(0).await.ok()?;
        let is_gone = list.members.iter().all(|member| member.id != id_before);
        (list.members.len() == 3 && is_gone).then_some(())
    })
    .await;
    // The member is a voter again: with another member down, the remaining two form a quorum.
    cluster.kill(0);
    put_somewhere(&cluster, "at last", "2 of 3").await;
    await_local(&cluster, wiped, "at last", "2 of 3").await;
}

/// With these timers, a write fails if it waits for the leader to give up on the follower.
#[test(multi_thread)]
#[ignore = "slow"]
async fn unreachable_follower_does_not_block_writes() {
    let cluster = Cluster::start_with(3, &SLOW_TIMERS).await;
    let leader = cluster.leader().await;
    let [unreachable, healthy] = [(leader + 1) % 3, (leader + 2) % 3];
    for link in [Link::Cut, Link::Hold] {
        put_through_each(&cluster).await;
        cluster.set_link(unreachable, link);
        let value = format!("{link:?}");
        for member in [leader, healthy].repeat(20) {
            let put = Request::Put(put_request(b"key", value.as_bytes()));
            let response = cluster.client(member).call_within(PATIENCE, put).await;
            response.unwrap_or_else(|status| panic!("{link:?}: a write failed: {status}"));
        }
        assert_ne!(local(&cluster, unreachable, "key").await.as_ref(), Some(&value));
        cluster.set_link(unreachable, Link::Up);
        await_local(&cluster, unreachable, "key", &value).await;
    }
}

/// The follower receives no heartbeats, but its own requests still reach the others.
#[test(multi_thread)]
#[ignore = "slow"]
async fn unreachable_follower_does_not_depose_the_leader() {
    for link in [Link::Cut, Link::Hold] {
        let cluster = Cluster::start_with(3, &["--election-timeout=3000"]).await;
        put_through_each(&cluster).await;
        let leader = cluster.leader().await;
        let before = cluster.term(leader).await;
        let [unreachable, healthy] = [(leader + 1) % 3, (leader + 2) % 3];
        cluster.set_link(unreachable, link);
        let name = &cluster.members[unreachable].name;
        let refusal = format!("{name} requested a pre-vote for term {}: refused", before + 1);
        for member in [leader, healthy] {
            cluster.await_logged(member, &refusal).await;
        }
        cluster.client(healthy).put("key", "value").await.unwrap();
        assert_eq!(cluster.term(healthy).await, before, "{link:?}");
    }
}

/// The leader cannot request any vote here, so the renewal must have carried one.
#[test(multi_thread)]
#[ignore = "gate"]
async fn forwarded_renewal_needs_no_request_from_the_leader() {
    let cluster = Cluster::start_with(3, &SLOW_TIMERS).await;
    let leader = cluster.leader().await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let lease = grant_lease(&cluster, followers[0], 100).await;
    followers
        .iter()
        .for_each(|member| cluster.set_link(*member, Link::Hold));
    let renewal = library_client(&cluster, followers[0])
        .lease_keep_alive_once(lease)
        .await;
    assert_eq!(renewal.unwrap().ttl, 100);
}

/// The old leader cannot send its entries, so its successor truncates them.
#[test(multi_thread)]
#[ignore = "timing"]
async fn deposed_leader_retries_its_own_writes_once() {
    let cluster = Cluster::start(3).await;
    put_through_each(&cluster).await;
    let leader = cluster.leader().await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    followers
        .iter()
        .for_each(|member| cluster.set_link(*member, Link::Cut));
    let mut puts = JoinSet::new();
    for number in 0..KEYS {
        let mut client = cluster.client(leader);
        puts.spawn(async move { client.put(&format!("key {number}"), "once").await.unwrap() });
    }
    cluster
        .await_metric(leader, "etcd_server_proposals_pending", KEYS as u64)
        .await;
    cluster.pause(leader);
    followers
        .iter()
        .for_each(|member| cluster.set_link(*member, Link::Up));
    cluster.client(followers[0]).put("successor", "1").await.unwrap();
    cluster.resume(leader);
    puts.join_all().await;
    assert_put_once(&cluster, KEYS).await;
}
