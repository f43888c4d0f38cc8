//! Applies the checks of [`crate::raft::recovery::rollback`] to the messages of peers, and stops this member if one of
//! them finds a rollback.

use std::sync::Arc;

use pontoon_proto::pb::pontoon::peer::{DiskPosition, ProbeReply, Progress, Target};
use tonic::Status;

use crate::raft::fatal_error::FatalErrorSignal;
use crate::raft::network::Peers;
use crate::raft::recovery::rollback::{Rollback, RollbackCheck, Side};
use crate::raft::view::RaftView;
use crate::raft::{LogId, Vote};

/// Stops this member if it or the voters were restored from an older copy.
pub struct RollbackGuard {
    pub(super) check: RollbackCheck,
    pub(super) view: RaftView,
    pub(super) peers: Arc<Peers>,
    pub(super) failure: FatalErrorSignal,
}

impl RollbackGuard {
    /// Refuses a request whose sender has seen more of this member's data than it has.
    pub(in crate::raft) fn check_seen(&self, target: &Target) -> Result<(), Status> {
        self.check.check_seen(target);
        self.stop_after_rollback()
    }

    /// Refuses a request whose log ids show that the voters have lost entries that this member has committed.
    pub(in crate::raft) fn check_leader(
        &self,
        leader: &Vote,
        log_ids: impl Iterator<Item = LogId>,
    ) -> Result<(), Status> {
        let is_voter = self.view.is_voter();
        if !is_voter {
            self.check.check_leader_term(leader);
        }
        self.check.check_leader(leader, log_ids)?;
        self.stop_after_rollback()?;
        // openraft would reject the request with that later vote, and a restored leader would resume its term
        // without an election.
        if !is_voter && self.check.has_later_vote_for(leader)? {
            return Err(Status::failed_precondition(
                "it has seen a later term of this leader",
            ));
        }
        Ok(())
    }

    /// Records the position in a peer's reply to a probe.
    pub(super) fn record_probed_position(&self, peer: u64, reply: &ProbeReply) -> Result<(), Status> {
        if !self.view.is_voter() {
            // The check needs the position from before this reply, so it precedes `record_position`.
            let seen = self.peers.position(peer);
            self.check.check_peer(peer, seen, reply, &self.view.voter_sets());
        }
        self.peers.record_position(peer, reply.position);
        self.stop_after_rollback()
    }

    /// Refuses a read index below the entry that this member had applied before it sent the request.
    pub(super) fn check_read_index(&self, leader: u64, read_index: u64, applied: u64) -> Result<(), Status> {
        self.check.check_read_index(leader, read_index, applied);
        self.stop_after_rollback()
    }

    /// The position to report to peers.
    pub fn position(&self) -> DiskPosition {
        self.check.position()
    }

    /// The contents of the disk at startup.
    pub(super) fn recovered(&self) -> Progress {
        self.check.recovered()
    }

    /// The rollback, if one was detected.
    pub fn detected(&self) -> Option<&Rollback> {
        self.check.detected()
    }

    fn stop_after_rollback(&self) -> Result<(), Status> {
        let Some(rollback) = self.check.detected() else {
            return Ok(());
        };
        self.failure.report(rollback.evidence.clone());
        Err(Status::failed_precondition(match rollback.side {
            Side::Own => "its data directory was restored from an older copy",
            Side::Voters => "it has writes that the voters have lost",
        }))
    }
}
