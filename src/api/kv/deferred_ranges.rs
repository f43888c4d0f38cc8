//! Reads the ranges that a write returns after the write is applied, because apply blocks every other
//! request. This covers the ranges of a transaction that also writes, and the `prev_kvs` of a deleted range.
//!
//! The log entry only counts the keys of such a range, which checks permissions and the revision. The
//! response then identifies the state that the operation saw: either a revision, or the first N changes of
//! the transaction itself. Versions are immutable, so the key-value pairs can be read later, like those of
//! any other range. A single key is read during apply.

use std::sync::Arc;

use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::request_op::Request;
use pontoon_proto::pb::etcdserverpb::response_op::Response;
use pontoon_proto::pb::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_store::state::{ReadError, ReadSize, Reader, Revision, View, defers_prev_kvs};
use prost::Message;

use super::read_memory::{Output, ReadMemory};
use crate::admission::{Account, Ticket};
use crate::server::Server;
use crate::traces::{Phase, phase};

/// The deferred reads of a transaction.
pub struct DeferredRanges {
    /// The request as the client sent it.
    request: TxnRequest,
    /// A view from before the transaction. It retains the versions that the transaction sees, even if a
    /// compaction follows.
    pinned: Arc<View>,
}

impl DeferredRanges {
    /// Extracts the deferred reads from a request. Returns `None` if there are none.
    pub fn take(reader: &Reader, request: &mut TxnRequest) -> Option<DeferredRanges> {
        let mut has_any = false;
        for_each_deferred(request, &mut |_| has_any = true);
        let original = has_any.then(|| request.clone())?;
        for_each_deferred(request, &mut |op| {
            if let Request::RequestRange(range) = op {
                range.count_only = true;
            }
        });
        Some(DeferredRanges {
            request: original,
            pinned: Arc::new(reader.view()),
        })
    }

    /// Reads the deferred ranges into the response.
    pub async fn read(
        self,
        server: &Server,
        ticket: &Ticket,
        response: &mut TxnResponse,
    ) -> Result<(), ReadError> {
        let mut pending = PendingReads::default();
        pending.add_txn(&self.request, response);
        pending.read(server, ticket, &self.pinned).await
    }
}

/// The deferred read of a delete outside a transaction.
pub struct DeferredPrevKvs {
    request: DeleteRangeRequest,
    /// See [`DeferredRanges::pinned`].
    pinned: Arc<View>,
}

impl DeferredPrevKvs {
    /// Returns `None` if apply already produces the complete response.
    pub fn of(reader: &Reader, request: &DeleteRangeRequest) -> Option<DeferredPrevKvs> {
        defers_prev_kvs(request).then(|| DeferredPrevKvs {
            request: request.clone(),
            pinned: Arc::new(reader.view()),
        })
    }

    /// Reads the deleted key-value pairs into the response.
    pub async fn read(
        self,
        server: &Server,
        ticket: &Ticket,
        response: &mut DeleteRangeResponse,
    ) -> Result<(), ReadError> {
        let mut pending = PendingReads::default();
        pending.add_delete(&self.request, response);
        pending.read(server, ticket, &self.pinned).await
    }
}

fn is_deferred(range: &RangeRequest) -> bool {
    !range.range_end.is_empty() && !range.count_only
}

fn for_each_deferred(txn: &mut TxnRequest, visit: &mut impl FnMut(&mut Request)) {
    let ops = txn.success.iter_mut().chain(&mut txn.failure);
    for op in ops.filter_map(|op| op.request.as_mut()) {
        match op {
            Request::RequestRange(range) if is_deferred(range) => visit(op),
            Request::RequestDeleteRange(delete) if defers_prev_kvs(delete) => visit(op),
            Request::RequestTxn(nested) => for_each_deferred(nested, visit),
            _ => {}
        }
    }
}

/// A range to read, and its place in the response.
struct PendingRead<'a> {
    request: RangeRequest,
    /// The last change that is visible to the read.
    upto: Revision,
    kvs: &'a mut Vec<KeyValue>,
    /// `None` for a delete, whose response has no `more` field.
    more: Option<&'a mut bool>,
}

/// The deferred reads of the operations that ran.
#[derive(Default)]
struct PendingReads<'a> {
    reads: Vec<PendingRead<'a>>,
    /// The number of keys that the command has put or deleted so far.
    changes: u32,
}

impl<'a> PendingReads<'a> {
    fn add_txn(&mut self, request: &TxnRequest, response: &'a mut TxnResponse) {
        let branch = if response.succeeded {
            &request.success
        } else {
            &request.failure
        };
        let requests = branch.iter().filter_map(|op| op.request.as_ref());
        let responses = response
            .responses
            .iter_mut()
            .filter_map(|op| op.response.as_mut());
        for op in requests.zip(responses) {
            match op {
                (Request::RequestRange(request), Response::ResponseRange(response)) => {
                    self.add_range(request, response);
                }
                (Request::RequestDeleteRange(request), Response::ResponseDeleteRange(response)) => {
                    self.add_delete(request, response);
                }
                (Request::RequestTxn(request), Response::ResponseTxn(response)) => {
                    self.add_txn(request, response);
                }
                (_, Response::ResponsePut(_)) => self.changes += 1,
                _ => {}
            }
        }
    }

    fn add_range(&mut self, request: &RangeRequest, response: &'a mut RangeResponse) {
        if !is_deferred(request) {
            return;
        }
        let main = response.header.unwrap_or_default().revision;
        let upto = if request.revision > 0 {
            Revision::end_of(request.revision)
        } else {
            self.last_change(main).unwrap_or(Revision::end_of(main))
        };
        self.reads.push(PendingRead {
            request: request.clone(),
            upto,
            kvs: &mut response.kvs,
            more: Some(&mut response.more),
        });
    }

    fn add_delete(&mut self, request: &DeleteRangeRequest, response: &'a mut DeleteRangeResponse) {
        if defers_prev_kvs(request) && response.deleted > 0 {
            // The command deleted something, so the header has the command's own revision.
            let main = response.header.unwrap_or_default().revision;
            self.reads.push(PendingRead {
                request: RangeRequest {
                    key: request.key.clone(),
                    range_end: request.range_end.clone(),
                    ..RangeRequest::default()
                },
                upto: self.last_change(main).unwrap_or(Revision::end_of(main - 1)),
                kvs: &mut response.prev_kvs,
                more: None,
            });
        }
        self.changes += response.deleted as u32;
    }

    /// The latest change so far of the command with revision `main`.
    fn last_change(&self, main: i64) -> Option<Revision> {
        self.changes.checked_sub(1).map(|sub| Revision { main, sub })
    }

    async fn read(self, server: &Server, ticket: &Ticket, pinned: &Arc<View>) -> Result<(), ReadError> {
        let _phase = phase(Phase::Read);
        let mut bytes = 0;
        let mut held = ticket.take_response();
        for pending in self.reads {
            let memory = ReadMemory::new(ticket, Output::AfterWrite);
            let read = read_range(
                server,
                ticket.account(),
                &memory,
                pinned,
                &pending.request,
                pending.upto,
            )
            .await?;
            if let Some(permit) = memory.finish(|| None) {
                held.merge(permit);
            }
            bytes += read.encoded_len() as u64;
            if bytes > ReadSize::Bulk.max_bytes() {
                return Err(Error::ResponseTooLarge.into());
            }
            *pending.kvs = read.kvs;
            if let Some(more) = pending.more {
                *more = read.more;
            }
            if bytes > ReadSize::Short.max_bytes() {
                // Short reads run in this task.
                tokio::task::yield_now().await;
            }
        }
        ticket.hold_response(held);
        Ok(())
    }
}

async fn read_range(
    server: &Server,
    account: &Account,
    memory: &Arc<ReadMemory>,
    pinned: &Arc<View>,
    request: &RangeRequest,
    upto: Revision,
) -> Result<RangeResponse, ReadError> {
    let mut size = server.reader().range_size(request);
    loop {
        let reader = server
            .reader()
            .with_budget(server.long_work().budget(size, memory.clone()));
        let pinned = pinned.clone();
        let request = request.clone();
        let read = async move { reader.pinned_range(&pinned, &request, upto) };
        match server.long_work().read(account, size, read).await? {
            Err(ReadError::Refused(Error::ResponseTooLarge)) => {
                size = memory.prepare_retry(size).await.map_err(|error| match error {
                    Error::ResponseTooLarge => error,
                    // The other errors would mean that nothing was written.
                    _ => Error::ResponseDropped,
                })?;
            }
            Err(ReadError::Refused(Error::Repairing | Error::VersionDamaged)) => {
                return Err(Error::ResponseDamaged.into());
            }
            // An installed snapshot removed the revision. The writes were applied, so the error must not look
            // like a rejection.
            Err(ReadError::Refused(_)) => return Err(Error::Timeout.into()),
            read => return read,
        }
    }
}
