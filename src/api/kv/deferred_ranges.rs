//! The ranges of a transaction that also writes are read after it, as all writes wait while a transaction is applied.
//!
//! In the log such a range only counts its keys. That checks permission and revision. The response then shows what the
//! range saw: a revision, or the first so many changes of the transaction's own. Versions never change, so the pairs are
//! read later, like those of any other range. A single key is read in its place.

use std::sync::Arc;

use prost::Message;

use crate::error::Error;
use crate::pb::etcdserverpb::request_op::Request;
use crate::pb::etcdserverpb::response_op::Response;
use crate::pb::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use crate::server::Server;
use crate::state::{ReadError, ReadSize, Reader, Revision, View};

pub struct DeferredRanges {
    /// As the client sent it.
    request: TxnRequest,
    /// From before the transaction: what that sees is retained, whatever is compacted next.
    pinned: Arc<View>,
}

impl DeferredRanges {
    /// Takes them out of a request, if it has any.
    pub fn take(reader: &Reader, request: &mut TxnRequest) -> Option<DeferredRanges> {
        let mut has_any = false;
        for_each_deferred(request, &mut |_| has_any = true);
        let original = has_any.then(|| request.clone())?;
        for_each_deferred(request, &mut |range| range.count_only = true);
        Some(DeferredRanges {
            request: original,
            pinned: Arc::new(reader.view()),
        })
    }

    /// Reads them into the response.
    pub async fn read(self, server: &Server, response: &mut TxnResponse) -> Result<(), ReadError> {
        let mut pending = PendingRanges::default();
        pending.collect(&self.request, response);
        let mut bytes = 0;
        for (request, upto, range) in pending.ranges {
            let read = self.read_range(server, request, upto).await?;
            bytes += read.encoded_len() as u64;
            if bytes > ReadSize::Bulk.max_bytes() {
                return Err(Error::ResponseTooLarge.into());
            }
            (range.kvs, range.more) = (read.kvs, read.more);
            if bytes > ReadSize::Short.max_bytes() {
                // Short reads run in this task.
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    async fn read_range(
        &self,
        server: &Server,
        request: &RangeRequest,
        upto: Revision,
    ) -> Result<RangeResponse, ReadError> {
        let mut size = server.reader().range_size(request);
        loop {
            let reader = server.reader().with_budget(server.long_work().budget(size));
            let (pinned, request) = (self.pinned.clone(), request.clone());
            let read = async move { reader.pinned_range(&pinned, &request, upto) };
            match server.long_work().read(size, read).await? {
                Err(ReadError::Refused(Error::ResponseTooLarge)) => {
                    size = size.next().ok_or(Error::ResponseTooLarge)?
                }
                // A snapshot took the revision away. The writes were made, so this must not look like a refusal.
                Err(ReadError::Refused(_)) => return Err(Error::Timeout.into()),
                read => return read,
            }
        }
    }
}

fn is_deferred(range: &RangeRequest) -> bool {
    !range.range_end.is_empty() && !range.count_only
}

fn for_each_deferred(txn: &mut TxnRequest, visit: &mut impl FnMut(&mut RangeRequest)) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Request::RequestRange(range)) if is_deferred(range) => visit(range),
            Some(Request::RequestTxn(nested)) => for_each_deferred(nested, visit),
            _ => {}
        }
    }
}

/// The deferred ranges of the branches that ran.
#[derive(Default)]
struct PendingRanges<'a> {
    /// Each with the last change that it sees, and its place in the response.
    ranges: Vec<(&'a RangeRequest, Revision, &'a mut RangeResponse)>,
    /// Keys that the transaction has put or deleted so far.
    changes: u32,
}

impl<'a> PendingRanges<'a> {
    fn collect(&mut self, request: &'a TxnRequest, response: &'a mut TxnResponse) {
        let branch = match response.succeeded {
            true => &request.success,
            false => &request.failure,
        };
        let requests = branch.iter().filter_map(|op| op.request.as_ref());
        let responses = response
            .responses
            .iter_mut()
            .filter_map(|op| op.response.as_mut());
        for op in requests.zip(responses) {
            match op {
                (Request::RequestRange(request), Response::ResponseRange(range)) => {
                    let upto = self.last_seen(request, range);
                    self.ranges
                        .extend(is_deferred(request).then_some((request, upto, range)));
                }
                (Request::RequestTxn(request), Response::ResponseTxn(response)) => {
                    self.collect(request, response)
                }
                (_, Response::ResponsePut(_)) => self.changes += 1,
                (_, Response::ResponseDeleteRange(delete)) => self.changes += delete.deleted as u32,
                _ => {}
            }
        }
    }

    fn last_seen(&self, request: &RangeRequest, response: &RangeResponse) -> Revision {
        let main = response.header.unwrap_or_default().revision;
        match self.changes.checked_sub(1) {
            _ if request.revision > 0 => Revision::end_of(request.revision),
            Some(sub) => Revision { main, sub },
            None => Revision::end_of(main),
        }
    }
}
