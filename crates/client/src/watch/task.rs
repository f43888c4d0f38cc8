//! Runs a watch in a task, so that it fails over and follows the store's revision while its owner is busy.

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tonic::{Code, Response};

use super::cursor::{Cursor, REQUESTED_PROGRESS};
use super::multiplexer::{Message, QUEUE_BYTES};
use super::subscription::Subscription;
use super::{History, WatchError};
use crate::auth::is_token_error;
use crate::failover::{Failure, Retry, Scope};
use crate::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use crate::retry::Backoff;
use crate::{Client, ClientError};

/// The longest delay between two attempts to resume.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// A watch gives up its own stream after this many progress notifications in a row, which is about 10 s.
const MAX_IDLE_RESPONSES: usize = 20;

/// A response and the first revision after it, with the permit that bounds the channel.
type Delivery = (Result<(WatchResponse, i64), WatchError>, OwnedSemaphorePermit);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Plain,
    /// Also delivers the progress notifications that nobody has requested.
    WithProgress,
    /// Starts on its own stream. In etcd, each new watch holds up the progress of its stream.
    Brief,
}

/// The owner's end of a watch. Dropping it cancels the watch.
#[derive(Debug)]
pub(crate) struct Responses {
    deliveries: mpsc::UnboundedReceiver<Delivery>,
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
        Responses::start(client, request, Arc::new(Mutex::new(history)), Kind::Plain).await
    }

    /// Like [`open`](Self::open), for the frequent and brief watches of a lock. They extend its history.
    pub async fn open_for_lock(
        client: &Client,
        request: WatchCreateRequest,
        history: Arc<Mutex<History>>,
    ) -> Result<Responses, WatchError> {
        Responses::start(client, request, history, Kind::Brief).await
    }

    /// Like [`open`](Self::open), but also delivers the progress notifications that nobody has requested.
    pub async fn open_with_progress(
        client: &Client,
        request: WatchCreateRequest,
        history: History,
    ) -> Result<Responses, WatchError> {
        Responses::start(client, request, Arc::new(Mutex::new(history)), Kind::WithProgress).await
    }

    async fn start(
        client: &Client,
        request: WatchCreateRequest,
        history: Arc<Mutex<History>>,
        kind: Kind,
    ) -> Result<Responses, WatchError> {
        // One response covers any number of requests.
        let (progress_requests, owner_requests) = mpsc::channel(1);
        let mut watch = WatchTask {
            client: client.clone(),
            cursor: Cursor::at(request.start_revision.max(0)),
            request,
            history,
            subscription: None,
            room: Arc::new(Semaphore::new(QUEUE_BYTES as usize)),
            is_dedicated: kind == Kind::Brief,
            idle_responses: 0,
            backoff: Backoff::up_to(MAX_DELAY),
            owner_requests,
            progress: OwedProgress::None,
            delivers_all_progress: kind == Kind::WithProgress,
        };
        let revision = watch.subscribe().await?;
        // Servers send no progress to a stream with a watch of a future revision.
        if !watch.is_dedicated && watch.cursor.next > revision + 1 {
            watch.change_stream(true);
        }
        let next_revision = watch.cursor.next;
        let (sender, deliveries) = mpsc::unbounded_channel();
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
        let (response, next_revision) = delivery.ok_or_else(ClientError::runtime_stopped)?.0?;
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
    history: Arc<Mutex<History>>,
    subscription: Option<Subscription>,
    /// Limits the responses that the owner has not received yet, across all subscriptions.
    room: Arc<Semaphore>,
    /// Whether the watch needs a stream of its own.
    is_dedicated: bool,
    idle_responses: usize,
    backoff: Backoff,
    owner_requests: mpsc::Receiver<()>,
    progress: OwedProgress,
    delivers_all_progress: bool,
}

/// The state of the owner's progress request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OwedProgress {
    None,
    Unsent,
    Sent,
}

impl WatchTask {
    /// Keeps running while the owner is busy, so that a watch whose queue is full gets its own stream at once.
    async fn run(mut self, deliveries: mpsc::UnboundedSender<Delivery>) {
        // Errors and joined fragments have no room of their own, so they are delivered one at a time.
        let turn = Arc::new(Semaphore::new(1));
        loop {
            let (result, room) = match self.next_response().await {
                Ok((response, room)) => (Ok((response, self.cursor.next)), room),
                Err(error) => (Err(error), None),
            };
            let permit = match room {
                Some(room) => room,
                None => turn.clone().acquire_owned().await.expect("it is never closed"),
            };
            if deliveries.send((result, permit)).is_err() {
                return;
            }
        }
    }

    /// Creates the watch at the cursor, and returns the member's revision.
    async fn subscribe(&mut self) -> Result<i64, WatchError> {
        let client = &self.client;
        let create = client.namespace.apply(WatchCreateRequest {
            start_revision: self.cursor.next,
            fragment: true,
            // Pontoon sends a notification after each compaction, and old servers have no other reliable one.
            progress_notify: true,
            // The owners of different watches may have chosen the same ID.
            watch_id: 0,
            ..self.request.clone()
        });
        let (is_dedicated, room) = (self.is_dedicated, &self.room);
        let open = move |connection, request| async move {
            Subscription::open(client, connection, request, is_dedicated, room.clone())
                .await
                .map(Response::new)
        };
        let deadline = client.deadline(Scope::Opening);
        let (subscription, confirmation) = client
            .call_until(deadline, Retry::Idempotent, create, open)
            .await?;
        self.cursor.start(&confirmation)?;
        let history = *self.history.lock();
        history.verify(client, &self.request.key, &confirmation).await?;
        let header = confirmation.header.unwrap_or_default();
        self.history.lock().extend(header);
        if self.progress != OwedProgress::None {
            subscription.request_progress();
        }
        self.subscription = Some(subscription);
        Ok(header.revision)
    }

    fn change_stream(&mut self, is_dedicated: bool) {
        self.is_dedicated = is_dedicated;
        self.idle_responses = 0;
        self.subscription = None;
    }

    async fn next_response(&mut self) -> Result<(WatchResponse, Option<OwnedSemaphorePermit>), WatchError> {
        loop {
            let Some(subscription) = &mut self.subscription else {
                self.backoff.wait().await;
                match self.subscribe().await {
                    Err(WatchError::Client(error)) if is_resumable(&error) => {}
                    result => drop(result?),
                }
                continue;
            };
            let message = tokio::select! {
                biased;
                Some(()) = self.owner_requests.recv(), if self.progress != OwedProgress::Unsent => {
                    self.progress = OwedProgress::Unsent;
                    subscription.request_progress();
                    continue;
                }
                message = subscription.receive() => message,
            };
            let connection = subscription.connection();
            match message {
                // Authentication was enabled, or the password was set. The next watch presents the client's
                // credentials again, and is rejected if they are no longer valid.
                Message::Response(response, _)
                    if response.canceled && is_token_error(&response.cancel_reason) =>
                {
                    self.subscription = None;
                }
                // Only the revision by which a shared stream starts early was compacted.
                Message::Response(response, _)
                    if !self.is_dedicated && response.compact_revision == self.cursor.next =>
                {
                    self.change_stream(true);
                }
                Message::Response(response, room) => {
                    let room = room.filter(|_| !self.cursor.has_fragments());
                    let is_ordered = connection.has_ordered_progress.get() == Some(&true);
                    if let Some(response) = self.accept(response, is_ordered)? {
                        return Ok((response, room));
                    }
                }
                Message::ProgressRequested => self.progress = OwedProgress::Sent,
                Message::Overflow => self.change_stream(true),
                Message::Failed(status) => {
                    tracing::debug!(
                        endpoint = connection.endpoint,
                        error = status.message(),
                        next = self.cursor.next,
                        "watch lost"
                    );
                    let error = ClientError::Server(status);
                    if !is_resumable(&error) {
                        self.subscription = None;
                        return Err(error.into());
                    }
                    self.client.router.abandon(connection);
                    self.subscription = None;
                }
            }
        }
    }

    /// Returns the part of a response that the owner receives.
    fn accept(
        &mut self,
        mut response: WatchResponse,
        is_ordered: bool,
    ) -> Result<Option<WatchResponse>, WatchError> {
        self.backoff = Backoff::up_to(MAX_DELAY);
        self.history.lock().extend(response.header.unwrap_or_default());
        let is_progress = response.watch_id == REQUESTED_PROGRESS;
        self.idle_responses = if is_progress { self.idle_responses + 1 } else { 0 };
        if self.is_dedicated && self.idle_responses >= MAX_IDLE_RESPONSES {
            self.change_stream(false);
        }
        if !is_progress {
            response.watch_id = self.request.watch_id.max(0);
        }
        let Some(response) = self.cursor.accept(response, is_ordered)? else {
            return Ok(None);
        };
        let is_wanted = if is_progress {
            self.progress == OwedProgress::Sent
        } else {
            !response.events.is_empty() || self.request.progress_notify
        };
        if is_progress && is_wanted {
            self.progress = OwedProgress::None;
        }
        Ok((is_wanted || self.delivers_all_progress).then(|| self.client.namespace.apply(response)))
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
