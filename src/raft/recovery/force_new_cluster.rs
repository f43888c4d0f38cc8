//! `--force-new-cluster`: recovers from permanent quorum loss by making one survivor a single-member cluster.
//!
//! **Procedure.** While the member is stopped, one entry is appended to its log: a membership of this member
//! alone, in a term above every term that it has seen, with a vote for itself. To Raft this looks as if a
//! leader of that term had appended the entry and stopped. At its next start the member is the only voter,
//! elects itself, and by committing an entry of its new term commits everything before it.
//!
//! **Data retained.** The whole log is kept, including entries at its end that are not known to be committed:
//! each may have been acknowledged. So a write that was never acknowledged may be committed now, which is
//! what an unknown outcome means. Entries that this disk never received are lost, so inspect every surviving
//! disk (`--dry-run`), and choose the one whose last entry has the highest term, then the highest index. Raft
//! elections use the same order.
//!
//! **Revisions.** The lost entries had revisions too, which must not be used again.
//! [`recovered_state`](super::recovered_state) skips them afterwards.
//!
//! **A corrupt log** is replaced first, by the newer of the snapshot and the applied state, and the readable
//! entries that continue it. Unlike a [repair](super::repair), this may lose entries, so the old
//! segments are kept.
//!
//! **Isolation from the old members.** The survivor gets a new cluster id first
//! (`lifecycle/data_dir/force_new_cluster.rs`), and members refuse requests from another cluster. If a
//! majority of the old members returns, they form the old cluster with the old id. Then there are two stores,
//! which clients can distinguish by the cluster id. For this reason the recovery is never automatic.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::{fmt, io};

use openraft::entry::RaftEntry;
use openraft::{EntryPayload, Membership};
use pontoon_store::state::repair::unidentified_in_snapshot;
use pontoon_store::storage::EngineDirs;
use pontoon_store::storage::fs::{Fs, unless_damaged};
use pontoon_store::storage::wal::{Part, Salvage, Wal, WalError, WalOptions};

use super::open::OpenError;
use super::repair::{snapshot_own_state, would_restore_any};
use crate::raft::entry::{encode_vote, new_log_id};
use crate::raft::log::damaged::DamagedLog;
use crate::raft::log::log_store::LogStore;
use crate::raft::snapshot::SnapshotStore;
use crate::raft::{Entry, LogId, Node, Role, Vote};

/// Where a member keeps its log and snapshots.
pub struct MemberStorage {
    pub fs: Arc<dyn Fs>,
    pub wal_dir: PathBuf,
    pub snapshot_dir: PathBuf,
    pub member_id: u64,
}

impl MemberStorage {
    pub(in crate::raft) fn wal_options(&self) -> WalOptions {
        WalOptions {
            log_id: self.member_id,
            is_later_vote: crate::raft::entry::is_later_vote,
            ..WalOptions::default()
        }
    }
}

/// A summary of a member's log and snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSummary {
    /// The latest membership that includes this member. The flag is true for voters.
    pub members: BTreeMap<u64, (Node, bool)>,
    /// Whether a later membership excludes this member: it was removed, or was about to be.
    pub is_removed: bool,
    pub term: u64,
    /// Term and index of the last entry.
    pub last: Option<(u64, u64)>,
    /// The commit index. The actual one may be higher, as followers learn it late.
    pub committed: u64,
    /// The last index in the current snapshot.
    pub snapshot: u64,
    /// Set if the log is corrupt.
    pub damage: Option<LogDamage>,
}

/// The damage to a log that was salvaged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogDamage {
    /// The file, and what is wrong with it.
    pub what: String,
    /// The highest index that the log is known to have had.
    pub last_index: u64,
    /// Whether the log had no later entries.
    pub is_end_known: bool,
}

impl LogSummary {
    /// Describes the entries that damage has destroyed, if any.
    pub fn loss(&self) -> Option<String> {
        let damage = self.damage.as_ref()?;
        let next = self.last.map_or(0, |(_, index)| index + 1);
        match (next <= damage.last_index, damage.is_end_known) {
            (false, true) => None,
            (true, true) => Some(format!("entries {next} to {}", damage.last_index)),
            (true, false) => Some(format!("entries {next} to at least {}", damage.last_index)),
            (false, false) => Some(format!("any entries from {next} on")),
        }
    }

    /// The number of entries at the end that may or may not be committed.
    pub fn possibly_uncommitted(&self) -> u64 {
        self.last
            .map_or(0, |(_, index)| index)
            .saturating_sub(self.committed)
    }
}

/// Reads the log and the snapshots. Opening them may write to the disk, unless `fs` is read-only.
pub fn inspect(storage: &MemberStorage) -> Result<LogSummary, OpenError> {
    match OpenedLog::open(storage) {
        Ok(log) => {
            log.wal.close()?;
            Ok(log.summary)
        }
        Err(OpenError::Wal(WalError::Corrupt(what))) => Ok(Salvaged::read(storage, what)?.summary),
        Err(error) => Err(error),
    }
}

/// Damage to the snapshot that a recovery cannot repair without the applied state or another member.
pub struct UnusableSnapshot {
    /// The file, and what is wrong with it.
    pub what: String,
    /// The revisions in which `--skip-damaged` omits versions, or `None` if that would not help.
    pub skippable: Option<String>,
}

impl fmt::Display for UnusableSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)?;
        self.skippable.as_ref().map_or(Ok(()), |revisions| {
            write!(
                f,
                " (`pontoon recover --skip-damaged` omits the damaged versions, in revisions {revisions})"
            )
        })
    }
}

pub fn unusable_snapshot(storage: &MemberStorage) -> Result<Option<UnusableSnapshot>, OpenError> {
    let snapshots = SnapshotStore::open(storage.fs.clone(), &storage.snapshot_dir)?;
    let (Err(damage), Some(current)) = (snapshots.verify_values(), snapshots.current()) else {
        return Ok(None);
    };
    let wal = Wal::open(storage.fs.clone(), &storage.wal_dir, storage.wal_options())?;
    let can_start = wal.prefix_at(0).is_some() || would_restore_any(&current.snapshot, None)?;
    wal.close()?;
    if can_start {
        return Ok(None);
    }
    let unidentified = unless_damaged(
        current
            .snapshot
            .stored_records()
            .and_then(unidentified_in_snapshot),
    )?;
    let skippable = unidentified.flatten().map(|ranges| {
        let texts = ranges
            .iter()
            .map(|range| format!("{} to {}", range.start(), range.end()));
        Vec::from_iter(texts).join(", ")
    });
    let what = damage.to_string();
    Ok(Some(UnusableSnapshot { what, skippable }))
}

/// Whether the whole snapshot is intact, or there is none.
pub fn is_snapshot_intact(storage: &MemberStorage) -> bool {
    SnapshotStore::open(storage.fs.clone(), &storage.snapshot_dir)
        .is_ok_and(|snapshots| snapshots.verify_values().is_ok())
}

/// Makes the applied state the current snapshot, if it is intact and newer.
pub fn snapshot_state(storage: &MemberStorage, engines: &EngineDirs) -> io::Result<()> {
    let (snapshots, damaged) = SnapshotStore::open_verified(storage.fs.clone(), &storage.snapshot_dir)?;
    let min_index = damaged.map(|snapshot| snapshot.index);
    snapshot_own_state(engines, &Default::default(), &snapshots, min_index)
}

/// Makes this member the only member of its cluster. The change is durable when this returns. Idempotent.
pub fn force_single_voter(storage: &MemberStorage) -> Result<LogSummary, OpenError> {
    let log = match OpenedLog::open(storage) {
        Err(OpenError::Wal(WalError::Corrupt(what))) => {
            Salvaged::read(storage, what)?.replace_log(storage)?
        }
        opened => opened?,
    };
    let me = storage.member_id;
    let Some((own_node, _)) = log.summary.members.get(&me) else {
        log.wal.close()?;
        return Err(OpenError::State(format!(
            "its log has no membership with member {me:x}: there is nothing to recover"
        )));
    };
    let only_me = Node {
        role: Role::Initial,
        ..own_node.clone()
    };
    let membership = Membership::new(vec![BTreeSet::from([me])], BTreeMap::from([(me, only_me)]));
    let membership = membership.map_err(io::Error::other)?;
    let (last_term, last) = log.summary.last.unwrap_or_default();
    let term = log.summary.term.max(last_term) + 1;
    let mut entry = Entry::new(
        new_log_id(term, me, last + 1),
        EntryPayload::Membership(membership),
    );
    let (vote_tx, saved_rx) = mpsc::channel();
    let entry_tx = vote_tx.clone();
    // Save the vote first. Otherwise a crash could leave an entry from a term in which the member could
    // become leader again.
    let vote = encode_vote(&Vote::new_committed(term, me));
    log.wal
        .save_vote(vote, Box::new(move |saved| drop(vote_tx.send(saved))));
    log.wal.append(
        vec![(last + 1, entry.encoded())],
        Box::new(move |saved| drop(entry_tx.send(saved))),
    );
    // The loop ends when both callbacks have run and dropped their senders.
    for saved in saved_rx {
        saved?;
    }
    log.wal.close()?;
    Ok(log.summary)
}

struct OpenedLog {
    wal: Wal,
    summary: LogSummary,
}

impl OpenedLog {
    fn open(storage: &MemberStorage) -> Result<OpenedLog, OpenError> {
        let wal = Wal::open(storage.fs.clone(), &storage.wal_dir, storage.wal_options())?;
        let snapshots = SnapshotStore::open(storage.fs.clone(), &storage.snapshot_dir)?;
        let log = LogStore::new(wal.clone());
        if let Some(covered) = snapshots.last_log_id() {
            log.reconcile_with_snapshot(&covered)?;
        }
        let mut summary = summarize(storage, &snapshots, log.vote()?, |visit| {
            log.for_each_entry(visit)
        })?;
        summary.committed = log.committed()?.map_or(0, |id| id.index).max(summary.snapshot);
        Ok(OpenedLog { wal, summary })
    }
}

/// The usable part of a member whose log is corrupt.
struct Salvaged {
    log: DamagedLog,
    snapshot: Option<LogId>,
    /// The entries that continue the snapshot.
    part: Option<Part>,
    summary: LogSummary,
}

impl Salvaged {
    fn read(storage: &MemberStorage, what: String) -> Result<Salvaged, OpenError> {
        let salvage = Salvage::read(storage.fs.clone(), &storage.wal_dir, storage.wal_options())?;
        let mut log = DamagedLog::new(salvage)?;
        let (snapshots, damaged) = SnapshotStore::open_verified(storage.fs.clone(), &storage.snapshot_dir)?;
        let snapshot = snapshots.last_log_id();
        if damaged.is_some() {
            return Err(OpenError::Damaged(format!(
                "{what}, and so is the snapshot: recover another member, or restore a backup"
            )));
        }
        let part = [Part::After, Part::Before]
            .into_iter()
            .find(|part| log.continues(*part, snapshot));
        let mut summary = summarize(storage, &snapshots, log.vote(), |visit| {
            part.map_or(Ok(()), |part| log.for_each_entry(part, visit))
        })?;
        summary.damage = Some(LogDamage {
            what,
            last_index: log.last_index().unwrap_or(0),
            is_end_known: log.intact_from().is_some(),
        });
        Ok(Salvaged {
            log,
            snapshot,
            part,
            summary,
        })
    }

    fn replace_log(self, storage: &MemberStorage) -> Result<OpenedLog, OpenError> {
        self.log.replace(self.snapshot, self.part, true)?;
        Ok(OpenedLog {
            summary: self.summary,
            ..OpenedLog::open(storage)?
        })
    }
}

/// Summarizes the current snapshot and the entries that `read_log` visits.
fn summarize(
    storage: &MemberStorage,
    snapshots: &SnapshotStore,
    vote: Option<Vote>,
    read_log: impl FnOnce(&mut dyn FnMut(&Entry)) -> io::Result<()>,
) -> io::Result<LogSummary> {
    let meta = snapshots
        .current()
        .map(|snapshot| snapshot.meta)
        .unwrap_or_default();
    let covered = meta.last_log_id;
    let mut membership = meta.last_membership.membership().clone();
    let includes_me = |membership: &Membership<u64, Node>| membership.get_node(&storage.member_id).is_some();
    let mut is_removed = false;
    let mut last = covered;
    read_log(&mut |entry| {
        // The log may still have entries that the snapshot covers.
        if covered.is_none_or(|covered| covered.index < entry.log_id.index) {
            last = Some(entry.log_id);
            if let EntryPayload::Membership(newer) = &entry.payload {
                is_removed = includes_me(&membership) && !includes_me(newer);
                // The recovery needs this member's own node, so a membership without it is not adopted.
                if !is_removed {
                    membership = newer.clone();
                }
            }
        }
    })?;
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let snapshot = covered.map_or(0, |id| id.index);
    Ok(LogSummary {
        members: membership
            .nodes()
            .map(|(id, node)| (*id, (node.clone(), voters.contains(id))))
            .collect(),
        is_removed,
        term: vote.map_or(0, |vote| vote.leader_id.term),
        last: last.map(|id| (id.leader_id.term, id.index)),
        committed: snapshot,
        snapshot,
        damage: None,
    })
}

#[cfg(test)]
mod tests {
    use pontoon_store::storage::fs::SimFs;

    use super::*;
    use crate::raft::entry::encode_log_id;
    use crate::raft::{SnapshotMeta, StoredMembership};

    /// Member 3, with an empty disk.
    fn storage() -> MemberStorage {
        MemberStorage {
            fs: Arc::new(SimFs::default()),
            wal_dir: PathBuf::from("/wal"),
            snapshot_dir: PathBuf::from("/snapshots"),
            member_id: 3,
        }
    }

    fn open_wal(storage: &MemberStorage) -> Wal {
        Wal::open(storage.fs.clone(), &storage.wal_dir, WalOptions::default()).unwrap()
    }

    fn three() -> Membership<u64, Node> {
        let nodes = (1..=3).map(|id| (id, Node::default()));
        let nodes: BTreeMap<u64, Node> = nodes.collect();
        Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes).unwrap()
    }

    #[test]
    fn survivor_keeps_its_log_and_becomes_sole_member_in_a_higher_term() {
        let storage = storage();
        let wal = open_wal(&storage);
        let payloads = [
            EntryPayload::Membership(three()),
            EntryPayload::Blank,
            EntryPayload::Blank,
        ];
        let entries = payloads
            .into_iter()
            .zip(0..)
            .map(|(payload, index)| (index, Entry::new(new_log_id(4, 1, index), payload).encoded()));
        wal.append(entries.collect(), Box::new(|_| {}));
        wal.save_committed(encode_log_id(&new_log_id(4, 1, 1)));
        // A vote in an election without a winner.
        wal.save_vote(encode_vote(&Vote::new(7, 2)), Box::new(|_| {}));
        wal.close().unwrap();

        let found = force_single_voter(&storage).unwrap();
        assert_eq!(found.members.len(), 3);
        assert_eq!(
            (found.term, found.last, found.possibly_uncommitted()),
            (7, Some((4, 2)), 1)
        );
        let now = inspect(&storage).unwrap();
        assert_eq!(now.members.keys().collect::<Vec<_>>(), [&3]);
        assert_eq!((now.term, now.last), (8, Some((8, 3))));
    }

    #[test]
    fn member_with_pending_removal_is_recoverable() {
        let storage = storage();
        let wal = open_wal(&storage);
        let without = |id: u64| {
            let nodes = (1..=3).filter(|other| *other != id);
            let nodes: BTreeMap<u64, Node> = nodes.map(|id| (id, Node::default())).collect();
            Membership::new(vec![nodes.keys().copied().collect()], nodes).unwrap()
        };
        let memberships = [three(), without(3), without(3)].into_iter().zip(0..);
        let entries = memberships.map(|(membership, index)| {
            let payload = EntryPayload::Membership(membership);
            (index, Entry::new(new_log_id(4, 1, index), payload).encoded())
        });
        wal.append(entries.collect(), Box::new(|_| {}));
        wal.close().unwrap();
        let found = force_single_voter(&storage).unwrap();
        assert!(found.is_removed && found.members.len() == 3);
        let now = inspect(&storage).unwrap();
        assert_eq!(now.members.keys().collect::<Vec<_>>(), [&3]);
        assert!(!now.is_removed);
    }

    /// A crash between the install of a snapshot and the purge of the log leaves a log that ends before the
    /// snapshot, or conflicts with it.
    #[test]
    fn stale_log_continues_from_the_snapshot() {
        let at = new_log_id(4, 1, 9);
        let meta = SnapshotMeta {
            last_log_id: Some(at),
            last_membership: StoredMembership::new(Some(at), three()),
        };
        for log in [0..0, 0..4, 0..15] {
            let storage = storage();
            let wal = open_wal(&storage);
            let blank = |index| Entry::new(new_log_id(2, 2, index), EntryPayload::Blank).encoded();
            let entries = log.clone().map(|index| (index, blank(index)));
            wal.append(entries.collect(), Box::new(|_| {}));
            wal.close().unwrap();
            let snapshots = SnapshotStore::open(storage.fs.clone(), &storage.snapshot_dir).unwrap();
            let draft = snapshots.draft(crate::raft::snapshot::Format::for_level(1), meta.clone());
            let snapshot = draft.unwrap().finish().unwrap();
            snapshots.mark_installed(&snapshot.snapshot, &meta).unwrap();

            let found = force_single_voter(&storage).unwrap();
            assert_eq!((found.members.len(), found.last), (3, Some((4, 9))), "{log:?}");
            // Open the log as a normal startup does.
            let wal = open_wal(&storage);
            LogStore::new(wal.clone()).reconcile_with_snapshot(&at).unwrap();
            wal.close().unwrap();
            let now = inspect(&storage).unwrap();
            assert_eq!(now.members.keys().collect::<Vec<_>>(), [&3], "{log:?}");
            assert_eq!(now.last, Some((5, 10)), "{log:?}");
        }
    }

    #[test]
    fn empty_disk_is_rejected() {
        let refusal = force_single_voter(&storage()).unwrap_err().to_string();
        assert!(refusal.contains("nothing to recover"), "{refusal}");
    }
}
