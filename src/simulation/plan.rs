//! The plan of a run: its settings, load and faults, all derived from one seed.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Deserialize;

use super::small_disks::plan::Round;

/// The number of read replicas, for consecutive seeds.
const READ_REPLICAS: [usize; 6] = [1, 0, 0, 0, 2, 0];
const DEFAULT_ELECTION: Duration = Duration::from_secs(1);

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
                (None, Err(_)) => panic!("{name} is neither a fault number nor a client kind"),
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
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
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
    /// All reads fail, although the files are intact. If true, the member restarts meanwhile.
    ReadErrors(usize, bool),
    /// Each log batch takes this many milliseconds.
    SlowDisk(usize, u64),
    /// The disk has room for this many more bytes.
    FullDisk(usize, u64),
    /// A bit of the log flips while the member is stopped. The member must detect and repair it.
    FlippedBit(usize),
    /// A bit flips in the log of every running member, in a segment that its snapshot covers.
    DamagedLogs,
    /// A bit of a value file or the snapshot flips. If live data is affected, the member must repair itself.
    DamagedData(usize),
    /// A bit flips on every member, each in a different version.
    DamagedVersions,
    /// Bits flip in value files, but outside the values. This must have no effect.
    DamagedGarbage(usize),
    /// The member loses its disk, and restarts with an empty one.
    LostDisk(usize),
    /// The member is removed, and added again with an empty disk: first as a learner, if true.
    Replace(usize, bool),
    /// The member's large packets are dropped. Only written plans use this.
    SmallMtu(usize),
    /// The leader transfers leadership.
    Transfer,
    /// The member copies its state into a new engine.
    Defragment(usize),
    /// The member's clock runs faster by this many thousandths, or slower if negative.
    Drift(usize, i32),
}

impl Fault {
    /// The same fault with its members rotated, so that the first one is `target`.
    pub fn retarget(&self, target: usize, members: usize) -> Fault {
        let mut fault = self.clone();
        let (member, other) = match &mut fault {
            Fault::Kill(member)
            | Fault::KillWhileWriting(member, _)
            | Fault::PowerCutWhileWriting(member, _)
            | Fault::Restart(member)
            | Fault::Pause(member)
            | Fault::Isolate(member, _)
            | Fault::FallBehind(member, _)
            | Fault::FailedSync(member, _)
            | Fault::ReadErrors(member, _)
            | Fault::SlowDisk(member, _)
            | Fault::FullDisk(member, _)
            | Fault::FlippedBit(member)
            | Fault::DamagedData(member)
            | Fault::DamagedGarbage(member)
            | Fault::LostDisk(member)
            | Fault::Replace(member, _)
            | Fault::Defragment(member)
            | Fault::SmallMtu(member)
            | Fault::Drift(member, _) => (member, None),
            Fault::CutOneWay(member, other) | Fault::Cut(member, other) => (member, Some(other)),
            Fault::PowerCut(all) => match &mut all[..] {
                [member] => (member, None),
                _ => return fault,
            },
            Fault::Transfer | Fault::DamagedLogs | Fault::DamagedVersions => return fault,
        };
        let shift = members + target - *member;
        *member = target;
        if let Some(other) = other {
            *other = (*other + shift) % members;
        }
        fault
    }

    /// Whether a second such fault could destroy the last copy of an entry.
    pub fn may_destroy_a_copy(&self) -> bool {
        matches!(
            self,
            Fault::LostDisk(_)
                | Fault::FlippedBit(_)
                | Fault::DamagedData(_)
                | Fault::DamagedVersions
                | Fault::Replace(..)
        )
    }

    /// How long the fault lasts, given the time that most faults would.
    pub fn duration(&self, usual: Duration) -> Duration {
        match self {
            // The leader does not purge entries before it has given up sending them.
            Fault::FallBehind(..) => Duration::from_secs(4) + usual / 3,
            _ => usual,
        }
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
    pub duration: Duration,
    pub fault: Fault,
    /// Whether the fault targets the member that is the leader when it begins.
    pub targets_leader: bool,
}

impl fmt::Display for Planned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Planned {
            number,
            at,
            duration,
            fault,
            targets_leader,
        } = self;
        let leader = if *targets_leader { ", on the leader" } else { "" };
        write!(
            f,
            "fault {number} at {at:.1?} for {duration:.1?}: {fault:?}{leader}"
        )
    }
}

/// A lasting fault of one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastingFault {
    Crash,
    Pause,
    /// Connections to the member are blocked; its outbound connections work.
    InboundBlocked,
    /// The member's outbound connections are blocked; connections to it work.
    OutboundBlocked,
    /// The member can send, but receives nothing.
    ReceiveBlocked,
    /// The member is partitioned from one other member. Both are healthy.
    PartialPartition,
    PacketLoss,
    SlowDisk,
    HungDisk,
    /// Every disk is slow, and the member crashes.
    AllDisksSlow,
    /// A follower's link to the current leader stalls repeatedly.
    FlakyFollower,
    /// No member can open a connection, and the member crashes.
    DnsOutage,
    /// The member's connections are reset every second. It is healthy.
    Resets,
    /// The member's large packets are dropped.
    WrongMtu,
}

impl LastingFault {
    const ALL: [LastingFault; 14] = [
        LastingFault::Crash,
        LastingFault::Pause,
        LastingFault::InboundBlocked,
        LastingFault::OutboundBlocked,
        LastingFault::ReceiveBlocked,
        LastingFault::PartialPartition,
        LastingFault::PacketLoss,
        LastingFault::SlowDisk,
        LastingFault::HungDisk,
        LastingFault::AllDisksSlow,
        LastingFault::FlakyFollower,
        LastingFault::DnsOutage,
        LastingFault::Resets,
        LastingFault::WrongMtu,
    ];

    /// Half of the seeds have a lasting fault.
    pub fn from_seed(seed: u64) -> Option<LastingFault> {
        let rng = &mut StdRng::seed_from_u64(!seed);
        LastingFault::ALL
            .get(rng.random_range(0..2 * LastingFault::ALL.len()))
            .copied()
    }
}

/// The disk of each member.
#[derive(Debug, Clone, Copy)]
pub struct DiskPlan {
    pub bytes: u64,
    /// sled's files grow to this multiple of their contents.
    pub sled_factor: u64,
    /// Whether clients fill the disk. Members then use their real sizes, scaled down like the disk.
    pub is_small: bool,
}

impl DiskPlan {
    /// No workload fills this disk.
    pub const LARGE: DiskPlan = DiskPlan {
        bytes: 1 << 30,
        sled_factor: 3,
        is_small: false,
    };
}

#[derive(Debug, Clone)]
pub struct Plan {
    pub seed: u64,
    /// The number of members. The read replicas follow the voters.
    pub members: usize,
    pub voters: usize,
    /// How far each member's clock advances in one step.
    pub tick: Duration,
    pub election: Duration,
    /// Whether the timing flags are unset, so that `election` is the limit of an adaptive timeout.
    pub has_default_timing: bool,
    /// Whether the address of a member that is down leads to another member.
    pub reuses_addresses: bool,
    pub max_delay_ms: u64,
    pub snapshot_count: u64,
    pub segment_bytes: u64,
    pub disk: DiskPlan,
    /// How long each member's log takes to write a batch.
    pub disk_delay: Duration,
    /// The number of log entries that are kept after a snapshot covers them.
    pub kept_entries: u64,
    /// The number of revisions that compaction keeps. `None` disables compaction.
    pub keep_revisions: Option<i64>,
    pub clients: BTreeSet<Clients>,
    /// Members that run the previous version until they restart.
    pub outdated: BTreeSet<usize>,
    /// Further flags of `pontoon serve`, each with its member.
    pub flags: Vec<(usize, String)>,
    /// When the last fault has ended.
    pub length: Duration,
    pub faults: Vec<Planned>,
    /// Each round fills the disks, if they are small.
    pub rounds: Vec<Round>,
    /// A lasting fault, after the cluster has recovered from the others.
    pub lasting_fault: Option<LastingFault>,
}

impl Plan {
    pub fn new(seed: u64, omitted: &Omissions) -> Plan {
        let rng = &mut StdRng::seed_from_u64(seed);
        let voters = if rng.random_ratio(1, 5) { 5 } else { 3 };
        let members = voters + READ_REPLICAS[seed as usize % READ_REPLICAS.len()];
        let election = Duration::from_millis(rng.random_range(3..=10) * 100);
        let has_default_timing = seed % 4 >= 2;
        let length = Duration::from_secs(rng.random_range(5..=10));
        let count = rng.random_range(2..=7);
        let mut disks = 0;
        let mut faults: Vec<Planned> = (0..count)
            .map(|number| {
                let at = Duration::from_millis(rng.random_range(1_500..length.as_millis() as u64));
                let duration = Duration::from_millis(rng.random_range(20..3_000));
                let mut fault = random_fault(members, rng);
                if fault.may_destroy_a_copy() {
                    disks += 1;
                    if disks > 1 {
                        fault = Fault::Transfer;
                    }
                }
                Planned {
                    number,
                    at,
                    duration: fault.duration(duration),
                    fault,
                    targets_leader: rng.random(),
                }
            })
            .collect();
        faults.sort_by_key(|planned| planned.at);
        let mut plan = Plan {
            seed,
            members,
            voters,
            tick: Duration::from_millis(rng.random_range(2..=5)),
            election: if has_default_timing {
                DEFAULT_ELECTION
            } else {
                election
            },
            has_default_timing,
            reuses_addresses: seed % 5 == 4,
            max_delay_ms: rng.random_range(1..=election.as_millis() as u64 / 25),
            snapshot_count: [0, 10, 10, 20, 100][rng.random_range(0..5)],
            kept_entries: [5, 5, 20, 20, 10_000][rng.random_range(0..5)],
            disk_delay: Duration::from_millis([0, 5, 60][rng.random_range(0..3)]),
            segment_bytes: 4096 << rng.random_range(0..5),
            keep_revisions: rng.random_ratio(1, 2).then(|| rng.random_range(1..100)),
            clients: Clients::random(rng),
            outdated: (0..members).filter(|_| rng.random_ratio(1, 4)).collect(),
            flags: Vec::new(),
            disk: DiskPlan::LARGE,
            length,
            faults,
            rounds: Vec::new(),
            lasting_fault: LastingFault::from_seed(seed),
        };
        if plan
            .faults
            .iter()
            .any(|planned| matches!(planned.fault, Fault::FallBehind(..)))
        {
            plan.snapshot_count = 10;
            plan.kept_entries = 5;
        }
        if members > voters {
            // The previous version has no read replicas.
            plan.outdated.clear();
        }
        if seed % 16 == 11 {
            plan.add_read_errors(seed % 32 == 11, rng);
        }
        plan.without(omitted)
    }

    /// Replaces every other fault with read errors. A single member has no copy of its data, so it gets no
    /// fault that needs one.
    fn add_read_errors(&mut self, is_single: bool, rng: &mut StdRng) {
        if is_single {
            (self.members, self.voters, self.lasting_fault) = (1, 1, None);
            self.outdated.clear();
        }
        for planned in &mut self.faults {
            if planned.number % 2 == 0 {
                planned.fault = Fault::ReadErrors(rng.random_range(0..self.members), rng.random_ratio(1, 3));
            } else if is_single {
                planned.fault = if rng.random() {
                    Fault::Kill(0)
                } else {
                    Fault::PowerCut(vec![0])
                };
            }
        }
    }

    /// The faults, including those of the rounds.
    pub fn all_faults(&self) -> impl Iterator<Item = &Planned> {
        self.faults
            .iter()
            .chain(self.rounds.iter().flat_map(|round| &round.faults))
    }

    pub fn damages_logs(&self) -> bool {
        self.all_faults()
            .any(|planned| matches!(planned.fault, Fault::FlippedBit(_) | Fault::DamagedLogs))
    }

    pub fn without(mut self, omitted: &Omissions) -> Plan {
        let of_rounds = self.rounds.iter_mut().map(|round| &mut round.faults);
        for faults in of_rounds.chain([&mut self.faults]) {
            faults.retain(|planned| !omitted.faults.contains(&planned.number));
        }
        self.clients.retain(|kind| !omitted.clients.contains(kind));
        self
    }
}

pub fn random_fault(members: usize, rng: &mut StdRng) -> Fault {
    let member = rng.random_range(0..members);
    let other = (member + rng.random_range(1..members)) % members;
    match rng.random_range(0..30) {
        0 => Fault::Kill(member),
        1 => Fault::KillWhileWriting(member, rng.random_range(0..100)),
        2 | 3 => {
            let all = rng.random_bool(0.5);
            Fault::PowerCut(if all { (0..members).collect() } else { vec![member] })
        }
        4 | 5 => Fault::PowerCutWhileWriting(member, rng.random_range(0..100)),
        6 => Fault::Restart(member),
        7 | 8 => Fault::Pause(member),
        9 | 10 => Fault::CutOneWay(member, other),
        11 => Fault::Cut(member, other),
        12 | 13 => Fault::Isolate(member, rng.random_ratio(1, 4)),
        14 => Fault::FailedSync(member, rng.random_range(0..50)),
        15 => Fault::FullDisk(member, rng.random_range(0..20_000)),
        16 if rng.random() => Fault::FlippedBit(member),
        16 => Fault::DamagedLogs,
        17 => Fault::LostDisk(member),
        18 => Fault::Transfer,
        19 => Fault::Defragment(member),
        20 | 21 => Fault::SlowDisk(member, rng.random_range(5..500)),
        22 => Fault::Replace(member, rng.random()),
        23 | 24 => Fault::DamagedData(member),
        25 => Fault::DamagedVersions,
        26 => Fault::DamagedGarbage(member),
        27 | 28 => Fault::FallBehind(member, rng.random()),
        _ => Fault::Drift(member, rng.random_range(-50..=50)),
    }
}
