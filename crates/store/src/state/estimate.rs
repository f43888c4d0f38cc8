//! Estimates the cost of a command before it is proposed.
//!
//! The size of a request says little about its cost: a delete may find a million keys, and a put with
//! `ignore_value` copies the stored value. An estimate uses the current state, which may change before the
//! command is applied. It counts the leaves of the index instead of visiting keys, and does not evaluate compares.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_proto::pb::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::pb::etcdserverpb::compare::CompareTarget;
use pontoon_proto::pb::etcdserverpb::request_op::Request;
use pontoon_proto::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use pontoon_proto::pb::pontoon::command::AuthChange;
use pontoon_proto::pb::pontoon::command::auth_change::Change;
use pontoon_proto::pb::pontoon::command::command::Op;
use prost::Message;

use super::Reader;
use super::check::{put_cost, quota_cost};
use crate::mvcc::{
    ATTACHMENT_BYTES, KeyRange, RECORD_BYTES, STAMPED_TOMBSTONE_BYTES, Versions, record_footprint,
};
use crate::storage::keys;

/// Counting stops after this many keys in the ranges of one command, which takes a few milliseconds.
const MAX_RANGE_KEYS: usize = 2_000_000;
/// The keys of a lease are counted one by one.
const MAX_LEASE_KEYS: usize = 100_000;
/// An estimate loads values into the cache, so that apply does not wait for the disk. A quick estimate loads
/// as many as a small get would.
const QUICK_LOADS: usize = 4;
/// A transaction that reads its own puts is charged for them only above this size.
const SMALL_VALUE_BYTES: usize = 1 << 10;
/// A user or role exists as a record and in decoded form, both before and after its change. Its name is
/// also in the record's key.
const AUTH_COPIES: usize = 5;
/// The average footprint of a version, without its key.
const VERSION_FOOTPRINT: u64 = 95;

/// The expected cost of a command. A transaction counts with its more expensive branch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Estimate {
    /// The bytes that the command adds to the store, including copied values and tombstones.
    pub stored_bytes: u64,
    /// The part of `stored_bytes` that deletes add. The quota must not refuse it.
    pub tombstone_bytes: u64,
    /// The growth of the [footprint](Reader::footprint), without tombstones, which the effect limit bounds.
    pub footprint: u64,
    /// The keys that the command visits, including deleted keys that are still in the index.
    pub keys_scanned: u64,
    /// The values of single keys that apply loads for compares and for the response.
    pub loaded_bytes: u64,
}

impl Estimate {
    fn of_tombstones(count: u64, key_bytes: usize) -> Estimate {
        let bytes = count * (STAMPED_TOMBSTONE_BYTES + key_bytes as u64);
        Estimate {
            stored_bytes: bytes,
            tombstone_bytes: bytes,
            footprint: 0,
            keys_scanned: count,
            loaded_bytes: 0,
        }
    }

    fn combine(self, other: Estimate, combine: impl Fn(u64, u64) -> u64) -> Estimate {
        let put_bytes = |estimate: Estimate| estimate.stored_bytes - estimate.tombstone_bytes;
        let tombstone_bytes = combine(self.tombstone_bytes, other.tombstone_bytes);
        Estimate {
            stored_bytes: combine(put_bytes(self), put_bytes(other)) + tombstone_bytes,
            tombstone_bytes,
            footprint: combine(self.footprint, other.footprint),
            keys_scanned: combine(self.keys_scanned, other.keys_scanned),
            loaded_bytes: combine(self.loaded_bytes, other.loaded_bytes),
        }
    }
}

impl Reader {
    /// Estimates the cost of a command. Operations on single keys take no lock, except that copied and
    /// [loaded](Estimate::loaded_bytes) values are read, possibly from disk.
    pub fn estimate(&self, op: &Op) -> Estimate {
        Estimator::new(self, usize::MAX).command(op)
    }

    /// Like [`estimate`](Self::estimate), but returns `None` instead of reading many values.
    pub fn quick_estimate(&self, op: &Op) -> Option<Estimate> {
        let mut estimator = Estimator::new(self, QUICK_LOADS);
        let estimate = estimator.command(op);
        (estimator.loads <= QUICK_LOADS).then_some(estimate)
    }

    /// Like [`estimate`](Self::estimate), but never reads the disk, so copied and loaded values count as empty.
    pub fn estimate_from_index(&self, op: &Op) -> Estimate {
        Estimator::new(self, 0).command(op)
    }
}

struct Estimator<'a> {
    reader: &'a Reader,
    keys_left: usize,
    loads: usize,
    max_loads: usize,
    /// The sizes of the large values that the command puts.
    own_values: BTreeMap<Bytes, usize>,
}

impl<'a> Estimator<'a> {
    fn new(reader: &'a Reader, max_loads: usize) -> Self {
        Estimator {
            reader,
            keys_left: MAX_RANGE_KEYS,
            loads: 0,
            max_loads,
            own_values: BTreeMap::new(),
        }
    }

    fn command(&mut self, op: &Op) -> Estimate {
        match op {
            Op::Put(request) => self.put(request),
            Op::DeleteRange(request) => self.delete(request),
            Op::Txn(request) => self.txn(request),
            Op::LeaseRevoke(request) => self.revoke(request.id),
            Op::LeaseExpire(request) => self.revoke(request.id),
            Op::LeaseGrant(_) => Estimate {
                stored_bytes: quota_cost(op),
                footprint: RECORD_BYTES as u64,
                ..Estimate::default()
            },
            Op::Auth(AuthChange { change: Some(change) }) => self.auth(change),
            // A client can raise an alarm for any ID.
            Op::Alarm(request) if request.action() == AlarmAction::Activate => Estimate {
                footprint: record_footprint(0, request.encoded_len()) as u64,
                ..Estimate::default()
            },
            _ => Estimate::default(),
        }
    }

    fn put(&mut self, request: &PutRequest) -> Estimate {
        let mut stored_bytes = put_cost(request);
        if request.ignore_value {
            stored_bytes += self.value_bytes(&request.key, 0);
        }
        let attachment = match request.lease {
            0 => 0,
            _ => ATTACHMENT_BYTES + request.key.len(),
        };
        Estimate {
            stored_bytes,
            tombstone_bytes: 0,
            footprint: VERSION_FOOTPRINT + (request.key.len() + attachment) as u64,
            keys_scanned: 1,
            loaded_bytes: self.load_if(request.prev_kv, &request.key),
        }
    }

    fn delete(&mut self, request: &DeleteRangeRequest) -> Estimate {
        Estimate {
            loaded_bytes: self.load_if(request.prev_kv && request.range_end.is_empty(), &request.key),
            ..Estimate::of_tombstones(self.count(&request.key, &request.range_end), request.key.len())
        }
    }

    fn revoke(&self, lease: i64) -> Estimate {
        let count = self.reader.store().count_lease_keys(lease, MAX_LEASE_KEYS);
        Estimate::of_tombstones(count as u64, 0)
    }

    fn txn(&mut self, request: &TxnRequest) -> Estimate {
        let success = self.branch(&request.success);
        let mut estimate = success.combine(self.branch(&request.failure), u64::max);
        for compare in &request.compare {
            estimate.keys_scanned += self.count(&compare.key, &compare.range_end);
            estimate.loaded_bytes += self.load_if(compare.target() == CompareTarget::Value, &compare.key);
        }
        estimate
    }

    fn branch(&mut self, ops: &[RequestOp]) -> Estimate {
        let requests = ops.iter().filter_map(|op| op.request.as_ref());
        let estimates = requests.map(|request| match request {
            Request::RequestPut(put) => {
                let estimate = self.put(put);
                if put.value.len() > SMALL_VALUE_BYTES {
                    self.own_values.insert(put.key.clone(), put.value.len());
                }
                estimate
            }
            Request::RequestDeleteRange(delete) => self.delete(delete),
            Request::RequestTxn(nested) => self.txn(nested),
            Request::RequestRange(range) => Estimate {
                keys_scanned: self.count(&range.key, &range.range_end),
                loaded_bytes: if range.range_end.is_empty() && !range.count_only {
                    self.value_bytes(&range.key, range.revision)
                } else {
                    0
                },
                ..Estimate::default()
            },
        });
        estimates.fold(Estimate::default(), |sum, next| {
            sum.combine(next, u64::saturating_add)
        })
    }

    fn load_if(&mut self, is_loaded: bool, key: &Bytes) -> u64 {
        if is_loaded { self.value_bytes(key, 0) } else { 0 }
    }

    /// The size of a key's value at a revision, or at the latest one for 0.
    fn value_bytes(&mut self, key: &Bytes, revision: i64) -> u64 {
        self.loads += 1;
        if self.loads > self.max_loads {
            return 0;
        }
        let view = self.reader.view();
        // Apply rejects a compacted revision.
        let is_readable = revision > 0 && revision >= view.compacted();
        let handle = view.handle_at(key, if is_readable { revision } else { i64::MAX });
        let stored = handle.and_then(|handle| Some(view.load(handle).ok()?.value.len()));
        stored.max(self.own_values.get(key).copied()).unwrap_or(0) as u64
    }

    /// Users and roles are exempt from the quota, as in etcd, but take memory.
    fn auth(&self, change: &Change) -> Estimate {
        let Some(decoded) = self.reader.auth().growth(change) else {
            return Estimate::default();
        };
        let rewritten = match change {
            Change::UserAddKey(add) => Some(keys::user(&add.user)),
            Change::UserGrantRole(grant) => Some(keys::user(&grant.user)),
            Change::RoleGrantPermission(grant) => Some(keys::role(&grant.name)),
            _ => None,
        };
        let record = rewritten.and_then(|key| self.reader.store().record(&key));
        let bytes = change.encoded_len() + record.map_or(0, |record| record.len());
        Estimate {
            footprint: (RECORD_BYTES + AUTH_COPIES * bytes + decoded) as u64,
            ..Estimate::default()
        }
    }

    fn count(&mut self, key: &Bytes, range_end: &Bytes) -> u64 {
        if range_end.is_empty() {
            return 1;
        }
        let count = self
            .reader
            .store()
            .count_keys(&KeyRange::new(key, range_end), self.keys_left);
        self.keys_left -= count;
        count as u64
    }
}
