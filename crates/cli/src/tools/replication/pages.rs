//! Reads a key range at one revision, in key order, page by page.

use std::collections::VecDeque;

use bytes::Bytes;
use pontoon_client::{Client, ClientError};
use pontoon_proto::pb::etcdserverpb::RangeRequest;
use pontoon_proto::pb::mvccpb::KeyValue;

use crate::terminal::args::prefix_range;

/// The size of the first page. Later ones depend on the size of the keys and values.
const FIRST_PAGE: i64 = 100;
const LARGEST_PAGE: usize = 5000;
/// The approximate size of a page.
const PAGE_BYTES: usize = 4 << 20;

pub struct KeyPages<'a> {
    client: &'a Client,
    next: Bytes,
    range_end: Bytes,
    limit: i64,
    /// The revision of the first page; 0 before that.
    pub revision: i64,
    /// The number of all keys, from the first page.
    pub count: i64,
    pub pairs: VecDeque<KeyValue>,
    pub at_end: bool,
}

impl<'a> KeyPages<'a> {
    /// Reads the keys with this prefix; all keys if it is empty.
    pub fn new(client: &'a Client, prefix: Bytes) -> Self {
        let (next, range_end) = prefix_range(prefix);
        KeyPages {
            client,
            next,
            range_end,
            limit: FIRST_PAGE,
            revision: 0,
            count: 0,
            pairs: VecDeque::new(),
            at_end: false,
        }
    }

    /// Removes the next key-value pair if it has this key.
    pub fn take(&mut self, key: &Bytes) -> Option<KeyValue> {
        let is_next = self.pairs.front().is_some_and(|kv| kv.key == key);
        if is_next { self.pairs.pop_front() } else { None }
    }

    /// Reads the next page once the last one is used up.
    pub async fn fill(&mut self) -> Result<(), ClientError> {
        if self.at_end || !self.pairs.is_empty() {
            return Ok(());
        }
        let request = RangeRequest {
            key: self.next.clone(),
            range_end: self.range_end.clone(),
            limit: self.limit,
            revision: self.revision,
            ..RangeRequest::default()
        };
        let page = self.client.range(request).await?;
        if self.revision == 0 {
            self.revision = page.header.map_or(0, |header| header.revision);
            self.count = page.count;
        }
        self.at_end = !page.more;
        let bytes: usize = page.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        if let Some(last) = page.kvs.last() {
            self.next = [&last.key[..], b"\0"].concat().into();
            let each = (bytes / page.kvs.len()).max(1);
            self.limit = (PAGE_BYTES / each).clamp(1, LARGEST_PAGE) as i64;
        }
        self.pairs = page.kvs.into();
        Ok(())
    }
}
