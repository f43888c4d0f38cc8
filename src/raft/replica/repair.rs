//! Replaces a damaged snapshot, before Raft starts.
//!
//! A damaged applied state needs no special handling, as it is rebuilt from the snapshot. But the two share
//! their value files, and the log before the snapshot is purged. A damaged snapshot is therefore replaced by
//! a healthy one that is at least as new: written from this member's applied state if that is intact,
//! otherwise fetched from any other member.
//!
//! The member keeps its id, its vote and its log, so a repair needs neither a leader nor a majority, and
//! loses nothing that the member has acknowledged. A snapshot holds only committed entries, whichever member
//! it comes from.
//!
//! The damaged files stay until the new snapshot is durable and verified. A crash before that repeats the
//! repair.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::EntryPayload;
use openraft::storage::RaftLogStorage;
use pontoon_proto::pb::pontoon::peer;
use pontoon_transport::root_cause::root_cause;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::open::{open_existing, open_wal};
use super::{FatalErrorSignal, OpenError, Options, Replica};
use crate::raft::log::log_store::LogStore;
use crate::raft::network::{ChannelKind, Peers, with_timeout};
use crate::raft::snapshot::{DamagedSnapshot, SnapshotStore};
use crate::raft::{Snapshot, SnapshotMeta, Vote};
use crate::storage::wal::Wal;
use crate::tasks::threads;

/// How long a member keeps requesting a healthy copy, in addition to a few election timeouts. The other
/// members may be starting too.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a member waits to build a snapshot that another member has requested.
const BUILD_TIMEOUT: Duration = Duration::from_secs(60);
const BUILD_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Where the healthy copy came from.
pub enum RepairSource {
    OwnState,
    /// The member with this name.
    Peer(String),
}

/// Why a snapshot was not replaced.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    #[error("no healthy copy was found: {0}")]
    NoHealthyCopy(String),
    #[error(transparent)]
    Local(#[from] OpenError),
}

/// Replaces the snapshot after [`OpenError::Damaged`]. `peer_urls` are tried in addition to those of the
/// members that the log and the snapshot name; `own_urls` are not.
pub async fn replace_snapshot(
    options: &Options,
    peer_urls: Vec<String>,
    own_urls: &[String],
) -> Result<RepairSource, RepairError> {
    let cloned = options.clone();
    let repair = Arc::new(blocking(move || Repair::open(cloned)).await?);
    let local = repair.clone();
    let (snapshot, source) = match blocking(move || local.copy_own_state()).await? {
        Some(snapshot) => (snapshot, RepairSource::OwnState),
        None => {
            let mut urls = repair.member_urls().map_err(OpenError::from)?;
            urls.extend(peer_urls);
            urls.retain(|url| !own_urls.contains(url));
            repair.fetch(&urls).await.map_err(RepairError::NoHealthyCopy)?
        }
    };
    repair
        .follow_leader_of(&snapshot)
        .await
        .map_err(OpenError::from)?;
    blocking(move || {
        repair
            .snapshots
            .mark_installed(&snapshot.snapshot, &snapshot.meta)?;
        Ok(repair.wal.close()?)
    })
    .await?;
    Ok(source)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, OpenError> + Send + 'static,
) -> Result<T, OpenError> {
    threads::spawn_blocking(work).await.map_err(io::Error::other)?
}

struct Repair {
    options: Options,
    wal: Wal,
    log: LogStore,
    snapshots: SnapshotStore,
    damaged: DamagedSnapshot,
}

impl Repair {
    fn open(options: Options) -> Result<Repair, OpenError> {
        let wal = open_wal(&options, &FatalErrorSignal::default())?;
        let (snapshots, damaged) = SnapshotStore::open_damaged(options.fs.clone(), &options.snapshot_dir)?;
        Ok(Repair {
            log: LogStore::new(wal.clone()),
            snapshots: snapshots.with_budget(options.engines.budget),
            options,
            wal,
            damaged,
        })
    }

    /// The new snapshot must cover this entry. An older one would lose entries that this member has
    /// acknowledged.
    fn min_index(&self) -> u64 {
        let purged = self.wal.state().purged.map_or(0, |(upto, _)| upto);
        self.damaged.index.max(purged)
    }

    /// Writes a snapshot of the applied state, if that is intact and new enough. Opening it verifies every
    /// value.
    fn copy_own_state(&self) -> Result<Option<Snapshot>, OpenError> {
        let Some((state, applied_meta)) = open_existing(&self.options, &self.log, None)? else {
            return Ok(None);
        };
        if applied_meta
            .applied
            .is_none_or(|applied| applied.index < self.min_index())
        {
            return Ok(None);
        }
        let meta = SnapshotMeta {
            last_log_id: applied_meta.applied,
            last_membership: applied_meta.membership,
        };
        let snapshot = self.snapshots.write_linked(&meta, state.snapshot())?;
        Ok(Some(Snapshot { meta, snapshot }))
    }

    /// The peer URLs in the latest membership that can still be read, except this member's own.
    fn member_urls(&self) -> io::Result<BTreeSet<String>> {
        let stored = self.damaged.membership.as_ref();
        let mut membership = stored
            .map(|stored| stored.membership().clone())
            .unwrap_or_default();
        self.log.for_each_entry(|entry| {
            if let EntryPayload::Membership(newer) = &entry.payload {
                membership = newer.clone();
            }
        })?;
        let me = self.options.identity.member_id();
        let others = membership.nodes().filter(|(id, _)| **id != me);
        Ok(others.flat_map(|(_, node)| node.peer_urls.clone()).collect())
    }

    /// Fetches a snapshot from the first member that has one. The error explains why none could provide it.
    async fn fetch(&self, urls: &BTreeSet<String>) -> Result<(Snapshot, RepairSource), String> {
        if urls.is_empty() {
            return Err("the cluster has no other member".to_string());
        }
        let peers = &self.options.peers();
        let deadline = Instant::now() + FETCH_TIMEOUT + 5 * self.options.timing.patience();
        loop {
            let mut problems = Vec::new();
            let requests = urls
                .iter()
                .map(|url| async move { (url, self.identify(peers, url).await) });
            let responses: Vec<_> = requests.collect::<FuturesUnordered<_>>().collect().await;
            for (url, member) in responses {
                let fetched = async {
                    let member = member?;
                    let snapshot = self.fetch_from(peers, url, member.member_id).await?;
                    Ok::<_, Status>((snapshot, RepairSource::Peer(member.name)))
                };
                match fetched.await {
                    Ok(fetched) => return Ok(fetched),
                    Err(status) => problems.push(format!("{url}: {}", root_cause(&status))),
                }
            }
            if Instant::now() >= deadline {
                return Err(problems.join("; "));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn identify(&self, peers: &Peers, url: &str) -> Result<peer::IdentifyReply, Status> {
        let request = peer::IdentifyRequest {
            cluster_id: self.options.identity.cluster_id(),
            ..Default::default()
        };
        let mut client = peers.client_at(url, ChannelKind::Control)?;
        with_timeout(IDENTIFY_TIMEOUT, client.identify(request)).await
    }

    async fn fetch_from(&self, peers: &Peers, url: &str, id: u64) -> Result<Snapshot, Status> {
        let request = peer::FetchSnapshotRequest {
            target: Some(peers.target(id)),
            min_index: self.min_index(),
        };
        let mut client = peers.client_at(url, ChannelKind::Snapshot)?;
        let mut chunks = with_timeout(BUILD_TIMEOUT, client.fetch_snapshot(request)).await?;
        let (head, first) = SnapshotStore::receive_head(&mut chunks).await?;
        if head.last.is_none_or(|last| last.index < self.min_index()) {
            return Err(Status::failed_precondition("its snapshot is too old"));
        }
        self.snapshots.receive(&head, first, &mut chunks).await
    }

    /// Raises the vote to the leader of the snapshot's last entry, as receiving that entry would have.
    /// Otherwise a deposed leader of an earlier term could append after it.
    async fn follow_leader_of(&self, snapshot: &Snapshot) -> io::Result<()> {
        let Some(leader) = snapshot.meta.last_log_id.map(|last| last.leader_id) else {
            return Ok(());
        };
        if self.log.vote()?.is_some_and(|vote| vote.leader_id >= leader) {
            return Ok(());
        }
        let vote = Vote::new_committed(leader.term, leader.node_id);
        self.log.clone().save_vote(&vote).await
    }
}

impl Replica {
    /// Returns a snapshot that covers entry `min_index`, for a peer that is repairing itself. Takes a new
    /// snapshot if the current one is older.
    pub(in crate::raft) async fn snapshot_for_repair(&self, min_index: u64) -> Result<Snapshot, Status> {
        if *self.inner.applied.borrow() < min_index {
            let text = format!("it has not applied entry {min_index} yet");
            return Err(Status::failed_precondition(text));
        }
        let deadline = Instant::now() + BUILD_TIMEOUT;
        while Instant::now() < deadline {
            if self.damage().is_some() {
                return Err(Status::data_loss("its copy is damaged too"));
            }
            let covers = |current: &Snapshot| {
                current
                    .meta
                    .last_log_id
                    .is_some_and(|last| last.index >= min_index)
            };
            if let Some(current) = self.snapshots().current().filter(covers) {
                return Ok(current);
            }
            let (total, exclusive) = self.reader().snapshot_bytes();
            if !self.snapshots().has_space(total, exclusive) {
                return Err(Status::resource_exhausted("its disk has no room for a snapshot"));
            }
            // The trigger is ignored while a snapshot is in progress.
            let triggered = self.raft().trigger().snapshot().await;
            triggered.map_err(|fatal| Status::unavailable(fatal.to_string()))?;
            sleep(BUILD_POLL_INTERVAL).await;
        }
        Err(Status::deadline_exceeded("it timed out taking a snapshot"))
    }
}
