//! Admission control: bounds what all clients use together, and shares it fairly.
//!
//! Each [`Resource`] has a [`Pool`]. Work takes a [`Permit`] from it first, and waits in a [`fair_queue`] if
//! there is none. A permit belongs to the [`Account`] of a connection, which belongs to a client: the user,
//! else the name in the certificate, else the address. A request keeps its memory in a [`Ticket`] until the
//! last byte of its response is sent.
//!
//! Accounts are estimates, so they only decide who waits. The memory of the process decides whether anyone must
//! ([`budget`]). As that memory runs out, the member takes these steps in order:
//!
//! 1. It shrinks its caches ([`monitor`]).
//! 2. It pauses reading from connections whose buffers it cannot pay for.
//! 3. Requests wait, except small ones, which have a reserve.
//! 4. New connections and watches, which cannot use the reserve, are refused after their wait.
//! 5. It closes connections of the client that holds the most ([`eviction`]), and finally those of a client
//!    whose small requests are refused.
//!
//! Every wait for memory has a time limit. A request acquires memory before a thread or the write window. A
//! response waits for one piece at a time, and its earlier pieces are freed without its help.
//!
//! Raft, apply and the member's own tasks have no account, so they never wait here.

mod account;
mod budget;
mod busy;
mod eviction;
mod fair_queue;
mod monitor;
mod pool;
mod tally;
#[cfg(test)]
mod tests;
mod ticket;
mod turns;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;

use self::account::WeakAccount;
pub use self::account::{Account, MAX_MEMORY_WAIT, Transfer};
pub use self::budget::Budget;
pub use self::fair_queue::{Demand, Need};
pub use self::monitor::MemorySource;
pub use self::pool::{Permit, Pool, PoolStats};
pub use self::tally::OpenWatch;
pub use self::ticket::{Ticket, Unsent};
use crate::metrics::ClientTable;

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
    /// The remaining activity of the connections that have closed.
    closed: Mutex<ClientTable>,
    /// Connections that were closed to free their memory.
    pub evictions: crate::metrics::Counter,
    eviction_warning: Mutex<pool::Warning>,
}

impl Admission {
    pub fn pool(&self, resource: Resource) -> &Pool {
        &self.pools[resource as usize]
    }

    /// The activity of all clients since the last call.
    pub fn take_activity(&self) -> ClientTable {
        let mut table = std::mem::take(&mut *self.closed.lock());
        self.accounts()
            .values()
            .for_each(|account| table.add(account.take_activity()));
        table
    }

    fn accounts(&self) -> BTreeMap<u64, Account> {
        let accounts = self.accounts.lock();
        let open = accounts
            .iter()
            .filter_map(|(id, weak)| Some((*id, weak.upgrade()?)));
        open.collect()
    }
}
