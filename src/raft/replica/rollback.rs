//! Applies the checks of [`crate::raft::rollback`] to the messages of peers, and stops this member if one of
//! them finds a rollback.

use std::collections::BTreeSet;

use openraft::async_runtime::WatchReceiver;
use pontoon_proto::pb::pontoon::peer::{ProbeReply, Target};
use tonic::Status;

use super::Replica;
use crate::raft::rollback::Side;
use crate::raft::{LogId, Vote};

impl Replica {
    /// Refuses a request whose sender has seen more of this member's data than it has.
    pub(in crate::raft) fn check_seen(&self, target: &Target) -> Result<(), Status> {
        self.rollback().check_seen(target);
        self.stop_after_rollback()
    }

    /// Refuses a request whose log ids show that the voters have lost entries that this member has committed.
    pub(in crate::raft) fn check_leader(
        &self,
        leader: &Vote,
        log_ids: impl Iterator<Item = LogId>,
    ) -> Result<(), Status> {
        let is_voter = self.is_voter();
        if !is_voter {
            self.rollback().check_leader_term(leader);
        }
        self.rollback().check_leader(leader, log_ids)?;
        self.stop_after_rollback()?;
        if !is_voter && self.rollback().has_later_vote_for(leader)? {
            return Err(Status::failed_precondition(
                "it has seen a later term of this leader",
            ));
        }
        Ok(())
    }

    /// Records the position in a peer's reply to a probe.
    pub(super) fn record_probed_position(&self, peer: u64, reply: &ProbeReply) -> Result<(), Status> {
        if !self.is_voter() {
            let seen = self.peers().position(peer);
            self.rollback().check_peer(peer, seen, reply, &self.voter_sets());
        }
        self.peers().record_position(peer, reply.position);
        self.stop_after_rollback()
    }

    /// Whether this member is in a voter set of its latest membership.
    pub(super) fn is_voter(&self) -> bool {
        let me = self.identity().member_id();
        let metrics = self.raft().server_metrics();
        let metrics = metrics.borrow_watched();
        let sets = metrics.membership_config.membership().get_joint_config();
        sets.iter().any(|set| set.contains(&me))
    }

    pub(super) fn voter_sets(&self) -> Vec<BTreeSet<u64>> {
        let metrics = self.raft().server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_joint_config().clone()
    }

    pub(super) fn stop_after_rollback(&self) -> Result<(), Status> {
        let Some(rollback) = self.rollback().detected() else {
            return Ok(());
        };
        self.failure().report(rollback.evidence.clone());
        Err(Status::failed_precondition(match rollback.side {
            Side::Own => "its data directory was restored from an older copy",
            Side::Voters => "it has writes that the voters have lost",
        }))
    }
}
