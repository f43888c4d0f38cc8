//! Watches: deliver every change to the watched keys, in order and exactly once.
//!
//! Apply publishes each change to a feed that never blocks it. One thread takes changes from the feed and
//! delivers them to the watchers that are up to date (*synced*). Another reads historical changes from the
//! store for the watchers that are behind (*unsynced*).
//!
//! Watchers and queued events are charged to the client's [account](crate::admission). Events that are very
//! large, or that get no memory, are not queued: their stream reads them from the store in pieces.
//!
//! * [`hub`] delivers events, and tracks which watchers are synced
//! * [`registry`] holds the streams and watchers
//! * [`sweep`] chooses which part of the history is read next
//! * [`interval_tree`] finds the watchers of a key
//! * [`fan_out`] groups events by watcher
//! * [`encoding`] encodes an event once for all of its watchers
//! * [`message`] is a response that shares those events
//! * [`send_queue`] is the bounded queue to a client
//! * [`stored`] reads the events that are not queued
//!
//! **Usage.** A stream has two halves. Requests and responses are etcd's, with the events already encoded:
//!
//! ```ignore
//! let (requests, mut responses) = server.watches().open(ticket);
//! requests.create(Ok(caller), &WatchCreateRequest { key, start_revision, ..Default::default() }).await?;
//! loop {
//!     let response = responses.next().await?.into_response(); // or encode it into a larger response
//!     // The first response has `created`, and events follow. If they have been compacted, the response has
//!     // `canceled` and a `compact_revision`.
//! }
//! ```
//!
//! Dropping the responses closes the stream and its watchers; dropping the requests has no effect. An error
//! ends the stream, and means that the member is stopping. Client requests go through [`Requests::send`]
//! together with the caller, whose permissions are checked when a watcher is created, and again whenever
//! users or roles change. The header of a response has only its revision; `api::header` adds the rest.
//!
//! To wait for a key to change after reading it at revision r, watch it from r + 1, so that no change is
//! missed.

mod encoding;
mod fan_out;
pub mod hub;
mod interval_tree;
mod message;
mod registry;
mod send_queue;
mod stored;
mod sweep;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

pub use encoding::EncodedHeader;
use futures::FutureExt;
use futures::future::BoxFuture;
pub use message::{Message, StoredEvents};
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::pb::etcdserverpb::{WatchCreateRequest, WatchRequest};
use pontoon_store::state::Reader;
use pontoon_store::storage;
use pontoon_store::threads::Thread;
pub use stored::EventCursor;
use tokio::time::{Instant, timeout_at};

use self::hub::{Hub, Options, Owner};
pub use self::send_queue::Messages;
use self::send_queue::SendQueue;
use crate::admission::{Demand, Need, Permit, Ticket};
use crate::metrics::Metrics;
use crate::raft::apply::change_feed::ChangeFeed;
use crate::raft::fatal_error::FatalErrorSignal;
use crate::server::credentials::Caller;

/// How often idle watchers are checked, per progress interval.
const TICKS_PER_INTERVAL: u32 = 10;
/// The minimum interval between checks.
const SHORTEST_TICK: Duration = Duration::from_millis(10);
/// The approximate number of message bytes that a stream takes at once.
const MAX_BATCH_BYTES: usize = 64 << 10;
/// The maximum interval between checks.
const LONGEST_TICK: Duration = Duration::from_secs(1);
/// The memory of a watcher, excluding its keys and its user name: its entries in the registry, and its share
/// of a fan-out.
const WATCHER_BYTES: usize = 768;

/// All watch streams of a member. Cheap to clone.
#[derive(Clone)]
pub struct Watches {
    running: Arc<Running>,
}

struct Running {
    hub: Arc<Hub>,
    feed: ChangeFeed,
    threads: Vec<Thread>,
}

impl Watches {
    /// Starts the delivery threads. They exit when the last clone is dropped.
    pub fn start(
        reader: Reader,
        feed: ChangeFeed,
        failure: FatalErrorSignal,
        metrics: Arc<Metrics>,
        options: Options,
    ) -> Watches {
        feed.open();
        let hub = Arc::new(Hub::new(reader, feed.clone(), metrics, options));
        let thread = |name: &str, delivery: BoxFuture<'static, storage::Result<()>>| {
            let failure = failure.clone();
            let run = async move {
                if let Err(error) = delivery.await {
                    failure.report(format!("cannot read the applied state for a watch: {error}"));
                }
            };
            Thread::start(name, run).expect("failed to spawn the watch thread")
        };
        let tick = (options.progress_interval / TICKS_PER_INTERVAL).clamp(SHORTEST_TICK, LONGEST_TICK);
        let threads = vec![
            thread(
                "watch-live",
                deliver_live(hub.clone(), feed.clone(), tick).boxed(),
            ),
            thread("watch-past", deliver_past(hub.clone()).boxed()),
        ];
        Watches {
            running: Arc::new(Running { hub, feed, threads }),
        }
    }

    /// The current number of streams, watchers and pending events.
    pub fn counts(&self) -> hub::Counts {
        self.running.hub.counts()
    }

    /// Opens a stream, which may have any number of watchers.
    pub fn open(&self, ticket: Ticket) -> (Requests, Responses) {
        let (stream, queue) = self.running.hub.open(ticket);
        let requests = Requests {
            hub: self.running.hub.clone(),
            stream,
            queue: queue.clone(),
        };
        let responses = Responses {
            hub: self.running.hub.clone(),
            stream,
            queue,
        };
        (requests, responses)
    }

    /// See [`Hub::finish_stored`].
    pub fn finish_stored(&self, events: &StoredEvents, read: Result<u64, Error>) -> bool {
        self.running.hub.finish_stored(events, read)
    }

    /// Ends all streams when the member stops.
    pub fn close(&self) {
        self.running.hub.close();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.hub.close();
        self.feed.close();
        self.threads.drain(..).for_each(Thread::stop);
    }
}

/// Delivers live changes and progress notifications.
async fn deliver_live(hub: Arc<Hub>, feed: ChangeFeed, tick: Duration) -> storage::Result<()> {
    let mut next_tick = Instant::now() + tick;
    let mut compacted = std::pin::pin!(feed.compacted());
    loop {
        let item = tokio::select! {
            // The changes come first, so that the notifications cover the compacted revision.
            biased;
            item = timeout_at(next_tick, feed.next()) => item,
            () = &mut compacted => {
                compacted.set(feed.compacted());
                hub.notify_progress_now(Instant::now());
                continue;
            }
        };
        let now = Instant::now();
        if let Ok(item) = item {
            hub.dispatch(item, now)?;
        }
        // A busy feed never times out, so check the time after every item.
        if now >= next_tick {
            hub.tick(now);
            next_tick = now + tick;
        }
    }
}

/// Delay between reads while a watcher waits for the repair of a version.
pub const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Delivers historical events to unsynced watchers, one read at a time.
async fn deliver_past(hub: Arc<Hub>) -> storage::Result<()> {
    loop {
        match hub.catch_up(Instant::now()) {
            Ok(true) => tokio::task::yield_now().await,
            Ok(false) => hub.catch_up_signal.notified().await,
            Err(error) if error.is_repairable() => tokio::time::sleep(REPAIR_POLL_INTERVAL).await,
            Err(error) => return Err(error),
        }
    }
}

/// The request half of a stream. Each request first waits for space in the stream's queue, so that responses
/// can't pile up for a client that does not read them. An error means that the stream has ended.
#[derive(Clone)]
pub struct Requests {
    hub: Arc<Hub>,
    stream: u64,
    queue: Arc<SendQueue>,
}

impl Requests {
    /// Handles a client's request. If the caller could not be authenticated, a create request is rejected
    /// with that error. An empty request is ignored. Returns the reason for a rejection.
    pub async fn send(
        &self,
        caller: Result<Caller, Error>,
        request: &WatchRequest,
    ) -> Result<Option<String>, Error> {
        match &request.request_union {
            Some(RequestUnion::CreateRequest(create)) => return self.create(caller, create).await,
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id).await?,
            Some(RequestUnion::ProgressRequest(_)) => self.progress().await?,
            None => {}
        }
        Ok(None)
    }

    /// Creates or rejects a watcher. Either way, one response with `created` is sent before any event. Returns
    /// the reason for a rejection.
    pub async fn create(
        &self,
        caller: Result<Caller, Error>,
        request: &WatchCreateRequest,
    ) -> Result<Option<String>, Error> {
        self.queue.wait_for_room().await?;
        let admitted = self.admit(caller, request).await;
        Ok(self.hub.create(self.stream, admitted, request, Instant::now()))
    }

    async fn admit(
        &self,
        caller: Result<Caller, Error>,
        request: &WatchCreateRequest,
    ) -> Result<(Owner, Permit), Error> {
        let caller = caller?;
        let bytes =
            WATCHER_BYTES + request.key.len() + request.range_end.len() + caller.principal().user.len();
        let account = self.queue.ticket().account();
        let mut memory = account.memory(Demand::new(Need::Lasting, bytes as u64)).await?;
        memory.settle();
        Ok((Owner::from(&caller), memory))
    }

    /// Removes a watcher. One response with `canceled` is sent, and no events of the watcher follow it. An
    /// unknown id gets no response.
    pub async fn cancel(&self, id: i64) -> Result<(), Error> {
        self.queue.wait_for_room().await?;
        self.hub.cancel(self.stream, id);
        Ok(())
    }

    /// Requests a progress notification: one response with watch id −1 and the revision up to which all the
    /// stream's watchers have received every event. No response is sent while any of them is unsynced.
    pub async fn progress(&self) -> Result<(), Error> {
        self.queue.wait_for_room().await?;
        self.hub.progress(self.stream);
        Ok(())
    }

    /// Ends the stream after the responses that are queued.
    pub fn end(&self) {
        self.queue.end(Error::WatchCanceled);
    }
}

/// The response half of a stream. Dropping it closes the stream.
pub struct Responses {
    hub: Arc<Hub>,
    stream: u64,
    queue: Arc<SendQueue>,
}

impl Responses {
    /// Waits for the next response. Cancel-safe. An error means that the stream has ended.
    pub async fn next(&mut self) -> Result<Message, Error> {
        loop {
            let taken = poll_fn(|cx| self.queue.poll_take(cx, 1)).await?;
            if let Some(message) = taken.into_iter().next() {
                return Ok(message);
            }
        }
    }

    /// Polls for the next batch of responses.
    pub fn poll_batch(&mut self, cx: &Context<'_>) -> Poll<Result<Messages, Error>> {
        self.queue.poll_take(cx, MAX_BATCH_BYTES)
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        self.hub.close_stream(self.stream);
    }
}
