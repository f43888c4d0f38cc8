//! The keys and requests of the queue that implements a lock or an election.
//!
//! Every participant has its own key under the name. The format matches etcd's client library, so that the
//! server-side services and all client libraries share the same queue.

use bytes::{BufMut, Bytes, BytesMut};

use crate::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::pb::etcdserverpb::request_op::Request as Op;
use crate::pb::etcdserverpb::response_op::Response;
use crate::pb::etcdserverpb::{Compare, RangeRequest, RequestOp, TxnResponse};
use crate::pb::mvccpb::KeyValue;
pub use crate::prefix_end;

/// The prefix of all keys of a queue.
pub fn prefix(name: &Bytes) -> Bytes {
    let mut prefix = BytesMut::with_capacity(name.len() + 1);
    prefix.put_slice(name);
    prefix.put_u8(b'/');
    prefix.freeze()
}

/// The key of the participant with this lease.
pub fn lease_key(prefix: &Bytes, lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    let mut key = BytesMut::from(&prefix[..]);
    key.put_slice(format!("{sign}{:x}", lease.unsigned_abs()).as_bytes());
    key.freeze()
}

/// Reads one key.
pub fn get_key(key: &Bytes) -> RangeRequest {
    RangeRequest {
        key: key.clone(),
        ..RangeRequest::default()
    }
}

/// Reads the key with the lowest create revision.
pub fn oldest_key(prefix: &Bytes) -> RangeRequest {
    RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        limit: 1,
        sort_target: SortTarget::Create as i32,
        sort_order: SortOrder::Ascend as i32,
        ..RangeRequest::default()
    }
}

/// Reads the key with the highest create revision up to `created`.
pub fn newest_key_before(prefix: &Bytes, created: i64) -> RangeRequest {
    RangeRequest {
        sort_order: SortOrder::Descend as i32,
        max_create_revision: created,
        ..oldest_key(prefix)
    }
}

/// Compares the create revision of a key: 0 means that it does not exist.
pub fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    }
}

/// Compares the revision of a key's last put.
pub fn modified_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        target: CompareTarget::Mod as i32,
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..created_at(key, revision)
    }
}

/// Wraps operations for a transaction.
pub fn ops<const N: usize>(ops: [Op; N]) -> Vec<RequestOp> {
    ops.into_iter()
        .map(|op| RequestOp { request: Some(op) })
        .collect()
}

/// Returns the first key-value pair of each range in a response, and the previous key-value pair of each put.
pub fn first_pairs(txn: &TxnResponse) -> Vec<Option<KeyValue>> {
    let first = |response: &Option<Response>| match response {
        Some(Response::ResponseRange(range)) => range.kvs.first().cloned(),
        Some(Response::ResponsePut(put)) => put.prev_kv.clone(),
        _ => None,
    };
    txn.responses.iter().map(|op| first(&op.response)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_format_matches_etcd_client_library() {
        let prefix = prefix(&Bytes::from_static(b"job"));
        assert_eq!(&prefix[..], b"job/");
        assert_eq!(&prefix_end(&prefix)[..], b"job0");
        assert_eq!(&lease_key(&prefix, 0x694d_7f1a)[..], b"job/694d7f1a");
        assert_eq!(&lease_key(&prefix, i64::MIN)[..], b"job/-8000000000000000");
    }
}
