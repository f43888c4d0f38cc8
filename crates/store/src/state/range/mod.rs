//! Range requests: selection, sorting and limits.

pub mod chunks;
pub mod read_size;

use std::cmp::Ordering;
use std::mem::take;
use std::ops::ControlFlow;

use bytes::{Bytes, BytesMut};
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use pontoon_proto::pb::etcdserverpb::{RangeRequest, RangeResponse};
use pontoon_proto::pb::mvccpb::KeyValue;

use crate::mvcc::index::key_versions::VersionMeta;
use crate::mvcc::index::split_key::SplitKey;
use crate::mvcc::versions::pair;
use crate::mvcc::{KeyRange, Revision, SLICE_BYTES, Versions, View};
use crate::storage;

/// Why a read failed.
#[derive(Debug)]
pub enum ReadError {
    Refused(Error),
    /// This member cannot read its state and must stop.
    Local(storage::Error),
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

/// A key of the range, without its value.
struct Found {
    /// Empty if the key will be loaded with the value.
    key: Bytes,
    meta: VersionMeta,
}

/// The selected keys, sorted and truncated to the limit.
struct Selection<T = Found> {
    found: Vec<T>,
    more: bool,
    count: i64,
}

/// A range response whose key-value pairs are already encoded. It has no header.
pub struct EncodedRange {
    /// The buffer's initial contents, followed by the repeated field `kvs` of a `RangeResponse`.
    pub kvs: BytesMut,
    /// For a bulk read, the rest of the `kvs` field.
    pub pieces: Vec<Bytes>,
    /// Whether the limit truncated the result.
    pub more: bool,
    /// Number of keys in the range.
    pub count: i64,
}

impl EncodedRange {
    /// The memory that the buffers occupy.
    pub fn bytes(&self) -> usize {
        self.kvs.len() + self.pieces.iter().map(Bytes::len).sum::<usize>()
    }
}

/// Reads the range at main revision `at`. The response has no header yet.
pub fn range(source: &impl Versions, request: &RangeRequest, at: i64) -> storage::Result<RangeResponse> {
    let Selection { found, more, count } = select(source, request, at)?;
    let (kvs, more) = if is_by_value(request) {
        sorted_by_value(source, request, &found)?
    } else {
        (load(source, &found, request.keys_only)?, more)
    };
    Ok(RangeResponse {
        kvs,
        more,
        count,
        header: None,
    })
}

/// Like `range`, but encodes the key-value pairs directly into `kvs`, without an intermediate copy.
pub fn encode_range(
    view: &View,
    request: &RangeRequest,
    at: i64,
    mut kvs: BytesMut,
) -> storage::Result<EncodedRange> {
    if is_by_value(request) {
        let response = range(view, request, at)?;
        let len = response.kvs.iter().map(pair::max_encoded_len).sum();
        view.spend_memory(0, len)?;
        kvs.reserve(len + pair::OVERHEAD);
        response
            .kvs
            .iter()
            .for_each(|pair| pair::encode_in_range(pair, &mut kvs));
        return Ok(EncodedRange {
            kvs,
            pieces: Vec::new(),
            more: response.more,
            count: response.count,
        });
    }
    if request.keys_only && order(request) == (SortOrder::Ascend, SortTarget::Key) {
        return encode_keys(view, request, at, kvs);
    }
    if request.keys_only {
        let Selection { found, more, count } = select(view, request, at)?;
        for found in found {
            pair::encode_in_range(&found.meta.without_value(&found.key), &mut kvs);
        }
        return Ok(EncodedRange {
            kvs,
            pieces: Vec::new(),
            more,
            count,
        });
    }
    let Selection { found, more, count } = select_revisions(view, request, at)?;
    let pieces = view.encode(&found, &mut kvs)?;
    Ok(EncodedRange {
        kvs,
        pieces,
        more,
        count,
    })
}

/// Encodes keys in the order of the index. A list of them would take several times the memory of the response.
fn encode_keys(
    view: &View,
    request: &RangeRequest,
    at: i64,
    mut kvs: BytesMut,
) -> storage::Result<EncodedRange> {
    let limit = limit(request);
    let mut position = 0;
    let (mut found, count) = collect(view, request, at, |name, meta| {
        position += 1;
        if limit == 0 || position <= limit {
            pair::encode_in_range(&meta.without_value(&name.to_bytes()), &mut kvs);
        }
    })?;
    Ok(EncodedRange {
        kvs,
        pieces: Vec::new(),
        more: apply_limit(&mut found, limit),
        count,
    })
}

fn is_by_value(request: &RangeRequest) -> bool {
    request.sort_target == SortTarget::Value as i32
}

/// Selects the keys. A range that is sorted by value is neither sorted nor truncated here.
fn select(source: &impl Versions, request: &RangeRequest, at: i64) -> storage::Result<Selection> {
    let needs_key = request.keys_only && !is_by_value(request);
    let (mut found, count) = collect(source, request, at, |name, meta| Found {
        key: if needs_key { name.to_bytes() } else { Bytes::new() },
        meta: *meta,
    })?;
    let mut more = false;
    if !is_by_value(request) {
        sort(&mut found, request, |a, b, target| {
            sort_field(&a.meta, target).cmp(&sort_field(&b.meta, target))
        });
        more = apply_limit(&mut found, limit(request));
    }
    Ok(Selection { found, more, count })
}

/// Like `select`, but returns only the revisions. When sorting by key, this takes a quarter of the memory.
fn select_revisions(view: &View, request: &RangeRequest, at: i64) -> storage::Result<Selection<Revision>> {
    let (order, target) = order(request);
    if target != SortTarget::Key {
        let Selection { found, more, count } = select(view, request, at)?;
        let found = revisions(&found);
        return Ok(Selection { found, more, count });
    }
    let (mut found, count) = collect(view, request, at, |_, meta| meta.revision)?;
    if order == SortOrder::Descend {
        found.reverse();
    }
    let more = apply_limit(&mut found, limit(request));
    Ok(Selection { found, more, count })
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
    let mut scratch = 0;
    let mut spent = Ok(());
    source.try_find(&keys, at, &mut |name, meta| {
        count += 1;
        if matches_filter(request, meta) {
            found.push(keep(name, meta));
            // Growing and sorting the list each take half as much again.
            scratch += size_of::<T>() * 3 / 2;
            if request.keys_only {
                key_bytes += name.len() + pair::OVERHEAD / 2;
                scratch += name.len();
            }
            if scratch > SLICE_BYTES {
                spent = source.spend_memory(take(&mut key_bytes), take(&mut scratch));
            }
            if found.len() == max_found || found.len() > keys_left || spent.is_err() {
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    });
    spent?;
    source.spend_memory(key_bytes, scratch)?;
    source.spend_keys(found.len())?;
    if found.len() == max_found {
        count = source.count(&keys, at);
    }
    Ok((found, count as i64))
}

/// Sorts by value, which requires loading all key-value pairs.
fn sorted_by_value(
    source: &impl Versions,
    request: &RangeRequest,
    found: &[Found],
) -> storage::Result<(Vec<KeyValue>, bool)> {
    let mut kvs = load(source, found, false)?;
    sort(&mut kvs, request, |a, b, _| a.value.cmp(&b.value));
    let more = apply_limit(&mut kvs, limit(request));
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
    }
    Ok((kvs, more))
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

fn sort_field(meta: &VersionMeta, target: SortTarget) -> i64 {
    match target {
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
fn sort<T>(items: &mut [T], request: &RangeRequest, compare: impl Fn(&T, &T, SortTarget) -> Ordering) {
    let (order, target) = order(request);
    match (order, target) {
        (SortOrder::Descend, SortTarget::Key) => items.reverse(),
        (SortOrder::Descend, _) => items.sort_by(|a, b| compare(b, a, target)),
        (_, SortTarget::Key) => {}
        _ => items.sort_by(|a, b| compare(a, b, target)),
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

fn load(source: &impl Versions, found: &[Found], keys_only: bool) -> storage::Result<Vec<KeyValue>> {
    source.spend_memory(0, found.len() * size_of::<KeyValue>())?;
    if keys_only {
        return Ok(found
            .iter()
            .map(|found| found.meta.without_value(&found.key))
            .collect());
    }
    let mut pairs = Vec::with_capacity(found.len());
    source.load_each(&revisions(found), &mut |pair| pairs.push(pair.clone()))?;
    Ok(pairs)
}

fn revisions(found: &[Found]) -> Vec<Revision> {
    found.iter().map(|found| found.meta.revision).collect()
}

/// Loads the key-value pair of a selected key, omitting the value if `keys_only` is set.
pub fn load_pair(
    source: &impl Versions,
    key: &Bytes,
    meta: &VersionMeta,
    keys_only: bool,
) -> storage::Result<KeyValue> {
    if keys_only {
        Ok(meta.without_value(key))
    } else {
        source.load(meta.revision)
    }
}
