//! Tests of the cost of a command: its work under a budget, and the memory that it retains.

use pontoon_proto::pb::etcdserverpb::Compare;
use pontoon_proto::pb::etcdserverpb::compare::CompareResult;

use super::*;
use crate::state::has_deferred_prev_kvs;

const BUDGET: usize = 64 << 10;
/// More keys than the budget covers.
const KEYS: usize = 2000;
const LEASE: i64 = 7;

/// A member with `KEYS` keys under the prefix "k", all attached to `LEASE`.
fn filled() -> Member {
    let put = |at: usize| attach(format!("k{at:05}"), LEASE);
    let mut member = Member::blank();
    applied(
        &mut member,
        [grant(LEASE)].into_iter().chain((0..KEYS).map(put)).collect(),
    );
    member
}

fn fits_budget(member: &mut Member, op: Op) -> bool {
    let budget = WriteBudget::of_bytes(BUDGET);
    let outcome = member
        .state
        .try_apply(in_first_term(1), &command(op), true, budget);
    member.state.publish(Bytes::new());
    outcome.unwrap().is_some()
}

fn delete_until(range_end: &'static str) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: "k".into(),
        range_end: range_end.into(),
        prev_kv: true,
    }
}

#[test]
fn command_cost_depends_on_the_stored_data() {
    let compare = Compare {
        result: CompareResult::Greater.into(),
        key: "k".into(),
        range_end: "l".into(),
        ..Compare::default()
    };
    let ops = [
        Op::DeleteRange(delete_until("l")),
        Op::LeaseRevoke(LeaseRevokeRequest { id: LEASE }),
        Op::LeaseExpire(LeaseExpire {
            term: 1,
            id: LEASE,
            granted_at: 1,
        }),
        Op::Txn(TxnRequest {
            compare: vec![compare],
            ..TxnRequest::default()
        }),
    ];
    let mut large = filled();
    for op in ops {
        assert!(!fits_budget(&mut large, op.clone()), "{op:?}");
        assert_eq!(large.state.reader().key_count(), KEYS);
        let mut small = Member::blank();
        applied(&mut small, vec![grant(LEASE), attach("k1", LEASE)]);
        assert!(fits_budget(&mut small, op.clone()), "{op:?}");
    }
    assert!(fits_budget(&mut large, attach("one more", LEASE)));
}

#[test]
fn estimate_counts_tombstones_copies_and_scans() {
    let mut member = filled();
    let put = |value: Vec<u8>| PutRequest {
        key: "large".into(),
        ignore_value: value.is_empty(),
        value: value.into(),
        ..PutRequest::default()
    };
    applied(&mut member, vec![Op::Put(put(vec![0; 50_000]))]);
    let reader = member.state.reader();
    for op in [
        Op::DeleteRange(delete_until("l")),
        Op::LeaseRevoke(LeaseRevokeRequest { id: LEASE }),
    ] {
        let estimate = reader.estimate(&op);
        assert_eq!(estimate.keys_scanned, KEYS as u64);
        assert_eq!(estimate.stored_bytes, estimate.tombstone_bytes);
    }
    let branch = |request| {
        vec![RequestOp {
            request: Some(request),
        }]
    };
    let estimate = reader.estimate(&Op::Txn(TxnRequest {
        compare: vec![Compare {
            key: "k".into(),
            range_end: "k00010".into(),
            ..Compare::default()
        }],
        success: branch(Request::RequestPut(put(Vec::new()))),
        failure: branch(Request::RequestDeleteRange(delete_until("l"))),
    }));
    assert_eq!(estimate.keys_scanned, KEYS as u64 + 10);
    assert!((50_000..51_000).contains(&(estimate.stored_bytes - estimate.tombstone_bytes)));

    let gets = Op::Txn(txn_of(vec![Request::RequestRange(range_of("large", "")); 14]));
    assert_eq!(reader.estimate(&gets).loaded_bytes, 14 * 50_000);
    assert_eq!(reader.quick_estimate(&gets), None);
}

#[test]
fn unsaved_leases_count_toward_the_limit_on_apply() {
    let mut member = Member::blank();
    applied(&mut member, (1..=300).map(grant).collect());
    assert!(member.persister.unsaved_memory() > 1 << 20);
    member.persister.save().unwrap();
    assert_eq!(member.persister.unsaved_memory(), 0);
}

#[test]
fn engine_read_exhausts_a_limited_budget() {
    let mut member = filled();
    let replace = |key: &'static str| {
        Op::Put(PutRequest {
            key: key.into(),
            prev_kv: true,
            ..PutRequest::default()
        })
    };
    assert!(fits_budget(&mut member, replace("k00000")));
    member.persister.save().unwrap();
    assert!(!fits_budget(&mut member, replace("k00001")));
}

#[test]
fn prev_kvs_are_deferred_only_for_range_deletes() {
    let one = DeleteRangeRequest {
        key: "k00000".into(),
        ..delete_until("")
    };
    let deletes = [one, delete_until("l"), delete_until("l")];
    let responses = applied(&mut filled(), deletes.map(Op::DeleteRange).into());
    let is_deferred = responses.iter().flatten().map(has_deferred_prev_kvs);
    assert_eq!(Vec::from_iter(is_deferred), [false, true, false]);
}

#[test]
fn state_does_not_retain_log_entry_buffers() {
    use pontoon_proto::pb::authpb::Permission;
    use pontoon_proto::pb::etcdserverpb::{AuthRoleAddRequest, AuthRoleGrantPermissionRequest};
    use pontoon_proto::pb::pontoon::command::AuthChange;
    use pontoon_proto::pb::pontoon::command::auth_change::Change;

    let entry = Bytes::from(vec![b'x'; 1 << 20]);
    let auth = |change| Op::Auth(AuthChange { change: Some(change) });
    let ops = vec![
        put_op(entry.slice(..1), entry.slice(1..2)),
        auth(Change::RoleAdd(AuthRoleAddRequest { name: "role".into() })),
        auth(Change::RoleGrantPermission(AuthRoleGrantPermissionRequest {
            name: "role".into(),
            perm: Some(Permission {
                key: entry.slice(..1),
                ..Permission::default()
            }),
        })),
    ];
    let mut member = Member::blank();
    assert!(applied(&mut member, ops).iter().all(Result::is_ok));
    assert!(entry.is_unique());
}
