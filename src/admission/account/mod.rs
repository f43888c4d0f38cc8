//! The account of one client connection, its permits, and the member's table of accounts. These refer to each
//! other, so that a permit or an account can release itself.

mod calls;
mod permit;
mod table;

use std::fmt;
use std::hash::{BuildHasher, Hash};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use pontoon_proto::error::Error;
use pontoon_proto::pb::pontoon::client::ClientActivity;

pub use self::permit::Permit;
pub use self::table::Admission;
use super::eviction::Sample;
use super::fair_queue::{Demand, Grant, LAST, Need, Owner, SMALL_COST};
use super::pool::Pool;
use super::resource::Resource;
use super::tally::Tally;
use crate::metrics::ClientId;

/// The name is stored with every version, so it is truncated to X.509's limit for a common name.
const MAX_NAME_CHARS: usize = 64;
/// How long a request waits for memory.
pub const MAX_MEMORY_WAIT: Duration = Duration::from_secs(10);
/// The most that one read or poll counts toward its client's turns. Its duration includes any wait for the store's
/// lock or for a core, and a flood of short reads would take seconds to catch up with such a wait.
const MAX_WEIGHED_TIME: Duration = Duration::from_millis(10);
/// The queue grants only shared memory, so a waiting demand also retries the reserve, with this backoff.
const FIRST_RETRY: Duration = Duration::from_millis(10);
const MAX_RETRY: Duration = Duration::from_millis(500);
/// The most that a connection's waiting messages may park. This is half of its HTTP/2 window, so that they
/// never block its other streams.
const MAX_PARKED_BYTES: u64 = 4 << 20;

/// Acquires resources for one connection. Cheap to clone.
#[derive(Clone)]
pub struct Account(Arc<Inner>);

struct WeakAccount(Weak<Inner>);

struct Inner {
    admission: Arc<Admission>,
    id: u64,
    name: String,
    address: String,
    /// The user of the latest authenticated request.
    user: Mutex<String>,
    /// A hash of the user, or else of the name.
    client: AtomicU64,
    held: [AtomicU64; Resource::ALL.len()],
    parked: AtomicU64,
    /// See [`Account::unread`].
    unread: AtomicU64,
    /// The number of [`Transfer`]s, and the bytes that they have moved so far.
    transfers: AtomicU64,
    moved: AtomicU64,
    /// The number of [`Stepping`] uploads.
    stepping: AtomicU32,
    /// The duration of the latest read, in microseconds.
    read_time: AtomicU64,
    /// The calls of [`Account::record_burst`] in the current poll.
    bursts: AtomicU32,
    tally: Tally,
    /// Selects the [sample](calls) of a busy connection.
    sampled_calls: AtomicU64,
    is_evicted: AtomicBool,
    connection: AtomicWaker,
}

impl Account {
    /// Opens the account of a client that has no certificate.
    pub fn open(admission: &Arc<Admission>, address: &str) -> Account {
        Account::open_named(admission, address, address)
    }

    /// `name` is the common name in the client's certificate.
    pub fn open_named(admission: &Arc<Admission>, address: &str, name: &str) -> Account {
        let id = admission.last_account.fetch_add(1, Relaxed);
        let inner = Arc::new(Inner {
            admission: admission.clone(),
            id,
            name: name.chars().take(MAX_NAME_CHARS).collect(),
            address: address.to_string(),
            user: Mutex::default(),
            client: hash(name).into(),
            held: Default::default(),
            parked: AtomicU64::default(),
            unread: AtomicU64::default(),
            transfers: AtomicU64::default(),
            stepping: AtomicU32::default(),
            moved: AtomicU64::default(),
            read_time: AtomicU64::default(),
            bursts: AtomicU32::default(),
            tally: Tally::default(),
            // Connections that send the same calls must not have the same ones sampled.
            sampled_calls: hash(id).into(),
            is_evicted: AtomicBool::default(),
            connection: AtomicWaker::new(),
        });
        let weak = WeakAccount(Arc::downgrade(&inner));
        admission.accounts.lock().insert(inner.id, weak);
        Account(inner)
    }

    /// An account without limits, for work that no client has requested.
    pub fn unlimited() -> Account {
        Account::open(&Arc::default(), "")
    }

    /// Identifies the client in the history of keys, whether or not authentication is enabled.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    pub fn address(&self) -> &str {
        &self.0.address
    }

    /// The common name in the client's certificate, if it has one.
    pub fn common_name(&self) -> Option<&str> {
        Some(self.name()).filter(|name| *name != self.address())
    }

    /// The user of the connection's latest authenticated request.
    pub fn user(&self) -> Option<String> {
        Some(self.0.user.lock().clone()).filter(|user| !user.is_empty())
    }

    /// Charges the connection's later demands to an authenticated user.
    pub fn set_user(&self, user: &str) {
        if !user.is_empty() && self.0.client.swap(hash(user), Relaxed) != hash(user) {
            *self.0.user.lock() = user.chars().take(MAX_NAME_CHARS).collect();
        }
    }

    #[inline]
    pub fn tally(&self) -> &Tally {
        &self.0.tally
    }

    /// A permit for no memory, which can [grow](Permit::try_grow_to).
    pub fn no_memory(&self) -> Permit {
        Permit::empty(self.clone(), Resource::Memory)
    }

    /// The most memory that one request can wait for.
    pub fn max_memory(&self) -> u64 {
        self.pool(Resource::Memory).max_permit()
    }

    /// Acquires a resource, unless that would mean waiting.
    pub fn try_acquire(&self, resource: Resource, cost: u64) -> Option<Permit> {
        let mut permit = Permit::empty(self.clone(), resource);
        permit.try_add(Demand::of(cost)).then_some(permit)
    }

    /// Waits for a resource. `weight` is what the demand counts toward the client's turns.
    pub async fn acquire(&self, resource: Resource, cost: u64, weight: u64) -> Result<Permit, Error> {
        let demand = Demand {
            weight,
            ..Demand::of(cost)
        };
        let mut permit = Permit::empty(self.clone(), resource);
        if !permit.try_add(demand) {
            self.tally().waits.add(1);
            let grant = self.pool(resource).wait(self.owner(), demand).await;
            permit.add(grant.ok_or_else(|| self.refuse(resource))?);
        }
        Ok(permit)
    }

    /// Waits for memory, for a limited time. It is a promise until the permit is [settled](Permit::settle).
    pub async fn memory(&self, demand: Demand) -> Result<Permit, Error> {
        self.memory_within(MAX_MEMORY_WAIT, demand).await
    }

    pub(super) async fn memory_within(&self, limit: Duration, demand: Demand) -> Result<Permit, Error> {
        let demand = demand.promise(true);
        let mut permit = self.no_memory();
        if !permit.try_add(demand) {
            // Boxed, because most callers never wait.
            let grant = Box::pin(tokio::time::timeout(limit, self.wait_for_memory(demand))).await;
            permit.add(grant.ok().flatten().ok_or_else(|| self.refuse_memory(demand))?);
        }
        Ok(permit)
    }

    fn refuse_memory(&self, demand: Demand) -> Error {
        // Such a request is refused only if its client has used up its share of the reserve.
        let is_flood = demand.need == Need::Request && demand.cost <= SMALL_COST;
        if is_flood && self.pool(Resource::Memory).is_critical() {
            self.evict("memory is nearly exhausted, and its client has too many concurrent requests");
        }
        self.refuse(Resource::Memory)
    }

    async fn wait_for_memory(&self, demand: Demand) -> Option<Grant> {
        let pool = self.pool(Resource::Memory);
        let parked = if demand.cost > SMALL_COST {
            demand.parked
        } else {
            0
        };
        let others = self.0.parked.fetch_add(parked, Relaxed);
        let _parked = Parked(self, parked);
        if demand.cost > pool.max_permit() || (others > 0 && parked > 0 && others + parked > MAX_PARKED_BYTES)
        {
            return None;
        }
        self.tally().waits.add(1);
        // A very large demand may never fit, so it must not block the others at the front of the queue.
        let weight = if demand.cost > pool.limits().reserve {
            LAST
        } else {
            demand.weight
        };
        let retries = async {
            let mut delay = FIRST_RETRY;
            loop {
                tokio::time::sleep(delay).await;
                if let Some(grant) = pool.try_acquire(self.owner(), demand) {
                    return grant;
                }
                delay = MAX_RETRY.min(2 * delay);
            }
        };
        tokio::select! {
            biased;
            grant = pool.wait(self.owner(), Demand { weight, ..demand }) => grant,
            grant = retries => Some(grant),
        }
    }

    /// Charges memory that cannot wait, out of turn. If memory is exhausted, the caller must free it.
    pub fn overdraw(&self, demand: Demand) -> Result<Permit, Error> {
        self.try_overdraw(demand)
            .ok_or_else(|| self.refuse(Resource::Memory))
    }

    /// Like [`overdraw`](Self::overdraw), for a caller that tries again instead of refusing a request.
    pub fn try_overdraw(&self, demand: Demand) -> Option<Permit> {
        let mut permit = self.no_memory();
        permit.add(self.pool(Resource::Memory).try_overdraw(self.owner(), demand)?);
        Some(permit)
    }

    /// Whether demands for shared memory have to wait.
    pub fn is_memory_short(&self) -> bool {
        self.pool(Resource::Memory).is_exhausted()
    }

    /// Counts bytes from the client. Those of a waiting request pile up without a permit.
    pub fn record_received(&self, bytes: u64) {
        self.tally().received_bytes.add(bytes);
        if self.is_memory_short() {
            self.pool(Resource::Memory).record_growth(bytes);
        }
    }

    /// Records that the connection had more requests than it may read at once.
    pub fn record_burst(&self) {
        self.0.bursts.fetch_add(1, Relaxed);
    }

    pub(super) fn take_bursts(&self) -> u32 {
        self.0.bursts.swap(0, Relaxed)
    }

    /// The memory of the requests that the connection's streams have buffered. The connection pays for it before
    /// it reads more.
    pub fn unread(&self) -> &AtomicU64 {
        &self.0.unread
    }

    /// Waits for a slot on the threads for reads. The duration of a read is unknown in advance, so it first
    /// weighs as much as the connection's previous one.
    pub async fn read_slot(&self, threads: Resource) -> Result<ReadSlot, Error> {
        let weight = self.0.read_time.load(Relaxed) + 1;
        Ok(ReadSlot {
            _permit: self.acquire(threads, 1, weight).await?,
            account: self.clone(),
            threads,
            weight,
        })
    }

    /// Records a refusal. Clients match the exact text of the error, so the details go to the log.
    pub fn refuse(&self, resource: Resource) -> Error {
        let pool = self.pool(resource);
        self.tally().refusals.add(1);
        if pool.count_refusal() {
            let stats = pool.stats();
            tracing::warn!(
                client = self.name(),
                user = self.user(),
                pool = resource.name(),
                limit = stats.capacity,
                refusals = stats.refusals,
                "refused a request with \"too many requests\": {}",
                resource.remedy()
            );
        }
        Error::TooManyRequests
    }

    /// Marks the connection as waiting for its client to send or to read.
    pub fn start_transfer(&self) -> Transfer {
        self.0.transfers.fetch_add(1, Relaxed);
        Transfer(self.clone())
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.is_evicted.load(Relaxed)
    }

    pub(super) fn wake_on_close(&self, waker: &Waker) {
        self.0.connection.register(waker);
    }

    /// Closes the connection. Returns whether it was still open.
    pub fn close(&self) -> bool {
        let was_open = !self.0.is_evicted.swap(true, Relaxed);
        self.0.connection.wake();
        was_open
    }

    /// Closes the connection to free its memory, and logs the reason.
    pub fn evict(&self, reason: &str) {
        if !self.close() {
            return;
        }
        let admission = &self.0.admission;
        self.tally().refusals.add(1);
        admission.evictions.increment();
        if admission.eviction_warning.lock().allow() {
            tracing::warn!(
                client = self.name(),
                user = self.user(),
                held_bytes = self.held_memory(),
                evictions = admission.evictions.get(),
                reason,
                "closed a client connection"
            );
        }
    }

    pub(super) fn take_activity(&self) -> ClientActivity {
        ClientActivity {
            connections: 1,
            memory_bytes: self.held_memory(),
            ..self.0.take_activity()
        }
    }

    pub(super) fn sample(&self) -> Sample {
        Sample {
            owner: self.owner(),
            held: self.held_memory(),
            is_transferring: self.0.transfers.load(Relaxed) > 0,
            is_stepping: self.0.stepping.load(Relaxed) > 0,
            moved: self.0.moved.load(Relaxed),
        }
    }

    pub(super) fn pool(&self, resource: Resource) -> &Pool {
        self.0.admission.pool(resource)
    }

    pub(super) fn owner(&self) -> Owner {
        Owner {
            client: self.0.client.load(Relaxed),
            connection: self.0.id,
        }
    }

    pub(super) fn record_grant(&self, resource: Resource, grant: Grant) {
        self.0.held[resource as usize].fetch_add(grant.total(), Relaxed);
    }

    pub(super) fn release(&self, resource: Resource, grant: Grant) {
        self.0.held[resource as usize].fetch_sub(grant.total(), Relaxed);
        self.pool(resource).release(self.0.id, grant);
    }

    fn held_memory(&self) -> u64 {
        self.0.held[Resource::Memory as usize].load(Relaxed)
    }
}

pub(super) fn weight_of(took: Duration) -> u64 {
    took.min(MAX_WEIGHED_TIME).as_micros() as u64
}

fn hash(client: impl Hash) -> u64 {
    foldhash::quality::FixedState::default().hash_one(client)
}

impl PartialEq for Account {
    fn eq(&self, other: &Account) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Account({:?})", self.name())
    }
}

impl Inner {
    fn client_id(&self) -> ClientId {
        let common_name = if self.name == self.address { "" } else { &self.name };
        [
            self.user.lock().clone(),
            self.address.clone(),
            common_name.to_string(),
        ]
    }

    fn take_activity(&self) -> ClientActivity {
        let [user, address, common_name] = self.client_id();
        ClientActivity {
            user,
            address,
            common_name,
            ..self.tally.take()
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if !self.address.is_empty() && self.tally.is_active() {
            self.admission.closed.lock().add(self.take_activity());
        }
        self.admission.accounts.lock().remove(&self.id);
    }
}

impl WeakAccount {
    pub fn upgrade(&self) -> Option<Account> {
        self.0.upgrade().map(Account)
    }
}

/// A slot on the threads for reads.
pub struct ReadSlot {
    _permit: Permit,
    account: Account,
    threads: Resource,
    weight: u64,
}

impl ReadSlot {
    /// Charges the time that the read took beyond its weight. Otherwise a client that opens a connection for each
    /// read would never use up its turn.
    pub fn release(self, took: Duration) {
        let account = &self.account;
        account.tally().read_us.add(took.as_micros() as u64);
        let micros = weight_of(took);
        account.0.read_time.store(micros, Relaxed);
        let excess = micros.saturating_sub(self.weight);
        account.pool(self.threads).charge(account.owner(), excess);
    }
}

struct Parked<'a>(&'a Account, u64);

impl Drop for Parked<'_> {
    fn drop(&mut self) {
        self.0.0.parked.fetch_sub(self.1, Relaxed);
    }
}

/// Bytes that the client has yet to send or to read.
pub struct Transfer(Account);

impl Transfer {
    pub fn advance(&self, bytes: usize) {
        self.0.0.moved.fetch_add(bytes as u64, Relaxed);
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.0.0.transfers.fetch_sub(1, Relaxed);
    }
}

/// An upload that waits for [a step](super::Ticket::add_step), or is the finisher.
#[derive(Debug)]
pub(super) struct Stepping(Account);

impl Stepping {
    pub fn new(account: &Account) -> Stepping {
        account.0.stepping.fetch_add(1, Relaxed);
        Stepping(account.clone())
    }
}

impl Drop for Stepping {
    fn drop(&mut self) {
        self.0.0.stepping.fetch_sub(1, Relaxed);
    }
}

/// Counts as one of a connection's watches until it is dropped.
pub struct OpenWatch(Account);

impl OpenWatch {
    pub fn new(account: &Account) -> OpenWatch {
        account.tally().watches.fetch_add(1, Relaxed);
        OpenWatch(account.clone())
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        self.0.tally().watches.fetch_sub(1, Relaxed);
    }
}
