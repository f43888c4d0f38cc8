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
//! [`bind`] opens the sockets ([`socket`]), [`certificates`] sets up TLS, and [`connection`] serves each
//! client. [`input`] accepts requests that etcd serves and hyper would not. [`peer_gate`] keeps web browsers,
//! clients and outsiders off the peer port. Malformed requests are logged ([`refusals`]), at a limited rate
//! ([`warnings`]).

mod authority;
pub mod bind;
pub mod certificates;
mod connection;
mod frames;
mod handshake;
mod hpack;
mod input;
mod meter;
pub mod peer_gate;
mod protocol;
pub mod refusals;
mod scanner;
mod socket;
mod warnings;

use std::convert::Infallible;
use std::future::Future;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http_body::Body;
use hyper::body::Incoming;
use hyper::service::Service;
use pontoon_transport::address::{Stream, remote};
use pontoon_transport::root_cause::root_cause;
use pontoon_transport::tls::CommonName;
use pontoon_transport::tls::keyring::{Keyring, Proof};
use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle, set_tcp_keepintvl};
use rustix::net::{RecvFlags, recv};
use tokio::io::Interest;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use self::bind::{Encryption, Socket};
use self::connection::admit_connection;
use self::handshake::handshake;
use self::warnings::Warnings;
use crate::admission::{Account, Admission};
use crate::config::Connections;

/// How long a new connection may stay silent, and how long an HTTP/1 client may take to send the head of its
/// first request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between TCP keepalive probes. The kernel drops the connection after nine unanswered probes.
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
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
        Future: Future<Output = Result<http::Response<B>, Infallible>> + Send + 'static,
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
    S::Future: Send + 'static,
{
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
    Socket {
        listener,
        encryption,
        keyring,
    }: Socket,
    permits: Arc<Semaphore>,
    limits: Connections,
    admission: Arc<Admission>,
    service: impl HttpService<B>,
    mut stopping: watch::Receiver<bool>,
) where
    B: Body<Data: Send, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    let security = Security { encryption, keyring };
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
                    let security = security.clone();
                    let warnings = warnings.clone();
                    connections.spawn(async move {
                        let _permit = permit;
                        let stopping = &mut connection_stopping;
                        let opened = open_in_time(stream, &security, &admission, &warnings, stopping).await;
                        if let Some(opened) = opened {
                            admit_connection(opened, limits, &admission, &warnings, service, stopping).await;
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

/// The fields of a [`Socket`] that its connections need.
#[derive(Clone)]
struct Security {
    encryption: Encryption,
    keyring: Option<Arc<Keyring>>,
}

/// Whether the other side of a connection is treated as a member.
enum Standing {
    /// The socket has no cluster keys.
    Unchecked,
    /// It is, until its proof is revoked.
    Member(Arc<Keyring>, Proof),
    /// It may call only the public methods.
    Outsider,
}

impl Standing {
    /// Returns when the connection must end.
    async fn revoked(&self) {
        match self {
            Standing::Member(keyring, proof) => keyring.revoked(*proof).await,
            Standing::Unchecked | Standing::Outsider => std::future::pending().await,
        }
    }
}

/// A connection that is ready for HTTP.
struct Opened {
    stream: Either<Stream, TlsStream<Stream>>,
    /// The common name in the client's certificate.
    name: Option<CommonName>,
    remote: SocketAddr,
    /// The client's address, as the name of its account.
    address: String,
    /// Whether the client has started a TLS handshake on a socket without TLS.
    is_unexpected_tls: bool,
    standing: Standing,
}

/// Waits for the first bytes, and performs the TLS handshake if the socket has certificates. Returns `None`
/// if the connection closes first or is rejected.
async fn open_in_time(
    stream: Stream,
    security: &Security,
    admission: &Arc<Admission>,
    warnings: &Warnings,
    stopping: &mut watch::Receiver<bool>,
) -> Option<Opened> {
    set_options(&stream);
    let remote = remote(&stream).ok()?;
    let opened = tokio::select! {
        opened = tokio::time::timeout(IDLE_TIMEOUT, open(stream, remote, security, admission)) => opened.ok()?,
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
    security: &Security,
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
    let Security { encryption, keyring } = security;
    let (configured, is_tls) = match encryption {
        Encryption::Off => (None, begins_handshake(&stream).await?),
        Encryption::On(tls) => (Some(tls), true),
        Encryption::Optional(tls) => (Some(tls), begins_handshake(&stream).await?),
    };
    let account = || Account::open(admission, &address);
    let (stream, name, proof) = match (keyring, configured) {
        (Some(keyring), _) if is_tls => {
            let accept = || keyring.accept(stream, remote, configured.cloned());
            let (stream, name, proof) = handshake(account(), accept).await?;
            (Either::Right(stream), name, proof)
        }
        (None, Some(tls)) if is_tls => {
            let (stream, name) = handshake(account(), || tls.handshake(stream, remote)).await?;
            (Either::Right(stream), name, Proof::Nothing)
        }
        _ => (Either::Left(stream), None, Proof::Nothing),
    };
    let standing = match keyring {
        None => Standing::Unchecked,
        Some(keyring) if keyring.accepts(proof) => Standing::Member(keyring.clone(), proof),
        Some(_) => Standing::Outsider,
    };
    Ok(Opened {
        is_unexpected_tls: is_tls && matches!(stream, Either::Left(_)),
        stream,
        name,
        remote,
        address,
        standing,
    })
}

/// Whether the client starts a TLS handshake.
async fn begins_handshake(stream: &Stream) -> io::Result<bool> {
    let mut first = [0];
    match stream {
        Either::Left(stream) => stream.peek(&mut first).await?,
        Either::Right(stream) => {
            let peek = || Ok(recv(stream, &mut first, RecvFlags::PEEK)?.0);
            stream.async_io(Interest::READABLE, peek).await?
        }
    };
    Ok(first[0] == TLS_HANDSHAKE)
}

async fn stopped(stopping: &mut watch::Receiver<bool>) {
    // An error means that the sender is gone: the member has stopped.
    let _ = stopping.wait_for(|stop_signal| *stop_signal).await;
}
