//! Tests of read size classes, and of the data that reads pin.

use std::assert_matches;

use prost::Message;

use super::*;
use crate::state::{PIECE_BYTES, RangeCursor, ReadBudget, SLICE_BYTES, View, range_upto};

#[test]
fn pinned_view_keeps_later_revisions_readable_after_compaction() {
    let mut member = Member::blank();
    let reader = member.state.reader();
    let pinned = reader.view();
    let put = |value: &'static str| put_op("k", value);
    applied(&mut member, vec![put("2"), put("3"), put("4"), compact(4)]);
    let persister = member.state.persister();
    persister.save().unwrap();
    while persister.gc_step(100).unwrap() {}
    let request = RangeRequest {
        key: "k".into(),
        revision: 2,
        ..RangeRequest::default()
    };
    assert!(reader.range(&request).is_err());
    let read = |pinned: &View, upto| range_upto(&mut pinned.extended(), &request, upto);
    assert_eq!(read(&pinned, Revision::end_of(2)).unwrap().kvs[0].value, "2");
    let too_late = reader.view();
    assert!(read(&too_late, Revision::end_of(4)).is_ok());
    assert!(read(&too_late, Revision { main: 4, sub: 0 }).is_err());
}

/// Whether a read avoids the bulk class: it starts in a smaller class and stays within the budget of a long
/// read.
fn is_served_as_long(reader: &Reader, ranges: &[RangeRequest]) -> bool {
    let txn = txn_of(ranges.iter().cloned().map(Request::RequestRange));
    let long = reader.with_budget(ReadBudget {
        max_keys: ReadSize::Long.max_keys(),
        ..ReadBudget::default()
    });
    let sizes = ranges.iter().map(|range| reader.range_size(range));
    sizes
        .chain([reader.txn_size(&txn)])
        .all(|size| size != ReadSize::Bulk)
        && long.read_txn(&txn).0.is_ok()
}

#[test]
fn read_of_very_many_live_keys_is_bulk() {
    let mut member = Member::blank();
    let put = |at: usize| put_op(format!("k{at:05}"), "");
    applied(&mut member, (0..10_001).map(put).collect());
    let reader = member.state.reader();
    let until = |end: &'static str| range_of("k", end);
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
    let filtered = RangeRequest {
        max_create_revision: 10,
        ..sorted.clone()
    };
    let before_most = RangeRequest {
        revision: 10,
        ..until("l")
    };
    for long in [until("k1"), page, count, filtered, before_most] {
        assert!(
            is_served_as_long(&reader, std::slice::from_ref(&long)),
            "{long:?}"
        );
    }
    let bulk = [vec![until("l")], vec![sorted], vec![until("k06"), until("k06")]];
    for ranges in &bulk {
        assert!(!is_served_as_long(&reader, ranges), "{ranges:?}");
    }
    let delete = DeleteRangeRequest {
        key: "k00001".into(),
        range_end: "l".into(),
        prev_kv: false,
    };
    applied(&mut member, vec![Op::DeleteRange(delete)]);
    for ranges in &bulk {
        assert!(is_served_as_long(&reader, ranges), "tombstones count: {ranges:?}");
    }
}

#[test]
fn range_with_many_keys_starts_as_long() {
    let mut member = Member::blank();
    let put = |at: usize| put_op(format!("k{at:02}"), "");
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
    assert!(
        is_long_range("k", "l"),
        "all keys are counted, regardless of the limit"
    );
    assert!(is_long_range("k", "\0"));
    for (key, range_end) in [("k00", ""), ("k01", "l"), ("k2", "k3"), ("l", "k"), ("", "")] {
        assert!(!is_long_range(key, range_end), "{key} to {range_end}");
    }
}

#[test]
fn streamed_range_pins_no_view_between_chunks() {
    let mut member = Member::blank();
    let put = |at: usize| put_op(format!("k{at}"), vec![b'v'; 600 << 10]);
    applied(&mut member, (0..4).map(put).collect());
    let reader = member.state.reader();
    let mut chunks = reader.range_chunks(&range_of("k", "l")).unwrap();
    let mut next_kvs = || {
        let mut kvs = bytes::BytesMut::new();
        chunks.next_chunk(&mut kvs)?;
        Ok(RangeResponse::decode(kvs).unwrap().kvs)
    };
    assert_eq!(next_kvs().unwrap().len(), 1);
    assert_eq!(reader.open_views(), 0);
    applied(&mut member, vec![put(0)]);
    applied(&mut member, vec![compact(5)]);
    assert!(next_kvs().is_ok(), "the stream's revision is still readable");
    applied(&mut member, vec![compact(6)]);
    assert_matches!(next_kvs(), Err(ReadError::Refused(Error::Compacted)));
}

/// Returns a member with `count` values of `size` bytes, and a range request for all of them.
fn with_values(count: usize, size: usize) -> (Member, RangeRequest) {
    let put = |at: usize| put_op(format!("k{:05}", at * 7 % count), vec![at as u8; size]);
    let mut member = Member::blank();
    applied(&mut member, (0..count).map(put).collect());
    member.persister.save().unwrap();
    (member, range_of("k", "l"))
}

#[test]
fn read_fails_when_its_budget_is_exhausted() {
    let (member, all) = with_values(10, SLICE_BYTES);
    let reader = member.state.reader().with_budget(ReadBudget {
        max_bytes: Some(4 * SLICE_BYTES as u64),
        ..ReadBudget::default()
    });
    let is_spent = |error| matches!(error, Some(ReadError::Refused(Error::ResponseTooLarge)));
    assert!(is_spent(reader.range(&all).err()));
    assert!(is_spent(reader.encoded_range(&all, &mut BytesMut::new()).err()));
    let three = RangeRequest { limit: 3, ..all };
    assert_eq!(reader.range(&three).unwrap().kvs.len(), 3);
    let twice = txn_of(vec![Request::RequestRange(three); 2]);
    assert!(
        is_spent(reader.read_txn(&twice).0.err()),
        "the ranges share one budget"
    );
}

/// Runs a cursor to its end, with a write between any two steps. Returns the response and its largest piece.
fn read_in_pieces(member: &Member, request: &RangeRequest, count: i64, at: i64) -> (RangeResponse, usize) {
    let reader = member.state.reader();
    let mut cursor = RangeCursor::new(request.clone(), Revision::end_of(at), count);
    if cursor.needs_sort() {
        let size = cursor.sort_size(reader.view()).unwrap();
        cursor.sort(reader.view(), size).unwrap();
    }
    let mut measuring = cursor.clone();
    let mut response = RangeResponse::default();
    let mut largest = 0;
    while !cursor.is_done() {
        let mut piece = BytesMut::new();
        cursor.encode_next(&mut reader.view(), &mut piece).unwrap();
        assert_eq!(measuring.measure_next(&mut reader.view()).unwrap(), piece.len());
        largest = largest.max(piece.len());
        response.merge(piece).unwrap();
        let mut write = member.state.store.write();
        write.put("k02999".into(), "later".into(), 0);
        write.finish();
        member.state.store.publish(Bytes::new());
    }
    response.more = cursor.more();
    (response, largest)
}

#[test]
fn cursor_returns_the_same_range_in_bounded_pieces() {
    let (mut member, all) = with_values(4500, 100);
    // Large values that follow small ones must not end up in one piece.
    let large = |at: usize| put_op(format!("k{:05}", 2100 + at), vec![at as u8; SLICE_BYTES]);
    applied(&mut member, (0..12).map(large).collect());
    let revision = member.state.reader().revision();
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..60 {
        let is_sorted = rng.random_bool(0.5);
        let request = RangeRequest {
            revision,
            limit: [0, 1, 2000, 4499, 4500][rng.random_range(0..5)],
            keys_only: rng.random_bool(0.3),
            min_mod_revision: [0, 0, 3000, revision + 1][rng.random_range(0..4)],
            sort_order: rng.random_range(0..if is_sorted { 3 } else { 2 }),
            sort_target: rng.random_range(0..if is_sorted { 5 } else { 1 }),
            ..all.clone()
        };
        let expected = member.state.reader().range(&request).unwrap();
        let (response, largest) = read_in_pieces(&member, &request, expected.count, revision);
        assert!(
            (response.kvs, response.more) == (expected.kvs, expected.more),
            "{request:?}"
        );
        assert!(largest <= PIECE_BYTES, "{request:?}: {largest}");
    }
}
