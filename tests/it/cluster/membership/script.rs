//! Membership matches etcd and its documentation: the same requests sent to both, and `etcdctl member add`.

use std::process::Command;

use pontoon::pb::etcdserverpb::cluster_client::ClusterClient;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon::pb::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, MoveLeaderRequest,
};
use tonic::Code;

use super::{await_list, await_local, await_put, list, move_leader, promote, refused};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::etcd::Etcd;
use crate::support::process::wait_for;
use crate::support::programs::require;
use crate::support::rpc::channel;

/// The target of a request in the script.
#[derive(Debug, Clone, Copy)]
enum Target {
    Own,
    Learner,
    Unknown,
}

/// A request in the script. A URL of `None` means the server's own peer URL.
#[derive(Debug, Clone, Copy)]
enum Step {
    AddLearner(Option<&'static str>),
    Remove(Target),
    Promote(Target),
    Update(Target, Option<&'static str>),
    MoveLeader(Target),
}

// Two updates are omitted: one to an invalid URL, which crashes etcd 3.4, and one of a learner, which etcd
// 3.4 then lists as a voter.
const SCRIPT: &[Step] = &[
    Step::AddLearner(Some("")),
    Step::AddLearner(Some("127.0.0.1:1")),
    Step::AddLearner(Some("http://127.0.0.1")),
    Step::AddLearner(Some("http://127.0.0.1:1/path")),
    Step::AddLearner(Some("ftp://127.0.0.1:1")),
    Step::AddLearner(None),
    Step::Remove(Target::Unknown),
    Step::Promote(Target::Unknown),
    Step::Update(Target::Unknown, Some("http://127.0.0.1:1")),
    Step::Remove(Target::Own),
    Step::Promote(Target::Own),
    Step::MoveLeader(Target::Own),
    Step::MoveLeader(Target::Unknown),
    Step::AddLearner(Some("http://127.0.0.1:1")),
    Step::AddLearner(Some("http://127.0.0.1:2")),
    Step::Promote(Target::Learner),
    Step::MoveLeader(Target::Learner),
    Step::Update(Target::Learner, None),
    Step::Update(Target::Own, Some("http://127.0.0.1:3")),
    Step::Remove(Target::Learner),
    Step::Remove(Target::Learner),
    Step::Promote(Target::Learner),
];

/// Runs the script against a single-member cluster. Returns the member list or the error for each request.
async fn follow_script(endpoint: &str) -> Vec<Result<Vec<String>, (Code, String)>> {
    let mut cluster = ClusterClient::new(channel(endpoint));
    let mut maintenance = MaintenanceClient::new(channel(endpoint));
    let list = cluster.member_list(MemberListRequest::default()).await.unwrap();
    let me = list.into_inner().members.remove(0);
    let mut learner = 0;
    let mut results = Vec::new();
    for step in SCRIPT {
        let id = |target: Target| match target {
            Target::Own => me.id,
            Target::Learner => learner,
            Target::Unknown => 7,
        };
        let urls = |url: Option<&str>| url.map_or(me.peer_ur_ls.clone(), |url| vec![url.to_string()]);
        let members = match *step {
            Step::AddLearner(url) => {
                let request = MemberAddRequest {
                    peer_ur_ls: urls(url),
                    is_learner: true,
                };
                cluster.member_add(request).await.map(|added| {
                    let added = added.into_inner();
                    learner = added.member.unwrap().id;
                    added.members
                })
            }
            Step::Remove(target) => {
                let request = MemberRemoveRequest { id: id(target) };
                cluster
                    .member_remove(request)
                    .await
                    .map(|r| r.into_inner().members)
            }
            Step::Promote(target) => {
                let request = MemberPromoteRequest { id: id(target) };
                cluster
                    .member_promote(request)
                    .await
                    .map(|r| r.into_inner().members)
            }
            Step::Update(target, url) => {
                let request = MemberUpdateRequest {
                    id: id(target),
                    peer_ur_ls: urls(url),
                };
                cluster
                    .member_update(request)
                    .await
                    .map(|r| r.into_inner().members)
            }
            Step::MoveLeader(target) => {
                let request = MoveLeaderRequest {
                    target_id: id(target),
                };
                maintenance.move_leader(request).await.map(|_| Vec::new())
            }
        };
        let listed = |member: &Member| {
            let place = if member.id == me.id {
                "me"
            } else {
                &member.peer_ur_ls[0]
            };
            format!(
                "{place} learner {} started {}",
                member.is_learner,
                !member.name.is_empty()
            )
        };
        results.push(match members {
            Ok(members) => {
                let mut lines: Vec<String> = members.iter().map(listed).collect();
                lines.sort();
                Ok(lines)
            }
            Err(status) => Err((status.code(), status.message().to_string())),
        });
    }
    results
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn single_member_responses_match_etcd() {
    let cluster = Cluster::start(1).await;
    let ours = follow_script(&cluster.members[0].client_url).await;
    let etcd = Etcd::start(&Etcd::binary()).await;
    let theirs = follow_script(&etcd.endpoint).await;
    for ((step, ours), theirs) in SCRIPT.iter().zip(&ours).zip(&theirs) {
        match (ours, theirs) {
            // Older versions lose the status code of some errors.
            (Err((_, ours)), Err((Code::Unknown, theirs))) => assert_eq!(ours, theirs, "{step:?}"),
            _ => assert_eq!(ours, theirs, "{step:?}"),
        }
    }
}

/// Runs `etcdctl member add`, and returns the new ID and the printed settings as flags.
fn etcdctl_member_add(cluster: &Cluster, name: &str, url: &str, learner: bool) -> (u64, Vec<String>) {
    let mut command = Command::new(require("etcdctl"));
    command
        .env("ETCDCTL_API", "3")
        .arg("--endpoints")
        .arg(cluster.members[0].client_url.replace("http://", ""))
        .args(["member", "add", name, "--peer-urls", url]);
    if learner {
        command.arg("--learner");
    }
    let output = command.output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let id = text.split_whitespace().nth(1).unwrap();
    let id = u64::from_str_radix(id, 16).unwrap();
    let variables = text.lines().filter_map(|line| line.strip_prefix("ETCD_"));
    let flags = variables.flat_map(|line| {
        let (name, value) = line.split_once('=').unwrap();
        let flag = format!("--{}", name.to_lowercase().replace('_', "-"));
        [flag, value.trim_matches('"').to_string()]
    });
    (id, flags.collect())
}

#[test(multi_thread)]
#[ignore = "needs etcdctl"]
async fn etcdctl_member_add_works_for_a_voter_and_a_learner() {
    let mut cluster = Cluster::start(1).await;
    cluster.client(0).put("key", "before").await.unwrap();
    for (learner, expected) in [(false, "n1 n2"), (true, "n1 n2 n3(learner)")] {
        let new = cluster.one_more().await;
        let name = cluster.members[new].name.clone();
        let url = cluster.members[new].peer_url.clone();
        let (id, flags) = etcdctl_member_add(&cluster, &name, &url, learner);
        // The member's flags already include its name and advertised URL.
        let cluster_flags = flags
            .chunks(2)
            .filter(|flag| flag[0].starts_with("--initial-cluster"));
        let cluster_flags: Vec<&str> = cluster_flags.flatten().map(String::as_str).collect();
        assert_eq!(cluster_flags.len(), 4, "{flags:?}");
        cluster.set_bootstrap_flags(new, &cluster_flags);
        cluster.spawn(new);
        assert_eq!(
            cluster.member_id(new).await,
            id,
            "the member must use the ID that etcdctl printed"
        );
        await_list(&cluster, 0, expected).await;
        await_local(&cluster, new, "key", "before").await;
    }
    let learner = 2;
    const NOT_FOR_LEARNERS: &str = "etcdserver: rpc not supported for learner";
    refused(
        cluster.client(learner).get("key").await,
        Code::FailedPrecondition,
        NOT_FOR_LEARNERS,
    );
    refused(
        cluster.client(learner).put("key", "x").await,
        Code::FailedPrecondition,
        NOT_FOR_LEARNERS,
    );
    refused(
        list(&cluster, learner, false).await,
        Code::FailedPrecondition,
        NOT_FOR_LEARNERS,
    );
    assert!(cluster.status(learner).await.is_learner);
    // The leader considers the learner to be lagging.
    let id = cluster.member_id(learner).await;
    let leader = cluster.leader().await;
    refused(
        move_leader(&cluster, leader, id).await,
        Code::FailedPrecondition,
        "etcdserver: bad leader transferee",
    );
    // On a restart with the same flags, the data directory takes precedence.
    cluster.kill(learner);
    cluster.spawn(learner);
    assert_eq!(cluster.member_id(learner).await, id);
    wait_for(PATIENCE, "the learner to be promoted", || async {
        promote(&cluster, 0, id).await.ok()
    })
    .await;
    await_list(&cluster, learner, "n1 n2 n3").await;
    // It is now a voter, so any two of the three members form a quorum.
    cluster.kill(0);
    await_put(&cluster, learner, "key", "two of three").await;
}
