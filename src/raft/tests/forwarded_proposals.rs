//! The guarantee of [`crate::raft::proposals::forwarded`]: a forwarded command is reported as applied if it
//! is, and as not proposed only if it never will be applied, regardless of leader changes. A command that is
//! retried until it succeeds is therefore applied exactly once.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use pontoon_proto::pb::etcdserverpb::PutRequest;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::{Command, Header};
use pontoon_proto::pb::pontoon::peer::ForwardStreamId;
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::oneshot;

use super::cluster::{Cluster, until, versions};
use crate::raft::ProposeError;
use crate::raft::entry::{LeaderId, leader_id};
use crate::raft::network::append_coalescing::advance_commit_index;
use crate::raft::proposals::batcher::{Allowance, WriteResultReceiver, await_entry, await_outcome};
use crate::raft::proposals::forwarded::ProposalOutcome;

const ELECTION: Duration = Duration::from_millis(500);

/// A put of `key` with the command id `id`.
fn put_command(id: u64, key: &str) -> Bytes {
    let put = PutRequest {
        key: Bytes::from(key.to_string()),
        ..PutRequest::default()
    };
    let header = Header {
        id,
        ..Header::default()
    };
    let command = Command {
        header: Some(header),
        op: Some(Op::Put(put)),
    };
    command.encode_to_vec().into()
}

/// Queues a command on the member that is, or was, `leader`.
async fn enqueue(cluster: &Cluster, leader: LeaderId, command: Bytes) -> WriteResultReceiver {
    let proposals = &cluster.members[leader.node_id as usize].proposals;
    proposals
        .enqueue(None, Some(leader), command, Allowance::Small)
        .await
}

/// The leader according to `member`.
fn leader_of(cluster: &Cluster, member: u64) -> Option<LeaderId> {
    let metrics = cluster.members[member as usize].raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let leader = metrics.current_leader?;
    Some(leader_id(metrics.vote.leader_id.term, leader))
}

async fn led_by_0() -> (Cluster, LeaderId) {
    let (cluster, _) = Cluster::warm(ELECTION).await;
    let leader = leader_of(&cluster, 2).unwrap();
    (cluster, leader)
}

/// A follower forwards a command. The leader's response is lost.
async fn forward_without_response(
    cluster: &Cluster,
    from: u64,
    to: LeaderId,
    id: u64,
    key: &str,
) -> oneshot::Receiver<ProposalOutcome> {
    let (outcome_tx, outcome) = oneshot::channel();
    assert!(
        cluster.members[from as usize]
            .forwarded_proposals
            .register(id, to, outcome_tx)
    );
    drop(enqueue(cluster, to, put_command(id, key)).await);
    outcome
}

#[test(multi_thread)]
async fn entry_held_only_by_deposed_leader_is_not_applied() {
    let (cluster, leader) = led_by_0().await;
    for other in [1, 2] {
        cluster.network.link(0, other, false);
    }
    let outcome = forward_without_response(&cluster, 2, leader, 7, "kept").await;
    cluster.elect(1).await;
    assert_matches!(outcome.await, Ok(Err(ProposeError::NotProposed(_))));
    cluster.network.restore();
    let last = cluster.put_elsewhere(0, "last").await;
    cluster.all_applied(last.index).await;
    assert!((0..3).all(|id| !cluster.holds(id, "kept")));
}

#[test(multi_thread)]
async fn entry_committed_by_next_leader_is_applied() {
    let (cluster, leader) = led_by_0().await;
    // Member 1 gets the entry, but its response is lost.
    cluster.network.link(0, 2, false);
    cluster.network.silence(1, 0);
    let last = || {
        let metrics = cluster.members[1].raft.metrics();
        metrics.borrow_watched().last_log_index
    };
    let before = last();
    let outcome = forward_without_response(&cluster, 2, leader, 7, "forwarded").await;
    until("member 1 to get the entry", || last() > before).await;
    assert!(!cluster.holds(1, "forwarded"), "the entry is not committed");
    cluster.elect(1).await;
    assert_matches!(outcome.await, Ok(Ok(_)));
    assert!(
        cluster.holds(2, "forwarded"),
        "the result can be read when it is reported"
    );
}

#[test(multi_thread)]
async fn command_arriving_in_a_later_term_is_rejected() {
    let (cluster, leader) = led_by_0().await;
    cluster.elect(1).await;
    let meanwhile = cluster.must_put(1, "meanwhile").await;
    // Member 0 cannot win an election without this entry.
    cluster.all_applied(meanwhile.index).await;
    cluster.elect(0).await;
    until("member 0 to become leader in a new term", || {
        leader_of(&cluster, 0).is_some_and(|now| now > leader)
    })
    .await;
    let late = await_outcome(enqueue(&cluster, leader, put_command(7, "late")).await).await;
    assert_matches!(late, Err(ProposeError::NotProposed(_)));
    let last = cluster.must_put(0, "last").await;
    cluster.all_applied(last.index).await;
    assert!((0..3).all(|id| !cluster.holds(id, "late")));
    // A member that still uses the former term gets the outcome before it sends anything.
    let (outcome_tx, outcome) = oneshot::channel();
    assert!(
        !cluster.members[2]
            .forwarded_proposals
            .register(8, leader, outcome_tx)
    );
    assert_matches!(outcome.await, Ok(Err(ProposeError::NotProposed(_))));
}

#[test(multi_thread)]
async fn fence_follows_queued_commands_and_refuses_later_ones() {
    let (cluster, leader) = led_by_0().await;
    let proposals = &cluster.members[0].proposals;
    let stream = |number| ForwardStreamId { forwarder: 7, number };
    let propose = |number, key| {
        proposals.enqueue(
            Some(stream(number)),
            Some(leader),
            put_command(1, key),
            Allowance::Small,
        )
    };
    let queued = propose(1, "queued").await;
    let last = proposals.fence(leader, stream(1)).await;
    assert_eq!(last, Some(await_entry(queued).await.unwrap().0));

    // Like a batch that was waiting for room in the log.
    let late = await_outcome(propose(1, "late").await).await;
    assert_matches!(late, Err(ProposeError::NotProposed(_)));
    await_outcome(propose(2, "next").await).await.unwrap();
    assert!(cluster.holds(0, "next") && !cluster.holds(0, "late"));
}

#[test(multi_thread)]
async fn only_the_leader_of_the_term_grants_a_fence() {
    let (mut cluster, leader) = led_by_0().await;
    let stream = ForwardStreamId {
        forwarder: 7,
        number: 1,
    };
    assert_eq!(cluster.members[1].proposals.fence(leader, stream).await, None);
    cluster.lose_power(0, |_| false).await;
    assert_eq!(cluster.members[0].proposals.fence(leader, stream).await, None);
    cluster.elect(1).await;
    let old_term = leader_id(leader.term, 1);
    assert_eq!(cluster.members[1].proposals.fence(old_term, stream).await, None);
}

/// Keys by the outcome of their puts.
#[derive(Default)]
struct Outcomes {
    applied: Vec<String>,
    not_applied: Vec<String>,
    unknown: Vec<String>,
}

/// Counts retries and lost leaders: shows that the faults in the test below have an effect.
#[derive(Default)]
struct Counters {
    retries: AtomicUsize,
    leader_changes: AtomicUsize,
}

/// One attempt, as in `server/proposals/mod.rs`. `delay` is the latency of the message to the leader.
async fn attempt(
    cluster: &Arc<Cluster>,
    from: u64,
    id: u64,
    key: &str,
    delay: Duration,
    counters: &Counters,
) -> Option<ProposalOutcome> {
    let Some(leader) = leader_of(cluster, from) else {
        return Some(Err(ProposeError::NotProposed("no leader".to_string())));
    };
    let member = &cluster.members[from as usize];
    if leader.node_id == from {
        let outcome = await_outcome(enqueue(cluster, leader, put_command(id, key)).await);
        return tokio::time::timeout(2 * ELECTION, outcome).await.ok();
    }
    let (outcome_tx, outcome) = oneshot::channel();
    if member.forwarded_proposals.register(id, leader, outcome_tx) {
        let cluster = cluster.clone();
        let command = put_command(id, key);
        // This continues if the requester cancels, like a request in a socket buffer.
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            let entry = await_entry(enqueue(&cluster, leader, command).await).await;
            if cluster.network.can_reach(leader.node_id, from) {
                let member = &cluster.members[from as usize];
                if let Ok((entry, _)) = &entry {
                    advance_commit_index(&member.raft, *entry);
                }
                member
                    .forwarded_proposals
                    .record_responses(leader, [(id, entry.map(|(_, reply)| reply))]);
            }
        });
    }
    let outcome = tokio::time::timeout(4 * ELECTION, outcome).await;
    member.forwarded_proposals.cancel(id);
    let outcome = outcome.ok()?.ok();
    if leader_of(cluster, from) != Some(leader) {
        counters.leader_changes.fetch_add(1, Ordering::Relaxed);
    }
    outcome
}

/// Puts one key after another through a member. Each is retried until it is applied, or its outcome is
/// unknown.
async fn write_until_stopped(
    cluster: Arc<Cluster>,
    from: u64,
    name: usize,
    mut rng: StdRng,
    stop: Arc<AtomicBool>,
    counters: Arc<Counters>,
) -> Outcomes {
    let mut outcomes = Outcomes::default();
    for at in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("{name}/{at}");
        let id = rng.random();
        loop {
            let delay = if rng.random_bool(0.2) {
                rng.random_range(Duration::ZERO..ELECTION)
            } else {
                Duration::ZERO
            };
            match attempt(&cluster, from, id, &key, delay, &counters).await {
                Some(Ok(_)) => break outcomes.applied.push(key),
                Some(Err(ProposeError::NotProposed(_))) if stop.load(Ordering::Relaxed) => {
                    break outcomes.not_applied.push(key);
                }
                Some(Err(ProposeError::NotProposed(_) | ProposeError::NoSpace(_))) => {
                    counters.retries.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                Some(Err(ProposeError::Unknown(_))) | None => break outcomes.unknown.push(key),
            }
        }
    }
    outcomes
}

async fn run_with_faults(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let cluster = Arc::new(Cluster::start(ELECTION, true).await);
    let stop = Arc::new(AtomicBool::new(false));
    let counters = Arc::new(Counters::default());
    let writers: Vec<_> = (0..9)
        .map(|name| {
            let rng = StdRng::seed_from_u64(rng.random());
            tokio::spawn(write_until_stopped(
                cluster.clone(),
                name as u64 % 3,
                name,
                rng,
                stop.clone(),
                counters.clone(),
            ))
        })
        .collect();
    for _ in 0..12 {
        let a = rng.random_range(0..3);
        let b = rng.random_range(1..3);
        match rng.random_range(0..3) {
            0 => cluster.network.link(a, (a + b) % 3, false),
            1 => cluster.network.silence(a, (a + b) % 3),
            _ => (1..3).for_each(|other| cluster.network.link(a, (a + other) % 3, false)),
        }
        tokio::time::sleep(rng.random_range(Duration::ZERO..ELECTION / 4)).await;
        let next = rng.random_range(0..3);
        let _ = cluster.members[next].raft.trigger().elect(false).await;
        tokio::time::sleep(rng.random_range(Duration::ZERO..ELECTION / 2)).await;
        cluster.network.restore();
        tokio::time::sleep(rng.random_range(Duration::ZERO..ELECTION)).await;
    }
    stop.store(true, Ordering::Relaxed);
    let mut outcomes = Outcomes::default();
    for writer in writers {
        let more = writer.await.unwrap();
        outcomes.applied.extend(more.applied);
        outcomes.not_applied.extend(more.not_applied);
        outcomes.unknown.extend(more.unknown);
    }
    let last = cluster.put_somewhere("last").await;
    cluster.all_applied(last.index).await;
    println!(
        "seed {seed}: {} applied, {} not, {} unknown; {} retries, {} resolved after a change of leader",
        outcomes.applied.len(),
        outcomes.not_applied.len(),
        outcomes.unknown.len(),
        counters.retries.load(Ordering::Relaxed),
        counters.leader_changes.load(Ordering::Relaxed)
    );
    for member in &cluster.members {
        let versions = |key| versions(&member.reader, key);
        for key in &outcomes.applied {
            assert_eq!(versions(key), 1, "seed {seed}: {key}");
        }
        for key in &outcomes.not_applied {
            assert_eq!(versions(key), 0, "seed {seed}: {key}");
        }
        for key in &outcomes.unknown {
            assert!(versions(key) <= 1, "seed {seed}: {key}");
        }
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn retried_command_is_applied_exactly_once() {
    for seed in 0..4 {
        run_with_faults(seed).await;
    }
}
