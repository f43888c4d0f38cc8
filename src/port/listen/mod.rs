//! Accepts connections to a member, and serves gRPC and HTTP on the same port.
//!
//! The first bytes of a connection distinguish HTTP/2 from HTTP/1. The service determines whether a request
//! is gRPC. Several limits protect the member:
//!
//! * A connection that sends nothing times out after [`IDLE_TIMEOUT`]. HTTP has further limits
//!   ([`protocol`]), and the services limit bodies.
//! * The number of connections is limited. Further clients wait to be accepted.
//! * Each connection has an [`Account`], which pays for its memory, and can have it closed. That includes
//!   the TLS [`handshake`](mod@handshake) and unfinished requests ([`meter`]).
//! * TCP keepalive detects connections whose peer has disappeared.
//!
//! [`bind`] opens the sockets ([`socket`]), [`certificates`] sets up TLS, and [`authority`] works around a
//! bug in etcd's Go client. [`grpc_only`] keeps web browsers off the peer port. Warnings that a client can
//! trigger repeatedly are rate-limited ([`warnings`]).

mod authority;
pub mod bind;
pub mod certificates;
pub mod grpc_only;
mod handshake;
mod meter;
mod protocol;
mod scanner;
mod socket;
mod warnings;

use std::convert::Infallible;
use std::future::Future;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header;
use http_body::Body;
use hyper::body::Incoming;
use hyper::service::Service;
use hyper_util::rt::TokioIo;
use pontoon_transport::address::{Stream, remote};
use pontoon_transport::root_cause::root_cause;
use pontoon_transport::tls::{CommonName, Encrypted};
use pontoon_transport::upgrade::AfterUpgrade;
use pontoon_transport::{ConnectionTask, InlineExecutor, defer_flushes};
use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle, set_tcp_keepintvl};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use self::authority::AuthorityRewriter;
use self::bind::{Encryption, Socket};
use self::handshake::handshake;
use self::meter::Meter;
use self::warnings::Warnings;
use crate::admission::{Account, Admission, Demand, Need, Ticket};
use crate::config::Connections;

/// How long a new connection may stay silent, and how long an HTTP/1 client may take to send the head of its
/// first request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between TCP keepalive probes. The kernel drops the connection after nine unanswered probes.
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The memory of a connection's buffers and task, and what TLS adds to it.
const CONNECTION_BYTES: u64 = 32 << 10;
const TLS_BYTES: u64 = 16 << 10;
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 22;
/// The delay after a failed accept, which usually means that the process is out of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// An alias for the trait bounds of an HTTP service.
pub trait HttpService<B>:
    Service<
        http::Request<Incoming>,
        Response = http::Response<B>,
        Error = Infallible,
        Future: Future<Output = Result<http::Response<B>, Infallible>> + Send,
    > + Clone
    + Send
    + 'static
{
}

impl<S, B> HttpService<B> for S
where
    S: Service<http::Request<Incoming>, Response = http::Response<B>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send,
{
}

/// Adds connection information to each request: whether it uses TLS, the common name in the client's
/// certificate, and a ticket for the request's memory.
#[derive(Clone)]
struct WithConnection<S> {
    inner: S,
    encrypted: Option<Encrypted>,
    name: Option<CommonName>,
    account: Account,
    after_upgrade: AfterUpgrade,
}

impl<S: Service<http::Request<Incoming>>> Service<http::Request<Incoming>> for WithConnection<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn call(&self, mut request: http::Request<Incoming>) -> Self::Future {
        if let Some(encrypted) = self.encrypted {
            request.extensions_mut().insert(encrypted);
        }
        if let Some(name) = &self.name {
            request.extensions_mut().insert(name.clone());
        }
        request.extensions_mut().insert(Ticket::new(self.account.clone()));
        if request.version() < http::Version::HTTP_2 && request.headers().contains_key(header::UPGRADE) {
            request.extensions_mut().insert(self.after_upgrade.clone());
        }
        self.inner.call(request)
    }
}

/// The settings for peer connections: unlimited streams and frequent pings.
pub const PEER_CONNECTIONS: Connections = Connections {
    max_streams: None,
    ping_interval: Some(Duration::from_secs(10)),
    ping_timeout: Duration::from_secs(20),
};

/// The tasks that accept connections, one per socket. Each exits after shutdown is signalled and its
/// connections have closed.
pub type Tasks = Vec<tokio::task::JoinHandle<()>>;

/// Serves all sockets until `stopping` is set, with at most `max_connections` connections in total. Requests
/// in flight at that point are completed.
pub fn serve<B>(
    sockets: Vec<Socket>,
    max_connections: usize,
    connections: Connections,
    admission: Arc<Admission>,
    service: impl HttpService<B>,
    stopping: &watch::Receiver<bool>,
) -> Tasks
where
    B: Body<Data: Send, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    let permits = Arc::new(Semaphore::new(max_connections.min(Semaphore::MAX_PERMITS)));
    sockets
        .into_iter()
        .map(|socket| {
            let accepting = accept_connections(
                socket,
                permits.clone(),
                connections,
                admission.clone(),
                service.clone(),
                stopping.clone(),
            );
            tokio::spawn(accepting)
        })
        .collect()
}

async fn accept_connections<B>(
    Socket { listener, encryption }: Socket,
    permits: Arc<Semaphore>,
    limits: Connections,
    admission: Arc<Admission>,
    service: impl HttpService<B>,
    mut stopping: watch::Receiver<bool>,
) where
    B: Body<Data: Send, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    let mut connections = JoinSet::new();
    let warnings = Arc::new(Warnings::default());
    loop {
        let mut connection_stopping = stopping.clone();
        let permit = tokio::select! {
            () = stopped(&mut stopping) => break,
            permit = connection_permit(&permits, &warnings) => permit,
        };
        tokio::select! {
            () = stopped(&mut stopping) => break,
            accepted = listener.accept() => match accepted {
                Ok(stream) => {
                    let service = service.clone();
                    let admission = admission.clone();
                    let encryption = encryption.clone();
                    let warnings = warnings.clone();
                    connections.spawn(async move {
                        let _permit = permit;
                        let opened =
                            open_in_time(stream, &encryption, &admission, &warnings, &mut connection_stopping).await;
                        if let Some(opened) = opened {
                            admit_connection(opened, limits, &admission, service, &mut connection_stopping).await;
                        }
                    });
                }
                Err(error) => {
                    if let Some(repeated) = warnings.due("accept") {
                        tracing::warn!(%error, repeated, "cannot accept a connection");
                    }
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            },
            Some(_) = connections.join_next() => {}
        }
    }
    // Refuse new connections, and drain the open ones.
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Waits until one more connection is allowed.
async fn connection_permit(permits: &Arc<Semaphore>, warnings: &Warnings) -> Option<OwnedSemaphorePermit> {
    if permits.available_permits() == 0
        && let Some(repeated) = warnings.due("permits")
    {
        tracing::warn!(
            repeated,
            "client connections reached the open file limit, so new connections wait until one closes: \
             raise LimitNOFILE or ulimit -Hn"
        );
    }
    permits.clone().acquire_owned().await.ok()
}

/// A connection that is ready for HTTP.
struct Opened {
    stream: Either<Stream, TlsStream<Stream>>,
    /// The common name in the client's certificate.
    name: Option<CommonName>,
    address: String,
}

/// Waits for the first bytes, and performs the TLS handshake if the socket has certificates. Returns `None`
/// if the connection closes first or is rejected.
async fn open_in_time(
    stream: Stream,
    encryption: &Encryption,
    admission: &Arc<Admission>,
    warnings: &Warnings,
    stopping: &mut watch::Receiver<bool>,
) -> Option<Opened> {
    set_options(&stream);
    let remote = remote(&stream).ok()?;
    let opened = tokio::select! {
        opened = tokio::time::timeout(IDLE_TIMEOUT, open(stream, remote, encryption, admission)) => opened.ok()?,
        () = stopped(stopping) => return None,
    };
    match opened {
        Ok(opened) => Some(opened),
        // Port probes connect and disconnect immediately.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset
            ) =>
        {
            tracing::debug!(%error, %remote, "failed to establish a connection");
            None
        }
        Err(error) => {
            let reason = root_cause(&error);
            if let Some(repeated) = warnings.due(&reason) {
                tracing::warn!(client = %remote, reason, repeated, "refused a connection");
            }
            None
        }
    }
}

fn set_options(stream: &Stream) {
    let Either::Left(stream) = stream else {
        return;
    };
    // Responses are small and latency-sensitive. A failure here only costs latency.
    let _ = stream.set_nodelay(true);
    // If these fail, a dead connection only takes longer to detect.
    let _ = set_socket_keepalive(stream, true)
        .and_then(|()| set_tcp_keepidle(stream, IDLE_TIMEOUT))
        .and_then(|()| set_tcp_keepintvl(stream, TCP_KEEPALIVE_INTERVAL));
}

async fn open(
    stream: Stream,
    remote: SocketAddr,
    encryption: &Encryption,
    admission: &Arc<Admission>,
) -> io::Result<Opened> {
    match &stream {
        Either::Left(stream) => stream.readable().await?,
        Either::Right(stream) => stream.readable().await?,
    }
    let address = match &stream {
        Either::Left(_) => remote.ip().to_string(),
        Either::Right(_) => "unix".to_string(),
    };
    let tls = match encryption {
        Encryption::Off => None,
        Encryption::On(tls) => Some(tls),
        Encryption::Optional(tls) => begins_handshake(&stream).await?.then_some(tls),
    };
    match tls {
        Some(tls) => {
            let (stream, name) = handshake(tls, stream, remote, Account::open(admission, &address)).await?;
            let stream = Either::Right(stream);
            Ok(Opened {
                stream,
                name,
                address,
            })
        }
        None => Ok(Opened {
            stream: Either::Left(stream),
            name: None,
            address,
        }),
    }
}

/// Whether the client starts a TLS handshake.
async fn begins_handshake(stream: &Stream) -> io::Result<bool> {
    let mut first = [0];
    match stream {
        Either::Left(stream) => stream.peek(&mut first).await?,
        // A Unix socket never has both schemes.
        Either::Right(_) => return Ok(false),
    };
    Ok(first[0] == TLS_HANDSHAKE)
}

/// Serves a connection, unless there is no memory for it.
///
/// A connection may start on the pool's reserve, so that a full member still answers a probe or a short command.
/// It is refused if it then gets no memory of its own.
async fn admit_connection<B>(
    opened: Opened,
    limits: Connections,
    admission: &Arc<Admission>,
    service: impl HttpService<B>,
    stopping: &mut watch::Receiver<bool>,
) where
    B: Body<Data: Send, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    let account = match &opened.name {
        Some(CommonName(name)) if !name.is_empty() => Account::open_named(admission, &opened.address, name),
        _ => Account::open(admission, &opened.address),
    };
    let tls = if matches!(opened.stream, Either::Right(_)) {
        TLS_BYTES
    } else {
        0
    };
    let bytes = CONNECTION_BYTES + tls;
    let Ok(mut memory) = account
        .memory(Demand::of(bytes).parked(Ticket::BASE_BYTES + tls))
        .await
    else {
        return;
    };
    let refused = async {
        memory.settle();
        if memory.is_from_reserve() {
            let Ok(own) = account.memory(Demand::new(Need::Lasting, bytes)).await else {
                return;
            };
            memory = own;
            memory.settle();
        }
        std::future::pending().await
    };
    // Boxed, so that a connection that is still waiting is small.
    let serving = Box::pin(serve_connection(
        opened,
        account.clone(),
        limits,
        service,
        stopping,
    ));
    // The memory remains a promise until the connection's first poll allocates it, which may wait for a turn.
    let connection = async {
        tokio::select! {
            biased;
            () = refused => {}
            () = serving => {}
        }
    };
    account.run_connection(connection).await;
}

/// Serves a connection until it closes.
async fn serve_connection<B>(
    Opened { stream, name, .. }: Opened,
    account: Account,
    limits: Connections,
    service: impl HttpService<B>,
    stopping: &mut watch::Receiver<bool>,
) where
    B: Body<Data: Send, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    let after_upgrade = AfterUpgrade::default();
    let service = WithConnection {
        after_upgrade: after_upgrade.clone(),
        inner: service,
        encrypted: matches!(stream, Either::Right(_)).then_some(Encrypted),
        name,
        account: account.clone(),
    };
    let executor = InlineExecutor::default();
    let builder = protocol::builder(limits, executor.clone());
    let (stream, flusher) = defer_flushes(stream);
    let stream = AuthorityRewriter::new(Meter::new(stream, account));
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    let mut task = ConnectionTask::new(connection, executor, flusher);
    let outcome = tokio::select! {
        outcome = &mut task => outcome,
        () = stopped(stopping) => {
            task.connection().graceful_shutdown();
            (&mut task).await
        }
    };
    // From here on the stream flushes itself.
    task.close().await;
    match (outcome, after_upgrade.take()) {
        (Err(error), _) => tracing::debug!(error, "connection closed with an error"),
        (Ok(()), None) => {}
        (Ok(()), Some(rest)) => tokio::select! {
            () = rest => {}
            () = stopped(stopping) => {}
        },
    }
}

async fn stopped(stopping: &mut watch::Receiver<bool>) {
    // An error means that the sender is gone: the member has stopped.
    let _ = stopping.wait_for(|stop_signal| *stop_signal).await;
}
