//! Kills, pauses and restarts random members under load. Every watcher must receive the store's entire
//! history exactly once and in revision order, whichever members it was connected to.

use std::time::Duration;

use pontoon::pb::etcdserverpb::WatchCreateRequest;
use pontoon::pb::mvccpb::KeyValue;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::faults::crash::{FAULTS, await_progress, inject_fault};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::history::{Past, Tally};
use crate::support::observer::Observer;
use crate::support::watcher::{watch, watch_all};
use crate::support::workload::Workload;
use crate::support::{from_env, stressed};

/// The default number of kills.
const KILLS: u64 = 5;
/// Clients on each member.
const CLIENTS: usize = 2;

#[test(multi_thread)]
#[ignore = "slow"]
async fn watchers_receive_the_full_history_through_kills_and_pauses() {
    let seed = from_env("PONTOON_SEED", 2);
    let kills = stressed(KILLS);
    let mut cluster = Cluster::start_with(3, &["--snapshot-count", "300"]).await;
    let endpoints: Vec<String> = cluster.members.iter().map(|m| m.client_url.clone()).collect();
    let workload = Workload::start(&endpoints, CLIENTS, seed);
    // One observer stays on each member. Two more rotate through the members, one for all keys and one for a
    // few.
    let at = |members: &[usize]| members.iter().map(|member| endpoints[*member].clone()).collect();
    let all = || watch_all(1);
    let few: WatchCreateRequest = watch("k2", "k5", 1);
    let observers = [
        (Observer::start(at(&[0]), all()), false),
        (Observer::start(at(&[1]), all()), false),
        (Observer::start(at(&[2]), all()), false),
        (Observer::start(at(&[0, 1, 2]), all()), false),
        (Observer::start(at(&[2, 1, 0]), few.clone()), true),
    ];
    let mut rng = StdRng::seed_from_u64(seed);
    let mut killed = 0;
    let mut round = 0;
    while killed < kills {
        tokio::time::sleep(Duration::from_millis(rng.random_range(200..800))).await;
        let writes = Tally::of(&workload.recorder.operations()).writes;
        killed += inject_fault(&mut cluster, FAULTS[round % FAULTS.len()], &mut rng).await;
        cluster.await_ready().await;
        await_progress(&workload.recorder, writes).await;
        round += 1;
    }
    workload.finish().await;
    cluster.await_ready().await;
    let past = Past::read(&cluster.client(0)).await.unwrap();
    let in_few = |kv: &KeyValue| few.key <= kv.key && kv.key < few.range_end;
    for (observer, only_few) in observers {
        let received = observer.finish(PATIENCE, past.last()).await;
        received.check(&past, |kv| !only_few || in_few(kv));
        println!(
            "seed {seed}, {killed} kills: {} of {} revisions on {} streams, {} progress notifications",
            received.events.len(),
            past.last(),
            received.streams,
            received.progress
        );
        assert!(
            received.events.len() > 20,
            "too few events for a meaningful check"
        );
    }
}
