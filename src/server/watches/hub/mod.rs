//! The hub delivers events to watchers, in order and exactly once.
//!
//! A watcher is either *synced* or *unsynced*. Synced watchers receive each event as apply publishes it
//! ([`live`]). Unsynced watchers need historical events, because they started at a past revision, their
//! client was too slow, or the feed skipped revisions. They are served from the store, one slice at a time,
//! until they reach the current revision ([`catch_up`]). Very large revisions bypass the queues
//! ([`stored`](super::stored)).
//!
//! ```text
//!                   next = 3                revision = 7 (synced watchers have received everything up to here)
//! 2    3    4    5    6    7 │ 8  live ──► synced watchers
//!      └── catching up ──►   │
//! ```
//!
//! Three rules make every watcher's events ordered, unique and complete:
//!
//! * A watcher's `next` is the first revision that it has not received. Every delivery skips earlier events
//!   and advances `next`, under the hub's lock.
//! * A watcher becomes synced only when `next` is greater than the hub's revision, in the same critical
//!   section.
//! * The events of one revision are queued together or not at all. If there is no space, the watcher becomes
//!   unsynced, starting at that revision.
//!
//! Client requests take the hub's lock on the runtime's workers, so events are never read or encoded under
//! it. A second lock, which only the delivery threads take, prevents watchers from switching between
//! synced and unsynced in the middle of a delivery.
//!
//! Whenever users or roles change, permissions are rechecked before anything more is delivered. A client
//! therefore never receives data that was written after its read permission was revoked.

mod catch_up;
mod live;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use pontoon_store::state::Reader;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::message::{Message, StoredEvents};
pub use super::registry::Owner;
use super::registry::{Registry, Watcher, cancel_reason};
use super::send_queue::SendQueue;
use crate::admission::{Permit, Ticket};
use crate::metrics::Metrics;
use crate::raft::apply::change_feed::ChangeFeed;

/// Settings of the hub.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// `--watch-progress-notify-interval`.
    pub progress_interval: Duration,
    /// Messages for watchers that requested fragments are split at about this size.
    pub fragment_bytes: usize,
}

/// All streams and watchers of a member.
pub struct Hub {
    registry: Mutex<Registry>,
    /// Held to change the registry's revision, or to make a watcher synced. Taken before `registry`.
    delivery: Mutex<()>,
    reader: Reader,
    /// Notified of whether there are watchers.
    feed: ChangeFeed,
    metrics: Arc<Metrics>,
    options: Options,
    /// Wakes the thread that serves unsynced watchers.
    pub(super) catch_up_signal: Arc<Notify>,
    /// The runtime of the streams' tasks, or `None` outside tokio.
    runtime: Option<Handle>,
}

/// The current counts of streams, watchers and queued events.
#[derive(Debug, Clone, Copy)]
pub struct Counts {
    /// Open streams.
    pub streams: usize,
    /// Watchers on those streams.
    pub watchers: usize,
    /// Watchers that are catching up.
    pub unsynced: usize,
    /// Events queued for clients.
    pub pending: usize,
}

impl Hub {
    /// A hub without streams.
    pub fn new(reader: Reader, feed: ChangeFeed, metrics: Arc<Metrics>, options: Options) -> Hub {
        Hub {
            registry: Mutex::new(Registry::new(reader.revision(), reader.auth())),
            delivery: Mutex::default(),
            reader,
            feed,
            metrics,
            options,
            catch_up_signal: Arc::default(),
            runtime: Handle::try_current().ok(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock()
    }

    fn lock_delivery(&self) -> MutexGuard<'_, ()> {
        self.delivery.lock()
    }

    /// Opens a stream. Returns its number, and the queue of its messages.
    pub fn open(&self, ticket: Ticket) -> (u64, Arc<SendQueue>) {
        let mut registry = self.lock();
        let queue = Arc::new(SendQueue::new(ticket, self.catch_up_signal.clone()));
        if registry.closed {
            queue.end(Error::Stopped);
        }
        (registry.open(queue.clone()), queue)
    }

    /// The current number of streams, watchers and queued events.
    pub fn counts(&self) -> Counts {
        let registry = self.lock();
        Counts {
            streams: registry.streams.len(),
            watchers: registry.watchers.len(),
            unsynced: registry.streams.values().map(|stream| stream.unsynced).sum(),
            pending: registry
                .streams
                .values()
                .map(|stream| stream.queue.events())
                .sum(),
        }
    }

    /// Whether there are no streams or watchers, and no leftover state from any.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// Removes a stream with its watchers, as the client has disconnected.
    pub fn close_stream(&self, stream: u64) {
        let mut registry = self.lock();
        let Some(closed) = registry.streams.remove(&stream) else {
            return;
        };
        for number in closed.watchers.into_values() {
            registry.drop_watcher(number);
        }
        self.feed.set_has_watchers(!registry.watchers.is_empty());
    }

    /// Ends all streams, including any that are opened later.
    pub fn close(&self) {
        let mut registry = self.lock();
        registry.closed = true;
        for stream in registry.streams.values() {
            stream.queue.end(Error::Stopped);
        }
    }

    /// Creates a watcher, or sends the reason for rejecting it. `admitted` has its owner and its memory, or
    /// such a reason. Returns the reason, if any.
    pub fn create(
        &self,
        stream: u64,
        admitted: Result<(Owner, Permit), Error>,
        request: &WatchCreateRequest,
        now: Instant,
    ) -> Option<String> {
        let mut registry = self.lock();
        self.recheck_permissions(&mut registry);
        // From here on, the feed receives every change. This happens under the lock, so that no change is
        // lost between reading the revision below and registering the watcher.
        self.feed.set_has_watchers(true);
        let revision = self.reader.revision().max(registry.revision);
        let mut response = WatchResponse {
            created: true,
            ..WatchResponse::default()
        };
        let queue = registry.streams.get(&stream)?.queue.clone();
        let validated = registry.validate(stream, admitted, request);
        let rejection = validated.as_ref().err().cloned();
        match validated {
            Ok(mut watcher) => {
                response.watch_id = watcher.id;
                queue.push(Message::control(revision, response));
                if request.start_revision == 0 {
                    watcher.filter.next = revision + 1;
                }
                if request.progress_notify {
                    watcher.progress = Some(self.next_progress(now));
                }
                if registry.add(watcher, revision) {
                    self.catch_up_signal.notify_one();
                }
            }
            Err(reason) => {
                response.watch_id = -1;
                response.canceled = true;
                response.cancel_reason = reason;
                queue.push(Message::control(revision, response));
            }
        }
        self.feed.set_has_watchers(!registry.watchers.is_empty());
        rejection
    }

    /// Removes a watcher and sends a confirmation. An unknown id gets no response.
    pub fn cancel(&self, stream: u64, id: i64) {
        let mut registry = self.lock();
        let revision = self.reader.revision().max(registry.revision);
        if let Some(queue) = registry.remove(stream, id) {
            queue.push(Message::control(revision, canceled(id)));
        }
        self.feed.set_has_watchers(!registry.watchers.is_empty());
    }

    /// Sends the revision up to which all of a stream's watchers have received every event. Sends nothing if
    /// the stream has no watchers or one of them is unsynced. Also sends nothing if a watcher is waiting for
    /// a revision that this member has not reached: its client has seen later revisions elsewhere, and would
    /// go back in time.
    pub fn progress(&self, stream: u64) {
        let registry = self.lock();
        let Some(stream) = registry.streams.get(&stream) else {
            return;
        };
        let is_ahead = |number: &u64| {
            let watcher = registry.watchers.get(number);
            watcher.is_some_and(|watcher| watcher.filter.next > registry.revision + 1)
        };
        let is_synced = stream.unsynced == 0 && !stream.watchers.is_empty();
        if is_synced && !stream.watchers.values().any(is_ahead) {
            let response = WatchResponse {
                watch_id: -1,
                ..WatchResponse::default()
            };
            stream.queue.push(Message::control(registry.revision, response));
        }
    }

    /// If users or roles have changed, cancels the watchers whose owners may no longer read their keys.
    fn recheck_permissions(&self, registry: &mut Registry) {
        let auth = self.reader.auth();
        // Every delivery calls this, so the common case must not visit the watchers.
        if Arc::ptr_eq(&auth, &registry.auth) {
            return;
        }
        let revision = self.reader.revision().max(registry.revision);
        let refusal = |watcher: &Watcher| {
            let error = watcher.owner.may_watch(&watcher.keys, &auth).err()?;
            Some((watcher.stream, watcher.id, error))
        };
        let mut refused: Vec<_> = registry.watchers.values().filter_map(refusal).collect();
        // Keep the order of the responses independent of the hash map.
        refused.sort_unstable();
        for (stream, id, error) in refused {
            if let Some(queue) = registry.remove(stream, id) {
                let response = WatchResponse {
                    cancel_reason: cancel_reason(error),
                    ..canceled(id)
                };
                queue.push(Message::control(revision, response));
            }
        }
        registry.auth = auth;
    }

    /// Sends the next progress notifications early. After a compaction, an idle watcher could not otherwise
    /// resume on another member, because the last revision that it has received is gone.
    pub fn notify_progress_now(&self, now: Instant) {
        for watcher in self.lock().watchers.values_mut() {
            watcher.progress = watcher.progress.and(Some(now));
        }
        self.tick(now);
    }

    /// Sends progress notifications to idle watchers that requested them.
    pub fn tick(&self, now: Instant) {
        let mut registry = self.lock();
        self.recheck_permissions(&mut registry);
        let registry = &mut *registry;
        for watcher in registry.watchers.values_mut() {
            let is_due = watcher.progress.is_some_and(|due| due <= now);
            // An earlier revision would move a watcher that is waiting for a future revision backwards.
            let is_current = watcher.is_synced && watcher.filter.next <= registry.revision + 1;
            if is_due && is_current && watcher.queue.has_room() {
                let response = WatchResponse {
                    watch_id: watcher.id,
                    ..WatchResponse::default()
                };
                watcher.queue.push(Message::control(registry.revision, response));
                watcher.progress = Some(self.next_progress(now));
            }
        }
    }

    /// Continues or cancels a watcher whose stream has measured its stored events. `read` is their number. Returns
    /// whether the stream must send them.
    pub fn finish_stored(&self, events: &StoredEvents, read: Result<u64, Error>) -> bool {
        let mut registry = self.lock();
        self.recheck_permissions(&mut registry);
        let number = events.watcher;
        let Some(watcher) = registry.watchers.get_mut(&number) else {
            return false;
        };
        match read {
            Ok(count) => {
                self.metrics.watch_events.add(count);
                watcher.last_sent = events.last;
                watcher.filter.next = events.last + 1;
            }
            // Clients recover as they do from a compaction: they list their keys, and watch from there.
            Err(Error::ResponseTooLarge) => cancel_as_compacted(&mut registry, number, events.last + 1),
            Err(Error::VersionDamaged) => cancel_as_damaged(&mut registry, number),
            // The next read of the history finds a compaction, or waits for a repair.
            Err(_) => {}
        }
        // Only the delivery threads make a watcher synced.
        registry.unsynced.push_back(number);
        self.catch_up_signal.notify_one();
        read.is_ok()
    }

    /// The time of the next progress notification. It has up to 10% jitter, so that watchers created together
    /// are not notified together.
    fn next_progress(&self, now: Instant) -> Instant {
        now + self
            .options
            .progress_interval
            .mul_f64(1.0 + rand::random_range(0.0..0.1))
    }
}

fn cancel_as_compacted(registry: &mut Registry, number: u64, compact_revision: i64) {
    cancel_with(registry, number, |id| WatchResponse {
        compact_revision,
        ..canceled(id)
    });
}

fn cancel_as_damaged(registry: &mut Registry, number: u64) {
    cancel_with(registry, number, |id| WatchResponse {
        cancel_reason: cancel_reason(Error::VersionDamaged),
        ..canceled(id)
    });
}

/// Removes a watcher, and sends the response for its id.
fn cancel_with(registry: &mut Registry, number: u64, response: impl FnOnce(i64) -> WatchResponse) {
    if let Some(&Watcher { stream, id, .. }) = registry.watchers.get(&number)
        && let Some(queue) = registry.remove(stream, id)
    {
        queue.push(Message::control(0, response(id)));
    }
}

fn canceled(id: i64) -> WatchResponse {
    WatchResponse {
        watch_id: id,
        canceled: true,
        ..WatchResponse::default()
    }
}
