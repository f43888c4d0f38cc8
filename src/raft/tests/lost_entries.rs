//! A leader sends entries to its followers while its own disk is still writing them, and may commit through
//! the followers alone. If it then loses power, it restarts without entries that are committed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::cluster::{Cluster, put, until};
use crate::raft::Raft;

const ELECTION: Duration = Duration::from_millis(500);

#[test(multi_thread)]
async fn leader_that_lost_entries_restarts_as_a_follower() {
    let (mut cluster, _) = Cluster::warm(ELECTION).await;

    cluster.members[0].disk.stall(true);
    let first = cluster.must_put(0, "first").await;
    cluster.lose_power(0, |_| false).await;
    assert!(
        !cluster.holds(0, "first"),
        "the entry never reached the leader's disk"
    );

    assert!(!cluster.is_leader(0));
    cluster.elect(1).await;
    let second = cluster.must_put(1, "second").await;
    cluster.all_applied(second.index).await;
    assert_ne!(first, second);
    assert!((0..3).all(|id| cluster.holds(id, "first") && cluster.holds(id, "second")));
    let hashes = cluster.hashes();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]));
}

/// Puts one key after another through the current leader. Returns those that were acknowledged.
async fn write_until_stopped(
    rafts: impl Fn() -> Vec<Raft>,
    name: usize,
    stop: Arc<AtomicBool>,
) -> Vec<String> {
    let mut acknowledged = Vec::new();
    let mut at = 0;
    while !stop.load(Ordering::Relaxed) {
        let leader = rafts().into_iter().find(|raft| raft.is_leader());
        if let Some(leader) = leader {
            // A key is never put twice, as the outcome of a failed put is unknown.
            let key = format!("{name}/{at}");
            at += 1;
            if put(leader, key.clone()).await.is_ok() {
                acknowledged.push(key);
                continue;
            }
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    acknowledged
}

/// Injects one random fault.
async fn inject_fault(cluster: &mut Cluster, rng: &mut StdRng) {
    let id = rng.random_range(0..3);
    let other = (id + rng.random_range(1..3)) % 3;
    match rng.random_range(0..8) {
        0 => cluster.network.link(id, other, false),
        1 | 2 => cluster.network.restore(),
        3 => cluster.members[id as usize].disk.stall(true),
        4 => {
            let raft = cluster.members[id as usize].raft.clone();
            let _ = raft.trigger().snapshot().await;
        }
        5 => {
            // All members at the same time.
            for id in 0..3 {
                cluster.lose_power(id, |_| rng.random()).await;
            }
        }
        _ => cluster.lose_power(id, |_| rng.random()).await,
    }
}

async fn run_with_faults(seed: u64) -> (usize, u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start(ELECTION / 2, true).await;
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..3)
        .map(|name| {
            let network = cluster.network.clone();
            tokio::spawn(write_until_stopped(move || network.rafts(), name, stop.clone()))
        })
        .collect();
    for _ in 0..12 {
        tokio::time::sleep(Duration::from_millis(rng.random_range(20..250))).await;
        inject_fault(&mut cluster, &mut rng).await;
    }
    cluster.network.restore();
    for member in &cluster.members {
        member.disk.stall(false);
    }
    stop.store(true, Ordering::Relaxed);
    let mut acknowledged = Vec::new();
    for writer in writers {
        acknowledged.extend(writer.await.unwrap());
    }
    let last = cluster.put_somewhere("last").await;
    cluster.all_applied(last.index).await;
    for id in 0..3 {
        let lost: Vec<&String> = acknowledged
            .iter()
            .filter(|key| !cluster.holds(id, key))
            .collect();
        assert!(lost.is_empty(), "seed {seed}: member {id} lost {lost:?}");
    }
    let hashes = cluster.hashes();
    assert!(
        hashes.iter().all(|hash| *hash == hashes[0]),
        "seed {seed}: members differ: {hashes:?}"
    );
    (acknowledged.len(), last.leader_id.term)
}

/// `PONTOON_SEED` sets the first seed, and `PONTOON_STRESS` multiplies the number of seeds.
#[test(multi_thread)]
#[ignore = "slow"]
async fn members_converge_and_keep_acknowledged_writes_after_random_faults() {
    let number = |name: &str, default| {
        std::env::var(name)
            .ok()
            .and_then(|text| text.parse().ok())
            .unwrap_or(default)
    };
    let first = number("PONTOON_SEED", 1);
    let count = 5 * number("PONTOON_STRESS", 1);
    let mut all = 0;
    for seed in first..first + count {
        let (acknowledged, term) = run_with_faults(seed).await;
        println!("seed {seed}: {acknowledged} writes acknowledged, term {term} at the end");
        all += acknowledged;
    }
    assert!(all > 50, "too few writes for a meaningful test");
}

/// A disk error stops its member. The others continue, and after a restart the member catches up.
#[test(multi_thread)]
async fn disk_error_stops_only_the_leader() {
    let (mut cluster, _) = Cluster::warm(ELECTION).await;
    cluster.members[0].disk.fail_sync_after(0);
    // Acknowledged or unknown, as its followers may have the entry.
    let _ = cluster.put(0, "during").await;
    until("the member to stop", || !cluster.is_leader(0)).await;
    for member in &cluster.members[1..] {
        member.raft.runtime_config().elect(true);
    }
    cluster.put_elsewhere(0, "after").await;
    cluster.lose_power(0, |_| false).await;
    let last = cluster.put_somewhere("last").await;
    cluster.all_applied(last.index).await;
    assert!((0..3).all(|id| cluster.holds(id, "warm") && cluster.holds(id, "after")));
}
