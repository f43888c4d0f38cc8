//! All pools and accounts of a member.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;

use super::{Account, WeakAccount};
use crate::admission::pool::{self, Pool};
use crate::admission::resource::Resource;
use crate::metrics::ClientTable;
use crate::metrics::call_table::CallTables;

/// The pools and accounts of one member. A pool is unlimited until its capacity is set.
#[derive(Default)]
pub struct Admission {
    pools: [Pool; Resource::ALL.len()],
    pub(super) accounts: Mutex<BTreeMap<u64, WeakAccount>>,
    pub(super) last_account: AtomicU64,
    /// The remaining activity of the connections that have closed.
    pub(super) closed: Mutex<ClientTable>,
    pub(super) calls: Mutex<CallTables>,
    /// Connections that were closed to free their memory.
    pub evictions: crate::metrics::Counter,
    pub(super) eviction_warning: Mutex<pool::Warning>,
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
        let calls = std::mem::take(&mut *self.calls.lock());
        calls.move_into(&mut table);
        table
    }

    pub(in crate::admission) fn accounts(&self) -> BTreeMap<u64, Account> {
        let accounts = self.accounts.lock();
        let open = accounts
            .iter()
            .filter_map(|(id, weak)| Some((*id, weak.upgrade()?)));
        open.collect()
    }
}
