//! Detects a member that was started from an older copy of its data directory, such as a VM snapshot.
//!
//! Such a member has forgotten votes and entries that it acknowledged. If it resumed, it could vote twice in
//! a term, or help elect a leader that lacks committed entries. Its own disk looks perfectly healthy, so only
//! the others can notice.
//!
//! Members report their durable vote and last entry (`progress`) in their responses to votes, appends and
//! probes. Each member stores the latest report of every peer. A voter sends it back with each request:
//!
//! ```text
//!   m2 ──► m1   appended; term 3, entry 90
//!   m2          is restored from a copy that ends at entry 40, and starts
//!   m1 ──► m2   append; m2 last seen at term 3, entry 90      m2 rejects it and stops permanently
//! ```
//!
//! Reports are kept in memory only, so a rollback goes undetected if all other voters have restarted since.
//! This is what allows all voters to be restored together.
//!
//! **A learner or read replica stops no other member,** because the voters define the cluster's history. It
//! stops itself if they have lost a part of the history that it follows. Each of these proves that:
//!
//! * a quorum of the voters started with less than they had reported;
//! * the leader is in an earlier term than it was before this member started;
//! * the leader sends an entry that excludes a committed one. openraft would accept the request, and the
//!   member would diverge;
//! * a confirmed leader's read index is below an entry that was applied before the request for it.
//!
//! The last three need no reports, so they also work after a restart. A voter applies the last two too:
//! restored voters may have elected a leader without it, and Raft cannot reconcile two committed histories.

mod progress;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::OnceLock;

use parking_lot::Mutex;
use pontoon_proto::pb::pontoon::peer::{self, DiskPosition, Target};

use self::progress::{Progress, excludes, is_later_term_of};
use crate::raft::log::log_store::LogStore;
use crate::raft::quorum::is_quorum;
use crate::raft::{LogId, Vote};

/// The reason why this member must not continue with its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rollback {
    /// Whose data was rolled back.
    pub side: Side,
    /// The members whose messages prove it.
    pub witnesses: Vec<u64>,
    /// The proof.
    pub evidence: String,
}

/// The members that have lost data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// This member.
    Own,
    /// A quorum of the voters, which does not include this member.
    Voters,
}

/// Compares this member's log with what its peers report. The first rollback is kept.
pub struct RollbackCheck {
    log: LogStore,
    run: u64,
    /// The contents of the disk at startup.
    recovered: Progress,
    /// The peers that started with less than they had reported.
    restored_peers: Mutex<BTreeSet<u64>>,
    detected: OnceLock<Rollback>,
}

impl RollbackCheck {
    /// `log` must not have changed since its recovery.
    pub fn new(log: LogStore, run: u64) -> io::Result<RollbackCheck> {
        let recovered = Progress {
            vote: log.vote()?.map(|vote| vote.leader_id),
            last: log.last_log_id()?,
        };
        Ok(RollbackCheck {
            log,
            run,
            recovered,
            restored_peers: Mutex::default(),
            detected: OnceLock::new(),
        })
    }

    fn durable(&self) -> Progress {
        let vote = self.log.synced_vote().map(|vote| vote.leader_id);
        Progress {
            vote: vote.max(self.recovered.vote),
            last: self.log.synced_entry().max(self.recovered.last),
        }
    }

    /// The position to report.
    pub fn position(&self) -> DiskPosition {
        DiskPosition {
            run: self.run,
            progress: Some(self.durable().permanent().to_wire()),
        }
    }

    /// What this member found on disk at startup.
    pub fn recovered(&self) -> peer::Progress {
        self.recovered.to_wire()
    }

    /// Checks the position at which the sender of a request has seen this member.
    pub fn check_seen(&self, target: &Target) {
        let Some(seen) = target.seen else { return };
        // Writes from this run must not mask data missing from an earlier run. A position from this run is
        // ahead only if the process was rolled back together with its memory.
        let own = if seen.run == self.run {
            self.durable()
        } else {
            self.recovered
        };
        if let Some(loss) = own.loss_since(progress_of(seen)) {
            self.detect(Side::Own, vec![target.sender], format!("this member {loss}"));
        }
    }

    /// On a non-voter, checks a peer's reply to a probe. `seen` is the peer's position before that reply.
    pub fn check_peer(
        &self,
        id: u64,
        seen: Option<DiskPosition>,
        reply: &peer::ProbeReply,
        voters: &[BTreeSet<u64>],
    ) {
        let (Some(seen), Some(position), Some(recovered)) = (seen, reply.position, reply.recovered) else {
            return;
        };
        // `recovered` describes the start of the run, so it is legitimately behind that run's own reports.
        if seen.run == position.run {
            return;
        }
        let Some(loss) = Progress::from_wire(recovered).loss_since(progress_of(seen)) else {
            return;
        };
        let mut restored = self.restored_peers.lock();
        restored.insert(id);
        // While the restored voters form no quorum, they cannot commit another history.
        if is_quorum(voters, &restored) {
            let is_voter = |id: &u64| voters.iter().any(|set| set.contains(id));
            let witnesses = restored.iter().copied().filter(is_voter).collect();
            self.detect(Side::Voters, witnesses, format!("voter {id:x} {loss}"));
        }
    }

    /// On a non-voter, checks that `leader` has not gone back to an earlier term.
    pub fn check_leader_term(&self, leader: &Vote) {
        if is_later_term_of(self.recovered.vote, leader.leader_id) {
            let evidence = format!("the leader is back in term {}", leader.leader_id.term);
            self.detect(Side::Voters, vec![leader.leader_id.node_id], evidence);
        }
    }

    /// Checks the log ids in a request from `leader`.
    pub fn check_leader(&self, leader: &Vote, mut log_ids: impl Iterator<Item = LogId>) -> io::Result<()> {
        // A deposed leader may lack committed entries. The vote is read last, so that it is at least that of
        // the leader which reported the commit.
        let Some(committed) = self.log.committed()? else {
            return Ok(());
        };
        let is_deposed = self
            .log
            .vote()?
            .is_some_and(|own| own.leader_id > leader.leader_id);
        if !is_deposed && let Some(theirs) = log_ids.find(|theirs| excludes(*theirs, committed)) {
            let evidence = format!(
                "entry {} of term {} was committed, but the leader has entry {} of term {}",
                committed.index, committed.leader_id.term, theirs.index, theirs.leader_id.term
            );
            self.detect(Side::Voters, vec![leader.leader_id.node_id], evidence);
        }
        Ok(())
    }

    /// Checks a read index against the index that this member had applied before it sent the request.
    /// Restored voters can elect the same leader in the same term again, so no log ids need to conflict.
    pub fn check_read_index(&self, leader: u64, read_index: u64, applied: u64) {
        if read_index < applied {
            let evidence =
                format!("entry {applied} was committed, but the leader has committed only {read_index}");
            self.detect(Side::Voters, vec![leader], evidence);
        }
    }

    /// Whether this member has followed the same leader in a later term. The request is then either delayed,
    /// or from a restored leader. It must not be rejected with that vote: openraft would resume the later
    /// term without an election.
    pub fn has_later_vote_for(&self, leader: &Vote) -> io::Result<bool> {
        let own = self.log.vote()?.map(|own| own.leader_id);
        Ok(is_later_term_of(own, leader.leader_id))
    }

    fn detect(&self, side: Side, witnesses: Vec<u64>, evidence: String) {
        self.detected.get_or_init(|| Rollback {
            side,
            witnesses,
            evidence,
        });
    }

    /// The rollback, if one was detected.
    pub fn detected(&self) -> Option<&Rollback> {
        self.detected.get()
    }
}

/// The latest position that each other member has reported.
#[derive(Default)]
pub struct PeerPositions(Mutex<BTreeMap<u64, DiskPosition>>);

impl PeerPositions {
    /// Records a peer's position.
    pub fn record(&self, id: u64, reported: Option<DiskPosition>) {
        let Some(reported) = reported else { return };
        let mut positions = self.0.lock();
        let latest = positions.entry(id).or_insert(reported);
        // Replies arrive out of order, and a lower report must not erase the evidence of a rollback.
        if progress_of(reported) > progress_of(*latest) {
            *latest = reported;
        }
    }

    pub fn get(&self, id: u64) -> Option<DiskPosition> {
        self.0.lock().get(&id).copied()
    }

    /// Drops the positions of members that are not in `ids`.
    pub fn retain(&self, ids: &BTreeSet<u64>) {
        self.0.lock().retain(|id, _| ids.contains(id));
    }
}

fn progress_of(position: DiskPosition) -> Progress {
    position.progress.map(Progress::from_wire).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use openraft::storage::RaftLogStorage;
    use pontoon_store::storage::fs::SimFs;
    use pontoon_store::storage::wal::{Wal, WalOptions};

    use super::*;
    use crate::raft::entry::new_log_id;

    fn open(fs: SimFs) -> RollbackCheck {
        let options = WalOptions {
            segment_bytes: 4096,
            ..WalOptions::default()
        };
        let wal = Wal::open(Arc::new(fs), Path::new("/wal"), options).unwrap();
        RollbackCheck::new(LogStore::new(wal), rand::random()).unwrap()
    }

    async fn vote(check: &RollbackCheck, term: u64) {
        check.log.clone().save_vote(&Vote::new(term, 1)).await.unwrap();
    }

    /// The witnesses of a rollback, after member 7 has sent `seen`.
    fn witnesses(check: &RollbackCheck, seen: DiskPosition) -> Option<Vec<u64>> {
        check.check_seen(&Target {
            seen: Some(seen),
            sender: 7,
            ..Target::default()
        });
        check.detected().map(|rollback| rollback.witnesses.clone())
    }

    #[test]
    async fn lost_vote_is_a_rollback_but_a_crash_is_not() {
        let fs = SimFs::default();
        let first_run = open(fs.clone());
        let copy = SimFs::with(fs.disk());
        vote(&first_run, 1).await;
        let seen = first_run.position();
        assert_eq!(witnesses(&first_run, seen), None);
        assert_eq!(witnesses(&open(fs.after_kill()), seen), None);

        let restored = open(copy);
        vote(&restored, 2).await;
        assert_eq!(
            witnesses(&restored, seen),
            Some(vec![7]),
            "later writes do not mask the rollback"
        );
    }

    #[test]
    async fn non_voter_stops_only_for_a_quorum_of_restored_voters() {
        let voter = open(SimFs::default());
        vote(&voter, 1).await;
        let reply_of = |check: &RollbackCheck| peer::ProbeReply {
            position: Some(check.position()),
            recovered: Some(check.recovered()),
            ..peer::ProbeReply::default()
        };
        let same_run = reply_of(&voter);
        let restored = reply_of(&open(SimFs::default()));
        let seen = Some(voter.position());
        let voters = [BTreeSet::from([1, 2, 3])];

        let replica = open(SimFs::default());
        for (id, reply) in [(1, &restored), (1, &restored), (2, &same_run), (9, &restored)] {
            replica.check_peer(id, seen, reply, &voters);
            assert_eq!(replica.detected(), None);
        }
        replica.check_peer(3, seen, &restored, &voters);
        let rollback = replica.detected().unwrap();
        assert_eq!(
            (rollback.side, &rollback.witnesses[..]),
            (Side::Voters, &[1, 3][..])
        );
    }

    #[test]
    async fn only_a_current_leader_must_have_the_committed_entries() {
        let replica = open(SimFs::default());
        vote(&replica, 5).await;
        let committed = Some(new_log_id(3, 1, 10));
        replica.log.clone().save_committed(committed).await.unwrap();
        let stops = |term| {
            let entries = [new_log_id(2, 1, 9), new_log_id(4, 1, 10)].into_iter();
            replica
                .check_leader(&Vote::new_committed(term, 1), entries)
                .unwrap();
            replica.detected().is_some()
        };
        assert!(!stops(4));
        assert!(stops(5));
    }
}
