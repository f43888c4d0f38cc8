//! A member applies a long backlog of committed entries in bounded memory.

use std::assert_matches;

use bytes::{BufMut, Bytes};
use pontoon::pb::pontoon::command::Command;
use pontoon::pb::pontoon::command::command::Op;
use pontoon::pb::pontoon::peer::peer_client::PeerClient;
use pontoon::pb::pontoon::peer::{AppendRequest, IdentifyRequest, LogId, Target, Vote, append_reply};
use prost::Message;

use super::isolation::memory_mib;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;
use crate::support::rpc::{channel, put_request};

const BACKLOG_MIB: u64 = 1024;
const CACHE_MIB: u64 = 32;
/// The memory limit of `docs/reference/limits.md`.
const LIMIT_MIB: u64 = (CACHE_MIB + 64) * 3 / 2 + 256;

/// A log entry that puts a value of 1 MiB.
fn large_entry(log_id: LogId, key: &str) -> Bytes {
    const COMMAND: u8 = 1;
    let command = Command {
        header: None,
        op: Some(Op::Put(put_request(key.as_bytes(), &vec![b'v'; 1 << 20]))),
    };
    let mut entry = Vec::new();
    for field in [log_id.term, log_id.leader, log_id.index] {
        entry.put_u64_le(field);
    }
    entry.put_u8(COMMAND);
    command.encode(&mut entry).unwrap();
    entry.into()
}

/// Appends entries on behalf of the member's stopped leader, and commits none of them.
async fn append_uncommitted_entries(cluster: &Cluster, member: usize) {
    let header = cluster.status(member).await.header.unwrap();
    let mut peer = PeerClient::new(channel(&cluster.members[member].listen_peer_url));
    let identify = IdentifyRequest {
        cluster_id: header.cluster_id,
        ..IdentifyRequest::default()
    };
    let mut prev = peer
        .identify(identify)
        .await
        .unwrap()
        .into_inner()
        .last_entry
        .unwrap();
    for number in 1..=BACKLOG_MIB {
        let log_id = LogId {
            index: prev.index + 1,
            ..prev
        };
        let request = AppendRequest {
            target: Some(Target {
                cluster_id: header.cluster_id,
                member_id: header.member_id,
                ..Target::default()
            }),
            vote: Some(Vote {
                term: prev.term,
                member: prev.leader,
                committed: true,
            }),
            prev: Some(prev),
            entries: vec![large_entry(log_id, &number.to_string())],
            committed: None,
        };
        let mut replies = peer
            .append(tokio_stream::once(request))
            .await
            .unwrap()
            .into_inner();
        let result = replies.message().await.unwrap().unwrap().result;
        assert_matches!(result, Some(append_reply::Result::Appended(_)));
        prev = log_id;
    }
}

/// Entries of an earlier term are committed all at once, by the first entry of the new leader.
#[test(multi_thread)]
#[ignore = "slow"]
async fn new_leader_and_follower_apply_1_gib_within_the_memory_limit() {
    let mut cluster = Cluster::start_with(3, &[&format!("--cache-bytes={CACHE_MIB}MiB")]).await;
    let old_leader = cluster.leader().await;
    let [new_leader, follower] = [(old_leader + 1) % 3, (old_leader + 2) % 3];
    cluster.kill(follower);
    cluster.client(new_leader).put("key", "value").await.unwrap();
    cluster.kill(old_leader);
    append_uncommitted_entries(&cluster, new_leader).await;

    cluster.spawn(follower);
    for member in [new_leader, follower] {
        let last = wait_for(4 * PATIENCE, "the backlog to be applied", || async {
            cluster.client(member).get(&BACKLOG_MIB.to_string()).await.ok()
        });
        assert_eq!(last.await.unwrap().len(), 1 << 20);
        let peak = memory_mib(&cluster, member, "VmHWM");
        println!("{} peaked at {peak} MiB", cluster.members[member].name);
        assert!(peak < LIMIT_MIB);
    }
}
