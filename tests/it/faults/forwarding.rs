//! Writes that a follower has forwarded survive a reset of its connection to the leader.

use futures::future::join_all;

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http;
use crate::support::process::wait_for;
use crate::support::proxy::Link;
use crate::support::rpc::{Request, Response, everything};

const WRITES: u64 = 5;

/// A cluster whose leader stays while it receives no requests from its peers.
async fn start() -> (Cluster, usize, usize) {
    let cluster = Cluster::start_with(3, &["--election-timeout", "4000"]).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    cluster.client(follower).put("first", "").await.unwrap();
    (cluster, leader, follower)
}

/// Closes all connections to a member.
async fn reset(cluster: &Cluster, member: usize) {
    cluster.set_link(member, Link::Cut);
    // The proxy's tasks run on this thread, and close their connections when they are next polled.
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
    cluster.set_link(member, Link::Up);
}

async fn assert_each_key_was_written_once(cluster: &Cluster, member: usize) -> usize {
    let read = cluster.client(member).call(Request::Range(everything())).await;
    let Ok(Response::Range(range)) = read else {
        panic!("cannot read the keys: {read:?}");
    };
    assert!(range.kvs.iter().all(|kv| kv.version == 1), "{range:?}");
    range.kvs.len()
}

#[test]
#[ignore = "timing"]
async fn writes_lost_in_a_reset_are_sent_again() {
    let (cluster, leader, follower) = start().await;
    let term = cluster.term(leader).await;
    cluster.set_link(leader, Link::Hold);
    let put = async |number: u64| cluster.client(follower).put(&number.to_string(), "").await;
    let fault = async {
        let pending = "etcd_server_proposals_pending";
        cluster.await_metric(follower, pending, WRITES).await;
        reset(&cluster, leader).await;
    };
    let (responses, ()) = tokio::join!(join_all((0..WRITES).map(put)), fault);
    assert!(responses.iter().all(Result::is_ok), "{responses:?}");
    let keys = assert_each_key_was_written_once(&cluster, follower).await;
    assert_eq!(keys as u64, 1 + WRITES);
    assert_eq!(cluster.term(leader).await, term);
}

#[test]
#[ignore = "timing"]
async fn write_appended_before_a_reset_is_not_sent_again() {
    let (cluster, leader, follower) = start().await;
    let last_index = async || {
        let state = http::get(&cluster.members[leader].client_url, "/ui/state")
            .await
            .json();
        let mut members = state["members"].as_array().unwrap().iter();
        members.find(|member| member["here"] == true).unwrap()["figures"]["last"].as_u64()
    };
    let before = Some(cluster.status(leader).await.raft_index);
    // The leader appends the write, but cannot replicate it or respond.
    let followers = [follower, (follower + 1) % 3];
    for member in followers {
        cluster.set_link(member, Link::Hold);
    }
    let fault = async {
        wait_for(PATIENCE, "the leader to append the write", || async {
            (last_index().await > before).then_some(())
        })
        .await;
        reset(&cluster, leader).await;
        for member in followers {
            cluster.set_link(member, Link::Up);
        }
    };
    let mut client = cluster.client(follower);
    let (response, ()) = tokio::join!(client.put("appended", ""), fault);
    response.unwrap();
    client.put("last", "").await.unwrap();
    assert_eq!(assert_each_key_was_written_once(&cluster, follower).await, 3);
}

#[test]
#[ignore = "timing"]
async fn concurrent_writes_are_applied_once_across_many_resets() {
    let (cluster, leader, follower) = start().await;
    let write = async |writer: u64| {
        let mut client = cluster.client(follower);
        for number in 0..20 {
            client.put(&format!("{writer}/{number}"), "").await.unwrap();
            if number % WRITES == writer {
                reset(&cluster, leader).await;
            }
        }
    };
    join_all((0..WRITES).map(write)).await;
    let keys = assert_each_key_was_written_once(&cluster, follower).await;
    assert_eq!(keys as u64, 1 + 20 * WRITES);
}
