//! The Watch service: connects a gRPC stream to a stream of the watch hub
//! ([`server::watches`](crate::server::watches)).
//!
//! Events are encoded once and shared by all the streams that send them. Therefore this service builds the
//! response body itself ([`WatchResponseBody`]) from encoded messages, and tonic only decodes the requests.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::{BufMut, Bytes, BytesMut};
use futures::future::{AbortHandle, BoxFuture, FutureExt, abortable};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use http_body::{Body, Frame};
use pontoon_proto::codec::ProtobufCodec;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::pb::etcdserverpb::{WatchCreateRequest, WatchRequest};
use pontoon_proto::probe::is_probe;
use pontoon_transport::connection_task::spawn_inline;
use pontoon_transport::grpc_frame::{PREFIX_LEN, error_trailers, write_length_prefix};
use tonic::codec::CompressionEncoding;
use tonic::server::{Grpc, NamedService, StreamingService};
use tonic::{Code, Request, Response, Status, Streaming};

use super::encoded_stream::{install_body, respond};
use super::streamed::Streamed;
use super::watch_pieces::in_pieces;
use super::{credentials, header, message_size_error, status, unknown_method};
use crate::admission::Ticket;
use crate::audit::{Object, Outcome};
use crate::server::credentials::Credentials;
use crate::server::watches::{EncodedHeader, Messages, Requests, Responses};
use crate::server::{GRPC_OVERHEAD_BYTES, Server};

/// A larger batch of messages is sent in pieces, without copying its large events.
const MAX_COPIED_BYTES: usize = 128 << 10;
/// A stream with a burst of requests yields to other connections after this many.
const REQUESTS_PER_TURN: usize = 16;

/// The Watch service.
#[derive(Clone)]
pub struct WatchServer {
    server: Arc<Server>,
}

impl WatchServer {
    /// Creates the Watch service for `server`.
    pub fn new(server: Server) -> Self {
        WatchServer {
            server: Arc::new(server),
        }
    }

    fn watch(&self, creds: Credentials, incoming: Streaming<WatchRequest>) -> WatchResponseBody {
        let (requests, responses) = self.server.watches().open(creds.ticket.clone());
        let ticket = creds.ticket.clone();
        let end_status = Arc::new(OnceLock::new());
        let server = self.server.clone();
        let reason = end_status.clone();
        let (reader, reader_task) = abortable(async move {
            let status = forward_requests(&server, &creds, incoming, &requests).await;
            reason.get_or_init(|| status);
            requests.end();
        });
        spawn_inline(reader.map(drop));
        WatchResponseBody {
            server: self.server.clone(),
            responses,
            header: EncodedHeader::new(&header(&self.server, 0)),
            ticket,
            pieces: None,
            end_status,
            reader_task,
            is_over: false,
        }
    }
}

/// Forwards requests until the client resets the stream, and returns the status to end with. A half-close
/// does not end a watch.
async fn forward_requests(
    server: &Server,
    creds: &Credentials,
    mut incoming: Streaming<WatchRequest>,
    requests: &Requests,
) -> Status {
    let mut requests_in_turn = 0;
    loop {
        match incoming.message().await {
            Ok(Some(request)) => {
                requests_in_turn = (requests_in_turn + 1) % REQUESTS_PER_TURN;
                if requests_in_turn == 0 {
                    tokio::task::yield_now().await;
                }
                let caller = server.authenticator().identify(creds).await;
                match (requests.send(caller, &request).await, request.request_union) {
                    (Err(error), _) => return status(error),
                    (Ok(rejection), Some(RequestUnion::CreateRequest(create))) => {
                        audit(server, &creds.ticket, &create, rejection);
                    }
                    (Ok(_), _) => {}
                }
            }
            Ok(None) => std::future::pending().await,
            Err(broken) if broken.code() == Code::Cancelled => return status(Error::WatchCanceled),
            Err(broken) => return message_size_error::rewrite_limit_status(broken),
        }
    }
}

/// Logs a watcher that touches an audited prefix, or that was denied.
fn audit(server: &Server, ticket: &Ticket, request: &WatchCreateRequest, rejection: Option<String>) {
    let WatchCreateRequest { key, range_end, .. } = request;
    if is_probe(key, range_end) {
        return;
    }
    let outcome = rejection.map_or(Outcome::Ok, |reason| {
        Error::parse_reason(&reason).map_or(Outcome::Failed(None), Outcome::from)
    });
    server.audit_read(ticket, key, range_end);
    ticket.record_outcome("Watch.Watch", outcome, || {
        Object::default().with_range(key, range_end)
    });
}

/// The response body of one watch stream.
struct WatchResponseBody {
    server: Arc<Server>,
    responses: Responses,
    header: EncodedHeader,
    ticket: Ticket,
    /// The rest of a batch that is large, or that has to wait for the client or for memory.
    pieces: Option<BoxStream<'static, Result<Bytes, Status>>>,
    /// The status with which the request side ended. It ends the responses too.
    end_status: Arc<OnceLock<Status>>,
    reader_task: AbortHandle,
    /// The trailers were sent.
    is_over: bool,
}

impl Drop for WatchResponseBody {
    fn drop(&mut self) {
        self.reader_task.abort();
    }
}

impl WatchResponseBody {
    /// Encodes all ready messages into one buffer. An error ends the stream.
    fn poll_messages(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        loop {
            if let Some(pieces) = &mut self.pieces {
                match ready!(pieces.poll_next_unpin(cx)) {
                    Some(piece) => return Poll::Ready(piece),
                    None => self.pieces = None,
                }
            }
            let batch = ready!(self.responses.poll_batch(cx));
            let messages =
                batch.map_err(|error| self.end_status.get().cloned().unwrap_or_else(|| status(error)))?;
            let lengths = messages
                .iter()
                .map(|message| PREFIX_LEN + message.encoded_len_at_most());
            let len = lengths.sum();
            let is_queued = messages.last().is_none_or(|last| last.as_stored().is_none());
            if is_queued && len <= MAX_COPIED_BYTES && self.ticket.try_reserve_piece(len) {
                return Poll::Ready(self.encode(messages, len));
            }
            let streamed = in_pieces(self.server.clone(), self.ticket.clone(), messages);
            self.pieces = Some(
                stream::once(streamed)
                    .map_ok(Streamed::pieces)
                    .try_flatten()
                    .boxed(),
            );
        }
    }

    fn encode(&mut self, messages: Messages, len: usize) -> Result<Bytes, Status> {
        let mut framed = BytesMut::with_capacity(len);
        let mut newest = None;
        for message in messages {
            // Most batches have a single revision, so its header is encoded only once.
            if newest.replace(message.revision) != Some(message.revision) {
                let (term, leader_id) = self.server.replica().term_and_leader_id();
                self.header.update(message.revision, term, leader_id);
            }
            let begin = framed.len();
            framed.put_bytes(0, PREFIX_LEN);
            message.encode(&self.header, &mut framed);
            write_length_prefix(&mut framed[begin..])?;
        }
        Ok(framed.freeze())
    }
}

impl Body for WatchResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        let frame = match ready!(self.poll_messages(cx)) {
            Ok(messages) => Frame::data(messages),
            Err(status) => {
                self.is_over = true;
                Frame::trailers(error_trailers(&status))
            }
        };
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.is_over
    }
}

impl NamedService for WatchServer {
    const NAME: &'static str = "etcdserverpb.Watch";
}

impl<B> tower::Service<http::Request<B>> for WatchServer
where
    B: Body<Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send> + Send + 'static,
{
    type Response = http::Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move {
            if request.uri().path() != "/etcdserverpb.Watch/Watch" {
                return Ok(unknown_method(request.uri().path()).into_http());
            }
            let limit = service.server.limits().request_bytes + GRPC_OVERHEAD_BYTES;
            let mut grpc = Grpc::new(ProtobufCodec::default())
                .max_decoding_message_size(limit)
                .accept_compressed(CompressionEncoding::Gzip);
            Ok(install_body(grpc.streaming(Watch(&service), request).await))
        })
    }
}

/// The method as tonic calls it.
struct Watch<'a>(&'a WatchServer);

impl StreamingService<WatchRequest> for Watch<'_> {
    type Response = ();
    type ResponseStream = BoxStream<'static, Result<(), Status>>;
    type Future = Ready<Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<WatchRequest>>) -> Self::Future {
        let creds = credentials(&request);
        let responses = self.0.watch(creds, request.into_inner());
        ready(Ok(respond(tonic::body::Body::new(responses))))
    }
}
