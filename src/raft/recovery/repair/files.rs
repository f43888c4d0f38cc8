//! The log, the snapshot and the state of a member that is being repaired at startup. Everything here may
//! block on the disk.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;
use pontoon_store::state::Version;
use pontoon_store::state::repair::Span;
use pontoon_store::storage;
use pontoon_store::storage::wal::{Part, Salvage, Wal, WalError};

use super::damaged_state::{DamagedState, would_restore_any};
use super::decision::{LocalCopies, LocalStep, Need, decide_local};
use super::own_state::snapshot_own_state;
use super::{RepairError, RepairSource};
use crate::raft::entry::encode_log_id;
use crate::raft::fatal_error::FatalErrorSignal;
use crate::raft::log::damaged::DamagedLog;
use crate::raft::log::log_store::LogStore;
use crate::raft::recovery::open::{OpenError, Options, open_wal, wal_options};
use crate::raft::snapshot::{DamagedSnapshot, SnapshotFile, SnapshotStore};
use crate::raft::{Entry, LogId};

enum Log {
    Intact(Wal),
    Damaged(Box<DamagedLog>),
}

pub(super) struct Files {
    options: Options,
    log: Log,
    /// Has a current snapshot only if that is healthy.
    pub snapshots: Arc<SnapshotStore>,
    /// The snapshot that must be replaced.
    unusable: Option<DamagedSnapshot>,
    /// Set if no local copy is healthy.
    state: Option<DamagedState>,
    /// The engines, if none of them could become `state`.
    rejected_engines: Vec<u64>,
    /// If so, a damaged log is kept, because it may have the last copy of a value.
    has_placeholders: bool,
    diverged_at: Option<u64>,
}

impl Files {
    pub fn open(options: Options, diverged_at: Option<u64>) -> Result<Files, RepairError> {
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
            // The snapshot of a diverged member passes verification, but may have the wrong state.
            Some(_) => SnapshotStore::open_damaged(fs, dir)?,
            None => SnapshotStore::open_verified(fs, dir)?,
        };
        Ok(Files {
            snapshots: Arc::new(snapshots.with_budget(options.engines.budget)),
            options,
            log,
            unusable,
            state: None,
            rejected_engines: Vec::new(),
            has_placeholders: false,
            diverged_at,
        })
    }

    pub fn need(&self) -> Need {
        let (purged, lost_before) = match &self.log {
            Log::Intact(wal) => (wal.state().purged.map(|(upto, _)| upto), Some(0)),
            Log::Damaged(log) => (None, log.intact_from().or_else(|| self.covered_end(log))),
        };
        let replaced = self.unusable.as_ref().map(|snapshot| snapshot.index);
        Need {
            committed: purged.max(replaced).max(self.diverged_at),
            lost_before,
        }
    }

    /// The index after the log's recorded end, if the snapshot covers it. Nothing then shows that the log has lost
    /// more than a torn write.
    fn covered_end(&self, log: &DamagedLog) -> Option<u64> {
        let last = log.recorded_last_index()?;
        (self.snapshots.last_log_id()?.index >= last).then_some(last + 1)
    }

    /// Executes the steps of [`decide_local`]. Returns `None` if the repair needs other members.
    pub fn try_local_copies(&mut self) -> io::Result<Option<RepairSource>> {
        let need = self.need();
        let mut copies = LocalCopies {
            is_diverged: self.diverged_at.is_some(),
            trusts_state: self.options.trust_state,
            snapshot_suffices: self.is_repaired(),
            state_suffices: None,
            log_suffices: None,
        };
        loop {
            match decide_local(copies) {
                LocalStep::TryState => {
                    let Options { engines, store, .. } = &self.options;
                    snapshot_own_state(engines, store, &self.snapshots, need.committed)?;
                    copies.state_suffices = Some(self.is_repaired());
                }
                LocalStep::TryLog => copies.log_suffices = Some(self.log_has_all_entries(need)?),
                LocalStep::TryPeers => return Ok(None),
                LocalStep::Use(source) => {
                    assert!(
                        self.diverged_at.is_none(),
                        "a diverged member must not use its own copies"
                    );
                    // The next start would otherwise find the damaged snapshot again.
                    if source == RepairSource::OwnLog {
                        self.snapshots.remove_unusable()?;
                    }
                    return Ok(Some(source));
                }
            }
        }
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

    /// The names of the other members by peer URL, from the latest membership that can still be read.
    pub fn members(&mut self) -> io::Result<BTreeMap<String, String>> {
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
        Ok(others
            .flat_map(|(_, node)| {
                node.peer_urls
                    .iter()
                    .map(|url| (url.clone(), node.name.to_string()))
            })
            .collect())
    }

    pub fn has_lost_vote(&self) -> bool {
        matches!(&self.log, Log::Damaged(log) if !log.has_last_vote())
    }

    pub fn intact_log(&self) -> Option<LogStore> {
        match &self.log {
            Log::Intact(wal) => Some(LogStore::new(wal.clone())),
            Log::Damaged(_) => None,
        }
    }

    pub fn is_repaired(&self) -> bool {
        self.need().is_met_by(self.snapshots.last_log_id())
    }

    /// Prepares the exchange of single versions. The applied state is preferred to the snapshot, as the other
    /// members may have compacted what an older state needs.
    pub fn open_damaged_state(&mut self) {
        if self.diverged_at.is_some() {
            return;
        }
        self.state = DamagedState::of_engine(&self.options, self.need().committed);
        if self.state.is_none()
            && let Err(error) = self.open_damaged_snapshot()
        {
            tracing::warn!(%error, "cannot repair single versions");
        }
    }

    fn open_damaged_snapshot(&mut self) -> storage::Result<()> {
        self.rejected_engines = self.options.engines.numbers()?;
        let load = |file| DamagedState::of_snapshot(&self.options, &file);
        self.state = self.snapshot_file()?.map(load).transpose()?;
        Ok(())
    }

    pub fn wanted_versions(&self) -> Vec<Span> {
        self.state
            .as_ref()
            .map(|state| state.store.wanted())
            .unwrap_or_default()
    }

    /// Returns whether the copies have repaired a block.
    pub fn offer_versions(&mut self, span: &Span, copies: &[Version]) -> io::Result<bool> {
        let Some(state) = &mut self.state else {
            return Ok(false);
        };
        let has_repaired = state.store.offer_copies(span, copies).map_err(io::Error::other)?;
        if let Some(state) = self
            .state
            .take_if(|state| has_repaired && state.store.wanted().is_empty())
        {
            state.finish(&self.options, &self.snapshots)?;
        }
        Ok(has_repaired)
    }

    /// Replaces the values that no member has provided with placeholders, if that lets the member start.
    pub fn accept_placeholders(&mut self) -> io::Result<()> {
        let Some(mut state) = self.state.take().filter(|state| !state.store.wanted().is_empty()) else {
            return Ok(());
        };
        let need = self.need();
        // The snapshot may have values that the state has lost. If it is recent enough, the log restores all
        // later ones, so it replaces the state. Otherwise it only provides copies.
        if let Some(file) = self.snapshot_file()?
            && would_restore_any(&file, state.store.damaged_versions().as_ref())?
        {
            let snapshot = DamagedState::of_snapshot(&self.options, &file).map_err(io::Error::other)?;
            if need.is_met_by(snapshot.applied) {
                state = snapshot;
            } else {
                state.copy_from(&snapshot).map_err(io::Error::other)?;
            }
        }
        // An applied state that has lost entries is about to be removed, but its other blocks are intact.
        if let Some(rejected) = DamagedState::of_rejected_engine(&self.options, &self.rejected_engines) {
            let copied = state.copy_from(&rejected);
            copied.unwrap_or_else(|error| tracing::warn!(%error, "cannot read the damaged applied state"));
        }
        if need.is_met_by(state.applied) && state.store.damaged_versions().is_some() {
            self.has_placeholders = true;
            state.finish(&self.options, &self.snapshots)?;
        }
        Ok(())
    }

    /// The newest snapshot, whether or not it is healthy. Fails if it was unreadable.
    fn snapshot_file(&self) -> io::Result<Option<SnapshotFile>> {
        match (
            self.snapshots.current(),
            self.unusable.as_ref().map(|it| &it.file),
        ) {
            (None, Some(Ok(file))) => Ok(file.clone()),
            (None, Some(Err(error))) => Err(io::Error::other(error.to_string())),
            (current, _) => Ok(current.map(|current| current.snapshot)),
        }
    }

    /// The first index that is needed between the snapshot and the intact end of the log, and that end's
    /// first entry.
    pub fn wanted_entries(&self) -> Option<(u64, LogId)> {
        let Log::Damaged(log) = &self.log else { return None };
        let covered = self
            .snapshots
            .last_log_id()
            .map(|last| last.index)
            .max(self.need().committed);
        let from = covered.map_or(0, |index| index + 1);
        let before = log
            .first_intact()
            .filter(|first| from < first.index && self.diverged_at.is_none())?;
        Some((from, before))
    }

    /// Adds entries that were fetched for [`Files::wanted_entries`], and those of this log that they connect
    /// to. Returns whether there were any.
    pub fn offer_entries(&mut self, from: u64, mut entries: Vec<Bytes>) -> io::Result<bool> {
        let Log::Damaged(log) = &mut self.log else {
            return Ok(false);
        };
        let intact_from = log.intact_from();
        let mut has_grown = false;
        while log.prepend(entries)
            && let Some(before) = log.first_intact()
        {
            has_grown = true;
            entries = log.entries_before(from, before)?;
        }
        // Progress restarts the timeout, so false progress would keep the repair from ending.
        debug_assert_eq!(has_grown, log.intact_from() < intact_from);
        Ok(has_grown)
    }

    /// Reads versions for another member.
    pub fn versions(&self, spans: &[Span]) -> io::Result<Vec<Version>> {
        let copies = self.state.as_ref().map(|state| state.store.copies(spans));
        Ok(copies.transpose().map_err(io::Error::other)?.unwrap_or_default())
    }

    /// Reads entries for another member.
    pub fn entries(&mut self, from: u64, before: LogId) -> io::Result<Vec<Bytes>> {
        match &mut self.log {
            // One of these entries may have caused the divergence.
            _ if self.diverged_at.is_some() => Ok(Vec::new()),
            Log::Intact(wal) => LogStore::new(wal.clone()).entries_before(from, before),
            Log::Damaged(log) => log.entries_before(from, before),
        }
    }

    /// Makes the log continue from the new snapshot.
    pub fn finish(self) -> io::Result<()> {
        self.assert_may_start();
        let snapshot = self.snapshots.last_log_id();
        match self.log {
            Log::Intact(wal) => {
                // The entry that made this member diverge must not be replicated later.
                if let Some(last) = snapshot.filter(|_| self.diverged_at.is_some()) {
                    purge(&wal, last)?;
                }
                wal.close()
            }
            Log::Damaged(log) => {
                let is_usable = log.intact_from().is_some() && log.continues(Part::After, snapshot);
                log.replace(snapshot, is_usable.then_some(Part::After), self.has_placeholders)
            }
        }
    }

    /// Asserts the [safety conditions](super) before the log is changed. The first two follow from the order
    /// of the steps alone. The last depends on files and peers, so release builds omit it.
    fn assert_may_start(&self) {
        assert!(!self.has_lost_vote(), "a member must not start without its vote");
        let is_diverged = self.diverged_at.is_some();
        if is_diverged {
            assert!(
                self.state.is_none() && !self.has_placeholders,
                "a diverged state must not be reused"
            );
        }
        // An intact log that is kept may have all entries, and then needs no snapshot.
        if is_diverged || matches!(self.log, Log::Damaged(_)) {
            debug_assert!(
                self.snapshots.last_log_id().map(|last| last.index) >= self.need().committed,
                "the snapshot must cover every entry that is known to be committed"
            );
        }
    }
}

pub(super) fn purge(wal: &Wal, snapshot: LogId) -> io::Result<()> {
    LogStore::new(wal.clone()).reconcile_with_snapshot(&snapshot)?;
    wal.purge(snapshot.index, encode_log_id(&snapshot));
    Ok(())
}
