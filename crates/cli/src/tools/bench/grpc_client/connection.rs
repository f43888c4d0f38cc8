//! HTTP/2 connections of the load generator, without tonic's channel.
//!
//! tonic's channel passes a request through a queue to one task and through middleware to another, and pipes
//! bodies to a third. Each hop wakes a task. That costs about 15 µs per operation, as much as a server needs
//! for a read, on cores that the servers also need.
//!
//! Here one task drives a connection, and its clients are tasks of the same thread, whose runtime has a
//! single queue. Data from the server makes many clients ready. All of them run before the connection's task
//! does, so their next requests go out in one write.
//!
//! If a connection is closed, pending calls fail and the next call opens a new one. A silent connection is
//! probed with pings, according to the keepalive options.

use std::future::poll_fn;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use h2::client::{Connection, SendRequest};
use h2::{Ping, PingPong};
use http::header::{CONTENT_TYPE, HeaderValue, TE};
use http::uri::{Parts, PathAndQuery};
use http::{HeaderMap, Request, Uri};
use pontoon_client::{ClientError, Options};
use pontoon_transport::CoalescingWriter;
use pontoon_transport::tls::ClientStream;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;

/// Flow control windows. They are large, so that no response waits for a window update.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 32 << 20;

/// The gRPC methods of the workloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// `KV.Put`
    Put,
    /// `KV.Range`
    Range,
    /// `KV.Txn`
    Txn,
    /// `KV.Compact`
    Compact,
    /// `Lease.LeaseGrant`
    Grant,
    /// `Lease.LeaseKeepAlive`, a stream
    KeepAlive,
    /// `Watch.Watch`, a stream
    Watch,
}

impl Method {
    /// Indexed by the enum's discriminants.
    const PATHS: [&'static str; 7] = [
        "/etcdserverpb.KV/Put",
        "/etcdserverpb.KV/Range",
        "/etcdserverpb.KV/Txn",
        "/etcdserverpb.KV/Compact",
        "/etcdserverpb.Lease/LeaseGrant",
        "/etcdserverpb.Lease/LeaseKeepAlive",
        "/etcdserverpb.Watch/Watch",
    ];
}

#[derive(Clone)]
pub struct ActiveConnection {
    pub requests: SendRequest<Bytes>,
    /// Each pending call holds a strong reference, so the keepalive task can check for pending calls.
    pub calls: Weak<()>,
}

/// A connection to an endpoint, shared by the clients of a worker. It reconnects when needed.
pub struct SharedConnection {
    endpoint: String,
    options: Options,
    worker: Handle,
    /// One request for each method, without its body.
    pub request_templates: Vec<Request<()>>,
    active: Mutex<ActiveConnection>,
}

impl SharedConnection {
    /// Connects. `worker` drives the connection, and `token` is sent with each request.
    pub async fn open(
        options: Options,
        endpoint: &str,
        token: Option<&AsciiMetadataValue>,
        worker: Handle,
    ) -> Result<Arc<SharedConnection>, ClientError> {
        let templates = request_templates(&options.address(endpoint)?.origin(), token);
        Ok(Arc::new(SharedConnection {
            request_templates: templates.ok_or_else(|| ClientError::Address(endpoint.to_string()))?,
            active: Mutex::new(connect(&options, endpoint, &worker).await?),
            endpoint: endpoint.to_string(),
            options,
            worker,
        }))
    }

    /// The current connection, even if it is closed.
    pub async fn active(&self) -> ActiveConnection {
        self.active.lock().await.clone()
    }

    /// The current connection, or a new one if it is closed.
    pub async fn usable(&self) -> Result<ActiveConnection, Status> {
        let mut active = self.active.lock().await;
        if poll_fn(|cx| active.requests.poll_ready(cx)).await.is_err() {
            let result = connect(&self.options, &self.endpoint, &self.worker).await;
            *active = result.map_err(|error| Status::unavailable(error.to_string()))?;
        }
        Ok(active.clone())
    }
}

/// Returns `None` if the token is invalid.
fn request_templates(origin: &Uri, token: Option<&AsciiMetadataValue>) -> Option<Vec<Request<()>>> {
    let mut headers = HeaderMap::with_capacity(4);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(TE, HeaderValue::from_static("trailers"));
    if let Some(token) = token {
        headers.insert("token", HeaderValue::from_bytes(token.as_bytes()).ok()?);
    }
    let request = |path| {
        let mut parts = Parts::default();
        parts.scheme = origin.scheme().cloned();
        parts.authority = origin.authority().cloned();
        parts.path_and_query = Some(PathAndQuery::from_static(path));
        let mut request = Request::new(());
        *request.method_mut() = http::Method::POST;
        *request.version_mut() = http::Version::HTTP_2;
        *request.uri_mut() = Uri::from_parts(parts).ok()?;
        *request.headers_mut() = headers.clone();
        Some(request)
    };
    Method::PATHS.into_iter().map(request).collect()
}

/// Connects, and spawns the task that drives the connection.
async fn connect(
    options: &Options,
    endpoint: &str,
    worker: &Handle,
) -> Result<ActiveConnection, ClientError> {
    let options = options.clone();
    let endpoint = endpoint.to_string();
    // On the worker's runtime, as a socket belongs to the runtime that created it.
    let result = worker.spawn(async move {
        let stream = options.dial(&endpoint).await?;
        let result = h2::client::Builder::new()
            .enable_push(false)
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .handshake(stream)
            .await;
        let (requests, connection) = result.map_err(|error| ClientError::Server(connection_error(error)))?;
        let calls = Arc::new(());
        let active = ActiveConnection {
            requests,
            calls: Arc::downgrade(&calls),
        };
        tokio::spawn(drive(connection, calls, options));
        Ok(active)
    });
    result
        .await
        .unwrap_or_else(|error| Err(ClientError::Server(Status::unavailable(error.to_string()))))
}

/// Drives a connection until it closes or a ping times out.
async fn drive(
    mut connection: Connection<CoalescingWriter<ClientStream>, Bytes>,
    calls: Arc<()>,
    options: Options,
) {
    let pings = connection.ping_pong();
    let keepalive = async {
        match pings {
            Some(pings) => keep_alive(pings, calls, &options).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        _ = connection => {}
        () = keepalive => {}
    }
}

/// Returns when a ping times out. Pings are sent only while calls are pending, because servers treat other
/// pings as abuse.
async fn keep_alive(mut pings: PingPong, calls: Arc<()>, options: &Options) {
    loop {
        sleep(options.probe_interval()).await;
        if Arc::strong_count(&calls) > 1 {
            let response = timeout(options.keepalive_timeout, pings.ping(Ping::opaque())).await;
            if !matches!(response, Ok(Ok(_))) {
                return;
            }
        }
    }
}

/// The gRPC status for an HTTP/2 error. Only a stream that the server has reset carries a reason; otherwise
/// the connection is lost.
pub fn connection_error(error: h2::Error) -> Status {
    if error.is_reset() && error.is_remote() {
        Status::from_error(Box::new(error))
    } else {
        Status::unavailable(format!("connection lost: {error}"))
    }
}
