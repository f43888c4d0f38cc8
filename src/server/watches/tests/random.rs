//! A randomized test: under any interleaving of operations, each watcher receives all its events in order and
//! exactly once.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use pontoon_proto::pb::etcdserverpb::request_op::Request;
use pontoon_proto::pb::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchResponse,
};
use pontoon_proto::pb::mvccpb::Event;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_store::state::State;
use pontoon_store::storage::MemoryEngine;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Client, World, bytes, put, revision, short, small, watch};
use crate::raft::apply::change_feed::FeedItem;

/// A watcher in the randomized test, and the events that it received.
struct Watched {
    request: WatchCreateRequest,
    next: i64,
    received: Vec<Event>,
    /// The revision up to which it has received everything.
    complete_to: i64,
    is_cancelled: bool,
}

impl Watched {
    fn take(&mut self, response: &WatchResponse, compacted: i64) {
        assert!(
            !self.is_cancelled,
            "response after cancellation: {}",
            short(response)
        );
        let revision_of = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        for event in &response.events {
            assert!(
                revision_of(event) > self.complete_to,
                "duplicate, partial or reordered revision: {}",
                short(response)
            );
            self.received.push(event.clone());
        }
        assert!(response.events.is_sorted_by_key(revision_of));
        let last = response.events.last().map_or(0, revision_of);
        if response.canceled {
            assert!(response.compact_revision == 0 || response.compact_revision <= compacted);
            self.is_cancelled = true;
        } else {
            assert!(revision(response) >= last);
            self.complete_to = self.complete_to.max(last);
        }
    }

    /// Checks that the watcher received all the events that it requested, up to its cancellation if it was
    /// cancelled.
    fn check(&self, past: &[Event], compacted: i64) {
        let keys = pontoon_store::mvcc::KeyRange::new(&self.request.key, &self.request.range_end);
        let wanted = past.iter().filter(|event| {
            let kv = event.kv.as_ref().unwrap();
            let filtered = self.request.filters.contains(&event.r#type);
            kv.mod_revision >= self.next && keys.contains(&kv.key) && !filtered
        });
        let mut wanted = wanted.peekable();
        for received in &self.received {
            let wanted = wanted.next().unwrap();
            assert_eq!((received.r#type, &received.kv), (wanted.r#type, &wanted.kv));
            match (&received.prev_kv, self.request.prev_kv) {
                (before @ Some(_), true) => assert_eq!(before, &wanted.prev_kv),
                (Some(_), false) => panic!("prev_kv was not requested"),
                (None, true) => {
                    let revision_of = received.kv.as_ref().map_or(0, |kv| kv.mod_revision);
                    assert!(wanted.prev_kv.is_none() || revision_of - 1 < compacted);
                }
                (None, false) => {}
            }
        }
        assert!(self.is_cancelled || wanted.peek().is_none(), "events are missing");
    }
}

fn random_op(rng: &mut StdRng, revision: i64) -> Op {
    let key = |rng: &mut StdRng| char::from(rng.random_range(b'a'..b'h')).to_string();
    let value = |rng: &mut StdRng| {
        let length = if rng.random_bool(0.1) { 200_000 } else { 100 };
        vec![b'x'; rng.random_range(0..length)]
    };
    let delete = |rng: &mut StdRng| DeleteRangeRequest {
        key: bytes(&key(rng)),
        range_end: if rng.random() {
            Bytes::new()
        } else {
            bytes(&key(rng))
        },
        prev_kv: false,
    };
    match rng.random_range(0..10) {
        0..5 => Op::Put(put(&key(rng), value(rng))),
        5 | 6 => Op::DeleteRange(delete(rng)),
        7 | 8 => {
            let mut ops = vec![Request::RequestDeleteRange(DeleteRangeRequest {
                key: bytes("a"),
                range_end: bytes("\0"),
                prev_kv: false,
            })];
            // A transaction may put keys and also delete all keys, which changes a key twice in one revision.
            ops.extend(["a", "c", "e"].map(|key| Request::RequestPut(put(key, value(rng)))));
            ops.rotate_left(rng.random_range(0..2));
            let op = |request| RequestOp {
                request: Some(request),
            };
            Op::Txn(TxnRequest {
                success: ops.into_iter().map(op).collect(),
                ..TxnRequest::default()
            })
        }
        _ => Op::Compact(CompactionRequest {
            revision: rng.random_range(revision / 2..=revision),
            physical: false,
        }),
    }
}

fn random_watch(rng: &mut StdRng, revision: i64) -> WatchCreateRequest {
    let key = |rng: &mut StdRng| char::from(rng.random_range(b'a'..b'h')).to_string();
    let ends = ["".to_string(), "\0".to_string(), key(rng)];
    WatchCreateRequest {
        filters: [vec![], vec![], vec![0], vec![1]][rng.random_range(0..4)].clone(),
        prev_kv: rng.random(),
        ..watch(
            &key(rng),
            &ends[rng.random_range(0..3)],
            [0, rng.random_range(1..=revision + 5)][rng.random_range(0..2)],
        )
    }
}

/// Interleaves writes, compaction, persistence, garbage collection, snapshots, feed gaps, slow clients and
/// all kinds of watchers at random.
#[test]
fn every_watcher_gets_all_events_in_order_exactly_once() {
    let mut events = 0;
    for seed in 0..30 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut world = World::new();
        let clients: Vec<Client> = (0..4).map(|_| world.open()).collect();
        let mut checkers: Vec<Checker> = clients.iter().map(|_| Checker::default()).collect();
        for _ in 0..600 {
            let revision_now = world.state.reader().revision();
            let index = rng.random_range(0..clients.len());
            let (client, checker) = (&clients[index], &mut checkers[index]);
            match rng.random_range(0..24) {
                0..9 => drop(world.apply(random_op(&mut rng, revision_now))),
                9..12 => world.dispatch(),
                12..15 => drop(world.hub.catch_up(world.now).unwrap()),
                15 => {
                    let request = random_watch(&mut rng, revision_now);
                    checker.waiting.push_back(request.clone());
                    world.create(client, request);
                }
                16 => world.hub.cancel(client.stream, rng.random_range(0..20)),
                17 => drop(world.persister.save().unwrap()),
                18 => drop(world.persister.gc_step(5).unwrap()),
                19 => {
                    world.undispatched.clear();
                    world
                        .hub
                        .dispatch(FeedItem::Gap(revision_now), world.now)
                        .unwrap();
                }
                20 => install_snapshot(&mut world, revision_now),
                21 => world.hub.progress(client.stream),
                _ => {
                    let limit = rng.random_range(0..20);
                    for response in std::iter::from_fn(|| client.take_one()).take(limit) {
                        checker.take(&response, &world);
                    }
                }
            }
        }
        for _ in 0..1000 {
            world.deliver_all();
            for (client, checker) in clients.iter().zip(&mut checkers) {
                for response in client.take() {
                    checker.take(&response, &world);
                }
            }
        }
        let compacted = world.state.reader().compacted();
        for checker in &checkers {
            for watched in checker.done.iter().chain(checker.watched.values()) {
                events += watched.received.len();
                watched.check(&world.past, compacted);
            }
        }
    }
    assert!(events > 3000, "{events} events are too few for a meaningful test");
}

fn install_snapshot(world: &mut World, revision: i64) {
    let records: Vec<_> = world
        .state
        .snapshot()
        .records()
        .map(|record| Ok(record.unwrap()))
        .collect();
    world.engine = Arc::new(MemoryEngine::default());
    let (state, _) = State::restore(world.engine.clone(), small(), records.into_iter()).unwrap();
    world.persister = state.persister();
    world.state.replace(state);
    world.undispatched.clear();
    world.hub.dispatch(FeedItem::Gap(revision), world.now).unwrap();
}

/// Routes one client's responses to their watchers.
#[derive(Default)]
struct Checker {
    waiting: VecDeque<WatchCreateRequest>,
    /// By watch id.
    watched: BTreeMap<i64, Watched>,
    done: Vec<Watched>,
}

impl Checker {
    fn take(&mut self, response: &WatchResponse, world: &World) {
        let id = response.watch_id;
        if response.created {
            let request = self.waiting.pop_front().unwrap();
            if response.canceled {
                return;
            }
            let next = match request.start_revision {
                0 => revision(response) + 1,
                start => start,
            };
            let new = Watched {
                request,
                next,
                received: Vec::new(),
                complete_to: next - 1,
                is_cancelled: false,
            };
            assert!(
                self.watched.insert(id, new).is_none(),
                "a watch id was assigned twice"
            );
            return;
        }
        if id == -1 {
            // Every event up to this revision has been delivered, so no older event may follow.
            for watched in self.watched.values_mut() {
                watched.complete_to = watched.complete_to.max(revision(response));
            }
            return;
        }
        let watched = self.watched.get_mut(&id).unwrap();
        watched.take(response, world.state.reader().compacted());
        if watched.is_cancelled {
            self.done.extend(self.watched.remove(&id));
        }
    }
}
