//! The queue of a mutex or an election.
//!
//! The key with the lowest create revision is first. Every other waiter watches its predecessor's key, and
//! checks again when that key is deleted. Requests are retried, so waiters keep their positions when a member
//! fails.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_proto::lock_queue::{lease_key, newest_key_before, oldest_key};

use crate::failover::Retry;
use crate::kv::Keys;
use crate::pb::etcdserverpb::request_op::Request::RequestRange;
use crate::pb::etcdserverpb::watch_create_request::FilterType;
use crate::pb::etcdserverpb::{Compare, ResponseHeader};
use crate::retry::until_available;
use crate::watch::{History, Responses};
use crate::{ApiError, Client, Condition, Error, Op, Txn, TxnOutcome, WatchError, prefix_end};

/// A key in a queue.
#[derive(Debug, Clone)]
pub(super) struct Position {
    pub client: Client,
    pub key: Bytes,
    pub create_revision: i64,
    /// The revision at which the queue was last read.
    pub revision: i64,
    /// The history to which `revision` belongs. Watches and guarded writes extend it.
    pub history: Arc<Mutex<History>>,
    pub is_first: bool,
    prefix: Bytes,
}

impl Position {
    /// Appends a key that is attached to the lease.
    pub async fn join(client: &Client, prefix: &Bytes, lease: i64, value: &[u8]) -> Result<Position, Error> {
        let key = lease_key(prefix, lease);
        // The key already exists if this request is a retry.
        let join = Txn::new()
            .when(Condition::absent(&key))
            .then(Op::put_with_lease(&key, value, lease))
            .then(RequestRange(oldest_key(prefix)))
            .otherwise(Op::get(&key))
            .otherwise(RequestRange(oldest_key(prefix)));
        let (joined, header) = match commit_idempotent(client, join).await {
            Err(Error::Rejected(ApiError::LeaseNotFound)) => return Err(Error::LockLost),
            joined => joined?,
        };
        Ok(Position {
            client: client.clone(),
            create_revision: joined
                .kvs(0)
                .first()
                .map_or(joined.revision, |own| own.create_revision),
            revision: joined.revision,
            history: Arc::new(Mutex::new(History::of(header))),
            is_first: joined.kvs(1).first().is_some_and(|first| first.key == key),
            prefix: prefix.clone(),
            key,
        })
    }

    /// A transaction that succeeds while the key is in the queue.
    pub fn if_queued(&self) -> Txn {
        Txn::new().when(Condition::create_revision(&self.key).equals(self.create_revision))
    }

    /// A transaction that succeeds while the key is first. In a restored queue, an older key can be back.
    pub fn if_first(&self) -> Txn {
        self.if_queued().when(Compare {
            range_end: prefix_end(&self.prefix),
            ..Condition::create_revision(&self.prefix)
                .greater_than(self.create_revision - 1)
                .into()
        })
    }

    pub async fn wait_until_first(&mut self) -> Result<(), Error> {
        while !self.is_first {
            let predecessor = RequestRange(newest_key_before(&self.prefix, self.create_revision - 1));
            let found = self.read(self.if_queued().then(predecessor)).await?;
            if !found.succeeded {
                return Err(Error::LockLost);
            }
            match found.kvs(0).first() {
                Some(predecessor) => {
                    self.wait_for_deletion(&predecessor.key).await?;
                }
                None => self.is_first = true,
            }
        }
        Ok(())
    }

    /// Waits until the key is deleted, or the cluster is restored.
    pub async fn wait_until_lost(&mut self) -> Result<(), Error> {
        while self.wait_for_deletion(&self.key).await? != Wakeup::Restore {
            let history = *self.history.lock();
            let (found, header) =
                commit_idempotent(&self.client, Txn::new().then(Op::get(&self.key))).await?;
            let created = found.kvs(0).first().map(|own| own.create_revision);
            if history.excludes(header) || created != Some(self.create_revision) {
                break;
            }
            self.revision = found.revision;
            self.history.lock().extend(header);
        }
        Ok(())
    }

    /// Reads the queue, so that the next watch starts after this read.
    async fn read(&mut self, txn: Txn) -> Result<TxnOutcome, Error> {
        let (found, header) = commit_idempotent(&self.client, txn).await?;
        self.revision = found.revision;
        *self.history.lock() = History::of(header);
        Ok(found)
    }

    /// Waits for the deletion of a key that exists at `self.revision`. Also returns if that history has been
    /// compacted or replaced.
    async fn wait_for_deletion(&self, key: &Bytes) -> Result<Wakeup, Error> {
        let deletion = || async {
            let mut request = Keys::one(key).watch(self.revision + 1);
            request.filters.push(FilterType::Noput.into());
            let watch = async {
                Responses::open_for_lock(&self.client, request, self.history.clone())
                    .await?
                    .receive()
                    .await
            };
            match watch.await {
                Err(error) if error.is_restore() => Ok(Wakeup::Restore),
                Ok(_) | Err(WatchError::Compacted(_)) => Ok(Wakeup::Change),
                Err(error) => Err(error),
            }
        };
        until_available(deletion).await
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Wakeup {
    /// The key may have been deleted.
    Change,
    Restore,
}

async fn commit_idempotent(client: &Client, txn: Txn) -> Result<(TxnOutcome, ResponseHeader), Error> {
    let response = until_available(|| client.txn_with(Retry::Idempotent, txn.clone().into())).await?;
    let header = response.header.unwrap_or_default();
    Ok((response.into(), header))
}
