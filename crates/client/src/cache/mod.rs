//! A local copy of a prefix that stays up to date.

mod checkpoints;
mod freshness;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{timeout, timeout_at};
use tonic::Status;

pub(crate) use self::checkpoints::Checkpoints;
use self::freshness::{Checkpoint, Freshness};
use crate::clock::BootInstant;
use crate::failover::Scope;
use crate::kv::Keys;
use crate::mirror::{Mirror, Update};
use crate::pb::etcdserverpb::request_op::Request::RequestRange;
use crate::pb::etcdserverpb::response_op::Response::ResponseRange;
use crate::pb::etcdserverpb::{Compare, RangeRequest};
use crate::watch::History;
use crate::{Client, ClientError, Condition, Error, KeyValue, Snapshot, Txn};

/// How long a reader waits for a progress notification. etcd sends none in some cases.
const PROGRESS_WAIT: Duration = Duration::from_millis(100);

impl Client {
    /// Reads all keys with a prefix, and keeps the copy up to date. Waits while the cluster is unavailable.
    pub async fn cache(&self, prefix: impl AsRef<[u8]>) -> Result<Cache, Error> {
        let mut mirror = Mirror::new(self.clone(), &prefix);
        let Update::Reset(snapshot, sent) = mirror.next_update().await? else {
            unreachable!("the first update is a reset");
        };
        let header = snapshot.header;
        let shared = Arc::new(Shared {
            client: self.clone(),
            range: Keys::prefix(prefix).get(),
            freshness: watch::Sender::new(Freshness::of(Checkpoint { sent, header })),
            progress_wanted: mirror.progress_wanted.clone(),
            error: OnceLock::new(),
        });
        let (sender, snapshots) = watch::channel(snapshot);
        let mut task = JoinSet::new();
        task.spawn(shared.clone().run(mirror, sender));
        Ok(Cache {
            snapshots,
            shared,
            _task: Arc::new(task),
        })
    }
}

/// A copy of the keys with a prefix, which a background task updates through failovers, compactions and
/// restores.
///
/// The cache never shows part of a transaction, but it can lag behind the cluster. During an outage, it keeps
/// its contents. [`current_at`](Self::current_at) reports their age, and [`fresh`](Self::fresh) limits it.
/// Clones share the copy, and each tracks which changes it has seen.
///
/// A permanent error, such as a revoked permission, stops the updates. All reads then return that error
/// instead of stale contents.
#[derive(Debug, Clone)]
pub struct Cache {
    snapshots: watch::Receiver<Snapshot>,
    shared: Arc<Shared>,
    _task: Arc<JoinSet<()>>,
}

#[derive(Debug)]
struct Shared {
    client: Client,
    range: RangeRequest,
    /// Changes after the contents, so that it never covers more than they do.
    freshness: watch::Sender<Freshness>,
    progress_wanted: Arc<Notify>,
    /// The reason why the task has ended.
    error: OnceLock<Error>,
}

impl Cache {
    /// Looks up a key, which includes the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>, Error> {
        Ok(self.snapshot()?.get(key).cloned())
    }

    /// The latest contents, however old they are.
    pub fn snapshot(&self) -> Result<Snapshot, Error> {
        self.snapshots.has_changed().map_err(|_| self.reason())?;
        Ok(self.snapshots.borrow().clone())
    }

    /// When the cache was last known to be current: it has every write that was acknowledged before then. This
    /// is usually less than two seconds ago.
    pub fn current_at(&self) -> std::time::Instant {
        self.shared.freshness.borrow().current_at.into_std()
    }

    /// Returns contents that have every write that was acknowledged `max_staleness` before this call, or earlier.
    /// With zero, the read is linearizable.
    ///
    /// If the cache is not known to be that recent, this sends a request, and waits for the missing changes. It
    /// fails with [`Error::Unavailable`] after the client's timeout. Cancel-safe.
    pub async fn fresh(&self, max_staleness: Duration) -> Result<Snapshot, Error> {
        let current_at = self.shared.freshness.borrow().current_at;
        if current_at.elapsed() < max_staleness {
            return self.snapshot();
        }
        let deadline = self.shared.client.deadline(Scope::Call);
        timeout_at(deadline.at, self.confirm()).await.unwrap_or_else(|_| {
            let age = current_at.elapsed();
            let status = Status::unavailable(format!("the cache was last known to be current {age:.1?} ago"));
            Err(Error::Unavailable(status.into()))
        })
    }

    /// Waits for an update since the last call, or since the cache was created, and returns the newest
    /// contents. Cancel-safe.
    pub async fn changed(&mut self) -> Result<Snapshot, Error> {
        self.snapshots.changed().await.map_err(|_| self.reason())?;
        Ok(self.snapshots.borrow_and_update().clone())
    }

    /// Returns contents that are current.
    async fn confirm(&self) -> Result<Snapshot, Error> {
        let shared = &self.shared;
        self.snapshot()?;
        let checkpoint = shared.client.checkpoint(&shared.range.key).await?;
        shared.record(checkpoint);
        let mut freshness = shared.freshness.subscribe();
        let mut patience = PROGRESS_WAIT;
        while !freshness.borrow().has_reached(checkpoint) {
            shared.progress_wanted.notify_one();
            let reached = freshness.wait_for(|it| it.has_reached(checkpoint));
            if timeout(patience, reached).await.is_ok() {
                break;
            }
            let snapshot = self.snapshot()?;
            if shared.is_current(&snapshot).await? {
                return Ok(snapshot);
            }
            patience *= 2;
        }
        self.snapshot()
    }

    fn reason(&self) -> Error {
        let stopped = || ClientError::runtime_stopped().into();
        self.shared.error.get_or_init(stopped).clone()
    }
}

impl Shared {
    async fn run(self: Arc<Self>, mirror: Mirror, snapshots: watch::Sender<Snapshot>) {
        let error = tokio::select! {
            biased;
            error = self.follow(mirror, &snapshots) => error,
            never = self.client.follow_checkpoints(&self.range.key, |it| self.record(it)) => match never {},
        };
        tracing::warn!(%error, "stopped updating a cache");
        self.error.get_or_init(|| error);
    }

    async fn follow(&self, mut mirror: Mirror, snapshots: &watch::Sender<Snapshot>) -> Error {
        loop {
            let update = match mirror.next_update().await {
                Ok(update) => update,
                Err(error) => return error,
            };
            let (revision, reset) = match &update {
                Update::Reset(Snapshot { header, .. }, sent) => {
                    let read = Checkpoint {
                        sent: *sent,
                        header: *header,
                    };
                    (header.revision, Some(Freshness::of(read)))
                }
                Update::Revision(header, _) => (header.revision, None),
                Update::Progress(revision) => (*revision, None),
            };
            if !matches!(update, Update::Progress(_)) {
                snapshots.send_modify(|snapshot| snapshot.apply(update));
            }
            self.freshness.send_modify(|freshness| match reset {
                Some(reset) => *freshness = reset,
                None => freshness.advance(revision, BootInstant::now()),
            });
        }
    }

    fn record(&self, checkpoint: Checkpoint) {
        self.freshness
            .send_modify(|freshness| freshness.record(checkpoint));
    }

    /// Compares a snapshot with the cluster. They are equal if no key is newer, and none is missing.
    async fn is_current(&self, snapshot: &Snapshot) -> Result<bool, Error> {
        let none_is_newer = Compare {
            range_end: self.range.range_end.clone(),
            ..Condition::mod_revision(&self.range.key)
                .less_than(snapshot.revision() + 1)
                .into()
        };
        let count = RequestRange(RangeRequest {
            count_only: true,
            ..self.range.clone()
        });
        let sent = BootInstant::now();
        let mut found = self
            .client
            .txn(Txn::new().when(none_is_newer).then(count).into())
            .await?;
        let Some(ResponseRange(range)) = found.responses.pop().and_then(|op| op.response) else {
            return Ok(false);
        };
        let is_restored = History::of(snapshot.header).excludes(found.header.unwrap_or_default());
        let is_current = !is_restored && range.count == snapshot.iter().len() as i64;
        if is_current {
            self.freshness
                .send_modify(|it| it.current_at = it.current_at.max(sent));
        }
        Ok(is_current)
    }
}
