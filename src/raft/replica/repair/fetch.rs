//! Fetches a snapshot from another member for a repair, and serves such requests.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use pontoon_proto::pb::pontoon::peer;
use pontoon_transport::root_cause::root_cause;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::online::fetch_copies;
use crate::raft::network::{ChannelKind, Peers, with_timeout};
use crate::raft::replica::agreement::BUILD;
use crate::raft::replica::{Divergence, Replica};
use crate::raft::snapshot::SnapshotStore;
use crate::raft::{LogId, Snapshot};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a member waits to build a snapshot that another member has requested.
const BUILD_TIMEOUT: Duration = Duration::from_secs(60);
const BUILD_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The entries that a snapshot must cover.
#[derive(Debug, Clone, Copy)]
pub(super) struct Need {
    /// An entry that is known to be committed.
    pub committed: Option<u64>,
    /// All entries that this member may have acknowledged and lost are before this index, if it is known.
    pub lost_before: Option<u64>,
}

impl Need {
    /// The number of entries, if it is known.
    fn entries(self) -> Option<u64> {
        Some(self.lost_before?.max(self.committed.map_or(0, |index| index + 1)))
    }

    pub(super) fn is_met_by(self, snapshot: Option<LogId>) -> bool {
        let covered = snapshot.map_or(0, |last| last.index + 1);
        self.entries().is_some_and(|needed| covered >= needed)
    }

    /// Records the last index of a confirmed leader. No entry after it depends on this member.
    fn limit_to(&mut self, last_index: u64) {
        self.lost_before = Some(self.lost_before.unwrap_or(u64::MAX).min(last_index + 1));
    }
}

pub(super) struct Fetcher<'a> {
    peers: &'a Peers,
    snapshots: Arc<SnapshotStore>,
    divergence: Option<&'a Divergence>,
    /// The lowest last index that a confirmed leader has reported. A later one may never be applied in time.
    leader_end: Option<u64>,
}

impl<'a> Fetcher<'a> {
    pub(super) fn new(
        peers: &'a Peers,
        snapshots: Arc<SnapshotStore>,
        divergence: Option<&'a Divergence>,
    ) -> Self {
        Fetcher {
            peers,
            snapshots,
            divergence,
            leader_end: None,
        }
    }

    /// Fetches a snapshot from the first member that has one, and returns it with that member's name. The
    /// error explains why none could provide it.
    pub(super) async fn fetch(
        &mut self,
        urls: &[&String],
        mut need: Need,
    ) -> Result<(String, Snapshot), String> {
        if urls.is_empty() {
            return Err("the cluster has no other member".to_string());
        }
        let members = join_all(urls.iter().map(|url| self.identify(url))).await;
        if need.lost_before != Some(0) {
            let responding = urls.iter().zip(&members);
            let responding = responding.filter_map(|(url, member)| Some((url, member.as_ref().ok()?)));
            let ends = join_all(responding.map(|(url, member)| self.last_index_of_leader(url, member))).await;
            self.leader_end = ends.into_iter().flatten().chain(self.leader_end).min();
        }
        if let Some(last) = self.leader_end {
            need.limit_to(last);
        }
        let mut problems = Vec::new();
        for (url, member) in urls.iter().zip(members) {
            let fetched = async {
                let member = member?;
                let snapshot = self.fetch_from(url, member.member_id, need).await?;
                Ok::<_, Status>((member.name, snapshot))
            };
            match fetched.await {
                Ok(fetched) => return Ok(fetched),
                Err(status) => problems.push(format!("{url}: {}", root_cause(&status))),
            }
        }
        Err(problems.join("; "))
    }

    async fn identify(&self, url: &str) -> Result<peer::IdentifyReply, Status> {
        let request = peer::IdentifyRequest {
            cluster_id: self.peers.identity().cluster_id(),
            ..Default::default()
        };
        let mut client = self.peers.client_at(url, ChannelKind::Control)?;
        with_timeout(REQUEST_TIMEOUT, client.identify(request)).await
    }

    /// Returns a member's last index, if a quorum confirms that it is the leader.
    async fn last_index_of_leader(&self, url: &str, before: &peer::IdentifyReply) -> Option<u64> {
        let request = peer::ReadIndexRequest {
            target: Some(self.peers.target(before.member_id)),
            ..Default::default()
        };
        let mut client = self.peers.client_at(url, ChannelKind::Control).ok()?;
        let reply = with_timeout(REQUEST_TIMEOUT, client.read_index(request))
            .await
            .ok()?;
        let peer::read_index_reply::Result::Index(_) = reply.result? else {
            return None;
        };
        let after = self.identify(url).await.ok()?;
        // A leader that crashes may lose entries that its followers have acknowledged.
        let is_same_run = after.position?.run == before.position?.run;
        Some(after.last_entry.filter(|_| is_same_run)?.index)
    }

    async fn fetch_from(&self, url: &str, id: u64, need: Need) -> Result<Snapshot, Status> {
        let entries = need.entries().ok_or_else(|| {
            Status::failed_precondition(
                "the end of the log is lost, so a quorum of the others must have a leader",
            )
        })?;
        if let Some(divergence) = self.divergence {
            self.check_outvoter(url, id, divergence).await?;
        }
        let min_index = entries.saturating_sub(1);
        let request = peer::FetchSnapshotRequest {
            target: Some(self.peers.target(id)),
            min_index,
        };
        let mut client = self.peers.client_at(url, ChannelKind::Snapshot)?;
        let mut chunks = with_timeout(BUILD_TIMEOUT, client.fetch_snapshot(request)).await?;
        let (head, first) = SnapshotStore::receive_head(&mut chunks).await?;
        if head.last.is_none_or(|last| last.index < min_index) {
            return Err(Status::failed_precondition("its snapshot is too old"));
        }
        self.snapshots.receive(&head, first, &mut chunks).await
    }

    /// Checks that a member belongs to the majority that outvoted this one, and runs the same version.
    async fn check_outvoter(&self, url: &str, id: u64, divergence: &Divergence) -> Result<(), Status> {
        if !divergence.majority.contains(&id) {
            return Err(Status::failed_precondition("it was not part of the majority"));
        }
        let request = peer::DigestRequest {
            target: Some(self.peers.target(id)),
            ..Default::default()
        };
        let mut client = self.peers.client_at(url, ChannelKind::Control)?;
        let build = with_timeout(REQUEST_TIMEOUT, client.digest(request)).await?.build;
        if build != BUILD {
            let text = format!("it runs version {build}, and this member runs {BUILD}");
            return Err(Status::failed_precondition(text));
        }
        Ok(())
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
        // The requesting member may have the last copy of a version that this one has lost. If so, a repair
        // begins here, and the request is repeated.
        if fetch_copies(self.reader(), self.peers()).await.is_some() {
            return Err(Status::unavailable("it is repairing damaged data"));
        }
        let deadline = Instant::now() + BUILD_TIMEOUT;
        while Instant::now() < deadline {
            if self.any_damage().is_some() || self.reader().store().is_repairing() {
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
