//! Delivers live events to synced watchers, and queues both live and historical events.

use std::task::Waker;

use pontoon_proto::pb::mvccpb::Event;
use pontoon_store::state::{Changes, View};
use pontoon_store::storage;
use tokio::time::Instant;

use super::Hub;
use crate::raft::apply::change_feed::FeedItem;
use crate::server::watches::fan_out::{EventBatch, EventBatches, FanOut};
use crate::server::watches::message::{Message, fragments};
use crate::server::watches::registry::{Registry, Watcher};
use crate::server::watches::send_queue::Refusal;

impl Hub {
    /// Delivers live events to the synced watchers.
    pub fn dispatch(&self, item: FeedItem, now: Instant) -> storage::Result<()> {
        let _delivery = self.lock_delivery();
        let mut registry = self.lock();
        self.recheck_permissions(&mut registry);
        match item {
            FeedItem::Changes(changes, view) => {
                let mut delivered = registry.revision;
                drop(registry);
                // Earlier revisions were read from the store.
                while changes.last > delivered {
                    delivered = self.deliver_changes(&changes, delivered, &view, now)?;
                }
            }
            FeedItem::Gap(revision) => {
                registry.skip_to(revision);
                self.catch_up_signal.notify_one();
            }
        }
        Ok(())
    }

    /// Delivers as many revisions after `delivered` as one fan-out holds, and returns the last one. A watcher
    /// that is created concurrently cannot miss any: they are already in the store, so it either starts after
    /// them or is unsynced.
    fn deliver_changes(
        &self,
        changes: &Changes,
        delivered: i64,
        view: &View,
        now: Instant,
    ) -> storage::Result<i64> {
        let known = changes
            .events
            .partition_point(|event| mod_revision(event) <= delivered);
        let mut events = &changes.events[known..];
        let mut fan_out = FanOut::new(self.lock().watchers.len());
        let mut end = None;
        // The lock is released for each `encode`, which may read the disk.
        while !events.is_empty() && end.is_none() && fan_out.blocked.is_empty() {
            let registry = self.lock();
            let filter = |number| registry.watchers.get(&number).map(|watcher| &watcher.filter);
            let selected = fan_out.select(events, &registry.synced, &filter);
            drop(registry);
            end = fan_out.encode(events, |kv| view.prev_kv(kv))?;
            events = &events[selected..];
            while fan_out.blocked.is_empty()
                && let Some((number, deferred)) = fan_out.deferred.pop_first()
            {
                self.lock().defer(number, deferred);
                self.catch_up_signal.notify_one();
            }
        }
        if !fan_out.blocked.is_empty() {
            // Catch-up can wait for a repair, which live delivery must not.
            self.lock().skip_to(changes.last);
            self.catch_up_signal.notify_one();
            return Ok(changes.last);
        }
        let last = end.map_or(changes.last, |end| end - 1);
        assert!(
            last > delivered,
            "live delivery made no progress after revision {delivered}"
        );
        let batches = fan_out.finish();
        let mut enqueued = Enqueued::default();
        let mut registry = self.lock();
        for (number, batches) in batches {
            // A watcher whose events do not fit has become unsynced.
            let _ = self.enqueue(&mut registry, number, batches, last, now, &mut enqueued);
        }
        registry.revision = last;
        drop(registry);
        self.wake_streams(enqueued);
        Ok(last)
    }

    /// Queues a watcher's events. If a batch does not fit, the watcher becomes unsynced, starting at that
    /// batch, and the error has the batch's last revision.
    pub(super) fn enqueue(
        &self,
        registry: &mut Registry,
        number: u64,
        batches: EventBatches,
        last: i64,
        now: Instant,
        enqueued: &mut Enqueued,
    ) -> Result<(), (Refusal, i64)> {
        let Some(watcher) = registry.watchers.get_mut(&number) else {
            return Ok(());
        };
        if watcher.progress.is_some() && !batches.is_empty() {
            watcher.progress = Some(self.next_progress(now));
        }
        let mut batches = batches.into_iter().peekable();
        while let Some(batch) = batches.next() {
            let first = batch.first;
            let batch_last = batch.last;
            // A client may resume after the header's revision, so only the final batch may report `last`.
            let revision = if batches.peek().is_some() {
                batch_last
            } else {
                last
            };
            if let Err(refusal) = watcher.send(revision, batch, self.options.fragment_bytes, enqueued) {
                watcher.filter.next = first;
                registry.mark_unsynced(number);
                self.catch_up_signal.notify_one();
                return Err((refusal, batch_last));
            }
        }
        Ok(())
    }

    /// Wakes the streams. Waking is cheap from a task on their runtime, whereas from this thread each wake-up
    /// would cost a lock and possibly a system call.
    pub(super) fn wake_streams(&self, enqueued: Enqueued) {
        self.metrics.watch_events.add(enqueued.events);
        match &self.runtime {
            Some(runtime) if enqueued.receivers.len() > 1 => {
                drop(runtime.spawn(async move { enqueued.wake() }));
            }
            _ => enqueued.wake(),
        }
    }
}

/// The events that were queued while the lock was held once.
#[derive(Default)]
pub(super) struct Enqueued {
    /// The streams that are waiting for messages. Each is woken once for all its messages.
    receivers: Vec<Waker>,
    events: u64,
}

impl Enqueued {
    fn wake(self) {
        self.receivers.into_iter().for_each(Waker::wake);
    }
}

fn mod_revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

impl Watcher {
    /// Queues a batch if there is space.
    fn send(
        &mut self,
        revision: i64,
        batch: EventBatch,
        fragment_bytes: usize,
        enqueued: &mut Enqueued,
    ) -> Result<(), Refusal> {
        assert!(
            batch.first > self.last_sent,
            "a watcher would receive revision {} after revision {}",
            batch.first,
            self.last_sent
        );
        let events = batch.events.len() as u64;
        let last = batch.last;
        let receiver = if self.fragment {
            self.queue
                .offer(fragments(revision, self.id, batch.events, fragment_bytes))?
        } else {
            self.queue
                .offer([Message::events(revision, self.id, batch.events)])?
        };
        self.last_sent = last;
        enqueued.receivers.extend(receiver);
        enqueued.events += events;
        Ok(())
    }
}
