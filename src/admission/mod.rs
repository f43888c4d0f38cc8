//! Admission control: bounds what all clients use together, and shares it fairly.
//!
//! Each [`Resource`] has a [`Pool`]. Work takes a [`Permit`] from it first, and waits in a [`fair_queue`] if
//! there is none. A permit belongs to the [`Account`] of a connection, which belongs to a client: the user,
//! else the name in the certificate, else the address. A request keeps its memory in a [`Ticket`] until the
//! last byte of its response is sent. A connection that holds memory and does not make progress is closed
//! when another one needs that memory ([`eviction`]).
//!
//! Three rules prevent deadlocks. A request acquires memory first, and then a thread or the write window. A
//! read that needs more memory does not wait for it: it releases what it has, and starts again. Work that
//! cannot start again goes first, and may overdraw the pool a little.
//!
//! Raft, apply and the member's own tasks have no account, so they never wait here.

mod account;
mod eviction;
mod fair_queue;
mod pool;
#[cfg(test)]
mod tests;
mod ticket;
mod turns;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pontoon_proto::poison::IgnorePoison;

use self::account::WeakAccount;
pub use self::account::{Account, Transfer};
use self::eviction::{Stalls, excess_holders};
pub use self::pool::{Permit, Pool, PoolStats};
pub use self::ticket::{Ticket, Unsent};

/// How often the memory pool is resized, and stalled connections are looked for.
const MONITOR_INTERVAL: Duration = Duration::from_millis(250);
/// A request starves if it waits for longer than it takes to evict stalled connections.
const STARVATION: Duration = Duration::from_secs(6);

/// Something that clients compete for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    /// Bytes of connections, requests, responses and watches.
    Memory,
    /// Slots on the threads for long reads.
    Reads,
    /// Slots on the threads for bulk reads.
    BulkReads,
    /// Turns of the connections that keep a thread busy.
    BusyConnections,
    /// Threads for checksums of the whole store.
    Hashes,
    /// Slots for hashing passwords.
    Passwords,
    /// The write window: the work of the writes that are proposed and not applied yet.
    Writes,
}

impl Resource {
    pub const ALL: [Resource; 7] = [
        Self::Memory,
        Self::Reads,
        Self::BulkReads,
        Self::BusyConnections,
        Self::Hashes,
        Self::Passwords,
        Self::Writes,
    ];

    /// The name in metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Reads => "reads",
            Self::BulkReads => "bulk_reads",
            Self::BusyConnections => "busy_connections",
            Self::Hashes => "hashes",
            Self::Passwords => "passwords",
            Self::Writes => "writes",
        }
    }

    /// What to do if requests are refused for lack of this resource.
    fn remedy(self) -> &'static str {
        match self {
            Self::Memory => {
                "reduce the client's concurrency, or give this member more memory (--memory-limit)"
            }
            Self::Reads | Self::BulkReads | Self::BusyConnections | Self::Hashes | Self::Passwords => {
                "reduce the client's concurrency, or give this member more cores"
            }
            Self::Writes => "reduce the client's concurrency, and check for slow disks with pontoon doctor",
        }
    }
}

/// The pools and accounts of one member. A pool is unlimited until its capacity is set.
#[derive(Default)]
pub struct Admission {
    pools: [Pool; Resource::ALL.len()],
    accounts: Mutex<BTreeMap<u64, WeakAccount>>,
    last_account: AtomicU64,
    /// Connections that were closed to free their memory.
    pub evictions: crate::metrics::Counter,
}

impl Admission {
    pub fn pool(&self, resource: Resource) -> &Pool {
        &self.pools[resource as usize]
    }

    /// Sets the memory for clients. Waiting requests and overdrafts each take up to a sixteenth of the pool's
    /// capacity on top of it, so the capacity is eight ninths.
    pub fn set_memory(&self, bytes: u64) {
        self.pool(Resource::Memory).set_capacity(bytes / 9 * 8);
    }

    /// Keeps the memory pool at the size that `memory` returns, and evicts stalled connections while it is
    /// short. Runs until it is aborted.
    pub async fn monitor(self: Arc<Self>, memory: impl Fn() -> u64) {
        let mut stalls = Stalls::default();
        loop {
            self.set_memory(memory());
            let pool = self.pool(Resource::Memory);
            let shortage = pool.take_shortage();
            let PoolStats { used, capacity, .. } = pool.stats();
            // Stalls are timed before the pool is full, so that the first waiter does not pay for that.
            let accounts = if shortage > 0 || used > capacity / 4 {
                self.accounts()
            } else {
                BTreeMap::new()
            };
            let samples: Vec<_> = accounts.values().map(Account::sample).collect();
            for id in stalls.victims(&samples, shortage) {
                accounts[&id].evict("it holds memory that other requests need, and transfers too slowly");
            }
            for id in excess_holders(&samples, &pool.waiting_for(STARVATION), capacity) {
                accounts[&id].evict("its client holds most of the memory, and another client needs some");
            }
            drop(accounts);
            tokio::time::sleep(MONITOR_INTERVAL).await;
        }
    }

    fn accounts(&self) -> BTreeMap<u64, Account> {
        let accounts = self.accounts.lock().ignore_poison();
        let open = accounts
            .iter()
            .filter_map(|(id, weak)| Some((*id, weak.upgrade()?)));
        open.collect()
    }
}
