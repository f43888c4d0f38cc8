//! The clients of a run, and the checks of their history against the consistency guarantees.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pontoon_client::{Client, ClientError, Options};
use pontoon_proto::pb::etcdserverpb::{CompactionRequest, LeaseGrantRequest, PutRequest};
use pontoon_proto::pb::mvccpb::Event;
use pontoon_proto::pb::mvccpb::event::EventType;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::ledger::Ledger;
use super::network::{From, link};
use super::plan::{self, Plan};
use super::support::history::{Operation, Past};
use super::support::locks::{self, LockHistory};
use super::support::observer::{Observer, Received};
use super::support::rpc::put_request;
use super::support::watcher::watch;
use super::support::workload::Workload;
use super::support::{linearize, order};
use super::users::{GUEST, ROOT, Users, login};

/// Clients of the shared keys, per member.
const WORKERS: usize = 2;
const MAX_PAUSE_MS: u64 = 200;
/// The number of clients that contend for a lock. The same number campaign in an election.
const LOCKERS: usize = 2;
/// The pause between two acquisitions by the same client.
const LOCK_PAUSE: Duration = Duration::from_millis(500);
const LEASES: usize = 2;
const GUESTS: usize = 3;
/// In seconds.
const MAX_TTL: i64 = 3;
/// The fraction by which a member's clock may run faster than a client's, plus a margin for the simulation's
/// step size.
const MAX_DRIFT: f64 = 0.06;
/// How long a lease may survive after all faults are healed: several leaders may each restart its TTL.
pub const MAX_LEASE_LENGTH: Duration = Duration::from_secs(3 * MAX_TTL as u64 + 6);

/// The key of the lease that is abandoned before a lasting fault.
const ABANDONED: &str = "lease/abandoned";

/// A key with a lease that was kept alive for a while.
struct RenewedLease {
    key: String,
    ttl: Duration,
    /// When the last successful renewal was requested.
    renewed: Duration,
}

pub struct Clients {
    begin: Instant,
    endpoints: Vec<String>,
    /// `None` after the workload is stopped.
    keys: Option<Workload>,
    watchers: Vec<Observer>,
    tasks: Vec<JoinHandle<()>>,
    leases: Arc<Mutex<Vec<RenewedLease>>>,
    users: Users,
    /// Includes credentials if authentication is enabled.
    options: Options,
}

impl Clients {
    /// Starts the clients as tasks of the current runtime.
    pub fn start(plan: &Plan) -> Clients {
        let endpoint = |member| format!("unix://{}", link(From::Clients, member));
        let endpoints: Vec<String> = (0..plan.members).map(endpoint).collect();
        let begin = Instant::now();
        let leases = Arc::<Mutex<Vec<RenewedLease>>>::default();
        let has = |kind| plan.clients.contains(&kind);
        let mut tasks = Vec::new();
        let options = if has(plan::Clients::Users) {
            login(ROOT)
        } else {
            Options::default()
        };
        let client = |number| locks::client(&endpoints, number, options.clone());
        let rng = |number| StdRng::seed_from_u64(plan.seed + number as u64);
        if has(plan::Clients::Locks) {
            tasks.extend((0..2 * LOCKERS).map(|number| locks::take_part(client(number), number, LOCK_PAUSE)));
        }
        if has(plan::Clients::Leases) {
            tasks.extend((0..LEASES).map(|number| {
                tokio::spawn(run_lease_client(
                    client(number),
                    number,
                    rng(number),
                    begin,
                    leases.clone(),
                ))
            }));
        }
        let users = Users::new();
        if has(plan::Clients::Users) {
            tasks.push(tokio::spawn(users.clone().grant_and_revoke(client(0), rng(0))));
            tasks.extend((1..=GUESTS).map(|number| {
                let guest = locks::client(&endpoints, number, login(GUEST));
                tokio::spawn(users.clone().access_keys(guest, rng(number)))
            }));
        }
        let workers = if has(plan::Clients::Keys) { WORKERS } else { 0 };
        let watchers = if has(plan::Clients::Watchers) { 3 } else { 0 };
        let watch_from = |first: usize| {
            let first = first % endpoints.len();
            let mut endpoints = endpoints.clone();
            endpoints.rotate_left(first);
            Observer::start(endpoints, watch("k", "l", 1))
        };
        Clients {
            begin,
            keys: Some(Workload::start_with_pauses(
                &endpoints,
                workers,
                plan.seed,
                MAX_PAUSE_MS,
            )),
            watchers: (0..watchers).map(watch_from).collect(),
            tasks,
            leases,
            users,
            options,
            endpoints,
        }
    }

    /// Puts a key through this member.
    pub fn put(&self, member: usize, key: &str) -> impl Future<Output = Result<(), ClientError>> + use<> {
        self.put_value(member, key, b"")
    }

    pub fn put_value(
        &self,
        member: usize,
        key: &str,
        value: &[u8],
    ) -> impl Future<Output = Result<(), ClientError>> + use<> {
        let client = self.client(member);
        let request = put_request(key.as_bytes(), value);
        async move { client.put(request).await.map(drop) }
    }

    /// Grants a lease with a key, and never renews it.
    pub fn abandon_lease(&self, ttl: Duration) -> impl Future<Output = Result<(), ClientError>> + use<> {
        let (client, begin, leases) = (self.client(0), self.begin, self.leases.clone());
        async move {
            let lease = hold_lease(&client, ABANDONED, ttl.as_secs() as i64, begin, Duration::ZERO).await?;
            leases.lock().push(lease);
            Ok(())
        }
    }

    pub fn has_abandoned_lease(&self, ledger: &Ledger) -> bool {
        !Clients::expired_leases(ledger).contains_key(ABANDONED)
    }

    /// A client of one member.
    pub fn client(&self, member: usize) -> Arc<Client> {
        self.client_of(&[member], self.options.timeout)
    }

    /// A client that tries these members in order.
    pub fn client_of(&self, members: &[usize], timeout: Duration) -> Arc<Client> {
        let endpoints = members.iter().map(|member| self.endpoints[*member].clone());
        let mut options = self.options.clone();
        options.timeout = timeout;
        locks::client(&Vec::from_iter(endpoints), 0, options)
    }

    /// A client of all members but one.
    pub fn client_of_others(&self, member: usize) -> Arc<Client> {
        let mut others = self.endpoints.clone();
        others.remove(member);
        locks::client(&others, 0, self.options.clone())
    }

    /// Compacts the history, but keeps every revision that a watcher still needs.
    pub fn compact(&self, newest: i64, member: usize) -> impl Future<Output = ()> + use<> {
        let seen = self.watchers.iter().map(Observer::up_to);
        let revision = seen.fold(newest, i64::min);
        let client = self.client(member);
        async move {
            let request = CompactionRequest {
                revision,
                physical: false,
            };
            if revision > 1 {
                // The revision may be compacted already, or the member may be down.
                let _ = client.compact(request).await;
            }
        }
    }

    /// Stops the lock, lease and RBAC clients.
    pub fn stop(&mut self) {
        self.tasks.drain(..).for_each(|task| task.abort());
    }

    /// Stops the clients of the shared keys, and returns their operations.
    pub fn stop_keys(&mut self) -> impl Future<Output = Vec<Operation>> + use<> {
        let keys = self.keys.take();
        async move {
            match keys {
                Some(keys) => keys.finish().await.operations(),
                None => Vec::new(),
            }
        }
    }

    /// Waits until the watchers have reached revision `newest`, and returns their events.
    pub fn finish_watchers(
        &mut self,
        timeout: Duration,
        newest: i64,
    ) -> impl Future<Output = Vec<Received>> + use<> {
        let watchers = std::mem::take(&mut self.watchers);
        let finish = move |watcher: Observer| watcher.finish(timeout, newest);
        futures::future::join_all(watchers.into_iter().map(finish))
    }

    /// Checks the clients' history against the changes that the members applied.
    pub fn check(
        &self,
        operations: &[Operation],
        watchers: &[Received],
        ledger: &Ledger,
    ) -> Result<(), String> {
        let mut past = Past::new(ledger.states("k"));
        past.is_partial = true;
        let places = order::check(operations, &past)?;
        linearize::check(operations, &places)?;
        watchers
            .iter()
            .for_each(|received| received.check(&past, |_| true));
        let mut locks = LockHistory::default();
        for (at, event) in ledger.events() {
            if ledger.is_near_shutdown(at) {
                locks.add_during_shutdown(event);
            } else {
                locks.add(event);
            }
        }
        locks.check().map(drop)
    }

    /// Stops the changes of roles. Below feature level 5, a login or write is rejected if any role changes
    /// while it is in the log, so with slow disks, continuous changes can delay it indefinitely.
    pub fn freeze_roles(&self) {
        self.users.freeze();
    }

    /// Checks that permissions were enforced. Returns the numbers of permitted and denied requests.
    pub fn check_users(&self) -> Result<(usize, usize), String> {
        self.users.check()
    }

    /// When each client lease expired, by its key.
    fn expired_leases(ledger: &Ledger) -> BTreeMap<String, Duration> {
        let deleted = ledger
            .events()
            .filter(|(_, event)| event.r#type() == EventType::Delete);
        let key = |event: &Event| {
            event
                .kv
                .as_ref()
                .map(|kv| String::from_utf8_lossy(&kv.key).into_owned())
        };
        deleted
            .filter_map(|(at, event)| Some((key(event)?, at)))
            .collect()
    }

    /// Whether any lease that was kept alive still exists.
    pub fn has_lease(&self, ledger: &Ledger) -> bool {
        let ended = Clients::expired_leases(ledger);
        let leases = self.leases.lock();
        leases.iter().any(|lease| !ended.contains_key(&lease.key))
    }

    /// Checks that every lease expired, and none too early. Returns the number of leases.
    pub fn check_leases(&self, ledger: &Ledger) -> Result<usize, String> {
        let ended = Clients::expired_leases(ledger);
        let leases = self.leases.lock();
        for RenewedLease { key, ttl, renewed } in &*leases {
            let earliest = *renewed + ttl.mul_f64(1.0 - MAX_DRIFT);
            match ended.get(key) {
                Some(at) if *at < earliest => {
                    return Err(format!(
                        "{key} was renewed at {renewed:?} for {ttl:?}, but expired at {at:?}"
                    ));
                }
                Some(_) => {}
                None => {
                    return Err(format!(
                        "{key} was renewed at {renewed:?} for {ttl:?}, but never expired"
                    ));
                }
            }
        }
        Ok(leases.len())
    }
}

/// Grants leases, keeps each alive for a while, and then lets it expire.
async fn run_lease_client(
    client: Arc<Client>,
    number: usize,
    mut rng: StdRng,
    begin: Instant,
    leases: Arc<Mutex<Vec<RenewedLease>>>,
) {
    for count in 0..u64::MAX {
        let ttl = rng.random_range(2..=MAX_TTL);
        let end = begin.elapsed() + Duration::from_millis(rng.random_range(0..8_000));
        let key = format!("lease/{number}/{count}");
        if let Ok(lease) = hold_lease(&client, &key, ttl, begin, end).await {
            leases.lock().push(lease);
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(100..2_000))).await;
    }
}

async fn hold_lease(
    client: &Client,
    key: &str,
    ttl: i64,
    begin: Instant,
    end: Duration,
) -> Result<RenewedLease, ClientError> {
    let mut renewed = begin.elapsed();
    let granted = client.lease_grant(LeaseGrantRequest { ttl, id: 0 }).await?;
    let attached = PutRequest {
        lease: granted.id,
        ..put_request(key.as_bytes(), b"")
    };
    client.put(attached).await?;
    let ttl = Duration::from_secs(granted.ttl.unsigned_abs());
    while begin.elapsed() < end {
        tokio::time::sleep(ttl / 3).await;
        let requested = begin.elapsed();
        match client.lease_keep_alive_once(granted.id).await {
            Ok(response) if response.ttl > 0 => renewed = requested,
            Ok(_) => break,
            Err(_) => {}
        }
    }
    Ok(RenewedLease {
        key: key.to_string(),
        ttl,
        renewed,
    })
}
