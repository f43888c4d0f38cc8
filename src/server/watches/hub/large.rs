//! Delivers revisions that are too large for a fan-out, such as the deletion of a million keys.
//!
//! Such a revision is read twice. The first read only measures a watcher's events. The watcher then waits for
//! that much memory, while it holds none. The second read encodes the events into a few large buffers.
//! Watchers with the same request share both reads, which run on their own thread so that they delay no
//! other watcher.

use bytes::Bytes;
use pontoon_proto::pb::mvccpb::Event;
use pontoon_store::mvcc::Versions;
use pontoon_store::state::View;
use pontoon_store::storage;
use prost::encoding::message;
use tokio::time::Instant;

use super::live::{Enqueued, mod_revision};
use super::{Hub, cancel_as_compacted, cancel_as_damaged};
use crate::server::watches::fan_out::{EventBatch, WatchFilter, has_previous};
use crate::server::watches::interval_tree::Keys;
use crate::server::watches::message::{EVENTS, Events, Message};
use crate::server::watches::registry::Registry;

/// Events are concatenated up to this size.
const BUFFER_BYTES: usize = 64 << 10;

/// A read that watchers can share.
#[derive(PartialEq)]
struct LargeRead {
    keys: Keys,
    filter: WatchFilter,
    last: i64,
    /// Whether the watchers have the memory for the events. Otherwise the read only measures them.
    is_reserved: bool,
    /// The read stops beyond this size.
    max_bytes: u64,
}

#[derive(Default)]
struct LargeEvents {
    /// Empty if the events were only measured.
    buffers: Events,
    count: usize,
    /// Their size in a send queue, even if each buffer is a fragment of its own.
    bytes: usize,
}

impl Hub {
    /// Runs one read of a large revision. The result has the same meaning as for [`Hub::catch_up`].
    pub fn read_large(&self, now: Instant) -> storage::Result<bool> {
        let Some((read, numbers)) = next_read(&mut self.lock()) else {
            return Ok(false);
        };
        let was_repairing = self.reader.store().is_repairing();
        let view = self.reader.view();
        if read.filter.next < view.compacted() {
            let mut registry = self.lock();
            numbers
                .into_iter()
                .for_each(|number| cancel_as_compacted(&mut registry, number, view.compacted()));
            return Ok(true);
        }
        match read.run(&view, BUFFER_BYTES.min(self.options.fragment_bytes)) {
            Ok(events) => self.finish_large(&read, numbers, &events, now),
            Err(error) if error.is_repairable() && !was_repairing && !self.reader.store().is_repairing() => {
                let mut registry = self.lock();
                numbers
                    .into_iter()
                    .for_each(|number| cancel_as_damaged(&mut registry, number));
            }
            Err(error) => {
                self.lock()
                    .large
                    .extend(numbers.into_iter().map(|number| (number, read.last)));
                return Err(error);
            }
        }
        Ok(true)
    }

    fn finish_large(&self, read: &LargeRead, numbers: Vec<u64>, events: &LargeEvents, now: Instant) {
        let _delivery = self.lock_delivery();
        let mut registry = self.lock();
        self.recheck_permissions(&mut registry);
        let mut enqueued = Enqueued::default();
        for number in numbers {
            let Some(watcher) = registry.watchers.get_mut(&number) else {
                continue;
            };
            if events.bytes as u64 > read.max_bytes {
                cancel_as_too_large(&mut registry, number, read.last);
                continue;
            }
            if !read.is_reserved {
                watcher.reserve(read.last, events.bytes, self.options.fragment_bytes);
                registry.large.push_back((number, read.last));
                continue;
            }
            let batch = EventBatch {
                first: read.filter.next,
                last: read.last,
                events: events.buffers.clone(),
                bytes: events.bytes,
            };
            if self.enqueue(
                &mut registry,
                number,
                [batch].into(),
                read.last,
                now,
                &mut enqueued,
            ) {
                // Each buffer was counted as one event.
                enqueued.events += (events.count - events.buffers.len()) as u64;
                registry.advance(number, read.last);
                self.catch_up_signal.notify_one();
            } else {
                registry.large.push_back((number, read.last));
            }
        }
        drop(registry);
        self.wake_streams(enqueued);
    }
}

/// Takes the watchers of the next read. Those that already hold memory go first.
fn next_read(registry: &mut Registry) -> Option<(LargeRead, Vec<u64>)> {
    let watchers = &mut registry.watchers;
    registry.large.retain(|(number, _)| watchers.contains_key(number));
    let max_bytes = watchers
        .get(&registry.large.front()?.0)?
        .queue
        .ticket()
        .account()
        .max_memory();
    let mut read_of = |(number, last): &(u64, i64)| {
        let watcher = watchers.get_mut(number)?;
        watcher.is_ready().then(|| LargeRead {
            keys: watcher.keys.clone(),
            filter: watcher.filter,
            last: *last,
            is_reserved: watcher.reservation.is_some(),
            max_bytes,
        })
    };
    let read = registry
        .large
        .iter()
        .filter_map(&mut read_of)
        .min_by_key(|read| !read.is_reserved)?;
    let mut numbers = Vec::new();
    registry.large.retain(|entry| {
        let is_served = read_of(entry).as_ref() == Some(&read);
        numbers.extend(is_served.then_some(entry.0));
        !is_served
    });
    Some((read, numbers))
}

impl LargeRead {
    fn run(&self, view: &View, buffer_bytes: usize) -> storage::Result<LargeEvents> {
        let mut events = LargeEvents::default();
        let mut buffer = Vec::new();
        for found in view.events_from(self.filter.next) {
            let (event, is_damaged) = found?;
            if mod_revision(&event) > self.last || events.bytes as u64 > self.max_bytes {
                break;
            }
            let Some(event) = self.select(view, event, is_damaged)? else {
                continue;
            };
            if buffer.len() + message::encoded_len(EVENTS, &event) > buffer_bytes {
                self.flush(&mut buffer, &mut events);
            }
            message::encode(EVENTS, &event, &mut buffer);
            events.count += 1;
        }
        self.flush(&mut buffer, &mut events);
        Ok(events)
    }

    /// Returns the event as the watchers receive it, if they do.
    fn select(&self, view: &View, mut event: Event, is_damaged: bool) -> storage::Result<Option<Event>> {
        let kv = event.kv.as_ref().filter(|kv| self.keys.contains(&kv.key));
        let Some(kv) = kv.filter(|kv| self.filter.wants(&event, kv.mod_revision)) else {
            return Ok(None);
        };
        if is_damaged {
            return Err(storage::Error::DamagedVersion(kv.mod_revision));
        }
        if self.filter.prev_kv && has_previous(kv) {
            event.prev_kv = view.prev_kv(&kv.key, kv.mod_revision)?;
        }
        Ok(Some(event))
    }

    fn flush(&self, buffer: &mut Vec<u8>, events: &mut LargeEvents) {
        events.bytes += Message::size_of(1, buffer.len());
        if self.is_reserved && !buffer.is_empty() {
            events.buffers.push(Bytes::copy_from_slice(buffer));
        }
        buffer.clear();
    }
}

/// Cancels a watcher whose events up to `revision` exceed the memory pool. Clients recover as they do from a
/// compaction: they list their keys, and watch from there.
pub(super) fn cancel_as_too_large(registry: &mut Registry, number: u64, revision: i64) {
    if let Some(watcher) = registry.watchers.get(&number) {
        let account = watcher.queue.ticket().account();
        tracing::warn!(
            client = account.name(),
            revision,
            limit = account.max_memory(),
            "canceled a watch as compacted, because one revision exceeds the memory for requests: delete keys in smaller batches, or give this member more memory (--memory-limit)"
        );
    }
    cancel_as_compacted(registry, number, revision + 1);
}
