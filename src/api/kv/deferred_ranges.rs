//! Bulk ranges of a transaction that also writes are read after it, as all writes wait while a transaction is applied.
//!
//! In the log such a range only counts its keys. That checks permission and revision, and its response names the revision
//! that it saw. Versions never change, so the pairs are read at that revision later, like those of any other range.
//!
//! A range between two writes sees a state that no revision has. It is read in its place, as those of nested transactions are.

use crate::error::Error;
use crate::pb::etcdserverpb::request_op::Request;
use crate::pb::etcdserverpb::response_op::Response;
use crate::pb::etcdserverpb::{RangeRequest, RequestOp, TxnRequest, TxnResponse};
use crate::state::{ReadError, ReadSize, Reader, View};

/// Ranges, by their position in a branch.
type Ranges = Vec<(usize, RangeRequest)>;

pub struct DeferredRanges {
    success: Ranges,
    failure: Ranges,
    /// From before the transaction: what that sees is retained, whatever is compacted next.
    pinned: View,
}

impl DeferredRanges {
    /// Takes them out of a request, if it has any.
    pub fn take(reader: &Reader, request: &mut TxnRequest) -> Option<DeferredRanges> {
        let success = take_from(reader, &mut request.success);
        let failure = take_from(reader, &mut request.failure);
        (!success.is_empty() || !failure.is_empty()).then(|| DeferredRanges {
            success,
            failure,
            pinned: reader.view(),
        })
    }

    /// Reads them into the response.
    pub fn read(self, reader: &Reader, mut response: TxnResponse) -> Result<TxnResponse, ReadError> {
        let ranges = if response.succeeded {
            self.success
        } else {
            self.failure
        };
        for (position, mut request) in ranges {
            let op = response
                .responses
                .get_mut(position)
                .and_then(|op| op.response.as_mut());
            let Some(Response::ResponseRange(range)) = op else {
                return Err(Error::Timeout.into());
            };
            if request.revision <= 0 {
                request.revision = range.header.unwrap_or_default().revision;
            }
            match reader.pinned_range(&self.pinned, &request) {
                Ok(read) => (range.kvs, range.more) = (read.kvs, read.more),
                // A snapshot took the revision away. The writes were made, so this must not look like a refusal.
                Err(ReadError::Refused(_)) => return Err(Error::Timeout.into()),
                Err(local) => return Err(local),
            }
        }
        Ok(response)
    }
}

fn take_from(reader: &Reader, branch: &mut [RequestOp]) -> Ranges {
    let may_write = |op: &RequestOp| !matches!(op.request, Some(Request::RequestRange(_)));
    let first_write = branch.iter().position(may_write).unwrap_or(0);
    let last_write = branch.iter().rposition(may_write).unwrap_or(0);
    let mut ranges = Ranges::new();
    for (position, op) in branch.iter_mut().enumerate() {
        if let Some(Request::RequestRange(range)) = &mut op.request
            && !(first_write..last_write).contains(&position)
            && reader.range_size(range) == ReadSize::Bulk
        {
            ranges.push((position, range.clone()));
            range.count_only = true;
        }
    }
    ranges
}
