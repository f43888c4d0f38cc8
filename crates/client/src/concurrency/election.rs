//! Leader election: a mutex whose holder publishes a value.

use std::ops::Deref;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{BoxStream, try_unfold};
use pontoon_proto::lock_queue::oldest_key;

use super::{Mutex, MutexGuard};
use crate::mirror::Mirror;
use crate::pb::v3electionpb::LeaderResponse;
use crate::{Client, Error, KeyValue, Op, Session, Snapshot, Txn};

impl Client {
    /// The election with this name. Its keys have the prefix `name/`.
    pub fn election(&self, name: impl AsRef<[u8]>) -> Election {
        Election(self.mutex(name))
    }
}

/// A leader election. Candidates are elected in order of arrival. Dropping the future of a campaign withdraws
/// the candidate.
#[derive(Debug, Clone)]
pub struct Election(Mutex);

impl Election {
    /// Sets the time after which a crashed or unreachable leader is replaced. The default is 10 s.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Election {
        Election(self.0.ttl(ttl))
    }

    /// Waits until this candidate is elected, also while the cluster is unavailable. Observers then receive
    /// `value`.
    pub async fn campaign(&self, value: impl AsRef<[u8]>) -> Result<Leadership, Error> {
        self.0.acquire(value.as_ref()).await.map(Leadership)
    }

    /// Like [`campaign`](Self::campaign), but uses the lease of `session`, as [`Mutex::lock_with`] does.
    pub async fn campaign_with(
        &self,
        session: Session,
        value: impl AsRef<[u8]>,
    ) -> Result<Leadership, Error> {
        self.0.acquire_with(session, value.as_ref()).await.map(Leadership)
    }

    /// The key and the value of the current leader.
    pub async fn leader(&self) -> Result<Option<KeyValue>, Error> {
        Ok(self.0.client.range(oldest_key(&self.0.prefix)).await?.kvs.pop())
    }

    /// Streams the current leader, and then each change of the leader or its value. `kv` is `None` while
    /// there is no leader. The stream survives outages and compactions, and ends only after an error.
    pub fn observe(&self) -> BoxStream<'static, Result<LeaderResponse, Error>> {
        let observer = Observer {
            mirror: Mirror::new(self.0.client.clone(), &self.0.prefix),
            candidates: Snapshot::default(),
            last: None,
        };
        try_unfold(observer, |mut observer| async move {
            Ok(Some((observer.next_leader().await?, observer)))
        })
        .boxed()
    }
}

struct Observer {
    mirror: Mirror,
    candidates: Snapshot,
    last: Option<LeaderResponse>,
}

impl Observer {
    async fn next_leader(&mut self) -> Result<LeaderResponse, Error> {
        loop {
            self.candidates.apply(self.mirror.next_update().await?);
            let kv = self
                .candidates
                .iter()
                .min_by_key(|kv| kv.create_revision)
                .cloned();
            if self.last.as_ref().is_none_or(|last| last.kv != kv) {
                let header = Some(self.candidates.header);
                return Ok(self.last.insert(LeaderResponse { header, kv }).clone());
            }
        }
    }
}

/// A won election. It has the methods of a [`MutexGuard`], and dropping it resigns in the background.
#[derive(Debug)]
#[must_use = "the leader resigns when this is dropped"]
pub struct Leadership(MutexGuard);

impl Leadership {
    /// Publishes a new value, without another election.
    pub async fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<(), Error> {
        let put = Op::put_with_lease(self.key(), value, self.lease());
        self.commit(Txn::new().then(put)).await.map(drop)
    }

    /// Lets the next candidate be elected. If this fails, that happens when the TTL has passed.
    pub async fn resign(self) -> Result<(), Error> {
        self.0.unlock().await
    }
}

impl Deref for Leadership {
    type Target = MutexGuard;

    fn deref(&self) -> &MutexGuard {
        &self.0
    }
}
