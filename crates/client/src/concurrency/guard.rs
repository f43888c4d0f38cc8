//! A held lock: its fencing token, its loss, and the writes that depend on it.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;

use super::fence::Fence;
use super::queue::Position;
use crate::pb::etcdserverpb::response_op::Response;
use crate::{ApiError, Error, Op, Session, Txn, TxnOutcome};

/// The delay before the lock's key is watched again, after the cluster has rejected the watch.
const WATCH_RETRY: Duration = Duration::from_secs(1);

/// A held lock. Dropping it releases the lock in the background. Call [`unlock`](Self::unlock) before the
/// program exits, or the lock stays held until its TTL has passed.
#[derive(Debug)]
#[must_use = "the lock is released when the guard is dropped"]
pub struct MutexGuard {
    session: Session,
    position: Position,
    fence: Fence,
    is_removed: watch::Sender<bool>,
    _task: JoinSet<()>,
}

impl MutexGuard {
    pub(super) fn new(session: Session, position: Position) -> MutexGuard {
        let is_removed = watch::Sender::new(false);
        let mut task = JoinSet::new();
        task.spawn(report_removal(position.clone(), is_removed.clone()));
        MutexGuard {
            session,
            fence: Fence::default(),
            position,
            is_removed,
            _task: task,
        }
    }

    /// A number that increases with each holder: the create revision of the lock's key. Other systems can use
    /// it to reject the writes of a former holder.
    pub fn fencing_token(&self) -> i64 {
        self.position.create_revision
    }

    /// The store's revision when the lock was acquired, which etcdctl exports as `ETCD_LOCK_REV`.
    pub fn revision(&self) -> i64 {
        self.position.revision
    }

    /// The key that represents this holder.
    pub fn key(&self) -> &[u8] {
        &self.position.key
    }

    /// The lease of that key. Other keys that are attached to it are deleted when the lock is released.
    pub fn lease(&self) -> i64 {
        self.session.lease()
    }

    /// The time at which the lease may expire, unless it is renewed before then. Do not store the result: a
    /// suspend of this machine makes it earlier.
    pub fn expires_at(&self) -> std::time::Instant {
        self.session.expires_at()
    }

    /// Resolves when another client may hold the lock, because the key was deleted, the lease could not be
    /// renewed in time, or the cluster was restored. Cancel-safe.
    pub async fn lost(&self) {
        let mut is_removed = self.is_removed.subscribe();
        tokio::select! {
            () = self.session.lost() => {}
            _ = is_removed.wait_for(|is_removed| *is_removed) => {}
        }
    }

    /// Whether [`lost`](Self::lost) has resolved. A result of `false` can be out of date at once, so use
    /// [`commit`](Self::commit) or the fencing token to protect writes.
    pub fn is_lost(&self) -> bool {
        self.session.is_lost() || *self.is_removed.borrow()
    }

    /// Executes a transaction if the lock is still held, in one atomic step. Otherwise, neither of its
    /// branches runs, and the result is [`Error::LockLost`].
    pub async fn commit(&self, txn: Txn) -> Result<TxnOutcome, Error> {
        if self.is_lost() {
            return Err(Error::LockLost);
        }
        let send = |condition: Txn| self.fence.txn(&self.position, condition.then(txn.clone()).into());
        let mut result = send(self.position.if_first()).await;
        // The second comparison counts against the limit. Without it, the fence still detects a restore.
        if matches!(result, Err(Error::Rejected(ApiError::TooManyOps))) {
            result = send(self.position.if_queued()).await;
        }
        let outcome = result.and_then(|outer| {
            let mut outer = TxnOutcome::from(outer);
            let Some(Response::ResponseTxn(inner)) = outer.responses.pop() else {
                return Err(Error::LockLost);
            };
            Ok(TxnOutcome {
                revision: outer.revision,
                ..inner.into()
            })
        });
        if matches!(outcome, Err(Error::LockLost)) {
            self.is_removed.send_replace(true);
        }
        outcome
    }

    /// Sets a key if the lock is still held, and returns the revision of the write.
    pub async fn set(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<i64, Error> {
        Ok(self.commit(Txn::new().then(Op::put(key, value))).await?.revision)
    }

    /// Releases the lock. If this fails, the lock is released when its TTL has passed.
    pub async fn unlock(self) -> Result<(), Error> {
        Ok(self.session.close().await?)
    }
}

async fn report_removal(mut position: Position, is_removed: watch::Sender<bool>) {
    while let Err(error) = position.wait_until_lost().await {
        tracing::debug!(%error, "failed to watch the key of a lock; retrying");
        tokio::time::sleep(WATCH_RETRY).await;
    }
    is_removed.send_replace(true);
}
