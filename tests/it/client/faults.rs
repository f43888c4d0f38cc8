//! One client with watches, a cache, a mutex and an election, through seeded faults and the replacement of all
//! members.

use std::path::PathBuf;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicI64, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use pontoon::client::{Cache, Client, Condition, Error, MutexGuard, Op, Options, StreamExt, Txn, Watch};
use pontoon::pb::etcdserverpb::{MemberAddRequest, MemberRemoveRequest};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::proxy_to;
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::process::wait_for;
use crate::support::programs::etcd_3_5;
use crate::support::proxy::{Link, Proxy};
use crate::support::rpc::enable_auth;
use crate::support::{from_env, stressed};

const WATCHES: usize = 100;
/// These watches get large values, and are read slowly.
const SLOW_WATCHES: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(2);
/// Allows for scheduling.
const MAX_CALL: Duration = Duration::from_millis(2500);
const TTL: Duration = Duration::from_secs(3);
const FLAGS: &[&str] = &[
    "--auth-token-ttl=2",
    "--bcrypt-cost=4",
    "--strict-reconfig-check=false",
];

#[test(multi_thread)]
#[ignore = "slow"]
async fn client_keeps_its_guarantees_through_faults_of_pontoon() {
    for endpoints in [1, 3] {
        run(BINARY.into(), endpoints).await;
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn client_keeps_its_guarantees_through_faults_of_etcd() {
    for endpoints in [1, 3] {
        run(etcd_3_5().join("etcd"), endpoints).await;
    }
}

struct Site {
    cluster: Cluster,
    binary: PathBuf,
    /// The members that are in the cluster, oldest first, each with the link from the client under test.
    members: Vec<(usize, Proxy, String)>,
    /// Connects to all members directly.
    other: Client,
}

fn connect(endpoints: &[String]) -> Client {
    let login = Some(("root".into(), "secret".into()));
    Client::with(
        endpoints,
        Options {
            login,
            timeout: TIMEOUT,
            ..Options::default()
        },
    )
    .unwrap()
}

impl Site {
    async fn start(binary: PathBuf) -> Site {
        let mut cluster = Cluster::prepare_alone(3, FLAGS).await;
        let mut members = Vec::new();
        for member in 0..3 {
            cluster.members[member].binary.clone_from(&binary);
            cluster.spawn(member);
            let (proxy, endpoint) = proxy_to(&cluster.members[member].client_url).await;
            members.push((member, proxy, endpoint));
        }
        cluster.await_ready().await;
        enable_auth(&cluster.members[0].client_url, "secret").await;
        let other = connect(&Vec::from_iter(
            cluster.members.iter().map(|it| it.client_url.clone()),
        ));
        Site {
            cluster,
            binary,
            members,
            other,
        }
    }

    fn endpoints(&self, count: usize) -> Vec<String> {
        self.members
            .iter()
            .take(count)
            .map(|(.., endpoint)| endpoint.clone())
            .collect()
    }

    async fn await_serving(&self, member: usize) {
        let client = connect(std::slice::from_ref(&self.cluster.members[member].client_url));
        wait_for(PATIENCE, "a member to serve", || async {
            client.get("a").await.ok()
        })
        .await;
    }

    /// Injects one fault and heals it.
    async fn inject(&mut self, rng: &mut StdRng) {
        // The first endpoint is always in use at first.
        let (member, link, _) = &self.members[rng.random_range(0..5usize).saturating_sub(2)];
        let (cluster, member) = (&mut self.cluster, *member);
        let outage = sleep(Duration::from_millis(rng.random_range(500..4500)));
        match rng.random_range(0..4) {
            0 => cluster.kill(member),
            1 => cluster.pause(member),
            2 => link.set(Link::Hold),
            _ => cluster.set_link(member, Link::Hold),
        }
        outage.await;
        link.set(Link::Up);
        cluster.set_link(member, Link::Up);
        if cluster.members[member].is_running() {
            cluster.resume(member);
        } else {
            cluster.spawn(member);
        }
        self.await_serving(member).await;
    }

    /// Adds a member, and removes the oldest.
    async fn replace_one(&mut self) {
        let new = self.cluster.one_more().await;
        let (proxy, endpoint) = proxy_to(&self.cluster.members[new].client_url).await;
        self.members.push((new, proxy, endpoint));
        let members = Vec::from_iter(
            self.members
                .iter()
                .map(|(member, ..)| &self.cluster.members[*member]),
        );
        let urls = Vec::from_iter(members.iter().map(|it| it.client_url.clone()));
        let initial =
            Vec::from_iter(members.iter().map(|it| format!("{}={}", it.name, it.peer_url))).join(",");
        let [old_url, new_url] = [0, 3].map(|at| members[at].peer_url.clone());
        let other = self.other.clone();
        let id_of = async |url: &String| {
            let members = other.member_list().await.ok()?.members;
            Some(
                members
                    .iter()
                    .find(|member| member.peer_ur_ls.contains(url))
                    .map(|member| member.id),
            )
        };
        // Either change may time out and still be applied.
        wait_for(PATIENCE, "a member to be added", || async {
            let _ = other
                .member_add(MemberAddRequest {
                    peer_ur_ls: vec![new_url.clone()],
                    is_learner: false,
                })
                .await;
            id_of(&new_url).await?
        })
        .await;
        self.cluster.members[new].binary.clone_from(&self.binary);
        self.cluster.set_bootstrap_flags(
            new,
            &["--initial-cluster", &initial, "--initial-cluster-state=existing"],
        );
        self.cluster.spawn(new);
        self.await_serving(new).await;
        other.set_endpoints(&urls[1..]).unwrap();
        wait_for(PATIENCE, "a member to be removed", || async {
            let Some(id) = id_of(&old_url).await? else {
                return Some(());
            };
            other
                .member_remove(MemberRemoveRequest { id })
                .await
                .ok()
                .map(drop)
        })
        .await;
        let (old, ..) = self.members.remove(0);
        self.cluster.kill(old);
    }
}

#[derive(Default)]
struct Progress {
    /// The revision of each acknowledged write of the cached key, with the time of its response.
    writes: Mutex<Vec<(Instant, i64)>>,
    fresh_reads: AtomicUsize,
    guarded_writes: AtomicUsize,
}

/// Fails the test if a call takes too long, or ends with an error that a fault does not explain.
async fn bounded<T>(call: impl Future<Output = Result<T, Error>>) -> Option<T> {
    let started = Instant::now();
    let result = call.await;
    assert!(
        started.elapsed() < MAX_CALL,
        "a call took {:?}",
        started.elapsed()
    );
    match result {
        Ok(value) => Some(value),
        Err(Error::Unavailable(_) | Error::OutcomeUnknown(_) | Error::LockLost) => None,
        Err(error) => panic!("{error:?}"),
    }
}

async fn write(client: Client, progress: Arc<Progress>) {
    for number in 0..usize::MAX {
        let txn = Txn::new()
            .then(Op::put("c/key", ""))
            .then(Op::put(format!("w/{}", number % WATCHES), ""));
        let txn = txn.then(Op::put("large", vec![0; 30_000]));
        if let Some(outcome) = bounded(client.commit(txn)).await {
            progress
                .writes
                .lock()
                .unwrap()
                .push((Instant::now(), outcome.revision));
        }
        sleep(Duration::from_millis(50)).await;
    }
}

async fn read_fresh(cache: Cache, bound: Duration, progress: Arc<Progress>) {
    loop {
        let oldest = Instant::now() - bound;
        if let Some(snapshot) = bounded(cache.fresh(bound)).await {
            let writes = progress.writes.lock().unwrap();
            let required = writes
                .iter()
                .rfind(|(at, _)| *at <= oldest)
                .map_or(0, |(_, revision)| *revision);
            let found = snapshot.get("c/key").map_or(0, |kv| kv.mod_revision);
            assert!(
                found >= required,
                "the cache has revision {found} instead of {required}"
            );
            progress.fresh_reads.fetch_add(1, SeqCst);
        }
        sleep(Duration::from_millis(70)).await;
    }
}

async fn call(client: Client) {
    loop {
        bounded(client.get("a")).await;
        bounded(client.set("a", "")).await;
        bounded(client.watch_key("a")).await;
        sleep(Duration::from_millis(200)).await;
    }
}

async fn follow(mut watch: Watch, is_slow: bool, seen: Arc<AtomicI64>) {
    loop {
        let version = watch.next().await.unwrap().unwrap().kv.version;
        assert_eq!(
            version,
            seen.fetch_add(1, SeqCst) + 1,
            "an event is missing or repeated"
        );
        if is_slow && version % 150 == 1 {
            sleep(Duration::from_secs(5)).await;
        }
    }
}

/// Writes a token twice. Only a second holder could change it in between.
async fn hold(guard: &MutexGuard, key: &str, progress: &Progress) {
    let token = guard.fencing_token().to_string();
    if bounded(guard.set(key, &token)).await.is_some() {
        sleep(Duration::from_millis(100)).await;
        if let Some(outcome) =
            bounded(guard.commit(Txn::new().when(Condition::value(key).equals(&token)))).await
        {
            assert!(outcome.succeeded, "{key} has two holders");
            progress.guarded_writes.fetch_add(1, SeqCst);
        }
    }
}

async fn compete(client: Client, is_election: bool, progress: Arc<Progress>) {
    loop {
        if is_election {
            let leadership = client.election("post").ttl(TTL).campaign("").await.unwrap();
            hold(&leadership, "leader", &progress).await;
        } else {
            let guard = client.mutex("job").ttl(TTL).lock().await.unwrap();
            hold(&guard, "owner", &progress).await;
        }
    }
}

async fn run(binary: PathBuf, endpoints: usize) {
    let mut rng = StdRng::seed_from_u64(from_env("PONTOON_SEED", 1) + endpoints as u64);
    let mut site = Site::start(binary).await;
    let client = connect(&site.endpoints(endpoints));
    let progress = Arc::<Progress>::default();
    let key = |number| {
        if number < SLOW_WATCHES {
            "large".to_string()
        } else {
            format!("w/{number}")
        }
    };
    let watches = try_join_all((0..WATCHES).map(|number| client.watch_key(key(number))))
        .await
        .unwrap();
    let seen = Vec::from_iter((0..WATCHES).map(|_| Arc::<AtomicI64>::default()));
    let cache = client.cache("c/").await.unwrap();
    let mut tasks = tokio::task::JoinSet::new();
    for (number, watch) in watches.into_iter().enumerate() {
        tasks.spawn(follow(watch, number < SLOW_WATCHES, seen[number].clone()));
    }
    for bound in [Duration::ZERO, Duration::from_millis(1500)] {
        tasks.spawn(read_fresh(cache.clone(), bound, progress.clone()));
    }
    for (client, is_election) in [
        (&client, false),
        (&client, true),
        (&site.other, false),
        (&site.other, true),
    ] {
        tasks.spawn(compete(client.clone(), is_election, progress.clone()));
    }
    tasks.spawn(call(client.clone()));
    let writer = tasks.spawn(write(site.other.clone(), progress.clone()));

    let scenario = async {
        for _ in 0..3 {
            for _ in 0..stressed(2) {
                site.inject(&mut rng).await;
            }
            site.replace_one().await;
            client.set_endpoints(&site.endpoints(endpoints)).unwrap();
        }
        let counts = || [&progress.fresh_reads, &progress.guarded_writes].map(|count| count.load(SeqCst));
        let before = counts();
        wait_for(PATIENCE, "reads and locks at the new members", || async {
            counts()
                .iter()
                .zip(before)
                .all(|(now, before)| *now > before + 10)
                .then_some(())
        })
        .await;
        writer.abort();
        wait_for(PATIENCE, "every watch to catch up", || async {
            let is_complete = async |(number, seen): (usize, &Arc<AtomicI64>)| {
                let stored = client.get(key(number)).await;
                stored.is_ok_and(|kv| kv.map_or(0, |kv| kv.version) == seen.load(SeqCst))
            };
            join_all(seen.iter().enumerate().map(is_complete))
                .await
                .iter()
                .all(|it| *it)
                .then_some(())
        })
        .await;
    };
    let panicked = async {
        while let Some(ended) = tasks.join_next().await {
            assert!(
                ended.is_err_and(|error| error.is_cancelled()),
                "a task has failed"
            );
        }
    };
    tokio::select! {
        () = scenario => {}
        () = panicked => {}
    }
}
