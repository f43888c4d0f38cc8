//! Keys and values over plain HTTP, without JSON or base64, for curl and scripts.
//!
//! ```text
//! PUT    /kv/colour        body: blue       → OK
//! GET    /kv/colour                         → blue
//! GET    /kv/co?prefix                      → colour⇥blue          one line for each key
//! GET    /kv/co?prefix&keys                 → colour
//! GET    /kv/colour?watch                   → 7⇥PUT⇥colour⇥blue    one line for each event, as it happens
//! GET    /kv/colour?history                 → 7⇥TIME⇥USER⇥CLIENT⇥PUT⇥colour⇥blue    newest first
//! DELETE /kv/colour                         → 1
//! ```
//!
//! The key is the percent-encoded path after `/kv/`. Any further slash is part of the key: `/kv//a` is the
//! key `/a`. In line output, backslash, tab and newline are escaped as `\\`, `\t` and `\n`, and bytes that
//! are not UTF-8 as `\xff`. A single value is sent unchanged.
//!
//! | parameter | effect |
//! |---|---|
//! | `rev=` | reads at this revision; with `history`, omits older changes; with `watch`, starts there. To resume a watch, use the last line's revision plus one |
//! | `at=` | reads at the revision that was current at this RFC 3339 time |
//! | `before=` | with `history`, continues at the position in the header `Pontoon-Next` |
//! | `after=` | with `prefix`, continues a list at the position in the header `Pontoon-Next` |
//! | `limit=` | limits the number of lines; the header `Pontoon-More: true` means that there are more |
//! | `serializable` | reads locally, without the read barrier |
//! | `ttl=` | attaches a new lease with this TTL in seconds, and returns it in the header `Pontoon-Lease` |
//! | `renew=` | renews this lease of the key, and writes nothing |
//! | `lease=` | attaches an existing lease (hexadecimal, as etcdctl prints it) |
//!
//! The `ETag` of a value is its mod revision. `If-Match: "7"` makes a request conditional on it, and
//! `If-None-Match: *` makes a PUT conditional on the key not existing (412 otherwise). `If-None-Match: "7"`
//! on a GET avoids resending an unchanged value (304). The header `Pontoon-Revision` is the revision of the
//! store.
//!
//! [`request`] parses parameters and preconditions, [`lines`] implements the text format, [`list`] serves
//! `?prefix`, [`lease`] serves the parameters for leases, and [`history`] serves `?history` and `at=`.

mod history;
mod lease;
mod lines;
mod list;
mod request;

use bytes::BytesMut;
use futures::{Stream, StreamExt, stream};
use http::uri::PathAndQuery;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use pontoon_proto::error::Error;
use pontoon_proto::message::{self, Topic};
use pontoon_proto::pb::etcdserverpb::kv_client::KvClient;
use pontoon_proto::pb::etcdserverpb::request_op::Request as Op;
use pontoon_proto::pb::etcdserverpb::response_op::Response as OpResponse;
use pontoon_proto::pb::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use prost::Message;
use tonic::body::Body;
use tonic::{Code, Status};

use self::lease::set_lease_header;
use self::lines::{cancel_status, watch_lines};
use self::list::merge_field;
use self::request::{Expected, KvRequest};
use super::gateway::settle_upload;
use super::local_call::{self, Converter, Responses};
use super::query::{Query, percent_decode};
use super::response::{read_body, status_code, streamed_body, text_response};
use crate::grpc::Grpc;
use crate::grpc::request_body::RequestBody;
use crate::server::runtimes::LongWork;

/// Serves `/kv/…`.
pub struct KvEndpoint {
    grpc: Grpc,
    long_work: LongWork,
    /// The maximum size of a value, in bytes.
    limit: usize,
}

type KvResult = Result<Response<Body>, Status>;

impl KvEndpoint {
    /// Reads and writes through `grpc`.
    pub fn new(grpc: Grpc, long_work: LongWork, limit: usize) -> KvEndpoint {
        KvEndpoint {
            grpc,
            long_work,
            limit,
        }
    }

    /// Responds to one request. `key` is the path after `/kv/`.
    pub async fn respond(&self, key: &str, request: Request<RequestBody>) -> Response<Body> {
        let query = Query::of(&request);
        let (head, body) = request.into_parts();
        let request = KvRequest {
            key: percent_decode(key).into(),
            query,
            head,
        };
        let result = match request.query.check(parameters(&request.head.method)) {
            Err(unknown) => Err(unknown),
            Ok(()) => self.dispatch(&request, body).await,
        };
        result.unwrap_or_else(|status| {
            text_response(kv_status_code(&status), format!("{}\n", status.message()))
        })
    }

    async fn dispatch(&self, request: &KvRequest, body: RequestBody) -> KvResult {
        request.check_combination()?;
        match request.head.method {
            Method::GET | Method::HEAD if request.query.is_set("watch") => self.watch(request).await,
            Method::GET | Method::HEAD if request.query.is_set("history") => self.history(request).await,
            Method::GET | Method::HEAD => match request.query.get("at") {
                Some(time) => self.read_at(request, time).await,
                None => self.read(request, request.number("rev")?.unwrap_or(0)).await,
            },
            Method::PUT | Method::POST if request.query.get("renew").is_some() => {
                self.renew(request, body).await
            }
            Method::PUT | Method::POST => self.put(request, body).await,
            Method::DELETE => self.delete(request).await,
            _ => Ok(text_response(
                StatusCode::METHOD_NOT_ALLOWED,
                "Method Not Allowed\n",
            )),
        }
    }

    fn kv(&self) -> KvClient<Grpc> {
        KvClient::new(self.grpc.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Calls a method, and starts its first response, which stays encoded.
    async fn start_call(
        &self,
        method: &'static str,
        request: tonic::Request<impl Stream<Item: Message> + Send + 'static>,
    ) -> Result<Responses, Status> {
        let method = PathAndQuery::from_static(method);
        let request = request.map(|messages| futures::StreamExt::map(messages, local_call::frame));
        let call = local_call::call(self.grpc.clone(), self.long_work.clone(), method, request);
        let mut responses = call.await?;
        let first = responses.next_message().await?;
        first.map(|_| responses).ok_or_else(message::malformed_response)
    }

    /// Reads a key or prefix at a revision, or at the current one for 0.
    async fn read(&self, request: &KvRequest, revision: i64) -> KvResult {
        if request.query.is_set("prefix") {
            self.list(request, revision).await
        } else {
            self.get(request, revision).await
        }
    }

    async fn get(&self, request: &KvRequest, revision: i64) -> KvResult {
        let expected = request.if_match()?;
        let known = request.header(header::IF_NONE_MATCH)?;
        let reply = self
            .kv()
            .range(request.message(request.range(revision)?))
            .await?
            .into_inner();
        let Some(kv) = reply.kvs.into_iter().next() else {
            return Ok(with_revision_header(not_found(), reply.header.as_ref()));
        };
        if matches!(expected, Some(Expected::Revision(revision)) if revision != kv.mod_revision) {
            return Ok(precondition_failed());
        }
        let tag = etag(kv.mod_revision);
        // A cache may list several tags, and a proxy may have made them weak.
        let is_match = |known: &str| known == "*" || known.trim().trim_start_matches("W/") == tag;
        let is_known = known.is_some_and(|known| known.split(',').any(is_match));
        let kind = match std::str::from_utf8(&kv.value) {
            Ok(_) => HeaderValue::from_static("text/plain; charset=utf-8"),
            Err(_) => HeaderValue::from_static("application/octet-stream"),
        };
        let mut response = if is_known {
            text_response(StatusCode::NOT_MODIFIED, "")
        } else {
            text_response(StatusCode::OK, kv.value)
        };
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, kind);
        if let Ok(tag) = HeaderValue::from_str(&tag) {
            headers.insert(header::ETAG, tag);
        }
        headers.insert("pontoon-create-revision", kv.create_revision.into());
        headers.insert("pontoon-version", kv.version.into());
        set_lease_header(headers, kv.lease);
        Ok(with_revision_header(response, reply.header.as_ref()))
    }

    async fn put(&self, request: &KvRequest, body: RequestBody) -> KvResult {
        let condition = request.condition()?;
        let value = read_body(body, self.limit).await?;
        let lease = self.lease(request).await?;
        settle_upload(&request.head);
        let put = PutRequest {
            key: request.key.clone(),
            value,
            lease,
            ..PutRequest::default()
        };
        let done = match condition {
            None => self
                .kv()
                .put(request.message(put))
                .await
                .map(|done| Some(done.into_inner().header)),
            Some(condition) => {
                let done = self.try_txn(request, condition, Op::RequestPut(put)).await;
                done.map(|done| done.map(|done| done.header))
            }
        };
        if is_refused(&done) && request.query.get("lease").is_none() {
            self.drop_lease(request, lease).await;
        }
        let Some(header) = done? else {
            return Ok(precondition_failed());
        };
        let mut response = text_response(StatusCode::OK, "OK\n");
        set_lease_header(response.headers_mut(), lease);
        Ok(with_revision_header(response, header.as_ref()))
    }

    async fn delete(&self, request: &KvRequest) -> KvResult {
        let is_prefix = request.query.is_set("prefix");
        let (key, range_end) = request.keys();
        let delete = DeleteRangeRequest {
            key,
            range_end,
            ..DeleteRangeRequest::default()
        };
        let (header, deleted) = match request.condition()? {
            None => {
                let done = self
                    .kv()
                    .delete_range(request.message(delete))
                    .await?
                    .into_inner();
                (done.header, done.deleted)
            }
            Some(condition) => match self
                .try_txn(request, condition, Op::RequestDeleteRange(delete))
                .await?
            {
                Some(done) => (done.header, deleted(&done.responses)),
                None => return Ok(precondition_failed()),
            },
        };
        let response = match deleted {
            0 if !is_prefix => not_found(),
            deleted => text_response(StatusCode::OK, format!("{deleted}\n")),
        };
        Ok(with_revision_header(response, header.as_ref()))
    }

    /// Performs `op` if the condition holds.
    async fn try_txn(
        &self,
        request: &KvRequest,
        condition: Compare,
        op: Op,
    ) -> Result<Option<TxnResponse>, Status> {
        let txn = TxnRequest {
            compare: vec![condition],
            success: vec![RequestOp { request: Some(op) }],
            failure: Vec::new(),
        };
        let done = self.kv().txn(request.message(txn)).await?.into_inner();
        Ok(done.succeeded.then_some(done))
    }

    async fn watch(&self, request: &KvRequest) -> KvResult {
        let (key, range_end) = request.keys();
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision: request.number("rev")?.unwrap_or(0),
            // Each event is a line of its own, so a large revision need not be converted at once.
            fragment: true,
            ..WatchCreateRequest::default()
        };
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        // The request stream stays open, so that the watch continues until the client disconnects.
        let requests = request.message(stream::iter([create]).chain(stream::pending()));
        let mut replies = self.start_call("/etcdserverpb.Watch/Watch", requests).await?;
        let keys_only = request.query.is_set("keys");
        let (_, first) = replies.convert_whole(WatchLines::new(keys_only)).await?;
        let created = first.response;
        if created.canceled {
            return Err(cancel_status(&created));
        }
        let lines = stream::unfold(Some(replies), move |replies| async move {
            let mut replies = replies?;
            let next = match replies.next_message().await.transpose()? {
                Ok(_) => replies.convert_whole(WatchLines::new(keys_only)).await,
                Err(status) => Err(status),
            };
            Some(match next {
                Ok((_, lines)) if lines.response.canceled => {
                    (watch_lines(Ok(lines.response), keys_only).into(), None)
                }
                Ok((text, _)) => (text, Some(replies)),
                Err(status) => (watch_lines(Err(status), keys_only).into(), None),
            })
        });
        Ok(with_revision_header(
            lines_response(lines.map(Ok)),
            created.header.as_ref(),
        ))
    }
}

/// Converts the events of a watch response, and keeps its other fields.
struct WatchLines {
    keys_only: bool,
    response: WatchResponse,
}

impl WatchLines {
    fn new(keys_only: bool) -> WatchLines {
        let response = WatchResponse::default();
        WatchLines { keys_only, response }
    }
}

impl Converter for WatchLines {
    fn convert(&mut self, input: &mut BytesMut, text: &mut Vec<u8>) -> Result<(), Status> {
        while merge_field(input, &mut self.response)? {}
        let events = WatchResponse {
            events: std::mem::take(&mut self.response.events),
            ..WatchResponse::default()
        };
        *text = watch_lines(Ok(events), self.keys_only).into();
        Ok(())
    }
}

/// Whether a write definitely did not happen.
fn is_refused<T>(written: &Result<Option<T>, Status>) -> bool {
    let unknown = [
        Code::Unavailable,
        Code::DeadlineExceeded,
        Code::Cancelled,
        Code::Unknown,
        Code::Internal,
    ];
    match written {
        Ok(done) => done.is_none(),
        Err(status) => !unknown.contains(&status.code()),
    }
}

/// The query parameters of a method.
fn parameters(method: &Method) -> &'static [&'static str] {
    match *method {
        Method::GET | Method::HEAD => &[
            "prefix",
            "keys",
            "limit",
            "rev",
            "at",
            "serializable",
            "watch",
            "history",
            "before",
            "after",
        ],
        Method::PUT | Method::POST => &["ttl", "lease", "renew"],
        _ => &["prefix"],
    }
}

/// Maps a status like the gateway does, except for values that are too large: 429 would suggest that a retry
/// could succeed.
fn kv_status_code(status: &Status) -> StatusCode {
    if Topic::find(status.message()) == Some(Topic::Api(Error::RequestTooLarge)) {
        StatusCode::PAYLOAD_TOO_LARGE
    } else {
        status_code(status.code())
    }
}

/// Builds a response that streams lines as they are produced.
fn lines_response(lines: impl Stream<Item = Result<Vec<u8>, Status>> + Send + 'static) -> Response<Body> {
    text_response(StatusCode::OK, "").map(|_| streamed_body(lines))
}

fn etag(mod_revision: i64) -> String {
    format!("\"{mod_revision}\"")
}

fn not_found() -> Response<Body> {
    text_response(StatusCode::NOT_FOUND, "key not found\n")
}

fn precondition_failed() -> Response<Body> {
    text_response(StatusCode::PRECONDITION_FAILED, message::precondition_failed())
}

/// Adds the store revision of the response.
fn with_revision_header(mut response: Response<Body>, header: Option<&ResponseHeader>) -> Response<Body> {
    if let Some(header) = header {
        response
            .headers_mut()
            .insert("pontoon-revision", header.revision.into());
    }
    response
}

fn deleted(responses: &[ResponseOp]) -> i64 {
    let of = |op: &ResponseOp| match &op.response {
        Some(OpResponse::ResponseDeleteRange(done)) => done.deleted,
        _ => 0,
    };
    responses.iter().map(of).sum()
}
