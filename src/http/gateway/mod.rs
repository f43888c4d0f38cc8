//! etcd's JSON gateway: every gRPC method as JSON over HTTP.
//!
//! The paths come from the annotations in `proto/etcd`, so a new method is available as soon as it is
//! annotated. A request is converted from JSON to the protobuf message, passed to the same service that gRPC
//! clients call, and the response is converted back.
//!
//! ```text
//! POST /v3/kv/put   {"key":"Zm9v","value":"YmFy"}
//! 200               {"header":{"cluster_id":"…","revision":"2",…}}
//! POST /v3/watch    {"create_request":{"key":"Zm9v"}}
//! 200               {"result":{…,"created":true}}⏎  {"result":{…,"events":[…]}}⏎  …
//! ```
//!
//! Each response of a stream is one line and one HTTP chunk, unless it is huge. A request stream is a sequence of
//! JSON objects in the body. The end of the body half-closes the stream: a watch continues, a keep-alive
//! ends. An error before the first response determines the HTTP status; a later one is sent as a line.

pub mod json_pieces;
mod json_request;
mod metered_socket;
pub mod protobuf_json;
pub mod websocket;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures::future;
use futures::stream::{self, Stream, StreamExt};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, Method, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use pontoon_proto::label;
use pontoon_proto::message;
use pontoon_proto::pb;
use prost_reflect::{ExtensionDescriptor, MessageDescriptor, MethodDescriptor, Value};
use serde_json::json;
use tonic::body::Body;
use tonic::metadata::{MetadataKey, MetadataMap, MetadataValue};
use tonic::{Code, Status};

use self::json_pieces::{JsonResponses, parse_request};
use self::protobuf_json::JsonObjectSplitter;
use super::credentials::CertificateUser;
use super::local_call;
use super::response::{
    JSON, json_response, new_response, read_body, set_header, status_code, streamed_body, text_response,
};
use crate::admission::{Account, Ticket};
use crate::grpc::Grpc;
use crate::grpc::request_body::RequestBody;
use crate::server::credentials::VerifiedUser;
use crate::server::runtimes::LongWork;

/// The start of every path in the annotations.
pub const PREFIX: &str = "/v3/";

/// How long a client may take to send the first object of a request stream.
const FIRST_OBJECT: Duration = Duration::from_secs(30);

/// A line of a stream is held as a whole if its message is at most this fraction of the largest reservation.
const WHOLE_LINE_DIVISOR: u64 = 8;

/// An allowance for field names and whitespace.
const JSON_OVERHEAD_BYTES: usize = 64 * 1024;

/// The gRPC method for a path.
pub struct Route {
    method: PathAndQuery,
    pub request_type: MessageDescriptor,
    response_type: MessageDescriptor,
    pub is_client_streaming: bool,
    pub is_server_streaming: bool,
}

/// The gateway.
pub struct Gateway {
    routes: BTreeMap<String, Route>,
    grpc: Grpc,
    long_work: LongWork,
    /// The maximum size of a message in bytes, before conversion to JSON.
    limit: usize,
}

/// gRPC messages, each with its length prefix.
pub type Requests = Pin<Box<dyn Stream<Item = Bytes> + Send>>;

impl Gateway {
    /// Creates a gateway in front of `grpc`.
    pub fn new(grpc: Grpc, long_work: LongWork, limit: usize) -> anyhow::Result<Gateway> {
        let routes = annotated_methods()?
            .into_iter()
            .map(|(path, method)| Ok((path, Route::new(&method)?)));
        Ok(Gateway {
            routes: routes.collect::<anyhow::Result<_>>()?,
            grpc,
            long_work,
            limit,
        })
    }

    /// Responds to a request for `path`.
    pub async fn respond(&self, path: &str, request: http::Request<RequestBody>) -> Response<Body> {
        let Some(route) = self.routes.get(path) else {
            return text_response(StatusCode::NOT_FOUND, "Not Found\n");
        };
        if request.method() != Method::POST {
            return text_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
        }
        let (head, body) = request.into_parts();
        let result = self.call(route, &head, body).await;
        result.unwrap_or_else(|status| error_response(&status))
    }

    async fn call(&self, route: &Route, head: &Parts, body: RequestBody) -> Result<Response<Body>, Status> {
        let account = account(head);
        let of = &route.request_type;
        let limit = self.json_limit();
        let requests: Requests = if route.is_client_streaming {
            requests(self.long_work.clone(), account, of.clone(), body, limit).await?
        } else {
            let body = read_body(body, limit).await?;
            let request = parse_request(&self.long_work, &account, of, body).await?;
            settle_upload(head);
            Box::pin(stream::iter([request]))
        };
        self.invoke(route, head, requests).await
    }

    /// The route of a path.
    pub fn route(&self, path: &str) -> Option<&Route> {
        self.routes.get(path)
    }

    fn json_limit(&self) -> usize {
        json_limit(self.limit)
    }

    /// Calls the method with parsed requests. Waits for the first response, because an error there determines the
    /// HTTP status.
    pub async fn invoke(
        &self,
        route: &Route,
        head: &Parts,
        requests: Requests,
    ) -> Result<Response<Body>, Status> {
        let request = grpc_request(head, requests.map(Ok));
        let responses = local_call::call(
            self.grpc.clone(),
            self.long_work.clone(),
            route.method.clone(),
            request,
        );
        let max_line = || (account(head).max_memory() / WHOLE_LINE_DIVISOR) as usize;
        let max_whole_line = route.is_server_streaming.then(max_line);
        let mut json = JsonResponses::new(responses.await?, route.response_type.clone(), max_whole_line);
        let first = match json.next().await {
            Ok(first) => first.unwrap_or_default(),
            Err(status) if route.is_server_streaming => {
                let body = Body::new(Full::from(stream_error(&status)));
                return Ok(call_response(status_code(status.code()), body));
            }
            Err(status) => return Err(status),
        };
        if !route.is_server_streaming && !json.is_within_message() {
            json.finish().await?;
            return Ok(call_response(StatusCode::OK, Body::new(Full::from(first))));
        }
        let rest = stream::try_unfold(Some(json), |json| async move {
            let Some(mut json) = json else { return Ok(None) };
            let was_within_message = json.is_within_message();
            match json.next().await {
                Ok(text) => Ok(text.map(|text| (text, Some(json)))),
                // Aborting the body is the only way to take back half a message.
                Err(status) if was_within_message => Err(status),
                Err(status) => Ok(Some((stream_error(&status), None))),
            }
        });
        let body = streamed_body(stream::iter([Ok(first)]).chain(rest));
        Ok(call_response(StatusCode::OK, body))
    }
}

impl Route {
    fn new(method: &MethodDescriptor) -> anyhow::Result<Route> {
        Ok(Route {
            method: PathAndQuery::try_from(pb::path(method))?,
            request_type: method.input(),
            response_type: method.output(),
            is_client_streaming: method.is_client_streaming(),
            is_server_streaming: method.is_server_streaming(),
        })
    }
}

/// The maximum size of a message as JSON, allowing for base64.
pub fn json_limit(message_limit: usize) -> usize {
    message_limit / 3 * 4 + JSON_OVERHEAD_BYTES
}

/// Every path of every method, from the annotations.
pub(super) fn annotated_methods() -> anyhow::Result<BTreeMap<String, MethodDescriptor>> {
    let annotation = pb::REFLECTION
        .get_extension_by_name("google.api.http")
        .ok_or_else(|| anyhow::anyhow!("the descriptors have no annotations"))?;
    let mut routes = BTreeMap::new();
    for method in pb::REFLECTION
        .services()
        .flat_map(|service| service.methods().collect::<Vec<_>>())
    {
        for path in paths(&method, &annotation) {
            let earlier = routes.insert(path.clone(), method.clone());
            anyhow::ensure!(earlier.is_none(), "{path} is the path of two methods");
        }
    }
    Ok(routes)
}

fn paths(method: &MethodDescriptor, annotation: &ExtensionDescriptor) -> Vec<String> {
    let options = method.options();
    if !options.has_extension(annotation) {
        return Vec::new();
    }
    let rule = options.get_extension(annotation);
    let Some(rule) = rule.as_message() else {
        return Vec::new();
    };
    let more = rule.get_field_by_name("additional_bindings");
    let more = more.iter().filter_map(|more| more.as_list()).flatten();
    std::iter::once(rule)
        .chain(more.filter_map(Value::as_message))
        .filter_map(|rule| Some(rule.get_field_by_name("post")?.as_str()?.to_string()))
        .collect()
}

/// Wraps a message in a gRPC request on behalf of an HTTP request. The client's certificate is passed on
/// only if it [authenticates its user](super::credentials).
pub fn grpc_request<T>(head: &Parts, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    *request.metadata_mut() = metadata(&head.headers);
    if let Some(ticket) = head.extensions.get::<Ticket>() {
        request.extensions_mut().insert(ticket.clone());
    }
    if let Some(CertificateUser(name)) = head.extensions.get() {
        request.extensions_mut().insert(name.clone());
    }
    if let Some(user) = head.extensions.get::<VerifiedUser>() {
        request.extensions_mut().insert(user.clone());
    }
    request
}

/// Records that the copies of a request's body are allocated, or are about to be.
pub fn settle_upload(head: &Parts) {
    if let Some(ticket) = head.extensions.get::<Ticket>() {
        ticket.settle_except(0);
    }
}

fn account(head: &Parts) -> Account {
    let ticket = head.extensions.get::<Ticket>();
    ticket.map_or_else(Account::unlimited, |ticket| ticket.account().clone())
}

/// The gRPC metadata from HTTP headers: the token, the timeout, the label, the trace context, and headers
/// with the prefix `grpc-metadata-`.
fn metadata(headers: &HeaderMap) -> MetadataMap {
    let mut metadata = MetadataMap::new();
    for (name, value) in headers {
        let name = match name.as_str() {
            name @ ("authorization" | "grpc-timeout" | label::HEADER | "traceparent" | "tracestate") => name,
            name => match name.strip_prefix("grpc-metadata-") {
                Some(name) => name,
                None => continue,
            },
        };
        let key = MetadataKey::from_bytes(name.as_bytes());
        let value = match name {
            "grpc-timeout" => MetadataValue::try_from(coarse_timeout(value.as_bytes())),
            _ => MetadataValue::try_from(value.as_bytes()),
        };
        if let (Ok(key), Ok(value)) = (key, value) {
            metadata.append(key, value);
        }
    }
    metadata
}

/// gRPC allows eight digits in a timeout, but etcd's gateway allows more. Converts those to a larger unit.
fn coarse_timeout(timeout: &[u8]) -> Vec<u8> {
    let is_long = |(_, digits): &(&u8, &[u8])| digits.len() > 8 && digits.iter().all(u8::is_ascii_digit);
    let Some((unit, digits)) = timeout.split_last().filter(is_long) else {
        return timeout.to_vec();
    };
    let thousands = &digits[..digits.len() - 3];
    match unit {
        b'n' => coarse_timeout(&[thousands, b"u"].concat()),
        b'u' => coarse_timeout(&[thousands, b"m"].concat()),
        b'm' => coarse_timeout(&[thousands, b"S"].concat()),
        // This is over three years.
        _ => [&b"99999999"[..], &[*unit]].concat(),
    }
}

/// Parses a body as a stream of messages. Waits for the first message, so that an error in it can still
/// determine the HTTP status. A later message that can't be parsed ends the stream.
async fn requests(
    long_work: LongWork,
    account: Account,
    of: MessageDescriptor,
    body: RequestBody,
    limit: usize,
) -> Result<Requests, Status> {
    let state = Some((JsonObjectSplitter::default(), body, true));
    let mut messages = stream::unfold(state, move |state| {
        let long_work = long_work.clone();
        let account = account.clone();
        let of = of.clone();
        async move {
            let (mut objects, mut body, is_first) = state?;
            match next_object(&mut objects, &mut body, limit).await {
                Ok(None) => None,
                Ok(Some(object)) => Some((
                    parse_request(&long_work, &account, &of, object).await,
                    Some((objects, body, false)),
                )),
                Err(status) => {
                    if !is_first {
                        body.abandon();
                    }
                    Some((Err(status), None))
                }
            }
        }
    })
    .boxed()
    .fuse();
    let first = tokio::time::timeout(FIRST_OBJECT, messages.next())
        .await
        .map_err(|_| message::body_timed_out())?
        .transpose()?;
    let rest = messages
        .map(Result::ok)
        .take_while(|message| future::ready(message.is_some()));
    Ok(Box::pin(
        stream::iter(first).chain(rest.filter_map(future::ready)),
    ))
}

async fn next_object(
    objects: &mut JsonObjectSplitter,
    body: &mut RequestBody,
    limit: usize,
) -> Result<Option<Bytes>, Status> {
    loop {
        if let Some(object) = objects.pop() {
            return Ok(Some(object));
        }
        if objects.waiting() > limit {
            return Err(message::object_too_large(limit));
        }
        match body.frame().await {
            Some(Ok(frame)) => frame.data_ref().into_iter().for_each(|data| objects.push(data)),
            Some(Err(refused)) if refused.code() == Code::ResourceExhausted => return Err(refused),
            Some(Err(broken)) => return Err(Status::cancelled(broken.message())),
            None => return Ok(objects.rest()),
        }
    }
}

fn call_response(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = new_response(status, JSON, body);
    let headers = response.headers_mut();
    set_header(headers, "grpc-metadata-content-type", "application/grpc");
    response
}

/// An error as JSON. Older clients read `error`, newer ones `message`.
pub fn error_response(status: &Status) -> Response<Body> {
    let text = status.message();
    let body = json!({"error": text, "code": status.code() as i32, "message": text});
    json_response(status_code(status.code()), body)
}

/// An error within a stream, as a line.
pub fn stream_error(status: &Status) -> Vec<u8> {
    let http = status_code(status.code());
    let error = json!({"error": {
        "grpc_code": status.code() as i32,
        "http_code": http.as_u16(),
        "message": status.message(),
        "http_status": http.canonical_reason().unwrap_or_default(),
    }});
    format!("{error}\n").into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// etcd's paths. A leading `>` marks client streaming, and a trailing `>` marks server streaming.
    const ETCD: &str = "
        /v3/kv/range /v3/kv/put /v3/kv/deleterange /v3/kv/txn /v3/kv/compaction >watch>
        /v3/lease/grant /v3/lease/revoke /v3/kv/lease/revoke >lease/keepalive> /v3/lease/timetolive
        /v3/kv/lease/timetolive /v3/lease/leases /v3/kv/lease/leases
        /v3/cluster/member/add /v3/cluster/member/remove /v3/cluster/member/update /v3/cluster/member/list
        /v3/cluster/member/promote
        /v3/maintenance/alarm /v3/maintenance/status /v3/maintenance/defragment /v3/maintenance/hash
        /v3/maintenance/hashkv maintenance/snapshot> /v3/maintenance/transfer-leadership /v3/maintenance/downgrade
        /v3/auth/enable /v3/auth/disable /v3/auth/status /v3/auth/authenticate
        /v3/auth/user/add /v3/auth/user/get /v3/auth/user/list /v3/auth/user/delete /v3/auth/user/changepw
        /v3/auth/user/grant /v3/auth/user/revoke
        /v3/auth/role/add /v3/auth/role/get /v3/auth/role/list /v3/auth/role/delete /v3/auth/role/grant
        /v3/auth/role/revoke
        /v3/lock/lock /v3/lock/unlock
        /v3/election/campaign /v3/election/proclaim /v3/election/leader election/observe> /v3/election/resign";

    #[test]
    fn gateway_paths_match_etcd() {
        let ours: Vec<(String, bool, bool)> = annotated_methods()
            .unwrap()
            .into_iter()
            .filter(|(_, method)| method.parent_service().package_name() != "pontoon.client")
            .map(|(path, method)| (path, method.is_client_streaming(), method.is_server_streaming()))
            .collect();
        let mut etcd_routes: Vec<(String, bool, bool)> = ETCD
            .split_whitespace()
            .map(|path| {
                let name = path.trim_matches('>').trim_start_matches("/v3/");
                (format!("/v3/{name}"), path.starts_with('>'), path.ends_with('>'))
            })
            .collect();
        etcd_routes.sort();
        assert_eq!(ours, etcd_routes);
    }

    #[test]
    fn only_grpc_headers_become_metadata() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("authorization", "token"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-timeout", "1S"),
            ("cookie", "secret"),
            ("content-type", "x"),
        ] {
            headers.insert(name, http::HeaderValue::from_static(value));
        }
        let passed = metadata(&headers).into_headers();
        let mut names: Vec<&str> = passed.keys().map(|name| name.as_str()).collect();
        names.sort_unstable();
        assert_eq!(names, ["authorization", "grpc-timeout", "hasleader"]);
    }

    #[test]
    fn error_has_fields_for_old_and_new_clients() {
        let status = Status::failed_precondition("etcdserver: not leader");
        assert_eq!(error_response(&status).status(), 400);
        let line = String::from_utf8(stream_error(&status)).unwrap();
        let error = r#"{"error":{"grpc_code":9,"http_code":400,"message":"etcdserver: not leader","http_status":"Bad Request"}}"#;
        assert_eq!(line, format!("{error}\n"));
    }
}
