//! The gRPC stream of a watch at one endpoint.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

use super::cursor::REQUESTED_PROGRESS;
use super::progress;
use crate::auth::is_token_error;
use crate::failover::{Connection, require_leader, stub};
use crate::pb::etcdserverpb::watch_client::WatchClient;
use crate::pb::etcdserverpb::watch_request::RequestUnion;
use crate::pb::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};

/// How often a watch requests its position. It cannot resume if a later revision has been compacted.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// Queued progress requests. Further ones are dropped, as one response covers them all.
pub(super) const REQUESTS: usize = 4;

pub(super) struct WatchStream {
    pub connection: Arc<Connection>,
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    progress_due: Instant,
    /// Whether a periodic progress request has no response yet. The owner's requests wait meanwhile, because
    /// they would otherwise receive that response, which is older than they are.
    awaits_progress: bool,
}

impl WatchStream {
    /// Returns the stream and its first response. A stale token becomes an error, so that the call is
    /// repeated with a new one.
    pub async fn open(
        connection: Arc<Connection>,
        request: Request<WatchCreateRequest>,
        can_log_in: bool,
    ) -> Result<(WatchStream, WatchResponse), Status> {
        let (requests, receiver) = mpsc::channel(REQUESTS);
        // Sent before the call, as a server may delay the response headers until the first response.
        let request = require_leader(request).map(|create| {
            send(&requests, RequestUnion::CreateRequest(create));
            ReceiverStream::new(receiver)
        });
        let mut responses = stub!(WatchClient, connection).watch(request).await?.into_inner();
        let confirmation = responses.message().await?.ok_or_else(stream_ended)?;
        if is_token_error(&confirmation.cancel_reason) && can_log_in {
            return Err(Status::unauthenticated(confirmation.cancel_reason));
        }
        let stream = WatchStream {
            connection,
            requests,
            responses,
            progress_due: Instant::now() + PROGRESS_INTERVAL,
            awaits_progress: false,
        };
        Ok((stream, confirmation))
    }

    /// Waits for a response, and sends progress requests meanwhile. Counts the owner's in `owed_progress`.
    pub async fn receive(
        &mut self,
        owner_requests: &mut mpsc::Receiver<()>,
        owed_progress: &mut usize,
    ) -> Result<WatchResponse, Status> {
        let progress_request = || RequestUnion::ProgressRequest(WatchProgressRequest {});
        loop {
            let progress_is_due = async {
                sleep_until(self.progress_due).await;
                progress::is_ordered(&self.connection).await
            };
            tokio::select! {
                biased;
                Some(()) = owner_requests.recv(), if !self.awaits_progress => {
                    *owed_progress += 1;
                    send(&self.requests, progress_request());
                }
                response = self.responses.message() => {
                    let response = response?.ok_or_else(stream_ended)?;
                    self.awaits_progress &= response.watch_id != REQUESTED_PROGRESS;
                    return Ok(response);
                }
                () = self.connection.superseded() => return Err(Status::unavailable("the endpoint changed")),
                is_ordered = progress_is_due => {
                    self.progress_due = Instant::now() + PROGRESS_INTERVAL;
                    if is_ordered {
                        self.awaits_progress = true;
                        send(&self.requests, progress_request());
                    }
                }
            }
        }
    }
}

fn send(requests: &mpsc::Sender<WatchRequest>, request: RequestUnion) {
    let _ = requests.try_send(WatchRequest {
        request_union: Some(request),
    });
}

fn stream_ended() -> Status {
    Status::unavailable("the stream has ended")
}
