//! A copy of a running member exits with advice, and leaves the original cluster alone.

use std::process::Command;

use pontoon::pb::pontoon::peer::peer_client::PeerClient;
use pontoon::pb::pontoon::peer::{
    AppendRequest, ConfirmVoteRequest, DiskPosition, IdentifyRequest, LogId, Progress, Target, Vote,
    VoteRequest,
};
use tonic::Code;

use crate::support::cli::recover;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;
use crate::support::rpc::channel;

/// Keeps a busy machine from causing an election, which these tests would blame on the copy.
const FLAGS: &[&str] = &["--election-timeout", "5000"];

/// Copies the disk of a running member to a new member with other addresses. Returns its index.
async fn clone_member(cluster: &mut Cluster, original: usize) -> usize {
    let clone = cluster.one_more().await;
    cluster.members[clone].name = cluster.members[original].name.clone();
    let mut cp = Command::new("cp");
    cp.arg("-a").arg(cluster.members[original].data_dir());
    cluster.pause(original);
    let copied = cp.arg(cluster.members[clone].data_dir()).status();
    cluster.resume(original);
    assert!(copied.unwrap().success());
    clone
}

async fn assert_exits_as_a_copy(cluster: &mut Cluster, clone: usize, original: usize) {
    assert!(!cluster.ends(clone).await.success());
    let log = cluster.members[clone].log();
    let error = log.lines().rfind(|line| line.starts_with("pontoon: ")).unwrap();
    let url = &cluster.members[original].peer_url;
    let cause = format!("is a copy of a member that is still running at {url}");
    assert!(
        error.contains(&cause) && error.contains("pontoon recover"),
        "{error}"
    );
}

async fn assert_unharmed(cluster: &Cluster, term_before: u64) {
    for member in 0..3 {
        cluster.client(member).put("k", "original").await.unwrap();
        let log = cluster.members[member].log();
        assert!(!log.contains("the peer URLs of a member changed"), "{log}");
    }
    assert_eq!(cluster.term(0).await, term_before);
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn cloned_members_exit_until_one_is_recovered() {
    let mut cluster = Cluster::start_with(3, FLAGS).await;
    cluster.client(0).put("k", "copied").await.unwrap();
    let before = cluster.term(0).await;
    for original in 0..3 {
        clone_member(&mut cluster, original).await;
    }
    (3..6).for_each(|clone| cluster.spawn(clone));
    for original in 0..3 {
        assert_exits_as_a_copy(&mut cluster, original + 3, original).await;
    }
    assert_unharmed(&cluster, before).await;

    assert!(recover(&cluster.members[3].data_dir(), &[]).status.success());
    cluster.restart(3).await;
    assert_eq!(cluster.client(3).get("k").await.unwrap().unwrap(), "copied");
    cluster.client(3).put("k", "staging").await.unwrap();
    assert_eq!(cluster.client(0).get("k").await.unwrap().unwrap(), "original");
    assert_unharmed(&cluster, before).await;
}

/// A cloned VM keeps its settings, so only the other members can detect it.
#[test(multi_thread)]
#[ignore = "gate"]
async fn clone_that_advertises_the_original_address_exits() {
    let mut cluster = Cluster::start_with(3, FLAGS).await;
    let before = cluster.term(0).await;
    let leader = cluster.leader().await;
    let clone = clone_member(&mut cluster, leader).await;
    cluster.members[clone].peer_url = cluster.members[leader].peer_url.clone();
    cluster.spawn(clone);
    assert_exits_as_a_copy(&mut cluster, clone, leader).await;
    assert_unharmed(&cluster, before).await;
}

/// Sends the requests that a copy could send before it exits.
#[test(multi_thread)]
#[ignore = "gate"]
async fn requests_from_another_run_of_a_running_member_are_refused() {
    let cluster = Cluster::start_with(3, FLAGS).await;
    let before = cluster.term(0).await;
    let header = async |member| {
        let status = cluster.status(member).await;
        status.header.unwrap()
    };
    let receiver = header(0).await;
    let sender = header(1).await.member_id;
    let target = Target {
        cluster_id: receiver.cluster_id,
        member_id: receiver.member_id,
        seen: None,
        sender,
        sender_run: 1,
    };
    let peer = PeerClient::new(channel(&cluster.members[0].peer_url));
    wait_for(PATIENCE, "a reply to a probe of the original", || async {
        let request = ConfirmVoteRequest {
            target: Some(target),
            ..Default::default()
        };
        peer.clone().confirm_vote(request).await.err()
    })
    .await;

    let vote = Some(Vote {
        term: before + 10,
        member: sender,
        committed: true,
    });
    let last = Some(LogId {
        term: before + 10,
        leader: sender,
        index: 1000,
    });
    let campaign = VoteRequest {
        target: Some(target),
        vote,
        last,
        pre_vote: false,
        leadership_transfer: true,
    };
    let heartbeat = AppendRequest {
        target: Some(target),
        vote,
        ..AppendRequest::default()
    };
    let seen = Some(DiskPosition {
        run: 2,
        progress: Some(Progress { vote, last }),
    });
    let accusation = ConfirmVoteRequest {
        target: Some(Target { seen, ..target }),
        ..Default::default()
    };
    let refusals = [
        peer.clone().vote(campaign).await.unwrap_err(),
        peer.clone().heartbeat(heartbeat).await.unwrap_err(),
        peer.clone().confirm_vote(accusation).await.unwrap_err(),
    ];
    for refusal in refusals {
        assert_eq!(refusal.code(), Code::FailedPrecondition);
        assert!(refusal.message().contains("another process"), "{refusal}");
    }

    let announcement = IdentifyRequest {
        cluster_id: receiver.cluster_id,
        member_id: sender,
        peer_urls: vec![cluster.members[2].listen_peer_url.clone()],
        run: 1,
        ..IdentifyRequest::default()
    };
    let original = wait_for(PATIENCE, "the URL of the original", || async {
        let reply = peer.clone().identify(announcement.clone()).await.ok()?;
        Some(reply.into_inner().original_url).filter(|url| !url.is_empty())
    });
    assert_eq!(original.await, cluster.members[1].peer_url);
    assert_unharmed(&cluster, before).await;
}
