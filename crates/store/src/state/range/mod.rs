//! Range requests: selection, sorting and limits.

pub mod chunks;
pub mod cursor;
pub mod read_size;
pub mod sorted_keys;

use std::cmp::Reverse;
use std::mem::take;
use std::ops::ControlFlow;

use bytes::BytesMut;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use pontoon_proto::pb::etcdserverpb::{RangeRequest, RangeResponse};
use pontoon_proto::pb::mvccpb::KeyValue;

use crate::mvcc::index::key_versions::VersionMeta;
use crate::mvcc::index::split_key::SplitKey;
use crate::mvcc::versions::pair::{self, KeyValueRef};
use crate::mvcc::{KeyRange, PairHandle, Revision, SLICE_BYTES, Versions, View};
use crate::storage;

/// Why a read failed.
#[derive(Debug)]
pub enum ReadError {
    Refused(Error),
    /// This member cannot read its state and must stop.
    Local(storage::Error),
}

impl ReadError {
    pub fn map_refusal(self, map: fn(Error) -> Error) -> ReadError {
        match self {
            ReadError::Refused(error) => ReadError::Refused(map(error)),
            local => local,
        }
    }
}

impl From<Error> for ReadError {
    fn from(error: Error) -> Self {
        ReadError::Refused(error)
    }
}

impl From<storage::Error> for ReadError {
    fn from(error: storage::Error) -> Self {
        match error {
            storage::Error::OverBudget => ReadError::Refused(Error::ResponseTooLarge),
            storage::Error::DamagedBlock(_) | storage::Error::UnreadableBlock(_) => {
                ReadError::Refused(Error::Repairing)
            }
            storage::Error::DamagedVersion(_) => ReadError::Refused(Error::VersionDamaged),
            error => ReadError::Local(error),
        }
    }
}

/// The revision that a range reads at.
pub fn revision_of(request: &RangeRequest, source: &impl Versions) -> Result<i64, Error> {
    match request.revision {
        at if at <= 0 => Ok(source.revision()),
        at if at > source.revision() => Err(Error::FutureRevision),
        at if at < source.compacted() => Err(Error::Compacted),
        at => Ok(at),
    }
}

/// Like `revision_of`, for a range in a transaction. In transactions only, etcd compares a negative revision
/// with the compacted revision instead of reading the latest.
pub fn revision_in_txn(request: &RangeRequest, source: &impl Versions) -> Result<i64, Error> {
    if request.revision < 0 && request.revision < source.compacted() {
        return Err(Error::Compacted);
    }
    revision_of(request, source)
}

/// The selected keys, sorted and truncated to the limit.
struct Selection<T> {
    found: Vec<T>,
    more: bool,
    count: i64,
}

/// Reads the range at main revision `at`. The response has no header yet.
pub fn range(source: &impl Versions, request: &RangeRequest, at: i64) -> storage::Result<RangeResponse> {
    if request.keys_only && !is_by_value(request) {
        let (mut keys, count) = collect(source, request, at, |name, meta| (name.to_bytes(), *meta))?;
        sort(&mut keys, request, |(_, meta)| sort_field(meta, request));
        let more = apply_limit(&mut keys, limit(request));
        let kvs = keys.iter().map(|(key, meta)| meta.without_value(key));
        return Ok(response(kvs.collect(), more, count));
    }
    let Selection { found, more, count } = select(source, request, at)?;
    let mut kvs = Vec::with_capacity(found.len());
    source.load_each(&found, &mut |pair| {
        kvs.push(if request.keys_only {
            KeyValueRef {
                value: &[],
                ..pair.fields()
            }
            .to_key_value()
        } else {
            pair.to_key_value()
        });
    })?;
    Ok(response(kvs, more, count))
}

/// Reads a range as it was immediately after the change `upto`. The response has no header.
pub fn range_upto(
    view: &mut View,
    request: &RangeRequest,
    upto: Revision,
) -> Result<RangeResponse, ReadError> {
    view.move_to(upto).ok_or(Error::Compacted)?;
    Ok(range(view, request, upto.main)?)
}

/// Like `range`, but appends the encoded key-value pairs to `kvs` instead of returning them, without an
/// intermediate copy.
pub fn encode_range(
    view: &View,
    request: &RangeRequest,
    at: i64,
    kvs: &mut BytesMut,
) -> storage::Result<RangeResponse> {
    if !request.keys_only {
        let Selection { found, more, count } = select(view, request, at)?;
        view.encode(&found, found.len(), kvs)?;
        return Ok(response(Vec::new(), more, count));
    }
    if order(request) == (SortOrder::Ascend, SortTarget::Key) {
        let limit = limit(request);
        let mut position = 0;
        let (mut found, count) = collect(view, request, at, |name, meta| {
            position += 1;
            if limit == 0 || position <= limit {
                pair::encode_in_range(&meta.without_value(&name.to_bytes()), kvs);
            }
        })?;
        return Ok(response(Vec::new(), apply_limit(&mut found, limit), count));
    }
    let mut response = range(view, request, at)?;
    for pair in take(&mut response.kvs) {
        pair::encode_in_range(&pair, kvs);
    }
    Ok(response)
}

fn response(kvs: Vec<KeyValue>, more: bool, count: i64) -> RangeResponse {
    RangeResponse {
        header: None,
        kvs,
        more,
        count,
    }
}

fn is_by_value(request: &RangeRequest) -> bool {
    request.sort_target == SortTarget::Value as i32
}

/// Selects the versions to return. A range that is too large for one pass is sorted by [`sorted_keys`]
/// instead.
fn select(source: &impl Versions, request: &RangeRequest, at: i64) -> storage::Result<Selection<PairHandle>> {
    let handle = |key: SplitKey<'_>, meta: &VersionMeta| meta.handle(key.len());
    let (mut found, count) = match request.sort_target() {
        SortTarget::Key => {
            let (mut found, count) = collect(source, request, at, handle)?;
            sort(&mut found, request, |_| ());
            (found, count)
        }
        SortTarget::Value => {
            let (found, count) = collect(source, request, at, handle)?;
            let mut values = Vec::with_capacity(found.len());
            source.load_each(&found, &mut |pair| {
                values.push((pair.to_key_value().value, found[values.len()]));
            })?;
            (sorted_handles(values, request), count)
        }
        SortTarget::Version | SortTarget::Create | SortTarget::Mod => {
            let field =
                |key: SplitKey<'_>, meta: &VersionMeta| (sort_field(meta, request), handle(key, meta));
            let (fields, count) = collect(source, request, at, field)?;
            (sorted_handles(fields, request), count)
        }
    };
    let more = apply_limit(&mut found, limit(request));
    Ok(Selection { found, more, count })
}

fn sorted_handles<T: Ord + Clone>(
    mut items: Vec<(T, PairHandle)>,
    request: &RangeRequest,
) -> Vec<PairHandle> {
    sort(&mut items, request, |(field, _)| field.clone());
    items.into_iter().map(|(_, handle)| handle).collect()
}

/// Applies `keep` to each key that may be returned, in key order. Returns the results and the number of keys
/// in the range.
fn collect<T>(
    source: &impl Versions,
    request: &RangeRequest,
    at: i64,
    mut keep: impl FnMut(SplitKey<'_>, &VersionMeta) -> T,
) -> storage::Result<(Vec<T>, i64)> {
    let keys = KeyRange::new(&request.key, &request.range_end);
    if request.count_only {
        return Ok((Vec::new(), source.count(&keys, at) as i64));
    }
    let max_found = keys_to_collect(request, limit(request)).unwrap_or(usize::MAX);
    let keys_left = source.keys_left();
    let mut found = Vec::with_capacity(source.size_hint(&keys, max_found.min(keys_left)));
    let mut count = 0;
    // A key without its value is copied here. All others are charged when they are loaded.
    let mut key_bytes = 0;
    let mut spent = Ok(());
    source.try_find(&keys, at, &mut |name, meta| {
        count += 1;
        if matches_filter(request, meta) {
            found.push(keep(name, meta));
            if request.keys_only {
                key_bytes += name.len();
            }
            if key_bytes > SLICE_BYTES {
                spent = source.spend_bytes(take(&mut key_bytes));
            }
            if found.len() == max_found || found.len() > keys_left || spent.is_err() {
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    });
    spent?;
    if request.keys_only {
        source.spend_bytes(key_bytes)?;
    }
    source.spend_keys(found.len())?;
    if found.len() == max_found {
        count = source.count(&keys, at);
    }
    Ok((found, count as i64))
}

/// 0 means no limit.
fn limit(request: &RangeRequest) -> usize {
    usize::try_from(request.limit).unwrap_or(0)
}

/// Returns how many keys to collect before sorting. With a limit but no explicit order or filter, the range
/// is first truncated to `limit + 1` keys in key order, and then sorted. All versions of etcd do this, and
/// clients can observe it.
fn keys_to_collect(request: &RangeRequest, limit: usize) -> Option<usize> {
    let is_unsorted = request.sort_order == SortOrder::None as i32;
    let needs_all = has_filter(request) || !(is_unsorted || chunks::is_in_key_order(request));
    (limit > 0 && !needs_all).then_some(limit.saturating_add(1))
}

/// Whether the request filters by revision.
pub fn has_filter(request: &RangeRequest) -> bool {
    [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ]
    .iter()
    .any(|bound| *bound != 0)
}

/// Bounds are inclusive, and 0 means unbounded.
fn matches_filter(request: &RangeRequest, meta: &VersionMeta) -> bool {
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(
        meta.revision.main,
        request.min_mod_revision,
        request.max_mod_revision,
    ) && within(
        meta.create_revision,
        request.min_create_revision,
        request.max_create_revision,
    )
}

fn sort_field(meta: &VersionMeta, request: &RangeRequest) -> i64 {
    match request.sort_target() {
        SortTarget::Version => meta.version,
        SortTarget::Create => meta.create_revision,
        SortTarget::Mod => meta.revision.main,
        SortTarget::Key | SortTarget::Value => 0,
    }
}

/// The order of a response. A request without one is sorted by its target, in ascending order.
fn order(request: &RangeRequest) -> (SortOrder, SortTarget) {
    match request.sort_order() {
        SortOrder::None => (SortOrder::Ascend, request.sort_target()),
        order => (order, request.sort_target()),
    }
}

/// Sorts items that are initially in key order.
fn sort<T, F: Ord>(items: &mut [T], request: &RangeRequest, field: impl Fn(&T) -> F) {
    match order(request) {
        (SortOrder::Descend, SortTarget::Key) => items.reverse(),
        (SortOrder::Descend, _) => items.sort_by_key(|item| Reverse(field(item))),
        (_, SortTarget::Key) => {}
        _ => items.sort_by_key(field),
    }
}

/// Truncates to the limit. Returns `true` if any items were removed.
fn apply_limit<T>(items: &mut Vec<T>, limit: usize) -> bool {
    let more = limit > 0 && items.len() > limit;
    if more {
        items.truncate(limit);
    }
    more
}
