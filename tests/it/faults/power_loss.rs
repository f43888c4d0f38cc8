//! Power cuts under load, on the real storage engine and a real file system (see `support::power`).
//!
//! After each cut, every member must start under its old ID, without a repair, and hold every acknowledged
//! write.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use pontoon::pb::etcdserverpb::compare::{CompareTarget, TargetUnion};
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::response_op::Response as OpResponse;
use pontoon::pb::etcdserverpb::{
    CompactionRequest, Compare, DefragmentRequest, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::leases::{Leases, attach};
use crate::support::power::PoweredCluster;
use crate::support::rpc::{Client, Request, Response, channel, op, put_request};
use crate::support::{from_env, http, stressed};

const SECONDS: u64 = 60;
const MEMBERS: usize = 3;
const WRITERS: u64 = 4;
const KEYS_PER_WRITER: u32 = 40;
/// Timeout after which a request is retried on another member.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Once in this many cuts, a member stays down until it needs a snapshot.
const LONG_OUTAGE_INTERVAL: u64 = 40;
/// Megabytes of log entries after which the leader has purged its log.
const PURGED_MEGABYTES: usize = 110;
const FLAGS: [&str; 3] = [
    "--snapshot-count=30",
    "--heartbeat-interval=50",
    "--election-timeout=500",
];

#[test(multi_thread)]
#[ignore = "needs root, mkfs.ext4 and Python"]
async fn power_cuts_lose_no_acknowledged_write() {
    let powered = PoweredCluster::start(MEMBERS, &FLAGS).await;
    let seed = from_env("PONTOON_SEED", 1);
    let duration = Duration::from_secs(stressed(SECONDS));
    println!("seed {seed}");
    let mut run = Run::start(powered, seed).await;
    let began = Instant::now();
    let mut cuts = 0;
    // A slow machine still gets each kind of cut.
    while cuts < 4 || began.elapsed() < duration {
        cuts += 1;
        run.await_load().await;
        run.cut_and_restart(cuts).await;
        run.verify().await;
    }
    run.await_load().await;
    let counts = &run.counts;
    println!("{cuts} power cuts in {:.0?}: {counts:?}", began.elapsed());
    for count in [&counts.compactions, &counts.defragmentations] {
        assert!(
            count.load(Ordering::Relaxed) > 0,
            "the load is incomplete: {counts:?}"
        );
    }
    assert_eq!(run.unseen_events, [""; 0], "no member reported these events");
}

/// Operations that were acknowledged.
#[derive(Debug, Default)]
struct Counts {
    writes: AtomicU64,
    compactions: AtomicU64,
    defragmentations: AtomicU64,
}

/// The cluster and its load.
struct Run {
    /// Declared first, so that the load stops before the cluster.
    tasks: JoinSet<()>,
    powered: PoweredCluster,
    writers: Vec<Arc<Mutex<Writer>>>,
    counts: Arc<Counts>,
    member_ids: Vec<u64>,
    /// Events that must appear in some member's journal for the run to have enough coverage.
    unseen_events: Vec<&'static str>,
    rng: StdRng,
}

impl Run {
    async fn start(powered: PoweredCluster, seed: u64) -> Run {
        let urls = powered.cluster.client_urls();
        let mut tasks = JoinSet::new();
        let counts = Arc::<Counts>::default();
        let mut rng = StdRng::seed_from_u64(seed);
        let mut writers = Vec::new();
        for number in 1..=WRITERS {
            let writer = Arc::new(Mutex::new(Writer::new(number, &urls, rng.random())));
            writers.push(writer.clone());
            let counts = counts.clone();
            tasks.spawn(async move {
                loop {
                    writer.lock().await.step().await;
                    counts.writes.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        tasks.spawn(maintain(urls, counts.clone(), rng.random()));
        Run {
            member_ids: member_ids(&powered.cluster).await,
            tasks,
            powered,
            writers,
            counts,
            unseen_events: vec!["snapshot-taken", "power-cut"],
            rng,
        }
    }

    /// Waits for `work`, and fails early if a member exits or a writer fails.
    async fn supervise<T>(&mut self, what: &str, work: impl Future<Output = T>) -> T {
        let began = Instant::now();
        let mut work = std::pin::pin!(work);
        loop {
            let result = timeout(Duration::from_millis(20), &mut work).await;
            for member in 0..MEMBERS {
                let status = self.powered.cluster.has_ended(member);
                assert!(
                    status.is_none(),
                    "n{} exited while waiting for {what}: {status:?}",
                    member + 1
                );
            }
            if let Some(Err(error)) = self.tasks.try_join_next() {
                std::panic::resume_unwind(error.into_panic());
            }
            match result {
                Ok(done) => return done,
                Err(_) => assert!(began.elapsed() < 4 * PATIENCE, "timed out waiting for {what}"),
            }
        }
    }

    /// Lets the load run, so that the next cut comes at a random point between two snapshots.
    async fn await_load(&mut self) {
        let counts = self.counts.clone();
        let wanted = counts.writes.load(Ordering::Relaxed) + self.rng.random_range(10..60);
        let least = Duration::from_millis(self.rng.random_range(0..800));
        let load = async move {
            sleep(least).await;
            while counts.writes.load(Ordering::Relaxed) < wanted {
                sleep(Duration::from_millis(2)).await;
            }
        };
        self.supervise("writes", load).await;
    }

    async fn cut_and_restart(&mut self, cut: u64) {
        let any = self.rng.random_range(0..MEMBERS);
        let victims = match cut % 4 {
            0 => vec![any],
            2 => vec![self.powered.cluster.leader().await],
            _ => Vec::from_iter(0..MEMBERS),
        };
        let names = victims
            .iter()
            .map(|&member| &self.powered.cluster.members[member].name);
        println!("cut {cut}: {:?}", Vec::from_iter(names));
        self.powered.cut(&victims);
        let is_long_outage = cut % LONG_OUTAGE_INTERVAL == 4;
        if is_long_outage {
            let client = self.powered.cluster.client((any + 1) % MEMBERS);
            self.supervise("the log to grow", grow_log(client)).await;
        }
        victims
            .iter()
            .for_each(|&member| self.powered.cluster.spawn(member));
        if is_long_outage || self.rng.random_bool(0.25) {
            // The power fails again during recovery.
            let delay = Duration::from_millis(self.rng.random_range(0..600));
            self.supervise("the next cut", sleep(delay)).await;
            self.powered.cut(&victims);
            victims
                .iter()
                .for_each(|&member| self.powered.cluster.spawn(member));
        }
    }

    async fn verify(&mut self) {
        let writers = self.writers.clone();
        let verify_all = async move {
            let verify = |writer: Arc<Mutex<Writer>>| async move { writer.lock().await.verify().await };
            futures::future::join_all(writers.into_iter().map(verify)).await
        };
        self.supervise("every member to serve reads", verify_all).await;
        let cluster = &self.powered.cluster;
        assert_eq!(
            member_ids(cluster).await,
            self.member_ids,
            "a member has a new id"
        );
        for member in &cluster.members {
            let journal = http::get(&member.client_url, "/ui/journal").await.text();
            let log = std::fs::read(member.log_file()).unwrap();
            let log = String::from_utf8_lossy(&log);
            let repair = log
                .lines()
                .chain(journal.lines())
                .find(|line| line.contains("repair"));
            assert_eq!(repair, None, "{} reported a repair", member.name);
            self.unseen_events.retain(|event| !journal.contains(event));
        }
    }
}

async fn member_ids(cluster: &Cluster) -> Vec<u64> {
    let mut ids = Vec::new();
    for member in 0..MEMBERS {
        let status = cluster.status(member).await;
        assert_eq!(status.errors, [""; 0], "n{} has alarms", member + 1);
        ids.push(status.header.unwrap().member_id);
    }
    ids
}

/// Retries a request until it succeeds, on each of `clients` in turn.
async fn retry<C: Clone, T, F>(clients: &[C], first: usize, request: impl Fn(C) -> F) -> T
where
    F: Future<Output = Result<T, Status>>,
{
    let mut next = first;
    loop {
        match timeout(ATTEMPT_TIMEOUT, request(clients[next % clients.len()].clone())).await {
            Ok(Ok(response)) => return response,
            Ok(Err(status)) => {
                let is_refusal = matches!(
                    status.code(),
                    Code::NotFound | Code::InvalidArgument | Code::ResourceExhausted | Code::DataLoss
                );
                assert!(!is_refusal, "{status}");
                sleep(Duration::from_millis(20)).await;
            }
            Err(_) => {}
        }
        next += 1;
    }
}

async fn call(clients: &[Client], first: usize, request: Request) -> Response {
    let send = |mut client: Client| {
        let request = request.clone();
        async move { client.call(request).await }
    };
    retry(clients, first, send).await
}

/// Treats an error with `code` as success, as it means that an earlier attempt took effect.
fn or_repeated<T>(result: Result<T, Status>, code: Code) -> Result<(), Status> {
    match result {
        Err(status) if status.code() != code => Err(status),
        _ => Ok(()),
    }
}

/// Writes to its own prefix, one step at a time, and keeps an exact model of that prefix.
///
/// Each transaction compares and increments the version of a counter key. It therefore takes effect exactly
/// once however often it is retried, and a lost write is detected by the next transaction at the latest.
struct Writer {
    prefix: String,
    clients: Vec<Client>,
    lease_clients: Vec<Leases>,
    /// The value and the lease of each key, except for the counter.
    model: BTreeMap<Bytes, (Bytes, i64)>,
    /// Acknowledged transactions, and thus the counter's version.
    txns: i64,
    /// The ID of the current lease, if it has been granted. IDs are never reused.
    lease: i64,
    is_lease_granted: bool,
    rng: StdRng,
}

impl Writer {
    fn new(number: u64, urls: &[String], seed: u64) -> Writer {
        Writer {
            prefix: format!("writer{number}/"),
            clients: urls.iter().map(|url| Client::new(url)).collect(),
            lease_clients: urls.iter().map(|url| Leases::new(url)).collect(),
            model: BTreeMap::new(),
            txns: 0,
            lease: (number << 32) as i64,
            is_lease_granted: false,
            rng: StdRng::seed_from_u64(seed),
        }
    }

    fn key(&self, number: u32) -> Bytes {
        format!("{}{number:03}", self.prefix).into()
    }

    fn counter(&self) -> Bytes {
        format!("{}counter", self.prefix).into()
    }

    /// Returns a value from empty to large, so that values are stored inline, share a block, or fill one.
    fn value(&mut self) -> Bytes {
        let len = match self.rng.random_range(0..100) {
            0..45 => self.rng.random_range(0..100),
            45..90 => self.rng.random_range(500..4000),
            90..99 => self.rng.random_range(8000..50_000),
            _ => self.rng.random_range(200_000..400_000),
        };
        let mut value = self.rng.random::<[u8; 13]>().repeat(len / 13 + 1);
        value.truncate(len);
        value.into()
    }

    async fn step(&mut self) {
        let first = self.rng.random_range(0..MEMBERS);
        let id = self.lease;
        if !self.is_lease_granted {
            let grant = |mut leases: Leases| async move {
                or_repeated(leases.grant(id, 100_000).await, Code::FailedPrecondition)
            };
            retry(&self.lease_clients, first, grant).await;
            self.is_lease_granted = true;
        } else if self.rng.random_bool(0.03) {
            let revoke =
                |mut leases: Leases| async move { or_repeated(leases.revoke(id).await, Code::NotFound) };
            retry(&self.lease_clients, first, revoke).await;
            self.model.retain(|_, (_, lease)| *lease != id);
            (self.lease, self.is_lease_granted) = (id + 1, false);
        } else {
            let ops = self.next_ops();
            self.commit(first, ops).await;
        }
    }

    /// Returns a range delete or a few puts, and applies them to the model.
    fn next_ops(&mut self) -> Vec<Op> {
        let from = self.rng.random_range(0..KEYS_PER_WRITER);
        let until = from + self.rng.random_range(1..=3);
        if self.rng.random_bool(0.15) {
            let key = self.key(from);
            let range_end = self.key(until);
            self.model
                .retain(|stored, _| !(&key..&range_end).contains(&stored));
            let prev_kv = self.rng.random();
            return vec![Op::RequestDeleteRange(DeleteRangeRequest {
                key,
                range_end,
                prev_kv,
            })];
        }
        let put = |number| {
            let key = self.key(number);
            let value = self.value();
            let lease = if self.rng.random_bool(0.2) { self.lease } else { 0 };
            self.model.insert(key.clone(), (value.clone(), lease));
            Op::RequestPut(PutRequest {
                key,
                value,
                lease,
                ..PutRequest::default()
            })
        };
        (from..until).map(put).collect()
    }

    async fn commit(&mut self, first: usize, mut ops: Vec<Op>) {
        ops.push(Op::RequestPut(put_request(&self.counter(), b"")));
        let txn = TxnRequest {
            compare: vec![Compare {
                key: self.counter(),
                target: CompareTarget::Version.into(),
                target_union: Some(TargetUnion::Version(self.txns)),
                ..Compare::default()
            }],
            success: ops.into_iter().map(op).collect(),
            failure: vec![op(Op::RequestRange(RangeRequest {
                key: self.counter(),
                ..RangeRequest::default()
            }))],
        };
        let Response::Txn(response) = call(&self.clients, first, Request::Txn(txn)).await else {
            unreachable!("the response to a transaction");
        };
        self.txns += 1;
        if let Some(OpResponse::ResponseRange(counter)) = &response.responses[0].response {
            let version = counter.kvs.first().map(|pair| pair.version);
            assert_eq!(
                version,
                Some(self.txns),
                "{} lost acknowledged writes",
                self.prefix
            );
        }
    }

    /// Compares the model with the state of each member.
    async fn verify(&self) {
        let range = RangeRequest {
            key: self.prefix.clone().into(),
            range_end: format!("{}~", self.prefix).into(),
            ..RangeRequest::default()
        };
        for (number, client) in (1..).zip(self.clients.chunks(1)) {
            let Response::Range(mut found) = call(client, 0, Request::Range(range.clone())).await else {
                unreachable!("the response to a range");
            };
            let txns = found
                .kvs
                .pop_if(|pair| pair.key == self.counter())
                .map_or(0, |pair| pair.version);
            assert_eq!(txns, self.txns, "transactions of {} on n{number}", self.prefix);
            let pairs = found
                .kvs
                .into_iter()
                .map(|pair| (pair.key, (pair.value, pair.lease)));
            let found = BTreeMap::from_iter(pairs);
            let mut keys = found.keys().chain(self.model.keys());
            let wrong = keys.find(|key| found.get(*key) != self.model.get(*key));
            assert_eq!(wrong, None, "n{number} differs from the acknowledged writes");
        }
    }
}

/// Compacts, defragments and lets leases expire. Any of these may fail because of a power cut.
async fn maintain(urls: Vec<String>, counts: Arc<Counts>, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    loop {
        sleep(Duration::from_millis(rng.random_range(50..400))).await;
        let url = &urls[rng.random_range(0..urls.len())];
        let lag = rng.random_range(0..20);
        let physical = rng.random();
        let defragments = rng.random_bool(0.3);
        let round = async {
            let mut client = Client::new(url);
            let lease = Leases::new(url).grant(0, 2).await?.id;
            let put = Request::Put(attach(&format!("expiring/{lease}"), lease));
            let revision = client.call(put).await?.revision() - lag;
            if client
                .call(Request::Compact(CompactionRequest { revision, physical }))
                .await
                .is_ok()
            {
                counts.compactions.fetch_add(1, Ordering::Relaxed);
            }
            if defragments {
                MaintenanceClient::new(channel(url))
                    .defragment(DefragmentRequest {})
                    .await?;
                counts.defragmentations.fetch_add(1, Ordering::Relaxed);
            }
            Ok::<_, Status>(())
        };
        let _ = timeout(ATTEMPT_TIMEOUT, round).await;
    }
}

/// Appends large entries that store nothing.
async fn grow_log(client: Client) {
    let txn = TxnRequest {
        failure: vec![op(Op::RequestPut(put_request(b"never", &vec![0; 1 << 20])))],
        ..TxnRequest::default()
    };
    for _ in 0..PURGED_MEGABYTES {
        call(std::slice::from_ref(&client), 0, Request::Txn(txn.clone())).await;
    }
}
