//! Members are added, removed, moved and wiped without losing acknowledged writes. Invalid changes fail with
//! etcd's errors.

mod life;
mod script;

use std::time::Instant;

use pontoon::pb::etcdserverpb::cluster_client::ClusterClient;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon::pb::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberPromoteRequest,
    MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest, MoveLeaderResponse,
};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;
use crate::support::rpc::{Response, channel};
use crate::support::workload::get;

fn cluster_client(cluster: &Cluster, member: usize) -> ClusterClient<Channel> {
    ClusterClient::new(channel(&cluster.members[member].client_url))
}

async fn add(
    cluster: &Cluster,
    through: usize,
    url: &str,
    is_learner: bool,
) -> Result<MemberAddResponse, Status> {
    let request = MemberAddRequest {
        peer_ur_ls: vec![url.to_string()],
        is_learner,
    };
    let response = cluster_client(cluster, through).member_add(request).await?;
    Ok(response.into_inner())
}

async fn remove(cluster: &Cluster, through: usize, id: u64) -> Result<Vec<Member>, Status> {
    let response = cluster_client(cluster, through)
        .member_remove(MemberRemoveRequest { id })
        .await?;
    Ok(response.into_inner().members)
}

async fn promote(cluster: &Cluster, through: usize, id: u64) -> Result<Vec<Member>, Status> {
    let response = cluster_client(cluster, through)
        .member_promote(MemberPromoteRequest { id })
        .await?;
    Ok(response.into_inner().members)
}

async fn update(cluster: &Cluster, through: usize, id: u64, url: &str) -> Result<Vec<Member>, Status> {
    let request = MemberUpdateRequest {
        id,
        peer_ur_ls: vec![url.to_string()],
    };
    let response = cluster_client(cluster, through).member_update(request).await?;
    Ok(response.into_inner().members)
}

async fn move_leader(
    cluster: &Cluster,
    through: usize,
    target_id: u64,
) -> Result<MoveLeaderResponse, Status> {
    let mut client = MaintenanceClient::new(channel(&cluster.members[through].client_url));
    let response = client.move_leader(MoveLeaderRequest { target_id }).await?;
    Ok(response.into_inner())
}

/// Returns a member's view of the member list, such as `n1 n2 n3(learner) ?`. `?` is a member that has not
/// started.
async fn list(cluster: &Cluster, member: usize, linearizable: bool) -> Result<String, Status> {
    let request = MemberListRequest { linearizable };
    let list = cluster_client(cluster, member)
        .member_list(request)
        .await?
        .into_inner();
    let header = list.header.unwrap();
    assert!(header.cluster_id != 0 && header.revision == 0, "{header:?}");
    let mut words: Vec<String> = list.members.iter().map(word).collect();
    words.sort();
    Ok(words.join(" "))
}

fn word(member: &Member) -> String {
    let name = if member.name.is_empty() { "?" } else { &member.name };
    let learner = if member.is_learner { "(learner)" } else { "" };
    format!("{name}{learner}")
}

async fn await_list(cluster: &Cluster, member: usize, expected: &str) {
    let what = format!("{} to list {expected}", cluster.members[member].name);
    wait_for(PATIENCE, &what, || async {
        list(cluster, member, true)
            .await
            .ok()
            .filter(|list| list == expected)
    })
    .await;
}

/// Asserts that a request failed with this code and text.
#[track_caller]
fn refused<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, text: &str) {
    let status = result.unwrap_err();
    assert_eq!((status.code(), status.message()), (code, text));
}

/// Waits until the member's local state has the value.
async fn await_local(cluster: &Cluster, member: usize, key: &str, value: &str) {
    let what = format!("{} to hold {key}={value}", cluster.members[member].name);
    wait_for(PATIENCE, &what, || async {
        let Ok(Response::Range(range)) = cluster.client(member).call(get(key, true)).await else {
            return None;
        };
        range
            .kvs
            .first()
            .filter(|kv| kv.value == value.as_bytes())
            .map(|_| ())
    })
    .await;
}

async fn await_put(cluster: &Cluster, member: usize, key: &str, value: &str) {
    let what = format!("a put by {}", cluster.members[member].name);
    wait_for(PATIENCE, &what, || async {
        cluster.client(member).put(key, value).await.ok()
    })
    .await;
}

/// Sets the flags that etcd's documentation gives for starting an added member.
fn existing(cluster: &mut Cluster, member: usize) {
    let all = cluster.initial_cluster();
    cluster.set_bootstrap_flags(
        member,
        &["--initial-cluster", &all, "--initial-cluster-state", "existing"],
    );
}

fn join(cluster: &mut Cluster, member: usize, url: &str) {
    cluster.set_bootstrap_flags(member, &["--join", url]);
}

#[test(multi_thread)]
async fn invalid_changes_fail_with_etcd_errors() {
    const NOT_STARTED: &str = "etcdserver: re-configuration failed due to not enough started members";
    const IN_USE: &str = "etcdserver: Peer URLs already exists";
    const NOT_FOUND: &str = "etcdserver: member not found";
    const BAD: &str = "etcdserver: given member URLs are invalid";
    let cluster = Cluster::start(1).await;
    let me = cluster.member_id(0).await;
    let mine = cluster.members[0].peer_url.clone();
    for bad in ["", "127.0.0.1:1", "http://127.0.0.1", "ftp://127.0.0.1:1"] {
        refused(add(&cluster, 0, bad, false).await, Code::InvalidArgument, BAD);
        refused(update(&cluster, 0, me, bad).await, Code::InvalidArgument, BAD);
    }
    refused(
        add(&cluster, 0, &mine, false).await,
        Code::FailedPrecondition,
        IN_USE,
    );
    refused(remove(&cluster, 0, 7).await, Code::NotFound, NOT_FOUND);
    refused(promote(&cluster, 0, 7).await, Code::NotFound, NOT_FOUND);
    refused(
        update(&cluster, 0, 7, "http://h:1").await,
        Code::NotFound,
        NOT_FOUND,
    );
    refused(
        remove(&cluster, 0, me).await,
        Code::FailedPrecondition,
        NOT_STARTED,
    );
    refused(
        promote(&cluster, 0, me).await,
        Code::FailedPrecondition,
        "etcdserver: can only promote a learner member",
    );
    // No member ever starts at these URLs, so the first member keeps serving alone.
    let learner = add(&cluster, 0, "http://127.0.0.1:1", true).await.unwrap();
    let learner = learner.member.unwrap();
    assert!(learner.is_learner && learner.name.is_empty() && learner.client_ur_ls.is_empty());
    assert_eq!(list(&cluster, 0, true).await.unwrap(), "?(learner) n1");
    refused(
        add(&cluster, 0, "http://127.0.0.1:2", true).await,
        Code::FailedPrecondition,
        "etcdserver: too many learner members in cluster",
    );
    refused(
        promote(&cluster, 0, learner.id).await,
        Code::FailedPrecondition,
        "etcdserver: can only promote a learner member which is in sync with leader",
    );
    let voter = add(&cluster, 0, "http://127.0.0.1:3", false).await.unwrap();
    assert_eq!(voter.members.len(), 3);
    let voter = voter.member.unwrap();
    assert!(!voter.is_learner && voter.name.is_empty());
    refused(
        add(&cluster, 0, "http://127.0.0.1:4", false).await,
        Code::FailedPrecondition,
        NOT_STARTED,
    );
    refused(
        update(&cluster, 0, voter.id, "http://127.0.0.1:1").await,
        Code::FailedPrecondition,
        IN_USE,
    );
    cluster
        .client(0)
        .put("key", "while two have not started")
        .await
        .unwrap();
    for id in [learner.id, voter.id] {
        remove(&cluster, 0, id).await.unwrap();
        refused(remove(&cluster, 0, id).await, Code::NotFound, NOT_FOUND);
    }
    assert_eq!(list(&cluster, 0, false).await.unwrap(), "n1");
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn change_that_risks_the_quorum_is_rejected() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let down = (leader + 1) % 3;
    let up = (leader + 2) % 3;
    let ids = [
        cluster.member_id(0).await,
        cluster.member_id(1).await,
        cluster.member_id(2).await,
    ];
    refused(
        move_leader(&cluster, up, ids[up]).await,
        Code::FailedPrecondition,
        "etcdserver: not leader",
    );
    refused(
        move_leader(&cluster, leader, 7).await,
        Code::FailedPrecondition,
        "etcdserver: bad leader transferee",
    );
    let unchanged = move_leader(&cluster, leader, ids[leader]).await.unwrap();
    assert_eq!(unchanged.header.unwrap().leader_id, ids[leader]);
    let start = Instant::now();
    move_leader(&cluster, leader, ids[up]).await.unwrap();
    println!("moving the leader took {:?}", start.elapsed());
    assert_eq!(cluster.leader().await, up);
    cluster.kill(down);
    // The leader takes a moment to detect the dead member.
    wait_for(PATIENCE, "the leader to detect the dead member", || async {
        let added = add(&cluster, leader, "http://127.0.0.1:1", false).await;
        let Ok(added) = added else { return Some(()) };
        remove(&cluster, leader, added.member.unwrap().id).await.unwrap();
        None
    })
    .await;
    // These requests go to a follower, which forwards them to the leader.
    refused(
        add(&cluster, leader, "http://127.0.0.1:1", false).await,
        Code::Unavailable,
        "etcdserver: unhealthy cluster",
    );
    refused(
        remove(&cluster, leader, ids[leader]).await,
        Code::Unavailable,
        "etcdserver: unhealthy cluster",
    );
    let left = remove(&cluster, leader, ids[down]).await.unwrap();
    assert_eq!(left.len(), 2);
    await_put(&cluster, leader, "key", "two of two").await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn max_learners_and_strict_reconfig_check_are_configurable() {
    let flags = ["--max-learners", "2", "--strict-reconfig-check=false"];
    let cluster = Cluster::start_with(1, &flags).await;
    let mut added = Vec::new();
    for (port, is_learner) in [(1, true), (2, true), (3, false), (4, false)] {
        let url = format!("http://127.0.0.1:{port}");
        let answer = add(&cluster, 0, &url, is_learner).await;
        added.push(answer.unwrap().member.unwrap().id);
    }
    refused(
        add(&cluster, 0, "http://127.0.0.1:5", true).await,
        Code::FailedPrecondition,
        "etcdserver: too many learner members in cluster",
    );
    let listed = list(&cluster, 0, true).await.unwrap();
    assert_eq!(listed, "? ? ?(learner) ?(learner) n1");
    // These checks apply even without `--strict-reconfig-check`.
    let me = cluster.member_id(0).await;
    refused(
        remove(&cluster, 0, me).await,
        Code::FailedPrecondition,
        "etcdserver: re-configuration failed due to not enough started members",
    );
    refused(
        promote(&cluster, 0, added[0]).await,
        Code::FailedPrecondition,
        "etcdserver: can only promote a learner member which is in sync with leader",
    );
    await_put(&cluster, 0, "key", "no added member votes yet").await;
    for id in added {
        remove(&cluster, 0, id).await.unwrap();
    }
    assert_eq!(list(&cluster, 0, true).await.unwrap(), "n1");
}
