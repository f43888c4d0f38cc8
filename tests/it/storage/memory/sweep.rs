//! A member with any number of keys up to its limit catches up from a snapshot, restarts and rebuilds its state.

use std::cell::Cell;

use super::*;
use crate::storage::reclaim::compact;
use crate::support::from_env;

/// Shares of the memory for keys. With 512 MiB, the first is the largest state alongside which a snapshot is loaded.
const PERCENTS: [u64; 6] = [7, 30, 45, 65, 80, 97];
const BATCH_KEYS: u64 = 2000;
const FOLLOWER: usize = 2;

struct Sweep {
    cluster: Cluster,
    limit: u64,
    keys: u64,
}

impl Sweep {
    /// Adds keys in a scattered order, which leaves the index's leaves partly empty.
    async fn fill_to(&mut self, percent: u64) {
        let limit = self.cluster.metric(0, "pontoon_memory_state_limit_bytes").await;
        while self.cluster.metric(0, "pontoon_memory_state_bytes").await < limit / 100 * percent {
            let puts = (self.keys..self.keys + BATCH_KEYS).map(|number| {
                let key = format!("registry/pods/{:010}", number * 2_654_435_761 % (1 << 32));
                put_request(key.as_bytes(), &[b'v'; 64])
            });
            kv(&self.cluster, 0).txn(txn(puts)).await.unwrap();
            self.keys += BATCH_KEYS;
        }
    }

    /// Makes the two running voters purge all entries so far.
    async fn purge_logs(&self) {
        let cluster = &self.cluster;
        let missed = cluster.status(0).await.raft_index + 1;
        for member in 0..2 {
            while cluster.figure(member, "first").await.unwrap() <= missed {
                for _ in 0..10 {
                    cluster
                        .client(0)
                        .put("filler", &"v".repeat(1 << 20))
                        .await
                        .unwrap();
                }
                compact(cluster, 0).await;
            }
        }
        // The leader may have opened an earlier and smaller snapshot for the stopped member.
        let leader = cluster.leader().await;
        let other = cluster.member_id(1 - leader).await;
        cluster
            .pontoon(leader, &["move-leader", &format!("{other:x}")])
            .await;
    }

    /// Starts a member, and watches its memory until it has all keys. The kernel's record of the peak is not
    /// enough, because a restart for a snapshot resets it.
    async fn start_within_limit(&mut self, member: usize, step: &str) {
        self.cluster.spawn(member);
        let process = &self.cluster.members[member];
        let peak = Cell::new(0);
        let sample = async {
            loop {
                peak.set(peak.get().max(process.anonymous_bytes().unwrap_or(0)));
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::select! {
            found = count(&self.cluster, member) => assert!(found as u64 >= self.keys),
            never = sample => never,
        }
        let peak = peak.get().max(process.peak_anonymous_bytes().unwrap());
        println!("{step} with {} keys peaked at {} MiB", self.keys, peak >> 20);
        assert!(peak < self.limit / 10 * 9, "{step} took too much memory");
    }
}

/// `just test-sizes` repeats this with 512 MiB.
#[test(multi_thread)]
#[ignore = "slow"]
async fn any_number_of_keys_is_loaded_within_the_memory_limit() {
    let limit_mib = from_env("PONTOON_MEMORY_MIB", 128);
    let limit = format!("--memory-limit={limit_mib}MiB");
    let mut cluster = Cluster::prepare_alone(3, &[&limit, LARGE_TXNS, "--election-timeout=5000"]).await;
    cluster.start_all().await;
    let mut sweep = Sweep {
        cluster,
        limit: limit_mib << 20,
        keys: 0,
    };
    // This member misses all other steps, so it gets the largest snapshot while its state is small.
    sweep.fill_to(PERCENTS[0]).await;
    let replica = sweep.cluster.add_read_replica(&[]).await;
    count(&sweep.cluster, replica).await;
    sweep.cluster.terminate(replica).await;

    for percent in PERCENTS {
        sweep.fill_to(percent).await;
        count(&sweep.cluster, FOLLOWER).await;
        sweep.cluster.terminate(FOLLOWER).await;
        sweep.purge_logs().await;
        sweep.start_within_limit(FOLLOWER, "a catch-up").await;

        sweep.cluster.kill(FOLLOWER);
        sweep.start_within_limit(FOLLOWER, "a restart").await;

        sweep.cluster.kill(FOLLOWER);
        std::fs::remove_dir_all(sweep.cluster.members[FOLLOWER].own_path("state")).unwrap();
        sweep.start_within_limit(FOLLOWER, "a rebuild").await;
    }
    sweep
        .start_within_limit(replica, "a catch-up from a small state")
        .await;
    let has_restarted = sweep.cluster.members[replica].log().contains("restarting");
    assert_eq!(has_restarted, limit_mib == 128);
}
