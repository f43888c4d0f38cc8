//! Reads historical events from the store, so that unsynced watchers can catch up.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use parking_lot::MutexGuard;
use pontoon_store::mvcc::{Interest, Revision, Versions};
use pontoon_store::storage;
use tokio::time::Instant;

use super::live::Enqueued;
use super::{Hub, cancel_as_compacted, cancel_as_damaged};
use crate::server::watches::fan_out::{BatchesByWatcher, Deferred, FanOut};
use crate::server::watches::interval_tree::Keys;
use crate::server::watches::registry::{Registry, UnsyncedGroup};
use crate::server::watches::send_queue::Refusal;

/// The amount of history that is read from the store at once, in bytes.
const CATCH_UP_READ_BYTES: usize = 1 << 20;
/// Live delivery is paused during the read for a watcher that is at most this many revisions behind.
/// Otherwise the watcher might never catch up with a busy writer.
const MAX_PAUSED_REVISIONS: i64 = 1000;
/// One revision can be of any size, so live delivery resumes after this long even if the read is not
/// finished.
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// Pauses live delivery for a limited time.
struct LivePause<'a> {
    delivery: Option<MutexGuard<'a, ()>>,
    until: Instant,
}

impl LivePause<'_> {
    fn end_if_due(&mut self) {
        if self.delivery.is_some() && Instant::now() >= self.until {
            self.delivery = None;
        }
    }
}

/// The result of one read for a group of watchers.
struct CatchUpRead {
    batches: BatchesByWatcher,
    /// The watchers that need a damaged version. They are cancelled unless a repair is in progress.
    blocked: BTreeSet<u64>,
    deferred: BTreeMap<u64, Deferred>,
    is_repairing: bool,
    /// The last revision that was read.
    last: i64,
    /// The compacted revision. Watchers that need earlier revisions are cancelled.
    compacted: i64,
}

impl Hub {
    /// Reads one slice of history for unsynced watchers. Returns whether more work may be ready. After a
    /// [repairable](storage::Error::is_repairable) error, some watchers are waiting for the repair.
    pub fn catch_up(&self, now: Instant) -> storage::Result<bool> {
        let mut registry = self.lock();
        let Some(group) = registry.next_unsynced_group() else {
            return Ok(false);
        };
        let is_near = registry.revision - group.first() <= MAX_PAUSED_REVISIONS;
        // The delivery lock must be taken before the registry's lock.
        drop(registry);
        let mut pause = LivePause {
            delivery: is_near.then(|| self.lock_delivery()),
            until: Instant::now() + MAX_PAUSE,
        };
        let read = match self.read(&group, &mut pause) {
            Ok(read) => read,
            Err(error) => {
                // The group has left the queue, so its watchers would otherwise never be served again.
                self.lock().unsynced.extend(group.keys.keys());
                return Err(error);
            }
        };
        let waits_for_repair = read.is_repairing && !read.blocked.is_empty();
        let last = read.last;
        let _delivery = pause.delivery.unwrap_or_else(|| self.lock_delivery());
        self.deliver_past(&mut self.lock(), group, read, now);
        if waits_for_repair {
            // The error makes the caller sleep, instead of reading the damaged version in a busy loop.
            return Err(storage::Error::DamagedVersion(last));
        }
        Ok(true)
    }

    fn read(&self, group: &UnsyncedGroup, pause: &mut LivePause<'_>) -> storage::Result<CatchUpRead> {
        // A repair may begin or end during the read.
        let was_repairing = self.reader.store().is_repairing();
        let view = self.reader.view();
        let compacted = view.compacted();
        let first = group.filters.values().map(|filter| filter.next);
        // Watchers that need compacted revisions get no events: `deliver_past` cancels them.
        let Some(from) = first.filter(|next| *next >= compacted).min() else {
            return Ok(CatchUpRead {
                batches: BatchesByWatcher::default(),
                blocked: BTreeSet::new(),
                deferred: BTreeMap::new(),
                is_repairing: was_repairing,
                last: 0,
                compacted,
            });
        };
        let filter = |number| {
            group
                .filters
                .get(&number)
                .filter(|filter| filter.next >= compacted)
        };
        let mut index = group.index();
        let mut fan_out = FanOut::new(group.keys.len());
        let mut deferred = BTreeMap::new();
        let mut bytes = 0;
        let mut revision = from;
        let mut end = None;
        let ranges = group.keys.values().map(Keys::to_key_range);
        view.scan_events(Revision::end_of(from.max(1) - 1), ranges, &mut |stored| {
            pause.end_if_due();
            let before = std::mem::replace(&mut revision, stored.position.main);
            // A slice ends only between revisions, because a watcher's position is a main revision.
            if revision != before && bytes >= CATCH_UP_READ_BYTES {
                end = Some(revision);
                return Ok(Break(()));
            }
            bytes += stored.cost();
            if stored.is_damaged {
                fan_out.block_watchers_of(&stored.event, &index, &filter);
                return Ok(Continue(Interest::Wanted));
            }
            let event = std::slice::from_ref(&stored.event);
            fan_out.select(event, &index, &filter);
            if !fan_out.has_matches() {
                return Ok(Continue(Interest::Unwanted));
            }
            end = fan_out.encode(event, |kv| view.prev_kv(kv))?;
            while let Some((number, watcher)) = fan_out.deferred.pop_first() {
                // A later event must not reach a watcher that has missed this revision.
                index.remove(&group.keys[&number], number);
                deferred.insert(number, watcher);
            }
            if end.is_some() || deferred.len() == group.keys.len() {
                return Ok(Break(()));
            }
            Ok(Continue(Interest::Wanted))
        })?;
        Ok(CatchUpRead {
            blocked: std::mem::take(&mut fan_out.blocked),
            is_repairing: was_repairing || self.reader.store().is_repairing(),
            batches: fan_out.finish(),
            deferred,
            last: end.map_or(view.revision(), |end| end - 1),
            compacted,
        })
    }

    fn deliver_past(
        &self,
        registry: &mut Registry,
        group: UnsyncedGroup,
        mut read: CatchUpRead,
        now: Instant,
    ) {
        self.recheck_permissions(registry);
        let mut enqueued = Enqueued::default();
        for number in group.keys.into_keys() {
            // The watcher may have been cancelled in the meantime.
            let Some(watcher) = registry.watchers.get_mut(&number) else {
                continue;
            };
            if read.blocked.contains(&number) {
                if read.is_repairing {
                    registry.unsynced.push_back(number);
                } else {
                    cancel_as_damaged(registry, number);
                }
                continue;
            }
            if watcher.filter.next < read.compacted {
                // Clients treat a compact revision of 0 as unset.
                cancel_as_compacted(registry, number, read.compacted.max(1));
                continue;
            }
            if let Some(deferred) = read.deferred.get(&number) {
                registry.defer(number, *deferred);
                continue;
            }
            let batches = read.batches.take(number);
            match self.enqueue(registry, number, batches, read.last, now, &mut enqueued) {
                Ok(()) => registry.advance(number, read.last),
                Err((Refusal::Full, _)) => registry.unsynced.push_back(number),
                // The queue is empty, so a retry would fail again. The stream reads the events itself.
                Err((Refusal::NoMemory, last)) => registry.queue_stored(number, last),
            }
        }
        self.wake_streams(enqueued);
    }
}
