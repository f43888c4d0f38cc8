//! A builder for transactions.

use bytes::Bytes;

use crate::kv::{Keys, bytes, delete_prefix_request, put_request};
use crate::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::pb::etcdserverpb::request_op::Request;
use crate::pb::etcdserverpb::response_op::Response;
use crate::pb::etcdserverpb::{Compare, RequestOp, TxnRequest, TxnResponse};
use crate::{Client, Error, KeyValue};

impl Client {
    /// Executes a transaction. This is the short form of [`txn`](Self::txn).
    pub async fn commit(&self, txn: Txn) -> Result<TxnOutcome, Error> {
        Ok(self.txn(txn.into()).await?.into())
    }
}

/// An atomic if-then-else, for [`Client::commit`] and [`MutexGuard::commit`](crate::MutexGuard::commit).
///
/// ```
/// use pontoon_client::{Condition, Op, Txn};
///
/// let create_or_read = Txn::new()
///     .when(Condition::absent("owner"))
///     .then(Op::put("owner", "alice"))
///     .otherwise(Op::get("owner"));
/// ```
#[derive(Debug, Clone, Default)]
#[must_use = "a transaction does nothing until it is committed"]
pub struct Txn(TxnRequest);

impl Txn {
    /// A transaction without conditions or operations.
    pub fn new() -> Txn {
        Txn::default()
    }

    /// Adds a [`Condition`].
    pub fn when(mut self, condition: impl Into<Compare>) -> Txn {
        self.0.compare.push(condition.into());
        self
    }

    /// Adds an operation that runs if all conditions hold.
    pub fn then(mut self, op: impl Into<Op>) -> Txn {
        self.0.success.push(op.into().0);
        self
    }

    /// Adds an operation that runs if any condition does not hold.
    pub fn otherwise(mut self, op: impl Into<Op>) -> Txn {
        self.0.failure.push(op.into().0);
        self
    }
}

impl From<Txn> for TxnRequest {
    fn from(txn: Txn) -> TxnRequest {
        txn.0
    }
}

/// A condition of a transaction, such as `Condition::mod_revision("counter").equals(7)`.
#[derive(Debug, Clone)]
pub struct Condition(Compare);

impl Condition {
    /// The key exists.
    pub fn exists(key: impl AsRef<[u8]>) -> Condition {
        Condition::version(key).greater_than(0)
    }

    /// The key does not exist.
    pub fn absent(key: impl AsRef<[u8]>) -> Condition {
        Condition::version(key).equals(0)
    }

    /// The key's value. Every comparison is false if the key does not exist.
    pub fn value<V: AsRef<[u8]>>(key: impl AsRef<[u8]>) -> Operand<V> {
        Operand::new(key, CompareTarget::Value, |value| {
            TargetUnion::Value(bytes(value))
        })
    }

    /// The revision of the key's last put, or 0 if the key does not exist.
    pub fn mod_revision(key: impl AsRef<[u8]>) -> Operand<i64> {
        Operand::new(key, CompareTarget::Mod, TargetUnion::ModRevision)
    }

    /// The revision at which the key was created, or 0 if it does not exist.
    pub fn create_revision(key: impl AsRef<[u8]>) -> Operand<i64> {
        Operand::new(key, CompareTarget::Create, TargetUnion::CreateRevision)
    }

    /// The number of puts since the key was created, or 0 if it does not exist.
    pub fn version(key: impl AsRef<[u8]>) -> Operand<i64> {
        Operand::new(key, CompareTarget::Version, TargetUnion::Version)
    }

    /// The ID of the key's lease, or 0 if it has none.
    pub fn lease(key: impl AsRef<[u8]>) -> Operand<i64> {
        Operand::new(key, CompareTarget::Lease, TargetUnion::Lease)
    }
}

impl From<Condition> for Compare {
    fn from(condition: Condition) -> Compare {
        condition.0
    }
}

/// A property of a key. Comparing it with a `T` gives a [`Condition`].
#[derive(Debug)]
pub struct Operand<T> {
    key: Bytes,
    target: CompareTarget,
    encode: fn(T) -> TargetUnion,
}

impl<T> Operand<T> {
    fn new(key: impl AsRef<[u8]>, target: CompareTarget, encode: fn(T) -> TargetUnion) -> Self {
        let key = bytes(key);
        Operand { key, target, encode }
    }

    /// The property is equal to `other`.
    pub fn equals(self, other: T) -> Condition {
        self.compare(CompareResult::Equal, other)
    }

    /// The property is not equal to `other`.
    pub fn differs_from(self, other: T) -> Condition {
        self.compare(CompareResult::NotEqual, other)
    }

    /// The property is less than `other`.
    pub fn less_than(self, other: T) -> Condition {
        self.compare(CompareResult::Less, other)
    }

    /// The property is greater than `other`.
    pub fn greater_than(self, other: T) -> Condition {
        self.compare(CompareResult::Greater, other)
    }

    fn compare(self, result: CompareResult, other: T) -> Condition {
        Condition(Compare {
            key: self.key,
            target: self.target.into(),
            result: result.into(),
            target_union: Some((self.encode)(other)),
            ..Compare::default()
        })
    }
}

/// An operation of a transaction. A nested [`Txn`] and a protobuf [`Request`] also convert into one.
#[derive(Debug, Clone)]
pub struct Op(RequestOp);

impl Op {
    /// Reads a key.
    pub fn get(key: impl AsRef<[u8]>) -> Op {
        Request::RequestRange(Keys::one(key).get()).into()
    }

    /// Reads all keys with a prefix.
    pub fn get_prefix(prefix: impl AsRef<[u8]>) -> Op {
        Request::RequestRange(Keys::prefix(prefix).get()).into()
    }

    /// Sets a key.
    pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Op {
        Op::put_with_lease(key, value, 0)
    }

    /// Sets a key that is deleted when the lease expires.
    pub fn put_with_lease(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: i64) -> Op {
        Request::RequestPut(put_request(key, value, lease)).into()
    }

    /// Deletes a key.
    pub fn delete(key: impl AsRef<[u8]>) -> Op {
        Request::RequestDeleteRange(Keys::one(key).delete()).into()
    }

    /// Deletes all keys with a prefix. If the prefix is empty, the transaction is rejected.
    pub fn delete_prefix(prefix: impl AsRef<[u8]>) -> Op {
        Request::RequestDeleteRange(delete_prefix_request(prefix)).into()
    }
}

impl From<Request> for Op {
    fn from(request: Request) -> Op {
        Op(RequestOp {
            request: Some(request),
        })
    }
}

impl From<Txn> for Op {
    fn from(txn: Txn) -> Op {
        Request::RequestTxn(txn.0).into()
    }
}

/// The result of a transaction.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct TxnOutcome {
    /// Whether all conditions held.
    pub succeeded: bool,
    /// The store's revision after the transaction.
    pub revision: i64,
    /// One response for each operation of the branch that ran.
    pub responses: Vec<Response>,
}

impl TxnOutcome {
    /// The key-value pairs that the operation at this index has read. Empty if it is not a read.
    pub fn kvs(&self, index: usize) -> &[KeyValue] {
        match self.responses.get(index) {
            Some(Response::ResponseRange(range)) => &range.kvs,
            _ => &[],
        }
    }
}

impl From<TxnResponse> for TxnOutcome {
    fn from(txn: TxnResponse) -> TxnOutcome {
        TxnOutcome {
            succeeded: txn.succeeded,
            revision: txn.header.unwrap_or_default().revision,
            responses: txn.responses.into_iter().filter_map(|op| op.response).collect(),
        }
    }
}
