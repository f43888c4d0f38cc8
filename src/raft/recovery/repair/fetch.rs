//! Fetches a snapshot from another member for a repair.

use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::pb::pontoon::peer;
use pontoon_transport::root_cause::root_cause;
use tonic::Status;

use super::agreement::{BUILD, Divergence};
use super::decision::Need;
use crate::raft::Snapshot;
use crate::raft::network::{ChannelKind, Peers, with_timeout};
use crate::raft::resources::disk_space::{Disk, DiskConfig};
use crate::raft::snapshot::SnapshotStore;
use crate::tasks::erased;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a member waits to build a snapshot that another member has requested.
pub(super) const BUILD_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Fetcher<'a> {
    peers: &'a Peers,
    snapshots: Arc<SnapshotStore>,
    disk: Disk,
    divergence: Option<&'a Divergence>,
    /// The lowest last index that a confirmed leader has reported. A later one may never be applied in time.
    leader_end: Option<u64>,
}

impl<'a> Fetcher<'a> {
    pub(super) fn new(
        peers: &'a Peers,
        snapshots: Arc<SnapshotStore>,
        disk: DiskConfig,
        divergence: Option<&'a Divergence>,
    ) -> Self {
        Fetcher {
            peers,
            disk: Disk::new(disk, snapshots.clone(), None),
            snapshots,
            divergence,
            leader_end: None,
        }
    }

    /// Fetches a snapshot from the first member that has one, and returns it with that member's identity. The
    /// error explains why none could provide it.
    pub(super) async fn fetch(
        &mut self,
        urls: &[&String],
        mut need: Need,
    ) -> Result<(peer::IdentifyReply, Snapshot), String> {
        if urls.is_empty() {
            return Err("the cluster has no other member".to_string());
        }
        let members = urls.iter().map(|url| self.peers.identify(url, REQUEST_TIMEOUT));
        let members = erased::join_all(members).await;
        // If entries may be lost, the log of a confirmed leader limits how many the snapshot must cover.
        if need.lost_before != Some(0) {
            let responding = urls.iter().zip(&members);
            let responding = responding.filter_map(|(url, member)| Some((url, member.as_ref().ok()?)));
            let ends =
                erased::join_all(responding.map(|(url, member)| self.last_index_of_leader(url, member)))
                    .await;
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
                Ok::<_, Status>((member, snapshot))
            };
            match fetched.await {
                Ok(fetched) => return Ok(fetched),
                Err(status) => problems.push(format!("{url}: {}", root_cause(&status))),
            }
        }
        Err(problems.join("; "))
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
        let after = self.peers.identify(url, REQUEST_TIMEOUT).await.ok()?;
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
        let snapshot = self
            .snapshots
            .receive(&self.disk, &head, first, &mut chunks)
            .await?;
        debug_assert!(
            need.is_met_by(snapshot.meta.last_log_id),
            "the snapshot must cover every entry that this member may have acknowledged and lost"
        );
        Ok(snapshot)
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
