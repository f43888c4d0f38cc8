//! The disk space of the other voters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::async_runtime::WatchReceiver;
use pontoon_proto::pb::pontoon::peer::{ConfirmVoteRequest, HealthReport};

use super::{Disk, bytes_after, policy};
use crate::raft::log::log_store::LogStore;
use crate::raft::network::{ChannelKind, Peers, with_timeout};
use crate::raft::proposals::space::{PeerRoom, Room};
use crate::raft::quorum::is_quorum;
use crate::raft::{Node, Raft, Timing};
use crate::tasks::erased;

pub struct PeerDisks {
    pub(in crate::raft) raft: Raft,
    pub(in crate::raft) log: LogStore,
    pub(in crate::raft) disk: Arc<Disk>,
    pub(in crate::raft) peers: Arc<Peers>,
    pub(in crate::raft) timing: Timing,
}

impl PeerDisks {
    /// The room that a quorum has for writes, according to the voters' reports.
    pub fn quorum_room(&self) -> PeerRoom {
        let me = self.peers.identity().member_id();
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let room_of = |id| {
            if id == me {
                // The leader checks its own room separately.
                return Some(if self.disk.is_low() {
                    PeerRoom::EXHAUSTED
                } else {
                    PeerRoom::default()
                });
            }
            match self.peers.health().peer_report(id) {
                Some(report) => Some(self.reported_room(&report)),
                // The leader cannot commit with a silent member, but may reach one that a follower does not.
                None => (!metrics.state.is_leader()).then(PeerRoom::default),
            }
        };
        let voters = membership.voter_ids();
        let rooms: BTreeMap<_, _> = voters.filter_map(|id| Some((id, room_of(id)?))).collect();
        policy::quorum_room(membership.get_joint_config(), &rooms).unwrap_or_default()
    }

    fn reported_room(&self, report: &HealthReport) -> PeerRoom {
        match report.disk {
            _ if report.disk_is_low => PeerRoom::EXHAUSTED,
            None => PeerRoom::default(),
            Some(disk) => PeerRoom {
                room: Room {
                    // Entries in flight may delay a write, but only a low disk refuses it.
                    left: disk.room_bytes.max(1),
                    slack: disk.slack_bytes,
                },
                unreported: bytes_after(&self.log, disk.last_index),
            },
        }
    }

    /// Whether the others can commit entries without this member: a quorum of them responds and has room.
    pub async fn others_have_disk_space(&self) -> bool {
        let me = self.peers.identity().member_id();
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        // Only voters are queried, so that a stalled learner does not delay the result.
        let is_other_voter = |id: u64| id != me && membership.voter_ids().any(|voter| voter == id);
        let others = membership.nodes().filter(|(id, _)| is_other_voter(**id));
        let requests = others.map(|(id, node)| async { (*id, self.has_disk_space(*id, node).await) });
        let responses = erased::join_all(requests).await;
        let with_room: BTreeSet<u64> = responses
            .into_iter()
            .filter(|(_, has)| *has)
            .map(|(id, _)| id)
            .collect();
        is_quorum(membership.get_joint_config(), &with_room)
    }

    async fn has_disk_space(&self, id: u64, node: &Node) -> bool {
        let request = ConfirmVoteRequest {
            target: Some(self.peers.target(id)),
            ..Default::default()
        };
        let Ok(mut client) = self.peers.client(id, node, ChannelKind::Control) else {
            return false;
        };
        let reply = with_timeout(self.timing.patience(), client.confirm_vote(request)).await;
        reply.is_ok_and(|reply| !reply.disk_is_low)
    }
}
