//! Passes changes from apply to the watch hub, in order, once they are visible to readers.
//!
//! Apply never waits for the hub. If the queue is full, its items are replaced by a [`FeedItem::Gap`]. The
//! same happens when a snapshot is installed, as that applies no commands. After a gap, the hub reads the
//! missed changes from the store.
//!
//! ```text
//!   apply    3   4   5 … 900 (queue full)   901
//!   hub      3   gap up to 900, read from the store   901
//! ```
//!
//! While there are no watchers, no changes are read, only the newest revision is queued, and the hub sleeps.
//! The first watcher starts with a gap.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use pontoon_proto::pb::mvccpb::Event;
use pontoon_store::state::{Changes, View};
use tokio::sync::Notify;

/// The approximate size limit of the queued events, in bytes. Keys and values are shared with the store, so
/// the queue itself costs only the per-event overhead.
const MAX_BYTES: usize = 16 << 20;
/// The approximate size of an event, excluding its key and value.
const EVENT_OVERHEAD: usize = 200;

/// Revisions that were just published.
#[derive(Debug, Clone, Copy, Default)]
pub struct NewRevisions {
    first: i64,
    last: i64,
    /// The number of keys put and deleted in these revisions.
    pub change_count: usize,
}

impl NewRevisions {
    /// Adds a command that produced `revision`. Does nothing if the command changed no keys.
    pub fn add(&mut self, revision: i64, change_count: usize) {
        if change_count == 0 {
            return;
        }
        if self.change_count == 0 {
            self.first = revision;
        } else {
            assert_eq!(
                revision,
                self.last + 1,
                "each entry that changes keys creates the next revision"
            );
        }
        self.last = revision;
        self.change_count += change_count;
    }
}

/// An item that the hub receives.
#[derive(Debug)]
pub enum FeedItem {
    /// All changes since the previous item, and a view of the store after them. The view retains data that a
    /// later compaction removes, such as previous key-value pairs.
    Changes(Changes, View),
    /// The store is at this revision, and the changes up to it were skipped.
    Gap(i64),
}

/// The queue between apply and the hub, its only consumer. Clones share it.
#[derive(Clone, Default)]
pub struct ChangeFeed {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    wakeup: Notify,
    compaction: Notify,
}

#[derive(Default)]
struct Queue {
    /// Whether the hub is running.
    open: bool,
    /// Whether there are watchers.
    has_watchers: bool,
    items: VecDeque<FeedItem>,
    bytes: usize,
}

impl Queue {
    /// Replaces all items by a gap. The caller should drop the returned items after it has unlocked the
    /// queue.
    fn replace_by_gap(&mut self, revision: i64) -> VecDeque<FeedItem> {
        self.bytes = EVENT_OVERHEAD;
        std::mem::replace(&mut self.items, VecDeque::from([FeedItem::Gap(revision)]))
    }
}

impl FeedItem {
    fn revision(&self) -> i64 {
        match self {
            FeedItem::Changes(changes, _) => changes.last,
            FeedItem::Gap(revision) => *revision,
        }
    }
}

fn size(events: &[Event]) -> usize {
    let pair = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len());
    events.iter().map(|event| EVENT_OVERHEAD + pair(event)).sum()
}

impl ChangeFeed {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.shared.queue.lock()
    }

    /// Queues the changes of newly published revisions. `view` creates a view of the store after them.
    pub fn publish(&self, new: NewRevisions, view: impl FnOnce() -> View) {
        // Reading the changes delays apply, so it is skipped if they would be dropped anyway.
        let least = new.change_count.saturating_mul(EVENT_OVERHEAD);
        let is_wanted = {
            let queue = self.queue();
            queue.open && queue.has_watchers && queue.bytes.saturating_add(least) <= MAX_BYTES
        };
        if !is_wanted {
            return self.publish_gap(new.last);
        }
        let view = view();
        // If the store can't be read, the hub hits the same error when it fills the gap.
        let Ok(changes) = view.changes(new.first, new.change_count) else {
            return self.publish_gap(new.last);
        };
        let mut queue = self.queue();
        let bytes = queue.bytes + EVENT_OVERHEAD + size(&changes.events);
        // The first check did not count keys and values, and the last watcher may have left while the queue
        // was unlocked.
        if bytes > MAX_BYTES || !queue.has_watchers {
            drop(queue);
            return self.publish_gap(new.last);
        }
        debug_assert!(
            queue.items.back().is_none_or(|item| item.revision() < new.first),
            "each revision must be queued at most once, in order"
        );
        queue.bytes = bytes;
        queue.items.push_back(FeedItem::Changes(changes, view));
        drop(queue);
        self.shared.wakeup.notify_one();
    }

    /// Replaces everything that is queued by a gap up to `revision`.
    pub fn publish_gap(&self, revision: i64) {
        let mut queue = self.queue();
        if !queue.open {
            return;
        }
        let dropped = queue.replace_by_gap(revision);
        let has_watchers = queue.has_watchers;
        drop(queue);
        drop(dropped);
        if has_watchers {
            self.shared.wakeup.notify_one();
        }
    }

    /// Reports a compaction, after the changes that precede it have been queued.
    pub fn publish_compaction(&self) {
        self.shared.compaction.notify_one();
    }

    /// Waits for a compaction since the last call. Cancel-safe.
    pub async fn compacted(&self) {
        self.shared.compaction.notified().await;
    }

    /// Sets whether there are watchers. Changes are queued once there is a watcher, preceded by a gap if
    /// anything changed earlier.
    pub fn set_has_watchers(&self, has_watchers: bool) {
        let mut queue = self.queue();
        let is_first = has_watchers && !queue.has_watchers;
        queue.has_watchers = has_watchers;
        let newest = queue.items.back().map(FeedItem::revision);
        // The queued items will never be consumed, and their views would block garbage collection.
        let dropped = match newest {
            Some(newest) if !has_watchers => queue.replace_by_gap(newest),
            _ => VecDeque::new(),
        };
        drop(queue);
        drop(dropped);
        // A gap that was queued without watchers did not wake the hub.
        if is_first && newest.is_some() {
            self.shared.wakeup.notify_one();
        }
    }

    /// Called when the hub starts. From now on, changes are queued for [`ChangeFeed::next`].
    pub fn open(&self) {
        self.queue().open = true;
    }

    /// Waits for the next item. Cancel-safe.
    pub async fn next(&self) -> FeedItem {
        loop {
            match self.take() {
                Some(item) => return item,
                None => self.shared.wakeup.notified().await,
            }
        }
    }

    /// Takes the next item, if there is one and there are watchers.
    fn take(&self) -> Option<FeedItem> {
        let mut queue = self.queue();
        if !queue.has_watchers {
            return None;
        }
        let item = queue.items.pop_front()?;
        queue.bytes -= match &item {
            FeedItem::Changes(changes, _) => EVENT_OVERHEAD + size(&changes.events),
            FeedItem::Gap(_) => EVENT_OVERHEAD,
        };
        assert_eq!(
            queue.items.is_empty(),
            queue.bytes == 0,
            "the queue's size must be the sum of its items"
        );
        Some(item)
    }

    /// Called when the hub stops.
    pub fn close(&self) {
        *self.queue() = Queue::default();
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use bytes::Bytes;
    use pontoon_proto::pb::etcdserverpb::PutRequest;
    use pontoon_proto::pb::pontoon::command::Command;
    use pontoon_proto::pb::pontoon::command::command::Op;
    use pontoon_store::state::{EntryPosition, Options, State};
    use pontoon_store::storage::MemoryEngine;

    use super::*;

    /// A state whose puts are published to a feed.
    struct World {
        state: State,
        feed: ChangeFeed,
    }

    /// A [`FeedItem`] reduced to its revisions.
    #[derive(Debug, PartialEq)]
    enum Item {
        Changes(Vec<i64>),
        Gap(i64),
    }

    impl World {
        fn new() -> World {
            let (state, _) = State::open(Arc::new(MemoryEngine::default()), Options::small()).unwrap();
            let feed = ChangeFeed::default();
            World { state, feed }
        }

        /// Puts a value of this length. The first put has revision 2.
        fn put(&mut self, length: usize) {
            let put = PutRequest {
                key: Bytes::from_static(b"key"),
                value: vec![0; length].into(),
                ..PutRequest::default()
            };
            let command = Command {
                header: None,
                op: Some(Op::Put(put)),
            };
            let position = EntryPosition { term: 1, index: 1 };
            let outcome = self.state.apply(position, &command).unwrap();
            self.state.publish(Bytes::new());
            let mut new = NewRevisions::default();
            new.add(outcome.revision, outcome.change_count);
            self.feed.publish(new, || self.state.reader().view());
        }

        fn next(&self) -> Option<Item> {
            let main = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            self.feed.take().map(|item| match item {
                FeedItem::Changes(changes, _) => Item::Changes(changes.events.iter().map(main).collect()),
                FeedItem::Gap(revision) => Item::Gap(revision),
            })
        }
    }

    #[test]
    fn changes_are_queued_in_order_while_the_feed_is_open() {
        let mut world = World::new();
        world.put(1);
        world.feed.open();
        world.feed.set_has_watchers(true);
        world.put(1);
        world.put(1);
        assert_eq!(world.next(), Some(Item::Changes(vec![3])));
        assert_eq!(world.next(), Some(Item::Changes(vec![4])));
        assert_eq!(world.next(), None);
        world.feed.close();
        world.put(1);
        assert_eq!(world.next(), None);
    }

    #[test]
    fn without_watchers_only_the_revision_is_kept() {
        let mut world = World::new();
        world.feed.open();
        world.put(1);
        world.put(1);
        assert_eq!(world.next(), None);
        world.feed.set_has_watchers(true);
        world.put(1);
        assert_eq!(world.next(), Some(Item::Gap(3)));
        assert_eq!(world.next(), Some(Item::Changes(vec![4])));
        world.put(1);
        world.feed.set_has_watchers(false);
        assert_eq!(world.next(), None);
        world.put(1);
        world.feed.set_has_watchers(true);
        assert_eq!(world.next(), Some(Item::Gap(6)));
        assert_eq!(world.next(), None);
    }

    #[test]
    fn queued_changes_are_dropped_with_the_last_watcher() {
        let mut world = World::new();
        world.feed.open();
        world.feed.set_has_watchers(true);
        world.put(1);
        world.put(1);
        world.feed.set_has_watchers(false);
        assert_matches!(world.feed.queue().items.make_contiguous(), [FeedItem::Gap(3)]);
        world.feed.set_has_watchers(true);
        assert_eq!(world.next(), Some(Item::Gap(3)));
    }

    #[test]
    fn a_full_queue_is_replaced_by_a_gap() {
        let mut world = World::new();
        world.feed.open();
        world.feed.set_has_watchers(true);
        for _ in 2..7 {
            world.put(MAX_BYTES / 4);
        }
        assert_eq!(world.next(), Some(Item::Gap(5)));
        assert_eq!(world.next(), Some(Item::Changes(vec![6])));
        world.put(MAX_BYTES / 2);
        world.feed.publish_gap(9);
        assert_eq!(world.next(), Some(Item::Gap(9)));
        assert_eq!(world.next(), None);
        assert_eq!(world.feed.queue().bytes, 0);
    }
}
