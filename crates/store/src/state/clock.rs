//! The revisions at which the leader's clock went backwards.
//!
//! A time is resolved by binary search, which cannot see such a step. From [`RECOVERY_LEVEL`] on, apply
//! therefore records each one. The record is a list of revisions and the sizes of their steps.
//!
//! [`RECOVERY_LEVEL`]: super::feature_level::RECOVERY_LEVEL

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::mvcc::{Store, Versions, Write};
use crate::storage::keys;

/// Beyond this number, the smallest step is forgotten. Most are a few milliseconds, from a change of leader.
const MAX_SET_BACKS: usize = 64;

struct SetBack {
    revision: i64,
    by_ms: i64,
}

/// Records that the revision being written has an earlier time than its predecessor.
pub(super) fn record_set_back(write: &mut Write<'_>, by_ms: i64) {
    let mut all = decode(write.record(&keys::clock_set_backs()).cloned());
    all.retain(|set_back| set_back.revision > write.compacted());
    let revision = write.revision();
    all.push(SetBack { revision, by_ms });
    if all.len() > MAX_SET_BACKS {
        let smallest = (0..all.len()).min_by_key(|at| all[*at].by_ms);
        all.remove(smallest.unwrap_or_default());
    }
    let mut record = BytesMut::new();
    for set_back in all {
        record.put_i64(set_back.revision);
        record.put_i64(set_back.by_ms);
    }
    write.set_record(keys::clock_set_backs(), Some(record.freeze()));
}

/// The recorded revisions, in ascending order.
pub(super) fn set_backs(store: &Store) -> Vec<i64> {
    let all = decode(store.record(&keys::clock_set_backs()));
    all.iter().map(|set_back| set_back.revision).collect()
}

fn decode(record: Option<Bytes>) -> Vec<SetBack> {
    let mut record = record.unwrap_or_default();
    let next = || {
        Some(SetBack {
            revision: record.try_get_i64().ok()?,
            by_ms: record.try_get_i64().ok()?,
        })
    };
    std::iter::from_fn(next).collect()
}
