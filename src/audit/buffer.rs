//! Decides which events are logged one by one, which are counted, and which are lost. This module has no I/O and
//! reads no clock.
//!
//! * A change that has succeeded may use all of the buffer, including a part that is reserved for it.
//! * Any other event is *counted* instead of queued if its client has more than [`MAX_FAILURES`] failures in the
//!   current window, or has queued as much as is still free. So no client takes the room of the others.
//! * The counts are logged when the window ends.
//! * An event for which there is no room is lost. The next line states how many were.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use jiff::Timestamp;

use super::event::Client;
use super::{Event, Object, Outcome};

const WINDOW: Duration = Duration::from_secs(10);
const MAX_FAILURES: u32 = 10;
/// The different objects that a client's counts distinguish. Further ones keep only their audited prefix.
const MAX_COUNTED_OBJECTS: usize = 16;
/// The room for all events, and the further room for changes.
const SHARED_BYTES: usize = 2 << 20;
const RESERVED_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Buffer {
    queued: Vec<Event>,
    queued_bytes: usize,
    /// How often the queue has been taken.
    batch: u64,
    clients: BTreeMap<Client, Activity>,
    /// The memory of `clients`.
    table_bytes: usize,
    window_end: Option<Instant>,
    /// The number of lost events, and the time of the first.
    gap: Option<(u64, Timestamp)>,
}

/// One client's events in the current window.
#[derive(Default)]
struct Activity {
    failures: u32,
    /// A batch, and the client's bytes in it.
    queued: (u64, usize),
    counted: Vec<Event>,
}

impl Buffer {
    pub fn add(&mut self, event: Event, now: Instant) {
        let bytes = event.bytes();
        let used = self.queued_bytes + self.table_bytes;
        if event.is_change && event.outcome == Outcome::Ok && used + bytes <= SHARED_BYTES + RESERVED_BYTES {
            return self.enqueue(event);
        }
        let Some(free) = SHARED_BYTES.checked_sub(used + 2 * bytes) else {
            return self.record_loss(1, event.time, now);
        };
        self.window_end.get_or_insert(now + WINDOW);
        let activity = self.clients.entry(client_of(&event)).or_insert_with(|| {
            self.table_bytes += bytes;
            Activity::default()
        });
        if activity.has_turn(&event, self.batch, free) {
            self.enqueue(event);
        } else {
            self.table_bytes += activity.count(event);
        }
    }

    fn enqueue(&mut self, event: Event) {
        self.queued_bytes += event.bytes();
        self.queued.push(event);
    }

    pub fn record_loss(&mut self, count: u64, since: Timestamp, now: Instant) {
        let (total, first) = self.gap.get_or_insert((0, since));
        *total += count;
        *first = since.min(*first);
        self.window_end.get_or_insert(now + WINDOW);
    }

    /// Removes the events that are to be written now.
    pub fn take(&mut self, now: Instant) -> Vec<Event> {
        // A flood from many addresses ends the window early, instead of filling the table.
        if self.window_end.is_some_and(|end| now >= end) || self.table_bytes > SHARED_BYTES / 4 {
            self.end_window();
        }
        // The gap does not cause a write of its own, or a failing output would be retried without a pause.
        if self.has_lines() {
            self.enqueue_gap();
        }
        self.batch += 1;
        self.queued_bytes = 0;
        std::mem::take(&mut self.queued)
    }

    /// Queues the counts.
    pub fn end_window(&mut self) {
        for activity in std::mem::take(&mut self.clients).into_values() {
            activity.counted.into_iter().for_each(|event| self.enqueue(event));
        }
        self.enqueue_gap();
        self.table_bytes = 0;
        self.window_end = None;
    }

    fn enqueue_gap(&mut self) {
        if let Some((count, time)) = self.gap.take() {
            let gap = Event::of_cluster("Audit.Gap", Object::default(), Outcome::Lost);
            self.enqueue(Event { count, time, ..gap });
        }
    }

    pub fn has_lines(&self) -> bool {
        !self.queued.is_empty()
    }

    /// When [`Buffer::take`] must be called next, even without new events.
    pub fn window_end(&self) -> Option<Instant> {
        self.window_end
    }
}

/// All unknown names count as one client, because a flood could use a new one for each login.
fn client_of(event: &Event) -> Client {
    let mut client = event.client.clone();
    if !event.is_known_user {
        client.user.clear();
    }
    client
}

impl Activity {
    /// Whether the event is logged by itself, while the buffer has this many bytes free.
    fn has_turn(&mut self, event: &Event, batch: u64, free: usize) -> bool {
        if matches!(event.outcome, Outcome::Denied(_) | Outcome::Failed(_)) {
            self.failures = self.failures.saturating_add(1);
            if self.failures > MAX_FAILURES {
                return false;
            }
        }
        let queued = if self.queued.0 == batch { self.queued.1 } else { 0 };
        if queued > free {
            return false;
        }
        self.queued = (batch, queued + event.bytes());
        true
    }

    /// Returns the memory that this has taken.
    fn count(&mut self, mut event: Event) -> usize {
        if self.counted.len() >= MAX_COUNTED_OBJECTS && self.count_of(&event).is_none() {
            event.client = client_of(&event);
            event.object.keep_only("prefix");
        }
        if let Some(count) = self.count_of(&event) {
            *count += 1;
            return 0;
        }
        self.counted.push_mut(event).bytes()
    }

    fn count_of(&mut self, event: &Event) -> Option<&mut u64> {
        let is_same = |it: &&mut Event| {
            (&it.client, &it.action, &it.object, it.outcome)
                == (&event.client, &event.action, &event.object, event.outcome)
        };
        self.counted.iter_mut().find(is_same).map(|it| &mut it.count)
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::error::Error;

    use super::*;

    fn read(address: &str, user: &str, key: usize) -> Event {
        let mut event = Event::of_cluster("KV.Range", Object::of("key", key.to_string()), Outcome::Ok);
        event.client.address = address.to_string();
        event.client.user = user.to_string();
        event.is_change = false;
        event
    }

    fn failed_login(address: &str, user: &str) -> Event {
        Event {
            outcome: Outcome::Denied(Error::AuthFailed),
            is_known_user: user == "alice",
            ..read(address, user, 0)
        }
    }

    fn total(events: &[Event]) -> u64 {
        events.iter().map(|event| event.count).sum()
    }

    #[test]
    fn flood_of_failures_is_counted_and_hides_no_other_client() {
        let (mut buffer, now) = (Buffer::default(), Instant::now());
        (0..100_000).for_each(|number| buffer.add(failed_login("a", &number.to_string()), now));
        buffer.add(failed_login("a", "alice"), now);
        buffer.add(failed_login("b", "mallory"), now);
        let first = buffer.take(now);
        let users = Vec::from_iter(first.iter().map(|event| event.client.user.as_str()));
        assert_eq!(users[9..], ["9", "alice", "mallory"]);
        assert!(buffer.take(now + WINDOW / 2).is_empty());
        let counts = buffer.take(now + WINDOW);
        assert_eq!((counts.len(), total(&counts)), (MAX_COUNTED_OBJECTS + 1, 99_990));
        assert_eq!(buffer.window_end(), None);
    }

    #[test]
    fn counts_keep_the_audited_prefix() {
        let (mut buffer, now) = (Buffer::default(), Instant::now());
        let denied = |object| Event {
            object,
            outcome: Outcome::Denied(Error::PermissionDenied),
            ..read("a", "bob", 0)
        };
        (0..100).for_each(|key| buffer.add(denied(Object::of("key", key.to_string())), now));
        let prefix = Object::of("prefix", "secrets/");
        buffer.add(denied(prefix.clone().with("key", "secrets/db")), now);
        assert!(
            buffer
                .take(now + WINDOW)
                .iter()
                .any(|event| event.object == prefix)
        );
    }

    #[test]
    fn flood_of_reads_leaves_room_for_other_clients_while_the_output_is_stalled() {
        let (mut buffer, now) = (Buffer::default(), Instant::now());
        (0..100_000).for_each(|key| buffer.add(read("a", "flood", key), now));
        (0..1000).for_each(|key| buffer.add(read("a", "alice", key), now));
        let events = buffer.take(now + WINDOW);
        let of_alice = events.iter().filter(|event| event.client.user == "alice");
        assert_eq!((of_alice.count(), total(&events)), (1000, 101_000));
    }

    #[test]
    fn full_buffer_keeps_changes_and_reports_its_gap() {
        let (mut buffer, now) = (Buffer::default(), Instant::now());
        (0..100_000).for_each(|number| buffer.add(failed_login(&number.to_string(), ""), now));
        let change = || Event::of_cluster("Auth.UserAdd", Object::default(), Outcome::Ok);
        (0..1000).for_each(|_| buffer.add(change(), now));
        assert!(buffer.queued_bytes + buffer.table_bytes <= SHARED_BYTES + RESERVED_BYTES);
        let events = buffer.take(now);
        let changes = events.iter().filter(|event| event.action == "Auth.UserAdd");
        assert_eq!((changes.count(), total(&events)), (1000, 101_000));
        assert_eq!(events.last().map(|event| event.outcome), Some(Outcome::Lost));
    }

    #[test]
    fn flood_from_many_addresses_loses_nothing_while_the_output_keeps_up() {
        let (mut buffer, now) = (Buffer::default(), Instant::now());
        for number in 0..50_000 {
            buffer.add(failed_login(&number.to_string(), ""), now);
            assert_eq!(buffer.take(now).len(), 1);
        }
    }
}
