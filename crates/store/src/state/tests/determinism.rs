//! Members must return identical responses even if they persist, collect garbage, restart and install
//! snapshots at different times.

use std::assert_matches;

use super::*;
use crate::mvcc::unversioned_record;
use crate::storage::{self, keys};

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

/// Usually chooses no lease, because few leases exist at any time and a put with a missing lease is rejected.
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

/// Returns a term, a lease id and a grant index. The term is usually the current one, and the lease usually
/// exists.
fn lease_decision(rng: &mut StdRng, state: &State, index: u64) -> (u64, i64, u64) {
    let leases = state.reader().leases().unwrap();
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

/// A random action on a random alarm type, including unknown ones. CORRUPT is excluded because it blocks all
/// reads.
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
            let one = |_| match rng.random_range(0..3) {
                0 => Request::RequestPut(put(rng)),
                1 => Request::RequestDeleteRange(delete(rng)),
                _ => Request::RequestRange(range(rng, revision)),
            };
            Op::Txn(txn_of((0..3).map(one)))
        }
        19..23 => lease_op(rng, state, index),
        23 => Op::Alarm(alarm(rng)),
        _ => compact(rng.random_range(0..revision + 1)),
    }
}

/// Returns each lease with its keys, and checks the lease index against the stored key-value pairs.
fn leases_with_keys(reader: &Reader) -> Vec<(Lease, Vec<Bytes>)> {
    let kvs = reader.range(&range_of("\0", "\0")).unwrap().kvs;
    let leases = reader.leases().unwrap();
    for kv in kvs.iter().filter(|kv| kv.lease != 0) {
        assert!(
            leases.iter().any(|lease| lease.id == kv.lease),
            "{kv:?} has no lease"
        );
    }
    let with_keys = leases.into_iter().map(|lease| {
        let named = kvs.iter().filter(|kv| kv.lease == lease.id);
        let named: Vec<Bytes> = named.map(|kv| kv.key.clone()).collect();
        let (keys, revision) = reader.lease_keys(lease.id).unwrap();
        assert_eq!((&keys, revision), (&named, reader.revision()));
        (lease, keys)
    });
    with_keys.collect()
}

/// Checks that decoded and encoded range results match for every sort order, with and without a limit,
/// wherever the data is stored.
fn check_ranges(one: &Reader, other: &Reader, rng: &mut StdRng) {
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
        let mut expected = one.range(&request).unwrap();
        let revision = expected.header.take().map(|header| header.revision);
        assert_eq!(other.range(&request).unwrap().kvs, expected.kvs);
        for reader in [one, other] {
            let mut kvs = BytesMut::new();
            let mut decoded = reader.encoded_range(&request, &mut kvs).unwrap();
            decoded.merge(kvs).unwrap();
            let at = decoded.header.take().map(|header| header.revision);
            assert_eq!((at, decoded), (revision, expected.clone()), "{request:?}");
        }
    }
}

fn recomputed_digest(state: &State) -> u64 {
    let snapshot = state.snapshot();
    let records = snapshot.records().map(|record| Ok(record.unwrap()));
    let (restored, _) = State::restore(Arc::new(MemoryEngine::default()), options(), records).unwrap();
    restored.digest()
}

#[test]
fn responses_do_not_depend_on_persistence_timing() {
    for seed in 0..30 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut steady = Member::blank();
        let mut restarting = Member::blank();
        let mut log = Vec::new();
        for index in 1..=500 {
            let command = command(op(&mut rng, &steady.state, index));
            log.push(command.clone());
            assert_eq!(
                steady.apply(index, &command),
                restarting.apply(index, &command),
                "seed {seed}, entry {index}"
            );
            match rng.random_range(0..40) {
                0..8 => drop(restarting.persister.save().unwrap()),
                8..12 => drop(restarting.persister.gc_step(3).unwrap()),
                12 => restarting = restarting.restart(&log),
                13 => restarting = restarting.reinstall(),
                15..24 => restarting.defragment(),
                14 => while restarting.persister.gc_step(100).unwrap() {},
                _ => {}
            }
            assert_eq!(
                steady.state.digest(),
                restarting.state.digest(),
                "seed {seed}, entry {index}"
            );
            if seed < 5 {
                assert_eq!(
                    steady.state.digest(),
                    recomputed_digest(&steady.state),
                    "seed {seed}, entry {index}"
                );
            }
            if index % 50 == 0 {
                let one = steady.state.reader();
                let other = restarting.state.reader();
                assert_eq!(
                    leases_with_keys(&one),
                    leases_with_keys(&other),
                    "seed {seed}, entry {index}"
                );
                check_ranges(&one, &other, &mut rng);
                assert_eq!(one.alarms(), other.alarms(), "seed {seed}, entry {index}");
                assert_eq!(one.hash().unwrap(), other.hash().unwrap());
                for revision in one.compacted().max(1)..=one.revision() {
                    let hash = |reader: &Reader| reader.hash_kv(revision).unwrap();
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
fn rolled_back_commands_have_no_effect() {
    let mut rollbacks = 0;
    for seed in 0..20 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut steady = Member::blank();
        let mut limited = Member::blank();
        let mut log = Vec::new();
        for index in 1..=500 {
            let op = Some(op(&mut rng, &steady.state, index));
            let command = Command { header: None, op };
            let position = EntryPosition {
                term: term(index),
                index,
            };
            let before = limited.state.reader().hash().unwrap();
            let budget = WriteBudget::of_bytes(rng.random_range(0..1000));
            let attempt = limited.state.try_apply(position, &command, true, budget);
            let response = match attempt.unwrap() {
                Some(outcome) => limited.publish(index, outcome),
                None => {
                    rollbacks += 1;
                    limited.state.publish(Bytes::from((index - 1).to_string()));
                    assert_eq!(limited.state.reader().hash().unwrap(), before);
                    limited.apply(index, &command)
                }
            };
            assert_eq!(response, steady.apply(index, &command), "entry {index}");
            log.push(command);
            if rng.random_bool(0.1) {
                steady.persister.save().unwrap();
                limited.persister.save().unwrap();
            }
            let totals = |member: &Member| {
                let reader = member.state.reader();
                let store = &member.state.store;
                let sizes = (
                    store.logical_bytes(),
                    store.unsaved_bytes(),
                    store.cache_usage().recent,
                );
                (
                    sizes,
                    store.digest(),
                    reader.key_count(),
                    leases_with_keys(&reader),
                )
            };
            assert_eq!(totals(&limited), totals(&steady), "entry {index}");
        }
        let hash = |member: Member| member.state.reader().hash().unwrap();
        assert_eq!(hash(limited.restart(&log)), hash(steady));
    }
    assert!(rollbacks > 500, "only {rollbacks} rollbacks");
}

/// Restores corrupt records directly, bypassing the checksums of the snapshot file.
#[test]
fn damaged_snapshot_records_do_not_panic() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut member = Member::blank();
    for index in 1..=40 {
        let op = Some(op(&mut rng, &member.state, index));
        member.apply(index, &Command { header: None, op });
    }
    let snapshot = member.state.snapshot();
    let whole: Vec<Bytes> = snapshot.records().map(|record| record.unwrap()).collect();
    pontoon_test::fuzz::fuzz(&whole, |damaged| {
        // A later record replaces an earlier one with the same key.
        let records = whole.iter().cloned().chain([Bytes::copy_from_slice(damaged)]);
        let engine = Arc::new(MemoryEngine::default());
        let Ok((state, _)) = State::restore(engine, options(), records.map(Ok)) else {
            return;
        };
        let reader = state.reader();
        let _ = (reader.hash(), reader.leases(), reader.alarms());
        let _ = (reader.members(), reader.feature_level());
    });
}

#[test]
fn undecodable_member_or_auth_record_fails_restore() {
    let blank = Member::blank().state.snapshot();
    for key in [keys::member(1), keys::auth_status()] {
        let records = blank.records().map(|record| record.unwrap());
        let records = records.chain([unversioned_record(&key, b"\xff")]).map(Ok);
        let restored = State::restore(Arc::new(MemoryEngine::default()), options(), records);
        assert_matches!(restored.err(), Some(storage::Error::Corrupt(_)), "{key:?}");
    }
}
