//! How long a read will take, estimated from the index before it begins. The server runs reads of each size apart, so
//! that none waits behind a larger one.
//!
//! The index does not know how large values are. A read that meets more bytes than its size allows gives up, and is made
//! again as one of the next size.

use super::chunks::is_in_key_order;
use crate::mvcc::{KeyRange, Store};
use crate::pb::etcdserverpb::request_op::Request;
use crate::pb::etcdserverpb::{RangeRequest, TxnRequest};

/// Reading more keys than this takes longer than some tens of microseconds.
const MAX_SHORT_KEYS: usize = 64;
/// And more than this longer than some milliseconds.
const MAX_LONG_KEYS: usize = 10_000;
/// The length of a gRPC message has four bytes.
const MAX_RESPONSE_GIB: u64 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadSize {
    /// A few keys.
    Short,
    /// A list, a page or a count.
    Long,
    /// A large part of the store.
    Bulk,
}

impl ReadSize {
    /// The bytes that a read of this size may load.
    pub const fn max_bytes(self) -> u64 {
        match self {
            ReadSize::Short => 512 << 10,
            ReadSize::Long => 16 << 20,
            ReadSize::Bulk => (MAX_RESPONSE_GIB << 30) - 1,
        }
    }

    pub fn next(self) -> Option<ReadSize> {
        match self {
            ReadSize::Short => Some(ReadSize::Long),
            ReadSize::Long => Some(ReadSize::Bulk),
            ReadSize::Bulk => None,
        }
    }
}

/// The keys of some ranges.
#[derive(Default)]
struct Keys {
    /// A range counts all its keys, whatever its limit.
    counted: usize,
    loaded: usize,
}

impl Keys {
    fn add(&mut self, store: &Store, range: &KeyRange, max_loaded: usize) {
        let count = store.count_keys(range, MAX_LONG_KEYS + 1);
        self.counted += count;
        self.loaded += count.min(max_loaded);
    }

    fn add_range(&mut self, store: &Store, request: &RangeRequest) {
        let max_loaded = match usize::try_from(request.limit) {
            _ if request.count_only => 0,
            Ok(limit @ 1..) if is_in_key_order(request) => limit,
            _ => usize::MAX,
        };
        self.add(
            store,
            &KeyRange::new(&request.key, &request.range_end),
            max_loaded,
        );
    }

    fn size(&self) -> ReadSize {
        if self.loaded > MAX_LONG_KEYS {
            ReadSize::Bulk
        } else if self.counted > MAX_SHORT_KEYS {
            ReadSize::Long
        } else {
            ReadSize::Short
        }
    }
}

pub fn of_range(store: &Store, request: &RangeRequest) -> ReadSize {
    if request.range_end.is_empty() {
        return ReadSize::Short;
    }
    let mut keys = Keys::default();
    keys.add_range(store, request);
    keys.size()
}

/// Of a read-only transaction. Both branches count, as it is not known yet which one runs.
pub fn of_txn(store: &Store, request: &TxnRequest) -> ReadSize {
    let mut keys = Keys::default();
    for compare in &request.compare {
        keys.add(
            store,
            &KeyRange::new(&compare.key, &compare.range_end),
            usize::MAX,
        );
    }
    for op in request.success.iter().chain(&request.failure) {
        if let Some(Request::RequestRange(range)) = &op.request {
            keys.add_range(store, range);
        }
    }
    keys.size()
}
