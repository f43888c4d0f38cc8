//! Helpers for HTTP bodies, headers and status codes.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use http::header::IntoHeaderName;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited, StreamBody};
use pontoon_proto::message;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::grpc::request_body::RequestBody;

pub(super) const JSON: &str = "application/json";
/// How long a client may take to send the body of a request.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads a whole body of at most `limit` bytes.
pub(super) async fn read_body(body: RequestBody, limit: usize) -> Result<Bytes, Status> {
    match tokio::time::timeout(BODY_TIMEOUT, copy_body(Limited::new(body, limit))).await {
        Ok(Ok(body)) => Ok(body),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(message::body_too_large(limit)),
        Ok(Err(error)) => Err(match Status::from_error(error) {
            refused if refused.code() == Code::ResourceExhausted => refused,
            broken => Status::invalid_argument(broken.message()),
        }),
        Err(_) => Err(message::body_timed_out()),
    }
}

/// Copies each frame as it arrives. However small it is, a frame keeps one of hyper's read buffers alive.
async fn copy_body<B: http_body::Body<Data = Bytes> + Unpin>(mut body: B) -> Result<Bytes, B::Error> {
    let mut bytes = Vec::with_capacity(body.size_hint().lower() as usize);
    while let Some(frame) = body.frame().await {
        bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    Ok(bytes.into())
}

#[inline]
pub(super) fn set_header(headers: &mut HeaderMap, name: impl IntoHeaderName, value: &'static str) {
    headers.insert(name, HeaderValue::from_static(value));
}

#[inline]
pub(super) fn new_response(status: StatusCode, content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    set_header(response.headers_mut(), header::CONTENT_TYPE, content_type);
    response
}

pub(super) fn text_response(status: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    let body = Body::new(Full::new(text.into()));
    let mut response = new_response(status, "text/plain; charset=utf-8", body);
    set_header(response.headers_mut(), header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    response
}

pub(super) fn json_response(status: StatusCode, value: serde_json::Value) -> Response<Body> {
    new_response(status, JSON, Body::new(Full::from(value.to_string())))
}

/// A body that sends each piece as it is produced. An error aborts it.
pub(super) fn streamed_body(pieces: impl Stream<Item = Result<Vec<u8>, Status>> + Send + 'static) -> Body {
    // HTTP/2 clients limit the number of empty frames.
    let pieces = pieces.try_filter(|piece| std::future::ready(!piece.is_empty()));
    Body::new(StreamBody::new(
        pieces.map_ok(|piece| Frame::data(Bytes::from(piece))),
    ))
}

/// The HTTP status for a gRPC code, as in etcd 3.5.
pub(super) fn status_code(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

pub(super) fn method_not_allowed() -> Response<Body> {
    let mut response = text_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    set_header(response.headers_mut(), header::ALLOW, "GET");
    response
}

/// Sets the `Date` header (RFC 9110 §6.6.1).
pub(super) fn add_date_header(headers: &mut HeaderMap) {
    if let Ok(now) = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now())) {
        headers.insert(header::DATE, now);
    }
}
