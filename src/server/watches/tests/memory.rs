//! Delivery with little memory, and of revisions that exceed a fan-out.

use super::*;
use crate::admission::Resource;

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
        let client = self.open();
        self.create(
            &client,
            WatchCreateRequest {
                prev_kv: true,
                ..request
            },
        );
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
}

#[test]
fn watcher_without_memory_stays_unsynced_and_misses_nothing() {
    let mut world = World::new();
    world.set_memory(MB);
    let client = world.watcher(watch("a", "", 0));
    let small = world.watcher(watch("b", "", 0));
    let held = Account::open(&world.admission, "other").try_acquire(Resource::Memory, 800_000);
    world.put("a", &"x".repeat(200_000));
    world.put("a", "2");
    world.put("b", "3");
    world.deliver_all();
    assert_eq!((client.take().len(), world.hub.counts().unsynced), (0, 1));
    assert_eq!(small.received(), ["0 +b=3 @4"]);
    drop(held);
    world.deliver_all();
    assert!(client.events() == world.past[..2]);
    assert_eq!((world.used_memory(), world.hub.counts().unsynced), (0, 0));
}

#[test]
fn watchers_of_a_large_revision_take_turns_within_the_pool() {
    let mut world = World::with_large_values();
    world.set_memory(50 * MB);
    let live = world.watcher(watch("k", "l", 0));
    let revision = world.delete_all();
    world.put("k", "later");
    let resumed = [false, true, true].map(|fragment| {
        world.watcher(WatchCreateRequest {
            fragment,
            ..watch("k", "l", revision)
        })
    });
    let mut received = vec![Vec::new(); 4];
    for _ in 0..4 {
        world.deliver_all();
        assert!(world.used_memory() < 41 * MB);
        for (client, events) in resumed.iter().chain([&live]).zip(&mut received) {
            events.extend(client.events());
        }
    }
    assert!(received.iter().all(|events| *events == world.past[20..]));
    assert_eq!(world.used_memory(), 0);
}

#[test]
fn light_watchers_of_a_large_revision_are_served_in_several_passes() {
    let mut world = World::with_large_values();
    let clients: Vec<Client> = (10..30)
        .map(|n| world.watcher(watch(&format!("k{n}"), "", 0)))
        .collect();
    world.delete_all();
    world.dispatch();
    assert!((1..20).contains(&world.hub.counts().unsynced));
    while world.hub.catch_up(world.now).unwrap() {}
    assert!(clients.iter().flat_map(Client::events).collect::<Vec<_>>() == world.past[20..]);
}

#[test]
fn revisions_that_exceed_one_fan_out_are_all_delivered_live() {
    let mut world = World::with_large_values();
    let clients: Vec<Client> = (10..30)
        .map(|n| world.watcher(watch(&format!("k{n}"), "", 0)))
        .collect();
    let revisions: Vec<i64> = (10..30).map(|n| world.delete(&format!("k{n}"))).collect();
    let view = world.state.reader().view();
    world.undispatched = [(view.changes(revisions[0], usize::MAX).unwrap(), view)].into();
    world.dispatch();
    assert!(clients.iter().flat_map(Client::events).collect::<Vec<_>>() == world.past[20..]);
}

#[test]
fn revision_that_exceeds_the_pool_cancels_only_its_heavy_watchers() {
    let mut world = World::with_large_values();
    world.set_memory(5 * MB);
    let [all, some, one] = ["l", "k16", ""].map(|end| world.watcher(watch("k10", end, 0)));
    assert_eq!(world.delete_all(), 22);
    world.deliver_all();
    world.hub.tick(world.now);
    assert_eq!(all.received(), ["0 canceled compacted 23 @0"]);
    assert_eq!(some.received(), ["0 canceled compacted 23 @0"]);
    assert!(one.events() == world.past[20..21]);
}

#[test]
fn waiting_watcher_is_cancelled_by_a_compaction_or_a_smaller_pool() {
    for is_compacted in [false, true] {
        let mut world = World::with_large_values();
        world.set_memory(30 * MB);
        let [served, waiting] = [(); 2].map(|()| world.watcher(watch("k", "l", 0)));
        world.delete_all();
        let later = world.put("other", "");
        world.deliver_all();
        if is_compacted {
            world.compact(later);
        } else {
            world.set_memory(10 * MB);
        }
        world.hub.tick(world.now);
        assert_eq!(served.events().len(), 20);
        world.deliver_all();
        assert_eq!(waiting.received(), ["0 canceled compacted 23 @0"]);
        assert_eq!(world.used_memory(), 0);
    }
}
