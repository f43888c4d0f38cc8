//! Repairs a damaged log, a damaged snapshot or a diverged state, before Raft starts.
//!
//! All three have one remedy: a healthy snapshot that covers what was lost. The member takes the first that it
//! can get: its current snapshot, a snapshot of its applied state, or that of another member ([`fetch`]). A
//! snapshot holds only committed entries, whichever member it comes from. A damaged applied state needs no
//! repair, as it is rebuilt from the snapshot.
//!
//! # Safety
//!
//! Raft assumes that a member keeps its vote and every entry that it has acknowledged. A member that has lost
//! an entry could help to elect a leader that lacks it, or be counted toward its commit (Alagappan et al.,
//! *Protocol-Aware Recovery for Consensus-Based Storage*, FAST 2018). So Raft does not start, and the member
//! neither votes nor acknowledges anything, until both assumptions hold again:
//!
//! * **The vote** is read from its copy, or from the log after the last damage. Without it there is no repair.
//! * **If the log is intact from index N to its end,** the snapshot must cover N − 1. Each lost entry is then
//!   either in the snapshot, or conflicts with a committed entry and can never be committed. This needs neither
//!   a leader nor a quorum.
//! * **If the end of the log is lost,** or if N − 1 is never committed, the snapshot must cover the last entry
//!   of a leader that a quorum of the *other* voters has confirmed since this member stopped. No later leader
//!   had been elected then, so all of this member's acknowledgements went to that leader or to earlier ones.
//!   The leader's log has all entries that it sent itself, and all that earlier leaders can commit.
//!
//! The damaged files stay until their replacement is durable and verified. A crash before that repeats the
//! repair.

mod fetch;
mod own_state;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use openraft::EntryPayload;
use openraft::storage::RaftLogStorage;

use self::fetch::{Fetcher, Need};
pub(in crate::raft) use self::own_state::snapshot_own_state;
use super::open::{open_wal, wal_options};
use super::{Divergence, FatalErrorSignal, OpenError, Options};
use crate::raft::entry::encode_log_id;
use crate::raft::log::damaged::{DamagedLog, vote_after_snapshot};
use crate::raft::log::log_store::LogStore;
use crate::raft::snapshot::{DamagedSnapshot, SnapshotStore};
use crate::raft::{Entry, LogId, Snapshot};
use crate::storage::wal::{Part, Salvage, Wal, WalError};
use crate::tasks::threads;

/// Where the healthy copy came from.
#[derive(Debug, Clone)]
pub enum RepairSource {
    OwnSnapshot,
    OwnState,
    OwnLog,
    /// The member with this name.
    Peer(String),
}

impl std::fmt::Display for RepairSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            RepairSource::OwnSnapshot => "its own snapshot and log",
            RepairSource::OwnState => "its own applied state",
            RepairSource::OwnLog => "its own log",
            RepairSource::Peer(name) => name,
        })
    }
}

/// Why a member was not repaired.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    #[error("no healthy copy was found: {0}")]
    NoHealthyCopy(String),
    #[error("both copies of this member's vote are lost")]
    VoteLost,
    #[error(transparent)]
    Local(#[from] OpenError),
}

/// Repairs a member after [`OpenError::Damaged`] or a `divergence`. `peer_urls` are tried in addition to those
/// of the members that the log and the snapshot name; `own_urls` are not.
pub async fn repair(
    options: &Options,
    divergence: Option<&Divergence>,
    peer_urls: Vec<String>,
    own_urls: &[String],
) -> Result<RepairSource, RepairError> {
    let cloned = options.clone();
    let diverged_at = divergence.map(|divergence| divergence.index);
    let (repair, local) = blocking(move || {
        let mut repair = Repair::open(cloned, diverged_at)?;
        let local = repair.try_local_copies()?;
        Ok((repair, local))
    })
    .await?;
    if matches!(&repair.log, Log::Damaged(log) if !log.has_last_vote()) {
        return Err(RepairError::VoteLost);
    }
    let source = match local {
        LocalCopy::Found(source) => source,
        LocalCopy::Missing { mut member_urls } => {
            member_urls.extend(peer_urls);
            member_urls.retain(|url| !own_urls.contains(url));
            let fetcher = Fetcher::new(options, repair.snapshots.clone(), divergence);
            let fetched = fetcher.fetch(&member_urls, repair.need()).await;
            let (name, snapshot) = fetched.map_err(RepairError::NoHealthyCopy)?;
            repair.install(snapshot).await?;
            RepairSource::Peer(name)
        }
    };
    repair.finish().await?;
    Ok(source)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RepairError> + Send + 'static,
) -> Result<T, RepairError> {
    threads::spawn_blocking(work).await.map_err(io::Error::other)?
}

impl From<io::Error> for RepairError {
    fn from(error: io::Error) -> RepairError {
        RepairError::Local(error.into())
    }
}

enum Log {
    Intact(Wal),
    Damaged(Box<DamagedLog>),
}

enum LocalCopy {
    Found(RepairSource),
    /// Has the peer URLs in the latest membership that can still be read, except this member's own.
    Missing {
        member_urls: BTreeSet<String>,
    },
}

struct Repair {
    options: Options,
    log: Log,
    /// Has a current snapshot only if that is healthy.
    snapshots: Arc<SnapshotStore>,
    /// The snapshot that must be replaced.
    unusable: Option<DamagedSnapshot>,
    diverged_at: Option<u64>,
}

impl Repair {
    fn open(options: Options, diverged_at: Option<u64>) -> Result<Repair, RepairError> {
        let log = match open_wal(&options, &FatalErrorSignal::default()) {
            Ok(wal) => Log::Intact(wal),
            Err(WalError::Corrupt(_)) => {
                let salvage = Salvage::read(options.fs.clone(), &options.wal_dir, wal_options(&options));
                Log::Damaged(Box::new(DamagedLog::new(salvage.map_err(OpenError::from)?)?))
            }
            Err(error) => return Err(OpenError::from(error).into()),
        };
        let (fs, dir) = (options.fs.clone(), &options.snapshot_dir);
        let (snapshots, unusable) = match diverged_at {
            Some(_) => SnapshotStore::open_damaged(fs, dir)?,
            None => SnapshotStore::open_verified(fs, dir)?,
        };
        Ok(Repair {
            snapshots: Arc::new(snapshots.with_budget(options.engines.budget)),
            options,
            log,
            unusable,
            diverged_at,
        })
    }

    fn need(&self) -> Need {
        let (purged, lost_before) = match &self.log {
            Log::Intact(wal) => (wal.state().purged.map(|(upto, _)| upto), Some(0)),
            Log::Damaged(log) => (None, log.intact_from()),
        };
        let replaced = self.unusable.as_ref().map(|snapshot| snapshot.index);
        Need {
            committed: purged.max(replaced).max(self.diverged_at),
            lost_before,
        }
    }

    fn try_local_copies(&mut self) -> Result<LocalCopy, RepairError> {
        let need = self.need();
        if self.diverged_at.is_none() {
            if need.is_met_by(self.snapshots.last_log_id()) {
                return Ok(LocalCopy::Found(RepairSource::OwnSnapshot));
            }
            // Even if it is too old, this preserves the state, which the next start may have to discard.
            if self.options.trust_state {
                let Options { engines, store, .. } = &self.options;
                snapshot_own_state(engines, store, &self.snapshots, need.committed)?;
            }
            if need.is_met_by(self.snapshots.last_log_id()) {
                return Ok(LocalCopy::Found(RepairSource::OwnState));
            }
            if self.log_has_all_entries(need)? {
                self.snapshots.remove_unusable()?;
                return Ok(LocalCopy::Found(RepairSource::OwnLog));
            }
        }
        let member_urls = self.member_urls()?;
        Ok(LocalCopy::Missing { member_urls })
    }

    /// Whether the state can be rebuilt without a snapshot, because nothing has been purged yet.
    fn log_has_all_entries(&self, need: Need) -> io::Result<bool> {
        let Log::Intact(wal) = &self.log else {
            return Ok(false);
        };
        let log = LogStore::new(wal.clone());
        let Some(committed) = log.committed()? else {
            return Ok(false);
        };
        Ok(wal.prefix_at(0).is_some()
            && Some(committed.index) >= need.committed
            && log.log_id_at(committed.index)? == Some(committed))
    }

    fn member_urls(&mut self) -> io::Result<BTreeSet<String>> {
        let current = self
            .snapshots
            .current()
            .map(|current| current.meta.last_membership);
        let stored = current.or_else(|| self.unusable.as_ref()?.membership.clone());
        let stored = stored.unwrap_or_default();
        let mut membership = stored.membership().clone();
        let mut visit = |entry: &Entry| {
            if let EntryPayload::Membership(newer) = &entry.payload
                && Some(entry.log_id) > *stored.log_id()
            {
                membership = newer.clone();
            }
        };
        match &mut self.log {
            Log::Intact(wal) => LogStore::new(wal.clone()).for_each_entry(visit)?,
            Log::Damaged(log) => {
                log.for_each_entry(Part::Before, &mut visit)?;
                log.for_each_entry(Part::After, &mut visit)?;
            }
        }
        let me = self.options.identity.member_id();
        let others = membership.nodes().filter(|(id, _)| **id != me);
        Ok(others.flat_map(|(_, node)| node.peer_urls.clone()).collect())
    }

    async fn install(&self, Snapshot { meta, snapshot }: Snapshot) -> Result<(), RepairError> {
        // After a crash, an intact log and the new snapshot would open without another repair.
        if let Log::Intact(wal) = &self.log {
            raise_vote(wal, meta.last_log_id).await?;
        }
        let snapshots = self.snapshots.clone();
        blocking(move || Ok(snapshots.mark_installed(&snapshot, &meta)?)).await
    }

    /// Makes the log continue from the new snapshot.
    async fn finish(self) -> Result<(), RepairError> {
        let snapshot = self.snapshots.last_log_id();
        match self.log {
            Log::Intact(wal) => {
                // The entry that made this member diverge must not be replicated later.
                if let Some(last) = snapshot.filter(|_| self.diverged_at.is_some()) {
                    purge(&wal, last)?;
                }
                blocking(move || Ok(wal.close()?)).await
            }
            Log::Damaged(log) => {
                let is_usable = log.intact_from().is_some() && log.continues(Part::After, snapshot);
                blocking(move || Ok(log.replace(snapshot, is_usable.then_some(Part::After), false)?)).await
            }
        }
    }
}

fn purge(wal: &Wal, snapshot: LogId) -> io::Result<()> {
    LogStore::new(wal.clone()).reconcile_with_snapshot(&snapshot)?;
    wal.purge(snapshot.index, encode_log_id(&snapshot));
    Ok(())
}

async fn raise_vote(wal: &Wal, snapshot: Option<LogId>) -> io::Result<()> {
    let mut log = LogStore::new(wal.clone());
    let vote = log.vote()?;
    match vote_after_snapshot(vote, snapshot) {
        Some(raised) if Some(raised) != vote => log.save_vote(&raised).await,
        _ => Ok(()),
    }
}
