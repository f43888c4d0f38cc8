//! Damages random files of one member at a time, and checks that it heals and that no write is lost.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::files::{all_files_below, flip_bit};
use crate::support::{from_env, stressed};

const SECTOR: usize = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Moment {
    Running,
    Stopped,
    Killed,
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

async fn write(cluster: &Cluster, member: usize, expected: &mut BTreeMap<String, String>, rng: &mut StdRng) {
    cluster.await_serving(member).await;
    for _ in 0..10 {
        let key = format!("k{}", rng.random_range(0..30));
        let value = rng
            .random::<u64>()
            .to_string()
            .repeat([1, 100][rng.random_range(0..2)]);
        // The damaged member may be the leader, and restart meanwhile.
        while cluster.client(member).put(&key, &value).await.is_err() {
            cluster.await_serving(member).await;
        }
        expected.insert(key, value);
    }
}

/// Starts a member, twice if it crashes, as a service manager would. Returns its error if it keeps failing.
async fn start(cluster: &mut Cluster, member: usize) -> Result<(), String> {
    for _ in 0..2 {
        cluster.spawn(member);
        let deadline = Instant::now() + PATIENCE;
        while cluster.has_ended(member).is_none() {
            if cluster.client(member).get("k0").await.is_ok() {
                return Ok(());
            }
            assert!(Instant::now() < deadline, "the member neither served nor exited");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        cluster.kill(member);
    }
    Err(cluster.members[member].log().lines().last().unwrap().to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn member_heals_any_damage_to_one_of_its_files() {
    let seed = from_env("PONTOON_SEED", 1);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start_with(3, &["--snapshot-count", "25"]).await;
    let mut expected = BTreeMap::new();
    for round in 0..stressed(6) {
        let member = rng.random_range(0..3);
        let other = (member + 1) % 3;
        write(&cluster, member, &mut expected, &mut rng).await;
        let moment = *[Moment::Running, Moment::Stopped, Moment::Killed]
            .choose(&mut rng)
            .unwrap();
        match moment {
            Moment::Running => {}
            Moment::Stopped => assert!(cluster.terminate(member).await.success()),
            Moment::Killed => cluster.kill(member),
        }
        let path = choose_file(&cluster.members[member].own_path(""), &mut rng);
        let what = damage(&path, &mut rng);
        println!(
            "seed {seed}, round {round}: {moment:?}, {}: {what:?}",
            path.display()
        );
        write(&cluster, other, &mut expected, &mut rng).await;
        if moment == Moment::Running {
            cluster.terminate(member).await;
        }
        if let Err(error) = start(&mut cluster, member).await {
            // After a crash, a lost end of the log looks like a torn write, until the voters notice it.
            let is_log_end = moment == Moment::Killed && error.contains("older copy");
            assert!(is_log_end || path.ends_with("member.toml"), "{error}");
            println!("replacing the member: {error}");
            cluster.wipe(member);
            cluster.restart(member).await;
        }
        for member in 0..3 {
            cluster.await_serving(member).await;
            for (key, value) in &expected {
                assert_eq!(
                    cluster.client(member).get(key).await.unwrap().as_ref(),
                    Some(value),
                    "{key}"
                );
            }
        }
    }
}
