//! Size classes for reads. The server runs each class separately, so that small reads never wait for larger
//! ones.
//!
//! Before a read starts, the index shows whether it visits only a few entries. Only a visit shows how
//! many of them are deleted or filtered out, and how large the values are, so no read starts as a bulk read.
//! A read that finds more keys or bytes than its class allows aborts before it loads them, and is retried in
//! the next class. A range that exceeds a long read is streamed instead.

use pontoon_proto::pb::etcdserverpb::request_op::Request;
use pontoon_proto::pb::etcdserverpb::{RangeRequest, TxnRequest};

use crate::mvcc::{KeyRange, ReadBudget, Store};

/// Visiting more index entries than this takes longer than a few tens of microseconds.
const MAX_SHORT_KEYS: usize = 64;
/// Loading or sorting more keys than this takes longer than a few milliseconds.
pub(super) const MAX_LONG_KEYS: usize = 10_000;
/// The length prefix of a gRPC message is four bytes, which limits a response to 4 GiB.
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
    /// The maximum number of bytes that a read of this class may load in one pass.
    pub const fn max_bytes(self) -> u64 {
        match self {
            ReadSize::Short => 512 << 10,
            ReadSize::Long => 2 << 20,
            ReadSize::Bulk => (MAX_RESPONSE_GIB << 30) - 1,
        }
    }

    /// The maximum number of keys that a read of this class may load, sort or compare.
    pub fn max_keys(self) -> Option<usize> {
        (self != ReadSize::Bulk).then_some(MAX_LONG_KEYS)
    }

    pub fn budget(self) -> ReadBudget {
        ReadBudget {
            max_bytes: Some(self.max_bytes()),
            max_keys: self.max_keys(),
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

/// Returns the initial size class for a read of these ranges. A scan visits every index entry in its range,
/// regardless of the limit.
fn initial_size(store: &Store, ranges: impl IntoIterator<Item = KeyRange>) -> ReadSize {
    let mut entries = 0;
    for range in ranges {
        entries += store.count_keys(&range, MAX_SHORT_KEYS + 1);
        if entries > MAX_SHORT_KEYS {
            return ReadSize::Long;
        }
    }
    ReadSize::Short
}

pub fn of_range(store: &Store, request: &RangeRequest) -> ReadSize {
    if request.range_end.is_empty() {
        return ReadSize::Short;
    }
    initial_size(store, [KeyRange::new(&request.key, &request.range_end)])
}

/// Returns the initial size class of a read-only transaction. Both branches count, because either may run.
pub fn of_txn(store: &Store, request: &TxnRequest) -> ReadSize {
    let compares = request.compare.iter();
    let compares = compares.map(|compare| KeyRange::new(&compare.key, &compare.range_end));
    let ops = request.success.iter().chain(&request.failure);
    let ranges = ops.filter_map(|op| match &op.request {
        Some(Request::RequestRange(range)) => Some(KeyRange::new(&range.key, &range.range_end)),
        _ => None,
    });
    initial_size(store, compares.chain(ranges))
}
