//! Encodes a range of any size in pieces.
//!
//! Versions are immutable, so two copies of a cursor produce the same bytes. A caller runs one copy to measure the
//! response, and the other to send it. A cursor pins nothing: each step gets a view from the caller.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::RangeRequest;
use pontoon_proto::pb::etcdserverpb::range_request::{SortOrder, SortTarget};

use super::{ReadError, has_filter, is_by_value, keys_to_collect, limit, matches_filter, order, select};
use crate::mvcc::versions::pair;
use crate::mvcc::{KeyRange, Revision, SLICE_BYTES, Versions, View};

/// The number of keys that one step looks up or encodes.
const PAGE_KEYS: usize = 2048;
/// The memory for sorting one key, excluding its value: its field, its revision, and the scratch space.
const SORT_BYTES: u64 = 64;
/// The same for descending keys: a revision, in a list that grows by doubling.
const REVERSAL_BYTES: u64 = 32;

/// A position in a range.
#[derive(Clone)]
pub struct RangeCursor {
    request: RangeRequest,
    /// The last change that is visible.
    upto: Revision,
    /// The number of keys in the range, before filters and the limit.
    count: usize,
    /// The part of the range that has not been looked up yet.
    rest: Option<KeyRange>,
    /// The versions that have been looked up, and how many of them are encoded.
    page: Arc<Vec<Revision>>,
    encoded: usize,
    selected: usize,
    more: bool,
}

impl RangeCursor {
    /// A cursor in key order. `count` is the result of the same request with `count_only`.
    pub fn new(request: RangeRequest, upto: Revision, count: i64) -> RangeCursor {
        RangeCursor {
            rest: Some(KeyRange::new(&request.key, &request.range_end)),
            request,
            upto,
            count: count as usize,
            page: Arc::default(),
            encoded: 0,
            selected: 0,
            more: false,
        }
    }

    /// The most keys that the cursor returns or sorts.
    pub fn max_keys(&self) -> usize {
        let collected = keys_to_collect(&self.request, limit(&self.request));
        self.count.min(collected.unwrap_or(usize::MAX))
    }

    /// Whether the request is in another order than the index, so that the cursor must be [sorted](Self::sort).
    pub fn needs_sort(&self) -> bool {
        order(&self.request) != (SortOrder::Ascend, SortTarget::Key)
    }

    /// The most memory that the cursor keeps between steps.
    pub fn memory_bytes(&self) -> u64 {
        let held = match limit(&self.request) {
            _ if !self.needs_sort() => PAGE_KEYS,
            0 => usize::MAX,
            limit => limit,
        };
        (size_of::<Revision>() * self.max_keys().min(held)) as u64
    }

    /// The further memory that a sort needs while it runs, excluding the values of a sort by value.
    pub fn sort_bytes(&self) -> u64 {
        let is_reversal = self.request.sort_target() == SortTarget::Key;
        self.max_keys() as u64 * if is_reversal { REVERSAL_BYTES } else { SORT_BYTES }
    }

    /// A cursor over what a sort holds in memory, if the count does not determine that. It has values only for a
    /// sort by value.
    pub fn sort_input(&self) -> Option<RangeCursor> {
        let request = RangeRequest {
            limit: self.max_keys() as i64,
            keys_only: !is_by_value(&self.request),
            ..self.request.clone()
        };
        let is_unknown = is_by_value(&self.request) || has_filter(&self.request);
        is_unknown.then(|| RangeCursor::new(request, self.upto, self.count as i64))
    }

    /// Lowers the estimates to the keys that the finished [`sort_input`](Self::sort_input) has selected.
    pub fn limit_to(&mut self, input: &RangeCursor) {
        self.count = input.selected;
    }

    /// Puts the cursor into the order of its request.
    pub fn sort(&mut self, mut view: View) -> Result<(), ReadError> {
        view.move_to(self.upto).ok_or(Error::Compacted)?;
        let mut selection = select(&view, &self.request, self.upto.main)?;
        selection.found.shrink_to_fit();
        self.page = Arc::new(selection.found);
        self.more = selection.more;
        self.rest = None;
        Ok(())
    }

    pub fn is_done(&self) -> bool {
        self.rest.is_none() && self.encoded == self.page.len()
    }

    /// Whether the limit truncated the range. This is known once the cursor is done.
    pub fn more(&self) -> bool {
        self.more
    }

    /// Appends the next key-value pairs as the `kvs` field of a `RangeResponse`, until the view's budget is
    /// exhausted. A step may append nothing.
    pub fn encode_next(&mut self, mut view: View, out: &mut BytesMut) -> Result<(), ReadError> {
        view.move_to(self.upto).ok_or(Error::Compacted)?;
        if self.encoded == self.page.len() {
            self.look_up(&view, out);
        }
        let page = &self.page[self.encoded..];
        let page = &page[..page.len().min(PAGE_KEYS)];
        if !self.request.keys_only {
            self.encoded += view.encode(page, self.max_keys(), out)?;
            return Ok(());
        }
        // A sort keeps only revisions, so the keys come from the versions.
        let loaded = view.load_each(page, &mut |pair| {
            let mut key = pair.clone();
            key.value = Bytes::new();
            pair::encode_in_range(&key, out);
            self.encoded += 1;
        });
        match loaded {
            Ok(()) | Err(crate::storage::Error::OverBudget) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Finds the next page. Keys without their values are encoded at once, as the index has all their fields.
    fn look_up(&mut self, view: &View, out: &mut BytesMut) {
        let Some(range) = self.rest.take() else { return };
        let limit = limit(&self.request);
        let mut page = Vec::new();
        let mut visited = 0;
        let max_len = out.len() + SLICE_BYTES;
        view.try_find(&range, self.upto.main, &mut |key, meta| {
            if matches_filter(&self.request, meta) {
                if limit > 0 && self.selected == limit {
                    self.more = true;
                    return ControlFlow::Break(());
                }
                self.selected += 1;
                if self.request.keys_only {
                    pair::encode_in_range(&meta.without_value(&key.to_bytes()), out);
                } else {
                    page.push(meta.revision);
                }
            }
            visited += 1;
            if visited < PAGE_KEYS && out.len() < max_len {
                return ControlFlow::Continue(());
            }
            self.rest = Some(range.rest_after(key));
            ControlFlow::Break(())
        });
        self.page = Arc::new(page);
        self.encoded = 0;
    }
}
