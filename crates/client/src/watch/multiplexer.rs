//! One gRPC watch stream: sends the requests of its watches, and routes the responses to their queues.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::cursor::REQUESTED_PROGRESS;
use super::progress;
use crate::KeyValue;
use crate::failover::{Connection, require_leader, stub};
use crate::pb::etcdserverpb::watch_client::WatchClient;
use crate::pb::etcdserverpb::watch_request::RequestUnion;
use crate::pb::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};

/// How often a stream requests its position. A watch cannot resume if a later revision has been compacted.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The size of the queue of each watch. A larger response fits into an empty queue.
pub(super) const QUEUE_BYTES: u32 = 1 << 20;

/// A watch has at most one command of each kind in the channel, which bounds it.
pub(super) enum Command {
    Create(WatchCreateRequest, Destination),
    Cancel(i64),
    RequestProgress(i64),
}

pub(super) enum Message {
    /// The permit is the response's room in the queue.
    Response(WatchResponse, Option<OwnedSemaphorePermit>),
    /// The next progress notification follows this watch's request.
    ProgressRequested,
    /// The queue was full, so the watch was canceled.
    Overflow,
    Failed(Status),
}

/// Where the responses of a watch go.
pub(super) struct Destination {
    pub queue: mpsc::UnboundedSender<Message>,
    /// The bytes that the queue still accepts.
    pub room: Arc<Semaphore>,
    /// The first revision that the watch needs, or 0.
    pub start_revision: i64,
}

struct Subscriber {
    destination: Destination,
    created_at: i64,
    /// The progress requests that had no response when the watch was created. etcd can send such a response
    /// after the confirmation, although it does not cover the watch's earlier events.
    earlier_requests: usize,
}

pub(super) struct Multiplexer {
    /// Whether the stream has one watch, and may therefore wait for it.
    is_dedicated: bool,
    requests: mpsc::UnboundedSender<WatchRequest>,
    /// The server confirms watches in order.
    unconfirmed: VecDeque<Subscriber>,
    subscribers: BTreeMap<i64, Subscriber>,
    /// Servers ignore a progress request while any watch is catching up, so this number is an upper bound.
    unanswered_requests: usize,
    /// Whether a periodic progress request has no response yet. The owners' requests wait meanwhile, because
    /// they would otherwise receive that response, which is older than they are.
    awaits_progress: bool,
    waiting_owners: Vec<i64>,
}

impl Multiplexer {
    /// Runs until the stream fails.
    pub async fn run(
        connection: Arc<Connection>,
        metadata: MetadataMap,
        is_dedicated: bool,
        mut commands: mpsc::UnboundedReceiver<Command>,
    ) {
        let (requests, receiver) = mpsc::unbounded_channel();
        let mut multiplexer = Multiplexer {
            is_dedicated,
            requests,
            unconfirmed: VecDeque::new(),
            subscribers: BTreeMap::new(),
            unanswered_requests: 0,
            awaits_progress: false,
            waiting_owners: Vec::new(),
        };
        let mut request = Request::new(UnboundedReceiverStream::new(receiver));
        *request.metadata_mut() = metadata;
        let mut client = stub!(WatchClient, connection);
        // A server may delay the response headers until it has received the first request.
        let opened = async move {
            client
                .watch(require_leader(request))
                .await
                .map(Response::into_inner)
        };
        let mut responses = stream::once(opened).try_flatten().boxed();
        let mut ticks = pin!(stream::unfold(connection, |connection| async move {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            Some((progress::is_ordered(&connection).await, connection))
        }));
        let status = loop {
            tokio::select! {
                biased;
                Some(command) = commands.recv() => multiplexer.execute(command),
                Some(is_ordered) = ticks.next() => multiplexer.tick(is_ordered),
                response = responses.next() => match response {
                    Some(Ok(response)) => multiplexer.route(response).await,
                    Some(Err(status)) => break status,
                    None => break stream_ended(),
                },
            }
        };
        commands.close();
        while let Some(command) = commands.recv().await {
            multiplexer.execute(command);
        }
        for subscriber in multiplexer
            .unconfirmed
            .iter()
            .chain(multiplexer.subscribers.values())
        {
            subscriber.send(Message::Failed(status.clone()));
        }
    }

    fn execute(&mut self, command: Command) {
        match command {
            Command::Create(request, destination) => {
                self.unconfirmed.push_back(Subscriber {
                    destination,
                    created_at: 0,
                    earlier_requests: self.unanswered_requests,
                });
                self.send(RequestUnion::CreateRequest(request));
            }
            Command::Cancel(id) => self.cancel(id),
            Command::RequestProgress(id) => {
                self.waiting_owners.push(id);
                self.serve_owners();
            }
        }
    }

    fn tick(&mut self, has_ordered_progress: bool) {
        // An owner that gave up before it read its confirmation has no ID to cancel.
        let abandoned = self
            .subscribers
            .iter()
            .filter(|(_, it)| it.destination.queue.is_closed());
        for id in Vec::from_iter(abandoned.map(|(id, _)| *id)) {
            self.cancel(id);
        }
        if has_ordered_progress && !self.subscribers.is_empty() {
            self.awaits_progress = true;
            self.request_progress();
        }
    }

    async fn route(&mut self, response: WatchResponse) {
        let id = response.watch_id;
        let revision = response.header.unwrap_or_default().revision;
        if response.created {
            if let Some(mut subscriber) = self.unconfirmed.pop_front() {
                let is_canceled = response.canceled;
                subscriber.created_at = revision;
                subscriber.send(Message::Response(response, None));
                self.subscribers
                    .extend((!is_canceled).then_some((id, subscriber)));
            }
        } else if id == REQUESTED_PROGRESS {
            let covered = self.subscribers.iter_mut().filter_map(|(id, subscriber)| {
                let start = subscriber.destination.start_revision;
                let may_skip_events = start > 0 && (start..=subscriber.created_at).contains(&revision);
                let may_be_earlier = subscriber.earlier_requests > 0 && may_skip_events;
                subscriber.earlier_requests = subscriber.earlier_requests.saturating_sub(1);
                (!may_be_earlier).then_some(*id)
            });
            for id in Vec::from_iter(covered) {
                self.deliver(id, response.clone()).await;
            }
            self.unanswered_requests = self.unanswered_requests.saturating_sub(1);
            self.awaits_progress = false;
            self.serve_owners();
        } else {
            let is_canceled = response.canceled;
            self.deliver(id, response).await;
            if is_canceled {
                self.subscribers.remove(&id);
            }
        }
    }

    async fn deliver(&mut self, id: i64, response: WatchResponse) {
        let Some(subscriber) = self.subscribers.get(&id) else {
            return;
        };
        let room = subscriber.destination.room.clone();
        let permit = if self.is_dedicated {
            room.acquire_many_owned(size(&response)).await.ok()
        } else {
            room.try_acquire_many_owned(size(&response)).ok()
        };
        if permit.is_some() {
            subscriber.send(Message::Response(response, permit));
        } else {
            subscriber.send(Message::Overflow);
            self.cancel(id);
        }
    }

    fn serve_owners(&mut self) {
        if self.awaits_progress || self.waiting_owners.is_empty() {
            return;
        }
        for id in std::mem::take(&mut self.waiting_owners) {
            if let Some(subscriber) = self.subscribers.get(&id) {
                subscriber.send(Message::ProgressRequested);
            }
        }
        self.request_progress();
    }

    fn request_progress(&mut self) {
        self.unanswered_requests += 1;
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    fn cancel(&mut self, watch_id: i64) {
        if self.subscribers.remove(&watch_id).is_some() {
            self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
        }
    }

    fn send(&self, request: RequestUnion) {
        // If the stream has ended, its responses report why.
        let _ = self.requests.send(WatchRequest {
            request_union: Some(request),
        });
    }
}

impl Subscriber {
    fn send(&self, message: Message) {
        // The next tick cancels a watch whose owner is gone.
        let _ = self.destination.queue.send(message);
    }
}

/// The room that a response takes in a queue.
fn size(response: &WatchResponse) -> u32 {
    let events = response.events.iter();
    let pairs = events.flat_map(|event| event.kv.iter().chain(&event.prev_kv));
    let bytes: usize = pairs
        .map(|kv| size_of::<KeyValue>() + kv.key.len() + kv.value.len())
        .sum();
    (size_of::<Message>() + bytes).min(QUEUE_BYTES as usize) as u32
}

pub(super) fn stream_ended() -> Status {
    Status::unavailable("the stream has ended")
}
