//! The read with which a client checks that a member can serve.
//!
//! Its range is empty, so it reveals nothing, and Pontoon permits it to every user. A read of a real key would
//! count as a denial for most of them.

use bytes::Bytes;

use crate::pb::etcdserverpb::RangeRequest;

/// The start and the end of the range.
pub const KEY: Bytes = Bytes::from_static(b"health");

pub fn request() -> RangeRequest {
    RangeRequest {
        key: KEY,
        range_end: KEY,
        ..RangeRequest::default()
    }
}

pub fn is_probe(key: &[u8], range_end: &[u8]) -> bool {
    KEY == range_end && KEY == key
}
