//! Recovers the log and the applied state from disk.
//!
//! The log and the current snapshot are authoritative. The engine only holds the applied state, and may be
//! deleted at any time. At startup the state in the engine is used if it can be trusted; otherwise it is
//! rebuilt from the snapshot. Then openraft applies the rest of the log.
//!
//! The state can be trusted if
//!
//! * the last shutdown was clean, or the process was killed and the machine has not rebooted since (the
//!   caller decides this),
//! * it has the log's history id (the caller checks this too),
//! * the engine opens, and has a stored digest that matches,
//! * the state is not older than the snapshot, and
//! * its last entry is in the log or after it, or is the last entry of the snapshot.
//!
//! If the log or the snapshot is damaged, opening fails with [`OpenError::Damaged`] and removes nothing; see
//! [`repair`](super::repair).
//!
//! The last entry may be missing from the log: entries that a majority of other members has on disk are
//! applied before this member's own disk has them, and a crash then leaves a state that is ahead of the log.
//! Damage to the end of the log does too, and the state may then be the only copy of acknowledged writes.
//! Applied entries are committed, so such a state becomes the snapshot, as if a leader had sent it.
//!
//! ```text
//!   the snapshot ends at 40, the log at 60; the last entry in the engine is
//!     38   rebuild: the state is older than the snapshot
//!     58   use it if the log has the same entry at 58; apply from 59 on
//!     63   use it, and take a snapshot: the log ends before 63
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use pontoon_store::state::{self, State};
use pontoon_store::storage::fs::{Fs, ReadFailure};
use pontoon_store::storage::wal::{Wal, WalError, WalOptions};
use pontoon_store::storage::{self, EngineDirs};
use pontoon_transport::tls::ClientTls;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::journal::{Event, Journal};
use crate::metrics::Metrics;
use crate::raft::apply::applied_meta::AppliedMeta;
use crate::raft::apply::defragmenter::{Defragmenter, numbered_engines};
use crate::raft::apply::snapshot_loader::SnapshotLoader;
use crate::raft::apply::state_machine::{FeatureLevelSink, LeaseSink, TokenSink};
use crate::raft::entry::is_later_vote;
use crate::raft::fatal_error::FatalErrorSignal;
use crate::raft::identity::Identity;
use crate::raft::log::log_store::LogStore;
use crate::raft::log::purge;
use crate::raft::network::Peers;
use crate::raft::recovery::repair::RepairSource;
use crate::raft::resources::capacity::{OwnPool, Pools};
use crate::raft::resources::disk_space::{Disk, DiskConfig, Usage, Use};
use crate::raft::snapshot::{Need, SnapshotStore};
use crate::raft::{LogId, Snapshot, SnapshotMeta, Timing};

/// Options for opening a replica.
#[derive(Clone)]
pub struct Options {
    pub wal_dir: PathBuf,
    /// Whether the log must exist already.
    pub has_log: bool,
    pub snapshot_dir: PathBuf,
    /// The engines that hold the applied state.
    pub engines: EngineDirs,
    pub disk: DiskConfig,
    /// Sizes of the log.
    pub wal: WalOptions,
    /// Sizes of the store's caches.
    pub store: state::Options,
    /// The bytes that may wait at each stage of a write: for the log, for apply and for the engine.
    pub stage_bytes: usize,
    /// The memory for the state, entries and requests.
    pub memory_pool: OwnPool,
    /// That of the other voters, as the previous run stored it.
    pub voter_pools: Pools,
    /// How much of the log is retained after a snapshot.
    pub purge_limits: purge::Limits,
    /// The file system for the log and the snapshots.
    pub fs: Arc<dyn Fs>,
    /// Whether the applied state in the engine may be used; otherwise it is rebuilt.
    pub trust_state: bool,
    /// Whether to read the whole snapshot at the start, including the values that it links.
    pub verify_snapshot: bool,
    /// Heartbeat interval and election timeout.
    pub timing: Timing,
    /// `--leader-priority`.
    pub leader_priority: i32,
    /// The runtime for votes, heartbeats and replication. It runs nothing that a client request can block.
    pub consensus: Handle,
    /// For peer URLs with `https://`.
    pub peer_tls: Option<Arc<ClientTls>>,
    /// Peer URLs whose connections go to another address.
    pub dial_overrides: BTreeMap<String, String>,
    /// `--snapshot-count`. If 0, snapshots are taken by size only.
    pub snapshot_count: u64,
    pub identity: Arc<Identity>,
    pub lease_sink: LeaseSink,
    /// Receives auth token changes before any proposer gets its response.
    pub token_sink: TokenSink,
    /// Prepares the data directory for a feature level.
    pub feature_level_sink: FeatureLevelSink,
    pub metrics: Arc<Metrics>,
    pub journal: Arc<Journal>,
}

impl Options {
    /// Connections to the other members.
    pub(in crate::raft) fn peers(&self) -> Peers {
        let peers = Peers::new(
            self.identity.clone(),
            self.timing,
            self.peer_tls.clone(),
            self.metrics.clone(),
            self.journal.clone(),
        );
        peers
            .on_runtime(self.consensus.clone())
            .with_dial_overrides(self.dial_overrides.clone())
    }
}

/// Why a replica failed to open.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The log is unreadable, has a newer format, or belongs to another member.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// A file operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The log or the snapshot is damaged or missing: the file, and what is wrong with it. See
    /// [`repair`](super::repair).
    #[error("{0}")]
    Damaged(String),
    /// The disk does not return a part of the snapshot. A complete copy can replace it.
    #[error("cannot read {0}")]
    Unreadable(String),
    /// The applied state can't be rebuilt.
    #[error("cannot rebuild the applied state: {0}")]
    State(String),
    /// openraft rejected the timing settings.
    #[error("--heartbeat-interval and --election-timeout: {0}")]
    Timing(String),
    /// openraft did not start.
    #[error("raft did not start: {0}")]
    Raft(String),
}

/// The data recovered from disk.
pub(crate) struct Recovered {
    pub wal: Wal,
    pub log: LogStore,
    pub snapshots: Arc<SnapshotStore>,
    pub defragmenter: Defragmenter,
    pub state: State,
    /// The last entry in the state.
    pub applied_meta: AppliedMeta,
}

/// Opens the log, the snapshots and the state, and reconciles them after a crash.
pub(crate) fn recover(options: &Options, failure: &FatalErrorSignal) -> Result<Recovered, OpenError> {
    let wal = open_wal(options, failure).map_err(|error| match error {
        WalError::Corrupt(what) => OpenError::Damaged(what),
        error => error.into(),
    })?;
    let recovered = recover_state(options, wal.clone());
    if matches!(recovered, Err(OpenError::Damaged(_) | OpenError::Unreadable(_))) {
        // The repair reopens the log.
        wal.close()?;
    }
    recovered
}

fn recover_state(options: &Options, wal: Wal) -> Result<Recovered, OpenError> {
    let snapshots = Arc::new(open_snapshots(options, &wal)?);
    let log = LogStore::new(wal.clone())
        .covered_by(snapshots.clone())
        .with_max_backlog(options.stage_bytes);
    let snapshot_at = snapshots.last_log_id();
    if let Some(at) = &snapshot_at {
        log.reconcile_with_snapshot(at)?;
    }
    let defragmenter = Defragmenter::new(numbered_engines(options.engines.clone()));
    let (state, applied_meta) = open_state(options, &log, &snapshots, &defragmenter)?;
    Ok(Recovered {
        wal,
        log,
        snapshots,
        defragmenter,
        state,
        applied_meta,
    })
}

/// Opens the current snapshot, which must cover what the log has purged.
fn open_snapshots(options: &Options, wal: &Wal) -> Result<SnapshotStore, OpenError> {
    let snapshots = SnapshotStore::open(options.fs.clone(), &options.snapshot_dir).map_err(snapshot_error)?;
    let covered = snapshots.last_log_id();
    if let Some((purged, _)) = wal.state().purged
        && covered.is_none_or(|covered| covered.index < purged)
    {
        let dir = options.snapshot_dir.display();
        return Err(OpenError::Damaged(format!(
            "{dir}: the snapshot up to entry {purged} is missing"
        )));
    }
    if options.verify_snapshot {
        snapshots.verify_values().map_err(snapshot_error)?;
    }
    Ok(snapshots.with_budget(options.engines.budget))
}

fn snapshot_error(error: io::Error) -> OpenError {
    match ReadFailure::of(&error) {
        ReadFailure::Damaged => OpenError::Damaged(error.to_string()),
        ReadFailure::Unreadable => OpenError::Unreadable(error.to_string()),
        ReadFailure::Other => error.into(),
    }
}

/// Opens the log. If it fails later, the member stops.
pub(in crate::raft) fn open_wal(options: &Options, failure: &FatalErrorSignal) -> Result<Wal, WalError> {
    let failure = failure.clone();
    let wal_options = WalOptions {
        stop: Some(Arc::new(move |error: &io::Error| {
            failure.report(format!("the write-ahead log failed: {error}"))
        })),
        ..wal_options(options)
    };
    Wal::open(options.fs.clone(), &options.wal_dir, wal_options)
}

pub(in crate::raft) fn wal_options(options: &Options) -> WalOptions {
    WalOptions {
        log_id: options.identity.member_id(),
        must_exist: options.has_log,
        is_later_vote,
        ..options.wal.clone()
    }
}

/// Opens the applied state, or rebuilds it.
pub(crate) fn open_state(
    options: &Options,
    log: &LogStore,
    snapshots: &Arc<SnapshotStore>,
    defragmenter: &Defragmenter,
) -> Result<(State, AppliedMeta), OpenError> {
    let damage = match open_existing(options, log, snapshots)? {
        Existing::Usable(opened) => return Ok(*opened),
        // After a restart for a repair, the caller reports the damage.
        Existing::Damaged(what) if !options.verify_snapshot => Some(what),
        Existing::Damaged(_) | Existing::Unusable => None,
    };
    let began = Instant::now();
    let rebuilt = replace_state(options, snapshots, defragmenter)?;
    if let Some(what) = damage {
        options.journal.record(Event::Damaged { what: what.clone() });
        options
            .journal
            .record_repair(what, RepairSource::OwnSnapshot, began.elapsed());
    }
    Ok(rebuilt)
}

/// Rebuilds the state, and removes all earlier engines.
fn replace_state(
    options: &Options,
    snapshots: &Arc<SnapshotStore>,
    defragmenter: &Defragmenter,
) -> Result<(State, AppliedMeta), OpenError> {
    // Keep the old engines in case the snapshot turns out to be damaged, unless the new engine needs their
    // space.
    let old = options.engines.numbers()?;
    if old.is_empty() || has_room_to_rebuild(options, snapshots) {
        match rebuild(defragmenter, snapshots, options.store.clone()) {
            Ok(rebuilt) => {
                old.iter()
                    .try_for_each(|number| options.engines.remove(*number))?;
                return Ok(rebuilt);
            }
            // A retry would fail too, and the repair may need the old engines.
            Err(damaged @ OpenError::Damaged(_)) => return Err(damaged),
            Err(error) => tracing::warn!(%error, "rebuild failed: retrying without the old applied state"),
        }
    }
    snapshots.verify_values().map_err(snapshot_error)?;
    // The snapshot was verified first, because the old engines may have the only healthy copy.
    for number in options.engines.numbers()? {
        options.engines.remove(number)?;
    }
    rebuild(defragmenter, snapshots, options.store.clone())
}

fn has_room_to_rebuild(options: &Options, snapshots: &Arc<SnapshotStore>) -> bool {
    let file = snapshots.current().map(|current| current.snapshot);
    let bytes = |usage: &Usage| file.map_or(0, |file| usage.loaded_bytes(file.size(), file.file_bytes()));
    let disk = Disk::new(options.disk.clone(), snapshots.clone(), None);
    disk.check(Use::Load, bytes).is_ok()
}

/// The applied state that a start finds.
enum Existing {
    Usable(Box<(State, AppliedMeta)>),
    /// The engine, and what is wrong with it.
    Damaged(String),
    Unusable,
}

/// Opens the state in the engine if it can be trusted, and otherwise logs the reason.
fn open_existing(
    options: &Options,
    log: &LogStore,
    snapshots: &SnapshotStore,
) -> Result<Existing, OpenError> {
    let numbers = options.engines.numbers()?;
    if numbers.is_empty() {
        return Ok(Existing::Unusable);
    }
    if !options.trust_state {
        tracing::warn!(
            "unclean shutdown or other history: rebuilding the applied state from snapshot and log"
        );
        return Ok(Existing::Unusable);
    }
    let mut found = Existing::Unusable;
    // Use the newest complete engine. After a crash during defragmentation, the newest one is incomplete.
    for number in numbers.iter().rev() {
        let opened = open_engine(&options.engines, &options.store, *number).and_then(|opened| {
            snapshot_if_ahead(&opened.0, &opened.1, log, snapshots)?;
            check_last_entry(opened.1.applied, log, snapshots.last_log_id()).map_err(UnusableState::Stale)?;
            Ok(opened)
        });
        match opened {
            // sled may have dropped a part of it. The state was still opened, because it may be ahead of the log.
            Ok(_) if options.engines.lack_digests()? => {
                tracing::info!(
                    "rebuilding the applied state once, because the previous release stored no digest"
                );
                return Ok(Existing::Unusable);
            }
            Ok(opened) => {
                for other in numbers.iter().filter(|other| *other != number) {
                    options.engines.remove(*other)?;
                }
                return Ok(Existing::Usable(Box::new(opened)));
            }
            Err(why) => {
                let dir = options.engines.path(*number);
                tracing::warn!(dir = %dir.display(), %why, "cannot use the applied state");
                if let UnusableState::Storage(storage::Error::Corrupt(what)) = why {
                    found = Existing::Damaged(format!("{}: {what}", dir.display()));
                }
            }
        }
    }
    tracing::warn!("rebuilding the applied state from snapshot and log");
    Ok(found)
}

/// Why the state in an engine can't be used.
#[derive(Debug, thiserror::Error)]
pub(in crate::raft) enum UnusableState {
    #[error(transparent)]
    Storage(#[from] storage::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it is incomplete")]
    Incomplete,
    /// It does not match the log or the snapshot.
    #[error("{0}")]
    Stale(String),
}

/// Opens the state in one engine.
pub(in crate::raft) fn open_engine(
    engines: &EngineDirs,
    store: &state::Options,
    number: u64,
) -> Result<(State, AppliedMeta), UnusableState> {
    let (state, applied_meta) = State::open(engines.open(number)?, store.clone())?;
    let applied_meta = applied_meta.ok_or(UnusableState::Incomplete)?;
    Ok((state, AppliedMeta::decode(&applied_meta)?))
}

/// Makes a state that is ahead of the log the current snapshot, unless the log has also lost the vote for its
/// leader. With an older vote, a deposed leader could append after the snapshot.
fn snapshot_if_ahead(
    state: &State,
    meta: &AppliedMeta,
    log: &LogStore,
    snapshots: &SnapshotStore,
) -> io::Result<()> {
    let Some(applied) = meta.applied.filter(|_| meta.applied > snapshots.last_log_id()) else {
        return Ok(());
    };
    if log.log_id_at(applied.index)?.is_some() {
        return Ok(());
    }
    let has_vote = log
        .vote()?
        .is_some_and(|vote| vote.leader_id >= applied.leader_id);
    if has_vote {
        tracing::warn!(%applied, "the log ends before the applied state: taking a snapshot of that state");
        snapshot_state(state, meta.clone(), snapshots)?;
        log.reconcile_with_snapshot(&applied)?;
    }
    Ok(())
}

/// Makes `state` the current snapshot.
pub(in crate::raft) fn snapshot_state(
    state: &State,
    applied_meta: AppliedMeta,
    snapshots: &SnapshotStore,
) -> io::Result<()> {
    let meta = SnapshotMeta {
        last_log_id: applied_meta.applied,
        last_membership: applied_meta.membership,
    };
    snapshots.build(meta, state.snapshot(), Need::Required).map(drop)
}

/// Checks that the log or the snapshot has the entry `applied`.
fn check_last_entry(applied: Option<LogId>, log: &LogStore, snapshot: Option<LogId>) -> Result<(), String> {
    if applied < snapshot {
        return Err("it is older than the snapshot".to_string());
    }
    // The log need not have the snapshot's last entry.
    let Some(applied) = applied.filter(|_| applied != snapshot) else {
        return Ok(());
    };
    match log.log_id_at(applied.index).map_err(|error| error.to_string())? {
        Some(found) if found == applied => Ok(()),
        found => Err(format!(
            "its last entry is {applied}, but the log has {found:?} there"
        )),
    }
}

/// Loads the snapshot, if there is one, into a new engine.
pub(crate) fn rebuild(
    defragmenter: &Defragmenter,
    snapshots: &SnapshotStore,
    store: state::Options,
) -> Result<(State, AppliedMeta), OpenError> {
    let Some(Snapshot { snapshot, .. }) = snapshots.current() else {
        let opened = State::open(defragmenter.fresh_engine()?, store);
        let (state, _) = opened.map_err(|error| OpenError::State(error.to_string()))?;
        return Ok((state, AppliedMeta::default()));
    };
    let loader = SnapshotLoader::new(defragmenter.clone(), store);
    let loaded = loader
        .load_now(&snapshot)
        .map_err(|error| match snapshot.damage() {
            Some(damage) => OpenError::Damaged(damage),
            None => OpenError::State(error.to_string()),
        })?;
    let applied_meta = AppliedMeta::decode(loaded.raft_meta())?;
    Ok((loaded.install(), applied_meta))
}
