//! The plan of a run: its settings, load and faults, all derived from one seed.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::sickness::Sickness;

/// The parts to omit from a run, to test whether it still fails without them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Omissions {
    /// Faults, by their number.
    pub faults: BTreeSet<usize>,
    /// Kinds of clients.
    pub clients: BTreeSet<Clients>,
}

impl fmt::Display for Omissions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults = self.faults.iter().map(usize::to_string);
        let clients = self.clients.iter().map(|kind| format!("{kind:?}"));
        f.write_str(&faults.chain(clients).collect::<Vec<_>>().join(","))
    }
}

impl Omissions {
    pub fn fault(number: usize) -> Omissions {
        Omissions {
            faults: BTreeSet::from([number]),
            ..Omissions::default()
        }
    }

    pub fn clients(kind: Clients) -> Omissions {
        Omissions {
            clients: BTreeSet::from([kind]),
            ..Omissions::default()
        }
    }

    pub fn add(&mut self, more: Omissions) {
        self.faults.extend(more.faults);
        self.clients.extend(more.clients);
    }

    /// Parses the `Display` format.
    pub fn parse(text: &str) -> Omissions {
        let mut omitted = Omissions::default();
        for name in text.split(',').filter(|name| !name.is_empty()) {
            let kind = Clients::ALL.into_iter().find(|kind| format!("{kind:?}") == name);
            match (kind, name.parse()) {
                (Some(kind), _) => drop(omitted.clients.insert(kind)),
                (None, Ok(number)) => drop(omitted.faults.insert(number)),
                (None, Err(_)) => panic!("{name} is neither the number of a fault nor a kind of clients"),
            }
        }
        omitted
    }
}

/// The kinds of client workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Clients {
    /// Put, get, delete and compare a small set of keys.
    Keys,
    /// Watch those keys from the first revision.
    Watchers,
    /// Contend for a lock and an election.
    Locks,
    /// Keep leases alive, and then let them expire.
    Leases,
    /// Access keys while permissions are granted and revoked. All clients must authenticate.
    Users,
}

impl Clients {
    pub const ALL: [Clients; 5] = [
        Clients::Keys,
        Clients::Watchers,
        Clients::Locks,
        Clients::Leases,
        Clients::Users,
    ];

    fn random(rng: &mut StdRng) -> BTreeSet<Clients> {
        // The clients of the shared keys cannot authenticate.
        let (always, others): (_, &[Clients]) = if rng.random_ratio(1, 6) {
            (Clients::Users, &[Clients::Locks, Clients::Leases])
        } else {
            (
                Clients::Keys,
                &[Clients::Watchers, Clients::Locks, Clients::Leases],
            )
        };
        let some = others.iter().copied().filter(|_| rng.random());
        some.chain([always]).collect()
    }
}

/// A fault. Members are identified by their numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// The process is killed.
    Kill(usize),
    /// The process is killed after this many more disk operations.
    KillWhileWriting(usize, u64),
    /// The machines lose power. Some of the unsynced writes are lost.
    PowerCut(Vec<usize>),
    /// The machine loses power after this many more disk operations.
    PowerCutWhileWriting(usize, u64),
    /// The member shuts down gracefully and restarts.
    Restart(usize),
    /// The process is paused.
    Pause(usize),
    /// Traffic from the first member to the second is blocked.
    CutOneWay(usize, usize),
    /// Traffic between two members is blocked.
    Cut(usize, usize),
    /// The member is partitioned from all other members and, if true, from the clients.
    Isolate(usize, bool),
    /// The member is partitioned until it needs a snapshot, and is then slow to load it. If true, the leader
    /// is killed meanwhile.
    FallBehind(usize, bool),
    /// This many syncs succeed, and the next one fails.
    FailedSync(usize, u32),
    /// Each log batch takes this many milliseconds.
    SlowDisk(usize, u64),
    /// The disk has room for this many more bytes.
    FullDisk(usize, u64),
    /// A bit of the log flips while the member is stopped. The member must detect it, and is then replaced.
    FlippedBit(usize),
    /// A bit of a value file or the snapshot flips. If live data is affected, the member must repair itself.
    DamagedData(usize),
    /// Bits flip in value files, but outside the values. This must have no effect.
    DamagedGarbage(usize),
    /// The member loses its disk, and restarts with an empty one.
    LostDisk(usize),
    /// The member is removed, and added again with an empty disk: first as a learner, if true.
    Replace(usize, bool),
    /// The leader transfers leadership.
    Transfer,
    /// The member copies its state into a new engine.
    Defragment(usize),
    /// The member's clock runs faster by this many thousandths, or slower if negative.
    Drift(usize, i32),
}

impl Fault {
    /// The same fault with its members rotated, so that the first one is `target`.
    pub fn aimed_at(&self, target: usize, members: usize) -> Fault {
        let mut fault = self.clone();
        let (one, other) = match &mut fault {
            Fault::Kill(one)
            | Fault::KillWhileWriting(one, _)
            | Fault::PowerCutWhileWriting(one, _)
            | Fault::Restart(one)
            | Fault::Pause(one)
            | Fault::Isolate(one, _)
            | Fault::FallBehind(one, _)
            | Fault::FailedSync(one, _)
            | Fault::SlowDisk(one, _)
            | Fault::FullDisk(one, _)
            | Fault::FlippedBit(one)
            | Fault::DamagedData(one)
            | Fault::DamagedGarbage(one)
            | Fault::LostDisk(one)
            | Fault::Replace(one, _)
            | Fault::Defragment(one)
            | Fault::Drift(one, _) => (one, None),
            Fault::CutOneWay(one, other) | Fault::Cut(one, other) => (one, Some(other)),
            Fault::PowerCut(all) => match &mut all[..] {
                [one] => (one, None),
                _ => return fault,
            },
            Fault::Transfer => return fault,
        };
        let shift = members + target - *one;
        *one = target;
        if let Some(other) = other {
            *other = (*other + shift) % members;
        }
        fault
    }

    /// The variant's name, for statistics.
    pub fn kind(&self) -> String {
        let text = format!("{self:?}");
        text.split('(').next().unwrap_or_default().to_string()
    }
}

/// A fault, when it begins, and how long it lasts.
#[derive(Debug, Clone)]
pub struct Planned {
    pub number: usize,
    pub at: Duration,
    pub lasts: Duration,
    pub fault: Fault,
    /// Whether the fault targets the member that is the leader when it begins.
    pub hits_leader: bool,
}

impl fmt::Display for Planned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Planned {
            number,
            at,
            lasts,
            fault,
            hits_leader,
        } = self;
        let leader = if *hits_leader { ", of the leader" } else { "" };
        write!(f, "fault {number} at {at:.1?} for {lasts:.1?}: {fault:?}{leader}")
    }
}

#[derive(Debug, Clone)]
pub struct Plan {
    pub seed: u64,
    pub members: usize,
    /// How far each member's clock advances in one step.
    pub tick: Duration,
    pub election: Duration,
    pub max_delay_ms: u64,
    pub snapshot_count: u64,
    pub segment_bytes: u64,
    /// How long each member's log takes to write a batch.
    pub disk_delay: Duration,
    /// The number of log entries that are kept after a snapshot covers them.
    pub kept_entries: u64,
    /// The number of revisions that compaction keeps. `None` disables compaction.
    pub keep_revisions: Option<i64>,
    pub clients: BTreeSet<Clients>,
    /// Members that run the previous version until they restart.
    pub outdated: BTreeSet<usize>,
    /// When the last fault has ended.
    pub length: Duration,
    pub faults: Vec<Planned>,
    /// A lasting fault, after the cluster has recovered from the others.
    pub sickness: Option<Sickness>,
}

impl Plan {
    pub fn new(seed: u64, omitted: &Omissions) -> Plan {
        let rng = &mut StdRng::seed_from_u64(seed);
        let members = if rng.random_ratio(1, 5) { 5 } else { 3 };
        let election = Duration::from_millis(rng.random_range(3..=10) * 100);
        let length = Duration::from_secs(rng.random_range(5..=10));
        let count = rng.random_range(2..=7);
        let mut disks = 0;
        let mut faults: Vec<Planned> = (0..count)
            .map(|number| {
                let at = Duration::from_millis(rng.random_range(1_500..length.as_millis() as u64));
                let lasts = Duration::from_millis(rng.random_range(20..3_000));
                let mut fault = random_fault(members, rng);
                // A second fault of this kind could destroy the last copy of an entry.
                if matches!(
                    fault,
                    Fault::LostDisk(_) | Fault::FlippedBit(_) | Fault::DamagedData(_) | Fault::Replace(..)
                ) {
                    disks += 1;
                    if disks > 1 {
                        fault = Fault::Transfer;
                    }
                }
                let lasts = match fault {
                    // The leader does not purge entries before it has given up sending them.
                    Fault::FallBehind(..) => Duration::from_secs(4) + lasts / 3,
                    _ => lasts,
                };
                Planned {
                    number,
                    at,
                    lasts,
                    fault,
                    hits_leader: rng.random(),
                }
            })
            .collect();
        faults.sort_by_key(|planned| planned.at);
        let mut plan = Plan {
            seed,
            members,
            tick: Duration::from_millis(rng.random_range(2..=5)),
            election,
            max_delay_ms: rng.random_range(1..=election.as_millis() as u64 / 25),
            snapshot_count: [0, 10, 10, 20, 100][rng.random_range(0..5)],
            kept_entries: [5, 5, 20, 20, 10_000][rng.random_range(0..5)],
            disk_delay: Duration::from_millis([0, 5, 60][rng.random_range(0..3)]),
            segment_bytes: 4096 << rng.random_range(0..5),
            keep_revisions: rng.random_ratio(1, 2).then(|| rng.random_range(1..100)),
            clients: Clients::random(rng),
            outdated: (0..members).filter(|_| rng.random_ratio(1, 4)).collect(),
            length,
            faults,
            sickness: Sickness::of_seed(seed),
        };
        if plan
            .faults
            .iter()
            .any(|planned| matches!(planned.fault, Fault::FallBehind(..)))
        {
            plan.snapshot_count = 10;
            plan.kept_entries = 5;
        }
        plan.without(omitted)
    }

    fn without(mut self, omitted: &Omissions) -> Plan {
        self.faults
            .retain(|planned| !omitted.faults.contains(&planned.number));
        self.clients.retain(|kind| !omitted.clients.contains(kind));
        self
    }
}

fn random_fault(members: usize, rng: &mut StdRng) -> Fault {
    let one = rng.random_range(0..members);
    let other = (one + rng.random_range(1..members)) % members;
    match rng.random_range(0..30) {
        0 => Fault::Kill(one),
        1 => Fault::KillWhileWriting(one, rng.random_range(0..100)),
        2 | 3 => {
            let all = rng.random_bool(0.5);
            Fault::PowerCut(if all { (0..members).collect() } else { vec![one] })
        }
        4 | 5 => Fault::PowerCutWhileWriting(one, rng.random_range(0..100)),
        6 => Fault::Restart(one),
        7 | 8 => Fault::Pause(one),
        9 | 10 => Fault::CutOneWay(one, other),
        11 => Fault::Cut(one, other),
        12 | 13 => Fault::Isolate(one, rng.random_ratio(1, 4)),
        14 => Fault::FailedSync(one, rng.random_range(0..50)),
        15 => Fault::FullDisk(one, rng.random_range(0..20_000)),
        16 => Fault::FlippedBit(one),
        17 => Fault::LostDisk(one),
        18 => Fault::Transfer,
        19 => Fault::Defragment(one),
        20 | 21 => Fault::SlowDisk(one, rng.random_range(5..500)),
        22 => Fault::Replace(one, rng.random()),
        23..=25 => Fault::DamagedData(one),
        26 => Fault::DamagedGarbage(one),
        27 | 28 => Fault::FallBehind(one, rng.random()),
        _ => Fault::Drift(one, rng.random_range(-50..=50)),
    }
}
