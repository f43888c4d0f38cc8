//! Kills, pauses and restarts random members under load. Every watcher must receive the store's entire
//! history exactly once and in revision order, whichever members it was connected to.

use pontoon::pb::etcdserverpb::WatchCreateRequest;
use pontoon::pb::mvccpb::KeyValue;

use crate::faults::crash::{Schedule, run_schedule, start_cluster};
use crate::support::cluster::PATIENCE;
use crate::support::history::Past;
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
    let mut cluster = start_cluster().await;
    let endpoints = cluster.client_urls();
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
    let schedule = Schedule {
        seed,
        kills: stressed(KILLS),
        interval_ms: 200..800,
    };
    let killed = run_schedule(&mut cluster, &workload.recorder, schedule).await;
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
