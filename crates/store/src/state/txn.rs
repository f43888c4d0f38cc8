//! Put, delete and transactions.
//!
//! A transaction runs in three steps. First, all compares, including those of nested transactions, are
//! evaluated against the state before the transaction, which determines the branches. Next, the operations of
//! those branches are checked for every possible failure. Only then is anything changed. A rejected
//! transaction therefore has no effect, and all members agree on the result.
//!
//! If no client is waiting for the response (`has_waiter` is false), the key-value pairs that the response
//! would contain are not read. The `prev_kvs` of a range delete are never read here, because they may be the
//! whole store: see [`defers_prev_kvs`].

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_proto::pb::etcdserverpb::request_op::Request;
use pontoon_proto::pb::etcdserverpb::response_op::Response;
use pontoon_proto::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_proto::pb::pontoon::command::reply;
use smallvec::SmallVec;

use super::check::{check_delete_range, check_put, check_txn};
use super::counts::OpCounts;
use super::intervals::{Intervals, interval};
use super::lease;
use super::outcome::{ApplyError, header};
use super::range::{ReadError, range, revision_in_txn};
use crate::mvcc::index::key_versions::VersionMeta;
use crate::mvcc::{KeyRange, PairHandle, Versions, Write};
use crate::storage;

pub fn put(
    write: &mut Write<'_>,
    request: &PutRequest,
    has_waiter: bool,
    counts: &mut OpCounts,
) -> Result<PutResponse, ApplyError> {
    check_put(request)?;
    check_lease(write, request)?;
    if needs_key(request) && write.meta(&request.key).is_none() {
        counts.range();
        return Err(Error::KeyNotFound.into());
    }
    Ok(do_put(write, request, has_waiter, counts)?)
}

pub fn delete_range(
    write: &mut Write<'_>,
    request: &DeleteRangeRequest,
    has_waiter: bool,
    counts: &mut OpCounts,
) -> Result<DeleteRangeResponse, ApplyError> {
    check_delete_range(request)?;
    Ok(do_delete_range(write, request, has_waiter, counts)?)
}

/// Evaluates the compares, and runs one branch.
pub fn txn(
    write: &mut Write<'_>,
    request: &TxnRequest,
    max_ops: usize,
    has_waiter: bool,
    counts: &mut OpCounts,
) -> Result<TxnResponse, ApplyError> {
    check_txn(request, max_ops)?;
    let path = match unlocked_path(write, request, counts) {
        Some(path) => path,
        None => path(write, request, counts)?,
    };
    check_taken_ops(write, request, &path, counts)?;
    counts.end_pass();
    let mut response = execute(write, request, &mut path.iter(), has_waiter, counts)?;
    response.header = header(write.revision());
    Ok(response)
}

/// Runs a read-only transaction.
pub fn read_txn(
    source: &impl Versions,
    request: &TxnRequest,
    counts: &mut OpCounts,
) -> Result<TxnResponse, ReadError> {
    let succeeded = compares_succeed(source, request, counts)?;
    let ops = branch(request, succeeded);
    let ranges = || ops.iter().filter_map(as_range);
    for request in ranges() {
        revision_in_txn(request, source)?;
    }
    let responses: Result<Vec<ResponseOp>, ReadError> = ranges()
        .map(|request| {
            counts.range();
            let mut response = range(source, request, revision_in_txn(request, source)?)?;
            response.header = header(source.revision());
            Ok(ResponseOp {
                response: Some(Response::ResponseRange(response)),
            })
        })
        .collect();
    Ok(TxnResponse {
        header: header(source.revision()),
        succeeded,
        responses: responses?,
    })
}

fn as_range(op: &RequestOp) -> Option<&RangeRequest> {
    match &op.request {
        Some(Request::RequestRange(request)) => Some(request),
        _ => None,
    }
}

fn branch(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded {
        &request.success
    } else {
        &request.failure
    }
}

/// The compare results of a transaction and of each nested transaction that runs, in execution order.
type Path = SmallVec<bool, 8>;
/// The results of a [`Path`] whose transactions have yet to be visited.
type Steps<'a> = std::slice::Iter<'a, bool>;

fn path(source: &impl Versions, request: &TxnRequest, counts: &mut OpCounts) -> storage::Result<Path> {
    let succeeded = compares_succeed(source, request, counts)?;
    let mut path = Path::from([succeeded]);
    for op in branch(request, succeeded) {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            path.extend(self::path(source, nested, counts)?);
        }
    }
    Ok(path)
}

/// Evaluates compares of ranges without blocking readers. Returns `None` after an error, because only a
/// [`Write`] can compare a damaged value.
fn unlocked_path(write: &mut Write<'_>, request: &TxnRequest, counts: &mut OpCounts) -> Option<Path> {
    if !compares_ranges(request) {
        return None;
    }
    let mut counted = *counts;
    let path = write
        .read_unlocked(|view| path(view, request, &mut counted))?
        .ok()?;
    *counts = counted;
    Some(path)
}

fn compares_ranges(request: &TxnRequest) -> bool {
    let mut ops = request.success.iter().chain(&request.failure);
    request
        .compare
        .iter()
        .any(|compare| !compare.range_end.is_empty())
        || ops.any(|op| matches!(&op.request, Some(Request::RequestTxn(nested)) if compares_ranges(nested)))
}

fn compares_succeed(
    source: &impl Versions,
    request: &TxnRequest,
    counts: &mut OpCounts,
) -> storage::Result<bool> {
    for compare in &request.compare {
        counts.range();
        if !compare_matches(source, compare)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Evaluates a compare. For a range, the compare must hold for every key in it. An empty range is treated as
/// a missing key: its numeric fields are 0, and every value compare fails.
fn compare_matches(source: &impl Versions, compare: &Compare) -> storage::Result<bool> {
    let is_value = compare.target == CompareTarget::Value as i32;
    let number_matches = |meta: Option<&VersionMeta>| {
        ordering_matches(
            compare,
            actual_number(meta, compare).cmp(&expected_number(compare)),
        )
    };
    let keys = KeyRange::new(&compare.key, &compare.range_end);
    let keys_left = source.keys_left();
    let mut count = 0;
    let mut is_match = true;
    let mut values = SmallVec::<PairHandle, 1>::new();
    source.try_find(&keys, source.revision(), &mut |key, meta| {
        count += 1;
        if is_value {
            values.push(meta.handle(key.len()));
        } else {
            is_match = number_matches(Some(meta));
        }
        if !is_match || count > keys_left {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    });
    source.spend_keys(count)?;
    if count == 0 {
        return Ok(!is_value && number_matches(None));
    }
    for &handle in &values {
        if !ordering_matches(compare, value_ordering(source, handle, compare)?) {
            return Ok(false);
        }
    }
    Ok(is_match)
}

fn value_ordering(
    source: &impl Versions,
    handle: PairHandle,
    compare: &Compare,
) -> storage::Result<Ordering> {
    let expected = expected_value(compare);
    let is_equality = matches!(compare.result(), CompareResult::Equal | CompareResult::NotEqual);
    match source.load(handle) {
        // A rebuild replays compares of values that have been damaged since.
        Err(error @ storage::Error::DamagedVersion(_)) if is_equality => {
            let is_equal = source.had_value(handle.revision, &expected).ok_or(error)?;
            Ok(if is_equal { Ordering::Equal } else { Ordering::Less })
        }
        pair => Ok(pair?.value.cmp(&expected)),
    }
}

fn ordering_matches(compare: &Compare, ordering: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        // An unknown operator matches, as in etcd.
        Err(_) => true,
    }
}

/// Returns the key's numeric field that the compare targets. An unknown target compares as equal.
fn actual_number(meta: Option<&VersionMeta>, compare: &Compare) -> i64 {
    match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => meta.map_or(0, |meta| meta.version),
        Ok(CompareTarget::Create) => meta.map_or(0, |meta| meta.create_revision),
        Ok(CompareTarget::Mod) => meta.map_or(0, |meta| meta.revision.main),
        Ok(CompareTarget::Lease) => meta.map_or(0, |meta| meta.lease),
        Ok(CompareTarget::Value) | Err(_) => 0,
    }
}

/// Returns the number to compare with, or 0 if the union's field does not match the target.
fn expected_number(compare: &Compare) -> i64 {
    match (CompareTarget::try_from(compare.target), &compare.target_union) {
        (Ok(CompareTarget::Version), Some(TargetUnion::Version(number)))
        | (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(number)))
        | (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(number)))
        | (Ok(CompareTarget::Lease), Some(TargetUnion::Lease(number))) => *number,
        _ => 0,
    }
}

fn expected_value(compare: &Compare) -> Bytes {
    match &compare.target_union {
        Some(TargetUnion::Value(value)) => value.clone(),
        _ => Bytes::new(),
    }
}

/// Collects the operations that will run, in order.
fn collect_ops<'a>(request: &'a TxnRequest, path: &mut Steps<'_>, ops: &mut SmallVec<&'a Request, 4>) {
    let succeeded = path.next().copied().unwrap_or_default();
    for request in branch(request, succeeded)
        .iter()
        .filter_map(|op| op.request.as_ref())
    {
        match request {
            Request::RequestTxn(nested) => collect_ops(nested, path, ops),
            other => ops.push(other),
        }
    }
}

/// Checks the operations for every possible failure: puts first, then ranges, as etcd does.
fn check_taken_ops(
    write: &Write<'_>,
    request: &TxnRequest,
    path: &Path,
    counts: &mut OpCounts,
) -> Result<(), ApplyError> {
    let mut ops = SmallVec::new();
    collect_ops(request, &mut path.iter(), &mut ops);
    let any_needs_key = ops
        .iter()
        .any(|op| matches!(op, Request::RequestPut(put) if needs_key(put)));
    let mut effects = Effects::default();
    for op in &ops {
        if let Request::RequestPut(put) = op {
            if needs_key(put) {
                counts.range();
                if !effects.key_exists(write, &put.key) {
                    return Err(Error::KeyNotFound.into());
                }
            }
            check_lease(write, put)?;
        }
        if any_needs_key {
            effects.add(op);
        }
    }
    for op in &ops {
        if let Request::RequestRange(range) = op {
            revision_in_txn(range, write)?;
        }
    }
    Ok(())
}

/// The effects of a sequence of operations on keys, computed without running them.
#[derive(Default)]
struct Effects<'a> {
    put: BTreeSet<&'a Bytes>,
    /// The deleted keys. Some of them may have been put again since.
    deleted: Intervals,
}

impl<'a> Effects<'a> {
    fn add(&mut self, op: &'a Request) {
        match op {
            Request::RequestPut(put) => {
                self.put.insert(&put.key);
            }
            Request::RequestDeleteRange(delete) if !is_inverted(delete) => {
                let deleted = interval(&delete.key, &delete.range_end);
                let until = deleted.1.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
                let deleted_range = (Bound::Included(&deleted.0), until);
                // Each put is removed once, so this is linear in the number of puts.
                while let Some(key) = self.put.range::<Bytes, _>(deleted_range).next().copied() {
                    self.put.remove(key);
                }
                self.deleted.insert(deleted);
            }
            _ => {}
        }
    }

    /// Whether a key exists after these operations.
    fn key_exists(&self, write: &Write<'_>, key: &Bytes) -> bool {
        self.put.contains(key) || !self.deleted.contains(key) && write.meta(key).is_some()
    }
}

/// Whether the range ends at or before its start, and therefore deletes nothing.
fn is_inverted(DeleteRangeRequest { key, range_end, .. }: &DeleteRangeRequest) -> bool {
    !range_end.is_empty() && range_end[..] != [0] && range_end <= key
}

fn needs_key(request: &PutRequest) -> bool {
    request.ignore_value || request.ignore_lease
}

fn check_lease(write: &Write<'_>, request: &PutRequest) -> Result<(), Error> {
    if request.lease == 0 || lease::exists(write, request.lease) {
        Ok(())
    } else {
        Err(Error::LeaseNotFound)
    }
}

fn execute(
    write: &mut Write<'_>,
    request: &TxnRequest,
    path: &mut Steps<'_>,
    has_waiter: bool,
    counts: &mut OpCounts,
) -> storage::Result<TxnResponse> {
    let succeeded = path.next().copied().unwrap_or_default();
    let ops = branch(request, succeeded);
    let mut responses = Vec::with_capacity(ops.len());
    for request in ops.iter().filter_map(|op| op.request.as_ref()) {
        responses.push(ResponseOp {
            response: Some(execute_op(write, request, path, has_waiter, counts)?),
        });
    }
    // The header of a nested response is present but empty.
    Ok(TxnResponse {
        header: Some(ResponseHeader::default()),
        succeeded,
        responses,
    })
}

fn execute_op(
    write: &mut Write<'_>,
    request: &Request,
    path: &mut Steps<'_>,
    has_waiter: bool,
    counts: &mut OpCounts,
) -> storage::Result<Response> {
    Ok(match request {
        Request::RequestRange(request) => {
            counts.range();
            let at = if request.revision > 0 {
                request.revision
            } else {
                write.revision()
            };
            let mut response = if has_waiter {
                let unlocked = write.read_unlocked(|view| range(view, request, at));
                unlocked.unwrap_or_else(|| range(write, request, at))?
            } else {
                RangeResponse::default()
            };
            response.header = header(write.revision());
            Response::ResponseRange(response)
        }
        Request::RequestPut(request) => Response::ResponsePut(do_put(write, request, has_waiter, counts)?),
        Request::RequestDeleteRange(request) => {
            Response::ResponseDeleteRange(do_delete_range(write, request, has_waiter, counts)?)
        }
        Request::RequestTxn(request) => {
            Response::ResponseTxn(execute(write, request, path, has_waiter, counts)?)
        }
    })
}

fn do_put(
    write: &mut Write<'_>,
    request: &PutRequest,
    has_waiter: bool,
    counts: &mut OpCounts,
) -> storage::Result<PutResponse> {
    if request.prev_kv || needs_key(request) {
        counts.range();
    }
    counts.put();
    let needs_previous = (request.prev_kv && has_waiter) || request.ignore_value;
    let previous = if needs_previous {
        write.get(&request.key)?
    } else {
        None
    };
    let value = match &previous {
        Some(previous) if request.ignore_value => previous.value.clone(),
        _ => request.value.clone(),
    };
    let lease = if request.ignore_lease {
        write.meta(&request.key).map_or(0, |meta| meta.lease)
    } else {
        request.lease
    };
    if request.ignore_value {
        write.charge_copy(&value);
    }
    debug_assert!(check_lease(write, request).is_ok(), "a key needs its lease");
    write.put(request.key.clone(), value, lease);
    Ok(PutResponse {
        header: header(write.revision()),
        prev_kv: previous.filter(|_| request.prev_kv),
    })
}

fn do_delete_range(
    write: &mut Write<'_>,
    request: &DeleteRangeRequest,
    has_waiter: bool,
    counts: &mut OpCounts,
) -> storage::Result<DeleteRangeResponse> {
    if request.prev_kv {
        counts.range();
    }
    counts.delete();
    let keys = KeyRange::new(&request.key, &request.range_end);
    let mut prev_kvs = Vec::new();
    if request.prev_kv && has_waiter && !defers_prev_kvs(request) {
        prev_kvs.extend(write.get(&request.key)?);
    }
    let deleted = write.delete_range(&keys);
    if deleted > 0 && defers_prev_kvs(request) {
        prev_kvs.push(KeyValue::default());
    }
    Ok(DeleteRangeResponse {
        header: header(write.revision()),
        deleted,
        prev_kvs,
    })
}

/// Whether the `prev_kvs` of this delete are deferred. The member that serves the client reads them after the
/// delete is applied, so that other requests need not wait for the read. Until then the response holds a
/// placeholder: one key-value pair with an empty key.
pub fn defers_prev_kvs(request: &DeleteRangeRequest) -> bool {
    request.prev_kv && !request.range_end.is_empty()
}

/// Whether a response holds a placeholder for deferred `prev_kvs`.
pub fn has_deferred_prev_kvs(response: &reply::Response) -> bool {
    fn in_delete(response: &DeleteRangeResponse) -> bool {
        response.prev_kvs.first().is_some_and(|pair| pair.key.is_empty())
    }
    fn in_txn(response: &TxnResponse) -> bool {
        response.responses.iter().any(|op| match &op.response {
            Some(Response::ResponseDeleteRange(response)) => in_delete(response),
            Some(Response::ResponseTxn(response)) => in_txn(response),
            _ => false,
        })
    }
    match response {
        reply::Response::DeleteRange(response) => in_delete(response),
        reply::Response::Txn(response) => in_txn(response),
        _ => false,
    }
}
