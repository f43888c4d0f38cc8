//! The memory of the voters, which limits the effect of an entry.
//!
//! Every voter must be able to apply and replay a committed entry. Members report their memory pools in their
//! replies to probes, and the leader writes what the smallest voter's pool can take into each command. It
//! assumes its own footprint for all voters, because a lagging one has that state by the time that it applies
//! the command.
//!
//! **Large commands take turns.** The footprint does not include the entries that are still in the log, so
//! only one of those may use the free memory. A command first gets [`MIN_EFFECT`]. If apply refuses it, its
//! proposer repeats it as a *large* command, which the leader accepts once it has applied the previous one.
//! No estimate is involved, so a small command never waits for a turn.
//!
//! Read replicas and learners do not count, because the cluster does not depend on them. A learner that is
//! too small stops catching up, and so is not promoted.
//!
//! A report stays valid until its member sends another or is removed. Each member stores the pools of the
//! other voters in its data directory, so that a voter that is down still counts after they restart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use pontoon_proto::pb::pontoon::peer::ProbeReply;
use pontoon_store::state::{GcPace, Reader};
use tokio::sync::watch;

use crate::fraction::Fraction;

/// A member's fixed buffers cover an entry with this effect.
pub const MIN_EFFECT: u64 = 4 << 20;
/// Refuses every delete. A limit of 0 would mean no limit.
const NO_EFFECT: u64 = 1;
/// The share of the free memory that a large command may use. Requests are granted up to half of that memory, so
/// the largest entry may take a part of the memory limit's margin.
const MAX_EFFECT: Fraction = Fraction(3, 5);
/// A state up to this share of the pool leaves room to load the largest snapshot.
const SMALL_STATE: Fraction = Fraction(1, 8);
/// The buffers and caches of a second engine grow with its snapshot, up to about this size.
const SECOND_ENGINE_BYTES: u64 = 16 << 20;
/// The number of deleted keys that may await a compaction after the pool is exhausted.
const MAX_OVERDRAWN_KEYS: u64 = 100_000;

/// Returns the memory that this member has for its state, entries and requests.
pub type OwnPool = Arc<dyn Fn() -> u64 + Send + Sync>;
/// Memory pools by member ID.
pub type Pools = BTreeMap<u64, u64>;

pub struct Capacity {
    reader: Reader,
    pool: OwnPool,
    peers: Mutex<Pools>,
    voter_pools: watch::Sender<Pools>,
    /// The smallest of `voter_pools`.
    smallest_pool: AtomicU64,
}

impl Capacity {
    /// `voter_pools` are those of the other voters, as this member's previous run stored them.
    pub fn new(reader: Reader, pool: OwnPool, voter_pools: Pools) -> Capacity {
        Capacity {
            reader,
            pool,
            peers: Mutex::new(voter_pools.clone()),
            smallest_pool: smallest(&voter_pools).into(),
            voter_pools: watch::Sender::new(voter_pools),
        }
    }

    pub fn pool(&self) -> u64 {
        (self.pool)()
    }

    /// The pools of the other voters.
    pub fn voter_pools(&self) -> watch::Receiver<Pools> {
        self.voter_pools.subscribe()
    }

    /// The limit for a large command that is appended now.
    pub fn max_effect(&self) -> u64 {
        let pool = self.pool().min(self.smallest_pool.load(Ordering::Relaxed));
        max_effect(pool.saturating_sub(self.reader.footprint()), || {
            self.reader.store().reclaimable_keys()
        })
    }

    pub fn record(&self, peer: u64, reply: &ProbeReply) {
        self.peers.lock().insert(peer, reply.memory_pool);
        // A member with more memory than its peer would defer the collection that allows deletes again.
        if self.max_effect() == NO_EFFECT {
            self.reader.request_gc(GcPace::Quick);
        }
    }

    /// Brings the limit up to date with the membership and the reports. The supervisor calls this at every
    /// poll.
    pub fn update(&self, members: &BTreeSet<u64>, voter_sets: &[BTreeSet<u64>]) {
        // Raft has not published its membership yet.
        if members.is_empty() {
            return;
        }
        let mut peers = self.peers.lock();
        peers.retain(|id, _| members.contains(id));
        let pools = peers.iter().map(|(id, pool)| (*id, *pool));
        let pools = pools.filter(|(id, _)| voter_sets.iter().any(|set| set.contains(id)));
        // This runs at every poll, so unchanged pools must not notify the receivers.
        let is_unchanged = pools
            .clone()
            .eq(self.voter_pools.borrow().iter().map(|(id, pool)| (*id, *pool)));
        if !is_unchanged {
            let pools = pools.collect();
            self.smallest_pool.store(smallest(&pools), Ordering::Relaxed);
            self.voter_pools.send_replace(pools);
        }
    }

    /// Whether this member must release its state before it loads a snapshot.
    ///
    /// The snapshot's footprint is unknown until it is loaded. The sender's is no bound, because the snapshot is older.
    pub fn must_release_state(&self, snapshot_bytes: u64) -> bool {
        self.reader.footprint() + SECOND_ENGINE_BYTES.min(snapshot_bytes / 2) > SMALL_STATE.of(self.pool())
    }
}

fn smallest(pools: &Pools) -> u64 {
    pools.values().copied().fold(u64::MAX, u64::min)
}

/// The largest effect that fits into `room`, the part of a pool that the state leaves.
///
/// Deletes grow the state, so without room they must eventually wait for a compaction.
fn max_effect(room: u64, reclaimable_keys: impl FnOnce() -> u64) -> u64 {
    if room == 0 && reclaimable_keys() > MAX_OVERDRAWN_KEYS {
        return NO_EFFECT;
    }
    MIN_EFFECT.max(MAX_EFFECT.of(room))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_member_can_delete_between_compactions() {
        assert_eq!(max_effect(100 << 20, || u64::MAX), 60 << 20);
        assert_eq!(max_effect(0, || MAX_OVERDRAWN_KEYS), MIN_EFFECT);
        assert_eq!(max_effect(0, || MAX_OVERDRAWN_KEYS + 1), NO_EFFECT);
    }
}
