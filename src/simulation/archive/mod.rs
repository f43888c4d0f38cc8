//! A model test of the archive: two real archivers and the real readers, in virtual time.
//!
//! Each seed selects some kinds of [`Fault`], and mixes them with writes. Throughout the run:
//!
//! * An extraction that succeeds returns a state that the cluster held at its target.
//! * A revision that `status` or the metric calls restorable can be extracted, unless a file was damaged and
//!   no check has seen that yet.
//! * A restorable revision stays restorable for `--keep`, and `verify --checkpoint` raises no false alarm.
//! * After the faults have ended, the archive catches up with the live history.
//! * A drill or a clone that runs alongside production stores nothing, even after production has stopped.

mod bucket;
mod checks;
mod endpoints;
mod scenarios;
mod store;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pontoon_archive::Archive;
use pontoon_archive::coverage::Coverage;
use pontoon_archive::names::{Selector, TimelineId};
use pontoon_archive::read::Target;
use pontoon_archive::read::checkpoint::Checkpoint;
use pontoon_archive::run::ownership::Refusal;
use pontoon_archive::run::{Archiver, Settings};
use pontoon_proto::pb::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, CompactionRequest, DeleteRangeRequest, PutRequest,
};
use pontoon_proto::pb::pontoon::command::AuthChange;
use pontoon_proto::pb::pontoon::command::auth_change::Change;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_store::threads::simulated;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::bucket::{Bucket, Outage};
use self::checks::{Frozen, pin};
use self::endpoints::{Endpoints, LOCATION};
use self::store::Store;
use super::runner::{filter_map_in_parallel, number};

const SETTINGS: Settings = Settings {
    interval: Duration::from_secs(1),
    base_interval: Duration::from_secs(8),
    keep: Duration::from_secs(40),
};
const STEPS: usize = 120;
const MAX_OUTAGE: Duration = Duration::from_secs(15);
/// Longer than the longest backoff of a base, and a pass of the scrubber.
const SETTLE: Duration = Duration::from_secs(100);
/// The seeds of a normal run. `PONTOON_SEED` selects the first, and `PONTOON_ARCHIVE_SEEDS` their number.
const SEEDS: u64 = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Rollback,
    Restore,
    Compaction,
    ClusterClock,
    ArchiverClock,
    DeletedFile,
    FlippedBit,
    BucketOutage,
    KilledArchiver,
    TwoActiveArchivers,
}

const FAULTS: [Fault; 10] = [
    Fault::Rollback,
    Fault::Restore,
    Fault::Compaction,
    Fault::ClusterClock,
    Fault::ArchiverClock,
    Fault::DeletedFile,
    Fault::FlippedBit,
    Fault::BucketOutage,
    Fault::KilledArchiver,
    Fault::TwoActiveArchivers,
];

struct Machine {
    bucket: Arc<Bucket>,
    endpoints: Arc<Endpoints>,
    /// The archiver, which is killed when this is dropped.
    process: JoinSet<anyhow::Result<()>>,
}

impl Machine {
    fn new(bucket: &Bucket, store: &Arc<Mutex<Store>>, rng: &mut StdRng) -> Machine {
        Machine {
            bucket: Arc::new(bucket.share(Duration::from_millis(rng.random_range(1..30)))),
            endpoints: Arc::new(Endpoints {
                store: store.clone(),
                clock_offset_ms: 0.into(),
                rng: Mutex::new(StdRng::from_rng(rng)),
            }),
            process: JoinSet::new(),
        }
    }

    fn start(&mut self) {
        let archiver = Archiver {
            archive: Archive::unencrypted(self.bucket.clone()),
            location: LOCATION.to_string(),
            cluster: self.endpoints.clone(),
            settings: SETTINGS,
            stop: CancellationToken::new(),
            failures: Arc::default(),
        };
        // An archiver exits if the bucket fails at its start, and its supervisor restarts it.
        if let Some(exited) = self.process.try_join_next() {
            let error = exited.unwrap().unwrap_err();
            assert!(
                error.is::<Refusal>() || error.to_string() == "cannot list the archive",
                "{error:#}"
            );
        }
        if self.process.is_empty() {
            self.process.spawn(async move { archiver.run().await });
        }
    }
}

struct Model {
    rng: StdRng,
    store: Arc<Mutex<Store>>,
    bucket: Bucket,
    machines: [Machine; 2],
    /// The kinds of faults that have occurred.
    occurred: BTreeSet<Fault>,
    flipped: BTreeSet<String>,
    /// Revisions that were current and restorable, and until when they must stay restorable.
    promised: Vec<(TimelineId, i64, Instant)>,
    checkpoint: Option<Checkpoint>,
}

impl Model {
    fn new(seed: u64, is_write_once: bool) -> Model {
        let mut rng = StdRng::seed_from_u64(seed);
        let store = Arc::new(Mutex::new(Store::new()));
        let mut bucket = Bucket::default();
        bucket.is_write_once = is_write_once;
        let machines = [(); 2].map(|()| Machine::new(&bucket, &store, &mut rng));
        Model {
            rng,
            store,
            bucket,
            machines,
            occurred: BTreeSet::new(),
            flipped: BTreeSet::new(),
            promised: Vec::new(),
            checkpoint: None,
        }
    }

    fn store(&self) -> MutexGuard<'_, Store> {
        self.store.lock()
    }

    fn has_had(&self, faults: &[Fault]) -> bool {
        faults.iter().any(|fault| self.occurred.contains(fault))
    }

    async fn run(mut self) {
        let faults = Vec::from_iter(FAULTS.into_iter().filter(|_| self.rng.random_ratio(2, 5)));
        self.machines.iter_mut().for_each(Machine::start);
        for _ in 0..STEPS {
            let pause = [1, 1, 20, 300, 300, 1500, 4000].choose(&mut self.rng).unwrap();
            sleep(Duration::from_millis(*pause)).await;
            match (self.rng.random_range(0..20), faults.choose(&mut self.rng)) {
                (0..=3, Some(fault)) => self.inject(*fault).await,
                (4, _) => self.check().await,
                (5, _) => self.machines.iter_mut().for_each(Machine::start),
                _ => self.write(),
            }
        }
        sleep(MAX_OUTAGE).await;
        for machine in &mut self.machines {
            machine.endpoints.clock_offset_ms.store(0, Ordering::Relaxed);
            machine.start();
        }
        sleep(SETTLE).await;
        self.check().await;
        if self.store().refused_id != 0 {
            // Only a wrong clock or a lost record makes a recovery look like a drill.
            assert!(self.has_had(&[Fault::ClusterClock, Fault::DeletedFile, Fault::FlippedBit]));
            assert!(self.has_had(&[Fault::Restore, Fault::Rollback]));
            return;
        }
        self.check_current().await;
        if !self.has_had(&[Fault::ClusterClock]) {
            self.run_drill_and_clone().await;
        }
    }

    /// Starts both with production's location. They outlive production, and their members restart.
    async fn run_drill_and_clone(&mut self) {
        let back = *[0, 0, 1, 10].choose(&mut self.rng).unwrap();
        let commands = self.store().commands().saturating_sub(back);
        let [mut drill, clone] = [(); 2].map(|()| self.store().clone_disks(commands));
        let source = Some(Selector::new(drill.id, None));
        let extract =
            move |frozen: &Frozen, _: &mut StdRng| frozen.extract(source, Target::Latest).unwrap().backup;
        drill.restore(&self.with_frozen(extract).await, 1000);
        let stores = [drill, clone].map(|store| Arc::new(Mutex::new(store)));
        let mut rivals = stores
            .each_ref()
            .map(|store| Machine::new(&self.bucket, store, &mut self.rng));
        let is_idle: bool = self.rng.random();
        for second in 0..100 {
            rivals.iter_mut().for_each(Machine::start);
            sleep(Duration::from_secs(1)).await;
            match second {
                ..20 if !is_idle => self.write(),
                40 => {
                    self.check_current().await;
                    self.machines
                        .iter_mut()
                        .for_each(|machine| machine.process = JoinSet::new());
                }
                50 => stores.iter().for_each(|store| store.lock().roll_back(usize::MAX)),
                _ => {}
            }
            for store in stores.iter().filter(|_| second > 5) {
                store.lock().apply(put("rival"));
            }
        }
        for (rival, store) in rivals.iter().zip(stores) {
            assert_eq!(rival.bucket.writes.lock().keys().next(), None);
            assert_ne!(store.lock().refused_id, 0);
        }
    }

    async fn check_current(&mut self) {
        let cluster = self.store().id;
        let has_tree = !self.has_had(&[Fault::DeletedFile, Fault::FlippedBit]);
        self.with_frozen(move |frozen, rng| frozen.check_current(rng, cluster, has_tree))
            .await;
        let store = self.store();
        assert_eq!(store.report.as_ref().unwrap().archived_revision, store.revision());
    }

    fn write(&mut self) {
        let rng = &mut self.rng;
        let number = rng.random_range(0..8);
        let role = format!("role {}", number % 3);
        let auth = |change| Op::Auth(AuthChange { change: Some(change) });
        let op = match rng.random_range(0..12) {
            0 => auth(Change::RoleAdd(AuthRoleAddRequest { name: role })),
            1 => auth(Change::RoleDelete(AuthRoleDeleteRequest { role })),
            2 | 3 => Op::DeleteRange(DeleteRangeRequest {
                key: format!("{number}").into(),
                range_end: format!("{}", number + 2).into(),
                prev_kv: false,
            }),
            _ => Op::Put(PutRequest {
                key: format!("{number}").into(),
                // A write after a rollback often repeats the one that was discarded.
                value: format!("{}", rng.random_range(0..3)).into(),
                ..PutRequest::default()
            }),
        };
        self.store().apply(op);
    }

    async fn inject(&mut self, fault: Fault) {
        let rng = &mut self.rng;
        let machine = &mut self.machines[rng.random_range(0..2)];
        let offset_ms = *[0, 0, 4000, -4000, 15 * 86_400_000, -3_600_000]
            .choose(rng)
            .unwrap();
        let file = self
            .bucket
            .files()
            .keys()
            .choose(rng)
            .cloned()
            .unwrap_or_default();
        let back = *[0, 1, 3, 10, 50].choose(rng).unwrap();
        tracing::info!(?fault, offset_ms, file, back, "injected a fault");
        self.occurred.insert(fault);
        match fault {
            Fault::Rollback => {
                let commands = self.store().commands().saturating_sub(back);
                self.store().roll_back(commands);
            }
            Fault::Restore => {
                let restore = |frozen: &Frozen, rng: &mut StdRng| {
                    let restored = frozen.extract(None, frozen.random_target(rng)).ok()?;
                    Some((restored.backup, frozen.location.revision_bump(restored.revision)))
                };
                if let Some((backup, bump)) = self.with_frozen(restore).await {
                    self.store().restore(&backup, bump);
                }
            }
            Fault::Compaction => {
                let revision = self.store().revision() - back as i64;
                self.store().apply(Op::Compact(CompactionRequest {
                    revision,
                    physical: false,
                }));
            }
            Fault::ClusterClock => {
                let mut store = self.store();
                store.record();
                store.clock_offset_ms = offset_ms;
                store.record();
            }
            Fault::ArchiverClock => machine
                .endpoints
                .clock_offset_ms
                .store(offset_ms, Ordering::Relaxed),
            Fault::DeletedFile => drop(self.bucket.files().remove(&file)),
            Fault::FlippedBit => {
                if let Some(contents) = self.bucket.files().get_mut(&file) {
                    let mut flipped = contents.to_vec();
                    flipped[rng.random_range(0..contents.len())] ^= 1 << rng.random_range(0..8);
                    *contents = flipped.into();
                    self.flipped.insert(file);
                }
            }
            Fault::BucketOutage => {
                let outage = [Outage::Refused, Outage::LostResponses, Outage::Hung]
                    .choose(rng)
                    .unwrap();
                machine
                    .bucket
                    .fail(*outage, rng.random_range(Duration::ZERO..MAX_OUTAGE));
            }
            Fault::KilledArchiver => machine.process = JoinSet::new(),
            Fault::TwoActiveArchivers => self.store().lock = None,
        }
    }

    /// Runs blocking reads. Virtual time does not advance meanwhile.
    async fn with_frozen<T: Send + 'static>(
        &mut self,
        read: impl FnOnce(&Frozen, &mut StdRng) -> T + Send + 'static,
    ) -> T {
        let (histories, now_ms) = {
            let mut store = self.store();
            store.record();
            let mut histories = store.ended.clone();
            histories.push(store.history.clone());
            (histories, store.now_ms())
        };
        let frozen = Frozen::new(
            self.bucket.freeze(),
            histories,
            now_ms,
            self.has_had(&[Fault::ClusterClock]),
        )
        .await;
        let mut rng = StdRng::from_rng(&mut self.rng);
        tokio::task::spawn_blocking(move || read(&frozen, &mut rng))
            .await
            .unwrap()
    }

    async fn check(&mut self) {
        let is_damaged = self.has_had(&[Fault::DeletedFile, Fault::FlippedBit]);
        let has_one_history = !self.has_had(&[Fault::Rollback]);
        let has_jumped = self.has_had(&[Fault::ClusterClock]);
        let mut flipped = self.flipped.clone();
        flipped.retain(|path| self.bucket.files().contains_key(path));
        let (cluster, revision, reported) = {
            let store = self.store();
            let reported = store.report.as_ref().map(|report| report.archived_revision);
            // Of two active archivers, the superseded one reports its own branch until its next check.
            let is_binding = |reported: &i64| *reported > 1 && !self.has_had(&[Fault::TwoActiveArchivers]);
            (store.id, store.revision(), reported.filter(is_binding))
        };
        self.promised
            .retain(|(.., until)| Instant::now() < *until && !is_damaged && !has_jumped && has_one_history);
        let promised = self.promised.clone();
        let previous = self.checkpoint.take();
        let check = move |frozen: &Frozen, rng: &mut StdRng| {
            let timelines = &frozen.location.timelines;
            flipped.retain(|path| timelines.iter().all(|timeline| !timeline.damaged.contains(path)));
            frozen.check_claims(rng, !flipped.is_empty());
            for _ in 0..4 {
                // A failure is acceptable, but a wrong state is not.
                let _ = frozen.extract(None, frozen.random_target(rng));
            }
            for (timeline, revision, _) in promised {
                frozen.extract(pin(timeline), Target::Revision(revision)).unwrap();
            }
            let head = timelines
                .iter()
                .rfind(|timeline| timeline.id.cluster.0 == cluster);
            if let Some((head, reported)) = head.zip(reported).filter(|_| !is_damaged && has_one_history) {
                frozen.extract(pin(head.id), Target::Revision(reported)).unwrap();
            }
            let current = head.filter(|head| Coverage::of(head).span_for(revision).is_some());
            let is_calm = !is_damaged && !has_jumped && has_one_history;
            (
                current.map(|head| head.id),
                is_calm.then(|| frozen.check_verification(previous.as_ref())),
            )
        };
        let (current, checkpoint) = self.with_frozen(check).await;
        self.promised
            .extend(current.map(|timeline| (timeline, revision, Instant::now() + SETTINGS.keep)));
        self.checkpoint = checkpoint;
    }
}

fn put(key: &'static str) -> Op {
    Op::Put(PutRequest {
        key: key.into(),
        ..PutRequest::default()
    })
}

fn run_seed(seed: u64) {
    simulate(async { Model::new(seed, false).run().await });
}

fn simulate(test: impl Future<Output = ()>) {
    simulated::enable();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    runtime.unwrap().block_on(test);
}

#[test]
fn archive_restores_what_it_claims() {
    let first = number("PONTOON_SEED");
    let count = number("PONTOON_ARCHIVE_SEEDS").unwrap_or(if first.is_some() { 1 } else { SEEDS });
    let first = first.unwrap_or(1);
    let failed = filter_map_in_parallel(first..first + count, 10, |seed| {
        // A replay of one seed prints the archivers' logs.
        let log = tracing_subscriber::fmt().without_time().with_ansi(false).finish();
        let _log = (count == 1).then(|| tracing::subscriber::set_default(log));
        std::panic::catch_unwind(|| run_seed(seed)).err().map(|_| seed)
    });
    assert!(
        failed.is_empty(),
        "the seeds {failed:?} failed; replay one with PONTOON_SEED"
    );
    println!("{count} seeds passed");
}

#[test]
fn superseded_archiver_abandons_its_base() {
    run_seed(509);
}
