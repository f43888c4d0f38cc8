//! Script and property tests of the fair queue, and tests of its pool.

use std::sync::Arc;

use futures::FutureExt;
use pontoon_proto::error::Error;
use pontoon_test::script::{self, Args};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::fair_queue::{Demand, FairQueue, Grant, Owner, Place};
use super::*;

/// Runs `acquire NAME COST [parked=N]`, `release NAME` and `capacity N`. The name `a2x` is request `x` on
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
                self.queue.set_capacity(args.number());
                format!("{} shared", self.queue.shared_capacity())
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
        let demand = Demand {
            parked,
            ..Demand::of(args.number())
        };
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
fn grants_stay_within_the_capacity_and_all_return() {
    const CAPACITY: u64 = 8000;
    for seed in 0..100 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut queue = FairQueue::new(CAPACITY);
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
                    let demand = Demand {
                        parked: rng.random_range(0..3) * 20,
                        ..Demand::of(cost)
                    };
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
                used == queue.used() && used <= CAPACITY && parked <= CAPACITY / 16,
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
        let mut queue = FairQueue::new(1000);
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

struct FixedMemory;

impl super::MemorySource for FixedMemory {
    fn bytes(&self) -> u64 {
        9000
    }

    fn loan_bytes(&self) -> u64 {
        0
    }

    fn set_caches_suspended(&self, is_suspended: bool) {
        assert!(!is_suspended);
    }
}

/// Two clients of a pool of 8,000 bytes.
fn two_clients() -> (Arc<Admission>, Account, Account) {
    let admission = Arc::<Admission>::default();
    admission.pool(Resource::Memory).set_capacity(8000);
    let [first, second] = ["first", "second"].map(|name| Account::open(&admission, name));
    (admission, first, second)
}

#[test(start_paused)]
async fn canceled_waiter_returns_its_grant() {
    let (admission, first, second) = two_clients();
    let held = first.memory(6000, 0).await.unwrap();
    let mut waiter = Box::pin(second.memory(6000, 0));
    assert!(waiter.as_mut().now_or_never().is_none());
    drop(held);
    assert_eq!(admission.pool(Resource::Memory).stats().used, 6000);
    drop(waiter);
    assert_eq!(admission.pool(Resource::Memory).stats().used, 0);
}

#[test(start_paused)]
async fn only_a_stalled_holder_is_evicted_for_an_equally_large_waiter() {
    let (admission, first, second) = two_clients();
    tokio::spawn(admission.clone().monitor(FixedMemory));
    let held = first.memory(6000, 0).await.unwrap();
    assert_eq!(second.memory(6000, 0).await.unwrap_err(), Error::TooManyRequests);
    assert_eq!(admission.evictions.get(), 0);

    tokio::spawn(async move {
        let _response = (held, first.start_transfer());
        first.run_connection(std::future::pending()).await;
    });
    assert!(second.memory(6000, 0).await.is_ok());
}

#[test(start_paused)]
async fn idle_holder_of_the_whole_pool_is_evicted_for_another_client() {
    let (admission, first, second) = two_clients();
    tokio::spawn(admission.monitor(FixedMemory));
    let watches = first.memory(7000, 0).await.unwrap();
    tokio::spawn(async move {
        first.run_connection(std::future::pending()).await;
        drop(watches);
    });
    assert!(second.memory(1000, 0).await.is_ok());
}

#[test]
fn response_holds_its_memory_until_it_is_sent() {
    let (admission, first, _) = two_clients();
    let ticket = Ticket::new(first);
    assert!(ticket.try_add(1000));
    let unsent = ticket.start_sending(Ticket::SMALL_BYTES as usize + 500).unwrap();
    assert!(ticket.start_sending(7000).is_err());
    assert_eq!(admission.evictions.get(), 1);
    drop(ticket);
    assert_eq!(admission.pool(Resource::Memory).stats().used, 1500);
    drop(unsent);
    assert_eq!(admission.pool(Resource::Memory).stats().used, 0);
    assert!(admission.accounts().is_empty());
}
