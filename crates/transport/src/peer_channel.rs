//! A gRPC channel to another member. It has one connection, which is opened on the first request and reopened
//! after it closes.
//!
//! tonic's channel passes each request through several tasks: one that waits for the connection, hyper's
//! task, and one each for the request body and the response. Replicating a batch of entries takes about ten
//! messages, and each hop costs a wake-up. Here a single task drives the connection with all its bodies and
//! responses ([`ConnectionTask`]).
//!
//! Requests that arrive during a connection attempt wait for that attempt and share its result. The attempt
//! continues even if all of them time out, so requests with short timeouts still reach a slow peer
//! eventually.

use std::error::Error;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use http::{Request, Response, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::{ConnectError, Status};
use tower::Service;

use super::address::Address;
use super::keep_alive::{self, PING_INTERVAL, Progress};
use super::tls::keyring::{Keyring, Proof, Security};
use super::tls::{ClientStream, ClientTls};
use super::{ConnectionTask, InlineExecutor, defer_flushes, tls};

/// hyper requires a timeout for pings, but [`keep_alive`] decides long before it.
const UNUSED_PING_TIMEOUT: Duration = Duration::from_hours(24);
/// The flow-control window of a stream, in bytes. The connection's window is twice as large.
const WINDOW: u32 = 8 << 20;

type RequestSender = http2::SendRequest<Body>;
/// The result of a connection attempt, shared by all requests.
type SharedConnect = Shared<BoxFuture<'static, Result<Connection, Arc<io::Error>>>>;

#[derive(Clone)]
struct Connection {
    requests: RequestSender,
    /// The task that drives it.
    task: AbortHandle,
    encrypted: Option<Arc<Encrypted>>,
}

/// A TLS connection. If it fails before its first response, the peer may have refused our certificate.
struct Encrypted {
    address: Address,
    tls: Arc<ClientTls>,
    has_responded: AtomicBool,
}

/// A channel to one URL. Cheap to clone.
#[derive(Clone)]
pub struct PeerChannel(Arc<Inner>);

/// Where and how a channel connects.
#[derive(Clone)]
struct Route {
    address: Address,
    tls: Option<Arc<ClientTls>>,
    keyring: Option<(Arc<Keyring>, Security)>,
}

impl Route {
    async fn dial(&self) -> io::Result<(ClientStream, Proof)> {
        let tls = self.tls.clone();
        match &self.keyring {
            Some((keyring, security)) => keyring.dial(&self.address, tls, *security).await,
            None => Ok((tls::dial_address(&self.address, tls).await?, Proof::Nothing)),
        }
    }
}

struct Inner {
    route: Route,
    connect_timeout: Duration,
    progress: Option<Progress>,
    /// The runtime that drives the connection, regardless of where requests are sent from.
    runtime: Handle,
    current: Mutex<Option<SharedConnect>>,
}

impl PeerChannel {
    /// Creates a channel without connecting it. `tls` is required for `https://`.
    pub fn new(
        url: &str,
        tls: Option<Arc<ClientTls>>,
        connect_timeout: Duration,
        runtime: Handle,
    ) -> io::Result<PeerChannel> {
        Ok(PeerChannel(Arc::new(Inner {
            route: Route {
                address: Address::parse(url)?,
                tls,
                keyring: None,
            },
            connect_timeout,
            progress: None,
            runtime,
            current: Mutex::default(),
        })))
    }

    /// A channel to the same address, with a connection of its own.
    pub fn duplicate(&self) -> PeerChannel {
        self.duplicate_with_progress(self.0.progress.clone())
    }

    /// Like [`PeerChannel::duplicate`], with another source of the peer's reports about large requests.
    pub fn duplicate_with_progress(&self, progress: Option<Progress>) -> PeerChannel {
        self.duplicate_with(self.0.route.clone(), progress)
    }

    /// Like [`PeerChannel::duplicate`], but connects with these cluster keys, or else as the URL says.
    pub fn duplicate_with_keyring(&self, keyring: Option<(Arc<Keyring>, Security)>) -> PeerChannel {
        let route = Route {
            keyring,
            ..self.0.route.clone()
        };
        self.duplicate_with(route, self.0.progress.clone())
    }

    fn duplicate_with(&self, route: Route, progress: Option<Progress>) -> PeerChannel {
        PeerChannel(Arc::new(Inner {
            route,
            connect_timeout: self.0.connect_timeout,
            progress,
            runtime: self.0.runtime.clone(),
            current: Mutex::default(),
        }))
    }

    /// Whether the channel has a connection.
    pub fn is_open(&self) -> bool {
        let current = self.0.current.lock();
        (current.as_ref()).is_some_and(|attempt| attempt.peek().is_some() && is_usable(attempt))
    }

    /// Closes the connection. Its requests fail, and the next request opens a new one.
    pub fn close(&self) {
        let mut current = self.0.current.lock();
        if let Some(Ok(connection)) = current.take().as_ref().and_then(Shared::peek) {
            connection.task.abort();
        }
    }

    /// The scheme and authority that requests on this channel must have.
    pub fn origin(&self) -> Uri {
        self.0.route.address.origin()
    }

    /// Returns the current connection or connection attempt, or starts a new attempt.
    fn connection(&self) -> SharedConnect {
        let mut current = self.0.current.lock();
        if let Some(attempt) = current.as_ref().filter(|attempt| is_usable(attempt)) {
            return attempt.clone();
        }
        let attempt = self.0.runtime.spawn(connect(
            self.0.route.clone(),
            self.0.connect_timeout,
            self.0.progress.clone(),
        ));
        let attempt =
            attempt.map(|result| result.unwrap_or_else(|_| Err(Arc::new(io::ErrorKind::Interrupted.into()))));
        current.insert(attempt.boxed().shared()).clone()
    }
}

/// Whether an attempt is still running, or its connection is open.
fn is_usable(attempt: &SharedConnect) -> bool {
    match attempt.peek() {
        Some(Ok(connection)) => !connection.requests.is_closed(),
        Some(Err(_)) => false,
        None => true,
    }
}

impl Service<Request<Body>> for PeerChannel {
    type Response = Response<Incoming>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Self::Response, Status>>;

    /// Always ready: requests wait for the connection in `call`, within their own timeouts.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let attempt = self.connection();
        Box::pin(async move {
            let Connection {
                mut requests,
                encrypted,
                ..
            } = attempt.await.map_err(connect_error)?;
            let response = requests.send_request(request).await;
            let error = match response {
                Ok(response) => {
                    if let Some(encrypted) = encrypted {
                        encrypted.has_responded.store(true, Relaxed);
                    }
                    return Ok(response);
                }
                Err(error) => error,
            };
            if let Some(encrypted) = encrypted.filter(|encrypted| !encrypted.has_responded.load(Relaxed))
                && let Some(refusal) =
                    Box::pin(tls::find_refusal(&encrypted.address, encrypted.tls.clone())).await
            {
                return Err(Status::from_error(Box::new(refusal)));
            }
            Err(Status::from_error(Box::new(error)))
        })
    }
}

/// An error with a [`ConnectError`] as its source, which shows that the request was not sent.
fn connect_error(error: Arc<io::Error>) -> Status {
    Status::from_error(Box::new(ConnectError(Box::new(error))))
}

/// Connects, and spawns the task that drives the connection.
async fn connect(
    route: Route,
    limit: Duration,
    progress: Option<Progress>,
) -> Result<Connection, Arc<io::Error>> {
    let opened = timeout(limit, async {
        let (stream, proof) = route.dial().await?;
        io::Result::Ok((start_http2(stream, progress).await?, proof))
    });
    let ((requests, connection), proof) = opened
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    let Route {
        address,
        tls,
        keyring,
    } = route;
    let uses_configured_tls = address.is_encrypted && !matches!(proof, Proof::Key(_));
    let encrypted = tls.filter(|_| uses_configured_tls).map(|tls| {
        Arc::new(Encrypted {
            address: address.clone(),
            tls,
            has_responded: AtomicBool::default(),
        })
    });
    let task = tokio::spawn(async move {
        let revoked = async {
            match keyring {
                Some((keyring, Security::Member)) => keyring.revoked(proof).await,
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = revoked => {}
            outcome = connection => if let Err(error) = outcome {
                tracing::debug!(peer = %address, %error, "a peer connection failed");
            },
        }
    });
    let task = task.abort_handle();
    Ok(Connection {
        requests,
        task,
        encrypted,
    })
}

async fn start_http2(
    stream: ClientStream,
    progress: Option<Progress>,
) -> io::Result<(RequestSender, impl Future<Output = io::Result<()>>)> {
    let executor = InlineExecutor::default();
    let (stream, flush_handle) = defer_flushes(stream);
    let (requests, connection) = http2::Builder::new(executor.clone())
        .timer(TokioTimer::new())
        .initial_stream_window_size(WINDOW)
        .initial_connection_window_size(2 * WINDOW)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(UNUSED_PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .handshake(TokioIo::new(stream))
        .await
        .map_err(io::Error::other)?;
    let dead = keep_alive::wait_until_dead(flush_handle.last_read(), progress);
    let connection = ConnectionTask::new(connection, executor, flush_handle);
    Ok((requests, async move {
        tokio::select! {
            biased;
            outcome = connection => outcome.map_err(io::Error::other),
            () = dead => Err(io::ErrorKind::TimedOut.into()),
        }
    }))
}

/// Whether the connection failed, in which case the request was definitely not sent.
pub fn is_connect_error(status: &Status) -> bool {
    causes(status).any(|cause| cause.is::<ConnectError>())
}

/// Whether the peer refused, reset or closed the connection. A peer that is paused or partitioned does not.
pub fn is_closed_by_peer(status: &Status) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, UnexpectedEof};
    causes(status).any(|cause| {
        let io = (cause.downcast_ref::<io::Error>())
            .or_else(|| cause.downcast_ref::<Arc<io::Error>>().map(Arc::as_ref))
            .or_else(|| cause.downcast_ref::<h2::Error>()?.get_io());
        let kind = io.map(io::Error::kind);
        matches!(
            kind,
            Some(BrokenPipe | ConnectionRefused | ConnectionReset | UnexpectedEof)
        ) || cause
            .downcast_ref::<hyper::Error>()
            .is_some_and(|it| it.is_closed() || it.is_canceled())
    })
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |&error| error.source())
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// A generous timeout for events that normally happen immediately.
    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    async fn refused_or_dropped_connection_counts_as_closed_but_a_timeout_does_not() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut channel = channel_at(&listener);
        let mut call = || channel.call(Request::get(channel.origin()).body(Body::empty()).unwrap());
        let (dropped, _) = tokio::join!(call(), listener.accept().map(drop));
        drop(listener);
        for status in [dropped.unwrap_err(), call().await.unwrap_err()] {
            assert!(is_closed_by_peer(&status), "{status:?}");
        }
        assert!(!is_closed_by_peer(&connect_error(Arc::new(
            io::ErrorKind::TimedOut.into()
        ))));
    }

    fn channel_at(listener: &TcpListener) -> PeerChannel {
        let address = listener.local_addr().unwrap();
        PeerChannel::new(&format!("http://{address}"), None, TIMEOUT, Handle::current()).unwrap()
    }

    async fn listener() -> TcpListener {
        TcpListener::bind("127.0.0.1:0").await.unwrap()
    }

    /// Serves `requests` requests on the next connection, then closes it.
    async fn serve(listener: &TcpListener, requests: usize) {
        let (stream, _) = listener.accept().await.unwrap();
        let mut connection = h2::server::handshake(stream).await.unwrap();
        for _ in 0..requests {
            let (_, mut respond) = connection.accept().await.unwrap().unwrap();
            respond.send_response(Response::new(()), true).unwrap();
        }
        connection.graceful_shutdown();
        while connection.accept().await.is_some() {}
    }

    async fn send(mut channel: PeerChannel) -> Result<(), Status> {
        let request = Request::builder().uri(channel.origin()).body(Body::empty());
        channel.call(request.unwrap()).await.map(drop)
    }

    #[test]
    async fn one_connection_serves_all_requests_until_it_ends() {
        let listener = listener().await;
        let channel = channel_at(&listener);
        let served = tokio::spawn(async move {
            serve(&listener, 3).await;
            serve(&listener, 1).await;
        });
        let three = [
            send(channel.clone()),
            send(channel.clone()),
            send(channel.clone()),
        ];
        assert!(futures::future::try_join_all(three).await.is_ok());
        // A request that races with the close fails, and the channel does not retry it.
        let retry = async { while send(channel.clone()).await.is_err() {} };
        timeout(TIMEOUT, retry).await.unwrap();
        drop(channel);
        served.await.unwrap();
    }

    #[test]
    async fn failed_connection_reports_request_as_not_sent() {
        let listener = listener().await;
        let channel = channel_at(&listener);
        let address = listener.local_addr().unwrap();
        drop(listener);
        for _ in 0..2 {
            let status = send(channel.clone()).await.unwrap_err();
            assert!(is_connect_error(&status), "{status:?}");
            assert_eq!(status.code(), tonic::Code::Unavailable);
        }
        let listener = TcpListener::bind(address).await.unwrap();
        let served = tokio::spawn(async move { serve(&listener, 1).await });
        assert!(send(channel).await.is_ok(), "the channel did not reconnect");
        served.await.unwrap();
    }

    #[test]
    async fn close_fails_waiting_requests_and_spares_a_duplicate() {
        let listener = listener().await;
        let channel = channel_at(&listener);
        let waiting = tokio::spawn(send(channel.clone()));
        let (stream, _) = listener.accept().await.unwrap();
        let mut silent = h2::server::handshake(stream).await.unwrap();
        let _request = silent.accept().await.unwrap().unwrap();
        let duplicate = channel.duplicate();
        assert!(channel.is_open() && !duplicate.is_open());
        tokio::spawn(async move { serve(&listener, 2).await });
        send(duplicate.clone()).await.unwrap();

        channel.close();
        assert!(!is_connect_error(&waiting.await.unwrap().unwrap_err()));
        assert!(!channel.is_open());
        send(duplicate).await.unwrap();
    }

    #[test]
    async fn connection_attempt_survives_cancelled_requests() {
        let listener = listener().await;
        let channel = channel_at(&listener);
        assert!(send(channel.clone()).now_or_never().is_none());
        let (sender, handshake) = tokio::sync::oneshot::channel();
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            sender.send(h2::server::handshake(stream).await).ok();
        });
        assert!(handshake.await.unwrap().is_ok());
    }
}
