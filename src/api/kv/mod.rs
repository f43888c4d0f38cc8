//! The KV service.
//!
//! Writes are proposed to Raft. Reads wait for the read barrier, unless they are serializable, and then read
//! a view of the local store. Potentially slow reads run separately from small requests
//! ([`LongWork`](crate::server::runtimes::LongWork)).
//!
//! [`unary`] receives the calls of the most frequent methods, and [`reply`] encodes their responses. A read runs in
//! one pass if it is small. The ranges of a larger one, and those that a write returns, are
//! [deferred](deferred_ranges) and then [streamed](super::streamed). [`range_stream`] implements RangeStream.

mod deferred_ranges;
pub mod range_stream;
mod reply;
mod txn_memory;
pub mod unary;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use http::HeaderMap;
use pontoon_proto::error::Error;
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::kv_server::Kv as Service;
use pontoon_proto::pb::etcdserverpb::request_op::Request as KvRequest;
use pontoon_proto::pb::etcdserverpb::response_op::Response as KvResponse;
use pontoon_proto::pb::etcdserverpb::{
    CompactionRequest, CompactionResponse, Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::reply::Response as Applied;
use pontoon_proto::probe::is_probe;
use pontoon_store::state::auth::{Auth, Principal};
use pontoon_store::state::{self, GcPace, OpCounts, ReadError, ReadSize, Reader};
use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use self::deferred_ranges::DeferredRanges;
use self::reply::KvReply;
use super::streamed::{Parts, Streamed};
use super::{Api, client_error, credentials, encoded_stream, learner_filter, read_error, status, unexpected};
use crate::admission::Ticket;
use crate::server::credentials::Credentials;
use crate::traces::{Phase, phase};

/// How often a physical compaction checks whether the space is reclaimed.
const RECLAIM_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long it waits for responses that still read the compacted versions.
const MAX_PINNED_WAIT: Duration = Duration::from_secs(2);

/// A range, or a read-only transaction.
struct Read {
    creds: Credentials,
    request: KvRequest,
}

/// The result of a read, and the counts of the operations that ran, even on failure.
type Counted<T> = (Result<T, ReadError>, OpCounts);
type Run<T> = fn(&Api, &Read, &Reader) -> Counted<T>;

impl Read {
    fn permit(&self, auth: &Auth, principal: &Principal<'_>) -> Result<(), Error> {
        match &self.request {
            KvRequest::RequestRange(range) => auth.permit_range(principal, range),
            // Read-only: there are no leases to check.
            KvRequest::RequestTxn(txn) => auth.permit_txn(principal, txn, &|_, _| None),
            _ => Err(Error::PermissionDenied),
        }
    }
}

impl Api {
    /// Runs a read in the class `size`, and retries it in the next one while it exceeds its budget. Returns `None`
    /// if it exceeds that of `largest`.
    async fn read<T: Send + 'static>(
        &self,
        read: &Arc<Read>,
        mut size: ReadSize,
        largest: ReadSize,
        run: Run<T>,
    ) -> Result<Option<T>, Error> {
        loop {
            let attempt = match size {
                ReadSize::Short => self.try_read(read, size, run).await,
                _ => {
                    // The other runtime has no timeline, so this phase includes the queue and authentication.
                    let _phase = phase(Phase::Read);
                    let account = read.creds.ticket.account();
                    let api = self.clone();
                    let read = read.clone();
                    let attempt = async move { api.try_read(&read, size, run).await };
                    // Boxed to keep the future of a short read small.
                    Box::pin(self.server.long_work().read(account, size, attempt))
                        .await
                        .flatten()
                }
            };
            match attempt? {
                (Err(ReadError::Refused(Error::ResponseTooLarge)), _) => match size.next() {
                    Some(next) if size != largest => size = next,
                    _ => return Ok(None),
                },
                (response, counts) => {
                    self.server.metrics().ranges.add(counts.ranges);
                    self.server.metrics().txns.add(counts.txns);
                    return response
                        .map(Some)
                        .map_err(|error| client_error(&self.server, error));
                }
            }
        }
    }

    async fn try_read<T>(&self, read: &Read, size: ReadSize, run: Run<T>) -> Result<Counted<T>, Error> {
        let run = |reader: &Reader| {
            let _phase = phase(Phase::Read);
            Ok(run(self, read, &reader.with_budget(size.budget())))
        };
        let permit = |auth: &Auth, principal: &Principal<'_>| read.permit(auth, principal);
        self.server.read_as(&read.creds, permit, run).await
    }

    /// Returns the response with its complete header.
    fn read_decoded(&self, read: &Read, reader: &Reader) -> Counted<KvResponse> {
        match &read.request {
            KvRequest::RequestRange(range) => {
                let response = reader.range(range).map(|mut response| {
                    response.header = self.complete(response.header);
                    KvResponse::ResponseRange(response)
                });
                (response, OpCounts::of_one_range())
            }
            KvRequest::RequestTxn(txn) => {
                let (response, counts) = reader.read_txn(txn);
                let response = response.map(|mut response| {
                    response.header = self.complete(response.header);
                    KvResponse::ResponseTxn(response)
                });
                (response, counts)
            }
            _ => unreachable!("only ranges and transactions are reads"),
        }
    }

    /// A response that would have to wait for memory counts as too large.
    fn read_whole(&self, read: &Read, reader: &Reader) -> Counted<Bytes> {
        let ticket = &read.creds.ticket;
        if let KvRequest::RequestRange(range) = &read.request {
            let framed = reply::whole_range(&self.server, ticket, reader, range);
            return (framed, OpCounts::of_one_range());
        }
        let (response, counts) = self.read_decoded(read, reader);
        let encode = |response| reply::whole_op(ticket, &response).ok_or(Error::ResponseTooLarge.into());
        (response.and_then(encode), counts)
    }

    async fn read_reply(&self, read: Read, size: ReadSize) -> Result<KvReply, Status> {
        let read = Arc::new(read);
        let whole = self.read(&read, size, ReadSize::Long, Api::read_whole).await;
        let Some(framed) = whole.map_err(status)? else {
            return Box::pin(self.stream_read(&read)).await;
        };
        self.server.long_work().throttle().note_other_request();
        Ok(KvReply::Whole(framed))
    }

    async fn stream_read(&self, read: &Read) -> Result<KvReply, Status> {
        let mut request = read.request.clone();
        let deferred = DeferredRanges::take(self.server.reader(), &mut request, false);
        let creds = read.creds.clone();
        let counting = Arc::new(Read { creds, request });
        let response = self.read(&counting, ReadSize::Long, ReadSize::Bulk, Api::read_decoded);
        let response = response.await.map_err(status)?;
        let response = response.ok_or_else(|| status(Error::ResponseTooLarge))?;
        self.finish(&read.creds.ticket, response, deferred, false).await
    }

    /// Encodes the response to a write.
    async fn write_reply<T: Message>(
        &self,
        ticket: &Ticket,
        response: T,
        wrap: fn(T) -> KvResponse,
        deferred: Option<DeferredRanges>,
    ) -> Result<KvReply, Status> {
        if deferred.is_none()
            && let Some(framed) = reply::whole(ticket, &response)
        {
            return Ok(KvReply::Whole(framed));
        }
        Box::pin(self.finish(ticket, wrap(response), deferred, true)).await
    }

    /// Adds the deferred ranges to a response, and encodes it.
    async fn finish(
        &self,
        ticket: &Ticket,
        mut response: KvResponse,
        deferred: Option<DeferredRanges>,
        is_write: bool,
    ) -> Result<KvReply, Status> {
        let reported: fn(Error) -> Error = if is_write { after_write } else { |error| error };
        let read = match deferred {
            Some(deferred) => {
                deferred
                    .locate(&mut response)
                    .read(&self.server, ticket, is_write)
                    .await
            }
            None => Ok((Vec::new(), None)),
        };
        let (stored, memory) = read.map_err(|error| read_error(&self.server, error.map_refusal(reported)))?;
        if stored.is_empty()
            && let Some(framed) = reply::whole_op(ticket, &response)
        {
            return Ok(KvReply::Whole(framed));
        }
        let mut message = Parts::default();
        message.push_message(reply::parts(response, &mut stored.into_iter()))?;
        let streamed = Streamed::new(&self.server, ticket, message, reported);
        Ok(KvReply::Streamed(Box::new(streamed.holding(memory))))
    }

    /// The error for a linearizable read, if this member is a learner.
    fn learner_error(&self, headers: &HeaderMap) -> Option<Status> {
        (!self.server.replica().serves_whole_api())
            .then(|| learner_filter::not_supported(self.server.replica(), headers))
    }

    async fn range_as(
        &self,
        creds: Credentials,
        learner_error: Option<Status>,
        request: RangeRequest,
    ) -> Result<KvReply, Status> {
        if let Some(error) = learner_error.filter(|_| !request.serializable) {
            return Err(error);
        }
        creds.ticket.summary().set_range(&request.key, &request.range_end);
        if !is_probe(&request.key, &request.range_end) {
            self.server
                .audit_read(&creds.ticket, &request.key, &request.range_end);
        } else if creds.token.is_none() {
            creds.ticket.audit().mark_as_probe();
        }
        state::check_range(&request).map_err(status)?;
        if !request.serializable {
            self.server.barrier().wait_linearizable().await.map_err(status)?;
        }
        let size = self.server.reader().range_size(&request);
        let request = KvRequest::RequestRange(request);
        self.read_reply(Read { creds, request }, size).await
    }

    async fn put_as(&self, creds: &Credentials, request: PutRequest) -> Result<KvReply, Status> {
        creds.ticket.summary().set_range(&request.key, &[]);
        if request.prev_kv {
            self.server.audit_read(&creds.ticket, &request.key, &[]);
        }
        state::check_put(&request).map_err(status)?;
        let applied = self.server.write_as(creds, Op::Put(request)).await;
        let Applied::Put(mut response) = applied.map_err(status)? else {
            return Err(unexpected());
        };
        response.header = self.complete(response.header);
        self.write_reply(&creds.ticket, response, KvResponse::ResponsePut, None)
            .await
    }

    async fn delete_as(&self, creds: &Credentials, request: DeleteRangeRequest) -> Result<KvReply, Status> {
        creds.ticket.summary().set_range(&request.key, &request.range_end);
        if request.prev_kv {
            self.server
                .audit_read(&creds.ticket, &request.key, &request.range_end);
        }
        state::check_delete_range(&request).map_err(status)?;
        let mut op = KvRequest::RequestDeleteRange(request.clone());
        let deferred = DeferredRanges::take(self.server.reader(), &mut op, true);
        let applied = self.server.write_as(creds, Op::DeleteRange(request)).await;
        let Applied::DeleteRange(mut response) = applied.map_err(status)? else {
            return Err(unexpected());
        };
        response.header = self.complete(response.header);
        self.write_reply(&creds.ticket, response, KvResponse::ResponseDeleteRange, deferred)
            .await
    }

    async fn txn_as(&self, creds: &Credentials, request: TxnRequest) -> Result<KvReply, Status> {
        if let Some((key, range_end)) = first_range(&request) {
            creds.ticket.summary().set_range(key, range_end);
        }
        state::check_txn(&request, self.server.limits().txn_ops as usize).map_err(status)?;
        self.server.audit_reads_of(&creds.ticket, &request);
        if !state::is_read_only(&request) {
            return self.write_txn(creds, request).await;
        }
        if !state::all_serializable(&request) {
            self.server.barrier().wait_linearizable().await.map_err(status)?;
        }
        let size = self.server.reader().txn_size(&request);
        let creds = creds.clone();
        let request = KvRequest::RequestTxn(request);
        self.read_reply(Read { creds, request }, size).await
    }

    /// Fails if a compare needs a damaged value, which would stall apply. Other errors are left to apply.
    async fn check_compare(&self, creds: Credentials, compare: Compare) -> Result<(), Status> {
        let request = TxnRequest {
            compare: vec![compare],
            ..TxnRequest::default()
        };
        let size = self.server.reader().txn_size(&request);
        let request = KvRequest::RequestTxn(request);
        let run: Run<_> = |api, read, reader| {
            // Apply counts the compare, so counting it here would count it twice.
            let (response, _counts) = api.read_decoded(read, reader);
            (response, OpCounts::default())
        };
        let read = Arc::new(Read { creds, request });
        match self.read(&read, size, ReadSize::Bulk, run).await {
            Err(error @ (Error::Repairing | Error::VersionDamaged)) => Err(status(error)),
            _ => Ok(()),
        }
    }

    async fn write_txn(&self, creds: &Credentials, request: TxnRequest) -> Result<KvReply, Status> {
        for compare in state::range_value_compares(&request) {
            Box::pin(self.check_compare(creds.clone(), compare)).await?;
        }
        let mut request = KvRequest::RequestTxn(request);
        let deferred = DeferredRanges::take(self.server.reader(), &mut request, true);
        let KvRequest::RequestTxn(request) = request else {
            unreachable!("deferring changes only the ranges of a request");
        };
        let applied = self.server.write_as(creds, Op::Txn(request)).await;
        let Applied::Txn(mut response) = applied.map_err(status)? else {
            return Err(unexpected());
        };
        response.header = self.complete(response.header);
        self.write_reply(&creds.ticket, response, KvResponse::ResponseTxn, deferred)
            .await
    }

    /// Waits for garbage collection, but not for a slow client whose response holds it back.
    async fn wait_reclaimed(&self, revision: i64) {
        let reader = self.server.reader();
        let began = Instant::now();
        loop {
            let pinned = reader
                .store()
                .oldest_pin()
                .filter(|_| began.elapsed() > MAX_PINNED_WAIT);
            if reader.gc_revision() >= revision.min(pinned.unwrap_or(revision)) {
                return;
            }
            reader.request_gc(GcPace::Quick);
            tokio::time::sleep(RECLAIM_POLL_INTERVAL).await;
        }
    }
}

/// The error for a response that failed after its write was applied. It must not look like a rejection.
fn after_write(error: Error) -> Error {
    match error {
        Error::ResponseTooLarge => error,
        Error::TooManyRequests | Error::ResponseExceedsMemory => Error::ResponseDropped,
        Error::Repairing | Error::VersionDamaged => Error::ResponseDamaged,
        _ => Error::Timeout,
    }
}

/// The range of a transaction's first operation, or else of its first compare.
fn first_range(txn: &TxnRequest) -> Option<(&[u8], &[u8])> {
    use pontoon_proto::pb::etcdserverpb::request_op::Request::*;
    let first = txn.success.first().or(txn.failure.first());
    match first.and_then(|op| op.request.as_ref()) {
        Some(RequestRange(range)) => Some((&range.key, &range.range_end)),
        Some(RequestPut(put)) => Some((&put.key, &[])),
        Some(RequestDeleteRange(delete)) => Some((&delete.key, &delete.range_end)),
        Some(RequestTxn(nested)) => first_range(nested),
        None => txn
            .compare
            .first()
            .map(|compare| (&compare.key[..], &compare.range_end[..])),
    }
}

/// Calls of Range, Put, DeleteRange and Txn from the network go through [`unary`] instead.
#[tonic::async_trait]
impl Service for Api {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let creds = credentials(&request);
        let learner_error = self.learner_error(request.metadata().as_ref());
        self.range_as(creds, learner_error, request.into_inner())
            .await?
            .decode()
            .await
    }

    type RangeStreamStream = BoxStream<'static, Result<RangeStreamResponse, Status>>;

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let creds = credentials(&request);
        let request = request.into_inner();
        creds.ticket.summary().set_range(&request.key, &request.range_end);
        self.server
            .audit_read(&creds.ticket, &request.key, &request.range_end);
        state::check_range(&request).map_err(status)?;
        if !state::is_in_key_order(&request) {
            // Clients fall back to Range.
            return Err(message::unsupported_range_stream());
        }
        if !request.serializable {
            self.server.barrier().wait_linearizable().await.map_err(status)?;
        }
        let chunks = self
            .server
            .read_as(
                &creds,
                |auth, creds| auth.permit_range(creds, &request),
                |reader| reader.range_chunks(&request),
            )
            .await
            .map_err(|error| read_error(&self.server, error))?;
        self.server.metrics().ranges.increment();
        let chunks = range_stream::messages(self.server.clone(), creds.ticket, chunks);
        Ok(encoded_stream::respond(encoded_stream::body(chunks)))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let creds = credentials(&request);
        self.put_as(&creds, request.into_inner()).await?.decode().await
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let creds = credentials(&request);
        self.delete_as(&creds, request.into_inner()).await?.decode().await
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let creds = credentials(&request);
        self.txn_as(&creds, request.into_inner()).await?.decode().await
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let creds = credentials(&request);
        let request = request.into_inner();
        let revision = request.revision;
        let physical = request.physical;
        let applied = self.server.write_as(&creds, Op::Compact(request)).await;
        let Applied::Compact(mut response) = applied.map_err(status)? else {
            return Err(unexpected());
        };
        if physical {
            self.wait_reclaimed(revision).await;
        }
        response.header = self.complete(response.header);
        Ok(Response::new(response))
    }
}
