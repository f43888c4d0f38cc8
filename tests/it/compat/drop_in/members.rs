//! The responses of a member that is being removed, and the sizes after a defragmentation. Both servers must
//! pass the same checks.

use std::time::Duration;

use futures::future::{join, join_all};
use pontoon::client::{ApiError, Client, Op, Options, Txn};
use pontoon::pb::etcdserverpb::{CompactionRequest, DefragmentRequest, MemberRemoveRequest};
use tempfile::TempDir;
use tokio::time::Instant;

use super::{Programs, await_start, client_of, free_url, start, url_flags};
use crate::support::memory::memory_dir;
use crate::support::process::{PATIENCE, await_exit, wait_for};
use crate::support::tls::Running;

struct Member {
    id: u64,
    is_leader: bool,
    client: Client,
    server: Running,
    _dir: TempDir,
}

/// Returns the members, with the leader first.
async fn start_cluster(programs: &Programs, size: usize) -> Vec<Member> {
    let peers = Vec::from_iter((0..size).map(|_| free_url()));
    let initial = Vec::from_iter(
        peers
            .iter()
            .enumerate()
            .map(|(number, url)| format!("n{number}={url}")),
    )
    .join(",");
    let member = async |(number, peer): (usize, &String)| {
        let (dir, url) = (memory_dir(), free_url());
        let mut command = programs.command("etcd", dir.path());
        command.args(url_flags(&url, peer)).args([
            format!("--name=n{number}"),
            format!("--initial-cluster={initial}"),
        ]);
        let mut server = start(
            command
                .arg("--strict-reconfig-check=false")
                .env("PONTOON_FOUNDING_WAIT", "0"),
        );
        let client = client_of(&url, Options::default());
        await_start(&mut server, &client).await.unwrap();
        let status = client.status().await.unwrap();
        let id = status.header.unwrap().member_id;
        Member {
            id,
            is_leader: status.leader == id,
            client,
            server,
            _dir: dir,
        }
    };
    let mut members = join_all(peers.iter().enumerate().map(member)).await;
    members.sort_by_key(|member| !member.is_leader);
    members
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn follower_that_removes_itself_gets_a_response() {
    for programs in Programs::both() {
        let mut members = start_cluster(&programs, 3).await;
        let Member {
            id, client, server, ..
        } = &mut members[1];
        let started = Instant::now();
        match client.member_remove(MemberRemoveRequest { id: *id }).await {
            Ok(response) => assert!(response.members.iter().all(|member| member.id != *id)),
            // etcd may stop first.
            Err(error) => assert!(programs.dir.join("etcd").read_link().is_err(), "{error}"),
        }
        assert!(started.elapsed() < Duration::from_secs(4));
        assert_eq!(await_exit(&mut server.0).await.code(), Some(0));
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn removed_leader_does_not_respond_as_a_learner() {
    for programs in Programs::both() {
        let mut members = start_cluster(&programs, 3).await;
        let [leader, other, _] = &mut members[..] else {
            unreachable!()
        };
        let read = async |_| loop {
            let error = leader.client.range(crate::support::rpc::everything()).await.err();
            assert_ne!(
                error.and_then(|error| error.api_error()),
                Some(ApiError::LearnerNotSupported)
            );
            tokio::time::sleep(Duration::from_millis(1)).await;
        };
        let removal = other.client.member_remove(MemberRemoveRequest { id: leader.id });
        tokio::select! {
            _ = join_all((0..4).map(read)) => {}
            _ = join(removal, await_exit(&mut leader.server.0)) => {}
        }
    }
}

/// Alerts and cron jobs defragment a member of which less than half is in use.
#[test(multi_thread)]
#[ignore = "timing"]
async fn most_of_a_defragmented_database_is_in_use() {
    for programs in Programs::both() {
        for (keys, value_bytes) in [(4000, 12), (20_000, 0), (2000, 1000)] {
            let members = start_cluster(&programs, 1).await;
            let client = &members[0].client;
            let mut revision = 0;
            for batch in (0..keys / 100).cycle().take(keys / 50) {
                let put = |txn: Txn, number| {
                    txn.then(Op::put(format!("/svc/{batch}/{number}"), vec![1; value_bytes]))
                };
                revision = client
                    .commit((0..100).fold(Txn::new(), put))
                    .await
                    .unwrap()
                    .revision;
            }
            client
                .compact(CompactionRequest {
                    revision,
                    physical: true,
                })
                .await
                .unwrap();
            client.defragment(DefragmentRequest {}).await.unwrap();
            wait_for(
                PATIENCE,
                &format!("{keys} values of {value_bytes} bytes to count as in use"),
                || async {
                    let status = client.status().await.unwrap();
                    (status.db_size_in_use > status.db_size * 2 / 3).then_some(())
                },
            )
            .await;
        }
    }
}
