//! Requests and transaction operations that several commands send.

use bytes::Bytes;
use pontoon_proto::pb::etcdserverpb::request_op::Request;
use pontoon_proto::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp};

use super::args::prefix_range;

/// Reads the keys with this prefix, or all keys if it is empty.
pub fn get_prefix(prefix: Bytes) -> RangeRequest {
    let (key, range_end) = prefix_range(prefix);
    RangeRequest {
        key,
        range_end,
        ..RangeRequest::default()
    }
}

pub fn get_op(key: Bytes, keys_only: bool) -> RequestOp {
    op(Request::RequestRange(RangeRequest {
        key,
        keys_only,
        ..RangeRequest::default()
    }))
}

pub fn put_op(key: Bytes, value: Bytes, lease: i64) -> RequestOp {
    op(Request::RequestPut(PutRequest {
        key,
        value,
        lease,
        ..PutRequest::default()
    }))
}

pub fn delete_op(key: Bytes) -> RequestOp {
    op(Request::RequestDeleteRange(DeleteRangeRequest {
        key,
        ..DeleteRangeRequest::default()
    }))
}

pub fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}
