//! The gateway over WebSocket: each client message is one JSON request, and each response line is one
//! message.
//!
//! Browsers can't set headers on a WebSocket, so, as in etcd, a token may be sent as a subprotocol:
//! `Sec-WebSocket-Protocol: Bearer, TOKEN`. Closing the socket cancels the client's calls, including watches.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Sink, SinkExt, Stream, StreamExt, stream};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, header};
use http_body::Body as _;
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use pontoon_proto::message::body_too_large;
use pontoon_transport::upgrade::AfterUpgrade;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Message, Role, WebSocketConfig};
use tonic::Status;
use tonic::body::Body;

use super::json_pieces::parse_request;
use super::metered_socket::MeteredSocket;
use super::{Gateway, Route, error_response, stream_error};
use crate::admission::Ticket;
use crate::api::status;
use crate::grpc::request_body::RequestBody;
use crate::http::response::text_response;

/// The maximum number of received requests that the service has not consumed yet.
const MAX_WAITING: usize = 1;
const READ_BUFFER_BYTES: usize = 4 << 10;
/// A longer message is sent in fragments, because the write buffer keeps the size of the largest frame.
const FRAGMENT_BYTES: usize = 64 << 10;
/// How long the rest of a refused message is discarded.
const LINGER: Duration = Duration::from_secs(5);

/// Whether the request is a WebSocket upgrade.
pub fn is_upgrade<B>(request: &Request<B>) -> bool {
    let wanted = request.headers().get(header::UPGRADE);
    request.version() == Version::HTTP_11
        && request.method() == Method::GET
        && wanted.is_some_and(|wanted| wanted.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Accepts the upgrade. The WebSocket is served once the response is sent.
pub fn respond(gateway: Arc<Gateway>, path: String, mut request: Request<RequestBody>) -> Response<Body> {
    if gateway.route(&path).is_none() {
        return text_response(StatusCode::NOT_FOUND, "Not Found\n");
    }
    let headers = request.headers();
    let key = headers
        .get(header::SEC_WEBSOCKET_KEY)
        .map(|key| derive_accept_key(key.as_bytes()));
    let accepted = key.and_then(|key| HeaderValue::try_from(key).ok());
    let (Some(accepted), Some(after)) = (accepted, request.extensions().get::<AfterUpgrade>().cloned())
    else {
        return text_response(StatusCode::BAD_REQUEST, "Sec-WebSocket-Key is missing\n");
    };
    let has_token = headers.contains_key(header::SEC_WEBSOCKET_PROTOCOL);
    let upgraded = hyper::upgrade::on(&mut request);
    let (mut head, _) = request.into_parts();
    head.headers = with_token(head.headers);
    // `after` will own the future that owns `head`, so keeping this would leak both.
    head.extensions.remove::<AfterUpgrade>();
    after.set(async move {
        if let (Ok(upgraded), Some(route)) = (upgraded.await, gateway.route(&path)) {
            run(&gateway, route, head, TokioIo::new(upgraded)).await;
        }
    });
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, accepted);
    if has_token {
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
    }
    response
}

/// Copies a token from the subprotocol into the `Authorization` header.
fn with_token(mut headers: HeaderMap) -> HeaderMap {
    let given = headers
        .get(header::SEC_WEBSOCKET_PROTOCOL)
        .and_then(|given| given.to_str().ok());
    let token = given
        .and_then(|given| given.split_once("Bearer,"))
        .map(|(_, token)| token.trim().to_string());
    if let Some(token) = token.and_then(|token| HeaderValue::try_from(format!("Bearer {token}")).ok()) {
        headers.insert(header::AUTHORIZATION, token);
    }
    headers
}

async fn run(gateway: &Gateway, route: &Route, head: Parts, mut io: impl AsyncRead + AsyncWrite + Unpin) {
    let limit = gateway.json_limit();
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .max_message_size(Some(limit))
        .max_frame_size(Some(limit));
    let ticket: Ticket = head.extensions.get().cloned().unwrap_or_default();
    let mut metered = MeteredSocket::new(&mut io, &ticket, route.is_client_streaming, limit);
    let socket = WebSocketStream::from_raw_socket(&mut metered, Role::Server, Some(config)).await;
    if let Err(error) = serve(gateway, route, &head, socket).await {
        return tracing::debug!(%error, "WebSocket closed with an error");
    }
    let is_mid_message = metered.is_mid_message();
    drop(metered);
    drop((head, ticket));
    // Closing a socket with unread data resets it, so the sender of a refused message would miss the error.
    if is_mid_message && io.shutdown().await.is_ok() {
        let _ = timeout(LINGER, tokio::io::copy(&mut io, &mut tokio::io::sink())).await;
    }
}

async fn serve<S>(gateway: &Gateway, route: &Route, head: &Parts, socket: S) -> Result<(), tungstenite::Error>
where
    S: Stream<Item = Result<Message, tungstenite::Error>> + Sink<Message, Error = tungstenite::Error>,
{
    let (mut responses, mut messages) = socket.split();
    let (requests, received) = mpsc::channel(MAX_WAITING);
    let ticket: Ticket = head.extensions.get().cloned().unwrap_or_default();
    let refusal = tokio::select! {
        // The client closed the socket or sent an invalid request.
        refusal = receive(gateway, route, &ticket, &mut messages, requests) => refusal,
        sent = send(gateway, route, head, received, &mut responses) => return sent,
    };
    if let Err(status) = refusal {
        let text = Bytes::from(stream_error(&status));
        send_piece(head, &mut responses, text, Data::Text, true).await?;
    }
    responses.close().await
}

/// Forwards requests until the client closes the socket.
async fn receive(
    gateway: &Gateway,
    route: &Route,
    ticket: &Ticket,
    messages: &mut (impl Stream<Item = Result<Message, tungstenite::Error>> + Unpin),
    requests: mpsc::Sender<Bytes>,
) -> Result<(), Status> {
    while let Some(message) = messages.next().await {
        let text = match message {
            Ok(message) if message.is_text() || message.is_binary() => message.into_data(),
            Ok(_) => continue,
            Err(tungstenite::Error::Capacity(_)) => return Err(body_too_large(gateway.json_limit())),
            Err(tungstenite::Error::Io(error)) => {
                return error.downcast().map_or(Ok(()), |it| Err(status(it)));
            }
            Err(_) => break,
        };
        let request = parse_request(&gateway.long_work, ticket.account(), &route.request_type, text).await?;
        ticket.settle_except(0);
        if requests.send(request).await.is_err() {
            // A unary call has received its request, so further messages are not read.
            std::future::pending::<()>().await;
        }
    }
    Ok(())
}

/// Sends responses until the call ends.
async fn send(
    gateway: &Gateway,
    route: &Route,
    head: &Parts,
    received: mpsc::Receiver<Bytes>,
    responses: &mut (impl Sink<Message, Error = tungstenite::Error> + Unpin),
) -> Result<(), tungstenite::Error> {
    let requests = stream::unfold(received, |mut received| async move {
        Some((received.recv().await?, received))
    });
    let most = if route.is_client_streaming { usize::MAX } else { 1 };
    let response = gateway.invoke(route, head, Box::pin(requests.take(most))).await;
    let mut body = response
        .unwrap_or_else(|status| error_response(&status))
        .into_body();
    let mut kind = Data::Text;
    while let Some(frame) = body.frame().await {
        // After an error, the socket is dropped, as it may be in the middle of a message.
        let text = frame.map_err(io::Error::other)?.into_data().unwrap_or_default();
        let is_last = text.ends_with(b"\n") || body.is_end_stream();
        if !text.is_empty() {
            send_piece(head, responses, text, kind, is_last).await?;
            kind = if is_last { Data::Text } else { Data::Continue };
        }
    }
    if kind == Data::Continue {
        send_piece(head, responses, Bytes::new(), kind, true).await?;
    }
    responses.close().await
}

/// Sends a piece of a text message, without any newline. The message is JSON, so it is valid UTF-8.
async fn send_piece(
    head: &Parts,
    responses: &mut (impl Sink<Message, Error = tungstenite::Error> + Unpin),
    mut text: Bytes,
    mut kind: Data,
    is_last: bool,
) -> Result<(), tungstenite::Error> {
    let ticket: Ticket = head.extensions.get().cloned().unwrap_or_default();
    let _unsent = ticket.start_sending(text.len()).map_err(io::Error::other)?;
    text.truncate(text.len() - usize::from(text.ends_with(b"\n")));
    loop {
        let fragment = text.split_to(text.len().min(FRAGMENT_BYTES));
        let frame = Frame::message(fragment, OpCode::Data(kind), is_last && text.is_empty());
        responses.send(Message::Frame(frame)).await?;
        if text.is_empty() {
            return Ok(());
        }
        kind = Data::Continue;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_read_from_subprotocol() {
        for (given, header) in [("Bearer, abc.def", Some("Bearer abc.def")), ("chat", None)] {
            let mut headers = HeaderMap::new();
            headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(given));
            let found = with_token(headers);
            let found = found
                .get(header::AUTHORIZATION)
                .and_then(|found| found.to_str().ok());
            assert_eq!(found, header);
        }
    }
}
