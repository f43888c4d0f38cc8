//! Stateless request validation. It runs when a request arrives, and again when the command is applied.

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use pontoon_proto::pb::etcdserverpb::request_op::Request;
use pontoon_proto::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use pontoon_proto::pb::pontoon::command::command::Op;

use super::intervals::{Intervals, interval};

pub fn check_range(request: &RangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    let valid =
        SortOrder::try_from(request.sort_order).is_ok() && SortTarget::try_from(request.sort_target).is_ok();
    if valid {
        Ok(())
    } else {
        Err(Error::InvalidSortOption)
    }
}

pub fn check_put(request: &PutRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        Err(Error::EmptyKey)
    } else if request.ignore_value && !request.value.is_empty() {
        Err(Error::ValueProvided)
    } else if request.ignore_lease && request.lease != 0 {
        Err(Error::LeaseProvided)
    } else {
        Ok(())
    }
}

pub fn check_delete_range(request: &DeleteRangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        Err(Error::EmptyKey)
    } else {
        Ok(())
    }
}

/// Checks a transaction: both branches, and nested transactions.
pub fn check_txn(request: &TxnRequest, max_ops: usize) -> Result<(), Error> {
    check_ops(request, max_ops)?;
    for branch in [&request.success, &request.failure] {
        let is_nested = |op: &RequestOp| matches!(op.request, Some(Request::RequestTxn(_)));
        if branch.len() > 1 || branch.iter().any(is_nested) {
            check_duplicates(branch)?;
        }
    }
    Ok(())
}

fn check_ops(request: &TxnRequest, max_ops: usize) -> Result<(), Error> {
    let ops = request
        .compare
        .len()
        .max(request.success.len())
        .max(request.failure.len());
    if ops > max_ops {
        return Err(Error::TooManyOps);
    }
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Error::EmptyKey);
    }
    // Nested transactions share the remainder of the limit.
    let remaining = max_ops - ops;
    all_ops(request).try_for_each(|op| check_op(op, remaining))
}

fn check_op(op: &RequestOp, max_ops: usize) -> Result<(), Error> {
    match &op.request {
        Some(Request::RequestRange(request)) => check_range(request),
        Some(Request::RequestPut(request)) => check_put(request),
        Some(Request::RequestDeleteRange(request)) => check_delete_range(request),
        Some(Request::RequestTxn(request)) => check_ops(request, max_ops),
        None => Err(Error::KeyNotFound),
    }
}

/// The keys that a list of operations puts and deletes.
#[derive(Default)]
struct WriteSet<'a> {
    puts: BTreeSet<&'a Bytes>,
    deletes: Intervals,
}

impl WriteSet<'_> {
    /// Like etcd, this treats a `range_end` of one zero byte literally, as an empty interval. So "delete
    /// everything from a, put b" is accepted.
    fn delete(&mut self, request: &DeleteRangeRequest) {
        if request.range_end.is_empty() || request.key < request.range_end {
            self.deletes.insert(interval(&request.key, &request.range_end));
        }
    }
}

/// Rejects a key that is put twice, or both put and deleted, on the same execution path.
fn check_duplicates(ops: &[RequestOp]) -> Result<WriteSet<'_>, Error> {
    let mut writes = WriteSet::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(request)) = &op.request {
            writes.delete(request);
        }
    }
    for op in ops {
        if let Some(Request::RequestTxn(request)) = &op.request {
            let success = check_duplicates(&request.success)?;
            let failure = check_duplicates(&request.failure)?;
            add_nested(&mut writes, success, failure)?;
        }
    }
    for op in ops {
        if let Some(Request::RequestPut(request)) = &op.request {
            add_put(&mut writes, &request.key)?;
        }
    }
    Ok(writes)
}

/// The branches of a nested transaction are mutually exclusive, so both may put the same key.
fn add_nested<'a>(
    writes: &mut WriteSet<'a>,
    success: WriteSet<'a>,
    failure: WriteSet<'a>,
) -> Result<(), Error> {
    for key in &success.puts {
        add_put(writes, key)?;
    }
    for key in failure.puts {
        if !success.puts.contains(key) {
            add_put(writes, key)?;
        } else if writes.deletes.contains(key) {
            return Err(Error::DuplicateKey);
        }
    }
    writes.deletes.merge(success.deletes);
    writes.deletes.merge(failure.deletes);
    Ok(())
}

fn add_put<'a>(writes: &mut WriteSet<'a>, key: &'a Bytes) -> Result<(), Error> {
    if writes.deletes.contains(key) || !writes.puts.insert(key) {
        return Err(Error::DuplicateKey);
    }
    Ok(())
}

/// The operations of both branches.
pub(super) fn all_ops(request: &TxnRequest) -> impl Iterator<Item = &RequestOp> {
    request.success.iter().chain(&request.failure)
}

/// The overhead that etcd charges for a put, in addition to its key and value.
const PUT_OVERHEAD: u64 = 256;

/// The size that etcd charges for a lease.
const LEASE_COST: u64 = 64;

/// Returns the bytes that a command may add to the store, using etcd's accounting, or 0 if it adds nothing. A
/// transaction is charged for its larger branch, including nested transactions.
pub fn quota_cost(op: &Op) -> u64 {
    match op {
        Op::Put(request) => put_cost(request),
        Op::Txn(request) => txn_cost(request),
        Op::LeaseGrant(_) => LEASE_COST,
        _ => 0,
    }
}

pub(super) fn put_cost(request: &PutRequest) -> u64 {
    PUT_OVERHEAD + (request.key.len() + request.value.len()) as u64
}

fn txn_cost(request: &TxnRequest) -> u64 {
    let branch = |ops: &[RequestOp]| -> u64 {
        let one = |op: &RequestOp| match &op.request {
            Some(Request::RequestPut(request)) => put_cost(request),
            Some(Request::RequestTxn(request)) => txn_cost(request),
            _ => 0,
        };
        ops.iter().map(one).sum()
    };
    branch(&request.success).max(branch(&request.failure))
}

/// Whether a transaction contains only range operations, and therefore needs no log entry.
pub fn is_read_only(request: &TxnRequest) -> bool {
    all_ops(request).all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}

/// Whether a read-only transaction may be served from local state, which requires all of its ranges to be
/// serializable. A transaction that has only compares is linearizable, because it may be checking that a lock
/// is still held. (etcd serves such a transaction from any member's local state.)
pub fn all_serializable(request: &TxnRequest) -> bool {
    let is_serializable =
        |op: &RequestOp| matches!(&op.request, Some(Request::RequestRange(range)) if range.serializable);
    all_ops(request).next().is_some() && all_ops(request).all(is_serializable)
}

/// Depth of nested transactions; 0 if there are none.
pub fn nesting_depth(op: &Op) -> usize {
    fn below(request: &TxnRequest) -> usize {
        let nested = |op: &RequestOp| match &op.request {
            Some(Request::RequestTxn(request)) => 1 + below(request),
            _ => 0,
        };
        all_ops(request).map(nested).max().unwrap_or(0)
    }
    match op {
        Op::Txn(request) => below(request),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str) -> RequestOp {
        let request = PutRequest {
            key: Bytes::from_static(key.as_bytes()),
            ..PutRequest::default()
        };
        RequestOp {
            request: Some(Request::RequestPut(request)),
        }
    }

    fn delete(key: &'static str, range_end: &'static str) -> RequestOp {
        let key = Bytes::from_static(key.as_bytes());
        let range_end = Bytes::from_static(range_end.as_bytes());
        let request = DeleteRangeRequest {
            key,
            range_end,
            prev_kv: false,
        };
        RequestOp {
            request: Some(Request::RequestDeleteRange(request)),
        }
    }

    fn nested(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
        RequestOp {
            request: Some(Request::RequestTxn(TxnRequest {
                compare: vec![],
                success,
                failure,
            })),
        }
    }

    #[test]
    fn transaction_is_serializable_if_all_ranges_are() {
        let range = |serializable| RequestOp {
            request: Some(Request::RequestRange(RangeRequest {
                serializable,
                ..RangeRequest::default()
            })),
        };
        let of = |success| TxnRequest {
            success,
            ..TxnRequest::default()
        };
        assert!(all_serializable(&of(vec![range(true), range(true)])));
        assert!(!all_serializable(&of(vec![range(true), range(false)])));
        assert!(
            !all_serializable(&of(vec![])),
            "a compare-only transaction is linearizable"
        );
    }

    #[test]
    fn transaction_is_charged_for_its_larger_branch() {
        let txn = |success, failure| {
            quota_cost(&Op::Txn(TxnRequest {
                compare: vec![],
                success,
                failure,
            }))
        };
        assert_eq!(txn(vec![put("abc")], vec![]), 256 + 3);
        assert_eq!(txn(vec![put("a")], vec![put("bc"), put("d")]), 2 * 256 + 3);
        assert_eq!(
            txn(vec![delete("a", "c")], vec![nested(vec![], vec![put("b")])]),
            256 + 1
        );
        assert_eq!(txn(vec![delete("a", "c")], vec![]), 0);
        assert_eq!(quota_cost(&Op::DeleteRange(DeleteRangeRequest::default())), 0);
    }
}
