//! A connection to one endpoint. It never reconnects, so whatever is known about its server stays true.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use pontoon_proto::pb::pontoon::client::IdentifyRequest;
use pontoon_proto::pb::pontoon::client::discovery_client::DiscoveryClient;
use pontoon_transport::root_cause::root_cause;
use pontoon_transport::tls;
use tokio::sync::{OnceCell, watch};
use tokio::time::{Instant, timeout};
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Uri};
use tonic::{Code, Request, Status};

use super::activity::{Activity, Tracked};
use super::target::Target;
use crate::{ClientError, Options};

/// The size of an HTTP/2 frame header. A TLS alert is shorter.
const FRAME_HEADER_BYTES: usize = 9;

/// Creates a generated gRPC client on a connection, without tonic's limit of 4 MiB for a response.
macro_rules! stub {
    ($client:ident, $connection:expr) => {
        $client::new($connection.channel.clone()).max_decoding_message_size(usize::MAX)
    };
}
pub(crate) use stub;

pub(crate) struct Connection {
    pub endpoint: String,
    /// The endpoint's position in the target.
    pub(super) index: usize,
    pub channel: Channel,
    /// The time that connecting took, which is at least one round trip.
    pub dial_time: Duration,
    /// Whether the server responds to a watch's progress request only after all earlier events.
    pub has_ordered_progress: OnceCell<bool>,
    pub(super) has_alternatives: bool,
    activity: Activity,
    is_etcd: OnceCell<bool>,
    mismatch: OnceCell<Option<String>>,
    is_retired: watch::Sender<bool>,
    /// Has seen only the target that this connection belongs to.
    target_changes: watch::Receiver<Target>,
}

impl Connection {
    pub(super) async fn open(
        target: &Target,
        target_changes: watch::Receiver<Target>,
        index: usize,
        options: &Options,
    ) -> Result<Arc<Connection>, ClientError> {
        let started = Instant::now();
        let endpoint = &target.endpoints[index];
        let unreachable = |cause| ClientError::unreachable(endpoint, cause);
        let activity = Activity::start();
        let mut socket = Some(TokioIo::new(Tracked {
            socket: options.dial(endpoint).await?,
            activity: activity.clone(),
        }));
        let connector = tower::service_fn(move |_: Uri| {
            std::future::ready(
                socket
                    .take()
                    .ok_or_else(|| io::Error::other("the connection was closed")),
            )
        });
        let settings = options.endpoint(&options.address(endpoint)?);
        let channel = settings.connect_with_connector(connector).await;
        let channel = channel.map_err(|error| unreachable(root_cause(&error)))?;
        let connection = Connection {
            endpoint: endpoint.clone(),
            index,
            channel,
            dial_time: started.elapsed(),
            has_ordered_progress: OnceCell::new(),
            has_alternatives: target.endpoints.len() > 1,
            activity,
            is_etcd: OnceCell::new(),
            mismatch: OnceCell::new(),
            is_retired: watch::Sender::new(false),
            target_changes,
        };
        match timeout(options.timeout, target.verify(endpoint, &connection.channel)).await {
            Ok(Ok(())) => Ok(Arc::new(connection)),
            Ok(Err(error)) => Err(connection.find_mismatch(options).await.unwrap_or(error)),
            Err(_) => Err(unreachable("it did not report its cluster in time".to_string())),
        }
    }

    /// Returns `false` if that cannot be determined.
    pub async fn is_etcd(&self) -> bool {
        self.identify().await.unwrap_or(false)
    }

    /// Makes one request for each connection, and returns whether the server is etcd.
    async fn identify(&self) -> Result<bool, Status> {
        let request = || async {
            match stub!(DiscoveryClient, self).identify(IdentifyRequest {}).await {
                Ok(_) => Ok(false),
                Err(status) if status.code() == Code::Unimplemented => Ok(true),
                Err(status) => Err(status),
            }
        };
        self.is_etcd.get_or_try_init(request).await.copied()
    }

    /// Waits for the server's first HTTP/2 frame. Only a request can reveal that the connection has closed.
    pub(super) async fn establish(&self) -> Result<(), Status> {
        tokio::select! {
            biased;
            () = self.activity.await_bytes(FRAME_HEADER_BYTES) => Ok(()),
            Err(status) = self.identify() => if self.is_established() { Ok(()) } else { Err(status) },
        }
    }

    /// Whether the server has sent its first HTTP/2 frame.
    pub(super) fn is_established(&self) -> bool {
        self.activity.received_bytes() >= FRAME_HEADER_BYTES
    }

    /// After the connection has broken, returns an error if the cause is TLS. No request was then executed.
    pub(super) async fn find_mismatch(&self, options: &Options) -> Option<ClientError> {
        if self.is_established() {
            return None;
        }
        let address = options.address(&self.endpoint).ok()?;
        let find = || Box::pin(tls::find_mismatch(&address, options.tls_for(&address)));
        let cause = self.mismatch.get_or_init(find).await.as_ref()?;
        Some(ClientError::mismatch(&self.endpoint, cause))
    }

    /// The time since the endpoint last sent anything.
    pub(super) fn silence(&self) -> Duration {
        self.activity.silence()
    }

    /// Stops new calls from using this connection. Calls in progress continue.
    pub(super) fn retire(&self) {
        self.is_retired.send_replace(true);
    }

    pub(super) fn is_retired(&self) -> bool {
        *self.is_retired.borrow() || self.target_changes.has_changed().unwrap_or(false)
    }

    /// Resolves when calls and streams should move to another endpoint. The endpoint is probed while this
    /// future is pending.
    pub async fn superseded(&self) {
        let mut is_retired = self.is_retired.subscribe();
        let mut target = self.target_changes.clone();
        tokio::select! {
            biased;
            // This cannot fail, because `self` holds the sender.
            _ = is_retired.wait_for(|is_retired| *is_retired && self.has_alternatives) => {}
            Ok(()) = target.changed() => {}
        }
    }

    /// Whether a call or a stream is waiting in [`Self::superseded`].
    pub(super) fn has_waiters(&self) -> bool {
        self.is_retired.receiver_count() > 0
    }
}

/// Makes a member without a leader reject the request or close its stream, instead of waiting.
pub(crate) fn require_leader<T>(mut request: Request<T>) -> Request<T> {
    request
        .metadata_mut()
        .insert("hasleader", MetadataValue::from_static("true"));
    request
}
