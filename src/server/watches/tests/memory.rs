//! Delivery with little memory, and of revisions that exceed a fan-out.

use bytes::{Buf, BytesMut};
use prost::Message as _;

use super::*;
use crate::admission::Resource;
use crate::server::watches::{EncodedHeader, EventCursor, StoredEvents};

const MB: usize = 1_000_000;

impl World {
    fn set_memory(&self, bytes: usize) {
        self.admission.pool(Resource::Memory).set_capacity(bytes as u64);
    }

    fn used_memory(&self) -> usize {
        self.admission.pool(Resource::Memory).stats().used as usize
    }

    /// Writes 1 MB to each of the keys `k10` to `k29`.
    fn with_large_values() -> World {
        let mut world = World::new();
        for number in 10..30 {
            world.apply(Op::Put(put(&format!("k{number}"), vec![number; MB])));
        }
        world.deliver_all();
        world
    }

    fn delete_all(&mut self) -> i64 {
        self.apply(Op::DeleteRange(DeleteRangeRequest {
            key: bytes("k"),
            range_end: bytes("l"),
            prev_kv: false,
        }))
    }

    /// Opens a stream with one watcher that requests previous values.
    fn watcher(&self, request: WatchCreateRequest) -> Client {
        let client = self.open_with([with_prev_kv(request)]);
        client.take();
        client
    }
}

impl Client {
    fn events(&self) -> Vec<Event> {
        self.take()
            .into_iter()
            .flat_map(|response| response.events)
            .collect()
    }

    /// Takes the next message, which must refer to the store.
    fn stored(&self) -> StoredEvents {
        let taken = try_take(&self.queue).unwrap().unwrap();
        taken[0].as_stored().unwrap().clone()
    }
}

impl World {
    /// Reads stored events as their stream would.
    fn read(&self, events: &StoredEvents) -> Vec<WatchResponse> {
        let mut cursor = EventCursor::new(events.clone(), EncodedHeader::new(&Default::default()));
        let reader = self.state.reader();
        let mut all = BytesMut::new();
        while !cursor.is_done() {
            let before = all.len();
            cursor.encode_next(&reader.view(), &mut all).unwrap();
            assert!(all.len() - before < 2 * MB);
        }
        assert!(self.hub.finish_stored(events, Ok(cursor.count)));
        if !events.fragment {
            return vec![WatchResponse::decode(all).unwrap()];
        }
        let next = || {
            let len = all.try_get_uint(5).ok()? as usize;
            Some(WatchResponse::decode(all.split_to(len)).unwrap())
        };
        std::iter::from_fn(next).collect()
    }
}

#[test]
fn watcher_without_memory_reads_from_the_store_and_misses_nothing() {
    let mut world = World::new();
    world.set_memory(MB);
    let client = world.watcher(watch("a", "", 0));
    let small = world.watcher(watch("b", "", 0));
    let _held = Account::open(&world.admission, "other").try_acquire(Resource::Memory, 800_000);
    world.put("a", &"x".repeat(200_000));
    world.put("b", "3");
    world.deliver_all();
    assert_eq!(small.received(), ["0 +b=3 @3"]);
    assert!(world.read(&client.stored())[0].events == world.past[..1]);
    world.deliver_all();
    assert_eq!((world.used_memory(), world.hub.counts().unsynced), (800_000, 0));
}

#[test]
fn revision_larger_than_the_pool_precedes_later_events() {
    let mut world = World::with_large_values();
    world.set_memory(5 * MB);
    let live = world.watcher(watch("k", "l", 0));
    let revision = world.delete_all();
    world.put("k", "later");
    let resumed = world.watcher(WatchCreateRequest {
        fragment: true,
        ..watch("k", "l", revision)
    });
    for (client, messages) in [(live, 1), (resumed, 20)] {
        world.deliver_all();
        let stored = client.stored();
        assert_eq!((client.take().len(), world.used_memory()), (0, 0));
        let responses = world.read(&stored);
        let fragments = responses.iter().take_while(|response| response.fragment).count();
        assert_eq!((responses.len(), fragments), (messages, messages - 1));
        world.deliver_all();
        let events = responses.into_iter().flat_map(|response| response.events);
        assert!(Vec::from_iter(events.chain(client.events())) == world.past[20..]);
    }
}

#[test]
fn light_watchers_of_a_large_revision_are_served_in_several_passes() {
    let mut world = World::new();
    let keys = Vec::from_iter((100..300).map(|n| format!("k{n}")));
    for key in &keys {
        world.apply(Op::Put(put(key, vec![0; MB / 10])));
    }
    world.deliver_all();
    let clients = Vec::from_iter(keys.iter().map(|key| world.watcher(watch(key, "", 0))));
    world.delete_all();
    world.dispatch();
    assert!((1..200).contains(&world.hub.counts().unsynced));
    while world.hub.catch_up(world.now).unwrap() {}
    assert!(clients.iter().flat_map(Client::events).collect::<Vec<_>>() == world.past[200..]);
}

#[test]
fn revisions_that_exceed_one_fan_out_are_all_delivered_live() {
    let mut world = World::with_large_values();
    let clients: Vec<Client> = (10..30)
        .map(|n| world.watcher(watch(&format!("k{n}"), "", 0)))
        .collect();
    let revisions: Vec<i64> = (10..30).map(|n| world.delete(&format!("k{n}"))).collect();
    let view = world.state.reader().view();
    world.undispatched = [(view.changes(revisions[0], 0).unwrap(), view)].into();
    world.dispatch();
    assert!(clients.iter().flat_map(Client::events).collect::<Vec<_>>() == world.past[20..]);
}

#[test]
fn watcher_whose_stored_events_cannot_be_read_is_canceled() {
    for (error, response) in [
        (Error::Compacted, "0 canceled compacted 24 @0"),
        (Error::ResponseTooLarge, "0 canceled compacted 23 @0"),
    ] {
        let mut world = World::with_large_values();
        let client = world.watcher(watch("k", "l", 0));
        world.delete_all();
        world.put("other", "");
        let later = world.put("k", "later");
        world.deliver_all();
        world.compact(later);
        assert!(!world.hub.finish_stored(&client.stored(), Err(error)));
        world.deliver_all();
        assert_eq!(client.received(), [response]);
    }
}
