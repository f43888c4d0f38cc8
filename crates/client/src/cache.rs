//! A local copy of a prefix that stays up to date.

use std::sync::{Arc, OnceLock};

use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::mirror::Mirror;
use crate::{Client, ClientError, Error, KeyValue, Snapshot};

impl Client {
    /// Reads all keys with a prefix, and keeps the copy up to date. Waits while the cluster is unavailable.
    pub async fn cache(&self, prefix: impl AsRef<[u8]>) -> Result<Cache, Error> {
        let mut mirror = Mirror::new(self.clone(), prefix);
        let mut snapshot = Snapshot::default();
        snapshot.apply(mirror.next_update().await?);
        let (sender, snapshots) = watch::channel(snapshot);
        let error = Arc::<OnceLock<Error>>::default();
        let mut task = JoinSet::new();
        task.spawn(follow(mirror, sender, error.clone()));
        Ok(Cache {
            snapshots,
            error,
            _task: Arc::new(task),
        })
    }
}

/// A copy of the keys with a prefix, which a background task updates through failovers, compactions and
/// restores.
///
/// The cache may lag behind the cluster, but it never shows part of a transaction. During an outage, it keeps
/// its contents. Clones share the copy, and each tracks which changes it has seen.
///
/// A permanent error, such as a revoked permission, stops the updates. All methods then return that error
/// instead of stale contents.
#[derive(Debug, Clone)]
pub struct Cache {
    snapshots: watch::Receiver<Snapshot>,
    /// The reason why the task has ended.
    error: Arc<OnceLock<Error>>,
    _task: Arc<JoinSet<()>>,
}

impl Cache {
    /// Looks up a key, which includes the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>, Error> {
        Ok(self.snapshot()?.get(key).cloned())
    }

    /// The current contents.
    pub fn snapshot(&self) -> Result<Snapshot, Error> {
        self.snapshots.has_changed().map_err(|_| self.reason())?;
        Ok(self.snapshots.borrow().clone())
    }

    /// Waits for an update since the last call, or since the cache was created, and returns the newest
    /// contents. Cancel-safe.
    pub async fn changed(&mut self) -> Result<Snapshot, Error> {
        self.snapshots.changed().await.map_err(|_| self.reason())?;
        Ok(self.snapshots.borrow_and_update().clone())
    }

    fn reason(&self) -> Error {
        let stopped = || ClientError::runtime_stopped().into();
        self.error.get_or_init(stopped).clone()
    }
}

async fn follow(mut mirror: Mirror, snapshots: watch::Sender<Snapshot>, reason: Arc<OnceLock<Error>>) {
    let error = loop {
        match mirror.next_update().await {
            Ok(update) => snapshots.send_modify(|snapshot| snapshot.apply(update)),
            Err(error) => break error,
        }
    };
    tracing::warn!(%error, "stopped updating a cache");
    reason.get_or_init(|| error);
}
