//! A cluster with little memory and disk, and the checks that it must pass under any flood.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures::StreamExt;
use pontoon::internals::free_bytes;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon::pb::etcdserverpb::{DeleteRangeRequest, HashKvRequest, TxnRequest};
use rustix::process::{Resource, getrlimit, setrlimit};

use super::bystander::Bystander;
use super::call::{bulk_load, range_of};
use super::flood::{Flood, Outcomes};
use crate::support::cluster::{Cluster, Member, PATIENCE};
use crate::support::process::wait_for;
use crate::support::rpc::{Client, Request, channel};

pub const DEFAULT_MEMORY_MIB: u64 = 512;
/// The share of the memory limit that no member may reach.
const MAX_MEMORY_PERCENT: u64 = 90;
/// More than the connection of a scrape holds.
const IDLE_MEMORY_BYTES: u64 = 256 << 10;

/// Prepares a cluster of the selected binary that has the machine to itself.
pub async fn prepare(size: usize, flags: &[&str]) -> Cluster {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files).unwrap();
    let mut cluster = Cluster::prepare_alone(size, flags).await;
    cluster.members.iter_mut().for_each(prepare_member);
    let all = cluster.initial_cluster();
    (0..size).for_each(|member| cluster.set_bootstrap_flags(member, &["--initial-cluster", &all]));
    cluster
}

/// Bypasses a member's proxy, which runs in this process and would delay heartbeats.
pub fn prepare_member(member: &mut Member) {
    member.peer_url = member.listen_peer_url.clone();
}

/// Starts a cluster without cgroups and volumes, which needs no root.
pub async fn unconfined(size: usize, flags: &[&str]) -> Cluster {
    let mut cluster = prepare(size, flags).await;
    cluster.start_all().await;
    cluster
}

/// Writes this many numbered keys under a prefix.
pub async fn fill(client: &Client, prefix: &str, keys: usize, value_bytes: usize) {
    write_all(client, bulk_load(prefix, keys, value_bytes, 0)).await;
}

/// Sends the transactions, a few at a time.
pub async fn write_all(client: &Client, txns: impl Iterator<Item = TxnRequest>) {
    let write = |txn| async { drop(client.clone().call(Request::Txn(txn)).await.unwrap()) };
    futures::stream::iter(txns).for_each_concurrent(4, write).await;
}

/// Deletes all keys under a prefix, and returns the revision.
pub async fn delete(client: &mut Client, prefix: &str) -> Result<i64, tonic::Status> {
    let range = range_of(prefix);
    let request = DeleteRangeRequest {
        key: range.key,
        range_end: range.range_end,
        prev_kv: false,
    };
    Ok(client.call(Request::Delete(request)).await?.revision())
}

/// Members that each have a cgroup and a volume.
pub struct Site {
    pub cluster: Cluster,
    pub quota: u64,
    memory: u64,
    volume: u64,
    /// The most anonymous memory that a member has used during a flood.
    peak: Cell<u64>,
    /// When a member was last seen to be nearly full.
    full_at: Cell<Option<Instant>>,
}

impl Site {
    pub async fn start(size: usize, quota_mib: u64, volume_mib: u64) -> Site {
        Site::with_memory(size, DEFAULT_MEMORY_MIB, quota_mib, volume_mib).await
    }

    pub async fn with_memory(size: usize, memory_mib: u64, quota_mib: u64, volume_mib: u64) -> Site {
        Site::with_flags(size, memory_mib, quota_mib, volume_mib, &[]).await
    }

    pub async fn with_flags(
        size: usize,
        memory_mib: u64,
        quota_mib: u64,
        volume_mib: u64,
        flags: &[&str],
    ) -> Site {
        let quota = quota_mib << 20;
        let mut cluster = prepare(
            size,
            &[&["--quota-backend-bytes", &quota.to_string()], flags].concat(),
        )
        .await;
        for member in 0..size {
            cluster.limit_disk(member, volume_mib);
            cluster.limit_memory(member, memory_mib);
        }
        cluster.start_all().await;
        Site {
            cluster,
            quota,
            memory: memory_mib << 20,
            volume: volume_mib << 20,
            peak: Cell::default(),
            full_at: Cell::default(),
        }
    }

    pub fn peak_mib(&self) -> u64 {
        self.peak.get() >> 20
    }

    pub fn size(&self) -> usize {
        self.cluster.members.len()
    }

    pub fn url(&self, member: usize) -> &str {
        &self.cluster.members[member].client_url
    }

    /// Records whether a member is nearly at its quota, or nearly at the disk reserve of an eighth of its volume.
    /// The margins are for the writes in flight.
    pub async fn observe_space(&self) {
        for member in 0..self.size() {
            let free = free_bytes(&self.cluster.members[member].data_dir()).unwrap();
            let size = self.cluster.status(member).await.db_size as u64;
            if free < self.volume / 6 || size > self.quota * 9 / 10 {
                self.full_at.set(Some(Instant::now()));
            }
        }
    }

    /// Asserts that a NOSPACE error is justified. The alarm outlasts its cause.
    pub async fn assert_recently_full(&self, request: &str) {
        self.observe_space().await;
        let was_full = self.full_at.get().is_some_and(|at| at.elapsed() < PATIENCE);
        assert!(was_full, "{request} got NOSPACE, but no member was nearly full");
    }

    /// Clears NOSPACE after space was freed. The members would wait longer each time before they did.
    pub async fn disarm(&self) {
        self.cluster
            .pontoon(0, &["alarm", "disarm", "--command-timeout=20s"])
            .await;
    }

    /// Like [`survive`](Self::survive), and also asserts that there is no election.
    pub async fn withstand<T>(&self, floods: impl Future<Output = T>) -> T {
        let term = self.cluster.term(0).await;
        let result = self.survive(floods).await;
        for member in 0..self.size() {
            assert_eq!(
                self.cluster.term(member).await,
                term,
                "there was an election:\n{}",
                self.leadership_events()
            );
        }
        result
    }

    /// Floods the first member under the checks of [`withstand`](Self::withstand), and waits until it has
    /// released the flood's permits.
    pub async fn flood(&self, flood: Flood) -> Outcomes {
        let outcomes = self.withstand(flood.run(self.url(0))).await;
        self.await_permits_returned().await;
        outcomes
    }

    /// After a long flood, the cause of an election is far from the end of the logs.
    fn leadership_events(&self) -> String {
        let mut events = Vec::new();
        for member in &self.cluster.members {
            let log = member.log();
            let lines = log.lines().filter(|line| line.contains("leader"));
            events.extend(lines.map(|line| format!("{}: {line}", member.name)));
        }
        events.join("\n")
    }

    /// Runs `floods`, and asserts that the members stay within their limits and serve a [`Bystander`].
    pub async fn survive<T>(&self, floods: impl Future<Output = T>) -> T {
        let bystander = Bystander::connect(self).await;
        let result = tokio::select! {
            biased;
            never = self.monitor() => never,
            result = bystander.work_during(floods) => result,
        };
        println!("anonymous memory peaked at {} MiB", self.peak_mib());
        result
    }

    /// Fills most of the first member's caches, so that a flood which reads no values cannot use their memory
    /// unnoticed.
    pub async fn fill_caches(&self) {
        let client = self.cluster.client(0);
        fill(&client, "cached/", 1000, 100_000).await;
        wait_for(PATIENCE, "the caches to fill", || async {
            for digit in 1..=9 {
                let range = range_of(&format!("cached/{digit}"));
                client.clone().call(Request::Range(range)).await.unwrap();
            }
            // Only small reads fill the cache of pairs.
            for number in 0..1000 {
                client
                    .clone()
                    .get(&format!("cached/{number}"))
                    .await
                    .unwrap()
                    .unwrap();
            }
            let mut cached = 0;
            for cache in ["recent", "pairs", "ranges"] {
                cached += self
                    .cluster
                    .metric(0, &format!("pontoon_cache_bytes{{cache=\"{cache}\"}}"))
                    .await;
            }
            (cached > self.memory / 6).then_some(())
        })
        .await;
    }

    /// Panics once a member is near its memory limit, or out of disk space.
    pub async fn monitor(&self) -> ! {
        loop {
            for member in &self.cluster.members {
                let name = &member.name;
                let used = member.anonymous_bytes().unwrap_or_else(|| panic!("{name} died"));
                assert!(
                    used < self.memory * MAX_MEMORY_PERCENT / 100,
                    "{name} uses {} MiB",
                    used >> 20
                );
                self.peak.set(self.peak.get().max(used));
                // The floor, at which the log rejects entries, is two segments of 1/128 of a small volume.
                let free = free_bytes(&member.data_dir()).unwrap();
                assert!(
                    free > self.volume / 64,
                    "{name} has {} MiB of disk left",
                    free >> 20
                );
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until the members hold no permits for the clients that have disconnected.
    pub async fn await_permits_returned(&self) {
        for member in 0..self.size() {
            // The scrape itself holds a read slot.
            for (pool, idle) in [
                ("memory", IDLE_MEMORY_BYTES),
                ("reads", 1),
                ("bulk_reads", 0),
                ("writes", 0),
            ] {
                for (gauge, most) in [("used", idle), ("waiting", 0)] {
                    let name = format!("pontoon_admission_{gauge}{{pool=\"{pool}\"}}");
                    let what = format!("{name} of member {member} to be at most {most}");
                    wait_for(PATIENCE, &what, || async {
                        (self.cluster.metric(member, &name).await <= most).then_some(())
                    })
                    .await;
                }
            }
        }
    }

    /// Kills and restarts all members, and compares their hashes.
    pub async fn assert_equal_after_restart(&mut self) {
        (0..self.size()).for_each(|member| self.cluster.kill(member));
        (0..self.size()).for_each(|member| self.cluster.spawn(member));
        // Leases may still expire, so the hashes count once they are of the same revision.
        let hashes = wait_for(4 * PATIENCE, "hashes at the same revision", || async {
            let mut hashes = Vec::new();
            for member in 0..self.size() {
                self.cluster.client(member).get("/ready").await.ok()?;
                let mut client = MaintenanceClient::new(channel(self.url(member)));
                let response = client.hash_kv(HashKvRequest::default()).await.ok()?.into_inner();
                hashes.push((response.header?.revision, response.hash));
            }
            hashes
                .iter()
                .all(|(revision, _)| *revision == hashes[0].0)
                .then_some(hashes)
        })
        .await;
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    }
}
