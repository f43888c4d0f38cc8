//! Divides `--memory-limit` among its users.
//!
//! ```text
//! limit   | margin | caches | buffers |                  pool                  |
//! pool                                | footprint |            room            |
//! room                                            | next entry |   requests    |
//! ```
//!
//! The margin is for the allocator and the page cache. The buffers are the process itself, the log's backlog,
//! unpersisted versions, the change feed, auth tokens, and snapshots that are being written. The pool has no fixed shares:
//! memory that the state's [footprint](pontoon_store::state::Reader::footprint) does not take is available to requests.
//! That is the worst case. Requests also get the memory that the other users do not take
//! ([`Budget`](crate::admission::Budget)).

use crate::fraction::Fraction;

const MIB: u64 = 1 << 20;

/// The smallest supported limit. Below it, a few copies of the largest entries can get a member killed.
pub const SUPPORTED_LIMIT: u64 = 128 * MIB;
/// The memory of an idle member without data.
pub const PROCESS_BYTES: u64 = 16 * MIB;
/// The default size of the caches.
const DEFAULT_CACHE_BYTES: u64 = 128 * MIB;
/// The buffers are rarely all full, so a small member reserves less than this.
const MAX_BUFFER_BYTES: u64 = 128 * MIB;
/// The most that may wait at one stage of a write. A small member allows less.
const MAX_STAGE_BYTES: u64 = 32 * MIB;
/// Requests get this much even if the state is too large, so that clients can still delete it.
const MIN_REQUEST_BYTES: u64 = 32 * MIB;
/// The effect of the largest transaction of `ignore_value` puts, with the default request limits.
const MAX_COPY_BYTES: u64 = 384 * MIB;
/// Deleting a key takes up to this many times its footprint.
const DELETE_FACTOR: u64 = 3;

/// Shares of the limit. The default caches and the buffers shrink with a small limit, so that the pool keeps almost
/// half of it.
const MARGIN: Fraction = Fraction(1, 10);
const MAX_DEFAULT_CACHES: Fraction = Fraction(1, 4);
const MAX_BUFFERS: Fraction = Fraction(3, 16);
/// A member that catches up fills all three stages. They take half the share of the buffers, because it also
/// holds the entries that it is receiving, reading and writing.
const MAX_STAGE: Fraction = Fraction(1, 32);
/// Enough for 3,000 tokens with a limit of 128 MiB.
const MAX_TOKENS: Fraction = Fraction(1, 64);
/// Their expiry examines all tokens in one command.
const MAX_TOKEN_BYTES: u64 = 32 * MIB;
/// Caches allocate only as they fill, so oversized ones must not leave a small store without memory.
const MIN_POOL: Fraction = Fraction(1, 4);
/// The share of the pool for the footprint. Deletes use the rest until a compaction.
const MAX_INDEX: Fraction = Fraction(3, 4);
/// Shares of the room for the next entry. Requests therefore keep at least half of the room.
const MAX_COPIES: Fraction = Fraction(1, 5);
const MAX_DELETES: Fraction = Fraction(1, 2);

/// The memory limits of one member, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryPlan {
    limit: u64,
    caches: u64,
    pool: u64,
}

impl MemoryPlan {
    /// `cache_bytes` is `--cache-bytes`, if it is set.
    pub fn new(limit: u64, cache_bytes: Option<u64>) -> MemoryPlan {
        let caches = cache_bytes.unwrap_or(DEFAULT_CACHE_BYTES.min(MAX_DEFAULT_CACHES.of(limit)));
        let buffers = MAX_BUFFER_BYTES.min(MAX_BUFFERS.of(limit));
        let rest = (limit - MARGIN.of(limit) - buffers).saturating_sub(caches);
        let pool = rest.max(MIN_POOL.of(limit));
        MemoryPlan { limit, caches, pool }
    }

    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// The bytes that may wait at each stage of a write: for the log, for apply and for the engine.
    pub fn stage_bytes(&self) -> usize {
        MAX_STAGE_BYTES.min(MAX_STAGE.of(self.limit)) as usize
    }

    /// The memory for simple auth tokens.
    pub fn token_bytes(&self) -> usize {
        usize::try_from(MAX_TOKEN_BYTES.min(MAX_TOKENS.of(self.limit))).unwrap_or(usize::MAX)
    }

    /// The size of all caches together.
    pub fn cache_bytes(&self) -> u64 {
        self.caches
    }

    /// The memory that the state, the next entry and requests share.
    pub fn pool(&self) -> u64 {
        self.pool
    }

    /// The footprint above which NOSPACE is raised.
    pub fn index_limit(&self) -> u64 {
        MAX_INDEX.of(self.pool)
    }

    /// The memory for applying the next entry, while the state has this footprint.
    pub fn entry_bytes(&self, footprint: u64) -> u64 {
        let room = self.pool.saturating_sub(footprint);
        let copies = MAX_COPY_BYTES.min(MAX_COPIES.of(room));
        let deletes = footprint.saturating_mul(DELETE_FACTOR).min(MAX_DELETES.of(room));
        copies.max(deletes)
    }

    /// The memory for requests and responses, while the state has this footprint.
    pub fn request_bytes(&self, footprint: u64) -> u64 {
        let room = self.pool.saturating_sub(footprint);
        MIN_REQUEST_BYTES.max(room - self.entry_bytes(footprint))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_stay_below_90_percent_of_the_limit() {
        for limit in [512 * MIB, 4096 * MIB, 32_768 * MIB] {
            let plan = MemoryPlan::new(limit, None);
            for footprint in (0..=10).map(|tenths| plan.index_limit() / 10 * tenths) {
                let requests = plan.request_bytes(footprint);
                assert!(plan.cache_bytes() + 96 * MIB + footprint + requests <= limit / 10 * 9);
            }
        }
    }

    #[test]
    fn requests_get_the_memory_that_the_state_does_not_use() {
        let plan = MemoryPlan::new(32_768 * MIB, None);
        assert!(plan.request_bytes(MIB) > plan.limit() / 8 * 7);
        assert!(plan.request_bytes(plan.index_limit()) < plan.limit() / 8);
        assert_eq!(plan.request_bytes(u64::MAX), MIN_REQUEST_BYTES);
    }

    #[test]
    fn cache_bytes_override_the_default() {
        assert_eq!(MemoryPlan::new(256 * MIB, None).cache_bytes(), 64 * MIB);
        assert_eq!(MemoryPlan::new(4096 * MIB, None).cache_bytes(), 128 * MIB);
        let oversized = MemoryPlan::new(512 * MIB, Some(1024 * MIB));
        assert_eq!(
            (oversized.cache_bytes(), oversized.pool()),
            (1024 * MIB, 128 * MIB)
        );
    }
}
