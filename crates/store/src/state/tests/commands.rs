//! Tests of effects that the scripts cannot show: freed space, skipped responses and feature levels.

use std::assert_matches;

use super::*;

#[test]
fn garbage_collection_frees_compacted_versions() {
    let mut member = Member::blank();
    for index in 1..=1000 {
        let key = vec![b'k', (index % 10) as u8];
        member.apply(index, &command(put_op(key, vec![0_u8; 1000])));
    }
    member.persister.save().unwrap();
    let before = (
        member.state.reader().logical_size(),
        member.engine.size_on_disk().unwrap(),
    );
    let compact = CompactionRequest {
        revision: 1000,
        physical: true,
    };
    // An older view pins the versions that it may read.
    let view = member.state.reader().view();
    member.apply(1001, &command(Op::Compact(compact)));
    while member.persister.gc_step(100).unwrap() {}
    assert_eq!(member.state.reader().logical_size(), before.0);
    drop(view);
    while member.persister.gc_step(100).unwrap() {}
    let after = (
        member.state.reader().logical_size(),
        member.engine.size_on_disk().unwrap(),
    );
    assert!(
        after.0 < before.0 / 50 && after.1 < before.1 / 20,
        "{before:?} to {after:?}"
    );
    assert_eq!(member.state.reader().gc_revision(), 1000);
}

#[test]
fn skipping_the_response_does_not_change_the_effect() {
    let mut answered = Member::blank();
    let mut other = Member::blank();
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
    let all = [
        Request::RequestPut(put.clone()),
        Request::RequestRange(range_of("a", "")),
        Request::RequestDeleteRange(delete.clone()),
    ];
    let txn = txn_of(all);
    let ops = [
        Op::Put(put.clone()),
        Op::Put(put),
        Op::Txn(txn),
        Op::DeleteRange(delete),
    ];
    for (index, op) in (1..).zip(ops) {
        let position = in_first_term(index);
        let command = command(op);
        let one = answered.state.apply(position, &command).unwrap();
        let two = other
            .state
            .try_apply(position, &command, false, WriteBudget::unlimited());
        let two = two.unwrap().unwrap();
        assert_eq!(
            (one.change_count, one.revision, one.counts),
            (two.change_count, two.revision, two.counts)
        );
    }
    answered.state.publish(Bytes::new());
    other.state.publish(Bytes::new());
    let hash = |member: &Member| member.state.reader().hash().unwrap();
    assert_eq!(hash(&answered), hash(&other));
}

#[test]
fn feature_level_never_decreases_and_unknown_command_is_fatal() {
    let mut member = Member::blank();
    let level = |level| Op::SetFeatureLevel(SetFeatureLevel { level });
    assert_eq!(member.state.reader().feature_level(), FIRST_LEVEL);
    applied(&mut member, vec![level(3), level(2)]);
    assert_eq!(member.state.reader().feature_level(), 3);
    // Field 999 is a command type that this version does not support.
    let unknown = Command::decode(&[0xba, 0x3e, 0x00][..]).unwrap();
    let position = EntryPosition { term: 1, index: 9 };
    let error = member.state.apply(position, &unknown).unwrap_err();
    assert_matches!(error, crate::storage::Error::Newer(_));
}
