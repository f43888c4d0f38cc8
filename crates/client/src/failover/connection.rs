//! A connection to one endpoint.

use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use pontoon_transport::{CoalescingWriter, tls};
use tokio::sync::{OnceCell, watch};
use tokio::time::Instant;
use tonic::Request;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Uri};

use super::activity::{Activity, Tracked};
use crate::{ClientError, Options};

/// Creates a generated gRPC client on a connection, without tonic's limit of 4 MiB for a response.
macro_rules! stub {
    ($client:ident, $connection:expr) => {
        $client::new($connection.channel.clone()).max_decoding_message_size(usize::MAX)
    };
}
pub(crate) use stub;

pub(crate) struct Connection {
    /// The endpoint's position in the list.
    pub index: usize,
    pub channel: Channel,
    /// The time that connecting took, which is at least one round trip.
    pub dial_time: Duration,
    /// Whether the server responds to a watch's progress request only after all earlier events.
    pub has_ordered_progress: OnceCell<bool>,
    has_alternatives: bool,
    activity: Activity,
    is_retired: watch::Sender<bool>,
}

impl Connection {
    pub(super) async fn open(
        endpoints: &[String],
        index: usize,
        options: &Options,
    ) -> Result<Arc<Connection>, ClientError> {
        let started = Instant::now();
        let address = options.address(&endpoints[index])?;
        let endpoint = options.endpoint(&address);
        let activity = Activity::start();
        let captured = (address, options.tls.clone(), activity.clone());
        let connector = tower::service_fn(move |_: Uri| {
            let (address, tls, activity) = captured.clone();
            async move {
                let socket = CoalescingWriter::new(tls::dial_address(&address, tls).await?);
                std::io::Result::Ok(TokioIo::new(Tracked { socket, activity }))
            }
        });
        let connecting = endpoint.connect_with_connector(connector);
        Ok(Arc::new(Connection {
            index,
            channel: options.with_dial_timeout(&endpoints[index], connecting).await?,
            dial_time: started.elapsed(),
            has_ordered_progress: OnceCell::new(),
            has_alternatives: endpoints.len() > 1,
            activity,
            is_retired: watch::Sender::new(false),
        }))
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
        *self.is_retired.borrow()
    }

    /// Resolves when calls and streams should move to another endpoint. The endpoint is probed while this
    /// future is pending.
    pub async fn superseded(&self) {
        let mut is_retired = self.is_retired.subscribe();
        // This cannot fail, because `self` holds the sender.
        let _ = is_retired
            .wait_for(|is_retired| *is_retired && self.has_alternatives)
            .await;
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
