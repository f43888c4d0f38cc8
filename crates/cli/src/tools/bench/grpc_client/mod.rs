//! A minimal gRPC client on an HTTP/2 connection.
//!
//! ```text
//!   HEADERS (copied from a template)  DATA (prefix, message, end of stream)   ──►
//!   ◄──   HEADERS  DATA …  HEADERS (grpc-status)
//! ```

pub mod call_timeout;
pub mod connection;
pub mod wire;

use std::future::poll_fn;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::ResponseFuture;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, StatusCode};
use prost::Message;
use tonic::{Code, Status};

use self::connection::{ActiveConnection, Method, SharedConnection, connection_error};
use self::wire::{GRPC_PREFIX_LEN, MessageDecoder, Sink};

/// Sends one call at a time, or streams, on a shared connection.
pub struct GrpcClient {
    connection: Arc<SharedConnection>,
    active: ActiveConnection,
    /// Reused for the responses of `call_unary`.
    response: Vec<u8>,
}

impl GrpcClient {
    pub async fn new(connection: &Arc<SharedConnection>) -> GrpcClient {
        GrpcClient {
            connection: connection.clone(),
            active: connection.active().await,
            response: Vec::new(),
        }
    }

    /// A call with one response message, which is passed to `sink` in pieces.
    pub async fn call(
        &mut self,
        method: Method,
        message: &impl Message,
        sink: &mut impl Sink,
    ) -> Result<(), Status> {
        let mut stream = self.begin(method, message, true).await?;
        let mut messages = 0;
        while let Some(chunk) = stream.body.next_chunk().await? {
            let mut rest = &chunk[..];
            while !rest.is_empty() {
                if messages > 0 {
                    return Err(Status::internal("more than one response to a request"));
                }
                messages += u32::from(stream.decoder.decode(&mut rest, sink)?);
            }
        }
        match messages {
            1 => Ok(()),
            _ => Err(Status::internal("the response is incomplete")),
        }
    }

    /// A call with one response message.
    pub async fn call_unary<T: Message + Default>(
        &mut self,
        method: Method,
        message: &impl Message,
    ) -> Result<T, Status> {
        let mut response = std::mem::take(&mut self.response);
        response.clear();
        self.call(method, message, &mut response).await?;
        self.response = response;
        decode(&self.response)
    }

    /// Opens a stream and sends its first message. This does not wait for response headers: some servers send
    /// them only with their first message.
    pub async fn open_stream(
        &mut self,
        method: Method,
        message: &impl Message,
    ) -> Result<BidiStream, Status> {
        self.begin(method, message, false).await
    }

    async fn begin(
        &mut self,
        method: Method,
        message: &impl Message,
        is_last: bool,
    ) -> Result<BidiStream, Status> {
        if poll_fn(|cx| self.active.requests.poll_ready(cx)).await.is_err() {
            self.active = self.connection.usable().await?;
        }
        let template = self.connection.request_templates[method as usize].clone();
        let (response, mut request) = self
            .active
            .requests
            .send_request(template, false)
            .map_err(connection_error)?;
        request
            .send_data(encode_frame(message), is_last)
            .map_err(connection_error)?;
        Ok(BidiStream {
            request,
            _call: self.active.calls.upgrade(),
            body: ResponseBody::Pending(response),
            chunk: Bytes::new(),
            decoder: MessageDecoder::default(),
        })
    }
}

pub struct BidiStream {
    request: SendStream<Bytes>,
    body: ResponseBody,
    _call: Option<Arc<()>>,
    /// Received and not decoded yet.
    chunk: Bytes,
    decoder: MessageDecoder,
}

impl BidiStream {
    pub fn send(&mut self, message: &impl Message) -> Result<(), Status> {
        self.request
            .send_data(encode_frame(message), false)
            .map_err(connection_error)
    }

    /// The next message; None once the stream has ended without an error.
    pub async fn next<T: Message + Default>(&mut self) -> Result<Option<T>, Status> {
        let message = self.message().await?;
        message.map(|message| decode(&message)).transpose()
    }

    /// Like `next`, without decoding the message.
    pub async fn message(&mut self) -> Result<Option<Bytes>, Status> {
        let mut message = Vec::new();
        loop {
            if let Some(whole) = self.decoder.take_complete(&mut self.chunk) {
                return Ok(Some(whole));
            }
            while !self.chunk.is_empty() {
                let mut rest = &self.chunk[..];
                let is_whole = self.decoder.decode(&mut rest, &mut message)?;
                let left = rest.len();
                self.chunk.advance(self.chunk.len() - left);
                if is_whole {
                    return Ok(Some(message.into()));
                }
            }
            match self.body.next_chunk().await? {
                Some(chunk) => self.chunk = chunk,
                None if self.decoder.is_complete() => return Ok(None),
                None => return Err(Status::internal("the last message is incomplete")),
            }
        }
    }
}

enum ResponseBody {
    Pending(ResponseFuture),
    Receiving(RecvStream),
}

impl ResponseBody {
    /// The next bytes; None once the response has ended without an error.
    async fn next_chunk(&mut self) -> Result<Option<Bytes>, Status> {
        if let ResponseBody::Pending(response) = self {
            let response = response.await.map_err(connection_error)?;
            let (head, body) = response.into_parts();
            if head.status != StatusCode::OK {
                return Err(http_status(head.status, &head.headers));
            }
            // Without a body, the headers contain the gRPC status.
            if body.is_end_stream() {
                return grpc_status(&head.headers).map(|()| None);
            }
            *self = ResponseBody::Receiving(body);
        }
        let ResponseBody::Receiving(body) = self else {
            return Ok(None);
        };
        match body.data().await {
            Some(chunk) => {
                let chunk = chunk.map_err(connection_error)?;
                body.flow_control()
                    .release_capacity(chunk.len())
                    .map_err(connection_error)?;
                Ok(Some(chunk))
            }
            None => {
                let trailers = body
                    .trailers()
                    .await
                    .map_err(connection_error)?
                    .unwrap_or_default();
                grpc_status(&trailers).map(|()| None)
            }
        }
    }
}

/// The `grpc-status` of a response that has ended.
fn grpc_status(headers: &HeaderMap) -> Result<(), Status> {
    if headers.get(Status::GRPC_STATUS).is_some_and(|code| code == "0") {
        return Ok(());
    }
    let status = Status::from_header_map(headers);
    Err(status.unwrap_or_else(|| Status::unknown("the response has no gRPC status")))
}

/// The status for an HTTP error, which comes from a proxy: see gRPC's `http-grpc-status-mapping.md`.
fn http_status(status: StatusCode, headers: &HeaderMap) -> Status {
    let code = match status.as_u16() {
        400 => Code::Internal,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::Unimplemented,
        429 | 502 | 503 | 504 => Code::Unavailable,
        _ => Code::Unknown,
    };
    Status::from_header_map(headers).unwrap_or_else(|| Status::new(code, format!("HTTP status {status}")))
}

fn encode_frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut framed = BytesMut::with_capacity(GRPC_PREFIX_LEN + length);
    framed.put_u8(0);
    // No server accepts a message of that size.
    framed.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message
        .encode(&mut framed)
        .expect("the buffer has enough capacity");
    framed.freeze()
}

fn decode<T: Message + Default>(message: &[u8]) -> Result<T, Status> {
    T::decode(message).map_err(|error| Status::internal(error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::time::Duration;

    use h2::Reason;
    use h2::server::SendResponse;
    use http::Response;
    use http::header::HeaderValue;
    use pontoon_client::Options;
    use pontoon_proto::pb::etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse};
    use tokio::net::TcpListener;
    use tokio::runtime::Handle;

    use super::*;
    use crate::tools::bench::grpc_client::call_timeout::CallTimeout;

    const REQUEST: LeaseGrantRequest = LeaseGrantRequest { ttl: 60, id: 0 };
    const LEASE: i64 = 0x1234_5678_9abc;

    /// How the test server handles a call.
    enum Reaction {
        /// Sends these chunks, then trailers.
        Respond(Vec<Bytes>, &'static [(&'static str, &'static str)]),
        /// Sends a status and headers, without a body.
        HeadersOnly(u16, &'static [(&'static str, &'static str)]),
        Reset(Reason),
        Disconnect,
        Hang,
    }

    const GRPC_OK: &[(&str, &str)] = &[("grpc-status", "0")];

    fn headers(of: &[(&'static str, &'static str)]) -> HeaderMap {
        let header = |(name, value): &(&'static str, &'static str)| {
            (
                http::HeaderName::from_static(name),
                HeaderValue::from_static(value),
            )
        };
        of.iter().map(header).collect()
    }

    impl Reaction {
        /// False if the connection is to be closed.
        fn apply(self, mut call: SendResponse<Bytes>, waiting: &mut Vec<SendResponse<Bytes>>) -> bool {
            let mut head = Response::new(());
            match self {
                Reaction::Respond(parts, end) => {
                    let mut body = call.send_response(head, false).unwrap();
                    for part in parts {
                        body.send_data(part, false).unwrap();
                    }
                    body.send_trailers(headers(end)).unwrap();
                }
                Reaction::HeadersOnly(status, end) => {
                    *head.status_mut() = StatusCode::from_u16(status).unwrap();
                    *head.headers_mut() = headers(end);
                    call.send_response(head, true).unwrap();
                }
                Reaction::Reset(reason) => call.send_reset(reason),
                Reaction::Disconnect => return false,
                Reaction::Hang => waiting.push(call),
            }
            true
        }
    }

    /// A client of a server that reacts to successive calls as scripted.
    async fn client(script: Vec<Reaction>) -> GrpcClient {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let mut script = script.into_iter();
            let mut waiting = Vec::new();
            while let Ok((stream, _)) = listener.accept().await {
                let mut connection = h2::server::handshake(stream).await.unwrap();
                while let Some(Ok((_, call))) = connection.accept().await {
                    let reaction = script.next().unwrap();
                    if !reaction.apply(call, &mut waiting) {
                        break;
                    }
                }
            }
        });
        let connection = SharedConnection::open(Options::default(), &address, None, Handle::current()).await;
        GrpcClient::new(&connection.unwrap()).await
    }

    fn response() -> Bytes {
        encode_frame(&LeaseGrantResponse {
            id: LEASE,
            ..LeaseGrantResponse::default()
        })
    }

    async fn granted(client: &mut GrpcClient) -> Result<i64, Status> {
        let granted = client.call_unary::<LeaseGrantResponse>(Method::Grant, &REQUEST);
        granted.await.map(|response| response.id)
    }

    #[test]
    async fn response_may_be_split_anywhere() {
        let mut script = vec![Reaction::Respond(vec![response()], GRPC_OK)];
        for at in 0..=response().len() {
            let parts = vec![response().slice(..at), response().slice(at..)];
            script.push(Reaction::Respond(parts, GRPC_OK));
        }
        let calls = script.len();
        let mut client = client(script).await;
        for _ in 0..calls {
            assert_eq!(granted(&mut client).await.unwrap(), LEASE);
        }
    }

    #[test]
    async fn errors_have_the_right_status() {
        let no_such = &[("grpc-status", "5"), ("grpc-message", "no%20such")];
        let cases = [
            (Reaction::HeadersOnly(200, no_such), Code::NotFound),
            (Reaction::Respond(vec![], no_such), Code::NotFound),
            (Reaction::Respond(vec![response()], no_such), Code::NotFound),
            (Reaction::Respond(vec![response()], &[]), Code::Unknown),
            (Reaction::Respond(vec![], GRPC_OK), Code::Internal),
            (
                Reaction::Respond(vec![response().slice(..8)], GRPC_OK),
                Code::Internal,
            ),
            (
                Reaction::Respond(vec![response(), response()], GRPC_OK),
                Code::Internal,
            ),
            (Reaction::HeadersOnly(503, &[]), Code::Unavailable),
            (Reaction::HeadersOnly(404, &[]), Code::Unimplemented),
            (Reaction::Reset(Reason::REFUSED_STREAM), Code::Unavailable),
            (Reaction::Reset(Reason::CANCEL), Code::Cancelled),
            (Reaction::Disconnect, Code::Unavailable),
        ];
        let (script, codes): (Vec<Reaction>, Vec<Code>) = cases.into_iter().unzip();
        let mut client = client(script).await;
        for (number, code) in codes.into_iter().enumerate() {
            let status = granted(&mut client).await.unwrap_err();
            assert_eq!(status.code(), code, "case {number}: {status:?}");
            assert!(code != Code::NotFound || status.message() == "no such");
        }
    }

    #[test]
    async fn closed_connection_is_replaced() {
        let respond = || Reaction::Respond(vec![response()], GRPC_OK);
        let mut client = client(vec![respond(), Reaction::Disconnect, respond()]).await;
        let mut other = GrpcClient::new(&client.connection).await;
        assert!(granted(&mut client).await.is_ok());
        assert!(granted(&mut client).await.is_err());
        assert!(granted(&mut other).await.is_ok());
    }

    #[test]
    async fn timeout_applies_to_each_call() {
        let mut client = client(vec![
            Reaction::Hang,
            Reaction::Respond(vec![response()], GRPC_OK),
            Reaction::Hang,
        ])
        .await;
        let mut timeout = CallTimeout::new(Duration::from_millis(10));
        let over = timeout.apply(granted(&mut client)).await;
        assert_eq!(over.unwrap_err().code(), Code::DeadlineExceeded);
        assert!(granted(&mut client).await.is_ok());
        let over = timeout.apply(granted(&mut client)).await;
        assert_eq!(over.unwrap_err().code(), Code::DeadlineExceeded);
    }

    #[test]
    async fn stream_returns_messages_until_it_ends() {
        let both = Bytes::from([response(), response()].concat());
        let parts = vec![both.slice(..3), both.slice(3..20), both.slice(20..)];
        let truncated = vec![response(), response().slice(..3)];
        let mut client = client(vec![
            Reaction::Respond(parts, GRPC_OK),
            Reaction::Respond(truncated, GRPC_OK),
        ])
        .await;
        let mut stream = client.open_stream(Method::KeepAlive, &REQUEST).await.unwrap();
        for _ in 0..2 {
            let message: Option<LeaseGrantResponse> = stream.next().await.unwrap();
            assert_eq!(message.map(|message| message.id), Some(LEASE));
        }
        assert_matches!(stream.next::<LeaseGrantResponse>().await, Ok(None));
        let mut stream = client.open_stream(Method::KeepAlive, &REQUEST).await.unwrap();
        assert!(stream.next::<LeaseGrantResponse>().await.is_ok());
        assert!(stream.next::<LeaseGrantResponse>().await.is_err());
    }
}
