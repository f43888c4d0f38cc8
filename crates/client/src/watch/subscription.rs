//! A watch at one endpoint, on a stream that it may share with others.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Status};

use super::multiplexer::{Command, Destination, Message, Multiplexer, stream_ended};
use crate::Client;
use crate::auth::is_token_error;
use crate::failover::Connection;
use crate::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};

/// The shared streams of a client. A stream ends with its last watch.
#[derive(Default)]
pub(crate) struct Streams(Mutex<Vec<Weak<Stream>>>);

struct Stream {
    connection: Arc<Connection>,
    /// The server checks each new watch against the token that the stream was opened with.
    token: Option<AsciiMetadataValue>,
    commands: mpsc::UnboundedSender<Command>,
    _task: JoinSet<()>,
}

impl Streams {
    fn get<T>(&self, connection: Arc<Connection>, request: &Request<T>, is_dedicated: bool) -> Arc<Stream> {
        let token = request.metadata().get("token").cloned();
        let mut streams = self.0.lock();
        streams.retain(|stream| stream.strong_count() > 0);
        let shared = streams.iter().filter_map(Weak::upgrade).find(|stream| {
            Arc::ptr_eq(&stream.connection, &connection)
                && stream.token == token
                && !stream.commands.is_closed()
        });
        if let Some(stream) = shared.filter(|_| !is_dedicated) {
            return stream;
        }
        let (commands, receiver) = mpsc::unbounded_channel();
        let metadata = request.metadata().clone();
        let mut task = JoinSet::new();
        task.spawn(Multiplexer::run(
            connection.clone(),
            metadata,
            is_dedicated,
            receiver,
        ));
        let stream = Arc::new(Stream {
            connection,
            token,
            commands,
            _task: task,
        });
        streams.extend((!is_dedicated).then(|| Arc::downgrade(&stream)));
        stream
    }
}

/// Dropping it cancels the watch.
pub(super) struct Subscription {
    stream: Arc<Stream>,
    id: i64,
    messages: mpsc::UnboundedReceiver<Message>,
}

impl Subscription {
    /// Returns the subscription and its first response. A stale token becomes an error, so that the call is
    /// repeated with a new one.
    pub async fn open(
        client: &Client,
        connection: Arc<Connection>,
        mut request: Request<WatchCreateRequest>,
        is_dedicated: bool,
        room: Arc<Semaphore>,
    ) -> Result<(Subscription, WatchResponse), Status> {
        let start_revision = request.get_ref().start_revision;
        // etcd sends no progress to any watch of a stream while one of them starts after the current revision.
        // The cursor drops the additional events.
        if !is_dedicated && start_revision > 1 && connection.is_etcd().await {
            request.get_mut().start_revision -= 1;
        }
        let stream = client.watch_streams.get(connection, &request, is_dedicated);
        let (queue, mut messages) = mpsc::unbounded_channel();
        let destination = Destination {
            queue,
            room,
            start_revision,
        };
        // If the stream has just ended, this closes the queue.
        let _ = stream
            .commands
            .send(Command::Create(request.into_inner(), destination));
        let confirmation = match messages.recv().await {
            Some(Message::Response(confirmation, _)) => confirmation,
            Some(Message::Failed(status)) => return Err(status),
            _ => return Err(stream_ended()),
        };
        if is_token_error(&confirmation.cancel_reason) && client.options().has_login() {
            return Err(Status::unauthenticated(confirmation.cancel_reason));
        }
        // A rejected watch has no ID of its own.
        let id = if confirmation.canceled {
            -1
        } else {
            confirmation.watch_id
        };
        Ok((Subscription { stream, id, messages }, confirmation))
    }

    pub fn connection(&self) -> &Connection {
        &self.stream.connection
    }

    /// Cancel-safe.
    pub async fn receive(&mut self) -> Message {
        tokio::select! {
            biased;
            message = self.messages.recv() => message.unwrap_or_else(|| Message::Failed(stream_ended())),
            () = self.stream.connection.superseded() => Message::Failed(Status::unavailable("the endpoint changed")),
        }
    }

    pub fn request_progress(&self) {
        // If the stream has ended, the next message reports that.
        let _ = self.stream.commands.send(Command::RequestProgress(self.id));
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let _ = self.stream.commands.send(Command::Cancel(self.id));
    }
}
