//! Streams a range in chunks, all at one revision, so that memory use is bounded by the chunk size rather
//! than the range size.

use bytes::BytesMut;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use pontoon_proto::pb::etcdserverpb::{RangeRequest, RangeResponse};

use super::cursor::RangeCursor;
use super::read_size::MAX_LONG_KEYS;
use super::{ReadError, has_filter, order, revision_of};
use crate::mvcc::{KeyRange, Revision, SLICE_BYTES, Versions, View};
use crate::state::Reader;
use crate::state::outcome::header;

/// Each open stream holds a chunk or two, and a client can have hundreds of streams.
const CHUNK_BYTES: usize = SLICE_BYTES;

/// Whether a range can be streamed, which requires key order and no filters.
pub fn is_in_key_order(request: &RangeRequest) -> bool {
    order(request) == (SortOrder::Ascend, SortTarget::Key) && !has_filter(request)
}

/// The chunks of one range. No view is pinned between chunks, so if the revision is compacted in the
/// meantime, the next chunk fails.
pub struct RangeChunks {
    reader: Reader,
    /// The store's revision when the stream started.
    revision: i64,
    keys: KeyRange,
    at: i64,
    /// `None` if the request only counts.
    cursor: Option<RangeCursor>,
    is_finished: bool,
}

impl RangeChunks {
    pub fn new(reader: Reader, request: &RangeRequest) -> Result<RangeChunks, ReadError> {
        let view = reader.view();
        let at = revision_of(request, &view)?;
        // The keys are counted last, so the cursor must assume that they are many.
        let cursor = || RangeCursor::new(request.clone(), Revision::end_of(at), i64::MAX);
        Ok(RangeChunks {
            revision: view.revision(),
            keys: KeyRange::new(&request.key, &request.range_end),
            at,
            cursor: (!request.count_only).then(|| cursor().with_piece_bytes(CHUNK_BYTES)),
            is_finished: false,
            reader,
        })
    }

    /// The most keys that the chunks return. Counting stops once they are too many for a long read.
    pub fn max_keys(&self) -> usize {
        let count = self.reader.store().count_keys(&self.keys, MAX_LONG_KEYS + 1);
        count.min(self.cursor.as_ref().map_or(0, RangeCursor::max_keys))
    }

    /// Whether the last chunk has been returned.
    pub fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Looks up the next chunk, and returns the length of its key-value pairs.
    pub fn prepare(&mut self) -> Result<usize, ReadError> {
        let mut view = self.view()?;
        self.cursor
            .as_mut()
            .map_or(Ok(0), |cursor| cursor.prepare(&mut view))
    }

    fn view(&self) -> Result<View, Error> {
        Some(self.reader.view())
            .filter(|view| self.at >= view.compacted())
            .ok_or(Error::Compacted)
    }

    /// Appends the key-value pairs of the next chunk to `kvs`, as that field of a `RangeResponse`, and
    /// returns the chunk's other fields. The last chunk has the count, `more`, and a header with only the
    /// revision.
    pub fn next_chunk(&mut self, kvs: &mut BytesMut) -> Result<RangeResponse, ReadError> {
        let mut view = self.view()?;
        if let Some(cursor) = &mut self.cursor {
            cursor.encode_next(&mut view, kvs)?;
        }
        let mut chunk = RangeResponse::default();
        if self.cursor.as_ref().is_none_or(RangeCursor::is_done) {
            self.is_finished = true;
            chunk.header = header(self.revision);
            chunk.count = view.count(&self.keys, self.at) as i64;
            chunk.more = self.cursor.as_ref().is_some_and(RangeCursor::more);
        }
        Ok(chunk)
    }
}
