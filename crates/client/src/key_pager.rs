//! Reads a range that may be too large for one response: in key order, in pages, and at one revision.

use std::collections::VecDeque;

use crate::pb::etcdserverpb::{RangeRequest, ResponseHeader};
use crate::pb::mvccpb::KeyValue;
use crate::{Client, ClientError, prefix_end};

/// A range request limits keys, not bytes. So pages start small, and grow while their pairs are small.
const FIRST_PAGE_KEYS: i64 = 16;
const DEFAULT_MAX_PAGE_KEYS: i64 = 5000;
const PAGE_BYTES: usize = 8 << 20;

/// A cursor over the key-value pairs of a range. A read fails if the pager's revision has been compacted.
pub struct KeyPager<'a> {
    client: &'a Client,
    /// The request for the next page.
    request: RangeRequest,
    has_next_page: bool,
    max_page_keys: i64,
    page: VecDeque<KeyValue>,
    count: i64,
    /// The header of the first page.
    pub(crate) header: ResponseHeader,
}

impl<'a> KeyPager<'a> {
    /// Reads the first page. The request must not sort. Its `limit`, if set, is the maximum size of a page.
    pub async fn open(client: &'a Client, mut request: RangeRequest) -> Result<KeyPager<'a>, ClientError> {
        let max_page_keys = if request.limit > 0 {
            request.limit
        } else {
            DEFAULT_MAX_PAGE_KEYS
        };
        request.limit = FIRST_PAGE_KEYS.min(max_page_keys);
        let first = client.range(request.clone()).await?;
        let header = first.header.unwrap_or_default();
        if request.revision <= 0 {
            request.revision = header.revision;
        }
        let mut pager = KeyPager {
            client,
            request,
            has_next_page: false,
            max_page_keys,
            page: VecDeque::new(),
            count: first.count,
            header,
        };
        pager.set_page(first.kvs, first.more);
        Ok(pager)
    }

    /// The revision at which all pages are read.
    pub fn revision(&self) -> i64 {
        self.request.revision
    }

    /// The number of keys in the whole range.
    pub fn count(&self) -> i64 {
        self.count
    }

    /// The cluster that returned the first page.
    pub fn cluster_id(&self) -> u64 {
        self.header.cluster_id
    }

    /// Returns the next pair without consuming it.
    pub async fn peek(&mut self) -> Result<Option<&KeyValue>, ClientError> {
        if self.page.is_empty() && self.has_next_page {
            let response = self.client.range(self.request.clone()).await?;
            self.set_page(response.kvs, response.more);
        }
        Ok(self.page.front())
    }

    /// Consumes the next pair if it has this key.
    pub async fn take(&mut self, key: &[u8]) -> Result<Option<KeyValue>, ClientError> {
        let is_next = self.peek().await?.is_some_and(|pair| pair.key == key);
        Ok(if is_next { self.page.pop_front() } else { None })
    }

    /// Consumes the rest of a page, which has at least one pair.
    pub async fn next_page(&mut self) -> Result<Option<Vec<KeyValue>>, ClientError> {
        let has_pairs = self.peek().await?.is_some();
        Ok(has_pairs.then(|| std::mem::take(&mut self.page).into()))
    }

    /// Continues after the last key with this prefix, without reading the keys in between.
    pub fn skip_past(&mut self, prefix: &[u8]) {
        let after = prefix_end(prefix);
        let is_last = after == "\0";
        self.page.retain(|pair| !is_last && pair.key >= after);
        let end = &self.request.range_end;
        if is_last || (end != "\0" && after >= *end) {
            self.has_next_page = false;
        } else if after > self.request.key {
            self.request.key = after;
        }
    }

    fn set_page(&mut self, pairs: Vec<KeyValue>, more: bool) {
        self.has_next_page = more && !pairs.is_empty();
        if let Some(last) = pairs.last() {
            let largest = pairs.iter().map(|pair| pair.key.len() + pair.value.len()).max();
            let fitting = PAGE_BYTES / largest.unwrap_or(0).max(1);
            self.request.limit = (fitting.min(4 * pairs.len()) as i64).clamp(1, self.max_page_keys);
            self.request.key = [&last.key[..], b"\0"].concat().into();
        }
        self.page = pairs.into();
    }
}
