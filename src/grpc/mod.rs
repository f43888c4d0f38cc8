//! The entry point to the gRPC services, for gRPC clients and for the [HTTP endpoints](crate::http).
//!
//! It counts calls, messages and bytes, applies the client's deadline, and rejects requests that a learner
//! can't serve. Bodies are wrapped without allocating, so counting costs a few atomic additions per call.
//! Each call also has a [`Timeline`], for its trace and for the warning if it is slow ([`slow_request`]).
//! Only etcd's methods are counted, but the outcome of every call goes to the [`audit`] log.
//!
//! Every request acquires its memory before it is read ([`request_body`], [`read_ahead`]).

mod audit;
pub mod read_ahead;
pub mod request_body;
mod slow_request;

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderName, Request, Response};
use http_body::{Body, Frame, SizeHint};
use pontoon_proto::message;
use tokio::time::Instant;
use tonic::{Code, Status};
use tower::{Layer, Service};

use self::audit::AuditedCall;
use self::slow_request::SlowRequest;
use crate::admission::Ticket;
use crate::api::{
    self, LearnerFilter, RequireLeader, RequireLeaderService, Services, YieldFilter, optional_header,
};
use crate::metrics::call_table::Load;
use crate::metrics::{MethodCalls, Metrics};
use crate::server::Server;
use crate::traces::Timeline;

static CLIENT_API_VERSION: HeaderName = HeaderName::from_static("client-api-version");
static GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// A stream can last for days, so it counts for its client whenever it has sent this much.
const COUNTED_STREAM_BYTES: usize = 64 << 10;

type BoxError = Box<dyn std::error::Error + Send + Sync>;
/// A response of the client port, gRPC or not.
pub type CountedResponse = Response<CountedBody<tonic::body::Body>>;
pub type ResponseFuture = BoxFuture<'static, Result<CountedResponse, Infallible>>;

/// All services of the client port. Cheap to clone.
#[derive(Clone)]
pub struct Grpc {
    services: RequireLeaderService<Services>,
    learner_filter: LearnerFilter,
    yield_filter: YieldFilter,
    metrics: Arc<Metrics>,
}

impl Grpc {
    /// The services of `server`.
    pub fn new(server: &Server) -> anyhow::Result<Self> {
        let require_leader = RequireLeader::new(server.replica().clone());
        Ok(Grpc {
            services: require_leader.layer(api::services(server)?),
            learner_filter: LearnerFilter::new(server.replica().clone()),
            yield_filter: YieldFilter::new(server.replica().identity().clone()),
            metrics: server.metrics().clone(),
        })
    }

    fn begin<B>(&self, request: &Request<B>) -> Option<Call> {
        let headers = request.headers();
        let calls = self.metrics.calls(request.uri().path())?;
        calls.started.increment();
        let version = optional_header(headers, &CLIENT_API_VERSION).and_then(|version| version.to_str().ok());
        self.metrics
            .count_version(version.unwrap_or("unknown"), calls.kind == "unary");
        Some(Call {
            calls: calls.clone(),
            metrics: self.metrics.clone(),
            began: Instant::now(),
            timeline: Timeline::of_call(&self.metrics.traces, &calls.service, &calls.method, headers),
            ticket: request.extensions().get().cloned().unwrap_or_default(),
            response_bytes: 0,
            counted_bytes: 0,
            is_over: false,
        })
    }
}

impl<B> Service<Request<B>> for Grpc
where
    B: Body<Data = Bytes, Error: Into<BoxError> + Send> + Unpin + Send + 'static,
{
    type Response = CountedResponse;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // The services are always ready.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let deadline = match deadline(request.headers()) {
            Ok(limit) => limit.map(|limit| Instant::now() + limit),
            Err(bad) => {
                let refusal = bad.response().map(CountedBody::uncounted);
                return Box::pin(std::future::ready(Ok(refusal)));
            }
        };
        let mut call = self.begin(&request);
        let path = request.uri().path();
        let refusal = self.learner_filter.refusal(path, request.headers());
        if let Some(refusal) = refusal.or_else(|| self.yield_filter.refusal()) {
            return Box::pin(std::future::ready(Ok(Call::wrap_response(call, refusal))));
        }
        let audit = AuditedCall::of(&request);
        let is_unary = call.as_ref().is_some_and(|call| call.calls.kind == "unary");
        let received = call.as_ref().map(Call::received);
        let unknown = call.is_none().then(|| path.to_string());
        let may_end = !is_unary && self.yield_filter.may_end(path);
        let mut response = self
            .services
            .call(request.map(|body| CountedBody::new(body, None, received)));
        if may_end {
            response = self.yield_filter.end_on_yield(response);
        }
        Box::pin(async move {
            let response = Timeline::record(call.as_mut().map(|call| &mut call.timeline), &mut response);
            let response = match deadline {
                None => response.await?,
                Some(deadline) => match tokio::time::timeout_at(deadline, response).await {
                    Ok(response) if is_unary => response?,
                    Ok(response) => response?.map(|body| api::terminate_on(body, deadline_status(deadline))),
                    Err(_) => message::deadline_exceeded().into_http(),
                },
            };
            let response = match unknown {
                Some(path) if is_unimplemented_without_message(response.headers()) => {
                    api::unknown_method(&path).into_http()
                }
                _ => response,
            };
            Ok(audit.respond(Call::wrap_response(call, response)))
        })
    }
}

/// Whether this is the response of a generated service to an unknown method.
fn is_unimplemented_without_message(headers: &HeaderMap) -> bool {
    let code = headers
        .get(Status::GRPC_STATUS)
        .map(|code| Code::from_bytes(code.as_bytes()));
    code == Some(Code::Unimplemented) && !headers.contains_key("grpc-message")
}

/// Returns the caller's timeout, if any. A malformed timeout is rejected, as in grpc-go, because ignoring it
/// could let the call run forever.
pub fn deadline(headers: &HeaderMap) -> Result<Option<Duration>, BadTimeout> {
    let Some(given) = optional_header(headers, &GRPC_TIMEOUT) else {
        return Ok(None);
    };
    match given.to_str().ok().and_then(timeout) {
        Some(limit) => Ok(Some(limit)),
        None => Err(BadTimeout(given.as_bytes().escape_ascii().to_string())),
    }
}

/// A malformed `grpc-timeout`.
#[derive(Debug, PartialEq)]
pub struct BadTimeout(String);

impl BadTimeout {
    fn response(&self) -> Response<tonic::body::Body> {
        let mut response = message::bad_timeout(&self.0).into_http();
        *response.status_mut() = http::StatusCode::BAD_REQUEST;
        response
    }
}

/// Parses `grpc-timeout`: at most eight digits and a unit.
fn timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let is_number = (1..=8).contains(&digits.len()) && digits.bytes().all(|digit| digit.is_ascii_digit());
    let number: u64 = is_number.then(|| digits.parse().ok())??;
    match unit {
        "H" => Some(Duration::from_secs(number * 3600)),
        "M" => Some(Duration::from_secs(number * 60)),
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

/// Resolves at the deadline, with the status for the stream.
async fn deadline_status(deadline: Instant) -> Status {
    tokio::time::sleep_until(deadline).await;
    message::deadline_exceeded()
}

/// One call. It ends with a status, or counts as cancelled if it is dropped first.
struct Call {
    calls: Arc<MethodCalls>,
    metrics: Arc<Metrics>,
    began: Instant,
    timeline: Timeline,
    ticket: Ticket,
    response_bytes: usize,
    /// The part of the response that has been counted for the client.
    counted_bytes: usize,
    is_over: bool,
}

impl Call {
    fn received(&self) -> MessageCounter {
        MessageCounter::new(
            self,
            |calls| &calls.received,
            |metrics| &metrics.client_received_bytes,
        )
    }

    fn sent(&self) -> MessageCounter {
        MessageCounter::new(self, |calls| &calls.sent, |metrics| &metrics.client_sent_bytes)
    }

    /// Wraps the response, so that its status and messages are counted.
    fn wrap_response(mut call: Option<Call>, response: Response<tonic::body::Body>) -> CountedResponse {
        let (mut head, body) = response.into_parts();
        api::rewrite_limit_error(&mut head.headers);
        let sent = call.as_ref().map(Call::sent);
        if let Some(call) = &mut call {
            call.record_status(&head.headers);
        }
        Response::from_parts(head, CountedBody::new(body, call, sent))
    }

    /// Records the status, if these headers or trailers have one.
    fn record_status(&mut self, headers: &HeaderMap) {
        if let Some(code) = optional_header(headers, &Status::GRPC_STATUS) {
            self.end(Code::from_bytes(code.as_bytes()));
        }
    }

    fn add_response_bytes(&mut self, bytes: usize) {
        self.response_bytes += bytes;
        if self.response_bytes - self.counted_bytes >= COUNTED_STREAM_BYTES && self.calls.kind != "unary" {
            self.count_for_client(Load {
                requests: 0,
                bytes: 0,
            });
        }
    }

    /// Counts `load`, and the bytes of the response that are new.
    fn count_for_client(&mut self, mut load: Load) {
        load.bytes += (self.response_bytes - self.counted_bytes) as u64;
        self.counted_bytes = self.response_bytes;
        let range = self.ticket.summary().range_bytes();
        self.ticket.account().count_call(&self.calls.method, range, load);
    }

    fn end(&mut self, code: Code) {
        if std::mem::replace(&mut self.is_over, true) {
            return;
        }
        // A stream has received its bytes over a longer time than the table covers.
        let received = self.ticket.summary().received_bytes.load(Relaxed);
        let bytes = if self.calls.kind == "unary" { received } else { 0 };
        self.count_for_client(Load { requests: 1, bytes });
        if let Some(counter) = self.calls.handled.get(code as usize) {
            counter.increment();
        }
        let now = Instant::now();
        let took = now - self.began;
        self.timeline.end(code, now);
        let slow_log = &self.metrics.traces.slow_requests;
        if took > slow_log.threshold() && self.calls.kind == "unary" {
            let slow = SlowRequest {
                method: &self.calls,
                code,
                took,
                timeline: &self.timeline,
                ticket: &self.ticket,
                response_bytes: self.response_bytes,
            };
            slow.warn(slow_log);
        }
        if let Some(handling) = &self.calls.handling {
            handling.observe(took);
        }
        if let Some(durations) = &self.calls.durations {
            durations[usize::from(code != Code::Ok)].observe(took);
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

/// Counts the messages in a body. Each has a prefix of five bytes, of which the last four are its length.
struct MessageCounter {
    calls: Arc<MethodCalls>,
    metrics: Arc<Metrics>,
    count: fn(&MethodCalls) -> &crate::metrics::Counter,
    bytes: fn(&Metrics) -> &crate::metrics::Counter,
    /// How many bytes of the current prefix were read, and the length so far.
    prefix: (u8, u32),
    /// The number of bytes remaining in the current message.
    left: usize,
}

const PREFIX_LEN: u8 = 5;

impl MessageCounter {
    fn new(
        call: &Call,
        count: fn(&MethodCalls) -> &crate::metrics::Counter,
        bytes: fn(&Metrics) -> &crate::metrics::Counter,
    ) -> Self {
        MessageCounter {
            calls: call.calls.clone(),
            metrics: call.metrics.clone(),
            count,
            bytes,
            prefix: (0, 0),
            left: 0,
        }
    }

    fn scan(&mut self, mut data: &[u8]) {
        (self.bytes)(&self.metrics).add(data.len() as u64);
        while !data.is_empty() {
            let skipped = self.left.min(data.len());
            self.left -= skipped;
            data = &data[skipped..];
            while let Some((byte, rest)) = data.split_first() {
                if self.left > 0 {
                    break;
                }
                data = rest;
                let (seen, length) = self.prefix;
                // The first byte is a flag. It is shifted out of the length.
                self.prefix = (seen + 1, (length << 8) | u32::from(*byte));
                if self.prefix.0 == PREFIX_LEN {
                    self.left = self.prefix.1 as usize;
                    self.prefix = (0, 0);
                    (self.count)(&self.calls).increment();
                }
            }
        }
    }
}

/// A body whose messages are counted. It also records the end of the call.
pub struct CountedBody<B> {
    body: B,
    call: Option<Call>,
    messages: Option<MessageCounter>,
    audit: Option<AuditedCall>,
}

impl<B> CountedBody<B> {
    fn new(body: B, call: Option<Call>, messages: Option<MessageCounter>) -> Self {
        CountedBody {
            body,
            call,
            messages,
            audit: None,
        }
    }

    /// The body of a response that is not gRPC.
    pub fn uncounted(body: B) -> Self {
        CountedBody::new(body, None, None)
    }
}

impl<B> Body for CountedBody<B>
where
    B: Body<Data = Bytes> + Unpin,
{
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame {
            if let (Some(data), Some(messages)) = (frame.data_ref(), &mut self.messages) {
                messages.scan(data);
                if let Some(call) = &mut self.call {
                    call.add_response_bytes(data.len());
                }
            }
            if let (Some(trailers), Some(audit)) = (frame.trailers_ref(), &self.audit) {
                audit.check_trailers(trailers);
            }
            if let (Some(trailers), Some(call)) = (frame.trailers_ref(), &mut self.call) {
                call.record_status(trailers);
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match self.messages {
            // Omit `content-length` for gRPC: messages carry their own lengths, and the header would add work
            // on both sides.
            Some(_) => SizeHint::default(),
            None => self.body.size_hint(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(metrics: &Arc<Metrics>) -> Call {
        let calls = metrics.calls("/etcdserverpb.KV/Put").unwrap().clone();
        Call {
            calls,
            metrics: metrics.clone(),
            began: Instant::now(),
            timeline: Timeline::default(),
            ticket: Ticket::default(),
            response_bytes: 0,
            counted_bytes: 0,
            is_over: false,
        }
    }

    #[test]
    fn messages_are_counted_for_any_chunk_size() {
        let stream = [
            &[0, 0, 0, 0, 3][..],
            b"abc",
            &[0, 0, 0, 0, 0],
            &[1, 0, 0, 1, 0],
            &[7; 256],
        ]
        .concat();
        for cut in [1, 2, 3, 5, 7, stream.len()] {
            let metrics = Arc::new(Metrics::new(false));
            let call = call(&metrics);
            let mut messages = call.sent();
            for part in stream.chunks(cut) {
                messages.scan(part);
            }
            assert_eq!(call.calls.sent.get(), 3, "cut at {cut}");
            assert_eq!(metrics.client_sent_bytes.get(), stream.len() as u64);
        }
    }

    #[test]
    fn call_is_counted_once_by_status_or_as_cancelled() {
        let metrics = Arc::new(Metrics::new(false));
        let mut ended = call(&metrics);
        let mut trailers = HeaderMap::new();
        ended.record_status(&trailers);
        trailers.insert("grpc-status", http::HeaderValue::from_static("14"));
        ended.record_status(&trailers);
        drop(ended);
        drop(call(&metrics));
        let handled = &metrics.calls("/etcdserverpb.KV/Put").unwrap().handled;
        assert_eq!((handled[0].get(), handled[1].get(), handled[14].get()), (0, 1, 1));
    }

    #[test]
    fn timeout_requires_unit_and_at_most_eight_digits() {
        let of = |text: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", http::HeaderValue::from_static(text));
            deadline(&headers).map_err(|bad| bad.response().status().as_u16())
        };
        assert_eq!(of("250m"), Ok(Some(Duration::from_millis(250))));
        assert_eq!(of("2S"), Ok(Some(Duration::from_secs(2))));
        assert_eq!(of("99999999H"), Ok(Some(Duration::from_secs(99_999_999 * 3600))));
        for bad in ["", "S", "1", "1x", "-1S", "123456789S", "1 S"] {
            assert_eq!(of(bad), Err(400), "{bad:?}");
        }
        assert!(deadline(&HeaderMap::new()).is_ok_and(|limit| limit.is_none()));
    }
}
