//! The KV service.
//!
//! Writes are proposed to Raft. Reads wait for the read barrier, unless they are serializable, and then read
//! a view of the local store. Potentially slow reads run separately from small requests
//! ([`LongWork`](crate::server::runtimes::LongWork)).
//!
//! [`unary`] is the fast path for the most frequent methods, and [`range`] encodes the responses of Range.
//! [`range_stream`] implements RangeStream, [`deferred_ranges`] moves the ranges that writes return out of
//! apply, and [`bulk_response`] sends very large responses. [`read_memory`] bounds the memory of reads.

pub mod bulk_response;
pub mod deferred_ranges;
pub mod range;
pub mod range_stream;
mod read_memory;
pub mod unary;

use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use http::HeaderMap;
use pontoon_proto::error::Error;
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::kv_server::Kv as Service;
use pontoon_proto::pb::etcdserverpb::{
    CompactionRequest, CompactionResponse, Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::reply;
use pontoon_store::state::auth::{Auth, Principal};
use pontoon_store::state::{self, EncodedRange, GcPace, OpCounts, ReadError, ReadSize, Reader};
use prost::Message;
use tonic::{Request, Response, Status};

use self::bulk_response::Bulk;
use self::deferred_ranges::{DeferredPrevKvs, DeferredRanges};
use self::read_memory::{Output, ReadMemory};
use super::{Api, credentials, learner_filter, read_error, status, unexpected};
use crate::server::auth::Credentials;
use crate::server::runtimes::BULK_RESPONSE_BYTES;
use crate::traces::{Phase, phase};

/// How often a physical compaction checks whether the space is reclaimed.
const RECLAIM_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Larger responses are not compressed even if the client requests it, because compressing them would delay
/// other clients.
const MAX_COMPRESSED_BYTES: usize = 1 << 20;

/// A read, which may have to be retried.
struct Read<R, T> {
    creds: Credentials,
    request: R,
    permit: fn(&Auth, &Principal<'_>, &R) -> Result<(), Error>,
    /// Performs the read. Returns the counts of the operations that ran, even on failure.
    run: fn(&Reader, &R) -> Counted<T>,
}

type Counted<T> = (Result<T, ReadError>, OpCounts);

/// The result of a read.
trait ReadResult: Send + 'static {
    const OUTPUT: Output = Output::Decoded;

    fn encoded_bytes(&self) -> Option<usize> {
        None
    }
}

impl ReadResult for RangeResponse {}

impl ReadResult for TxnResponse {}

impl ReadResult for (i64, EncodedRange) {
    const OUTPUT: Output = Output::Encoded;

    fn encoded_bytes(&self) -> Option<usize> {
        Some(self.1.bytes())
    }
}

impl Api {
    /// Builds the response for a message of `len` bytes.
    fn response<T>(&self, message: T, len: usize) -> Result<Response<T>, Status> {
        if len as u64 > ReadSize::Bulk.max_bytes() {
            return Err(status(Error::ResponseTooLarge));
        }
        let mut response = Response::new(message);
        if len > MAX_COMPRESSED_BYTES {
            response.disable_compression();
        }
        if len > BULK_RESPONSE_BYTES {
            response
                .extensions_mut()
                .insert(Bulk(self.server.long_work().clone()));
        }
        Ok(response)
    }

    fn maybe_large<T: Message>(&self, message: T) -> Result<Response<T>, Status> {
        let len = message.encoded_len();
        self.response(message, len)
    }

    /// Runs a read in the size class `size`, and retries it while it needs a larger class or more memory.
    async fn read<R, T>(&self, mut size: ReadSize, read: Read<R, T>) -> Result<T, Status>
    where
        R: Send + Sync + 'static,
        T: ReadResult,
    {
        let read = Arc::new(read);
        let ticket = &read.creds.ticket;
        let memory = ReadMemory::new(ticket, T::OUTPUT);
        let long_work = self.server.long_work();
        let (response, counts) = loop {
            let attempt = match size {
                ReadSize::Short => self.try_read(size, &read, &memory).await,
                _ => {
                    // The other runtime has no timeline, so this phase includes the queue and authentication.
                    let _phase = phase(Phase::Read);
                    let api = self.clone();
                    let read = read.clone();
                    let memory = memory.clone();
                    let attempt = async move { api.try_read(size, &read, &memory).await };
                    // Boxed to keep the future of a short read small.
                    Box::pin(long_work.read(ticket.account(), size, attempt))
                        .await
                        .flatten()
                }
            };
            match attempt.map_err(status)? {
                (Err(ReadError::Refused(Error::ResponseTooLarge)), _) => {}
                done => break done,
            }
            size = Box::pin(memory.prepare_retry(size)).await.map_err(status)?;
        };
        if let Some(permit) = memory.finish(|| response.as_ref().map_or(Some(0), T::encoded_bytes)) {
            ticket.hold_response(permit);
        }
        if size != ReadSize::Bulk {
            long_work.throttle().note_other_request();
        }
        self.server.metrics().ranges.add(counts.ranges);
        self.server.metrics().txns.add(counts.txns);
        response.map_err(|error| read_error(&self.server, error))
    }

    async fn try_read<R, T>(
        &self,
        size: ReadSize,
        read: &Read<R, T>,
        memory: &Arc<ReadMemory>,
    ) -> Result<Counted<T>, Error> {
        let run = |reader: &Reader| {
            let _phase = phase(Phase::Read);
            let reader = reader.with_budget(self.server.long_work().budget(size, memory.clone()));
            Ok((read.run)(&reader, &read.request))
        };
        let permit = |auth: &Auth, creds: &Principal<'_>| (read.permit)(auth, creds, &read.request);
        self.server.read_as(&read.creds, permit, run).await
    }

    /// The error for a linearizable read, if this member is a learner.
    fn learner_error(&self, headers: &HeaderMap) -> Option<Status> {
        (!self.server.replica().serves_whole_api()).then(|| learner_filter::not_supported(headers))
    }

    /// Reads a range with `run`, after the read barrier if the request is linearizable.
    async fn consistent_range<T: ReadResult>(
        &self,
        creds: Credentials,
        learner_error: Option<Status>,
        request: RangeRequest,
        run: fn(&Reader, &RangeRequest) -> Counted<T>,
    ) -> Result<T, Status> {
        if let Some(error) = learner_error.filter(|_| !request.serializable) {
            return Err(error);
        }
        creds.ticket.summary().set_range(&request.key, &request.range_end);
        state::check_range(&request).map_err(status)?;
        if !request.serializable {
            self.server.barrier().wait_linearizable().await.map_err(status)?;
        }
        let size = self.server.reader().range_size(&request);
        let permit = Auth::permit_range;
        self.read(
            size,
            Read {
                creds,
                request,
                permit,
                run,
            },
        )
        .await
    }

    async fn put_as(&self, creds: &Credentials, request: PutRequest) -> Result<PutResponse, Status> {
        creds.ticket.summary().set_range(&request.key, &[]);
        state::check_put(&request).map_err(status)?;
        let reply = self.server.propose_as(creds, Op::Put(request)).await;
        let reply::Response::Put(mut response) = reply.map_err(status)? else {
            return Err(unexpected());
        };
        response.header = self.complete(response.header);
        Ok(response)
    }

    async fn txn_as(&self, creds: &Credentials, request: TxnRequest) -> Result<TxnResponse, Status> {
        if let Some((key, range_end)) = first_range(&request) {
            creds.ticket.summary().set_range(key, range_end);
        }
        state::check_txn(&request, self.server.limits().txn_ops as usize).map_err(status)?;
        let mut response = if state::is_read_only(&request) {
            if !state::all_serializable(&request) {
                self.server.barrier().wait_linearizable().await.map_err(status)?;
            }
            self.read_txn(creds.clone(), request).await?
        } else {
            self.write_txn(creds, request).await?
        };
        response.header = self.complete(response.header);
        Ok(response)
    }

    async fn read_txn(&self, creds: Credentials, request: TxnRequest) -> Result<TxnResponse, Status> {
        let size = self.server.reader().txn_size(&request);
        let read = Read {
            creds,
            request,
            // Read-only: there are no leases to check.
            permit: |auth, creds, request| auth.permit_txn(creds, request, &|_, _| None),
            run: Reader::read_txn,
        };
        self.read(size, read).await
    }

    /// Fails if a compare needs a damaged value, which would stall apply. Other errors are left to apply.
    async fn check_compare(&self, creds: Credentials, compare: Compare) -> Result<(), Status> {
        let request = TxnRequest {
            compare: vec![compare],
            ..TxnRequest::default()
        };
        let size = self.server.reader().txn_size(&request);
        let read = Read {
            creds,
            request,
            permit: |auth, creds, request| auth.permit_txn(creds, request, &|_, _| None),
            // Apply counts the compare.
            run: |reader, request| (reader.read_txn(request).0, OpCounts::default()),
        };
        match self.read(size, read).await {
            Err(status)
                if matches!(
                    Error::parse(status.message()),
                    Some(Error::Repairing | Error::VersionDamaged)
                ) =>
            {
                Err(status)
            }
            _ => Ok(()),
        }
    }

    async fn write_txn(&self, creds: &Credentials, mut request: TxnRequest) -> Result<TxnResponse, Status> {
        for compare in state::range_value_compares(&request) {
            Box::pin(self.check_compare(creds.clone(), compare)).await?;
        }
        let deferred = DeferredRanges::take(self.server.reader(), &mut request);
        let reply = self.server.propose_as(creds, Op::Txn(request)).await;
        let reply::Response::Txn(mut response) = reply.map_err(status)? else {
            return Err(unexpected());
        };
        if let Some(deferred) = deferred {
            let read = deferred.read(&self.server, &creds.ticket, &mut response).await;
            read.map_err(|error| read_error(&self.server, error))?;
        }
        Ok(response)
    }

    async fn wait_reclaimed(&self, revision: i64) {
        while self.server.reader().gc_revision() < revision {
            self.server.reader().request_gc(GcPace::Quick);
            tokio::time::sleep(RECLAIM_POLL_INTERVAL).await;
        }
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

fn decoded_range(reader: &Reader, request: &RangeRequest) -> Counted<RangeResponse> {
    (reader.range(request), OpCounts::of_one_range())
}

#[tonic::async_trait]
impl Service for Api {
    /// For callers in this process. Calls from the network go through `range.rs`.
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let creds = credentials(&request);
        let learner_error = self.learner_error(request.metadata().as_ref());
        let mut response = self
            .consistent_range(creds, learner_error, request.into_inner(), decoded_range)
            .await?;
        response.header = self.complete(response.header);
        self.maybe_large(response)
    }

    type RangeStreamStream = BoxStream<'static, Result<RangeStreamResponse, Status>>;

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let creds = credentials(&request);
        let request = request.into_inner();
        state::check_range(&request).map_err(status)?;
        if !state::is_in_key_order(&request) {
            // Clients fall back to Range.
            return Err(message::unsupported_range_stream());
        }
        if !request.serializable {
            self.server.barrier().wait_linearizable().await.map_err(status)?;
        }
        self.reserve_page(&creds).await?;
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
        Ok(Response::new(Box::pin(range_stream::stream(
            self.server.clone(),
            creds.ticket,
            chunks,
        ))))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let creds = credentials(&request);
        self.put_as(&creds, request.into_inner()).await.map(Response::new)
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let creds = credentials(&request);
        let request = request.into_inner();
        creds.ticket.summary().set_range(&request.key, &request.range_end);
        state::check_delete_range(&request).map_err(status)?;
        let deferred = DeferredPrevKvs::of(self.server.reader(), &request);
        let reply = self.server.propose_as(&creds, Op::DeleteRange(request)).await;
        let reply::Response::DeleteRange(mut response) = reply.map_err(status)? else {
            return Err(unexpected());
        };
        if let Some(deferred) = deferred {
            let read = deferred.read(&self.server, &creds.ticket, &mut response).await;
            read.map_err(|error| read_error(&self.server, error))?;
        }
        response.header = self.complete(response.header);
        self.maybe_large(response)
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let creds = credentials(&request);
        self.maybe_large(self.txn_as(&creds, request.into_inner()).await?)
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let creds = credentials(&request);
        let request = request.into_inner();
        let revision = request.revision;
        let physical = request.physical;
        match self
            .server
            .propose_as(&creds, Op::Compact(request))
            .await
            .map_err(status)?
        {
            reply::Response::Compact(mut response) => {
                if physical {
                    self.wait_reclaimed(revision).await;
                }
                response.header = self.complete(response.header);
                Ok(Response::new(response))
            }
            _ => Err(unexpected()),
        }
    }
}
