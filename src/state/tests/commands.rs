//! Tests of individual commands: compaction, leases, alarms and feature levels.

use super::*;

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
    // An older view pins the versions that it may read.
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

#[test]
fn lease_revoke_deletes_its_keys_in_one_revision() {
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
    assert_eq!(outcome.leases, [LeaseChange::Revoked { id: 7, granted_at: 1 }]);
}

#[test]
fn duplicate_and_unknown_lease_ids_are_rejected() {
    use pontoon_proto::error::Error;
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
    let unknown = Some(Error::LeaseNotFound);
    let taken = Some(Error::LeaseExists);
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

/// The alarms of a response, as (member, type).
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
    let put = PutRequest {
        key: Bytes::from_static(b"a"),
        ..PutRequest::default()
    };
    let delete = DeleteRangeRequest {
        key: Bytes::from_static(b"a"),
        ..DeleteRangeRequest::default()
    };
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
    // The put is in the branch that does not run, but the transaction is still rejected, as in etcd.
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
    let full = Some(Error::NoSpace);
    let corrupt = Some(Error::Corrupt);
    assert_eq!(
        refusals(AlarmType::Nospace),
        (vec![full, full, None, None, None], true)
    );
    assert_eq!(refusals(AlarmType::Corrupt), (vec![corrupt; 5], false));
    assert_eq!(refusals(AlarmType::None), (vec![None; 5], true));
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
        let two = other
            .state
            .try_apply(position, &command, false, WriteBudget::unlimited());
        let two = two.expect("applied").expect("within the budget");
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
fn feature_level_never_decreases_and_unknown_command_is_fatal() {
    let mut member = Member::blank();
    let level = |level| Op::SetFeatureLevel(SetFeatureLevel { level });
    assert_eq!(member.state.reader().feature_level(), FIRST_LEVEL);
    applied(&mut member, vec![level(3), level(2)]);
    assert_eq!(member.state.reader().feature_level(), 3);
    // Field 999 is a command type that this version does not support.
    let unknown = Command::decode(&[0xba, 0x3e, 0x00][..]).expect("well formed");
    let position = EntryPosition { term: 1, index: 9 };
    let error = member
        .state
        .apply(position, &unknown)
        .expect_err("it must not be skipped");
    assert!(matches!(error, crate::storage::Error::Newer(_)), "{error}");
}
