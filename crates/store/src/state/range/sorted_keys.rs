//! Sorts a range that is too large for one pass, without holding its keys or its values.
//!
//! If the response has values, the sort keeps the handle of each pair. Otherwise the response must come from
//! the index alone. Keys can be long, so the sort then keeps only a *place* for each: an *anchor*, which is a
//! copy of every sixteenth key, and the number of steps from there.
//!
//! ```text
//! keys      a    b    c    …    q    r
//! places    0+0  0+1  0+2  …    1+0  1+1        anchors: a, q
//! ```
//!
//! The keys that exist at a revision never change, so a place stays valid for as long as that revision is
//! readable. Only a sort by value reads values, and with a limit it keeps few of them.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use bytes::Bytes;
use pontoon_proto::pb::etcdserverpb::RangeRequest;
use pontoon_proto::pb::etcdserverpb::range_request::{SortOrder, SortTarget};

use super::{has_filter, is_by_value, keys_to_collect, limit, matches_filter, order, sort_field};
use crate::mvcc::{KeyRange, PairHandle, SplitKey, VersionMeta, Versions, View};
use crate::storage::Result;

const KEYS_PER_ANCHOR: u32 = 16;
/// The memory of a separately allocated key or value, in addition to its bytes.
const ALLOCATION_BYTES: usize = 16;
/// A sort by value loads this many values before it discards those beyond the limit.
const VALUES_PER_ROUND: usize = 16;

#[derive(Clone, Copy)]
struct Place {
    anchor: u32,
    steps: u32,
}

/// The keys of a range: as handles, as places, or as both, depending on the request.
pub(super) struct SortedKeys {
    pub handles: Vec<PairHandle>,
    places: Vec<Place>,
    anchors: Vec<Box<[u8]>>,
    /// Whether the limit truncated the range.
    pub more: bool,
}

/// The size of a sort's input.
#[derive(Debug, Clone, Copy, Default)]
pub struct SortSize {
    /// The keys that pass the filters.
    keys: usize,
    anchors: usize,
    /// The size of the values that the sort reads.
    pub loaded_bytes: usize,
    /// The memory of the result.
    pub kept_bytes: u64,
    /// The further memory that the sort needs while it runs.
    pub scratch_bytes: u64,
}

/// A value or a field to sort by, and the position of its key in key order.
type Item<T> = (T, usize);

impl SortSize {
    /// Measures the sort of at most `max_keys` keys. It reads no values.
    pub(super) fn measure(view: &View, request: &RangeRequest, at: i64, max_keys: usize) -> SortSize {
        let mut size = SortSize::default();
        let mut anchor_bytes = 0;
        let mut largest = 0;
        if request.keys_only || is_by_value(request) || has_filter(request) {
            for_each_selected(view, request, at, |place, key, meta| {
                size.keys += 1;
                if request.keys_only && place.steps == 0 {
                    size.anchors += 1;
                    anchor_bytes += size_of::<Box<[u8]>>() + ALLOCATION_BYTES + key.len();
                }
                if is_by_value(request) {
                    size.loaded_bytes += meta.value_len as usize;
                    largest = largest.max(meta.value_len as usize);
                }
            });
        } else {
            size.keys = max_keys;
        }
        let returned = size.keys.min(max_returned(request));
        let held_values = if is_by_value(request) {
            size.keys.min(2 * returned + VALUES_PER_ROUND)
        } else {
            0
        };
        // The list of values grows by doubling.
        let value_overhead = 2 * size_of::<Item<Box<[u8]>>>() + ALLOCATION_BYTES;
        let value_bytes = size.loaded_bytes.min(held_values * largest) + held_values * value_overhead;
        let key_bytes = usize::from(needs_handles(request)) * size_of::<PairHandle>()
            + usize::from(request.keys_only) * size_of::<Place>();
        size.kept_bytes = (anchor_bytes + returned * key_bytes) as u64;
        size.scratch_bytes = (size.keys * (key_bytes + size_of::<Item<i64>>()) + value_bytes) as u64;
        size
    }
}

impl SortedKeys {
    pub fn new(view: &View, request: &RangeRequest, at: i64, size: SortSize) -> Result<SortedKeys> {
        // The lists have their full capacity, because growing them would block the writer.
        let capacity = |is_needed: bool| if is_needed { size.keys } else { 0 };
        let mut handles = Vec::with_capacity(capacity(needs_handles(request)));
        let mut places = Vec::with_capacity(capacity(request.keys_only));
        let mut anchors = Vec::with_capacity(size.anchors);
        let mut fields: Vec<Item<i64>> = Vec::with_capacity(size.keys);
        let is_descending = order(request).0 == SortOrder::Descend;
        for_each_selected(view, request, at, |place, key, meta| {
            if needs_handles(request) {
                handles.push(meta.handle(key.len()));
            }
            if request.keys_only {
                anchors.extend((place.steps == 0).then(|| key.to_vec().into()));
                places.push(place);
            }
            let field = match request.sort_target() {
                SortTarget::Key => fields.len() as i64,
                // This is the order in which the values are read.
                SortTarget::Value => return fields.push((meta.revision.main, fields.len())),
                _ => sort_field(meta, request),
            };
            fields.push((if is_descending { !field } else { field }, fields.len()));
        });

        let count = max_returned(request);
        let more = fields.len() > count;
        let order = if is_by_value(request) {
            let by_revision = positions(fields, usize::MAX, Ord::cmp);
            sort_by_value(view, &handles, &by_revision, is_descending, count)?
        } else {
            positions(fields, count, Ord::cmp)
        };
        Ok(SortedKeys {
            handles: select(if request.keys_only { &[] } else { &handles }, &order),
            places: select(&places, &order),
            anchors,
            more,
        })
    }

    pub fn len(&self) -> usize {
        self.handles.len().max(self.places.len())
    }

    /// Calls `visit` with the key at a position of a response without values. The key is missing only if the
    /// state had diverged, and has been replaced since the sort.
    pub fn look_up<T>(
        &self,
        view: &View,
        at: i64,
        position: usize,
        mut visit: impl FnMut(SplitKey<'_>, &VersionMeta) -> T,
    ) -> Option<T> {
        let Place { anchor, mut steps } = self.places[position];
        let anchor = Bytes::copy_from_slice(&self.anchors[anchor as usize]);
        let from_anchor = KeyRange::new(&anchor, &Bytes::from_static(&[0]));
        let mut result = None;
        view.try_find(&from_anchor, at, &mut |key, meta| {
            if steps > 0 {
                steps -= 1;
                return ControlFlow::Continue(());
            }
            result = Some(visit(key, meta));
            ControlFlow::Break(())
        });
        result
    }
}

fn needs_handles(request: &RangeRequest) -> bool {
    !request.keys_only || is_by_value(request)
}

fn max_returned(request: &RangeRequest) -> usize {
    Some(limit(request))
        .filter(|limit| *limit > 0)
        .unwrap_or(usize::MAX)
}

/// Visits the keys that take part in the sort, in key order. The key at step 0 is a new anchor.
fn for_each_selected(
    view: &View,
    request: &RangeRequest,
    at: i64,
    mut visit: impl FnMut(Place, SplitKey<'_>, &VersionMeta),
) {
    let mut left = keys_to_collect(request, limit(request)).unwrap_or(usize::MAX);
    let mut anchors = 0;
    let mut steps = KEYS_PER_ANCHOR;
    let keys = KeyRange::new(&request.key, &request.range_end);
    view.try_find(&keys, at, &mut |key, meta| {
        steps = steps.saturating_add(1);
        if matches_filter(request, meta) {
            if steps >= KEYS_PER_ANCHOR {
                anchors += 1;
                steps = 0;
            }
            let anchor = anchors - 1;
            visit(Place { anchor, steps }, key, meta);
            left -= 1;
        }
        if left == 0 {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    });
}

/// Reads the values at `unsorted`, and returns the positions of the first `count`.
fn sort_by_value(
    view: &View,
    handles: &[PairHandle],
    unsorted: &[usize],
    is_descending: bool,
    count: usize,
) -> Result<Vec<usize>> {
    let compare = |(value, position): &Item<Box<[u8]>>, (other, other_position): &Item<Box<[u8]>>| {
        let by_value = if is_descending {
            other.cmp(value)
        } else {
            value.cmp(other)
        };
        by_value.then(position.cmp(other_position))
    };
    let mut values = Vec::new();
    for round in unsorted.chunks(VALUES_PER_ROUND) {
        let mut positions = round.iter();
        view.load_uncached(&select(handles, round), &mut |pair| {
            values.extend(positions.next().map(|at| (pair.fields().value.into(), *at)));
        })?;
        if values.len() / 2 >= count {
            keep_first(&mut values, count, compare);
        }
    }
    Ok(positions(values, count, compare))
}

/// The positions of the first `count` items of an order. Items that tie remain in key order.
fn positions<T>(
    mut items: Vec<Item<T>>,
    count: usize,
    compare: impl Fn(&Item<T>, &Item<T>) -> Ordering,
) -> Vec<usize> {
    keep_first(&mut items, count, &compare);
    items.sort_unstable_by(compare);
    items.into_iter().map(|(_, position)| position).collect()
}

/// The items at these positions, or none if the list is not in use.
fn select<T: Copy>(items: &[T], positions: &[usize]) -> Vec<T> {
    if items.is_empty() {
        return Vec::new();
    }
    positions.iter().map(|at| items[*at]).collect()
}

/// Retains the first `count` items of an order, without sorting them.
fn keep_first<T>(items: &mut Vec<T>, count: usize, compare: impl FnMut(&T, &T) -> Ordering) {
    if count < items.len() {
        items.select_nth_unstable_by(count, compare);
        items.truncate(count);
    }
}
