//! Damages random files of one member, or different versions and log entries of all three. Checks that the
//! cluster heals and that no write is lost.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use pontoon::pb::etcdserverpb::HashKvRequest;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::repair::start_with_purged_logs;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::files::{all_files_below, files_below, flip_bit, flip_bit_of};
use crate::support::process::wait_for;
use crate::support::rpc::channel;
use crate::support::{from_env, stressed};

const SECTOR: usize = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Moment {
    Running,
    Stopped,
    Killed,
    /// The applied state cannot be trusted either.
    PowerCut,
}

/// Damages the used part of a file, and describes the damage. A running member may have removed the file.
fn damage(path: &Path, rng: &mut StdRng) -> Option<String> {
    let bytes = std::fs::read(path).ok()?;
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
    let at = rng.random_range(0..=used);
    let file = File::options().write(true).open(path).ok()?;
    let start = at / SECTOR * SECTOR;
    let mut sector = vec![0; SECTOR.min(bytes.len().saturating_sub(start))];
    let what = match rng.random_range(0..5) {
        0 => {
            flip_bit(path, at as u64);
            "flipped a bit"
        }
        1 => file
            .write_all_at(&sector, start as u64)
            .map(|()| "zeroed a sector")
            .unwrap(),
        2 => {
            rng.fill(&mut sector[..]);
            file.write_all_at(&sector, start as u64)
                .map(|()| "overwrote a sector")
                .unwrap()
        }
        3 => file.set_len(at as u64).map(|()| "truncated").unwrap(),
        _ => std::fs::remove_file(path).map(|()| "removed").ok()?,
    };
    Some(format!("{what} at {at} of {used}"))
}

/// Chooses a directory first, so that kinds with few files are not rare.
fn choose_file(own: &Path, rng: &mut StdRng) -> PathBuf {
    let mut by_dir: BTreeMap<PathBuf, Vec<PathBuf>> = BTreeMap::new();
    for path in all_files_below(own) {
        by_dir
            .entry(path.parent().unwrap().to_path_buf())
            .or_default()
            .push(path);
    }
    let dirs: Vec<_> = by_dir.into_values().collect();
    dirs.choose(rng).unwrap().choose(rng).unwrap().clone()
}

struct Test {
    cluster: Cluster,
    rng: StdRng,
    expected: BTreeMap<String, String>,
    /// The values that have not been damaged on purpose yet, oldest first.
    written: Vec<String>,
    /// The number of members that an operator had to replace.
    replaced: usize,
}

impl Test {
    async fn write(&mut self, member: usize) {
        self.cluster.await_serving(member).await;
        let key = format!("k{}", self.rng.random_range(0..30));
        let padding = "v".repeat([0, 2000][self.rng.random_range(0..2)]);
        let value = format!("{:016x}{padding}", self.rng.random::<u64>());
        // The damaged member may be the leader, and restart meanwhile.
        while self.cluster.client(member).put(&key, &value).await.is_err() {
            self.cluster.await_serving(member).await;
        }
        self.written.push(value.clone());
        self.expected.insert(key, value);
    }

    async fn stop(&mut self, member: usize, moment: Moment) {
        match moment {
            Moment::Running => {}
            // Earlier damage may fail the shutdown.
            Moment::Stopped => drop(self.cluster.terminate(member).await),
            Moment::Killed => self.cluster.kill(member),
            Moment::PowerCut => {
                self.cluster.kill(member);
                std::fs::write(self.cluster.members[member].own_path("running"), "another boot").unwrap();
            }
        }
    }

    async fn damage_one_file(&mut self, moment: Moment) {
        let member = self.rng.random_range(0..3);
        self.stop(member, moment).await;
        let path = choose_file(&self.cluster.members[member].own_path(""), &mut self.rng);
        println!("{}: {:?}", path.display(), damage(&path, &mut self.rng));
        for _ in 0..10 {
            self.write((member + 1) % 3).await;
        }
        if moment == Moment::Running {
            self.stop(member, Moment::Stopped).await;
        }
        if let Err(error) = self.supervise().await {
            // After a crash, a lost end of the log looks like a torn write, until the voters notice it.
            let is_log = path.extension().is_some_and(|extension| extension == "wal");
            assert!(
                is_log && moment != Moment::Stopped && error.contains("older copy"),
                "{error}"
            );
            println!("replacing the member: {error}");
            self.replaced += 1;
            self.cluster.wipe(member);
            self.cluster.restart(member).await;
        }
    }

    async fn damage_all_members(&mut self, moment: Moment) {
        for member in 0..3 {
            self.stop(member, moment).await;
        }
        for member in 0..3 {
            let own = self.cluster.members[member].own_path("");
            // Damage hides the rest of its batch, so the entries are not adjacent. None is the last write.
            let entry = self.written.remove(self.written.len() - 3 - 2 * member);
            println!("{:?}", flip_bit_of(&files_below(&own, "wal"), entry.as_bytes()));
        }
        for member in 0..3 {
            let files = files_below(&self.cluster.members[member].own_path(""), "values");
            let version = self.written.remove(self.rng.random_range(0..self.written.len()));
            while let Some(file) = flip_bit_of(&files, version.as_bytes()) {
                println!("{}", file.display());
            }
        }
        self.supervise().await.unwrap();
    }

    /// Starts the members that are down, again after a crash, as a service manager would. Returns once all of
    /// them serve, or with the error of one that keeps failing.
    async fn supervise(&mut self) -> Result<(), String> {
        let cluster = &mut self.cluster;
        let deadline = Instant::now() + 2 * PATIENCE;
        let mut starts = [0; 3];
        loop {
            let mut serving = 0;
            for (member, starts) in starts.iter_mut().enumerate() {
                if cluster.has_ended(member).is_some() || !cluster.members[member].is_running() {
                    cluster.kill(member);
                    if *starts == 2 {
                        return Err(cluster.members[member].log().lines().last().unwrap().to_string());
                    }
                    *starts += 1;
                    cluster.spawn(member);
                } else if cluster.client(member).get("absent").await.is_ok() {
                    serving += 1;
                }
            }
            if serving == 3 {
                return Ok(());
            }
            assert!(Instant::now() < deadline, "a member neither served nor exited");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// The hash covers the superseded versions too.
    async fn assert_nothing_is_lost(&self) {
        let mut hashes = Vec::new();
        for (number, member) in self.cluster.members.iter().enumerate() {
            let client = self.cluster.client(number);
            for (key, value) in &self.expected {
                let found = wait_for(PATIENCE, "a value", || async {
                    client.clone().get(key).await.ok()
                });
                assert_eq!(found.await.as_ref(), Some(value), "{key}");
            }
            let hash = wait_for(PATIENCE, "a hash", || async {
                client.clone().get("absent").await.ok()?;
                let mut client = MaintenanceClient::new(channel(&member.client_url));
                client.hash_kv(HashKvRequest::default()).await.ok()
            });
            hashes.push(hash.await.into_inner().hash);
        }
        assert_eq!(hashes, [hashes[0]; 3]);
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn cluster_heals_any_damage_that_leaves_a_good_copy() {
    let seed = from_env("PONTOON_SEED", 1);
    let mut test = Test {
        cluster: start_with_purged_logs(3, &[]).await,
        rng: StdRng::seed_from_u64(seed),
        expected: BTreeMap::new(),
        written: Vec::new(),
        replaced: 0,
    };
    for round in 0..stressed(6) {
        for write in 0..12 {
            test.write(write % 3).await;
        }
        let moments = [Moment::Running, Moment::Stopped, Moment::Killed, Moment::PowerCut];
        let moment = *moments.choose(&mut test.rng).unwrap();
        println!("seed {seed}, round {round}: {moment:?}");
        if round % 3 == 2 {
            test.damage_all_members(moment).await;
        } else {
            test.damage_one_file(moment).await;
        }
        test.assert_nothing_is_lost().await;
    }
    println!("{} members had to be replaced", test.replaced);
}
