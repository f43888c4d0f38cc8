//! Tests that drive the hub step by step, without threads.

mod memory;
mod random;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::request_op::Request;
use pontoon_proto::pb::etcdserverpb::watch_create_request::FilterType;
use pontoon_proto::pb::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, WatchCreateRequest,
    WatchResponse,
};
use pontoon_proto::pb::mvccpb::event::EventType;
use pontoon_proto::pb::mvccpb::{Event, KeyValue};
use pontoon_proto::pb::pontoon::command::Command;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_store::state::{self, Changes, EntryPosition, Persister, State, View};
use pontoon_store::storage::{Engine, MemoryEngine};
use tokio::time::Instant;

use super::hub::{Hub, Options, Owner};
use super::send_queue::{Messages, SendQueue};
use crate::admission::{Account, Admission, Ticket};
use crate::raft::apply::change_feed::{ChangeFeed, FeedItem};
use crate::server::credentials::Caller;

const PROGRESS: Duration = Duration::from_secs(600);
const FRAGMENT: usize = 2000;

/// A state, a hub on top of it, and the changes that have not been dispatched to the hub yet.
struct World {
    state: State,
    engine: Arc<dyn Engine>,
    persister: Persister,
    hub: Hub,
    admission: Arc<Admission>,
    undispatched: VecDeque<(Changes, View)>,
    /// All events so far, with their previous key-value pairs.
    past: Vec<Event>,
    now: Instant,
}

fn small() -> state::Options {
    state::Options {
        recent_bytes: 3000,
        cache_bytes: 2000,
        encoded_range_bytes: 2000,
        ..state::Options::small()
    }
}

impl World {
    fn new() -> World {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
        let (state, _) = State::open(engine.clone(), small()).unwrap();
        let options = Options {
            progress_interval: PROGRESS,
            fragment_bytes: FRAGMENT,
        };
        World {
            persister: state.persister(),
            hub: Hub::new(state.reader(), ChangeFeed::default(), Default::default(), options),
            state,
            engine,
            undispatched: VecDeque::new(),
            past: Vec::new(),
            admission: Arc::default(),
            now: Instant::now(),
        }
    }

    /// Applies and publishes one command, without dispatching its events to the hub yet.
    fn apply(&mut self, op: Op) -> i64 {
        let before = self.reader_state();
        let command = Command {
            header: None,
            op: Some(op),
        };
        let outcome = self
            .state
            .apply(EntryPosition { term: 1, index: 1 }, &command)
            .unwrap();
        self.state.publish(Bytes::from_static(b"mark"));
        let with_previous = |event: &Event| {
            let kv = event.kv.as_ref().unwrap();
            let is_creation = kv.create_revision == kv.mod_revision;
            Event {
                prev_kv: before.get(&kv.key).filter(|_| !is_creation).cloned(),
                ..event.clone()
            }
        };
        if outcome.change_count > 0 {
            let view = self.state.reader().view();
            let changes = view.changes(outcome.revision, 0).unwrap();
            self.past.extend(changes.events.iter().map(with_previous));
            self.undispatched.push_back((changes, view));
        }
        outcome.revision
    }

    fn reader_state(&self) -> BTreeMap<Bytes, KeyValue> {
        let mut state = BTreeMap::new();
        for event in &self.past {
            let kv = event.kv.clone().unwrap();
            match event.r#type() {
                EventType::Put => state.insert(kv.key.clone(), kv),
                EventType::Delete => state.remove(&kv.key),
            };
        }
        state
    }

    fn put(&mut self, key: &str, value: &str) -> i64 {
        self.apply(Op::Put(put(key, value.as_bytes().to_vec())))
    }

    fn delete(&mut self, key: &str) -> i64 {
        self.apply(Op::DeleteRange(DeleteRangeRequest {
            key: bytes(key),
            ..DeleteRangeRequest::default()
        }))
    }

    fn compact(&mut self, revision: i64) {
        self.apply(Op::Compact(CompactionRequest {
            revision,
            physical: false,
        }));
    }

    /// Dispatches the changes of one command to the hub, if there are any.
    fn dispatch(&mut self) {
        if let Some((changes, view)) = self.undispatched.pop_front() {
            self.hub
                .dispatch(FeedItem::Changes(changes, view), self.now)
                .unwrap();
        }
    }

    /// Dispatches all changes, and lets unsynced watchers catch up as far as there is space.
    fn deliver_all(&mut self) {
        while !self.undispatched.is_empty() {
            self.dispatch();
        }
        while self.hub.catch_up(self.now).unwrap() {}
    }

    fn open(&self) -> Client {
        let (stream, queue) = self
            .hub
            .open(Ticket::new(Account::open(&self.admission, "client")));
        Client { stream, queue }
    }

    /// Opens a stream, and creates these watchers on it.
    fn open_with(&self, requests: impl IntoIterator<Item = WatchCreateRequest>) -> Client {
        let client = self.open();
        for request in requests {
            self.create(&client, request);
        }
        client
    }

    fn create(&self, client: &Client, request: WatchCreateRequest) {
        let owner = Owner::from(&Caller::default());
        let memory = client.queue.ticket().account().no_memory();
        self.hub
            .create(client.stream, Ok((owner, memory)), &request, self.now);
    }
}

struct Client {
    stream: u64,
    queue: Arc<SendQueue>,
}

impl Client {
    /// Takes all responses that have arrived.
    fn take(&self) -> Vec<WatchResponse> {
        std::iter::from_fn(|| self.take_one()).collect()
    }

    fn take_one(&self) -> Option<WatchResponse> {
        let taken = try_take(&self.queue)?.ok()?;
        taken.into_iter().next().map(super::Message::into_response)
    }

    /// Takes all responses that have arrived, as short summaries: watch id, content and revision.
    fn received(&self) -> Vec<String> {
        self.take().iter().map(short).collect()
    }
}

/// The next message, if there is one.
fn try_take(queue: &SendQueue) -> Option<Result<Messages, Error>> {
    match queue.poll_take(&Context::from_waker(Waker::noop()), 1) {
        Poll::Ready(outcome) => Some(outcome),
        Poll::Pending => None,
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn put(key: &str, value: Vec<u8>) -> PutRequest {
    PutRequest {
        key: bytes(key),
        value: value.into(),
        ..PutRequest::default()
    }
}

fn watch(key: &str, range_end: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: bytes(key),
        range_end: bytes(range_end),
        start_revision,
        ..WatchCreateRequest::default()
    }
}

fn with_prev_kv(request: WatchCreateRequest) -> WatchCreateRequest {
    WatchCreateRequest {
        prev_kv: true,
        ..request
    }
}

fn revision(response: &WatchResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

/// `0 created @3`, `0 +a=1 -b @7`, `1 canceled, compacted 5 @0`.
fn short(response: &WatchResponse) -> String {
    let mut words = vec![response.watch_id.to_string()];
    let mut append_if = |is: bool, what: String| {
        if is {
            words.push(what);
        }
    };
    append_if(response.created, "created".to_string());
    append_if(response.canceled, "canceled".to_string());
    append_if(
        response.compact_revision != 0,
        format!("compacted {}", response.compact_revision),
    );
    append_if(
        !response.cancel_reason.is_empty(),
        format!("({})", response.cancel_reason),
    );
    append_if(response.fragment, "fragment".to_string());
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    for event in &response.events {
        let kv = event.kv.as_ref().unwrap();
        let before = event
            .prev_kv
            .as_ref()
            .map_or(String::new(), |kv| format!("<{}", text(&kv.value)));
        match event.r#type() {
            EventType::Put => words.push(format!("+{}={}{before}", text(&kv.key), text(&kv.value))),
            EventType::Delete => words.push(format!("-{}{before}", text(&kv.key))),
        }
    }
    words.push(format!("@{}", revision(response)));
    words.join(" ")
}

#[test]
fn live_events_reach_the_watchers_of_their_keys() {
    let mut world = World::new();
    let client = world.open_with([watch("a", "", 0), watch("a", "c", 0)]);
    world.put("a", "1");
    world.put("b", "2");
    world.put("c", "3");
    world.delete("a");
    world.deliver_all();
    assert_eq!(
        client.received(),
        [
            "0 created @1",
            "1 created @1",
            "0 +a=1 @2",
            "1 +a=1 @2",
            "1 +b=2 @3",
            "0 -a @5",
            "1 -a @5"
        ]
    );
}

#[test]
fn watcher_replays_history_then_receives_live_events() {
    let mut world = World::new();
    for value in ["1", "2", "3"] {
        world.put("a", value);
    }
    let client = world.open_with([watch("a", "", 3)]);
    assert_eq!(client.received(), ["0 created @4"]);
    // The store is ahead of the dispatched changes, and no event may be delivered twice.
    world.put("a", "4");
    assert!(world.hub.catch_up(world.now).unwrap());
    assert_eq!(client.received(), ["0 +a=2 +a=3 +a=4 @5"]);
    world.deliver_all();
    world.put("a", "5");
    world.deliver_all();
    assert_eq!(client.received(), ["0 +a=5 @6"]);
}

/// Such a watcher reads the history of its keys, but its queue never fills.
fn without_puts(request: WatchCreateRequest) -> WatchCreateRequest {
    WatchCreateRequest {
        filters: vec![FilterType::Noput.into()],
        ..request
    }
}

#[test]
fn nearly_synced_watcher_does_not_wait_for_lagging_one() {
    let mut world = World::new();
    for _ in 0..40 {
        world.put("a", &"long".repeat(25_000));
    }
    let last = world.put("b", "1");
    world.deliver_all();
    // Versions in memory would all be read in one slice.
    world.persister.save().unwrap();
    let _far = world.open_with([without_puts(watch("a", "", 2))]);
    let near = world.open_with([watch("b", "", last)]);
    for _ in 0..2 {
        assert!(world.hub.catch_up(world.now).unwrap(), "some watchers lag");
    }
    assert_eq!(near.received().last(), Some(&format!("0 +b=1 @{last}")));
}

#[test]
fn resumed_watchers_share_one_sweep_of_the_history() {
    let mut world = World::new();
    for _ in 0..200 {
        world.put("busy", &"long".repeat(25_000));
    }
    world.delete("busy");
    world.deliver_all();
    world.persister.save().unwrap();
    let reads_for = |watchers: i64| {
        let client = world.open();
        (0..watchers).for_each(|n| world.create(&client, without_puts(watch("busy", "", 2 + n * 111 % 199))));
        client.take();
        let reads = (0..)
            .take_while(|_| world.hub.catch_up(world.now).unwrap())
            .count();
        assert_eq!(client.take().len() as i64, watchers);
        reads
    };
    let one = reads_for(1);
    let many = reads_for(100);
    assert!(
        one >= 15 && many <= 2 * one,
        "{one} reads for one watcher, and {many} for 100"
    );
}

#[test]
fn watchers_beyond_one_group_are_served_by_the_next_read() {
    let mut world = World::new();
    world.put("a", "1");
    let client = world.open_with((0..17_000).map(|_| watch("a", "", 2)));
    client.take();
    for events in [16_384, 17_000] {
        assert!(world.hub.catch_up(world.now).unwrap());
        assert_eq!(world.hub.counts().pending, events);
        assert_eq!(world.hub.counts().unsynced, 17_000 - events);
    }
}

#[test]
fn a_future_watch_waits_for_its_revision() {
    let mut world = World::new();
    let client = world.open_with([watch("a", "", 4)]);
    for value in ["1", "2", "3", "4"] {
        world.put("a", value);
    }
    world.deliver_all();
    assert_eq!(client.received(), ["0 created @1", "0 +a=3 @4", "0 +a=4 @5"]);
}

#[test]
fn watch_without_revision_starts_after_current_revision() {
    let mut world = World::new();
    let client = world.open();
    world.put("a", "1");
    // Not dispatched yet, but reads see it.
    world.create(&client, watch("a", "", 0));
    world.deliver_all();
    assert_eq!(client.received(), ["0 created @2"]);
}

#[test]
fn watch_is_cancelled_only_below_compacted_revision() {
    let mut world = World::new();
    world.put("a", "1");
    world.delete("a");
    world.put("b", "2");
    world.compact(3);
    world.persister.save().unwrap();
    while world.persister.gc_step(10).unwrap() {}
    let client = world.open_with([watch("", "\0", 2), watch("", "\0", 3), watch("", "\0", -1)]);
    world.deliver_all();
    let reason = Error::Compacted.text();
    assert_eq!(
        client.received(),
        [
            "0 created @4".to_string(),
            "1 created @4".to_string(),
            format!("-1 created canceled ({reason}) @4"),
            "0 canceled compacted 3 @0".to_string(),
            "1 -a +b=2 @4".to_string(),
        ]
    );
}

#[test]
fn watch_id_is_client_chosen_or_next_free() {
    let mut world = World::new();
    let client = world.open();
    let with_id = |watch_id| WatchCreateRequest {
        watch_id,
        ..watch("a", "", 0)
    };
    for id in [1, 0, 0, 7, 7, 0] {
        world.create(&client, with_id(id));
    }
    world.hub.cancel(client.stream, 1);
    world.hub.cancel(client.stream, 99);
    world.create(&client, with_id(1));
    world.create(&client, watch("b", "a", 0));
    world.create(&client, with_id(0));
    world.deliver_all();
    assert_eq!(
        client.received(),
        [
            "1 created @1",
            "0 created @1",
            "2 created @1",
            "7 created @1",
            "-1 created canceled (mvcc: duplicate watch ID provided on the WatchStream) @1",
            "3 created @1",
            "1 canceled @1",
            "1 created @1",
            "-1 created canceled (mvcc: watcher range is empty) @1",
            "4 created @1",
        ]
    );
}

#[test]
fn cancelled_watcher_receives_no_more_events() {
    let mut world = World::new();
    let client = world.open();
    world.put("a", "1");
    world.create(&client, watch("a", "", 1));
    world.create(&client, watch("a", "", 0));
    world.hub.cancel(client.stream, 0);
    world.put("a", "2");
    world.deliver_all();
    world.hub.cancel(client.stream, 1);
    world.put("a", "3");
    world.deliver_all();
    let responses = client.received();
    assert_eq!(responses[..3], ["0 created @2", "1 created @2", "0 canceled @2"]);
    assert_eq!(responses[3..], ["1 +a=2 @3", "1 canceled @3"]);
}

#[test]
fn filters_drop_events_and_prev_kv_is_included() {
    let mut world = World::new();
    let client = world.open();
    let create = |filters: Vec<i32>, prev_kv| WatchCreateRequest {
        filters,
        prev_kv,
        ..watch("a", "", 0)
    };
    world.create(&client, create(vec![0], false));
    world.create(&client, create(vec![1], true));
    world.create(&client, create(vec![0, 1], true));
    world.put("a", "1");
    world.put("a", "2");
    world.delete("a");
    world.deliver_all();
    assert_eq!(client.received()[3..], ["1 +a=1 @2", "1 +a=2<1 @3", "0 -a @4"]);
    world.create(&client, with_prev_kv(watch("a", "", 2)));
    world.compact(3);
    world.deliver_all();
    assert_eq!(client.received()[1..], ["3 canceled compacted 3 @0"]);
    world.create(&client, with_prev_kv(watch("a", "", 3)));
    world.deliver_all();
    assert_eq!(
        client.received()[1..],
        ["4 +a=2 -a<2 @4"],
        "the key-value pair at revision 2 is compacted"
    );
}

#[test]
fn progress_is_reported_once_everything_is_delivered() {
    let mut world = World::new();
    let client = world.open();
    world.hub.progress(client.stream);
    assert_eq!(client.received().len(), 0, "no watcher");
    world.put("a", "1");
    world.create(&client, watch("a", "", 1));
    world.hub.progress(client.stream);
    assert_eq!(client.received(), ["0 created @2"], "one watcher is unsynced");
    world.deliver_all();
    world.hub.progress(client.stream);
    assert_eq!(client.received(), ["0 +a=1 @2", "-1 @2"]);
    world.put("b", "1");
    world.hub.progress(client.stream);
    world.deliver_all();
    world.hub.progress(client.stream);
    assert_eq!(
        client.received(),
        ["-1 @2", "-1 @3"],
        "progress covers only delivered events"
    );
}

#[test]
fn idle_watchers_get_progress_notifications() {
    let mut world = World::new();
    let client = world.open();
    let create = |start| WatchCreateRequest {
        progress_notify: true,
        ..watch("a", "", start)
    };
    world.create(&client, create(0));
    world.create(&client, create(100));
    world.create(&client, watch("a", "", 0));
    client.take();
    let pass = |world: &mut World, part: f64| {
        world.now += PROGRESS.mul_f64(part);
        world.hub.tick(world.now);
        client.received()
    };
    assert_eq!(pass(&mut world, 0.9).len(), 0);
    assert_eq!(pass(&mut world, 0.2), ["0 @1"], "within 110% of the interval");
    assert_eq!(pass(&mut world, 0.9).len(), 0);
    world.put("a", "1");
    world.deliver_all();
    assert_eq!(pass(&mut world, 0.2), ["0 +a=1 @2", "2 +a=1 @2"]);
    assert_eq!(pass(&mut world, 0.7).len(), 0, "the watcher was not idle");
    world.put("b", "1");
    world.deliver_all();
    assert_eq!(pass(&mut world, 0.3), ["0 @3"]);
}

#[test]
fn slow_client_blocks_no_others_and_misses_no_events() {
    let mut world = World::new();
    let slow = world.open();
    let quick = world.open();
    for client in [&slow, &quick] {
        world.create(client, watch("", "\0", 0));
        world.create(client, watch("none", "", 0));
        client.take();
    }
    let mut expected = Vec::new();
    for number in 0..40 {
        let value = vec![b'x'; 100_000];
        let revision = world.apply(Op::Put(put(&number.to_string(), value)));
        world.deliver_all();
        expected.push(revision);
        assert_eq!(quick.take().len(), 1);
    }
    world.hub.progress(slow.stream);
    let mut seen = Vec::new();
    loop {
        let more = slow.take();
        if more.is_empty() {
            break;
        }
        let bytes: usize = more.iter().map(prost::Message::encoded_len).sum();
        assert!(bytes < 2 << 20, "{bytes} bytes were queued");
        for response in more {
            assert_eq!(response.watch_id, 0, "no progress is claimed");
            seen.extend(
                response
                    .events
                    .iter()
                    .map(|event| event.kv.as_ref().unwrap().mod_revision),
            );
        }
        world.deliver_all();
    }
    assert_eq!(seen, expected);
    world.hub.progress(slow.stream);
    assert_eq!(slow.received(), ["-1 @41"]);
}

#[test]
fn a_slow_client_is_cancelled_if_its_revision_is_compacted() {
    let mut world = World::new();
    let client = world.open_with([watch("a", "", 0)]);
    for _ in 0..20 {
        world.apply(Op::Put(put("a", vec![b'x'; 100_000])));
        world.deliver_all();
    }
    world.compact(21);
    let mut responses = client.take();
    world.deliver_all();
    responses.extend(client.take());
    let last = responses.last().unwrap();
    assert_eq!(short(last), "0 canceled compacted 21 @0");
    assert!(responses.len() < 20);
}

#[test]
fn large_revisions_are_fragmented_on_request() {
    let mut world = World::new();
    let fragmented = WatchCreateRequest {
        fragment: true,
        ..watch("", "\0", 0)
    };
    let client = world.open_with([watch("", "\0", 0), fragmented]);
    client.take();
    let op = |number: usize| RequestOp {
        request: Some(Request::RequestPut(put(&number.to_string(), vec![b'x'; 500]))),
    };
    world.apply(Op::Txn(TxnRequest {
        success: (0..10).map(op).collect(),
        ..TxnRequest::default()
    }));
    world.deliver_all();
    let responses = client.take();
    let shape: Vec<_> = responses
        .iter()
        .map(|r| (r.watch_id, r.events.len(), r.fragment))
        .collect();
    assert_eq!(
        shape,
        [
            (0, 10, false),
            (1, 3, true),
            (1, 3, true),
            (1, 3, true),
            (1, 1, false)
        ]
    );
}

/// Kubernetes depends on the previous key-value pair of a deletion.
#[test]
fn compaction_keeps_prev_kv_of_undelivered_events() {
    let mut world = World::new();
    let client = world.open_with([with_prev_kv(watch("a", "", 0))]);
    world.put("a", "1");
    let last = world.delete("a");
    world.compact(last);
    world.persister.save().unwrap();
    world.persister.gc_step(100).unwrap();
    world.deliver_all();
    let previous: Vec<Option<Bytes>> = std::iter::from_fn(|| client.take_one())
        .flat_map(|response| response.events)
        .map(|event| event.prev_kv.map(|kv| kv.value))
        .collect();
    assert_eq!(previous, [None, Some(bytes("1"))]);
}

#[test]
fn skipped_revisions_are_read_from_the_store() {
    let mut world = World::new();
    let client = world.open_with([watch("a", "", 0), watch("a", "", 4)]);
    world.put("a", "1");
    world.put("a", "2");
    let last = world.put("a", "3");
    let stale = std::mem::take(&mut world.undispatched);
    world.hub.dispatch(FeedItem::Gap(last), world.now).unwrap();
    for (changes, view) in stale {
        world
            .hub
            .dispatch(FeedItem::Changes(changes, view), world.now)
            .unwrap();
    }
    world.deliver_all();
    assert_eq!(
        client.received(),
        ["0 created @1", "1 created @1", "0 +a=1 +a=2 +a=3 @4", "1 +a=3 @4"]
    );
}

#[test]
fn a_stopping_member_ends_every_stream() {
    let world = World::new();
    let client = world.open_with([watch("a", "", 0)]);
    world.hub.close();
    assert_eq!(client.received(), ["0 created @1"]);
    for queue in [client.queue, world.open().queue] {
        assert_eq!(try_take(&queue), Some(Err(Error::Stopped)));
    }
}

#[test]
fn closed_stream_leaves_no_state_in_hub() {
    let mut world = World::new();
    let client = world.open();
    for start in [0, 1, 50] {
        world.create(&client, watch("a", "", start));
        world.create(&client, watch("a", "b", start));
    }
    world.hub.close_stream(client.stream);
    world.put("a", "1");
    world.deliver_all();
    assert_eq!(client.take().len(), 6, "the responses to the create requests");
    assert!(world.hub.is_empty());
}
