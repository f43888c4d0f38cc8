//! Tests of the limit on the effect of a command. Logs are replayed with these exact thresholds.

use pontoon_proto::error::EffectLimit;
use pontoon_proto::pb::pontoon::command::Header;

use super::*;
use crate::state::{EFFECT_LEVEL, feature_level};

const LEASE: i64 = 7;
const KEYS: u64 = 20;
/// 80 bytes, the key and the stamp.
const TOMBSTONE: u64 = 80 + 3 + 2;

fn put(number: u64, value: Vec<u8>) -> PutRequest {
    PutRequest {
        key: format!("k{number:02}").into(),
        ignore_value: value.is_empty(),
        value: value.into(),
        lease: LEASE,
        ..PutRequest::default()
    }
}

fn delete(key: &'static str, range_end: &'static str) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        prev_kv: false,
    })
}

fn txn(requests: impl IntoIterator<Item = Request>) -> Op {
    Op::Txn(txn_of(requests))
}

/// Applies a command with various budgets and storage states. Checks that all agree, and that a refusal changes
/// nothing.
fn refusal(level: u32, max_effect: u64, client: &str, op: &Op) -> Option<Error> {
    let command = Command {
        header: Some(Header {
            max_effect,
            time_ms: 1,
            client: client.to_string(),
            ..Header::default()
        }),
        op: Some(op.clone()),
    };
    let position = EntryPosition { term: 1, index: 99 };
    let results = [(0, false), (1000, false), (1 << 20, false), (1 << 20, true)].map(|(budget, is_saved)| {
        let mut member = Member::blank();
        let mut ops = vec![grant(LEASE), feature_level::raise_command(level)];
        ops.extend((0..KEYS).map(|number| Op::Put(put(number, vec![0; 100]))));
        applied(&mut member, ops);
        if is_saved {
            member.persister.save().unwrap();
        }
        let state = &mut member.state;
        let contents = |state: &State| {
            (
                state.digest(),
                state.reader().hash().unwrap(),
                state.reader().lease_keys(LEASE),
            )
        };
        let before = contents(state);
        let outcome = state.try_apply(position, &command, is_saved, WriteBudget::of_bytes(budget));
        let outcome = outcome
            .unwrap()
            .unwrap_or_else(|| state.apply(position, &command).unwrap());
        state.publish(Bytes::new());
        assert_eq!(contents(state) == before, outcome.response.is_err());
        assert!(outcome.response.is_ok() || outcome.leases.is_empty());
        (outcome.response.err(), contents(state))
    });
    assert!(results.iter().all(|result| *result == results[0]), "{results:?}");
    results[0].0
}

#[test]
fn command_is_refused_one_byte_above_its_limit() {
    let copies = txn((0..KEYS).map(|number| Request::RequestPut(put(number, Vec::new()))));
    let mixed = txn([
        delete("k00", ""),
        delete("k", "k12"),
        Request::RequestPut(put(99, vec![0; 9999])),
        delete("k", "k5"),
    ]);
    for (op, effect) in [
        (txn([delete("k", "l")]), KEYS * TOMBSTONE),
        (mixed, KEYS * TOMBSTONE),
        (copies, KEYS * 200),
    ] {
        let refused = Error::EffectTooLarge(EffectLimit::new(effect, 10));
        assert_eq!(refusal(EFFECT_LEVEL, effect - 1, "", &op), Some(refused));
        assert_eq!(refusal(EFFECT_LEVEL, effect, "", &op), None);
        assert_eq!(refusal(EFFECT_LEVEL, 0, "", &op), None);
        assert_eq!(refusal(EFFECT_LEVEL - 1, 1, "", &op), None);
    }
}

#[test]
fn expiry_is_never_refused_and_revocation_only_for_a_long_stamp() {
    let expire = Op::LeaseExpire(LeaseExpire {
        term: 1,
        id: LEASE,
        granted_at: 1,
    });
    let revoke = Op::LeaseRevoke(LeaseRevokeRequest { id: LEASE });
    let long = "c".repeat(1000);
    assert_eq!(refusal(EFFECT_LEVEL, 1, &long, &expire), None);
    assert_eq!(refusal(EFFECT_LEVEL, 1, "127.0.0.1", &revoke), None);
    assert!(refusal(EFFECT_LEVEL, 10_000, &long, &revoke).is_some());
}
