//! Script and property tests of the fair queue, and tests of its pool.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::FutureExt;
use pontoon_proto::error::Error;
use pontoon_test::script::{self, Args};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::fair_queue::{Demand, FairQueue, Grant, Limits, Owner, Place};
use super::*;

/// Runs `acquire NAME COST [parked=N] [need=lasting|finishing]`, `release NAME` and `capacity N`. The name `a2x` is request `x` on
/// connection `2` of client `a`.
#[derive(Default)]
struct Runner {
    queue: FairQueue,
    waiting: BTreeMap<u64, String>,
    granted: BTreeMap<String, Grant>,
}

fn owner_of(name: &str) -> Owner {
    let client = u64::from(name.as_bytes()[0]);
    let connection = client << 8 | u64::from(name.as_bytes()[1]);
    Owner { client, connection }
}

impl Runner {
    fn execute(&mut self, args: &mut Args) -> String {
        let mut events = vec![match args.word().as_str() {
            "capacity" => {
                self.queue.limits = Limits::of(args.number());
                format!("{} shared", self.queue.limits.shared)
            }
            "acquire" => self.acquire(args),
            "release" => {
                let name = args.word();
                self.queue
                    .release(owner_of(&name).connection, self.granted.remove(&name).unwrap());
                format!("{name} released")
            }
            other => panic!("unknown command {other}"),
        }];
        while let Some((place, grant)) = self.queue.poll() {
            let name = self.waiting.remove(&place.number).unwrap();
            events.push(self.resolve(name, grant));
        }
        events.join(", ")
    }

    fn acquire(&mut self, args: &mut Args) -> String {
        let name = args.word();
        let parked = args.option("parked").unwrap_or(0);
        let need = match args.option::<String>("need").as_deref() {
            Some("lasting") => Need::Lasting,
            Some("finishing") => Need::Finishing,
            _ => Need::Request,
        };
        let demand = Demand::new(need, args.number()).parked(parked);
        if let Some(grant) = self.queue.try_acquire(owner_of(&name), demand) {
            return self.resolve(name, Some(grant));
        }
        let place = self.queue.enqueue(owner_of(&name), demand);
        self.waiting.insert(place.number, name.clone());
        format!("{name} waits")
    }

    fn resolve(&mut self, name: String, grant: Option<Grant>) -> String {
        let Some(grant) = grant else {
            return format!("{name} refused");
        };
        self.granted.insert(name.clone(), grant);
        let source = if grant.reserved > 0 {
            " from the reserve"
        } else {
            ""
        };
        format!("{name} granted{source}")
    }
}

#[test]
fn scripts() {
    script::run_all("src/admission/testscripts", Runner::default, Runner::execute);
}

#[test]
fn only_large_uploads_wait_while_there_is_headroom() {
    const MIB: u64 = 1 << 20;
    let mut queue = FairQueue::default();
    queue.limits = Limits {
        shared: 10 * MIB,
        headroom: 2 * MIB,
        reserve: 0,
        slack: 0,
    };
    let upload = |cost| Demand::of(cost).arriving(true);
    assert!(queue.try_acquire(owner_of("a1"), upload(10 * MIB)).is_some());
    assert!(queue.try_acquire(owner_of("b1"), upload(MIB)).is_none());
    queue.enqueue(owner_of("b1"), upload(MIB));

    let watch = Demand::new(Need::Lasting, 100).arriving(true);
    for demand in [watch, Demand::of(2 * MIB - 100)] {
        assert!(queue.try_acquire(owner_of("c1"), demand).is_some());
    }
    assert!(queue.try_acquire(owner_of("c1"), watch).is_none());
    assert!(queue.poll().is_none());
}

#[test]
fn grants_stay_within_the_capacity_and_all_return() {
    const CAPACITY: u64 = 8000;
    for seed in 0..100 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut queue = FairQueue::default();
        queue.limits = Limits::of(CAPACITY);
        let mut held: Vec<(Owner, Grant)> = Vec::new();
        let mut waiting: Vec<(Place, Demand)> = Vec::new();
        let mut demands = 0;
        while demands < 200 || !held.is_empty() {
            match rng.random_range(0..10) {
                0..5 if demands < 200 => {
                    demands += 1;
                    // A connection changes its client when another user logs in.
                    let owner = Owner {
                        client: rng.random_range(0..3),
                        connection: rng.random_range(0..8),
                    };
                    let cost = rng.random_range(0..7000) >> rng.random_range(0..10);
                    let demand = Demand::new(
                        [Need::Lasting, Need::Request, Need::Finishing][rng.random_range(0..3)],
                        cost,
                    )
                    .parked(rng.random_range(0..3) * 20)
                    .promise(rng.random());
                    match queue.try_acquire(owner, demand) {
                        Some(grant) => held.push((owner, grant)),
                        None => waiting.push((queue.enqueue(owner, demand), demand)),
                    }
                }
                5 if !waiting.is_empty() => {
                    queue.cancel(waiting.swap_remove(rng.random_range(0..waiting.len())).0)
                }
                _ if !held.is_empty() => {
                    let (owner, grant) = held.swap_remove(rng.random_range(0..held.len()));
                    queue.release(owner.connection, grant);
                }
                _ => {}
            }
            while let Some((place, grant)) = queue.poll() {
                let at = waiting.iter().position(|(own, _)| *own == place).unwrap();
                let (_, demand) = waiting.swap_remove(at);
                assert!(
                    grant.is_none_or(|grant| grant.total() == demand.cost),
                    "seed {seed}"
                );
                held.extend(grant.map(|grant| (place.owner, grant)));
            }
            let used: u64 = held.iter().map(|(_, grant)| grant.total()).sum();
            let parked: u64 = waiting.iter().map(|(_, demand)| demand.parked).sum();
            assert!(
                used == queue.used().total() && used <= CAPACITY && parked <= CAPACITY / 16,
                "seed {seed}"
            );
        }
        assert!(waiting.is_empty() && queue.is_empty(), "seed {seed}");
    }
}

#[test]
fn busy_clients_get_equal_shares_whatever_their_sizes_and_connections() {
    for seed in 0..20 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut queue = FairQueue::default();
        queue.limits = Limits::of(1000);
        let costs = [(); 4].map(|()| rng.random_range(10..800));
        for (client, cost) in (0..).zip(costs) {
            for number in 0..rng.random_range(2..50) {
                queue.enqueue(
                    Owner {
                        client,
                        connection: client * 100 + number,
                    },
                    Demand::of(cost),
                );
            }
        }
        let mut served = [0; 4];
        for _ in 0..1000 {
            let (Place { owner, .. }, grant) = queue.poll().unwrap();
            let grant = grant.unwrap();
            served[owner.client as usize] += grant.total();
            queue.release(owner.connection, grant);
            queue.enqueue(owner, Demand::of(grant.total()));
        }
        served.sort_unstable();
        assert!(served[3] - served[0] <= 800, "seed {seed}: {served:?}");
    }
}

#[test]
async fn long_reads_on_new_connections_use_up_their_clients_turn() {
    let admission = Arc::<Admission>::default();
    admission.pool(Resource::Reads).set_capacity(1);
    let bystander = Account::open(&admission, "bystander");
    let slot = bystander.read_slot(Resource::Reads).await.unwrap();
    slot.release(Duration::from_millis(1));

    let long_reads = Cell::new(0);
    let flood = |_| async {
        loop {
            let connection = Account::open(&admission, "flood");
            let slot = connection.read_slot(Resource::Reads).await.unwrap();
            tokio::task::yield_now().await;
            slot.release(Duration::from_millis(100));
            long_reads.set(long_reads.get() + 1);
        }
    };
    tokio::select! {
        biased;
        _ = futures::future::join_all((0..8).map(flood)) => {}
        _ = bystander.read_slot(Resource::Reads) => {}
    }
    assert_eq!(long_reads.get(), 1);
}

#[test]
async fn read_that_was_held_up_costs_its_client_few_turns() {
    let admission = Arc::<Admission>::default();
    admission.pool(Resource::Reads).set_capacity(1);
    let [bystander, flood] = ["bystander", "flood"].map(|name| Account::open(&admission, name));
    let short_reads = Cell::new(0);
    let read_repeatedly = |_| async {
        loop {
            let slot = flood.read_slot(Resource::Reads).await.unwrap();
            tokio::task::yield_now().await;
            slot.release(Duration::from_millis(1));
            short_reads.set(short_reads.get() + 1);
        }
    };
    let read_twice = async {
        for took in [500, 1] {
            let slot = bystander.read_slot(Resource::Reads).await.unwrap();
            slot.release(Duration::from_millis(took));
        }
    };
    tokio::select! {
        biased;
        _ = futures::future::join_all((0..8).map(read_repeatedly)) => {}
        () = read_twice => {}
    }
    assert!(short_reads.get() < 30, "{} reads went first", short_reads.get());
}

const MB: u64 = 1_000_000;

thread_local! {
    static RESIDENT: Cell<u64> = const { Cell::new(0) };
    static CACHE_PERCENT: Cell<usize> = const { Cell::new(100) };
}

struct TestMemory;

impl MemorySource for TestMemory {
    fn budget(&self) -> Budget {
        Budget {
            fixed: 0,
            limit: 100 * MB,
            planned: 30 * MB,
            caches: 25 * MB,
            entry: 0,
        }
    }

    fn resident() -> Option<u64> {
        Some(RESIDENT.get())
    }

    fn release_freed(&self) {}

    fn set_cache_percent(&self, percent: usize) {
        CACHE_PERCENT.set(percent);
    }
}

/// Two clients of a member with 100 MB.
async fn two_clients() -> (Arc<Admission>, Account, Account) {
    let admission = Arc::<Admission>::default();
    tokio::spawn(admission.clone().monitor(TestMemory));
    tokio::task::yield_now().await;
    let [first, second] = ["first", "second"].map(|name| Account::open(&admission, name));
    (admission, first, second)
}

/// Holds memory, and reports it as the memory of the process, until the connection is closed.
fn fill(account: Account, bytes: u64) {
    let held = account.try_acquire(Resource::Memory, bytes).unwrap();
    RESIDENT.set(bytes);
    tokio::spawn(async move {
        account.run_connection(std::future::pending()).await;
        RESIDENT.set(0);
        drop(held);
    });
}

#[test(start_paused)]
async fn arriving_request_counts_toward_exhaustion_until_it_arrives_or_ends() {
    for is_abandoned in [false, true] {
        RESIDENT.set(0);
        let (_, sender, other) = two_clients().await;
        let response = other.memory(Demand::of(25 * MB)).await.unwrap();
        let is_exhausted_at = async |resident| {
            RESIDENT.set(resident);
            tokio::time::sleep(Duration::from_secs(1)).await;
            other.overdraw(Demand::of(20 * MB)).is_err()
        };
        let ticket = Ticket::new(sender);
        assert!(ticket.try_add(Demand::of(50 * MB).promise(true)));
        // The client may announce more than was granted.
        ticket.settle_except(4000 * MB);
        assert!(!is_exhausted_at(15 * MB).await);
        assert!(is_exhausted_at(25 * MB).await);
        ticket.settle_except(40 * MB);
        assert!(!is_exhausted_at(25 * MB).await);
        if is_abandoned {
            drop(ticket);
        } else {
            ticket.settle_except(0);
        }
        assert!(!is_exhausted_at(65 * MB).await);
        drop(response);
    }
}

#[test(start_paused)]
async fn estimates_may_exceed_the_limit_but_promises_may_not() {
    let (_, first, second) = two_clients().await;
    let estimates = Vec::from_iter((0..50).map(|_| first.try_acquire(Resource::Memory, 10 * MB)));
    assert!(estimates.iter().all(Option::is_some));

    let mut promised = first.memory(Demand::of(50 * MB)).await.unwrap();
    assert_eq!(
        second.memory(Demand::of(50 * MB)).await.unwrap_err(),
        Error::TooManyRequests
    );
    promised.settle();
    assert!(second.memory(Demand::of(50 * MB)).await.is_ok());
}

#[test(start_paused)]
async fn canceled_waiter_returns_its_grant() {
    let (admission, first, second) = two_clients().await;
    let held = first.try_acquire(Resource::Memory, 76 * MB);
    RESIDENT.set(76 * MB);
    let mut waiter = Box::pin(second.memory(Demand::of(5 * MB)));
    assert!(waiter.as_mut().now_or_never().is_none());
    drop(held);
    assert_eq!(admission.pool(Resource::Memory).stats().used, 5 * MB);
    drop(waiter);
    assert_eq!(admission.pool(Resource::Memory).stats().used, 0);
}

#[test(start_paused)]
async fn full_member_empties_its_caches_and_refuses_watches_but_serves_requests() {
    let (admission, first, _) = two_clients().await;
    fill(first.clone(), 76 * MB);
    let watch = first.memory(Demand::new(Need::Lasting, 2 * MB)).await;
    assert_eq!(
        (watch.unwrap_err(), CACHE_PERCENT.get()),
        (Error::TooManyRequests, 0)
    );
    assert!(first.try_acquire(Resource::Memory, MB).is_some());
    assert_eq!(admission.evictions.get(), 0);

    first.close();
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!(CACHE_PERCENT.get(), 100);
}

#[test(start_paused)]
async fn floods_leave_room_for_the_connection_of_a_probe() {
    let (admission, first, prober) = two_clients().await;
    fill(first, 76 * MB);
    let flood = |name| {
        (0..500)
            .map(|_| Account::open(&admission, name))
            .collect::<Vec<_>>()
    };
    let connections = ["a", "b", "c"].into_iter().flat_map(flood);
    let _held = Vec::from_iter(connections.filter_map(|it| it.try_acquire(Resource::Memory, 32 << 10)));
    assert!(prober.try_acquire(Resource::Memory, 128 << 10).is_some());
}

#[test(start_paused)]
async fn refusal_closes_a_connection_only_for_a_small_request_at_a_critical_level() {
    for (resident, demand, evictions) in [
        (83, Demand::of(Ticket::BASE_BYTES), 1),
        (81, Demand::of(Ticket::BASE_BYTES), 0),
        (83, Demand::of(MB), 0),
        (83, Demand::new(Need::Lasting, Ticket::BASE_BYTES), 0),
    ] {
        RESIDENT.set(resident * MB);
        let (admission, first, _) = two_clients().await;
        let acquire = || first.try_acquire(Resource::Memory, Ticket::BASE_BYTES);
        let _held = Vec::from_iter(std::iter::from_fn(acquire));
        assert_eq!(first.memory(demand).await.unwrap_err(), Error::TooManyRequests);
        assert_eq!(admission.evictions.get(), evictions, "{resident}%, {demand:?}");
    }
}

#[test(start_paused)]
async fn idle_holder_of_all_memory_is_evicted_for_another_client() {
    let (admission, first, second) = two_clients().await;
    fill(first, 76 * MB);
    assert!(second.memory(Demand::new(Need::Lasting, 2 * MB)).await.is_ok());
    assert_eq!(admission.evictions.get(), 1);
}

#[test(start_paused)]
async fn demand_that_cannot_fit_delays_no_other() {
    let (_, first, second) = two_clients().await;
    fill(first.clone(), 40 * MB);
    let mut large = Box::pin(first.memory(Demand::of(50 * MB)));
    assert!(large.as_mut().now_or_never().is_none());
    for _ in 0..100 {
        let watch = second.memory(Demand::new(Need::Lasting, 5 * MB));
        assert!(watch.now_or_never().is_some_and(|watch| watch.is_ok()));
    }
}

#[test(start_paused)]
async fn response_builds_a_piece_only_when_its_client_has_read_the_earlier_ones() {
    let (admission, first, _) = two_clients().await;
    let used = || admission.pool(Resource::Memory).stats().used;
    let ticket = Ticket::new(first);
    ticket.reserve_piece(2 * MB as usize).await.unwrap();
    let unsent = ticket.start_sending(MB as usize).unwrap();
    let mut next = Box::pin(ticket.reserve_piece(MB as usize / 2));
    assert!(next.as_mut().now_or_never().is_none());
    assert_eq!(used(), MB - Ticket::SMALL_BYTES);
    drop(unsent);
    next.await.unwrap();
    assert_eq!(used(), MB / 2);
    drop(ticket);
    assert_eq!(used(), 0);
}

#[test]
async fn connections_that_become_ready_together_do_not_delay_another_client() {
    const CONNECTIONS: u64 = 20;
    for stays_open in [false, true] {
        let admission = Arc::<Admission>::default();
        admission.pool(Resource::BusyConnections).set_capacity(1);
        let long_polls = Arc::new(AtomicU64::new(0));
        let mut flood = Vec::new();
        for _ in 0..CONNECTIONS {
            let (account, long_polls) = (Account::open(&admission, "flood"), long_polls.clone());
            let connection = async move {
                // This stands in for the work of a poll.
                std::thread::sleep(Duration::from_millis(10));
                long_polls.fetch_add(1, Relaxed);
                if stays_open {
                    tokio::task::yield_now().await;
                }
            };
            flood.push(tokio::spawn(
                async move { account.run_connection(connection).await },
            ));
        }
        let (other, earlier) = (Account::open(&admission, "other"), long_polls.clone());
        // Three polls reach the limit for a pass, and one more has a turn.
        let request = async move { assert!(earlier.load(Relaxed) <= 4, "stays open: {stays_open}") };
        let served = tokio::spawn(async move { other.run_connection(request).await });
        served.await.unwrap();
        futures::future::try_join_all(flood).await.unwrap();
        assert_eq!(long_polls.load(Relaxed), CONNECTIONS);
    }
}

/// Time is paused, so only their bursts make the polls long.
#[test(start_paused)]
async fn connections_that_wake_themselves_do_not_delay_io() {
    let admission = Arc::<Admission>::default();
    admission.pool(Resource::BusyConnections).set_capacity(1);
    let (near, far) = tokio::net::UnixStream::pair().unwrap();
    near.writable().await.unwrap();
    let (near, polls) = (Arc::new(near), Arc::new(AtomicU64::new(0)));
    // Once all connections have had their first poll, they take turns.
    let sent_at = 1000;
    for _ in 0..400 {
        let (account, near, polls) = (Account::open(&admission, "flood"), near.clone(), polls.clone());
        tokio::spawn(async move {
            let connection = std::future::poll_fn(|cx| {
                (0..4).for_each(|_| account.record_burst());
                if polls.fetch_add(1, Relaxed) == sent_at {
                    near.try_write(b"request").unwrap();
                }
                cx.waker().wake_by_ref();
                std::task::Poll::Pending
            });
            account.run_connection(connection).await;
        });
    }
    let other = tokio::spawn(async move {
        far.readable().await.unwrap();
        polls.load(Relaxed) - sent_at
    });
    let delay = other.await.unwrap();
    assert!(delay <= 3, "{delay} polls came first");
}
