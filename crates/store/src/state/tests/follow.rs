//! Tests of the cursor that `Follow` reads.

use pontoon_proto::pb::pontoon::client::FollowResponse;

use super::*;
use crate::state::ChangeCursor;

/// With this many puts, a revision needs several responses.
const PUTS: u32 = 20;
const VALUE_BYTES: usize = 100 << 10;

fn large_txn() -> Op {
    let put = |at: u32| PutRequest {
        key: format!("k{at:02}").into(),
        value: vec![0; VALUE_BYTES].into(),
        ..PutRequest::default()
    };
    Op::Txn(txn_of((0..PUTS).map(put).map(Request::RequestPut)))
}

/// The revision and the sub-revision of each change.
fn positions(response: &FollowResponse) -> impl Iterator<Item = (i64, u32)> {
    let changes = response.changes.iter();
    changes.map(|change| (change.kv.as_ref().unwrap().mod_revision, change.sub_revision))
}

#[test]
fn cursor_resumes_within_a_revision_that_is_compacted_meanwhile() {
    let mut member = Member::blank();
    applied(&mut member, vec![large_txn()]);
    let mut cursor = ChangeCursor::new(member.state.reader(), 2).unwrap();
    let first = cursor.next_response().unwrap();
    assert_eq!((first.partial, first.revision), (true, 1));

    let responses = applied(&mut member, vec![large_txn(), compact(3)]);
    assert!(responses.iter().all(Result::is_ok));

    let mut sent = Vec::from_iter(positions(&first));
    while cursor.position() < 3 {
        let response = cursor.next_response().unwrap();
        assert!(!response.changes.is_empty());
        sent.extend(positions(&response));
        let complete = 1 + sent.len() as i64 / i64::from(PUTS);
        assert_eq!(response.revision, complete);
        assert_eq!(response.partial, sent.len() % PUTS as usize != 0);
    }
    let expected = (2..=3).flat_map(|main| (0..PUTS).map(move |sub| (main, sub)));
    assert_eq!(sent, Vec::from_iter(expected));
}
