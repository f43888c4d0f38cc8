//! Encodes a range of any size in pieces.
//!
//! Versions are immutable, so two copies of a cursor produce the same pieces. A caller runs one copy to
//! measure the response, which needs only the index, and the other to send it. A cursor pins nothing: each
//! step gets a view from the caller.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::RangeRequest;
use pontoon_proto::pb::etcdserverpb::range_request::{SortOrder, SortTarget};

use super::sorted_keys::{SortSize, SortedKeys};
use super::{ReadError, keys_to_collect, limit, matches_filter, order};
use crate::mvcc::versions::pair;
use crate::mvcc::{KeyRange, PairHandle, Revision, SLICE_BYTES, SplitKey, VersionMeta, Versions, View};

/// The maximum size of a piece, unless it is a single key-value pair.
pub const PIECE_BYTES: usize = 2 * SLICE_BYTES;
/// The maximum number of keys that one piece visits.
const PIECE_KEYS: usize = 2048;

/// A position in a range.
#[derive(Clone)]
pub struct RangeCursor {
    request: RangeRequest,
    /// The last change that is visible.
    upto: Revision,
    /// The number of keys in the range, before filters and the limit.
    count: usize,
    /// The keys that have not been looked up yet, if any remain.
    rest: Option<Rest>,
    /// The keys that have been looked up, but not returned.
    next: Option<Piece>,
    /// The number of keys in all pieces so far.
    selected: usize,
    piece_bytes: usize,
    more: bool,
}

#[derive(Clone)]
enum Rest {
    InKeyOrder(KeyRange),
    Sorted(Arc<SortedKeys>),
}

#[derive(Clone, Default)]
struct Piece {
    /// Keys without their values are encoded at once, as the index has all their fields.
    keys: BytesMut,
    handles: Vec<PairHandle>,
    len: usize,
    max_len: usize,
}

impl Piece {
    fn of_at_most(max_len: usize) -> Piece {
        Piece {
            max_len,
            ..Piece::default()
        }
    }

    /// Counts a pair toward the length, unless the piece is full.
    fn try_grow(&mut self, handle: &PairHandle) -> bool {
        let fits = self.len == 0 || self.len + handle.field_len() <= self.max_len;
        self.len += if fits { handle.field_len() } else { 0 };
        fits
    }

    fn try_add_pair(&mut self, handle: PairHandle) -> bool {
        let fits = self.try_grow(&handle);
        self.handles.extend(fits.then_some(handle));
        fits
    }

    fn try_add_key(&mut self, key: SplitKey<'_>, meta: &VersionMeta) -> bool {
        let fits = self.try_grow(
            &VersionMeta {
                value_len: 0,
                ..*meta
            }
            .handle(key.len()),
        );
        if fits {
            pair::encode_in_range(&meta.without_value(&key.to_bytes()), &mut self.keys);
        }
        fits
    }
}

impl RangeCursor {
    /// A cursor in key order. `count` is the result of the same request with `count_only`.
    pub fn new(request: RangeRequest, upto: Revision, count: i64) -> RangeCursor {
        RangeCursor {
            rest: Some(Rest::InKeyOrder(KeyRange::new(&request.key, &request.range_end))),
            request,
            upto,
            count: count as usize,
            next: None,
            selected: 0,
            piece_bytes: PIECE_BYTES,
            more: false,
        }
    }

    pub fn with_piece_bytes(self, piece_bytes: usize) -> RangeCursor {
        RangeCursor { piece_bytes, ..self }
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

    /// Measures the memory that a sort needs.
    pub fn sort_size(&self, mut view: View) -> Result<SortSize, ReadError> {
        view.move_to(self.upto).ok_or(Error::Compacted)?;
        Ok(SortSize::measure(
            &view,
            &self.request,
            self.upto.main,
            self.max_keys(),
        ))
    }

    /// Puts the cursor into the order of its request.
    pub fn sort(&mut self, mut view: View, size: SortSize) -> Result<(), ReadError> {
        view.move_to(self.upto).ok_or(Error::Compacted)?;
        let sorted = SortedKeys::new(&view, &self.request, self.upto.main, size)?;
        self.more = sorted.more;
        self.count = sorted.len();
        self.rest = Some(Rest::Sorted(Arc::new(sorted)));
        Ok(())
    }

    pub fn is_done(&self) -> bool {
        self.rest.is_none() && self.next.is_none()
    }

    /// Whether the limit truncated the range. This is known once the cursor is done.
    pub fn more(&self) -> bool {
        self.more
    }

    /// Looks up the next piece if necessary, and returns its length, which may be 0.
    pub fn prepare(&mut self, view: &mut View) -> Result<usize, ReadError> {
        view.move_to(self.upto).ok_or(Error::Compacted)?;
        if self.next.is_none() {
            self.next = self.rest.take().map(|rest| match rest {
                Rest::InKeyOrder(range) => self.look_up(view, &range),
                Rest::Sorted(sorted) => self.look_up_sorted(view, sorted),
            });
        }
        Ok(self.next.as_ref().map_or(0, |piece| piece.len))
    }

    /// Returns the length of the next piece instead of its bytes. It fails for damage that is known already,
    /// so that the client receives the error before the response begins.
    pub fn measure_next(&mut self, view: &mut View) -> Result<usize, ReadError> {
        self.prepare(view)?;
        let piece = self.next.take().unwrap_or_default();
        view.check_known_damage(&piece.handles)?;
        Ok(piece.len)
    }

    /// Appends the next piece as the `kvs` field of a `RangeResponse`. After an error, the same piece can be
    /// tried again, and the caller must discard what was appended.
    pub fn encode_next(&mut self, view: &mut View, out: &mut BytesMut) -> Result<(), ReadError> {
        self.prepare(view)?;
        if let Some(piece) = &self.next {
            out.put_slice(&piece.keys);
            view.encode(&piece.handles, self.max_keys(), out)?;
        }
        self.next = None;
        Ok(())
    }

    fn look_up(&mut self, view: &View, range: &KeyRange) -> Piece {
        let limit = limit(&self.request);
        let mut piece = Piece::of_at_most(self.piece_bytes);
        let mut visited = 0;
        view.try_find(range, self.upto.main, &mut |key, meta| {
            let is_selected = matches_filter(&self.request, meta);
            if is_selected && limit > 0 && self.selected == limit {
                self.more = true;
                return ControlFlow::Break(());
            }
            let mut try_add = || {
                if self.request.keys_only {
                    piece.try_add_key(key, meta)
                } else {
                    piece.try_add_pair(meta.handle(key.len()))
                }
            };
            if visited == PIECE_KEYS || (is_selected && !try_add()) {
                self.rest = Some(Rest::InKeyOrder(range.rest_from(key.to_bytes())));
                return ControlFlow::Break(());
            }
            self.selected += usize::from(is_selected);
            visited += 1;
            ControlFlow::Continue(())
        });
        piece
    }

    fn look_up_sorted(&mut self, view: &View, sorted: Arc<SortedKeys>) -> Piece {
        let mut piece = Piece::of_at_most(self.piece_bytes);
        let end = sorted.len().min(self.selected + PIECE_KEYS);
        let mut try_add = |position| {
            if self.request.keys_only {
                let add = |key: SplitKey<'_>, meta: &VersionMeta| piece.try_add_key(key, meta);
                // A missing key makes the response shorter than it was measured, which aborts it.
                sorted
                    .look_up(view, self.upto.main, position, add)
                    .unwrap_or(true)
            } else {
                piece.try_add_pair(sorted.handles[position])
            }
        };
        while self.selected < end && try_add(self.selected) {
            self.selected += 1;
        }
        self.rest = (self.selected < sorted.len()).then_some(Rest::Sorted(sorted));
        piece
    }
}
