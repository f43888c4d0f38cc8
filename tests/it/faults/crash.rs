//! Kills random members with SIGKILL under load. No acknowledged write is lost, and the history is
//! linearizable.
//!
//! Clients on every member put, get, compare-and-swap and delete a few shared keys while members are killed
//! and restarted. The test then reads every revision from the store, runs both checkers on the clients'
//! history, and compares the members with each other.

use std::ops::Range;
use std::time::Duration;

use pontoon::pb::etcdserverpb::RangeRequest;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::history::{Past, Recorder, Tally, longest_gap};
use crate::support::process::wait_for;
use crate::support::rpc::{Client, Request, Response, everything};
use crate::support::workload::Workload;
use crate::support::{from_env, linearize, order, stressed};

/// The default number of kills.
const KILLS: u64 = 8;

/// Clients on each member.
const CLIENTS: usize = 3;

/// The fault that is injected in one round.
#[derive(Debug, Clone, Copy)]
enum Fault {
    KillLeader,
    KillAny,
    KillTwo,
    KillAll,
    PauseLeader,
}

const FAULTS: [Fault; 8] = [
    Fault::KillLeader,
    Fault::KillAny,
    Fault::KillTwo,
    Fault::KillLeader,
    Fault::PauseLeader,
    Fault::KillAll,
    Fault::KillAny,
    Fault::KillLeader,
];

/// Injects a fault and heals it. Returns the number of processes killed.
async fn inject_fault(cluster: &mut Cluster, fault: Fault, rng: &mut StdRng) -> u64 {
    let any = rng.random_range(0..cluster.members.len());
    let down = Duration::from_millis(rng.random_range(0..1500));
    let victims = match fault {
        Fault::KillLeader => vec![cluster.leader().await],
        Fault::KillAny => vec![any],
        Fault::KillTwo => vec![any, (any + 1) % cluster.members.len()],
        Fault::KillAll => (0..cluster.members.len()).collect(),
        Fault::PauseLeader => {
            let leader = cluster.leader().await;
            cluster.pause(leader);
            tokio::time::sleep(Duration::from_millis(500) + down).await;
            cluster.resume(leader);
            return 0;
        }
    };
    for &victim in &victims {
        cluster.kill(victim);
    }
    tokio::time::sleep(down).await;
    for &victim in &victims {
        cluster.spawn(victim);
    }
    victims.len() as u64
}

/// The length and the pace of a series of faults.
pub struct Schedule {
    pub seed: u64,
    /// The series ends once this many processes have been killed.
    pub kills: u64,
    /// The time before each fault.
    pub interval_ms: Range<u64>,
}

/// Starts a cluster with a small snapshot count, so that a run includes snapshots, log purges and catch-up
/// from a snapshot.
pub async fn start_cluster() -> Cluster {
    Cluster::start_with(3, &["--snapshot-count", "300"]).await
}

/// Injects [`FAULTS`] in a cycle, and requires the clients to make progress in each round. Returns the number
/// of processes killed.
pub async fn run_schedule(cluster: &mut Cluster, recorder: &Recorder, schedule: Schedule) -> u64 {
    let mut rng = StdRng::seed_from_u64(schedule.seed);
    let mut killed = 0;
    let mut round = 0;
    while killed < schedule.kills {
        let interval = Duration::from_millis(rng.random_range(schedule.interval_ms.clone()));
        tokio::time::sleep(interval).await;
        let writes = Tally::of(&recorder.operations()).writes;
        killed += inject_fault(cluster, FAULTS[round % FAULTS.len()], &mut rng).await;
        cluster.await_ready().await;
        await_progress(recorder, writes).await;
        round += 1;
    }
    killed
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn kills_under_load_lose_nothing() {
    let seed = from_env("PONTOON_SEED", 1);
    let mut cluster = start_cluster().await;
    let workload = Workload::start(&cluster.client_urls(), CLIENTS, seed);
    let schedule = Schedule {
        seed,
        kills: stressed(KILLS),
        interval_ms: 300..1200,
    };
    let killed = run_schedule(&mut cluster, &workload.recorder, schedule).await;
    let recorder = workload.finish().await;
    cluster.await_ready().await;
    println!("{killed} kills");
    let revision = check_history(&cluster.client(0), &recorder, seed).await;
    assert_members_equal(&cluster, revision).await;
}

/// Waits for more writes, since a round only counts if the clients made progress in it.
pub async fn await_progress(recorder: &Recorder, writes: usize) {
    wait_for(PATIENCE, "more writes", || async {
        (Tally::of(&recorder.operations()).writes > writes + 20).then_some(())
    })
    .await;
}

/// Checks the clients' history against the store's revisions, and returns the last revision.
pub async fn check_history(client: &Client, recorder: &Recorder, seed: u64) -> i64 {
    let operations = recorder.operations();
    let tally = Tally::of(&operations);
    let past = Past::read(client).await.unwrap();
    println!(
        "seed {seed}: {} writes and {} reads acknowledged, {} unknown, {} refused; \
         {} revisions; longest time without a write {:?}",
        tally.writes,
        tally.reads,
        tally.unknown,
        tally.refused,
        past.last(),
        longest_gap(&operations)
    );
    assert!(
        tally.writes > 200 && tally.reads > 200,
        "too few operations for a meaningful check"
    );
    let places =
        order::check(&operations, &past).unwrap_or_else(|why| panic!("order checker, seed {seed}: {why}"));
    linearize::check(&operations, &places)
        .unwrap_or_else(|why| panic!("linearizability checker, seed {seed}: {why}"));
    past.last()
}

/// Asserts that every member's local state has the same key-value pairs at `revision`.
pub async fn assert_members_equal(cluster: &Cluster, revision: i64) {
    let mut first: Option<Response> = None;
    for member in 0..cluster.members.len() {
        let request = RangeRequest {
            revision,
            serializable: true,
            ..everything()
        };
        let what = format!("{} to reach revision {revision}", cluster.members[member].name);
        let held = wait_for(PATIENCE, &what, || {
            let mut client = cluster.client(member);
            let request = Request::Range(request.clone());
            async move { client.call(request).await.ok().map(Response::strip) }
        })
        .await;
        match &first {
            None => first = Some(held),
            Some(first) => assert_eq!(
                *first, held,
                "{} differs from the first",
                cluster.members[member].name
            ),
        }
    }
}
