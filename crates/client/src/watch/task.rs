//! Runs a watch in a task, so that it fails over and follows the store's revision while its owner is busy.

use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tonic::{Code, Response, Status};

use super::cursor::{Cursor, REQUESTED_PROGRESS};
use super::rpc::{REQUESTS, WatchStream};
use super::{History, WatchError};
use crate::auth::is_token_error;
use crate::failover::{Failure, Retry};
use crate::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use crate::retry::Backoff;
use crate::{ApiError, Client, ClientError};

/// The longest delay between two attempts to resume.
const MAX_DELAY: Duration = Duration::from_secs(1);

/// A response, and the first revision after it.
type Delivery = Result<(WatchResponse, i64), WatchError>;

/// The owner's end of a watch. Dropping it cancels the watch.
#[derive(Debug)]
pub(crate) struct Responses {
    /// Holds one response. The task stops reading while it is full, so flow control slows the server.
    deliveries: mpsc::Receiver<Delivery>,
    progress_requests: mpsc::Sender<()>,
    next_revision: i64,
    _task: JoinSet<()>,
}

impl Responses {
    /// Creates a watch and waits for the server to confirm it. The start revision belongs to `history`.
    pub async fn open(
        client: &Client,
        request: WatchCreateRequest,
        history: History,
    ) -> Result<Responses, WatchError> {
        let (progress_requests, owner_requests) = mpsc::channel(REQUESTS);
        let mut watch = WatchTask {
            client: client.clone(),
            cursor: Cursor::at(request.start_revision.max(0)),
            request,
            history,
            stream: None,
            backoff: Backoff::up_to(MAX_DELAY),
            owner_requests,
            owed_progress: 0,
        };
        // During an election, every member may reject the watch.
        let started = Instant::now();
        let may_be_election = |error: &ClientError| {
            error.api_error() == Some(ApiError::NoLeader)
                && client.router.has_alternatives()
                && started.elapsed() < client.options().timeout
        };
        watch.connect(may_be_election).await?;
        let next_revision = watch.cursor.next;
        let (sender, deliveries) = mpsc::channel(1);
        let mut task = JoinSet::new();
        task.spawn(watch.run(sender));
        Ok(Responses {
            deliveries,
            progress_requests,
            next_revision,
            _task: task,
        })
    }

    pub async fn receive(&mut self) -> Result<WatchResponse, WatchError> {
        std::future::poll_fn(|cx| self.poll_receive(cx)).await
    }

    pub fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<Result<WatchResponse, WatchError>> {
        let delivery = ready!(self.deliveries.poll_recv(cx));
        let (response, next_revision) = delivery.ok_or_else(ClientError::runtime_stopped)??;
        self.next_revision = next_revision;
        Poll::Ready(Ok(response))
    }

    pub fn next_revision(&self) -> i64 {
        self.next_revision
    }

    pub fn request_progress(&self) {
        let _ = self.progress_requests.try_send(());
    }
}

struct WatchTask {
    client: Client,
    request: WatchCreateRequest,
    cursor: Cursor,
    history: History,
    stream: Option<WatchStream>,
    backoff: Backoff,
    owner_requests: mpsc::Receiver<()>,
    /// The number of the owner's progress requests that have no response yet.
    owed_progress: usize,
}

impl WatchTask {
    async fn run(mut self, deliveries: mpsc::Sender<Delivery>) {
        while let Ok(slot) = deliveries.reserve().await {
            let result = self.next_response().await;
            slot.send(result.map(|response| (response, self.cursor.next)));
        }
    }

    async fn connect(&mut self, should_retry: impl Fn(&ClientError) -> bool) -> Result<(), WatchError> {
        loop {
            match self.open_stream().await {
                Err(WatchError::Client(error)) if should_retry(&error) => self.backoff.wait().await,
                result => return result,
            }
        }
    }

    /// Opens a stream at the cursor.
    async fn open_stream(&mut self) -> Result<(), WatchError> {
        let create = WatchCreateRequest {
            start_revision: self.cursor.next,
            fragment: true,
            // Pontoon sends a notification after each compaction, and old servers have no other reliable one.
            progress_notify: true,
            ..self.request.clone()
        };
        let limit = self.client.options().timeout;
        let can_log_in = self.client.options().has_login();
        let open = move |connection, request| async move {
            let opened = timeout(limit, WatchStream::open(connection, request, can_log_in)).await;
            opened
                .map_err(|_| Status::unavailable("the watch request timed out"))?
                .map(Response::new)
        };
        let client = &self.client;
        let (stream, confirmation) = client.call_within(None, Retry::Idempotent, create, open).await?;
        self.cursor.start(&confirmation)?;
        let key = &self.request.key;
        self.history.verify(client, key, &confirmation).await?;
        self.history.extend(&confirmation);
        self.stream = Some(stream);
        Ok(())
    }

    async fn next_response(&mut self) -> Result<WatchResponse, WatchError> {
        loop {
            let Some(stream) = &mut self.stream else {
                self.backoff.wait().await;
                self.connect(is_resumable).await?;
                continue;
            };
            match stream
                .receive(&mut self.owner_requests, &mut self.owed_progress)
                .await
            {
                // Authentication was enabled, or the password was set. The next stream presents the client's
                // credentials again, and is rejected if they are no longer valid.
                Ok(response) if response.canceled && is_token_error(&response.cancel_reason) => {
                    self.stream = None;
                }
                Ok(response) => {
                    self.backoff = Backoff::up_to(MAX_DELAY);
                    self.history.extend(&response);
                    let is_ordered = stream.connection.has_ordered_progress.get() == Some(&true);
                    if let Some(response) = self.cursor.accept(response, is_ordered)?
                        && self.should_deliver(&response)
                    {
                        return Ok(response);
                    }
                }
                Err(status) => {
                    let endpoint = &self.client.endpoints()[stream.connection.index];
                    tracing::debug!(
                        endpoint,
                        error = status.message(),
                        next = self.cursor.next,
                        "watch lost"
                    );
                    let error = ClientError::Server(status);
                    if !is_resumable(&error) {
                        self.stream = None;
                        return Err(error.into());
                    }
                    self.client.router.abandon(&stream.connection);
                    self.stream = None;
                }
            }
        }
    }

    /// The owner receives only the progress notifications that it has requested.
    fn should_deliver(&mut self, response: &WatchResponse) -> bool {
        if response.watch_id != REQUESTED_PROGRESS {
            return !response.events.is_empty() || self.request.progress_notify;
        }
        let is_owed = self.owed_progress > 0;
        self.owed_progress -= usize::from(is_owed);
        is_owed
    }
}

/// Whether the watch may succeed at another endpoint, or later. Errors that every endpoint would return are
/// final.
fn is_resumable(error: &ClientError) -> bool {
    use Code::*;

    match error {
        ClientError::Unreachable { .. } => true,
        ClientError::Server(status) if Failure::of(status) == Failure::Rejected => true,
        ClientError::Server(status) => !matches!(
            status.code(),
            InvalidArgument
                | NotFound
                | OutOfRange
                | FailedPrecondition
                | PermissionDenied
                | Unimplemented
                | DataLoss
        ),
        ClientError::Address(_) | ClientError::Login(_) => false,
    }
}
