//! Sends many calls at once, from one client, without regard for the member.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures::future::{join_all, pending};
use futures::stream::{self, BoxStream};
use futures::{FutureExt, SinkExt, StreamExt};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};
use tokio_tungstenite::tungstenite::Message;
use tonic::Status;

use super::call::{Call, Protocol};

type Body = StreamBody<BoxStream<'static, Result<Frame<Bytes>, Infallible>>>;
/// An HTTP/2 connection that is opened by its first call.
type Connection = OnceCell<http2::SendRequest<Body>>;

/// The number of calls with each outcome: `ok`, or an error. Unfinished calls are not counted.
pub type Outcomes = BTreeMap<String, usize>;
/// The outcomes of a flood whose calls were all still open when it disconnected.
pub const NONE_ENDED: Outcomes = Outcomes::new();

/// What the client does with each call.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Behavior {
    /// Reads the whole response.
    Read,
    /// Cancels the call after this time.
    Cancel(Duration),
    /// Sends the messages in pieces, and reads the whole response.
    SlowSend(Pace),
    /// Never sends the end of the last message.
    HalfSend,
    /// Never reads the body of the response, unless the call is refused.
    Stall,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Pace {
    pub piece_bytes: usize,
    pub interval: Duration,
}

impl Pace {
    pub const fn bytes_per_second(rate: usize) -> Pace {
        Pace {
            piece_bytes: rate / 20,
            interval: Duration::from_millis(50),
        }
    }

    fn divide(self, messages: &[Bytes]) -> BoxStream<'static, Bytes> {
        let pieces = messages.iter().flat_map(|message| {
            let pieces = message.chunks(self.piece_bytes);
            pieces.map(|piece| message.slice_ref(piece))
        });
        let delay = move |piece| sleep(self.interval).map(|()| piece);
        stream::iter(Vec::from_iter(pieces)).then(delay).boxed()
    }
}

#[derive(Clone, PartialEq)]
pub struct Flood {
    /// The last byte of the source address, which identifies the client. Well-behaved clients have 1.
    pub client: u8,
    /// These are sent in a cycle.
    pub calls: Vec<Call>,
    pub total: usize,
    pub concurrency: usize,
    /// For HTTP/2. The other protocols have one connection per call.
    pub connections: usize,
    pub behavior: Behavior,
    /// The client disconnects after this time.
    pub limit: Duration,
}

impl Flood {
    /// Sends a call `count` times at once, each on its own connection, and reads the responses.
    pub fn of(count: usize, call: Call) -> Flood {
        Flood {
            client: 2,
            calls: vec![call],
            total: count,
            concurrency: count,
            connections: count,
            behavior: Behavior::Read,
            limit: Duration::from_secs(10),
        }
    }

    /// Floods a client URL.
    pub async fn run(self, url: &str) -> Outcomes {
        let address = url.trim_start_matches("http://").parse().unwrap();
        on_own_runtime(async move || {
            let outcomes = self.send_all(address).await;
            println!("{self}: {outcomes:?}");
            outcomes
        })
        .await
    }

    async fn send_all(&self, address: SocketAddr) -> Outcomes {
        let connections = vec![Connection::new(); self.connections];
        let outcomes = RefCell::new(Outcomes::new());
        let sent = Cell::new(0);
        let patience = match self.behavior {
            Behavior::Cancel(after) => after,
            _ => 2 * self.limit,
        };
        let work = async |connection| {
            while sent.get() < self.total {
                let call = &self.calls[sent.replace(sent.get() + 1) % self.calls.len()];
                let outcome = match timeout(patience, self.send(address, connection, call)).await {
                    Ok(outcome) => outcome.unwrap_or_else(|error| format!("{error:#}")),
                    Err(_) => "canceled".to_string(),
                };
                *outcomes.borrow_mut().entry(outcome).or_default() += 1;
                tokio::task::yield_now().await;
            }
        };
        let workers = connections.iter().cycle().take(self.concurrency);
        let _ = timeout(self.limit, join_all(workers.map(&work))).await;
        outcomes.into_inner()
    }

    async fn connect(&self, address: SocketAddr) -> Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::new(127, 0, 0, self.client), 0).into())?;
        let stream = socket.connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    async fn send(&self, address: SocketAddr, connection: &Connection, call: &Call) -> Result<String> {
        let mut request = Request::builder().method(&call.method);
        match call.protocol {
            Protocol::WebSocket => return self.send_websocket(address, call).await,
            Protocol::Http1 => {
                let (mut sender, driver) =
                    http1::handshake(TokioIo::new(self.connect(address).await?)).await?;
                tokio::spawn(driver);
                let request = request.uri(&call.path).header("host", "localhost");
                return self
                    .receive(sender.send_request(request.body(self.body(call))?).await?)
                    .await;
            }
            Protocol::Grpc => request = request.header("content-type", "application/grpc"),
            Protocol::Http2 => {}
        }
        let open = || async {
            let stream = TokioIo::new(self.connect(address).await?);
            let (sender, driver) = http2::handshake(TokioExecutor::new(), stream).await?;
            tokio::spawn(driver);
            anyhow::Ok(sender)
        };
        let mut sender = connection.get_or_try_init(open).await?.clone();
        let request = request.uri(format!("http://{address}{}", call.path));
        self.receive(sender.send_request(request.body(self.body(call))?).await?)
            .await
    }

    fn body(&self, call: &Call) -> Body {
        if let Behavior::SlowSend(pace) = self.behavior {
            let pieces = pace.divide(&call.messages);
            return StreamBody::new(pieces.map(|piece| Ok(Frame::data(piece))).boxed());
        }
        let mut messages = call.messages.clone();
        let is_cut = self.behavior == Behavior::HalfSend;
        if is_cut && let Some(last) = messages.last_mut() {
            last.truncate(last.len() * 9 / 10);
        }
        let frames = stream::iter(messages).map(|message| Ok(Frame::data(message)));
        StreamBody::new(if is_cut {
            frames.chain(stream::pending()).boxed()
        } else {
            frames.boxed()
        })
    }

    async fn receive(&self, response: Response<Incoming>) -> Result<String> {
        let (mut head, mut body) = response.into_parts();
        let is_refused = !head.status.is_success() || head.headers.contains_key(Status::GRPC_STATUS);
        if self.behavior == Behavior::Stall && !is_refused {
            return pending().await;
        }
        while let Some(frame) = body.frame().await {
            head.headers.extend(frame?.into_trailers().unwrap_or_default());
        }
        Ok(match Status::from_header_map(&head.headers) {
            Some(status) if status.code() != tonic::Code::Ok => status.message().to_string(),
            _ if head.status.is_success() => "ok".to_string(),
            _ => head.status.to_string(),
        })
    }

    async fn send_websocket(&self, address: SocketAddr, call: &Call) -> Result<String> {
        let url = format!("ws://{address}{}", call.path);
        let (mut socket, _) = tokio_tungstenite::client_async(url, self.connect(address).await?).await?;
        if self.behavior == Behavior::HalfSend {
            let head = text_frame_head(call.messages[0].len() + (1 << 16));
            socket.get_mut().write_all(&head).await?;
            socket.get_mut().write_all(&call.messages[0]).await?;
            return pending().await;
        }
        for message in &call.messages {
            let Behavior::SlowSend(pace) = self.behavior else {
                socket.send(Message::Text(message.clone().try_into()?)).await?;
                continue;
            };
            let mut pieces = pace.divide(&[text_frame_head(message.len()), message.clone()]);
            while let Some(piece) = pieces.next().await {
                socket.get_mut().write_all(&piece).await?;
            }
        }
        if self.behavior == Behavior::Stall {
            return pending().await;
        }
        let mut outcome = "closed without a response".to_string();
        while let Some(Message::Text(text)) = socket.next().await.transpose()? {
            let refusal = text.strip_prefix(r#"{"error":"#).and_then(|_| {
                let response: serde_json::Value = serde_json::from_str(&text).ok()?;
                Some(response["error"]["message"].as_str()?.to_string())
            });
            outcome = refusal.unwrap_or_else(|| "ok".to_string());
        }
        Ok(outcome)
    }
}

/// The head of a long WebSocket text frame, with a mask of zeros.
fn text_frame_head(length: usize) -> Bytes {
    [&[0x81, 0xff][..], &(length as u64).to_be_bytes(), &[0; 4]]
        .concat()
        .into()
}

/// Runs a heavy client so that it does not delay the test's other clients, and so that all its connections
/// are closed at the end.
pub async fn on_own_runtime<T: Send + 'static>(client: impl AsyncFnOnce() -> T + Send + 'static) -> T {
    let thread = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(client())
    });
    thread.await.unwrap()
}

impl fmt::Display for Flood {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let call = &self.calls[0];
        write!(
            f,
            "client {}: {:?} {} {}",
            self.client, call.protocol, call.method, call.path
        )?;
        write!(f, ", {} messages, {} bytes", call.messages.len(), call.bytes())?;
        write!(
            f,
            ", {} at once on {} connections, {:?}",
            self.concurrency, self.connections, self.behavior
        )
    }
}
