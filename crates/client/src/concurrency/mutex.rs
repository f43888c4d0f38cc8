//! Acquires a distributed mutex.

use std::time::Duration;

use bytes::Bytes;
use pontoon_proto::lock_queue::prefix;
use tokio::time::timeout_at;
use tonic::Status;

use super::MutexGuard;
use super::queue::Position;
use crate::failover::Scope;
use crate::kv::bytes;
use crate::retry::until_available;
use crate::{Client, Error, Session};

const DEFAULT_TTL: Duration = Duration::from_secs(10);

impl Client {
    /// The mutex with this name. Its keys have the prefix `name/`.
    pub fn mutex(&self, name: impl AsRef<[u8]>) -> Mutex {
        Mutex {
            client: self.clone(),
            prefix: prefix(&bytes(name)),
            ttl: DEFAULT_TTL,
        }
    }
}

/// A distributed lock. Waiters acquire it in order of arrival. It is not reentrant, so it also excludes the
/// other tasks of the same process.
///
/// All methods are cancel-safe: dropping the future leaves the queue, and releases the lock if it was just
/// acquired.
#[derive(Debug, Clone)]
pub struct Mutex {
    pub(super) client: Client,
    pub(super) prefix: Bytes,
    ttl: Duration,
}

impl Mutex {
    /// Sets how long the lock outlives a holder that has crashed or is unreachable. The default is 10 s.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Mutex {
        Mutex { ttl, ..self }
    }

    /// Waits for the lock, also while the cluster is unavailable. A waiter whose lease expires joins the
    /// queue again.
    pub async fn lock(&self) -> Result<MutexGuard, Error> {
        self.acquire(b"").await
    }

    /// Acquires the lock if it is free, and otherwise returns `None`. Fails after the client's timeout.
    pub async fn try_lock(&self) -> Result<Option<MutexGuard>, Error> {
        let deadline = self.client.deadline(Scope::Call);
        let timed_out = |_| {
            Err(Error::Unavailable(
                Status::unavailable(deadline.describe_expiry()).into(),
            ))
        };
        timeout_at(deadline.at, self.lock_if_free())
            .await
            .unwrap_or_else(timed_out)
    }

    async fn lock_if_free(&self) -> Result<Option<MutexGuard>, Error> {
        let session = self.client.session(self.ttl).await?.revoke_on_drop();
        let joining = Position::join(&self.client, &self.prefix, session.lease(), b"");
        let position = unless_lost(&session, joining).await?;
        if position.is_first {
            return Ok(Some(MutexGuard::new(session, position)));
        }
        session.close().await?;
        Ok(None)
    }

    /// Like [`lock`](Self::lock), but uses the lease of `session`, and fails with [`Error::LockLost`] if it
    /// expires. The lease is revoked when the lock is released or the call is canceled.
    pub async fn lock_with(&self, session: Session) -> Result<MutexGuard, Error> {
        self.acquire_with(session, b"").await
    }

    pub(super) async fn acquire(&self, value: &[u8]) -> Result<MutexGuard, Error> {
        loop {
            let session = until_available(|| self.client.session(self.ttl)).await?;
            match self.acquire_with(session, value).await {
                Err(Error::LockLost) => tracing::debug!("lost the position in a queue; joining again"),
                result => return result,
            }
        }
    }

    pub(super) async fn acquire_with(&self, session: Session, value: &[u8]) -> Result<MutexGuard, Error> {
        let session = session.revoke_on_drop();
        let joining = Position::join(&self.client, &self.prefix, session.lease(), value);
        let mut position = unless_lost(&session, joining).await?;
        unless_lost(&session, position.wait_until_first()).await?;
        Ok(MutexGuard::new(session, position))
    }
}

async fn unless_lost<T>(session: &Session, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    tokio::select! {
        biased;
        () = session.lost() => Err(Error::LockLost),
        result = work => result,
    }
}
