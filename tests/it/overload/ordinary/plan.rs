//! Generates a memory limit and ordinary clients from a seed.
//!
//! A seed is informative if its members come close to 70% of their limit without reaching it. So the plan
//! chooses a target below that, and divides it among workloads whose sizes follow from rough estimates.
//! Workloads also have maximum sizes, which keep a run to a few seconds, so large limits are less well used.

use std::fmt;
use std::ops::RangeInclusive;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::overload::connection::SlowLink;
use crate::overload::dataset::{Dataset, MAX_VALUE_BYTES};
use crate::overload::list::Api;
use crate::overload::sort::Sort;

const MB: usize = 1_000_000;
/// Each limit in MiB, and its weight.
const LIMITS: [(usize, u32); 7] = [
    (128, 30),
    (192, 20),
    (256, 25),
    (384, 10),
    (512, 9),
    (1024, 3),
    (2048, 3),
];

/// The estimated memory of a member without clients.
const IDLE_MEMBER_BYTES: usize = 15 * MB;
/// The estimated memory of a connection with one stream.
const CONNECTION_BYTES: usize = 45_000;
const TLS_CONNECTION_BYTES: usize = 60_000;
/// The estimated memory of a response that is being sent.
const RESPONSE_BYTES: usize = 300_000;
/// The estimated memory of a byte that was just written, in caches and buffers.
const STORED_COPIES: usize = 3;
/// The size of the keys and values that are sorted.
const SORTED_BYTES: usize = 3 * MB / 2;
const SORTS_PER_PLAN: usize = 6;

#[derive(Debug, PartialEq)]
pub struct Plan {
    /// The limit of the only voter.
    pub limit_mib: usize,
    /// Less than the clients store. `None` for the default, with which the caches compete for memory.
    pub cache_bytes: Option<usize>,
    pub replica: Option<Replica>,
    pub has_tls: bool,
    /// Authentication is enabled if there are any.
    pub users: usize,
    /// Whether each client and each watcher has its own address. Otherwise they are all behind one proxy.
    pub has_many_addresses: bool,
    /// Each has its own connection. They connect before the clients start, and receive one event at the end.
    pub idle_watchers: usize,
    /// These run concurrently.
    pub clients: Vec<Client>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Replica {
    pub limit_mib: usize,
    /// Whether it is stopped after it has joined.
    pub is_stopped: bool,
}

#[derive(Debug, PartialEq)]
pub struct Client {
    pub workload: Workload,
    /// The keys of this client alone.
    pub data: Dataset,
    pub link: Option<SlowLink>,
    pub uses_replica: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Workload {
    /// Lists the keys `count` times at once. Meanwhile it renews leases on the first connection.
    Lists {
        api: Api,
        count: usize,
        connections: usize,
        leases: usize,
    },
    /// Lists the keys in each of these orders, one after another.
    Sorts([Sort; SORTS_PER_PLAN]),
    /// Gets single keys, all at once on one connection.
    Gets { count: usize },
    /// Puts the keys one by one, while they are watched.
    WatchedPuts { watchers: usize },
    /// Deletes all keys in one request, while they are watched with `prev_kv`.
    Delete {
        returns_prev_kv: bool,
        grpc_watchers: usize,
        http_watchers: usize,
        fragment: bool,
    },
    /// Takes one lock from several connections.
    Locks { contenders: usize, turns: usize },
    /// Downloads a backup. A paused one stops reading until the other clients have finished.
    Backup { is_paused: bool },
}

impl Plan {
    pub fn new(seed: u64) -> Plan {
        let mut rng = StdRng::seed_from_u64(seed);
        let limit_mib = LIMITS.choose_weighted(&mut rng, |(_, weight)| *weight).unwrap().0;
        let has_tls = rng.random_bool(0.25);
        let mut generator = Generator {
            rng,
            limit: limit_mib << 20,
            connection_bytes: if has_tls {
                TLS_CONNECTION_BYTES
            } else {
                CONNECTION_BYTES
            },
        };
        let replica = generator.replica();
        let mut room = generator.percent(generator.limit, 45..=68) - IDLE_MEMBER_BYTES;
        room -= STORED_COPIES * SORTED_BYTES;
        let mut idle_watchers = 0;
        if generator.rng.random_bool(0.7) {
            let most = if has_tls { 2500 } else { 10_000 };
            idle_watchers = most.min(generator.percent(room, 30..=90) / generator.connection_bytes);
            room -= idle_watchers * generator.connection_bytes;
        }
        let users = generator.pick(&[0, 0, 0, 0, 1, 4]);
        let has_many_addresses = generator.rng.random();
        let has_replica = replica.is_some_and(|replica| !replica.is_stopped);
        let clients = generator.clients(room, has_replica, sorts(seed));
        let stored = clients
            .iter()
            .map(|Client { data, .. }| data.keys * (data.key(0).len() + data.value_bytes));
        let cache_bytes = generator.percent(stored.sum(), 5..=50).min(generator.limit / 4);
        Plan {
            limit_mib,
            cache_bytes: (!seed.is_multiple_of(4)).then_some(cache_bytes),
            replica,
            has_tls,
            users,
            has_many_addresses,
            idle_watchers,
            clients,
        }
    }
}

/// Any ten consecutive seeds have every kind of sort.
fn sorts(seed: u64) -> [Sort; SORTS_PER_PLAN] {
    let mut all = Sort::all();
    all.shuffle(&mut StdRng::seed_from_u64(0));
    let (groups, _) = all.as_chunks();
    groups[seed as usize % groups.len()]
}

struct Generator {
    rng: StdRng,
    limit: usize,
    connection_bytes: usize,
}

impl Generator {
    fn replica(&mut self) -> Option<Replica> {
        let is_stopped = self.rng.random();
        let limit_mib = if is_stopped {
            64
        } else {
            (self.limit >> 21).max(128)
        };
        self.rng.random_bool(0.3).then_some(Replica {
            limit_mib,
            is_stopped,
        })
    }

    /// Clients that need about `room` bytes together.
    fn clients(&mut self, room: usize, has_replica: bool, sorts: [Sort; SORTS_PER_PLAN]) -> Vec<Client> {
        let count = self.rng.random_range(1..=3);
        let mut work: Vec<_> = (0..count).map(|_| self.large_workload(room / count)).collect();
        if self.rng.random_bool(0.3) {
            let count = self.rng.random_range(200..=2000);
            work.push((Workload::Gets { count }, Dataset::new("", 100, 300)));
        }
        if self.rng.random_bool(0.3) {
            let contenders = self.rng.random_range(2..=20);
            let turns = 60 / contenders;
            work.push((Workload::Locks { contenders, turns }, Dataset::new("", 1, 100)));
        }
        if self.rng.random_bool(0.25) {
            let is_paused = self.rng.random();
            work.push((Workload::Backup { is_paused }, Dataset::new("", 10, 100)));
        }
        let value_bytes = self.pick(&[50, 100, 1000]);
        let keys = SORTED_BYTES / (value_bytes + 20);
        work.push((Workload::Sorts(sorts), Dataset::new("", keys, value_bytes)));
        let client = |(number, (workload, data))| Client {
            workload,
            data: Dataset {
                prefix: format!("client{number}/"),
                ..data
            },
            link: self.link(workload),
            uses_replica: has_replica && self.rng.random_bool(0.4),
        };
        work.into_iter().enumerate().map(client).collect()
    }

    fn large_workload(&mut self, room: usize) -> (Workload, Dataset) {
        match self.rng.random_range(0..10) {
            0..5 => self.lists(room),
            5 => self.small_puts(room),
            6 => self.large_puts(room),
            7 => self.delete_of_keys(room),
            _ => self.delete_of_values(room),
        }
    }

    fn lists(&mut self, room: usize) -> (Workload, Dataset) {
        let any = self.pick(&Api::ALL);
        let api = self.pick(&[Api::Range, Api::Range, Api::Txn, any, any]);
        // The responses may exceed the room, because a member need not hold all of them at once.
        let beyond = self.percent(self.limit, 40..=120);
        let most = if api.is_grpc() { 200 * MB } else { 30 * MB };
        let total = self.pick(&[room, beyond]).min(most);
        let bytes = self
            .percent(room / STORED_COPIES, 10..=80)
            .clamp(MB / 2, most / 5);
        let count = (total / bytes).min(room / RESPONSE_BYTES).max(1);
        let lists = Workload::Lists {
            api,
            count,
            connections: if api.is_grpc() {
                self.pick(&[1, 1, count])
            } else {
                1
            },
            leases: self.pick(&[0, 0, 10, 300]),
        };
        (lists, self.values(bytes, total / 40_000))
    }

    fn small_puts(&mut self, room: usize) -> (Workload, Dataset) {
        let watchers = (room / self.connection_bytes).clamp(1, 400);
        let data = Dataset::new("", (4000 / watchers).min(200), self.pick(&[100, 2000]));
        (Workload::WatchedPuts { watchers }, data)
    }

    fn large_puts(&mut self, room: usize) -> (Workload, Dataset) {
        let value_bytes = self.pick(&[MAX_VALUE_BYTES / 4, MAX_VALUE_BYTES]);
        let watchers = (room / RESPONSE_BYTES).clamp(1, 200);
        let puts = (200 * MB / (watchers * value_bytes)).min(4);
        (
            Workload::WatchedPuts { watchers },
            Dataset::new("", puts, value_bytes),
        )
    }

    /// Long keys fill the index sooner than many keys would. Three such clients take less than a quarter of
    /// the limit, and the index may take a third of it. Beyond that, NOSPACE is intended.
    fn delete_of_keys(&mut self, room: usize) -> (Workload, Dataset) {
        let index_bytes = (room / (2 * STORED_COPIES)).min(self.limit / 14).min(16 * MB);
        let data = Dataset {
            key_padding: 900,
            ..Dataset::new("", index_bytes / 1000, 10)
        };
        let delete = Workload::Delete {
            returns_prev_kv: false,
            grpc_watchers: self.pick(&[0, 1]),
            http_watchers: 0,
            fragment: self.rng.random(),
        };
        (delete, data)
    }

    fn delete_of_values(&mut self, room: usize) -> (Workload, Dataset) {
        let bytes = (room / STORED_COPIES).min(50 * MB);
        let delete = Workload::Delete {
            returns_prev_kv: self.rng.random_bool(0.3),
            grpc_watchers: self.rng.random_range(1..=3),
            http_watchers: usize::from(bytes < 30 * MB && self.rng.random()),
            fragment: self.rng.random(),
        };
        (delete, self.values(bytes, bytes / 10_000))
    }

    /// About this many bytes, in values of at least `min_value_bytes`, which bounds the client's CPU time.
    fn values(&mut self, bytes: usize, min_value_bytes: usize) -> Dataset {
        let value_bytes = self.pick(&[1000, 10_000, 100_000]).max(min_value_bytes);
        Dataset::new("", (bytes / value_bytes).max(2), value_bytes)
    }

    fn link(&mut self, workload: Workload) -> Option<SlowLink> {
        let reads_much = !matches!(workload, Workload::Locks { .. } | Workload::Gets { .. });
        // The long ones outlast the time for which a member might tolerate a slow reader.
        let (megabits_per_second, seconds) = self.pick(&[(100, 1), (10, 1), (20, 7), (2, 7)]);
        (reads_much && self.rng.random_bool(0.2)).then_some(SlowLink {
            megabits_per_second,
            seconds,
        })
    }

    fn percent(&mut self, whole: usize, percent: RangeInclusive<usize>) -> usize {
        whole * self.rng.random_range(percent) / 100
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.rng).unwrap()
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses = if self.has_many_addresses {
            "many addresses"
        } else {
            "one address"
        };
        write!(f, "{} MiB, {addresses}, {} users", self.limit_mib, self.users)?;
        write!(f, ", {} idle watchers", self.idle_watchers)?;
        if let Some(bytes) = self.cache_bytes {
            write!(f, ", {} KiB of caches", bytes >> 10)?;
        }
        if self.has_tls {
            write!(f, ", TLS")?;
        }
        if let Some(replica) = self.replica {
            write!(f, ", {replica:?}")?;
        }
        self.clients
            .iter()
            .try_for_each(|client| write!(f, "\n    {client}"))
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let data = &self.data;
        write!(f, "{:?} on {} keys", self.workload, data.keys)?;
        write!(f, " of {} + {} bytes", data.key(0).len(), data.value_bytes)?;
        if let Some(link) = self.link {
            write!(f, ", {link:?}")?;
        }
        if self.uses_replica {
            write!(f, ", on the replica")?;
        }
        Ok(())
    }
}

#[test]
#[ignore = "gate"]
fn seed_determines_the_ordinary_clients() {
    let plans = || (1..=100).map(Plan::new).collect::<Vec<_>>();
    assert_eq!(plans(), plans());
    let mut text = String::new();
    for (seed, plan) in (1..).zip(plans()) {
        text += &format!("seed {seed}: {plan}\n");
    }
    println!("{text}");
    for feature in [
        "128 MiB",
        "2048 MiB",
        "10000 idle watchers",
        "KiB of caches",
        "TLS",
        "4 users",
        "is_stopped: true",
        "on the replica",
        "seconds: 7",
        "api: GatewayTxn",
        "api: Keys",
        "http_watchers: 1",
        "is_paused: true",
    ] {
        assert!(text.contains(feature), "no plan has {feature:?}");
    }
    for sort in Sort::all() {
        assert!(
            (1..=10).any(|seed| sorts(seed).contains(&sort)),
            "no plan has {sort:?}"
        );
    }
}
