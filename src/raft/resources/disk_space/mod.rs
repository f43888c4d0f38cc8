//! Shares the free disk space among everything that writes to the data directory.
//!
//! | module | purpose |
//! |---|---|
//! | [`policy`] | all thresholds, as functions without I/O |
//! | `entries` | reserves space for entries in the log |
//! | `peers` | the space that the other members have |
//!
//! A measurement costs system calls, and a burst can fill a small disk between two of them. So each writer first
//! takes a [`Reservation`]. It counts as used space until a measurement that starts after it was dropped.

mod entries;
mod peers;
pub mod policy;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pontoon_proto::pb::pontoon::peer::DiskReport;
use pontoon_store::state::{Reader, SnapshotSource};
use pontoon_store::storage::fs::Fs;
use tokio::sync::watch;
use tokio::time::Instant;

pub use self::peers::PeerDisks;
pub use self::policy::{DiskSpace, Policy, Usage, Use};
use crate::journal::status::member::DiskShortage;
use crate::raft::log::log_store::LogStore;
use crate::raft::snapshot::SnapshotStore;

/// The volumes of a member, and their limits.
#[derive(Clone)]
pub struct DiskConfig {
    pub fs: Arc<dyn Fs>,
    pub data_dir: PathBuf,
    pub wal_dir: PathBuf,
    pub policy: Policy,
}

#[cfg(test)]
impl DiskConfig {
    /// A disk whose free space is unknown.
    pub fn unlimited() -> DiskConfig {
        DiskConfig {
            fs: Arc::new(pontoon_store::storage::fs::SimFs::default()),
            data_dir: PathBuf::new(),
            wal_dir: PathBuf::new(),
            policy: Policy::default(),
        }
    }
}

/// A use does not fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("it needs {needed} bytes of disk space, and {free} are free")]
pub struct NoRoom {
    pub needed: u64,
    pub free: u64,
}

/// The log and the state of a running member.
pub(in crate::raft) struct Contents {
    pub log: LogStore,
    pub reader: Reader,
    pub applied: watch::Receiver<u64>,
}

/// The disk space of this member.
pub struct Disk {
    config: DiskConfig,
    snapshots: Arc<SnapshotStore>,
    /// `None` while the member recovers or repairs its data at startup.
    contents: Option<Contents>,
    /// No other lock is taken while this one is held.
    ledger: Mutex<Ledger>,
    /// Keeps an older measurement from replacing a newer one.
    measuring: Mutex<()>,
}

#[derive(Default)]
struct Ledger {
    measured: Usage,
    /// The last entry that the measurement includes.
    last_index: u64,
    level: DiskSpace,
    /// The reservations that exist, and those that were dropped since the measurement began.
    held: u64,
    dropped: u64,
    /// The last entry of a snapshot from the leader that did not fit, and the time of the first refusal. It is set
    /// until that entry is applied.
    refused_snapshot: Option<(u64, Instant)>,
}

impl Ledger {
    fn usage(&self) -> Usage {
        Usage {
            promised: self.measured.promised + self.held + self.dropped,
            ..self.measured
        }
    }
}

/// Space that is about to be written. Drop it when that is done.
pub struct Reservation {
    disk: Arc<Disk>,
    bytes: u64,
}

impl Disk {
    pub(in crate::raft) fn new(
        config: DiskConfig,
        snapshots: Arc<SnapshotStore>,
        contents: Option<Contents>,
    ) -> Disk {
        Disk {
            config,
            snapshots,
            contents,
            ledger: Mutex::default(),
            measuring: Mutex::default(),
        }
    }

    pub fn policy(&self) -> Policy {
        self.config.policy
    }

    /// Measures the disk. Blocks for two system calls.
    pub fn measure(&self) -> Usage {
        let _measuring = self.measuring.lock();
        let dropped = self.ledger.lock().dropped;
        let mut usage = Usage::default();
        let mut last_index = 0;
        let mut applied = 0;
        // The stages of a write are measured in order, so that it may count twice, but is never missed.
        if let Some(contents) = &self.contents {
            last_index = contents.last_index();
            applied = *contents.applied.borrow();
            usage.promised = bytes_after(&contents.log, applied);
            usage.needs = contents.reader.store().disk_needs();
            usage.replay = self.replay_bytes(&contents.log, usage.needs.snapshot);
        }
        let DiskConfig {
            fs,
            data_dir,
            wal_dir,
            ..
        } = &self.config;
        usage.log_free = fs.free_bytes(wal_dir).unwrap_or(u64::MAX);
        if let Ok(free) = fs.free_bytes(data_dir) {
            usage.free = free;
            usage.has_hard_links = self.snapshots.has_hard_links();
        }

        let mut ledger = self.ledger.lock();
        // This is not measured: `set_needed` sets it.
        usage.is_needed = ledger.measured.is_needed;
        let level = self.policy().level(&usage);
        let has_changed = ledger.level != level;
        ledger.measured = usage;
        ledger.last_index = last_index;
        ledger.level = level;
        // Reservations that were dropped during the measurement still count, as it may have missed their
        // writes.
        assert!(
            dropped <= ledger.dropped,
            "only a measurement releases dropped reservations"
        );
        ledger.dropped -= dropped;
        ledger.refused_snapshot.take_if(|(last, _)| *last <= applied);
        let usage = ledger.usage();
        drop(ledger);
        if has_changed && self.contents.is_some() {
            self.log_level(level, &usage);
        }
        usage
    }

    /// See [`Usage::replay`]. The pointers and records of a snapshot take `snapshot_bytes`.
    fn replay_bytes(&self, log: &LogStore, snapshot_bytes: u64) -> u64 {
        let current = self.snapshots.current();
        let covered = current.as_ref().and_then(|it| it.meta.last_log_id);
        let file_bytes = current.map_or(0, |it| it.snapshot.file_bytes());
        let inline = file_bytes.saturating_sub(snapshot_bytes);
        log.wal().segment_bytes_after(covered.map_or(0, |it| it.index)) + inline
    }

    fn log_level(&self, level: DiskSpace, usage: &Usage) {
        let data_dir = self.config.data_dir.display();
        let free_bytes = usage.free.min(usage.log_free);
        let reserve_bytes = self.policy().floor(usage, Use::Write);
        match level {
            DiskSpace::Enough => tracing::info!(%data_dir, free_bytes, "the disk has free space again"),
            DiskSpace::Low => {
                tracing::warn!(%data_dir, free_bytes, reserve_bytes, "the disk is nearly full: free some space");
            }
            DiskSpace::Critical | DiskSpace::Full => tracing::warn!(
                %data_dir,
                free_bytes,
                reserve_bytes,
                "the disk is full: this member falls behind until space is freed"
            ),
        }
    }

    /// The last measurement, with the reservations since.
    pub fn usage(&self) -> Usage {
        self.ledger.lock().usage()
    }

    /// The most recently measured level.
    pub fn level(&self) -> DiskSpace {
        self.ledger.lock().level
    }

    /// Why this member does not count as having space, if it does not.
    pub fn shortage(&self) -> Option<DiskShortage> {
        let ledger = self.ledger.lock();
        match ledger.level {
            _ if ledger.refused_snapshot.is_some() => Some(DiskShortage::NoRoomForSnapshot),
            DiskSpace::Enough => None,
            DiskSpace::Low => Some(DiskShortage::Low),
            DiskSpace::Critical | DiskSpace::Full => Some(DiskShortage::Full),
        }
    }

    pub fn is_low(&self) -> bool {
        self.shortage().is_some()
    }

    /// The room for writes, as the leader needs it.
    pub(in crate::raft) fn report(&self) -> DiskReport {
        let ledger = self.ledger.lock();
        let room = self.policy().room(&ledger.measured, Use::Write);
        DiskReport {
            room_bytes: room.unwrap_or(0),
            slack_bytes: self.policy().write_room(&ledger.measured).slack,
            last_index: ledger.last_index,
        }
    }

    /// Sets [`Usage::is_needed`].
    pub fn set_needed(&self, is_needed: bool) {
        self.ledger.lock().measured.is_needed = is_needed;
    }

    /// Records that the leader's snapshot up to this entry did not fit. This member then counts as short of
    /// space until it has applied that entry. Returns the time since the first refusal.
    pub(in crate::raft) fn record_refused_snapshot(&self, last_index: u64) -> Duration {
        let refused = &mut self.ledger.lock().refused_snapshot;
        let since = refused.map_or_else(Instant::now, |(_, since)| since);
        *refused = Some((last_index, since));
        since.elapsed()
    }

    /// The space that the state, the snapshot and the log take.
    pub(in crate::raft) fn own_bytes(&self) -> u64 {
        let snapshot = self.snapshots.current().map_or(0, |it| it.snapshot.file_bytes());
        let contents = self.contents.as_ref();
        let contents = contents.map_or(0, |it| it.reader.size() + it.log.wal().entry_bytes());
        contents + snapshot + self.snapshots.stale_bytes()
    }

    /// Measures the disk, and checks that a use of `bytes` fits. Long tasks check their whole size first, and
    /// then each step, because other writes continue meanwhile.
    pub fn check(&self, purpose: Use, bytes: impl FnOnce(&Usage) -> u64) -> Result<(), NoRoom> {
        let usage = self.measure();
        let bytes = bytes(&usage);
        if self.policy().fits(&usage, purpose, bytes) {
            return Ok(());
        }
        let kept = usage.promised + usage.needs.unsaved + self.policy().floor(&usage, purpose);
        Err(NoRoom {
            needed: bytes.saturating_add(kept),
            free: usage.free,
        })
    }

    pub fn has_room_for_snapshot(&self) -> bool {
        let bytes = |usage: &Usage| usage.snapshot_bytes(usage.needs.unsaved);
        self.check(Use::Snapshot, bytes).is_ok()
    }

    /// Measures the disk, and reserves the space for a snapshot if it fits.
    pub fn reserve_snapshot(self: &Arc<Self>, source: &SnapshotSource) -> Option<Reservation> {
        let bytes = self.measure().snapshot_bytes(source.unsaved_bytes());
        self.reserve(|usage| self.policy().fits(usage, Use::Snapshot, bytes).then_some(bytes))
    }

    /// Reserves the bytes that `decide` returns.
    pub fn reserve(self: &Arc<Self>, decide: impl FnOnce(&Usage) -> Option<u64>) -> Option<Reservation> {
        let mut ledger = self.ledger.lock();
        let bytes = decide(&ledger.usage())?;
        ledger.held += bytes;
        Some(Reservation {
            disk: self.clone(),
            bytes,
        })
    }

    /// The size of the entries in the log that are not applied yet.
    pub fn unapplied_bytes(&self) -> u64 {
        self.contents.as_ref().map_or(0, Contents::unapplied_bytes)
    }

    /// See [`SnapshotStore::stale_bytes`].
    pub(in crate::raft) fn stale_bytes(&self) -> u64 {
        self.snapshots.stale_bytes()
    }
}

impl Contents {
    /// The log is empty after a received snapshot, or after a purge to free space.
    fn last_index(&self) -> u64 {
        let applied = *self.applied.borrow();
        self.log.wal().state().last.unwrap_or(applied)
    }

    fn unapplied_bytes(&self) -> u64 {
        let applied = *self.applied.borrow();
        bytes_after(&self.log, applied)
    }
}

/// The size of the entries after `index`.
fn bytes_after(log: &LogStore, index: u64) -> u64 {
    /// Only this many of the newest entries count, because they are added up under the log's lock.
    const MAX_COUNTED_ENTRIES: u64 = 16_384;
    // An entry has no size in the log until it is written.
    let unwritten = log.backlog().bytes();
    let entries = log.wal().state().last.unwrap_or(0).saturating_sub(index);
    let (_, written) = log.wal().newest(entries.min(MAX_COUNTED_ENTRIES), u64::MAX);
    unwritten + written
}

impl Reservation {
    /// Whether the disk is still above the floor for this use. Another program may have taken the space.
    pub fn is_above_floor(&self, purpose: Use) -> bool {
        let mut usage = self.disk.measure();
        // The holder is writing into this reservation, so it must not count against the holder as well.
        assert!(
            self.bytes <= usage.promised,
            "the usage must include every reservation"
        );
        usage.promised -= self.bytes;
        self.disk.policy().fits(&usage, purpose, 0)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut ledger = self.disk.ledger.lock();
        assert!(self.bytes <= ledger.held, "a reservation is released only once");
        // The last measurement does not include what was written, so the bytes count until the next one.
        ledger.held -= self.bytes;
        ledger.dropped += self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use pontoon_store::storage::fs::{RealFs, free_bytes};

    use super::*;

    #[test]
    fn reservation_counts_until_a_measurement_after_its_drop() {
        let dir = tempfile::tempdir().unwrap();
        let config = DiskConfig {
            fs: Arc::new(RealFs),
            data_dir: dir.path().into(),
            wal_dir: dir.path().into(),
            policy: Policy::default(),
        };
        let snapshots = SnapshotStore::open(config.fs.clone(), dir.path()).unwrap();
        let disk = Arc::new(Disk::new(config, Arc::new(snapshots), None));
        let bytes = free_bytes(dir.path()).unwrap() / 3 * 2;
        let reserve = || disk.reserve(|usage| disk.policy().fits(usage, Use::Load, bytes).then_some(bytes));

        disk.measure();
        let first = reserve().unwrap();
        disk.measure();
        assert!(first.is_above_floor(Use::Load) && reserve().is_none());
        drop(first);
        assert!(reserve().is_none());
        disk.measure();
        assert!(reserve().is_some());
    }
}
