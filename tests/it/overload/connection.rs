//! The connections of a well-behaved client, with its address, TLS, token and link.
//!
//! Unlike a tonic channel, a connection never reconnects, so that a test notices when the member closes it.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderValue, Method, Request, Response, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpSocket;
use tokio::net::tcp::OwnedReadHalf;
use tokio::time::{Instant, Sleep, sleep};
use tokio_rustls::TlsConnector;
use tonic::body::Body;

pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Socket for T {}

/// A link that limits the first bytes that each connection receives. The rest is not limited, so that a
/// test takes seconds however much it reads.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SlowLink {
    pub megabits_per_second: u64,
    /// The limit ends after the bytes that take this long.
    pub seconds: u64,
}

#[derive(Clone)]
pub struct Dialer {
    pub address: SocketAddr,
    /// The default is 127.0.0.1.
    pub source: Option<Ipv4Addr>,
    pub tls: Option<TlsConnector>,
    pub token: Option<HeaderValue>,
    pub link: Option<SlowLink>,
}

impl Dialer {
    /// Connects to a URL such as `http://127.0.0.1:1`.
    pub fn new(url: &str) -> Dialer {
        Dialer {
            address: url.split_once("://").unwrap().1.parse().unwrap(),
            source: None,
            tls: None,
            token: None,
            link: None,
        }
    }

    pub async fn dial(&self) -> Result<Box<dyn Socket>> {
        let socket = TcpSocket::new_v4()?;
        // Thousands of sockets in TIME_WAIT would leave no ports for the next run.
        socket.set_zero_linger()?;
        if let Some(source) = self.source {
            socket.bind((source, 0).into())?;
        }
        if self.link.is_some() {
            // Otherwise the kernel would receive megabytes at full speed.
            socket.set_recv_buffer_size(128 << 10)?;
        }
        let stream = socket.connect(self.address).await.context("cannot connect")?;
        stream.set_nodelay(true)?;
        let stream: Box<dyn Socket> = match self.link {
            Some(link) => {
                let (reader, writer) = stream.into_split();
                Box::new(tokio::io::join(SlowReader::new(reader, link), writer))
            }
            None => Box::new(stream),
        };
        let Some(tls) = &self.tls else { return Ok(stream) };
        let stream = tls.connect(self.address.ip().into(), stream).await;
        Ok(Box::new(stream.context("the TLS handshake failed")?))
    }

    /// Opens a connection for gRPC calls.
    pub async fn connect(&self) -> Result<Connection> {
        let stream = TokioIo::new(self.dial().await?);
        let (sender, driver) = http2::handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(driver);
        Ok(Connection {
            sender,
            token: self.token.clone(),
        })
    }

    /// Sends an HTTP/1.1 request on a new connection, and returns the body if the status is 200.
    pub async fn request(&self, method: Method, path: &str, body: String) -> Result<Incoming> {
        let (mut sender, driver) = http1::handshake(TokioIo::new(self.dial().await?)).await?;
        tokio::spawn(driver);
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "localhost");
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, token);
        }
        let request = request.body(Full::new(Bytes::from(body)))?;
        let (head, body) = sender.send_request(request).await?.into_parts();
        if head.status != 200 {
            bail!("{path}: {}: {}", head.status, text(body).await?.trim_end());
        }
        Ok(body)
    }

    pub async fn get(&self, path: &str) -> Result<String> {
        text(self.request(Method::GET, path, String::new()).await?).await
    }

    pub async fn post(&self, path: &str, body: String) -> Result<String> {
        text(self.request(Method::POST, path, body).await?).await
    }
}

async fn text(body: Incoming) -> Result<String> {
    let bytes = body.collect().await?.to_bytes();
    Ok(String::from_utf8(bytes.into()).expect("the body is not UTF-8"))
}

/// One HTTP/2 connection, which tonic's clients accept in place of a channel.
#[derive(Clone)]
pub struct Connection {
    sender: http2::SendRequest<Body>,
    token: Option<HeaderValue>,
}

impl Connection {
    pub fn kv(&self) -> KvClient<Connection> {
        KvClient::new(self.clone()).max_decoding_message_size(usize::MAX)
    }
}

impl tower::Service<Request<Body>> for Connection {
    type Response = Response<Incoming>;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, hyper::Result<Response<Incoming>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        self.sender.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let uri = Uri::builder().scheme("http").authority("localhost");
        *request.uri_mut() = uri.path_and_query(request.uri().path()).build().unwrap();
        if let Some(token) = &self.token {
            request.headers_mut().insert("token", token.clone());
        }
        Box::pin(self.sender.send_request(request))
    }
}

struct SlowReader {
    reader: OwnedReadHalf,
    bytes_per_second: u64,
    slow_bytes_left: u64,
    /// Ends when the link has carried the bytes that were read so far.
    pause: Pin<Box<Sleep>>,
}

impl SlowReader {
    /// A reader that was woken late may catch up by this much.
    const BURST: Duration = Duration::from_millis(20);

    fn new(reader: OwnedReadHalf, link: SlowLink) -> SlowReader {
        let bytes_per_second = link.megabits_per_second * 125_000;
        SlowReader {
            reader,
            bytes_per_second,
            slow_bytes_left: bytes_per_second * link.seconds,
            pause: Box::pin(sleep(Duration::ZERO)),
        }
    }
}

impl AsyncRead for SlowReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.pause.as_mut().poll(context));
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.reader).poll_read(context, buffer))?;
        let slow_bytes = self.slow_bytes_left.min((buffer.filled().len() - before) as u64);
        if slow_bytes > 0 {
            self.slow_bytes_left -= slow_bytes;
            let start = self.pause.deadline().max(Instant::now() - SlowReader::BURST);
            let end = start + Duration::from_secs_f64(slow_bytes as f64 / self.bytes_per_second as f64);
            self.pause.as_mut().reset(end);
        }
        Poll::Ready(Ok(()))
    }
}
