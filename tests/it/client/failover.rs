//! The table of faults and calls. Every fault hits a follower and the leader, while every call runs with
//! that member at every position of its endpoint list.

use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{LocalBoxFuture, join_all};
use pontoon::client::pb::v3lockpb::LockRequest;
use pontoon::client::{Client, Error, StreamExt};
use serde_json::json;
use tokio::sync::Barrier;
use tokio::time::{sleep, timeout};

use super::{await_queue, await_revision, expect, write_and_compact};
use crate::support::cluster::{BINARY, machine};
use crate::support::playground::Playground;
use crate::support::process::{PATIENCE, wait_for};

/// Allows for an election on a busy machine, but not for the 10 s timeout of a call.
const PROMPTLY: Duration = Duration::from_secs(5);
const TTL: Duration = Duration::from_secs(6);

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    Pause,
    Partition,
    Restart,
}

type Call = fn(&Case) -> LocalBoxFuture<'_, ()>;

const FAULTS: [Fault; 4] = [Fault::Kill, Fault::Pause, Fault::Partition, Fault::Restart];
const CALLS: [(&str, Call); 10] = [
    ("commands", |case| commands(case).boxed_local()),
    ("new-client", |case| new_client(case).boxed_local()),
    ("idle-client", |case| idle_client(case).boxed_local()),
    ("reads", |case| reads(case).boxed_local()),
    ("writes", |case| writes(case).boxed_local()),
    ("watch", |case| idle_watch_and_cache(case).boxed_local()),
    ("held-lock", |case| held_lock(case).boxed_local()),
    ("waiting-lock", |case| waiting_lock(case).boxed_local()),
    ("lock-service", |case| lock_service(case).boxed_local()),
    ("campaign", |case| campaign(case).boxed_local()),
];

#[test(multi_thread)]
#[ignore = "timing"]
async fn every_call_survives_every_fault() {
    let _machine = machine().await;
    for fault in FAULTS {
        for hits_leader in [false, true] {
            println!("{fault:?}, hits the leader: {hits_leader}");
            run_calls(fault, hits_leader).await;
        }
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn leader_transfer_and_archiver_skip_a_paused_first_endpoint() {
    let _machine = machine().await;
    let cluster = Playground::start();
    let leader = cluster.leader().await;
    let paused = leader % 3 + 1;
    let target = paused % 3 + 1;
    inject(&cluster, Fault::Pause, paused).await;
    let endpoints = [paused, leader, target].map(|n| cluster.url(n)).join(",");
    let pontoon = |line: &str| {
        let mut command = tokio::process::Command::new(BINARY);
        command.args(["--endpoints", &endpoints]).args(line.split(' '));
        command.current_dir(cluster.data_dir()).kill_on_drop(true);
        command
    };
    let moved = promptly(pontoon(&format!("move-leader node{target}")).output())
        .await
        .unwrap();
    assert!(moved.status.success(), "{moved:?}");

    let _archiver = pontoon("archive run archive").spawn().unwrap();
    wait_for(PROMPTLY, "a restorable archive", || async {
        let verified = pontoon("archive verify archive").output().await.unwrap();
        verified.status.success().then_some(())
    })
    .await;
}

async fn run_calls(fault: Fault, hits_leader: bool) {
    let cluster = Playground::start();
    let leader = cluster.leader().await;
    let victim = if hits_leader { leader } else { leader % 3 + 1 };
    let others: Vec<String> = (1..=3).filter(|n| *n != victim).map(|n| cluster.url(n)).collect();
    let barrier = Rc::new(Barrier::new(3 * CALLS.len() + 1));
    let mut cases = Vec::new();
    for position in 0..3 {
        let mut endpoints = others.clone();
        endpoints.insert(position, cluster.url(victim));
        for (name, call) in CALLS {
            let case = Case {
                key: format!("{name}-{position}"),
                client: endpoints.join(",").parse().unwrap(),
                bystander: others.join(",").parse().unwrap(),
                dir: cluster.data_dir(),
                barrier: barrier.clone(),
            };
            cases.push(async move {
                let result = AssertUnwindSafe(expect(name, call(&case))).catch_unwind().await;
                assert!(
                    result.is_ok(),
                    "{name} failed with the member at position {position}"
                );
            });
        }
    }
    tokio::join!(join_all(cases), async {
        barrier.wait().await;
        write_and_compact(&cluster.url(victim).parse().unwrap()).await;
        // Idle clients become idle, and watches pass the compaction.
        sleep(Duration::from_secs(1)).await;
        inject(&cluster, fault, victim).await;
        barrier.wait().await;
    });
}

async fn inject(cluster: &Playground, fault: Fault, victim: u16) {
    let member = format!("node{victim}");
    let act = |act: &str| cluster.act(json!({"act": act, "member": member}));
    match fault {
        Fault::Kill => act("kill").await,
        Fault::Pause => act("pause").await,
        Fault::Partition => {
            for other in (1..=3).filter(|n| *n != victim).map(|n| format!("node{n}")) {
                for (from, to) in [(&member, &other), (&other, &member)] {
                    cluster
                        .act(json!({"act": "link", "from": from, "to": to, "mode": "cut"}))
                        .await;
                }
            }
        }
        Fault::Restart => {
            act("stop").await;
            wait_for(PATIENCE, "the member to exit", || async {
                cluster.member_state(victim).await["pid"].is_null().then_some(())
            })
            .await;
            act("start").await;
        }
    }
}

/// One call, with the failing member at one position.
struct Case {
    /// A key that no other case uses.
    key: String,
    client: Client,
    /// A client of the two healthy members.
    bystander: Client,
    dir: PathBuf,
    barrier: Rc<Barrier>,
}

impl Case {
    /// Reports that this case is ready, and returns when the fault has been injected.
    async fn fault(&self) {
        self.barrier.wait().await;
        self.barrier.wait().await;
    }

    /// Repeats `call` from before the fault until after it.
    async fn throughout_fault(&self, mut call: impl AsyncFnMut()) {
        let fault = self.fault().shared();
        tokio::join!(fault.clone(), async {
            while fault.peek().is_none() {
                call().await;
            }
            call().await;
        });
    }

    /// Runs `acquire` behind another holder, which releases the lock after the fault.
    async fn behind_holder<T>(&self, acquire: impl Future<Output = T>) -> T {
        let holder = self.bystander.mutex(&self.key).lock().await.unwrap();
        let (acquired, (waiter, released)) = tokio::join!(acquire, async {
            await_queue(&self.bystander, &self.key, 2).await;
            let queue = self.bystander.get_prefix(&self.key).await.unwrap();
            self.fault().await;
            holder.unlock().await.unwrap();
            (queue.iter().map(|kv| kv.create_revision).max(), Instant::now())
        });
        assert!(released.elapsed() < PROMPTLY);
        let first = self.bystander.election(&self.key).leader().await.unwrap();
        assert_eq!(
            first.map(|kv| kv.create_revision),
            waiter,
            "the waiter lost its position"
        );
        acquired
    }
}

async fn promptly<T>(call: impl Future<Output = T>) -> T {
    timeout(PROMPTLY, call).await.expect("the failover took too long")
}

async fn commands(case: &Case) {
    case.fault().await;
    for line in [
        "put KEY 1",
        "get KEY",
        "member list",
        "events",
        "snapshot save KEY",
        "lock KEY true",
        "doctor",
    ] {
        let mut command = tokio::process::Command::new(BINARY);
        command.args(["--endpoints", &case.client.endpoints().join(",")]);
        command.args(line.replace("KEY", &case.key).split(' '));
        let output = promptly(command.current_dir(&case.dir).kill_on_drop(true).output())
            .await
            .unwrap();
        // `doctor` exits with 1 if the faulty member still responds, but must see that the others serve.
        let report = String::from_utf8_lossy(&output.stdout);
        let is_diagnosis = output.status.code() == Some(1)
            && report.contains("fail  serving")
            && !report.contains("fail  quorum");
        assert!(output.status.success() || is_diagnosis, "{line}: {output:?}");
    }
}

async fn new_client(case: &Case) {
    case.fault().await;
    promptly(case.client.set(&case.key, "1")).await.unwrap();
}

async fn idle_client(case: &Case) {
    case.client.get(&case.key).await.unwrap();
    new_client(case).await;
}

async fn reads(case: &Case) {
    case.throughout_fault(async || drop(promptly(case.client.get(&case.key)).await.unwrap()))
        .await;
}

/// Each write has its own key, whose version would show a repetition.
async fn writes(case: &Case) {
    let mut results = Vec::new();
    case.throughout_fault(async || {
        let key = format!("{}/{}", case.key, results.len());
        results.push((case.client.set(&key, "").await, key));
    })
    .await;
    promptly(case.client.set(&case.key, "")).await.unwrap();
    let stored = case.bystander.get_prefix(&case.key).await.unwrap();
    for (result, key) in results {
        let version = stored.iter().find(|kv| kv.key == key).map_or(0, |kv| kv.version);
        let is_correct = matches!(
            (&result, version),
            (Ok(_), 1) | (Err(Error::OutcomeUnknown(_)), 0 | 1)
        );
        assert!(is_correct, "{key} has version {version} after {result:?}");
    }
}

async fn idle_watch_and_cache(case: &Case) {
    let mut watch = case.client.watch_key(&case.key).await.unwrap();
    let mut cache = case.client.cache(&case.key).await.unwrap();
    case.fault().await;
    for _ in 0..2 {
        let revision = case.bystander.set(&case.key, "").await.unwrap();
        let event = promptly(watch.next()).await.unwrap().unwrap();
        assert_eq!(event.kv.mod_revision, revision);
        promptly(await_revision(&mut cache, revision)).await;
    }
}

async fn held_lock(case: &Case) {
    let guard = case.client.mutex(&case.key).ttl(TTL).lock().await.unwrap();
    case.fault().await;
    assert!(timeout(TTL, guard.lost()).await.is_err(), "the session was lost");
    guard.set(&case.key, "").await.unwrap();
}

async fn waiting_lock(case: &Case) {
    let guard = case.behind_holder(case.client.mutex(&case.key).lock()).await;
    guard.unwrap().unlock().await.unwrap();
}

async fn lock_service(case: &Case) {
    let session = case.client.session(TTL).await.unwrap();
    let request = LockRequest {
        name: case.key.clone().into(),
        lease: session.lease(),
    };
    case.behind_holder(case.client.lock(request)).await.unwrap();
}

async fn campaign(case: &Case) {
    let election = case.client.election(&case.key);
    let mut leaders = election.observe();
    leaders.next().await.unwrap().unwrap();
    let _leadership = case.behind_holder(election.campaign("next")).await.unwrap();
    let leader = promptly(leaders.skip(1).next()).await.unwrap().unwrap();
    assert_eq!(leader.kv.unwrap().value, "next");
}
