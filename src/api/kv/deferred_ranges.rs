//! Reads the key-value pairs of a response after the rest of its request has run. This serves the ranges that a
//! write returns, because apply blocks every other request, and all reads that are too large for one pass.
//!
//! The request first only counts the keys of such a range, which checks permissions and the revision. The
//! response then identifies the state that the operation saw: either a revision, or the first N changes of
//! the transaction itself. Versions are immutable, so the key-value pairs can be read later.

use std::sync::Arc;

use bytes::BytesMut;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::request_op::Request;
use pontoon_proto::pb::etcdserverpb::response_op::Response;
use pontoon_proto::pb::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse, RangeRequest, RangeResponse};
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_store::state::{
    RangeCursor, ReadError, ReadSize, Reader, Revision, View, defers_prev_kvs, range_upto,
};
use prost::Message;
use prost::encoding::{WireType, decode_varint, encode_key};

use super::reply::PREV_KVS;
use crate::admission::{Permit, Resource, Ticket};
use crate::api::streamed::{Cursor, Measured, Pin, measure, read_size};
use crate::server::Server;
use crate::traces::{Phase, phase};

/// Apply itself reads up to this many single keys of a write, which saves the common transactions a second step.
const MAX_APPLIED_GETS: usize = 4;

/// The deferred reads of a request.
pub struct DeferredRanges {
    /// The request as the client sent it.
    request: Request,
    has_gets: bool,
    /// A view from before the request. It retains the versions that the request sees, even if a compaction follows.
    pinned: View,
}

impl DeferredRanges {
    /// Makes the ranges of a request count their keys only. Returns `None` if it has nothing to defer.
    pub fn take(reader: &Reader, request: &mut Request, is_write: bool) -> Option<DeferredRanges> {
        let mut gets = 0;
        let mut has_ranges = false;
        for_each_op(request, &mut |op| match op {
            Request::RequestRange(range) if is_deferred(range, false) => has_ranges = true,
            Request::RequestRange(range) => gets += usize::from(!range.count_only),
            Request::RequestDeleteRange(delete) => has_ranges |= defers_prev_kvs(delete),
            _ => {}
        });
        let has_gets = gets > if is_write { MAX_APPLIED_GETS } else { 0 };
        let original = (has_ranges || has_gets).then(|| request.clone())?;
        for_each_op(request, &mut |op| {
            if let Request::RequestRange(range) = op {
                range.count_only |= is_deferred(range, has_gets);
            }
        });
        Some(DeferredRanges {
            request: original,
            has_gets,
            pinned: reader.view(),
        })
    }

    /// Finds the places of the deferred reads in the response.
    pub fn locate(self, response: &mut Response) -> PendingReads<'_> {
        let mut pending = PendingReads {
            reads: Vec::new(),
            changes: 0,
            has_gets: self.has_gets,
            pinned: self.pinned,
        };
        pending.add(&self.request, response);
        pending
    }
}

fn is_deferred(range: &RangeRequest, has_gets: bool) -> bool {
    !range.count_only && (has_gets || !range.range_end.is_empty())
}

fn for_each_op(request: &mut Request, visit: &mut impl FnMut(&mut Request)) {
    let Request::RequestTxn(txn) = request else {
        return visit(request);
    };
    let ops = txn.success.iter_mut().chain(&mut txn.failure);
    for op in ops.filter_map(|op| op.request.as_mut()) {
        for_each_op(op, visit);
    }
}

/// A range to read, and its place in the response.
struct PendingRead<'a> {
    request: RangeRequest,
    /// The last change that is visible to the read.
    upto: Revision,
    count: i64,
    kvs: &'a mut Vec<KeyValue>,
    /// `None` for a delete, whose response has no `more` field.
    more: Option<&'a mut bool>,
}

impl PendingRead<'_> {
    fn fill(&mut self, kvs: Vec<KeyValue>, more: bool) {
        *self.kvs = kvs;
        self.more.iter_mut().for_each(|field| **field = more);
    }
}

/// The deferred reads of the operations that ran.
pub struct PendingReads<'a> {
    reads: Vec<PendingRead<'a>>,
    /// The number of keys that the command has put or deleted so far.
    changes: u32,
    has_gets: bool,
    pinned: View,
}

impl<'a> PendingReads<'a> {
    fn add(&mut self, request: &Request, response: &'a mut Response) {
        match (request, response) {
            (Request::RequestRange(request), Response::ResponseRange(response)) => {
                self.add_range(request, response);
            }
            (Request::RequestDeleteRange(request), Response::ResponseDeleteRange(response)) => {
                self.add_delete(request, response);
            }
            (Request::RequestTxn(request), Response::ResponseTxn(response)) => {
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
                for (request, response) in requests.zip(responses) {
                    self.add(request, response);
                }
            }
            (_, Response::ResponsePut(_)) => self.changes += 1,
            _ => {}
        }
    }

    fn add_range(&mut self, request: &RangeRequest, response: &'a mut RangeResponse) {
        if !is_deferred(request, self.has_gets) || response.count == 0 {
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
            count: response.count,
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
                count: response.deleted,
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

    /// Reads the key-value pairs into the response if they are few, and there is memory. Otherwise the response
    /// gets a placeholder for each of the returned cursors. The returned permit covers either.
    pub async fn read(
        mut self,
        server: &Server,
        ticket: &Ticket,
        may_be_small: bool,
    ) -> Result<(Vec<Measured>, Option<Permit>), ReadError> {
        let _phase = phase(Phase::Read);
        let Some(oldest) = self.reads.iter().map(|read| read.upto).min() else {
            return Ok((Vec::new(), None));
        };
        if may_be_small {
            match self.read_in_one_pass(server, ticket).await {
                // After a snapshot, only the pin can reach the new store.
                Err(ReadError::Refused(Error::ResponseTooLarge | Error::Compacted)) => {}
                read => return read.map(|memory| (Vec::new(), Some(memory))),
            }
        }
        let pin = Pin::new(server, self.pinned, oldest);
        let cursor = |read: &PendingRead<'_>| RangeCursor::new(read.request.clone(), read.upto, read.count);
        let mut cursors = Vec::from_iter(self.reads.iter().map(cursor));
        let memory = sort(server, ticket, &pin, &mut cursors).await?;
        let mut stored = Vec::new();
        for (read, cursor) in self.reads.iter_mut().zip(cursors) {
            let is_prev_kvs = read.more.is_none();
            let (measured, end) =
                measure(server, ticket.account(), &pin, Pairs { cursor, is_prev_kvs }).await?;
            read.fill(vec![KeyValue::default()], end.cursor.more());
            stored.push(measured);
        }
        Ok((stored, memory))
    }

    async fn read_in_one_pass(&mut self, server: &Server, ticket: &Ticket) -> Result<Permit, ReadError> {
        let is_short = |read: &PendingRead<'_>| server.reader().range_size(&read.request) == ReadSize::Short;
        let size = if self.reads.iter().all(is_short) {
            ReadSize::Short
        } else {
            ReadSize::Long
        };
        let mut view = self.pinned.extended().with_budget(size.budget());
        let requests = Vec::from_iter(self.reads.iter().map(|read| (read.request.clone(), read.upto)));
        let account = ticket.account().clone();
        let read_all = async move {
            let ranges = requests
                .iter()
                .map(|(request, upto)| range_upto(&mut view, request, *upto));
            let ranges = ranges.collect::<Result<Vec<_>, _>>()?;
            let bytes = ranges.iter().map(Message::encoded_len).sum::<usize>();
            let memory = account.try_acquire(Resource::Memory, bytes as u64);
            Ok::<_, ReadError>((ranges, memory.ok_or(Error::ResponseTooLarge)?))
        };
        let (ranges, memory) = server
            .long_work()
            .read(ticket.account(), size, read_all)
            .await??;
        for (read, range) in self.reads.iter_mut().zip(ranges) {
            read.fill(range.kvs, range.more);
        }
        Ok(memory)
    }
}

/// Sorts the cursors that need it. Their memory is reserved at once, so that none waits for more.
async fn sort(
    server: &Server,
    ticket: &Ticket,
    pin: &Arc<Pin>,
    cursors: &mut [RangeCursor],
) -> Result<Option<Permit>, ReadError> {
    let long_work = server.long_work();
    let mut sorts = Vec::new();
    for cursor in cursors.iter_mut().filter(|cursor| cursor.needs_sort()) {
        let class = read_size(cursor.max_keys(), 0);
        let pin = pin.clone();
        let unsorted = cursor.clone();
        let measure = async move { unsorted.sort_size(pin.view()?) };
        sorts.push((cursor, long_work.read(ticket.account(), class, measure).await??));
    }
    let kept_bytes: u64 = sorts.iter().map(|(_, size)| size.kept_bytes).sum();
    // The sorts run one after another.
    let Some(scratch_bytes) = sorts.iter().map(|(_, size)| size.scratch_bytes).max() else {
        return Ok(None);
    };
    let mut memory = ticket.reserve(kept_bytes + scratch_bytes).await?;
    for (cursor, size) in sorts {
        let class = read_size(cursor.max_keys(), size.loaded_bytes);
        let pin = pin.clone();
        let mut sorted = cursor.clone();
        // The permit moves along, because the sort continues if the request is canceled.
        let sort = async move {
            sorted.sort(pin.view()?, size)?;
            Ok::<_, ReadError>((sorted, memory))
        };
        (*cursor, memory) = long_work.read(ticket.account(), class, sort).await??;
    }
    memory.shrink_to(kept_bytes);
    Ok(Some(memory))
}

/// The `kvs` of a range, or the `prev_kvs` of a delete.
#[derive(Clone)]
struct Pairs {
    cursor: RangeCursor,
    is_prev_kvs: bool,
}

impl Cursor for Pairs {
    fn encode_next(&mut self, view: &mut View, out: &mut BytesMut) -> Result<(), ReadError> {
        let mut at = out.len();
        self.cursor.encode_next(view, out)?;
        // The two fields differ only in their number, which takes one byte.
        while self.is_prev_kvs && at < out.len() {
            encode_key(PREV_KVS, WireType::LengthDelimited, &mut &mut out[at..]);
            let mut rest = &out[at + 1..];
            let len = decode_varint(&mut rest).expect("the cursor has encoded a length");
            at = out.len() - rest.len() + len as usize;
        }
        Ok(())
    }

    fn measure_next(&mut self, view: &mut View) -> Result<usize, ReadError> {
        self.cursor.measure_next(view)
    }

    fn is_done(&self) -> bool {
        self.cursor.is_done()
    }

    fn keys(&self) -> usize {
        self.cursor.max_keys()
    }
}
