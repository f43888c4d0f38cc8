//! Streams a range in chunks, all at one revision, so that memory use is bounded by the chunk size rather
//! than the range size.

use std::collections::VecDeque;

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use pontoon_proto::pb::etcdserverpb::{RangeRequest, RangeResponse};

use super::{ReadError, has_filter, order, revision_of};
use crate::mvcc::index::key_versions::VersionMeta;
use crate::mvcc::{KeyRange, Versions, View};
use crate::state::Reader;
use crate::state::outcome::header;

/// Target size of a chunk in bytes. The last key-value pair of a chunk may exceed it.
const CHUNK_BYTES: usize = 512 << 10;
/// Number of keys to fetch from the index at a time.
const PAGE: usize = 1000;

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
    request: RangeRequest,
    at: i64,
    /// The part of the range that has not been looked up yet.
    rest: Option<KeyRange>,
    /// Keys that have been looked up but not loaded yet.
    page: VecDeque<(Bytes, VersionMeta)>,
    /// Number of key-value pairs returned so far.
    returned: i64,
    is_finished: bool,
}

impl RangeChunks {
    pub fn new(reader: Reader, request: &RangeRequest) -> Result<RangeChunks, ReadError> {
        let view = reader.view();
        Ok(RangeChunks {
            at: revision_of(request, &view)?,
            rest: Some(KeyRange::new(&request.key, &request.range_end)),
            revision: view.revision(),
            reader,
            request: request.clone(),
            page: VecDeque::new(),
            returned: 0,
            is_finished: false,
        })
    }

    /// Returns the next chunk. The last chunk carries the count, `more`, and a header with only the revision.
    pub fn next_chunk(&mut self) -> Result<Option<RangeResponse>, ReadError> {
        if self.is_finished {
            return Ok(None);
        }
        let view = &self.reader.view();
        if self.at < view.compacted() {
            return Err(Error::Compacted.into());
        }
        let mut chunk = RangeResponse::default();
        let mut bytes = 0;
        while bytes < CHUNK_BYTES && !self.limit_reached() && self.has_more(view) {
            if let Some((key, meta)) = self.page.pop_front() {
                let kv = if self.request.keys_only {
                    meta.without_value(&key)
                } else {
                    view.load(meta.revision)?
                };
                bytes += size_of_val(&kv) + kv.key.len() + kv.value.len();
                self.returned += 1;
                chunk.kvs.push(kv);
            }
        }
        if self.limit_reached() || !self.has_more(view) {
            let remaining = self.count_rest(view);
            self.is_finished = true;
            chunk.header = header(self.revision);
            chunk.count = self.returned + remaining;
            chunk.more = remaining > 0 && !self.request.count_only;
        }
        Ok(Some(chunk))
    }

    fn limit_reached(&self) -> bool {
        let limit = self.request.limit;
        self.request.count_only || (limit > 0 && self.returned >= limit)
    }

    /// Whether another key follows. Fetches the next page if necessary.
    fn has_more(&mut self, view: &View) -> bool {
        while self.page.is_empty()
            && let Some(range) = self.rest.take()
        {
            let (page, rest) = view.page(&range, self.at, PAGE);
            self.page = page.into();
            self.rest = rest;
        }
        !self.page.is_empty()
    }

    fn count_rest(&mut self, view: &View) -> i64 {
        let rest = self.rest.take().map_or(0, |rest| view.count(&rest, self.at));
        (self.page.len() + rest) as i64
    }
}
