//! Keeps commands that need a damaged version out of the log.
//!
//! The result of a value compare, and of a put with `ignore_value`, depends on a stored value. Once such a
//! command is committed, a member that cannot read the value can neither apply nor skip it. So the proposer
//! reads the value first.

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::compare::CompareTarget;
use pontoon_proto::pb::etcdserverpb::request_op::Request;
use pontoon_proto::pb::etcdserverpb::{Compare, PutRequest, TxnRequest};
use pontoon_proto::pb::pontoon::command::command::Op;

use super::Reader;
use super::check::all_ops;
use crate::mvcc::{KeyRange, Versions};

impl Reader {
    /// The error for a request that needs a damaged version. Clients retry it only during a repair.
    pub fn damage_error(&self) -> Error {
        if self.store().is_repairing() {
            Error::Repairing
        } else {
            Error::VersionDamaged
        }
    }

    /// Rejects a command whose result depends on a damaged value.
    pub(super) fn check_needed_values(&self, op: &Op) -> Result<(), Error> {
        let needs_damaged = match op {
            Op::Put(put) => self.put_needs_damaged(put),
            Op::Txn(txn) => self.txn_needs_damaged(txn),
            _ => false,
        };
        if needs_damaged {
            Err(self.damage_error())
        } else {
            Ok(())
        }
    }

    fn put_needs_damaged(&self, put: &PutRequest) -> bool {
        put.ignore_value && self.is_damaged(&put.key, &Bytes::new())
    }

    fn txn_needs_damaged(&self, txn: &TxnRequest) -> bool {
        let mut by_value = txn
            .compare
            .iter()
            .filter(|compare| compare.target() == CompareTarget::Value);
        by_value.any(|compare| self.is_damaged(&compare.key, &compare.range_end))
            || all_ops(txn).any(|op| match &op.request {
                Some(Request::RequestPut(put)) => self.put_needs_damaged(put),
                Some(Request::RequestTxn(nested)) => self.txn_needs_damaged(nested),
                _ => false,
            })
    }

    /// A range may be the whole store, so it is checked only for known damage. See [`range_value_compares`].
    fn is_damaged(&self, key: &Bytes, range_end: &Bytes) -> bool {
        if !range_end.is_empty() {
            return self.store().has_damaged_value(&KeyRange::new(key, range_end));
        }
        let view = self.view();
        let current = view.handle_at(key, i64::MAX);
        current.is_some_and(|handle| view.load(handle).is_err_and(|error| error.is_repairable()))
    }
}

/// The compares that read the values of a range, including nested ones. The proposer must run them as reads.
pub fn range_value_compares(txn: &TxnRequest) -> Vec<Compare> {
    let is_selected =
        |compare: &&Compare| compare.target() == CompareTarget::Value && !compare.range_end.is_empty();
    let mut compares: Vec<Compare> = txn.compare.iter().filter(is_selected).cloned().collect();
    for op in all_ops(txn) {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            compares.extend(range_value_compares(nested));
        }
    }
    compares
}
