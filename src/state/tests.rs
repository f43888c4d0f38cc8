//! Members that persist, collect garbage, restart and install snapshots at different times must always respond alike.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use prost::Message;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::{EntryPosition, FIRST_LEVEL, Options, Persister, ReadError, ReadSize, State};
use crate::error::Error;
use crate::pb::etcdserverpb::alarm_request::AlarmAction;
use crate::pb::etcdserverpb::range_request::SortOrder;
use crate::pb::etcdserverpb::request_op::Request;
use crate::pb::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
};
use crate::pb::mvccpb::Event;
use crate::pb::pontoon::command::command::Op;
use crate::pb::pontoon::command::reply::Response;
use crate::pb::pontoon::command::{
    Command, LeaseCheckpoint, LeaseExpire, LeaseRemaining, Reply, SetFeatureLevel,
};
use crate::storage::{Engine, MemoryEngine};

fn key(rng: &mut StdRng) -> Bytes {
    Bytes::from(vec![b'a' + rng.random_range(0..12)])
}

fn put(rng: &mut StdRng) -> PutRequest {
    PutRequest {
        key: key(rng),
        value: Bytes::from(vec![rng.random(); rng.random_range(0..400)]),
        prev_kv: rng.random(),
        ..lease_of_put(rng)
    }
}

/// Mostly none: few of the leases exist at a given time, and a lease that does not exist rejects the put.
fn lease_of_put(rng: &mut StdRng) -> PutRequest {
    let (lease, ignore_lease) = match rng.random_range(0..10) {
        0..5 => (0, false),
        5..9 => (lease_id(rng), false),
        _ => (0, true),
    };
    PutRequest {
        lease,
        ignore_lease,
        ..PutRequest::default()
    }
}

fn lease_id(rng: &mut StdRng) -> i64 {
    [-5, 1, 2, i64::MAX][rng.random_range(0..4)]
}

/// The term of an index: leaders change sometimes.
fn term(index: u64) -> u64 {
    1 + index / 100
}

/// A lease with its grant, mostly an existing one, and a term, mostly the present one.
fn lease_decision(rng: &mut StdRng, state: &State, index: u64) -> (u64, i64, u64) {
    let leases = state.reader().leases().expect("readable");
    let (id, granted_at) = match leases.get(rng.random_range(0..4)) {
        Some(lease) => (lease.id, lease.granted_at),
        None => (lease_id(rng), rng.random_range(0..=index)),
    };
    (term(index) - u64::from(rng.random_bool(0.2)), id, granted_at)
}

fn lease_op(rng: &mut StdRng, state: &State, index: u64) -> Op {
    match rng.random_range(0..10) {
        0..5 => Op::LeaseGrant(LeaseGrantRequest {
            ttl: rng.random_range(2..1000),
            id: lease_id(rng),
        }),
        5 => Op::LeaseRevoke(LeaseRevokeRequest { id: lease_id(rng) }),
        6..8 => {
            let (term, id, granted_at) = lease_decision(rng, state, index);
            Op::LeaseExpire(LeaseExpire { term, id, granted_at })
        }
        _ => {
            let (term, id, granted_at) = lease_decision(rng, state, index);
            let seconds = rng.random_range(0..500);
            let one = LeaseRemaining {
                id,
                granted_at,
                seconds,
            };
            Op::LeaseCheckpoint(LeaseCheckpoint {
                term,
                leases: vec![one],
            })
        }
    }
}

fn delete(rng: &mut StdRng) -> DeleteRangeRequest {
    let range_end = if rng.random_bool(0.3) {
        key(rng)
    } else {
        Bytes::new()
    };
    DeleteRangeRequest {
        key: key(rng),
        range_end,
        prev_kv: rng.random(),
    }
}

fn range(rng: &mut StdRng, revision: i64) -> RangeRequest {
    let revision = if rng.random() {
        rng.random_range(-1..revision + 2)
    } else {
        0
    };
    RangeRequest {
        key: key(rng),
        range_end: Bytes::from_static(b"\0"),
        revision,
        ..RangeRequest::default()
    }
}

/// Any action on any kind, unknown ones included; but not CORRUPT, after which nothing can be read.
fn alarm(rng: &mut StdRng) -> AlarmRequest {
    AlarmRequest {
        action: rng.random_range(0..4),
        member_id: rng.random_range(0..3),
        alarm: [0, 1, 3][rng.random_range(0..3)],
    }
}

fn op(rng: &mut StdRng, state: &State, index: u64) -> Op {
    let revision = state.reader().revision();
    match rng.random_range(0..25) {
        0..10 => Op::Put(put(rng)),
        10..13 => Op::DeleteRange(delete(rng)),
        13..19 => {
            let mut one = |_| {
                let request = match rng.random_range(0..3) {
                    0 => Request::RequestPut(put(rng)),
                    1 => Request::RequestDeleteRange(delete(rng)),
                    _ => Request::RequestRange(range(rng, revision)),
                };
                RequestOp {
                    request: Some(request),
                }
            };
            Op::Txn(TxnRequest {
                success: (0..3).map(&mut one).collect(),
                ..TxnRequest::default()
            })
        }
        19..23 => lease_op(rng, state, index),
        23 => Op::Alarm(alarm(rng)),
        _ => Op::Compact(CompactionRequest {
            revision: rng.random_range(0..revision + 1),
            physical: false,
        }),
    }
}

struct Member {
    engine: Arc<dyn Engine>,
    /// The target of a defragmentation.
    copy: Arc<dyn Engine>,
    state: State,
    persister: Persister,
}

impl Member {
    fn new(engine: Arc<dyn Engine>, state: State) -> Member {
        Member {
            engine,
            copy: Arc::new(MemoryEngine::default()),
            persister: state.persister(),
            state,
        }
    }

    fn blank() -> Member {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
        let (state, _) = State::open(engine.clone(), options()).expect("opened");
        Member::new(engine, state)
    }

    fn apply(&mut self, index: u64, command: &Command) -> Vec<u8> {
        let position = EntryPosition {
            term: term(index),
            index,
        };
        let outcome = self.state.apply(position, command).expect("nothing local fails");
        self.state.publish(Bytes::from(index.to_string()));
        let response = outcome
            .response
            .unwrap_or_else(|error| Response::Error(error.text().to_string()));
        let mut response = Reply {
            response: Some(response),
        }
        .encode_to_vec();
        let events = self.events(outcome.revision, outcome.change_count);
        response.extend(events.iter().flat_map(Message::encode_to_vec));
        response.extend(format!("{:?}", outcome.leases).into_bytes());
        response
    }

    /// The events of a published revision, which has so many changes.
    fn events(&self, revision: i64, change_count: usize) -> Vec<Event> {
        if change_count == 0 {
            return Vec::new();
        }
        let changes = self.state.reader().view().changes(revision, usize::MAX);
        let events = changes.expect("nothing local fails").events;
        assert_eq!(events.len(), change_count);
        events
    }

    /// Kills and restarts the member: the log replays what the engine lacks.
    fn restart(self, log: &[Command]) -> Member {
        let engine = self.engine;
        let (state, raft_meta) = State::open(engine.clone(), options()).expect("opened");
        let mut member = Member::new(engine, state);
        let saved = raft_meta.map_or(0, |raft_meta| {
            std::str::from_utf8(&raft_meta)
                .expect("a number")
                .parse()
                .expect("a number")
        });
        for (at, command) in log.iter().enumerate().skip(saved) {
            member.apply(at as u64 + 1, command);
        }
        member
    }

    /// One step of a defragmentation, which is started if none is in progress.
    fn defragment(&mut self) {
        if !self.persister.is_defragmenting() {
            self.copy = Arc::new(MemoryEngine::default());
            self.persister.defragment(self.copy.clone()).expect("begun");
        } else if self.persister.defragment_step().expect("copied").is_some() {
            self.engine = self.copy.clone();
        }
    }

    /// Loses the disk, and installs a snapshot of the same state.
    fn reinstall(mut self) -> Member {
        let records: Vec<_> = self
            .state
            .snapshot()
            .records()
            .map(|r| Ok(r.expect("readable")))
            .collect();
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
        let (state, _) = State::restore(engine.clone(), options(), records.into_iter()).expect("restored");
        let persister = state.persister();
        self.state.replace(state);
        Member {
            engine,
            copy: Arc::new(MemoryEngine::default()),
            persister,
            state: self.state,
        }
    }
}

/// So little memory that most reads go to the engine.
fn options() -> Options {
    Options {
        recent_bytes: 1000,
        cache_bytes: 2000,
        encoded_range_bytes: 20_000,
    }
}

/// Each lease with its keys, from the lease index and from the pairs.
fn leases_with_keys(reader: &super::Reader) -> Vec<(super::Lease, Vec<Bytes>)> {
    let everything = RangeRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        ..RangeRequest::default()
    };
    let kvs = reader.range(&everything).expect("readable").kvs;
    let leases = reader.leases().expect("readable");
    for kv in kvs.iter().filter(|kv| kv.lease != 0) {
        assert!(
            leases.iter().any(|lease| lease.id == kv.lease),
            "{kv:?} has no lease"
        );
    }
    let with_keys = leases.into_iter().map(|lease| {
        let named = kvs.iter().filter(|kv| kv.lease == lease.id);
        let named: Vec<Bytes> = named.map(|kv| kv.key.clone()).collect();
        let (keys, revision) = reader.lease_keys(lease.id);
        assert_eq!((&keys, revision), (&named, reader.revision()));
        (lease, keys)
    });
    with_keys.collect()
}

/// A range in every order, whole or limited, is the same decoded and encoded, wherever its pairs are.
fn check_ranges(one: &super::Reader, other: &super::Reader, rng: &mut StdRng) {
    for (target, order) in (0..5).flat_map(|target| (0..3).map(move |order| (target, order))) {
        let request = RangeRequest {
            key: Bytes::from_static(b"\0"),
            range_end: Bytes::from_static(b"\0"),
            sort_target: target,
            sort_order: order,
            limit: rng.random_range(0..12),
            keys_only: rng.random_bool(0.2),
            count_only: rng.random_bool(0.1),
            ..RangeRequest::default()
        };
        let mut expected = one.range(&request).expect("readable");
        let revision = expected.header.take().map(|header| header.revision);
        assert_eq!(other.range(&request).expect("readable").kvs, expected.kvs);
        for reader in [one, other] {
            let (at, encoded) = reader.encoded_range(&request, BytesMut::new()).expect("readable");
            let decoded = RangeResponse {
                more: encoded.more,
                count: encoded.count,
                ..RangeResponse::decode(encoded.kvs).expect("whole")
            };
            assert_eq!((Some(at), decoded), (revision, expected.clone()), "{request:?}");
        }
    }
}

#[test]
fn members_respond_alike_whatever_they_persist() {
    for seed in 0..30 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (mut steady, mut restarting) = (Member::blank(), Member::blank());
        let mut log = Vec::new();
        for index in 1..=500 {
            let command = Command {
                header: None,
                op: Some(op(&mut rng, &steady.state, index)),
            };
            log.push(command.clone());
            assert_eq!(
                steady.apply(index, &command),
                restarting.apply(index, &command),
                "seed {seed}, entry {index}"
            );
            match rng.random_range(0..40) {
                0..8 => drop(restarting.persister.save().expect("saved")),
                8..12 => drop(restarting.persister.gc_step(3).expect("collected")),
                12 => restarting = restarting.restart(&log),
                13 => restarting = restarting.reinstall(),
                15..24 => restarting.defragment(),
                14 => while restarting.persister.gc_step(100).expect("collected") {},
                _ => {}
            }
            if index % 50 == 0 {
                let (one, other) = (steady.state.reader(), restarting.state.reader());
                assert_eq!(
                    leases_with_keys(&one),
                    leases_with_keys(&other),
                    "seed {seed}, entry {index}"
                );
                check_ranges(&one, &other, &mut rng);
                assert_eq!(one.alarms(), other.alarms(), "seed {seed}, entry {index}");
                assert_eq!(one.hash().expect("readable"), other.hash().expect("readable"));
                for revision in one.compacted().max(1)..=one.revision() {
                    let hash = |reader: &super::Reader| reader.hash_kv(revision).expect("readable");
                    assert_eq!(
                        hash(&one),
                        hash(&other),
                        "seed {seed}, entry {index}, revision {revision}"
                    );
                }
            }
        }
    }
}

#[test]
fn garbage_collection_frees_compacted_versions() {
    let mut member = Member::blank();
    for index in 1..=1000 {
        let request = PutRequest {
            key: Bytes::from(vec![b'k', (index % 10) as u8]),
            value: Bytes::from(vec![0; 1000]),
            ..PutRequest::default()
        };
        member.apply(
            index,
            &Command {
                header: None,
                op: Some(Op::Put(request)),
            },
        );
    }
    member.persister.save().expect("saved");
    let before = (
        member.state.reader().size_in_use(),
        member.engine.size_on_disk().expect("a size"),
    );
    let compact = CompactionRequest {
        revision: 1000,
        physical: true,
    };
    // An older view retains what it may read.
    let view = member.state.reader().view();
    member.apply(
        1001,
        &Command {
            header: None,
            op: Some(Op::Compact(compact)),
        },
    );
    while member.persister.gc_step(100).expect("collected") {}
    assert_eq!(member.state.reader().size_in_use(), before.0);
    drop(view);
    while member.persister.gc_step(100).expect("collected") {}
    let after = (
        member.state.reader().size_in_use(),
        member.engine.size_on_disk().expect("a size"),
    );
    assert!(
        after.0 < before.0 / 50 && after.1 < before.1 / 20,
        "{before:?} to {after:?}"
    );
    assert_eq!(member.state.reader().gc_revision(), 1000);
}

/// Applies commands one by one, each in an entry of its own, all in the first term.
fn applied(member: &mut Member, ops: Vec<Op>) -> Vec<Result<Response, crate::error::Error>> {
    let apply = |(at, op): (usize, Op)| {
        let position = EntryPosition {
            term: 1,
            index: at as u64 + 1,
        };
        let command = Command {
            header: None,
            op: Some(op),
        };
        let outcome = member
            .state
            .apply(position, &command)
            .expect("nothing local fails");
        member.state.publish(Bytes::new());
        outcome.response
    };
    ops.into_iter().enumerate().map(apply).collect()
}

fn attach(key: &'static str, lease: i64) -> Op {
    Op::Put(PutRequest {
        key: Bytes::from_static(key.as_bytes()),
        lease,
        ..PutRequest::default()
    })
}

fn grant(id: i64) -> Op {
    Op::LeaseGrant(LeaseGrantRequest { ttl: 10, id })
}

#[test]
fn lease_end_deletes_its_keys_in_one_revision() {
    let mut member = Member::blank();
    let responses = applied(
        &mut member,
        vec![
            grant(7),
            attach("b", 7),
            attach("a", 7),
            attach("c", 7),
            attach("c", 0),
        ],
    );
    assert!(responses.iter().all(Result::is_ok));
    let command = Command {
        header: None,
        op: Some(Op::LeaseRevoke(LeaseRevokeRequest { id: 7 })),
    };
    let position = EntryPosition { term: 1, index: 6 };
    let outcome = member
        .state
        .apply(position, &command)
        .expect("nothing local fails");
    member.state.publish(Bytes::new());
    let events = member.events(outcome.revision, outcome.change_count);
    let deleted: Vec<_> = events.into_iter().filter_map(|event| event.kv).collect();
    let named: Vec<_> = deleted.iter().map(|kv| (&kv.key[..], kv.mod_revision)).collect();
    assert_eq!(named, [(&b"a"[..], 6), (&b"b"[..], 6)]);
    assert_eq!(outcome.revision, 6);
    assert_eq!(
        outcome.leases,
        [super::LeaseChange::Revoked { id: 7, granted_at: 1 }]
    );
}

#[test]
fn lease_ids_are_unique_and_must_exist() {
    use crate::error::Error;
    let mut member = Member::blank();
    let responses = applied(
        &mut member,
        vec![
            attach("a", 7),
            grant(7),
            grant(7),
            attach("a", 7),
            Op::LeaseRevoke(LeaseRevokeRequest { id: 7 }),
            Op::LeaseRevoke(LeaseRevokeRequest { id: 7 }),
            attach("a", 7),
            grant(7),
        ],
    );
    let errors: Vec<_> = responses.into_iter().map(Result::err).collect();
    let (unknown, taken) = (Some(Error::LeaseNotFound), Some(Error::LeaseExists));
    assert_eq!(errors, [unknown, None, taken, None, None, unknown, unknown, None]);
}

#[test]
fn expiration_requires_matching_term_and_grant() {
    let mut member = Member::blank();
    let expire = |term, granted_at| {
        Op::LeaseExpire(LeaseExpire {
            term,
            id: 7,
            granted_at,
        })
    };
    let left = |member: &Member| member.state.reader().leases().expect("readable").len();
    applied(
        &mut member,
        vec![grant(7), expire(2, 1), expire(0, 1), expire(1, 9)],
    );
    assert_eq!(left(&member), 1);
    applied(&mut member, vec![expire(1, 1)]);
    assert_eq!(left(&member), 0);
}

fn set_alarm(action: AlarmAction, member_id: u64, alarm: AlarmType) -> Op {
    Op::Alarm(AlarmRequest {
        action: action as i32,
        member_id,
        alarm: alarm as i32,
    })
}

/// The alarms of a response, as (member, kind).
fn response_alarms(response: &Result<Response, Error>) -> Vec<(u64, AlarmType)> {
    match response {
        Ok(Response::Alarm(response)) => response
            .alarms
            .iter()
            .map(|alarm| (alarm.member_id, alarm.alarm()))
            .collect(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn alarm_requests_behave_as_in_etcd() {
    use AlarmAction::{Activate, Deactivate, Get};
    use AlarmType::{Corrupt, None, Nospace};
    let mut member = Member::blank();
    type Step<'a> = (AlarmAction, u64, AlarmType, &'a [(u64, AlarmType)]);
    let script: &[Step<'_>] = &[
        (Get, 0, None, &[]),
        (Activate, 7, None, &[]),
        (Activate, 7, Nospace, &[(7, Nospace)]),
        (Activate, 7, Nospace, &[(7, Nospace)]),
        (Activate, 0, Corrupt, &[(0, Corrupt)]),
        (Get, 9, None, &[(7, Nospace), (0, Corrupt)]),
        (Get, 9, Corrupt, &[(0, Corrupt)]),
        (Deactivate, 8, Nospace, &[]),
        (Deactivate, 7, None, &[]),
        (Deactivate, 7, Nospace, &[(7, Nospace)]),
        (Deactivate, 7, Nospace, &[]),
        (Get, 0, None, &[(0, Corrupt)]),
    ];
    for (action, id, alarm, expected) in script {
        let response = applied(&mut member, vec![set_alarm(*action, *id, *alarm)]);
        assert_eq!(
            response_alarms(&response[0]),
            *expected,
            "{action:?} {id} {alarm:?}"
        );
    }
}

#[test]
fn alarms_reject_the_documented_commands() {
    let (put, delete) = (
        PutRequest {
            key: Bytes::from_static(b"a"),
            ..PutRequest::default()
        },
        DeleteRangeRequest {
            key: Bytes::from_static(b"a"),
            ..DeleteRangeRequest::default()
        },
    );
    let txn = |request| {
        Op::Txn(TxnRequest {
            failure: vec![RequestOp {
                request: Some(request),
            }],
            ..TxnRequest::default()
        })
    };
    let compact = Op::Compact(CompactionRequest {
        revision: 2,
        physical: false,
    });
    // The put is in the branch that does not run: the transaction is rejected nevertheless, as in etcd.
    let ops = || {
        vec![
            Op::Put(put.clone()),
            txn(Request::RequestPut(put.clone())),
            Op::DeleteRange(delete.clone()),
            txn(Request::RequestDeleteRange(delete.clone())),
            compact.clone(),
        ]
    };
    let refusals = |alarm| {
        let mut member = Member::blank();
        applied(&mut member, vec![Op::Put(put.clone())]);
        applied(&mut member, vec![set_alarm(AlarmAction::Activate, 1, alarm)]);
        let responses: Vec<_> = applied(&mut member, ops()).into_iter().map(Result::err).collect();
        let read = member.state.reader().range(&RangeRequest::default());
        (responses, read.is_ok())
    };
    let (full, corrupt) = (Some(Error::NoSpace), Some(Error::Corrupt));
    assert_eq!(
        refusals(AlarmType::Nospace),
        (vec![full, full, None, None, None], true)
    );
    assert_eq!(refusals(AlarmType::Corrupt), (vec![corrupt; 5], false));
    assert_eq!(refusals(AlarmType::None), (vec![None; 5], true));
}

#[test]
fn a_pin_keeps_later_revisions_readable_through_a_compaction() {
    let mut member = Member::blank();
    let reader = member.state.reader();
    let pinned = reader.view();
    let put = |value: &'static str| {
        Op::Put(PutRequest {
            key: "k".into(),
            value: value.into(),
            ..PutRequest::default()
        })
    };
    let compact = Op::Compact(CompactionRequest {
        revision: 4,
        physical: false,
    });
    applied(&mut member, vec![put("2"), put("3"), put("4"), compact]);
    let persister = member.state.persister();
    persister.save().expect("saved");
    while persister.gc_step(100).expect("collected") {}
    let request = RangeRequest {
        key: "k".into(),
        revision: 2,
        ..RangeRequest::default()
    };
    assert!(reader.range(&request).is_err());
    assert_eq!(
        reader.pinned_range(&pinned, &request).expect("retained").kvs[0].value,
        "2"
    );
}

#[test]
fn bulk_reads_are_those_that_load_very_many_keys() {
    let mut member = Member::blank();
    let put = |at: usize| {
        Op::Put(PutRequest {
            key: Bytes::from(format!("k{at:05}")),
            ..PutRequest::default()
        })
    };
    applied(&mut member, (0..10_001).map(put).collect());
    let reader = member.state.reader();
    let until = |end: &'static str| RangeRequest {
        key: "k".into(),
        range_end: end.into(),
        ..RangeRequest::default()
    };
    let page = RangeRequest {
        limit: 500,
        ..until("l")
    };
    let count = RangeRequest {
        count_only: true,
        ..until("l")
    };
    let sorted = RangeRequest {
        sort_order: SortOrder::Descend.into(),
        ..page.clone()
    };
    for long in [until("k1"), page, count] {
        assert_eq!(reader.range_size(&long), ReadSize::Long, "{long:?}");
    }
    for bulk in [until("l"), sorted] {
        assert_eq!(reader.range_size(&bulk), ReadSize::Bulk, "{bulk:?}");
    }
    let twice = |range| TxnRequest {
        success: vec![
            RequestOp {
                request: Some(Request::RequestRange(range))
            };
            2
        ],
        ..TxnRequest::default()
    };
    assert_eq!(reader.txn_size(&twice(until("k00010"))), ReadSize::Short);
    assert_eq!(
        reader.txn_size(&twice(until("k06"))),
        ReadSize::Bulk,
        "ranges add up"
    );
}

#[test]
fn long_ranges_are_those_with_many_keys() {
    let mut member = Member::blank();
    let put = |at: usize| {
        Op::Put(PutRequest {
            key: Bytes::from(format!("k{at:02}")),
            ..PutRequest::default()
        })
    };
    applied(&mut member, (0..65).map(put).collect());
    let is_long_range = |key: &'static str, range_end: &'static str| {
        ReadSize::Long
            == member.state.reader().range_size(&RangeRequest {
                key: Bytes::from_static(key.as_bytes()),
                range_end: Bytes::from_static(range_end.as_bytes()),
                limit: 1,
                ..RangeRequest::default()
            })
    };
    assert!(is_long_range("k", "l"), "all are counted, whatever the limit");
    assert!(is_long_range("k", "\0"));
    for (key, range_end) in [("k00", ""), ("k01", "l"), ("k2", "k3"), ("l", "k"), ("", "")] {
        assert!(!is_long_range(key, range_end), "{key} to {range_end}");
    }
}

#[test]
fn chunks_of_a_range_retain_nothing_between_them() {
    let mut member = Member::blank();
    let put = |at: usize| {
        Op::Put(PutRequest {
            key: Bytes::from(format!("k{at}")),
            value: vec![b'v'; 600 << 10].into(),
            ..PutRequest::default()
        })
    };
    applied(&mut member, (0..4).map(put).collect());
    let reader = member.state.reader();
    let range = RangeRequest {
        key: Bytes::from_static(b"k"),
        range_end: Bytes::from_static(b"l"),
        ..RangeRequest::default()
    };
    let mut chunks = reader.range_chunks(&range).expect("readable");
    assert_eq!(
        chunks
            .next_chunk()
            .expect("readable")
            .map(|chunk| chunk.kvs.len()),
        Some(1)
    );
    assert_eq!(reader.open_views(), 0);
    applied(&mut member, vec![put(0)]);
    let compact = |revision| {
        Op::Compact(CompactionRequest {
            revision,
            physical: false,
        })
    };
    applied(&mut member, vec![compact(5)]);
    assert!(chunks.next_chunk().is_ok(), "its revision can still be read");
    applied(&mut member, vec![compact(6)]);
    assert!(matches!(
        chunks.next_chunk(),
        Err(ReadError::Refused(Error::Compacted))
    ));
}

#[test]
fn a_command_that_nobody_waits_for_has_the_same_effect() {
    let (mut answered, mut other) = (Member::blank(), Member::blank());
    let put = PutRequest {
        key: Bytes::from_static(b"a"),
        value: Bytes::from_static(b"1"),
        prev_kv: true,
        ..PutRequest::default()
    };
    let delete = DeleteRangeRequest {
        key: Bytes::from_static(b"a"),
        prev_kv: true,
        ..DeleteRangeRequest::default()
    };
    let range = RangeRequest {
        key: Bytes::from_static(b"a"),
        ..RangeRequest::default()
    };
    let all = [
        Request::RequestPut(put.clone()),
        Request::RequestRange(range),
        Request::RequestDeleteRange(delete.clone()),
    ];
    let txn = TxnRequest {
        success: all
            .map(|request| RequestOp {
                request: Some(request),
            })
            .to_vec(),
        ..TxnRequest::default()
    };
    let ops = [
        Op::Put(put.clone()),
        Op::Put(put),
        Op::Txn(txn),
        Op::DeleteRange(delete),
    ];
    for (index, op) in (1..).zip(ops) {
        let position = EntryPosition { term: 1, index };
        let command = Command {
            header: None,
            op: Some(op),
        };
        let one = answered.state.apply(position, &command).expect("applied");
        let two = other.state.apply_unanswered(position, &command).expect("applied");
        assert_eq!(
            (one.change_count, one.revision, one.counts),
            (two.change_count, two.revision, two.counts)
        );
    }
    answered.state.publish(Bytes::new());
    other.state.publish(Bytes::new());
    let hash = |member: &Member| member.state.reader().hash().expect("readable");
    assert_eq!(hash(&answered), hash(&other));
}

#[test]
fn an_unknown_command_stops_the_member_and_the_feature_level_never_falls() {
    let mut member = Member::blank();
    let level = |level| Op::SetFeatureLevel(SetFeatureLevel { level });
    assert_eq!(member.state.reader().feature_level(), FIRST_LEVEL);
    applied(&mut member, vec![level(3), level(2)]);
    assert_eq!(member.state.reader().feature_level(), 3);
    // Field 999 is a kind of command that this version doesn't know.
    let unknown = Command::decode(&[0xba, 0x3e, 0x00][..]).expect("well formed");
    let position = EntryPosition { term: 1, index: 9 };
    let error = member
        .state
        .apply(position, &unknown)
        .expect_err("it must not be skipped");
    assert!(matches!(error, crate::storage::Error::Newer(_)), "{error}");
}
